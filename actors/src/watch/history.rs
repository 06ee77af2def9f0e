//! The history for watchers that are not synced: recent batches in memory, and pages from the log.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use journal::{EventPage, ReadError};
use model::{Event, KeyRange, KeyValue, Position, Revision, Value};

use super::messages::WatchEvent;
use super::registry::Variant;
use crate::recent::Recent;
use crate::shared_state::SharedState;
use crate::write::messages::{Change, CommittedBatch};

/// Bytes of events in one page, and so in one response to a watcher that catches up, unless a single revision
/// is larger. With previous pairs it stays well below the 4 MiB that gRPC clients accept by default.
pub(super) const PAGE_BYTES: usize = 512 << 10;

/// The most bytes of recent batches in memory: half a second of 30,000 puts per second with 1 KiB each.
/// The state holds most of the same values anyway.
pub(super) const RING_BYTES: usize = 16 << 20;

/// Events that several watchers share, and their bytes in memory.
#[derive(Clone, Debug)]
pub(super) struct SharedEvents {
    pub(super) events: Arc<[WatchEvent]>,
    pub(super) bytes: usize,
}

impl SharedEvents {
    /// The events for watchers of a variant; none if all are filtered out.
    pub(super) fn new<'a>(changes: impl Iterator<Item = &'a Change>, variant: Variant) -> Option<Self> {
        let matching = changes.filter(|change| variant.matches(&change.event));
        let events: Arc<[WatchEvent]> = matching.map(|change| watch_event(change, variant)).collect();
        let bytes = events.iter().map(size_of_event).sum();
        (!events.is_empty()).then_some(Self { events, bytes })
    }
}

/// A previous pair whose value was not loaded is compacted.
fn watch_event(change: &Change, variant: Variant) -> WatchEvent {
    let wanted = change.previous.as_ref().filter(|_| variant.prev_kv);
    let prev_kv = wanted.filter(|pair| matches!(pair.value, Value::Resident(_))).cloned();
    WatchEvent { event: change.event.clone(), prev_kv }
}

fn size_of_event(event: &WatchEvent) -> usize {
    let previous = event.prev_kv.as_ref().map_or(0, |pair| match &pair.value {
        Value::Resident(value) => size_of_val(pair) + pair.key.len() + value.len(),
        Value::Stored(_) => 0,
    });
    event.event.size() + previous
}

/// All changes of a range of revisions, searchable by key. Many watchers catch up with the same page.
#[derive(Debug)]
pub(super) struct Page {
    /// The first revision.
    pub(super) from: Revision,
    /// The last revision.
    pub(super) to: Revision,
    /// Whether the changes include previous pairs.
    pub(super) has_previous: bool,
    /// The compact revision of the log when the page was read; never compacted for a page from memory.
    pub(super) compact_revision: Revision,
    changes: Vec<Change>,
    /// Indices into `changes`, sorted by key and then by order.
    by_key: Vec<usize>,
}

impl Page {
    fn new(from: Revision, to: Revision, has_previous: bool, changes: Vec<Change>) -> Self {
        let mut by_key: Vec<usize> = (0..changes.len()).collect();
        by_key.sort_by(|left, right| changes[*left].event.key.cmp(&changes[*right].event.key));
        Self { from, to, has_previous, compact_revision: Revision::NEVER_COMPACTED, changes, by_key }
    }

    /// Drops the previous pairs that a compaction removed, even if their values are still in memory: etcd
    /// reads them at the revision before the event.
    pub(super) fn drop_previous_up_to(&mut self, compacted: Revision) {
        let end = self.changes.partition_point(|change| change.event.version.mod_revision <= compacted);
        self.changes[..end].iter_mut().for_each(|change| change.previous = None);
    }

    fn select(&self, range: &KeyRange, variant: Variant, next: Revision) -> Option<SharedEvents> {
        let key_of = |index: &usize| &self.changes[*index].event.key;
        let begin = self.by_key.partition_point(|index| key_of(index) < range.start());
        let in_range = self.by_key[begin..].iter().take_while(|index| !range.is_past(key_of(index)));
        let is_new = |index: &usize| self.changes[*index].event.version.mod_revision >= next;
        let mut selected: Vec<usize> = in_range.copied().filter(is_new).collect();
        selected.sort_unstable();
        SharedEvents::new(selected.into_iter().map(|index| &self.changes[index]), variant)
    }
}

