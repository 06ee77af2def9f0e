//! The ordered index: every key with its newest value and its versions since the last compaction.
//!
//! Keys are stored in a sorted sequence of chunks. Each chunk knows its number of live keys and its newest
//! revision. A count can therefore skip every chunk that did not change after the requested revision, so counting
//! a large range (Kubernetes does it with every page of a list) costs little.
//!
//! etcd keeps a B-tree of keys with the revisions of each (`treeIndex`), and reads every value from bbolt.
//! Its `CountRevisions` visits each key of the range.

#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;

use crate::{Event, KeyRange, KeyValue, PairRef, Position, Revision, Version};

/// Maximum number of keys per chunk. Inserts into larger chunks move more memory; smaller chunks make counts
/// slower.
const CHUNK_MAX: usize = 128;
/// Compaction merges a chunk with fewer keys into its left neighbour, if that has room.
const CHUNK_MIN: usize = 32;
/// Chunks counted in one visit of a scan: about ten microseconds, for which the caller holds the state.
const CHUNKS_AT_ONCE: usize = 4096;

/// One key with its versions.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) key: Bytes,
    pub(crate) latest: Version,
    /// The newest value; none for a tombstone or an evicted value.
    value: Option<Bytes>,
    /// Earlier readable versions, oldest first.
    older: Vec<Version>,
    /// Whether the value was read since eviction last visited it.
    referenced: AtomicBool,
}

impl Entry {
    /// The number of versions that were not compacted.
    pub(crate) fn versions(&self) -> usize {
        self.older.len() + 1
    }

    /// The version at revision `at`; none if the key did not exist.
    pub(crate) fn version_at(&self, at: Revision) -> Option<&Version> {
        let version = if self.latest.mod_revision <= at {
            &self.latest
        } else {
            let newer = self.older.partition_point(|version| version.mod_revision <= at);
            self.older.get(newer.checked_sub(1)?)?
        };
        (!version.is_tombstone()).then_some(version)
    }

    /// The pair at revision `at`.
    pub(crate) fn pair_at(&self, at: Revision) -> Option<PairRef<'_>> {
        let version = *self.version_at(at)?;
        Some(PairRef { key: &self.key, value: self.value_of(&version), version })
    }

    fn value_of(&self, version: &Version) -> Option<&Bytes> {
        let value = self.value.as_ref()?;
        if version.position != self.latest.position {
            return None;
        }
        if !self.referenced.load(Relaxed) {
            self.referenced.store(true, Relaxed);
        }
        Some(value)
    }

    /// Makes `event` the newest version and returns the previous pair.
    fn update(&mut self, event: &Event) -> Option<KeyValue> {
        let previous = self.pair_at(self.latest.mod_revision).map(KeyValue::from);
        self.older.push(self.latest);
        self.latest = event.version;
        self.value = resident(event);
        previous
    }

    /// Removes the versions that are unreadable after a compaction at `compacted`.
    ///
    /// The newest version up to `compacted` stays readable, unless it is a tombstone of an older revision. A
    /// tombstone of `compacted` itself stays because a watch may start at that revision.
    ///
    /// The same rule as in etcd's `key_index.go`. Older releases of etcd (up to 3.5.15) also delete a
    /// tombstone of `compacted`, and a watch from that revision misses the delete.
    fn compact(&mut self, compacted: Revision, removed: &mut Vec<Position>) {
        let reachable = self.older.partition_point(|version| version.mod_revision <= compacted);
        let newest_is_older = self.latest.mod_revision > compacted;
        let mut keep_from = if newest_is_older { reachable.saturating_sub(1) } else { reachable };
        if let Some(newest) = self.older.get(keep_from)
            && newest.is_tombstone()
            && newest.mod_revision < compacted
        {
            keep_from += 1;
        }
        removed.extend(self.older.drain(..keep_from).map(|version| version.position));
        if self.older.is_empty() {
            self.older = Vec::new();
        }
    }

    /// Whether no version of this key is readable.
    fn is_unreadable(&self, compacted: Revision) -> bool {
        self.older.is_empty() && self.latest.is_tombstone() && self.latest.mod_revision < compacted
    }

    fn resident_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }
}

