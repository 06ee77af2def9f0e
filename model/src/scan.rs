//! Range reads in small steps, so that a long read never blocks writers of the state for long.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::index::Entry;
use crate::{
    CommandError, KeyRange, KeyValue, LeaseId, PairRef, RangeQuery, RangeReply, Revision, SortOrder,
    SortTarget, State, Value, key_after,
};

/// Bytes copied from the state in one step: about 30 microseconds, as long as a visit of 512 keys.
const MAX_STEP_BYTES: usize = 128 << 10;
/// The value of pairs in a keys-only result.
static NO_VALUE: Bytes = Bytes::new();

/// Progress of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanStep {
    /// The range has more keys to visit.
    More,
    /// The scan is complete.
    Done,
}

/// Receives the pairs of a scan.
pub trait PairSink {
    /// Adds the next pair; pairs arrive in key order.
    fn add(&mut self, pair: PairRef<'_>);

    /// Bytes copied from the state so far. Scans end their step when it grows too much, since the state is locked
    /// meanwhile.
    fn copied(&self) -> usize;

    /// Whether further pairs are wanted. A reader that learns otherwise may end the scan early.
    fn needs_more(&self) -> bool {
        true
    }
}

/// Collects pairs that share their bytes with the state, so nothing is copied.
impl PairSink for Vec<KeyValue> {
    fn add(&mut self, pair: PairRef<'_>) {
        self.push(pair.into());
    }

    fn copied(&self) -> usize {
        0
    }
}

/// Evaluates a [`RangeQuery`] at one revision, in steps.
///
/// Each step visits a bounded number of keys and copies a bounded number of bytes. The state may change between
/// steps: the scan keeps reading its own revision, and fails with [`CommandError::Compacted`] if that is compacted.
#[derive(Debug)]
pub struct Scan<S = Vec<KeyValue>> {
    query: RangeQuery,
    /// The revision to read.
    at: Revision,
    /// The newest revision at the start of the scan, for the header of the response.
    newest: Revision,
    /// The key at which the next step starts. A location in the index could be wrong by then.
    next: Bytes,
    sink: S,
    /// Number of pairs in the sink.
    pairs: usize,
    count: i64,
    /// Whether the range has pairs beyond the limit.
    more: bool,
    /// Number of keys that were looked at one by one.
    visited: usize,
}

impl<S: PairSink> Scan<S> {
    /// Starts a scan that adds its pairs to `sink`. Reads the query's revision, or the newest one.
    pub fn with_sink(query: RangeQuery, state: &State, sink: S) -> Result<Self, CommandError> {
        let newest = state.revision();
        let at = resolve_revision(query.revision, newest, state.compact_revision())?;
        Ok(Self::new(query, at, newest, sink))
    }

    pub(crate) fn new(query: RangeQuery, at: Revision, newest: Revision, sink: S) -> Self {
        let next = query.range.start().clone();
        Self { query, at, newest, next, sink, pairs: 0, count: 0, more: false, visited: 0 }
    }

    /// Visits up to about `visits` keys.
    pub fn step(&mut self, state: &State, visits: usize) -> Result<ScanStep, CommandError> {
        if self.at < state.compact_revision() {
            return Err(CommandError::Compacted);
        }
        let single = matches!(self.query.range, KeyRange::Single(_));
        Ok(if single { self.visit_single_key(state) } else { self.visit_entries(state, visits) })
    }

    /// Completes the scan without a check of compaction, for callers that hold the state anyway.
    pub(crate) fn complete(&mut self, state: &State) {
        if matches!(self.query.range, KeyRange::Single(_)) {
            self.visit_single_key(state);
        } else {
            while self.visit_entries(state, usize::MAX) == ScanStep::More {}
        }
    }

    /// Looks up the only key of the range: one search instead of the set-up of a walk.
    fn visit_single_key(&mut self, state: &State) -> ScanStep {
        if let Some(entry) = state.index().get(self.query.range.start()) {
            self.visit(entry);
        }
        ScanStep::Done
    }

    /// Walks through the index, and skips whole chunks as soon as only their count matters.
    fn visit_entries(&mut self, state: &State, visits: usize) -> ScanStep {
        let index = state.index();
        let mut cursor = index.seek(&self.next);
        let byte_limit = self.sink.copied() + MAX_STEP_BYTES;
        for _ in 0..visits.max(1) {
            if self.is_counting()
                && let Some((live, after)) = index.count_whole_chunks(cursor, &self.query.range, self.at)
            {
                self.count += i64::try_from(live).unwrap_or(i64::MAX);
                self.more |= live > 0;
                cursor = after;
                continue;
            }
            let Some((entry, after)) = index.entry(cursor) else {
                return ScanStep::Done;
            };
            if self.query.range.is_past(&entry.key) {
                return ScanStep::Done;
            }
            self.visit(entry);
            cursor = after;
            if self.sink.copied() >= byte_limit {
                break;
            }
        }
        let Some((entry, _)) = index.entry(cursor) else {
            return ScanStep::Done;
        };
        self.next = entry.key.clone();
        ScanStep::More
    }

