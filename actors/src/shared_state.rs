//! The applied state. Every reader may use it; only the applier and the compactor change it.
//!
//! The state changes before its revision is published, and the revision before any reply is sent. So a client
//! that has the reply to a write finds that write in every later read on this member.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{
    AtomicBool, AtomicI64, AtomicU64, Ordering::Acquire, Ordering::Relaxed, Ordering::Release,
};
use std::time::Instant;

use bytes::Bytes;
use journal::Reader;
use model::{Auth, Event, KeyValue, Position, Revision, State, Value, ValueSource};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use tokio::sync::watch;

use crate::recent::Recent;
use crate::replies::RequestError;

/// The newest durable state and a reader of the log behind it.
///
/// Readers hold the lock for a bounded number of keys at a time and read at a fixed revision, so neither they
/// nor the writer wait long for each other.
pub struct SharedState {
    state: RwLock<State>,
    /// Copies from the state. Almost every request needs them, and they must not cost a lock.
    revision: AtomicI64,
    compact_revision: AtomicI64,
    is_auth_enabled: AtomicBool,
    /// Users and roles of the state. A request finds its user here, without waiting for a write to the state.
    pub(crate) auth: watch::Sender<Arc<Auth>>,
    /// Incremented when a batch could not be stored. Decisions of an earlier generation are void.
    generation: AtomicU64,
    /// Notifies tasks that wait for a revision.
    applied: watch::Sender<Revision>,
    /// Ranges read since the start.
    ranges: AtomicU64,
    /// Read-only transactions of more than one operation since the start.
    transactions: AtomicU64,
    /// Long reads that are prepared or running.
    long_reads: AtomicU64,
    replaced: Mutex<ReplacedValues>,
    /// The last event that the applier has applied.
    pub(crate) newest_event: Mutex<Option<Event>>,
    reader: RwLock<Arc<dyn Reader>>,
}

impl SharedState {
    /// Shares `state`, which was built from the log behind `reader`.
    #[must_use]
    pub fn new(state: State, reader: Arc<dyn Reader>) -> Arc<Self> {
        Arc::new(Self {
            revision: AtomicI64::new(state.revision().0),
            compact_revision: AtomicI64::new(state.compact_revision().0),
            is_auth_enabled: AtomicBool::new(state.auth().enabled),
            auth: watch::channel(Arc::clone(state.auth())).0,
            applied: watch::channel(state.revision()).0,
            state: RwLock::new(state),
            generation: AtomicU64::new(0),
            ranges: AtomicU64::new(0),
            transactions: AtomicU64::new(0),
            long_reads: AtomicU64::new(0),
            replaced: Mutex::default(),
            newest_event: Mutex::default(),
            reader: RwLock::new(reader),
        })
    }