fn resident(event: &Event) -> Option<Bytes> {
    (!event.is_delete()).then(|| event.value.clone())
}

#[derive(Debug, Default)]
struct Chunk {
    entries: Vec<Entry>,
    /// Speeds up the search among `entries`.
    search_keys: AbbreviatedKeys,
    /// Number of keys that exist at the newest revision.
    live: usize,
    /// The newest revision of any key in the chunk.
    newest: Revision,
}

impl Chunk {
    fn first_key(&self) -> &[u8] {
        self.entries.first().map_or(&[], |entry| entry.key.as_ref())
    }

    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        self.search_keys.search(key, |slot| self.entries[slot].key.as_ref())
    }

    fn insert(&mut self, slot: usize, event: &Event) {
        self.live += usize::from(!event.is_delete());
        self.entries.insert(slot, new_entry(event));
        if !self.search_keys.insert(slot, &event.key) {
            self.rebuild_search_keys();
        }
    }

    /// Rebuilds the search keys after a change of `entries`.
    fn rebuild_search_keys(&mut self) {
        self.search_keys = AbbreviatedKeys::new(self.entries.iter().map(|entry| entry.key.as_ref()));
    }

    fn recount(&mut self) {
        self.rebuild_search_keys();
        self.live = self.entries.iter().filter(|entry| !entry.latest.is_tombstone()).count();
        self.newest = self.entries.iter().map(|entry| entry.latest.mod_revision).max().unwrap_or_default();
    }

    fn split_off(&mut self, at: usize) -> Self {
        let mut right = Self { entries: self.entries.split_off(at), ..Self::default() };
        right.recount();
        self.recount();
        right
    }
}

/// The versions that one step of a compaction removed from the index.
#[derive(Debug, Default)]
pub struct CompactedVersions {
    /// Log rows that can be purged.
    pub positions: Vec<Position>,
    /// The key at which the next step starts; none at the end of the index.
    pub next: Option<Bytes>,
}

/// The location of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    chunk: usize,
    slot: usize,
}

/// All keys in byte order, with their readable versions.
#[derive(Debug, Default)]
pub struct Index {
    chunks: Vec<Chunk>,
    /// Speeds up the search among the first keys of `chunks`.
    search_keys: AbbreviatedKeys,
    versions: usize,
    resident_bytes: usize,
    /// The key at which the next eviction continues.
    eviction_hand: Bytes,
}

impl Index {
    /// Makes `event` the newest version of its key and returns the previous pair.
    pub fn apply(&mut self, event: &Event) -> Option<KeyValue> {
        self.versions += 1;
        self.resident_bytes += resident(event).map_or(0, |value| value.len());
        let at = self.chunk_of(&event.key);
        if self.chunks.is_empty() {
            self.chunks.push(Chunk::default());
        }
        let chunk = &mut self.chunks[at];
        chunk.newest = chunk.newest.max(event.version.mod_revision);
        match chunk.search(&event.key) {
            Ok(slot) => {
                let entry = &mut chunk.entries[slot];
                chunk.live -= usize::from(!entry.latest.is_tombstone());
                chunk.live += usize::from(!event.is_delete());
                self.resident_bytes -= entry.resident_bytes();
                entry.update(event)
            }
            Err(slot) => {
                chunk.insert(slot, event);
                if slot == 0 {
                    self.update_search_key(at);
                }
                self.split_if_full(at, slot);
                None
            }
        }
    }