    fn visit(&mut self, entry: &Entry) {
        self.visited += 1;
        if self.is_counting() {
            self.count_key(entry.version_at(self.at).is_some());
        } else if let Some(pair) = entry.pair_at(self.at) {
            self.count += 1;
            self.add_pair(pair);
        }
    }

    /// Counts a key beyond the limit, which only shows in `count` and `more`.
    fn count_key(&mut self, exists: bool) {
        self.count += i64::from(exists);
        self.more |= exists;
    }

    /// Whether the remaining keys only need to be counted.
    fn is_counting(&self) -> bool {
        self.query.count_only || self.fetch_limit().is_some_and(|limit| self.pairs >= limit)
    }

    /// The number of pairs that etcd fetches before it sorts and applies the limit; none for all.
    ///
    /// etcd fetches everything if it filters, or sorts in an explicit order. With a sort target but no order
    /// it sorts only the first limit + 1 pairs, a quirk that clients can observe. See `rangeLimit` in
    /// `etcdserver/txn/range.go`.
    fn fetch_limit(&self) -> Option<usize> {
        let ordered = self.query.sort_order != SortOrder::None && self.query.has_sort();
        let all = ordered || self.query.has_revision_filter();
        let limit = usize::try_from(self.query.limit).ok().filter(|limit| *limit > 0)?;
        (!all).then_some(limit + usize::from(self.query.has_sort()))
    }

    /// Passes a pair to the sink, unless a filter excludes it. Filtered pairs still count, as in etcd.
    fn add_pair(&mut self, pair: PairRef<'_>) {
        if !self.query.count_only && self.matches_filters(pair) {
            self.pairs += 1;
            self.sink.add(trim_keys_only(pair, &self.query));
        }
    }

    /// Whether the revisions of a pair are within the bounds of the query.
    fn matches_filters(&self, pair: PairRef<'_>) -> bool {
        let within = |value: Revision, min: Revision, max: Revision| {
            (min.0 == 0 || value >= min) && (max.0 == 0 || value <= max)
        };
        within(pair.version.mod_revision, self.query.min_mod_revision, self.query.max_mod_revision)
            && within(
                pair.version.create_revision,
                self.query.min_create_revision,
                self.query.max_create_revision,
            )
    }

    /// The sink of the pairs.
    pub fn sink(&mut self) -> &mut S {
        &mut self.sink
    }

    /// The revision that the scan reads.
    #[must_use]
    pub fn at(&self) -> Revision {
        self.at
    }

    /// Finishes a [plain](RangeQuery::is_plain) query: returns the sink, and the reply without pairs.
    #[must_use]
    pub fn finish_with_sink(self) -> (S, RangeReply) {
        let reply = RangeReply {
            revision: self.newest,
            kvs: Vec::new(),
            more: self.more && !self.query.count_only,
            count: self.count,
        };
        (self.sink, reply)
    }
}

impl Scan {
    /// Starts a scan that collects its pairs. Reads the query's revision, or the newest one.
    pub fn begin(query: RangeQuery, state: &State) -> Result<Self, CommandError> {
        Self::with_sink(query, state, Vec::new())
    }

    /// Continues up to `key`, and takes `pair` in the place of what the state has there; none if the key is deleted.
    pub(crate) fn replace(&mut self, state: &State, key: &Bytes, pair: Option<&KeyValue>) {
        let before = KeyRange::Between(self.next.clone(), key.clone());
        let range = std::mem::replace(&mut self.query.range, before);
        self.complete(state);
        self.next = key_after(key);
        self.query.range = match range {
            KeyRange::Single(_) => KeyRange::Between(self.next.clone(), self.next.clone()),
            range => range,
        };
        self.visited += 1;
        match pair {
            Some(_) if self.is_counting() => self.count_key(true),
            Some(pair) => {
                self.count += 1;
                self.add_pair(pair.into());
            }
            None => {}
        }
    }

    /// The number of keys that were looked at one by one. Keys that only count are skipped together where possible.
    pub(crate) fn visited(&self) -> usize {
        self.visited
    }

    /// The pairs read so far.
    pub(crate) fn into_pairs(self) -> Vec<KeyValue> {
        self.sink
    }

    /// The pairs read so far, so that the caller can load stored values.
    pub fn pairs_mut(&mut self) -> &mut [KeyValue] {
        &mut self.sink
    }

    /// Whether the result is sorted by value: all values must then be loaded before [`finish`](Self::finish).
    #[must_use]
    pub fn sorts_by_value(&self) -> bool {
        self.query.sort_target == SortTarget::Value
    }

    /// Drops pairs that the limit will exclude. Between steps, this keeps a filtered or sorted range from collecting all its
    /// pairs, and from sorting them at once. The sort is stable, so the result stays the same.
    pub fn drop_excess(&mut self) {
        let limit = usize::try_from(self.query.limit).unwrap_or_default();
        if limit > 0 && self.sink.len() / 2 > limit && !self.sorts_by_value() {
            sort(&mut self.sink, &self.query);
            self.sink.truncate(limit);
        }
    }