/// The selections made from a page, shared by watchers that need the same events.
#[derive(Debug)]
pub(super) struct Selections<'page> {
    page: &'page Page,
    made: HashMap<(KeyRange, Variant, Revision), Option<SharedEvents>>,
}

impl<'page> Selections<'page> {
    pub(super) fn new(page: &'page Page) -> Self {
        Self { page, made: HashMap::new() }
    }

    /// The events of a range from `next` on; none if there are none.
    pub(super) fn get(&mut self, range: &KeyRange, variant: Variant, next: Revision) -> Option<SharedEvents> {
        // Watchers whose next revision is before the page need the same events as those that start with it.
        let selection = (range.clone(), variant, next.max(self.page.from));
        self.made.entry(selection).or_insert_with(|| self.page.select(range, variant, next)).clone()
    }
}

/// The newest batches without a gap.
///
/// It keeps the batches that the applier has sent, without copies. A slow watcher of a busy range usually
/// finds its events here, and a read of the log is needed only after a long pause.
#[derive(Debug)]
pub(super) struct Ring {
    batches: Recent<Arc<CommittedBatch>, RING_BYTES>,
    /// The ring has all events from this revision on.
    first: Revision,
    /// The ring has all events with their previous pairs from this revision on.
    first_with_previous: Revision,
}

impl Ring {
    /// An empty ring for the batches after `revision`.
    pub(super) fn after(revision: Revision) -> Self {
        let first = revision.next();
        Self { batches: Recent::default(), first, first_with_previous: first }
    }

    /// The oldest revision from which a watcher can catch up here, with or without previous pairs.
    pub(super) fn first(&self, with_previous: bool) -> Revision {
        if with_previous { self.first_with_previous } else { self.first }
    }

    pub(super) fn bytes(&self) -> usize {
        self.batches.bytes()
    }

    /// Adds the next batch and drops the oldest ones beyond the limit.
    pub(super) fn push(&mut self, batch: Arc<CommittedBatch>) {
        if batch.changes.iter().any(lacks_previous) {
            self.first_with_previous = batch.revision.next();
        }
        let bytes = batch.size();
        self.batches.push(batch, bytes, Instant::now(), |oldest| self.first = oldest.revision.next());
        self.first_with_previous = self.first_with_previous.max(self.first);
    }

    /// A page of whole revisions from `from` on, which must be in the ring.
    pub(super) fn page(&self, from: Revision) -> Page {
        let newer = self.batches.after(|batch| batch.revision < from).flat_map(|batch| &batch.changes);
        let mut changes: Vec<Change> = Vec::new();
        let mut bytes = 0;
        for change in newer.filter(|change| change.event.version.mod_revision >= from) {
            let revision = change.event.version.mod_revision;
            let last = changes.last().map(|change| change.event.version.mod_revision);
            if bytes >= PAGE_BYTES && last.is_some_and(|last| last < revision) {
                break;
            }
            bytes += change.event.size();
            changes.push(change.clone());
        }
        let to = changes.last().map_or(from, |change| change.event.version.mod_revision);
        Page::new(from, to, from >= self.first_with_previous, changes)
    }
}

/// Whether the previous value exists but is not in memory.
pub(super) fn lacks_previous(change: &Change) -> bool {
    stored_previous(change).is_some()
}

/// The row of the previous value, if it must be read from the log.
fn stored_previous(change: &Change) -> Option<Position> {
    match change.previous.as_ref()?.value {
        Value::Stored(position) => Some(position),
        Value::Resident(_) => None,
    }
}

/// A read of the log, on a thread that may block.
#[derive(Debug)]
pub(super) enum ReadJob {
    /// Read a page of history.
    Page {
        from: Revision,
        /// The newest revision that the hub has delivered.
        to: Revision,
        /// Whether to include previous pairs.
        with_previous: bool,
    },
    /// Load the missing previous values of these batches.
    Batches(Vec<Arc<CommittedBatch>>),
}

/// The result of a [`ReadJob`] of the same kind.
#[derive(Debug)]
pub(super) enum ReadDone {
    Page(Result<Page, ReadError>),
    Batches(Result<Vec<Arc<CommittedBatch>>, ReadError>),
}