    /// Splits a full chunk in half. If the last insert was at its end, it stays full and a new chunk starts, because
    /// keys often arrive in order.
    fn split_if_full(&mut self, at: usize, inserted: usize) {
        let chunk = &mut self.chunks[at];
        let length = chunk.entries.len();
        if length <= CHUNK_MAX {
            return;
        }
        let right = chunk.split_off(if inserted + 1 == length { length - 1 } else { length / 2 });
        let fits = self.search_keys.insert(at + 1, right.first_key());
        self.chunks.insert(at + 1, right);
        if !fits {
            self.rebuild_search_keys();
        }
    }

    /// Updates the search key of a chunk whose first key changed.
    fn update_search_key(&mut self, at: usize) {
        if !self.search_keys.replace(at, self.chunks[at].first_key()) {
            self.rebuild_search_keys();
        }
    }

    /// Rebuilds the search keys after a change of the chunks.
    fn rebuild_search_keys(&mut self) {
        self.search_keys = AbbreviatedKeys::new(self.chunks.iter().map(Chunk::first_key));
    }

    fn chunk_of(&self, key: &[u8]) -> usize {
        match self.search_keys.search(key, |at| self.chunks[at].first_key()) {
            Ok(at) => at,
            Err(after) => after.saturating_sub(1),
        }
    }

    /// An upper bound for the keys of a range, including deleted ones.
    #[must_use]
    pub fn estimate_keys(&self, range: &KeyRange) -> usize {
        if matches!(range, KeyRange::Single(_)) {
            return 1;
        }
        let last = range.end().map_or(self.chunks.len(), |end| self.chunk_of(end));
        (last.saturating_sub(self.chunk_of(range.start())) + 1) * CHUNK_MAX
    }