    /// Sorts the pairs and applies the limit.
    #[must_use]
    pub fn finish(mut self) -> RangeReply {
        if self.query.has_sort() {
            sort(&mut self.sink, &self.query);
        }
        let limit = usize::try_from(self.query.limit).unwrap_or_default();
        if limit > 0 && self.pairs > limit {
            self.sink.truncate(limit);
            self.more = true;
        }
        if self.query.keys_only && self.sorts_by_value() {
            self.sink.iter_mut().for_each(|pair| pair.value = Value::Resident(NO_VALUE.clone()));
        }
        let (kvs, reply) = self.finish_with_sink();
        RangeReply { kvs, ..reply }
    }
}

/// The revision that a query reads, if that is readable. The compact revision itself is still readable, as in
/// etcd.
pub(crate) fn resolve_revision(
    requested: Revision,
    newest: Revision,
    compacted: Revision,
) -> Result<Revision, CommandError> {
    match requested {
        Revision(..=0) => Ok(newest),
        _ if requested > newest => Err(CommandError::FutureRevision),
        _ if requested < compacted => Err(CommandError::Compacted),
        _ => Ok(requested),
    }
}

/// etcd 3.7 serves keys-only queries from its index, which has no leases, unless it must sort by value.
fn trim_keys_only<'pair>(mut pair: PairRef<'pair>, query: &RangeQuery) -> PairRef<'pair> {
    if query.keys_only && query.sort_target != SortTarget::Value {
        pair.value = Some(&NO_VALUE);
        pair.version.lease = LeaseId::NONE;
    }
    pair
}

fn sort(kvs: &mut [KeyValue], query: &RangeQuery) {
    let by_target = |left: &KeyValue, right: &KeyValue| compare(left, right, query.sort_target);
    match query.sort_order {
        SortOrder::Descending => kvs.sort_by(|left, right| by_target(right, left)),
        SortOrder::None | SortOrder::Ascending => kvs.sort_by(by_target),
    }
}

fn compare(left: &KeyValue, right: &KeyValue, target: SortTarget) -> Ordering {
    match target {
        SortTarget::Key => left.key.cmp(&right.key),
        SortTarget::Version => left.version.version.cmp(&right.version.version),
        SortTarget::CreateRevision => left.version.create_revision.cmp(&right.version.create_revision),
        SortTarget::ModRevision => left.version.mod_revision.cmp(&right.version.mod_revision),
        SortTarget::Value => bytes_of(&left.value).cmp(bytes_of(&right.value)),
    }
}

/// The bytes to sort by. Values must be loaded before sorting, so a stored one does not occur here.
fn bytes_of(value: &Value) -> &[u8] {
    match value {
        Value::Resident(bytes) => bytes,
        Value::Stored(_) => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Effect, Event, Position, Version};

    /// Sums up the sizes of values, as if they were copied.
    impl PairSink for usize {
        fn add(&mut self, pair: PairRef<'_>) {
            *self += pair.value.map_or(0, Bytes::len);
        }

        fn copied(&self) -> usize {
            *self
        }
    }

    fn state(keys: i64, value: usize) -> State {
        let mut state = State::default();
        for number in 1..=keys {
            state.apply(&Effect::Key(Event {
                key: format!("{number:05}").into(),
                value: vec![0; value].into(),
                version: Version {
                    position: Position(number),
                    mod_revision: Revision(number + 1),
                    create_revision: Revision(number + 1),
                    version: 1,
                    lease: LeaseId::NONE,
                },
            }));
        }
        state
    }

    #[test]
    fn dropping_excess_pairs_changes_no_result() {
        let state = state(100, 1);
        let all = RangeQuery {
            limit: 3,
            min_mod_revision: Revision(9),
            ..RangeQuery::new(KeyRange::From("0".into()))
        };
        for sort_target in [SortTarget::Key, SortTarget::Version, SortTarget::CreateRevision] {
            for sort_order in [SortOrder::None, SortOrder::Ascending, SortOrder::Descending] {
                let query = RangeQuery { sort_target, sort_order, ..all.clone() };
                let [mut whole, mut steps] =
                    [(); 2].map(|()| Scan::begin(query.clone(), &state).expect("readable"));
                whole.complete(&state);
                while steps.step(&state, 5).expect("readable") == ScanStep::More {
                    steps.drop_excess();
                    assert!(steps.sink().len() <= 7, "{query:?}");
                }
                assert_eq!(steps.finish(), whole.finish(), "{query:?}");
            }
        }
    }

    #[test]
    fn a_step_ends_after_copying_enough_bytes() {
        let (keys, value) = (100, MAX_STEP_BYTES / 4 + 1);
        let state = state(keys, value);
        let query = RangeQuery::new(KeyRange::From(Bytes::from_static(b"\0")));
        let mut scan = Scan::with_sink(query, &state, 0_usize).expect("readable");
        let mut steps = 1;
        while scan.step(&state, usize::MAX).expect("readable") == ScanStep::More {
            assert_eq!(*scan.sink(), steps * 4 * value);
            steps += 1;
        }
        let (copied, reply) = scan.finish_with_sink();
        assert_eq!((copied, reply.count, reply.more), (100 * value, keys, false));
        assert_eq!(steps, 25);
    }
}
