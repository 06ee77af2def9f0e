//! etcd's `HashKV`: a hash of all versions up to a revision, with which operators compare members.
//!
//! It hashes this member's own copy of the log and not the values in memory, because damage to the copy is
//! what operators look for.

use std::ops::Range;
use std::time::Duration;

use journal::ReadError;
use model::{Checksum, CommandError, CompactionHash, Event, HashKv, KvHasher, Revision, State};

use crate::replies::RequestError;
use crate::shared_state::SharedState;

/// Bytes of events read from the log at a time.
const PAGE_BYTES: usize = 1 << 20;
/// How often a hash is repeated because of a compaction.
const ATTEMPTS: usize = 100;
/// Delay before it is repeated. A follower may find the log compacted before it has applied the compaction.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Hashes all versions up to a revision; zero means the newest one. `saved` is what the leader saved before the newest
/// compaction. Blocks.
pub(crate) fn hash_kv(
    shared: &SharedState,
    revision: Revision,
    saved: &CompactionHash,
) -> Result<HashKv, RequestError> {
    for _ in 0..ATTEMPTS {
        if let Some(hash) = attempt(shared, revision, saved)? {
            return Ok(hash);
        }
        std::thread::sleep(RETRY_DELAY);
    }
    Err(RequestError::Unreadable("a compaction of the log is not applied yet".into()))
}

/// Returns none if history was compacted during the read.
fn attempt(
    shared: &SharedState,
    wanted: Revision,
    saved: &CompactionHash,
) -> Result<Option<HashKv>, RequestError> {
    let (revision, compact_revision) = shared.read(|state| (state.revision(), state.compact_revision()));
    let at = if wanted.0 == 0 { revision } else { wanted };
    if at > revision {
        return Err(CommandError::FutureRevision.into());
    }
    if at.0 > 0 && at < compact_revision {
        return Err(CommandError::Compacted.into());
    }
    // As in etcd, the hash at a compact revision remains that of the data before the compaction, if this was after the start.
    let is_saved = wanted.0 > 0 && wanted == compact_revision && saved.revision == wanted;
    let hashed_after = if is_saved { saved.previous } else { compact_revision };
    // etcd leaves out the versions that a compaction at this revision would remove, unless it would remove
    // all keys.
    let kept_by = if is_saved || shared.read(|state| state.has_keys_at(at)) { at } else { compact_revision };
    let range = Revision(0)..if is_saved { saved.previous.next() } else { at.next() };
    let is_hashed = |state: &State, event: &Event| state.hashes(event, kept_by);
    let last = Revision(range.end.0 - 1);
    let read = |from| {
        let page = shared.reader().local_events(from, last, PAGE_BYTES)?;
        Ok((page.compact_revision <= compact_revision).then_some(page.events))
    };
    let hashed = hash_events(shared, KvHasher::new(hashed_after), range, is_hashed, read)?;
    let is_valid = |_: &Checksum| shared.read(State::compact_revision) == compact_revision;
    Ok(hashed.filter(is_valid).map(|hashed| {
        let hash = if is_saved { hashed.followed_by(saved.events) } else { hashed }.crc;
        HashKv { hash, compact_revision: hashed_after, hash_revision: at, revision }
    }))
}

/// Hashes what the next purge for a compaction will remove parts of. Blocks.
pub(crate) fn hash_before_purge(
    shared: &SharedState,
    previous: Revision,
    revision: Revision,
) -> Result<CompactionHash, RequestError> {
    let range = previous.next()..revision.next();
    // The leader purges its own copy, so no other one must be made for this. A newer compaction has not purged anything yet.
    let read = |from| Ok(Some(shared.reader().events(from, PAGE_BYTES)?.events));
    let events = hash_events(shared, KvHasher::after(previous), range, |_, _| true, read)?;
    Ok(CompactionHash { revision, previous, events: events.unwrap_or_default() })
}

/// Hashes events of the log, which `read` returns from a revision on. Returns none if `read` does.
fn hash_events(
    shared: &SharedState,
    mut hasher: KvHasher,
    range: Range<Revision>,
    is_hashed: impl Fn(&State, &Event) -> bool,
    read: impl Fn(Revision) -> Result<Option<Vec<Event>>, ReadError>,
) -> Result<Option<Checksum>, RequestError> {
    let mut from = range.start;
    while from < range.end {
        let read = read(from).map_err(|error| RequestError::Unreadable(error.to_string()))?;
        let Some(events) = read else { return Ok(None) };
        let Some(last) = events.last() else { break };
        from = last.version.mod_revision.next();
        // The lock delays the writer, so the events are hashed after it.
        let hashed: Vec<&Event> = shared.read(|state| {
            let is_hashed =
                |event: &&Event| event.version.mod_revision < range.end && is_hashed(state, event);
            events.iter().filter(is_hashed).collect()
        });
        hashed.into_iter().for_each(|event| hasher.add(event));
    }
    Ok(Some(hasher.finish()))
}