    /// Reads the state. `read` must be short: it delays the writer.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.state.read())
    }

    /// Prepares a read of any duration, for another thread. Other readers continue meanwhile, also while the writer waits.
    pub(crate) fn long_read<T, R: FnOnce(&State, &Self) -> T>(
        self: &Arc<Self>,
        read: R,
    ) -> impl FnOnce() -> T + use<T, R> {
        self.long_reads.fetch_add(1, Relaxed);
        let shared = Arc::clone(self);
        move || {
            // A writer that waits for a plain reader would block all later ones.
            let result = read(&shared.state.upgradable_read(), &shared);
            shared.long_reads.fetch_sub(1, Relaxed);
            result
        }
    }

    /// Whether a write could wait for a [long read](Self::long_read).
    pub(crate) fn has_long_read(&self) -> bool {
        self.long_reads.load(Relaxed) > 0
    }

    /// Changes the state and publishes its new revisions.
    pub(crate) fn write<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.write();
        let result = change(&mut state);
        if !Arc::ptr_eq(&self.auth.borrow(), state.auth()) {
            self.auth.send_replace(Arc::clone(state.auth()));
        }
        self.revision.store(state.revision().0, Release);
        self.compact_revision.store(state.compact_revision().0, Release);
        self.is_auth_enabled.store(state.auth().enabled, Release);
        let position = state.position();
        // Waiting readers go first, also if the next step of a large write follows at once.
        RwLockWriteGuard::unlock_fair(state);
        // A follower's copy of the log may lag behind the state: reads of the log must wait for this row.
        self.reader.read().advance_high_water_mark(position);
        // Another writer may have published a newer one meanwhile.
        self.applied.send_modify(|applied| *applied = self.revision());
        result
    }

    /// Waits until a condition holds.
    pub(crate) async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        // Subscribe before the first check, so that no change between the two is missed.
        let mut applied = self.applied.subscribe();
        while !self.read(&condition) {
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until this revision is applied.
    pub(crate) async fn wait_for_revision(&self, revision: Revision) {
        if self.revision() >= revision {
            return;
        }
        let mut applied = self.applied.subscribe();
        let _closed = applied.wait_for(|applied| *applied >= revision).await;
    }

    /// The newest readable revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        Revision(self.revision.load(Acquire))
    }

    /// The oldest readable revision.
    #[must_use]
    pub fn compact_revision(&self) -> Revision {
        Revision(self.compact_revision.load(Acquire))
    }

    /// Whether requests need a user.
    pub(crate) fn is_auth_enabled(&self) -> bool {
        self.is_auth_enabled.load(Acquire)
    }

    /// The current generation of decisions.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Acquire)
    }

    /// Starts a new generation: every decision that is not yet applied is void.
    ///
    /// The state itself needs no repair, since it only ever has durable effects.
    pub(crate) fn discard_decisions(&self, generation: u64) {
        self.generation.store(generation, Release);
    }

    /// Keeps the values of pairs that were just replaced, for readers at earlier revisions.
    pub(crate) fn keep_replaced<'p>(&self, pairs: impl Iterator<Item = &'p KeyValue>) {
        let mut replaced = self.replaced.lock();
        for pair in pairs {
            if let Value::Resident(value) = &pair.value {
                replaced.insert(pair.version.position, value.clone());
            }
        }
    }

    /// The value in this row of the log, if it was replaced recently.
    pub(crate) fn replaced_value(&self, position: Position) -> Option<Bytes> {
        self.replaced.lock().get(position)
    }

    /// Drops the replaced values, because the whole state was exchanged.
    pub(crate) fn clear_replaced(&self) {
        self.replaced.lock().clear();
    }

    /// Counts a range read.
    pub(crate) fn count_range(&self) {
        self.ranges.fetch_add(1, Relaxed);
    }

    /// Counts a read-only transaction of more than one operation.
    pub(crate) fn count_transaction(&self) {
        self.transactions.fetch_add(1, Relaxed);
    }

    /// The number of these transactions since the start.
    pub(crate) fn transactions(&self) -> u64 {
        self.transactions.load(Relaxed)
    }

    /// The number of ranges read since the start.
    pub(crate) fn ranges(&self) -> u64 {
        self.ranges.load(Relaxed)
    }

    /// The reader of the log. Its calls may block.
    #[must_use]
    pub fn reader(&self) -> Arc<dyn Reader> {
        Arc::clone(&self.reader.read())
    }

    /// Replaces the log by another one with the same rows.
    pub(crate) fn replace_reader(&self, reader: Arc<dyn Reader>) {
        *self.reader.write() = reader;
    }

    /// Loads the values of these pairs into memory. Reads the log on a blocking thread if necessary. Returns
    /// false if a value is missing because its row was purged.
    pub async fn load_values(&self, pairs: Vec<&mut KeyValue>) -> Result<bool, RequestError> {
        let mut stored = self.load_replaced(pairs);
        if stored.is_empty() {
            return Ok(true);
        }
        let positions: Vec<Position> = stored.iter().map(|(_, position)| *position).collect();
        let reader = self.reader();
        let read = tokio::task::spawn_blocking(move || reader.values(&positions)).await;
        let values = read
            .map_err(|_| RequestError::Stopped)?
            .map_err(|error| RequestError::Unreadable(error.to_string()))?;
        let complete = values.iter().all(Option::is_some);
        for ((pair, _), value) in stored.iter_mut().zip(values) {
            pair.value = Value::Resident(value.unwrap_or_default());
        }
        Ok(complete)
    }

    /// Fills in the values that were replaced recently. Returns the pairs whose values are only in the log.
    fn load_replaced<'p>(&self, pairs: Vec<&'p mut KeyValue>) -> Vec<(&'p mut KeyValue, Position)> {
        let mut stored: Vec<_> = pairs.into_iter().filter_map(stored_position).collect();
        if !stored.is_empty() {
            let replaced = self.replaced.lock();
            stored.retain_mut(|(pair, position)| match replaced.get(*position) {
                Some(value) => {
                    pair.value = Value::Resident(value);
                    false
                }
                None => true,
            });
        }
        stored
    }
}