    /// The entry of a key, which may be deleted.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Entry> {
        let chunk = self.chunks.get(self.chunk_of(key))?;
        chunk.search(key).ok().map(|slot| &chunk.entries[slot])
    }

    /// The location of the first key not less than `key`.
    pub(crate) fn seek(&self, key: &[u8]) -> Cursor {
        let chunk = self.chunk_of(key);
        let slot = self.chunks.get(chunk).map_or(0, |found| found.search(key).unwrap_or_else(|slot| slot));
        self.normalized(Cursor { chunk, slot })
    }

    fn normalized(&self, cursor: Cursor) -> Cursor {
        match self.chunks.get(cursor.chunk) {
            Some(chunk) if cursor.slot >= chunk.entries.len() => Cursor { chunk: cursor.chunk + 1, slot: 0 },
            _ => cursor,
        }
    }

    /// The entry at a location, and the next location.
    pub(crate) fn entry(&self, cursor: Cursor) -> Option<(&Entry, Cursor)> {
        let entry = self.chunks.get(cursor.chunk)?.entries.get(cursor.slot)?;
        Some((entry, self.normalized(Cursor { slot: cursor.slot + 1, ..cursor })))
    }

    /// Counts the live keys of whole chunks without visiting the keys. Possible only from the start of a chunk, and
    /// for chunks that lie in the range and did not change after revision `at`.
    pub(crate) fn count_whole_chunks(
        &self,
        cursor: Cursor,
        range: &KeyRange,
        at: Revision,
    ) -> Option<(usize, Cursor)> {
        if cursor.slot > 0 {
            return None;
        }
        // The chunk in which the range ends. Earlier chunks are inside the range, later ones outside.
        let last = range.end().map_or(self.chunks.len(), |end| self.chunk_of(end));
        let whole = |(place, chunk): &(usize, &Chunk)| {
            let within = |entry: &Entry| !range.is_past(&entry.key);
            chunk.newest <= at && (*place < last || chunk.entries.last().is_some_and(within))
        };
        let chunks = self.chunks.iter().enumerate().skip(cursor.chunk);
        let (mut live, mut after) = (0, cursor.chunk);
        for (place, chunk) in chunks.take(CHUNKS_AT_ONCE).take_while(whole) {
            live += chunk.live;
            after = place + 1;
        }
        (after > cursor.chunk).then_some((live, Cursor { chunk: after, slot: 0 }))
    }

    /// Removes versions that are unreadable after a compaction at `compacted`. Visits about `budget` keys, starting
    /// at `from`.
    pub fn compact(&mut self, from: &[u8], compacted: Revision, budget: usize) -> CompactedVersions {
        let mut out = CompactedVersions::default();
        let mut at = self.chunk_of(from);
        let mut walked = 0;
        while at < self.chunks.len() && walked < budget {
            walked += self.chunks[at].entries.len();
            self.compact_chunk(at, compacted, &mut out.positions);
            at = self.merge_small_chunk(at);
        }
        self.versions -= out.positions.len();
        out.next = self.chunks.get(at).map(|chunk| Bytes::copy_from_slice(chunk.first_key()));
        out
    }

    fn compact_chunk(&mut self, at: usize, compacted: Revision, removed: &mut Vec<Position>) {
        let chunk = &mut self.chunks[at];
        let before = chunk.entries.len();
        chunk.entries.retain_mut(|entry| {
            entry.compact(compacted, removed);
            let unreadable = entry.is_unreadable(compacted);
            if unreadable {
                removed.push(entry.latest.position);
            }
            !unreadable
        });
        if chunk.entries.len() < before && !chunk.entries.is_empty() {
            chunk.rebuild_search_keys();
            self.update_search_key(at);
        }
    }

    /// Removes an empty chunk or merges a small one into its left neighbour. Returns the next chunk to compact.
    fn merge_small_chunk(&mut self, at: usize) -> usize {
        let length = self.chunks[at].entries.len();
        if length == 0 {
            self.remove_chunk(at);
            return at;
        }
        let fits = at > 0 && self.chunks[at - 1].entries.len() + length <= CHUNK_MAX - CHUNK_MIN;
        if length < CHUNK_MIN && fits {
            let small = self.remove_chunk(at);
            let left = &mut self.chunks[at - 1];
            left.entries.extend(small.entries);
            left.recount();
            return at;
        }
        at + 1
    }

    fn remove_chunk(&mut self, at: usize) -> Chunk {
        self.search_keys.remove(at);
        self.chunks.remove(at)
    }

    /// Evicts values until at most `budget` bytes of them are in memory. Uses the second-chance (clock) algorithm and
    /// visits about `visits` keys.
    ///
    /// The algorithm needs one flag for each key, which readers set while they share the lock of the state.
    /// An order of last use would have to change with every read.
    pub fn evict(&mut self, budget: usize, visits: usize) {
        let mut visited = 0;
        while self.resident_bytes > budget && visited < visits && !self.chunks.is_empty() {
            let at = self.chunk_of(&self.eviction_hand);
            visited += self.chunks[at].entries.len();
            self.resident_bytes -= evict_chunk(&mut self.chunks[at]);
            self.eviction_hand =
                self.chunks.get(at + 1).map_or_else(Bytes::new, |next| next.entries[0].key.clone());
        }
    }

    /// Number of keys, including deleted ones with readable versions.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.entries.len()).sum()
    }

    /// Number of keys that exist at the newest revision.
    #[must_use]
    pub fn live_keys(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.live).sum()
    }

    /// Whether any key exists at revision `at`.
    pub(crate) fn has_keys_at(&self, at: Revision) -> bool {
        self.chunks.iter().any(|chunk| {
            let exists = |entry: &Entry| entry.version_at(at).is_some();
            if chunk.newest <= at { chunk.live > 0 } else { chunk.entries.iter().any(exists) }
        })
    }

    /// Number of versions in the index.
    #[must_use]
    pub fn versions(&self) -> usize {
        self.versions
    }

    /// Bytes of values held in memory.
    #[must_use]
    pub fn resident_bytes(&self) -> usize {
        self.resident_bytes
    }
}