impl ReadJob {
    /// Reads the log. Blocks.
    pub(super) fn run(self, shared: &SharedState) -> ReadDone {
        match self {
            Self::Page { from, to, with_previous } => {
                ReadDone::Page(read_page(shared, from, to, with_previous))
            }
            Self::Batches(batches) => ReadDone::Batches(load_previous_values(shared, batches)),
        }
    }
}

/// Reads a page from one revision to at most another. The log may have later revisions, but the index, which
/// locates previous pairs, may not.
///
/// A compaction may purge rows during the read, and another member may have done so earlier. The page has the
/// compact revision of the log, so the hub can cancel the watchers that needed those rows.
fn read_page(
    shared: &SharedState,
    from: Revision,
    to: Revision,
    with_previous: bool,
) -> Result<Page, ReadError> {
    let EventPage { mut events, compact_revision } = shared.reader().events(from, PAGE_BYTES)?;
    let last = events.last().map_or(to, |event| event.version.mod_revision);
    events.truncate(events.partition_point(|event| event.version.mod_revision <= to));
    let previous = |event: &Event| -> Option<KeyValue> {
        if !with_previous || event.is_create() {
            return None;
        }
        shared.read(|state| state.pair_before(&event.key, event.version.mod_revision))
    };
    let mut changes: Vec<Change> =
        events.into_iter().map(|event| Change { previous: previous(&event), event }).collect();
    load_values(shared, &mut changes)?;
    Ok(Page { compact_revision, ..Page::new(from, last.min(to), with_previous, changes) })
}

fn load_previous_values(
    shared: &SharedState,
    batches: Vec<Arc<CommittedBatch>>,
) -> Result<Vec<Arc<CommittedBatch>>, ReadError> {
    let mut batches: Vec<CommittedBatch> = batches.into_iter().map(Arc::unwrap_or_clone).collect();
    for batch in &mut batches {
        load_values(shared, &mut batch.changes)?;
    }
    Ok(batches.into_iter().map(Arc::new).collect())
}

/// Loads the previous values that are only in the log. Drops a previous pair whose value was purged.
fn load_values(shared: &SharedState, changes: &mut [Change]) -> Result<(), ReadError> {
    let positions: Vec<Position> = changes.iter().filter_map(stored_previous).collect();
    if positions.is_empty() {
        return Ok(());
    }
    let values = shared.reader().values(&positions)?;
    let values: HashMap<Position, Option<Bytes>> = positions.into_iter().zip(values).collect();
    for change in changes.iter_mut().filter(|change| lacks_previous(change)) {
        let value = stored_previous(change).and_then(|position| values.get(&position)?.clone());
        let loaded = change.previous.take().zip(value);
        change.previous = loaded.map(|(pair, value)| KeyValue { value: Value::Resident(value), ..pair });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::testing::batch_of;

    fn revisions(page: &Page) -> Vec<i64> {
        page.changes.iter().map(|change| change.event.version.mod_revision.0).collect()
    }

    #[test]
    fn a_page_has_whole_revisions_in_order() {
        let mut ring = Ring::after(Revision(1));
        ring.push(batch_of(&[(2, "a", 10), (2, "b", 10), (3, "a", PAGE_BYTES)]));
        ring.push(batch_of(&[(4, "a", 1), (4, "b", PAGE_BYTES), (4, "c", 1), (5, "a", 1)]));
        assert_eq!(revisions(&ring.page(Revision(2))), [2, 2, 3]);
        assert_eq!(revisions(&ring.page(Revision(4))), [4, 4, 4]);
        let last = ring.page(Revision(5));
        assert_eq!((revisions(&last), last.to), (vec![5], Revision(5)));
    }

    #[test]
    fn the_ring_drops_its_oldest_batches() {
        let mut ring = Ring::after(Revision(1));
        for revision in 2..40 {
            ring.push(batch_of(&[(revision, "a", RING_BYTES / 10)]));
            assert!(ring.bytes() <= RING_BYTES);
        }
        let first = ring.first(false);
        assert!(first > Revision(25) && first < Revision(35), "{first:?}");
        assert_eq!(revisions(&ring.page(first)), [first.0]);
    }

    #[test]
    fn a_batch_larger_than_the_ring_is_not_kept() {
        let mut ring = Ring::after(Revision(1));
        ring.push(batch_of(&[(2, "a", RING_BYTES)]));
        assert_eq!((ring.bytes(), ring.first(false), ring.first(true)), (0, Revision(3), Revision(3)));
    }
}