fn stored_position(pair: &mut KeyValue) -> Option<(&mut KeyValue, Position)> {
    match pair.value {
        Value::Stored(position) => Some((pair, position)),
        Value::Resident(_) => None,
    }
}

impl ValueSource for SharedState {
    /// The only read that a decision waits for: a value that was evicted and is now compared or copied. It
    /// runs on another thread, because the reader of Dqlite starts a runtime, which panics inside another one.
    fn value(&self, position: Position) -> Option<Bytes> {
        let read = || self.reader().values(&[position]).ok()?.pop().flatten();
        std::thread::scope(|scope| scope.spawn(read).join().ok().flatten())
    }
}

/// Bytes of replaced values to keep: as many as the watch hub keeps of recent batches.
const REPLACED_BYTES: usize = 16 << 20;
/// Memory that a value takes beside its own bytes: its entries in the map and the queue, and the allocator's
/// share.
const OVERHEAD: usize = 128;

/// Recently replaced values, by their row in the log.
///
/// A client that lists many keys in pages reads every page at the revision of the first one. Without these
/// values, each key that was written since would cost a read of the log. The watch hub holds the same values
/// for slow watchers, so they take memory only once.
#[derive(Debug, Default)]
struct ReplacedValues {
    values: HashMap<Position, Bytes>,
    /// The rows in the order in which they were replaced.
    order: Recent<Position, REPLACED_BYTES>,
}

impl ReplacedValues {
    /// Adds a value and drops the oldest ones beyond the limit.
    fn insert(&mut self, position: Position, value: Bytes) {
        let bytes = value.len() + OVERHEAD;
        if self.values.insert(position, value).is_none() {
            self.order.push(position, bytes, Instant::now(), |oldest| drop(self.values.remove(&oldest)));
        }
    }

    fn get(&self, position: Position) -> Option<Bytes> {
        self.values.get(&position).cloned()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use journal::MemoryJournal;
    use model::{Effect, KeyRange, RangeQuery};

    use super::*;
    use crate::read::range::read_range;
    use crate::testing::put;

    /// The log is empty, so only values in memory can be found.
    #[tokio::test]
    async fn reads_a_recently_replaced_value_from_memory() {
        let shared = SharedState::new(State::default(), MemoryJournal::new().reader());
        for event in [put(1, "first"), put(2, "second")] {
            let previous = shared.write(|state| state.apply(&Effect::Key(event)));
            shared.keep_replaced(previous.iter());
        }
        let query = RangeQuery {
            revision: Revision(2),
            ..RangeQuery::new(KeyRange::Single(Bytes::from_static(b"key")))
        };
        let found = read_range(&shared, query.clone()).await.expect("in memory");
        assert_eq!(found.kvs[0].value, Value::Resident(Bytes::from_static(b"first")));
        shared.clear_replaced();
        assert!(read_range(&shared, query).await.is_err(), "the log has no row");
    }

    #[test]
    fn drops_the_oldest_replaced_values_first() {
        let mut replaced = ReplacedValues::default();
        let value = Bytes::from(vec![7; REPLACED_BYTES / 4 - OVERHEAD]);
        // Rows are replaced in any order.
        for position in [5, 2, 9, 1, 3] {
            replaced.insert(Position(position), value.clone());
        }
        let kept = [5, 2, 9, 1, 3].map(|position| replaced.get(Position(position)).is_some());
        assert_eq!(kept, [false, true, true, true, true]);
        assert_eq!(replaced.order.bytes(), REPLACED_BYTES);
        assert_eq!(replaced.order.after(|_| false).len(), replaced.values.len());
        replaced.clear();
        assert_eq!((replaced.get(Position(3)), replaced.order.bytes()), (None, 0));
    }

    #[test]
    fn bounds_the_number_of_empty_replaced_values() {
        let mut replaced = ReplacedValues::default();
        for position in 0..200_000 {
            replaced.insert(Position(position), Bytes::new());
        }
        assert_eq!(replaced.values.len(), REPLACED_BYTES / OVERHEAD);
    }
}