fn new_entry(event: &Event) -> Entry {
    Entry {
        key: event.key.clone(),
        latest: event.version,
        value: resident(event),
        older: Vec::new(),
        referenced: AtomicBool::new(true),
    }
}

fn evict_chunk(chunk: &mut Chunk) -> usize {
    let cold = |entry: &&mut Entry| !entry.referenced.swap(false, Relaxed);
    chunk.entries.iter_mut().filter(cold).map(|entry| entry.value.take().map_or(0, |value| value.len())).sum()
}

/// Abbreviations of a sorted list of keys, for a fast binary search. The owner of the list must report every change of it.
///
/// Each comparison of full keys follows a pointer and usually misses the CPU cache. The eight bytes after the common
/// prefix distinguish nearly all keys, and an array of them fits into few cache lines. Only keys with equal
/// abbreviations are compared in full.
#[derive(Debug, Default)]
struct AbbreviatedKeys {
    /// The common prefix of all keys.
    prefix: Vec<u8>,
    /// The next eight bytes of each key, padded with zeros, as a big-endian number: it sorts like the bytes.
    abbreviations: Vec<u64>,
}

/// Bytes in an abbreviation.
const ABBREVIATION: usize = size_of::<u64>();

impl AbbreviatedKeys {
    /// Abbreviates these keys, which must be sorted.
    fn new<'a>(keys: impl DoubleEndedIterator<Item = &'a [u8]> + Clone) -> Self {
        let (Some(first), Some(last)) = (keys.clone().next(), keys.clone().next_back()) else {
            return Self::default();
        };
        let prefix = &first[..common_prefix(first, last)];
        Self {
            abbreviations: keys.map(|key| abbreviate(&key[prefix.len()..])).collect(),
            prefix: prefix.to_vec(),
        }
    }

    /// Finds `key` like `slice::binary_search`. `at` returns the full key at an index.
    fn search<'a>(&self, key: &[u8], at: impl Fn(usize) -> &'a [u8]) -> Result<usize, usize> {
        let begin = &key[..key.len().min(self.prefix.len())];
        match begin.cmp(self.prefix.as_slice()) {
            Ordering::Less => return Err(0),
            Ordering::Greater => return Err(self.abbreviations.len()),
            Ordering::Equal => {}
        }
        let wanted = abbreviate(&key[self.prefix.len()..]);
        let mut low = self.abbreviations.partition_point(|known| *known < wanted);
        let mut high = low + self.abbreviations[low..].partition_point(|known| *known == wanted);
        while low < high {
            let middle = low + (high - low) / 2;
            match at(middle).cmp(key) {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }

    /// Adds a key that was inserted at this index. Returns false if it lacks the common prefix: the abbreviations must
    /// then be rebuilt.
    #[must_use]
    fn insert(&mut self, index: usize, key: &[u8]) -> bool {
        let fits = !self.abbreviations.is_empty() && key.starts_with(&self.prefix);
        if fits {
            self.abbreviations.insert(index, abbreviate(&key[self.prefix.len()..]));
        }
        fits
    }

    /// Replaces the key at this index. Returns false like [`insert`](Self::insert).
    #[must_use]
    fn replace(&mut self, index: usize, key: &[u8]) -> bool {
        let fits = index < self.abbreviations.len() && key.starts_with(&self.prefix);
        if fits {
            self.abbreviations[index] = abbreviate(&key[self.prefix.len()..]);
        }
        fits
    }

    /// Removes the key at this index.
    fn remove(&mut self, index: usize) {
        self.abbreviations.remove(index);
    }
}

/// The length of the common prefix of two keys. The common prefix of the first and last of sorted keys is common
/// to all.
fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}

fn abbreviate(rest: &[u8]) -> u64 {
    let mut bytes = [0; ABBREVIATION];
    let length = rest.len().min(ABBREVIATION);
    bytes[..length].copy_from_slice(&rest[..length]);
    u64::from_be_bytes(bytes)
}
