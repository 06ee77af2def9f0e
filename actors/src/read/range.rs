//! Reads ranges from the shared state, without any actor.
//!
//! A read holds the lock of the state for one step at a time and continues at the same revision. Writes in
//! between do not disturb it, because the index keeps older versions until a compaction removes them.

use std::sync::Arc;

use bytes::Bytes;
use model::{
    CommandError, KeyRange, KeyValue, PairRef, PairSink, RangeQuery, RangeReply, Revision, Scan, ScanStep,
    State,
};

use crate::replies::RequestError;
use crate::shared_state::SharedState;
use crate::write::messages::RequestLimit;

/// Keys read before the lock on the state is released: about 30 microseconds.
const STEP: usize = 512;
/// Steps before other tasks of the thread get their turn. A large range would otherwise delay all connections
/// of the thread.
const STEPS_PER_TURN: usize = 8;
/// Pairs that are loaded from the log at a time.
const LOADED_PAIRS: usize = 64;
/// How often a read of the newest revision is repeated because a compaction purged rows that it needed.
const ATTEMPTS: usize = 4;

/// Reads a range at one revision, with all values in memory.
pub(crate) async fn read_range(shared: &SharedState, query: RangeQuery) -> Result<RangeReply, RequestError> {
    let (kvs, reply) = read_complete_range(shared, &query, Vec::new).await?;
    Ok(RangeReply { kvs, ..reply })
}

/// Passes a range at one revision to a sink, and returns that with the rest of the reply. Values that are not in memory
/// are read from the log, a few at a time, so that a sink that encodes them needs no room for all.
pub(crate) async fn read_complete_range<F: PairSink>(
    shared: &SharedState,
    query: &RangeQuery,
    new_sink: impl Fn() -> F,
) -> Result<(F, RangeReply), RequestError> {
    query.validate()?;
    shared.count_range();
    // A read of the newest revision can start again at a newer one; a read at a fixed revision cannot.
    for _ in 0..ATTEMPTS {
        if let Some(reply) = scan_range(shared, query).await?
            && let Some(read) = load_into(shared, reply, new_sink()).await?
        {
            return Ok(read);
        }
        if query.revision.0 > 0 {
            return Err(CommandError::Compacted.into());
        }
    }
    Err(RequestError::Unreadable("rows of the newest revision are missing".into()))
}

/// Reads a range whose values may be missing. Returns none if a compaction purged rows during the read.
async fn scan_range(shared: &SharedState, query: &RangeQuery) -> Result<Option<RangeReply>, RequestError> {
    let begin = |state: &State| Scan::begin(query.clone(), state);
    let between_steps = |scan: &mut Scan| {
        scan.drop_excess();
        true
    };
    let mut scan = match scan(shared, begin, between_steps).await {
        Err(RequestError::Rejected(CommandError::Compacted)) if query.revision.0 <= 0 => return Ok(None),
        other => other?,
    };
    if scan.sorts_by_value() && !shared.load_values(scan.pairs_mut().iter_mut().collect()).await? {
        return Ok(None);
    }
    Ok(Some(scan.finish()))
}

/// Passes the pairs of a reply to a sink. Returns none if a compaction purged rows during the read.
async fn load_into<F: PairSink>(
    shared: &SharedState,
    mut reply: RangeReply,
    mut sink: F,
) -> Result<Option<(F, RangeReply)>, RequestError> {
    let mut pairs = std::mem::take(&mut reply.kvs).into_iter();
    for part in 1.. {
        let mut loaded: Vec<KeyValue> = pairs.by_ref().take(LOADED_PAIRS).collect();
        if !shared.load_values(loaded.iter_mut().collect()).await? {
            return Ok(None);
        }
        loaded.iter().for_each(|pair| sink.add(pair.into()));
        if pairs.as_slice().is_empty() || !sink.needs_more() {
            break;
        }
        if part % STEPS_PER_TURN == 0 {
            tokio::task::yield_now().await;
        }
    }
    Ok(Some((sink, reply)))
}

/// Runs a scan step by step, until its end or until `needs_more` returns false between two steps.
async fn scan<F: PairSink>(
    shared: &SharedState,
    begin: impl FnOnce(&State) -> Result<Scan<F>, CommandError>,
    needs_more: impl Fn(&mut Scan<F>) -> bool,
) -> Result<Scan<F>, RequestError> {
    let (mut scan, mut step) = shared.read(|state| {
        let mut scan = begin(state)?;
        let step = scan.step(state, STEP)?;
        Ok::<_, CommandError>((scan, step))
    })?;
    let mut steps = 1;
    while step == ScanStep::More && needs_more(&mut scan) {
        if steps % STEPS_PER_TURN == 0 {
            tokio::task::yield_now().await;
        }
        steps += 1;
        step = shared.read(|state| scan.step(state, STEP))?;
    }
    Ok(scan)
}

/// The fast path for plain ranges: writes the pairs to `sink` while the state is locked, without copying them
/// first. Returns the sink and the rest of the reply. Returns none if the range needs [`read_complete_range`]: it is
/// not plain, would be rejected, or has a value that is not in memory.
///
/// Also returns none while writes are in flight: if the operating system suspends this thread during a step,
/// the writer waits for the lock. Without that condition, the p99 latency of mixed traffic rose from 21 to 55
/// ms.
pub(crate) async fn read_range_into<F: PairSink>(
    shared: &SharedState,
    request_limit: &RequestLimit,
    query: &RangeQuery,
    sink: F,
) -> Option<(F, RangeReply)> {
    if request_limit.is_busy() || !query.is_plain() || query.validate().is_err() {
        return None;
    }
    let resident = ResidentPairs { sink, shared, is_complete: true };
    let begin = |state: &State| Scan::with_sink(query.clone(), state, resident);
    let scan =
        scan(shared, begin, |scan| scan.sink().is_complete && scan.sink().sink.needs_more()).await.ok()?;
    let (resident, rest) = scan.finish_with_sink();
    if !resident.is_complete {
        return None;
    }
    shared.count_range();
    Some((resident.sink, rest))
}

/// Passes pairs on while their values are in memory, also if they were replaced recently.
struct ResidentPairs<'shared, F> {
    sink: F,
    shared: &'shared SharedState,
    is_complete: bool,
}

impl<F: PairSink> PairSink for ResidentPairs<'_, F> {
    fn add(&mut self, pair: PairRef<'_>) {
        if pair.value.is_some() {
            return self.sink.add(pair);
        }
        match self.shared.replaced_value(pair.version.position) {
            Some(value) => self.sink.add(PairRef { value: Some(&value), ..pair }),
            None => self.is_complete = false,
        }
    }

    fn copied(&self) -> usize {
        self.sink.copied()
    }
}

/// Keys in the first part of a streamed range, as in etcd. Later parts grow or shrink towards their size in
/// bytes.
const FIRST_CHUNK_KEYS: usize = 10;

/// One part of a streamed range.
#[derive(Clone, Debug, Default)]
pub struct RangeChunk {
    /// The pairs of this part.
    pub kvs: Vec<KeyValue>,
    /// With the last part: revision, count and whether the limit left out pairs. It has no pairs itself.
    pub last: Option<RangeReply>,
}

/// One part of a streamed range that may have been written to a sink.
#[derive(Debug)]
pub enum RangePart<F> {
    /// The pairs are in the sink; with the last part, as in a [`RangeChunk`].
    Written(F, Option<RangeReply>),
    /// The pairs could not be written to the sink.
    Pairs(RangeChunk),
}

/// A range that is read in parts of a limited size, all at the revision of the first one.
///
/// This is etcd's `RangeStream`. Only one part is in memory at a time, however large the range is; a
/// compaction can end the stream early, because it holds no lock on its revision.
pub struct RangeChunks {
    shared: Arc<SharedState>,
    request_limit: Arc<RequestLimit>,
    query: RangeQuery,
    chunk_bytes: usize,
    chunk_keys: usize,
    /// The revision of the first part, and the newest revision at that time.
    pinned: Option<(Revision, Revision)>,
    sent: i64,
    finished: bool,
}

impl RangeChunks {
    pub(crate) fn new(
        shared: Arc<SharedState>,
        request_limit: Arc<RequestLimit>,
        query: RangeQuery,
        chunk_bytes: usize,
    ) -> Self {
        let chunk_keys = FIRST_CHUNK_KEYS;
        Self { shared, request_limit, query, chunk_bytes, chunk_keys, pinned: None, sent: 0, finished: false }
    }

    /// The next part; none after the last one. A compaction of the revision ends the stream with an error.
    pub async fn next(&mut self) -> Option<Result<RangeChunk, RequestError>> {
        if self.finished {
            return None;
        }
        let chunk = self.read_chunk().await;
        self.finished = !matches!(&chunk, Ok(RangeChunk { last: None, .. }));
        Some(chunk)
    }

    /// Writes the next part to `sink` if all of its values are in memory and no writes are in flight;
    /// otherwise returns it as [`next`](Self::next) does.
    pub async fn next_into<F: PairSink>(&mut self, sink: F) -> Option<Result<RangePart<F>, RequestError>> {
        if self.finished {
            return None;
        }
        let measured = MeasuredSink { sink, extent: Extent::default() };
        let query = self.next_query();
        let read = read_range_into(&self.shared, &self.request_limit, &query, measured);
        let Some((part, rest)) = read.await else {
            return Some(self.next().await?.map(RangePart::Pairs));
        };
        let last = self.advance(&rest, &part.extent);
        self.finished = last.is_some();
        Some(Ok(RangePart::Written(part.sink, last)))
    }

    async fn read_chunk(&mut self) -> Result<RangeChunk, RequestError> {
        let mut reply = read_range(&self.shared, self.next_query()).await?;
        let kvs = std::mem::take(&mut reply.kvs);
        let mut extent = Extent::default();
        kvs.iter().for_each(|pair| extent.add(pair.into()));
        let last = self.advance(&reply, &extent);
        Ok(RangeChunk { kvs, last })
    }

    /// The pairs left by the limit of the whole range.
    fn left(&self) -> Option<i64> {
        (self.query.limit > 0).then(|| self.query.limit - self.sent)
    }

    fn next_query(&self) -> RangeQuery {
        let mut query = self.query.clone();
        let keys = i64::try_from(self.chunk_keys).unwrap_or(i64::MAX);
        query.limit = self.left().map_or(keys, |left| left.min(keys));
        query.revision = self.pinned.map_or(query.revision, |(at, _)| at);
        query
    }

    /// Counts a part as sent. Returns the summary of the range if it was the last part.
    fn advance(&mut self, reply: &RangeReply, part: &Extent) -> Option<RangeReply> {
        let at = if self.query.revision.0 > 0 { self.query.revision } else { reply.revision };
        let (_, newest) = *self.pinned.get_or_insert((at, reply.revision));
        let left = self.left();
        // The count of a reply includes the pairs beyond its limit.
        let remaining = if self.query.count_only { 0 } else { reply.count - part.pairs };
        self.sent += part.pairs;
        self.continue_after(part);
        if remaining > 0 && left.is_none_or(|left| left > part.pairs) {
            return None;
        }
        let count = if self.query.count_only { reply.count } else { self.sent + remaining };
        Some(RangeReply { revision: newest, kvs: Vec::new(), more: remaining > 0, count })
    }

    /// Starts the next part after the last key, and adapts the number of keys to the size in bytes.
    fn continue_after(&mut self, part: &Extent) {
        if part.pairs == 0 {
            return;
        }
        let next = model::key_after(&part.last_key);
        self.query.range = match &self.query.range {
            KeyRange::Single(_) => KeyRange::Between(next.clone(), next),
            KeyRange::Between(_, end) => KeyRange::Between(next, end.clone()),
            KeyRange::From(_) => KeyRange::From(next),
        };
        if part.bytes * 2 <= self.chunk_bytes {
            self.chunk_keys *= 2;
        } else if part.bytes > self.chunk_bytes {
            self.chunk_keys = (self.chunk_keys / 2).max(1);
        }
    }
}

/// The size and the end of a part.
#[derive(Debug, Default)]
struct Extent {
    pairs: i64,
    /// Bytes of keys and values.
    bytes: usize,
    /// A copy of the last key. It changes with every pair, and counting references would cost more than
    /// copying.
    last_key: Vec<u8>,
}

impl Extent {
    fn add(&mut self, pair: PairRef<'_>) {
        self.pairs += 1;
        self.bytes += pair.key.len() + pair.value.map_or(0, Bytes::len);
        self.last_key.clear();
        self.last_key.extend_from_slice(pair.key);
    }
}

/// Measures the pairs on their way to a sink, which gets all pairs of its part.
struct MeasuredSink<F> {
    sink: F,
    extent: Extent,
}

impl<F: PairSink> PairSink for MeasuredSink<F> {
    fn add(&mut self, pair: PairRef<'_>) {
        self.extent.add(pair);
        self.sink.add(pair);
    }

    fn copied(&self) -> usize {
        self.sink.copied()
    }
}

#[cfg(test)]
mod tests {
    use journal::MemoryJournal;
    use model::{Effect, Event, SortOrder};

    use super::*;
    use crate::testing::put;

    /// Copies the pairs. The copied bytes end a step early.
    #[derive(Default)]
    struct CopiedPairs {
        pairs: Vec<KeyValue>,
        bytes: usize,
    }

    impl PairSink for CopiedPairs {
        fn add(&mut self, pair: PairRef<'_>) {
            self.bytes += pair.value.expect("in memory").len();
            self.pairs.add(pair);
        }

        fn copied(&self) -> usize {
            self.bytes
        }
    }

    /// A thousand keys with more bytes than one step copies; the first 200 have a second version.
    fn state() -> State {
        let mut state = State::default();
        for (number, size) in (1..=1_200).zip([0, 1_000, 2_000].into_iter().cycle()) {
            state.apply(&Effect::Key(Event {
                key: format!("{:04}", number % 1_000).into(),
                value: vec![1; size].into(),
                ..put(number, "")
            }));
        }
        state
    }

    async fn read_into(shared: &SharedState, query: &RangeQuery) -> Option<RangeReply> {
        read_into_with(&RequestLimit::new(1, 1), shared, query).await
    }

    async fn read_into_with(
        request_limit: &RequestLimit,
        shared: &SharedState,
        query: &RangeQuery,
    ) -> Option<RangeReply> {
        let (copied, rest) = read_range_into(shared, request_limit, query, CopiedPairs::default()).await?;
        let kvs = copied.pairs;
        Some(RangeReply { kvs, ..rest })
    }

    #[tokio::test]
    async fn both_ways_to_read_a_range_return_the_same() {
        let shared = SharedState::new(state(), MemoryJournal::new().reader());
        let all = RangeQuery::new(KeyRange::From(Bytes::from_static(b"\0")));
        let page = RangeQuery { limit: 600, ..all.clone() };
        let keys = RangeQuery { keys_only: true, ..all.clone() };
        let count = RangeQuery { count_only: true, ..all.clone() };
        let one = RangeQuery::new(KeyRange::Single(Bytes::from_static(b"0007")));
        for query in [all, page, keys, count, one] {
            let reply = read_range(&shared, query.clone()).await.expect("in memory");
            assert_eq!(read_into(&shared, &query).await, Some(reply), "{query:?}");
        }
    }

    #[tokio::test]
    async fn rejects_ranges_that_need_sorting_filtering_or_the_log() {
        let shared = SharedState::new(state(), MemoryJournal::new().reader());
        let all = RangeQuery::new(KeyRange::From(Bytes::from_static(b"\0")));
        let sorted = RangeQuery { sort_order: SortOrder::Descending, ..all.clone() };
        let filtered = RangeQuery { min_mod_revision: Revision(5), ..all.clone() };
        let replaced = RangeQuery { revision: Revision(1_100), ..all.clone() };
        let future = RangeQuery { revision: Revision(9_000), ..all };
        for query in [sorted, filtered, replaced, future] {
            assert_eq!(read_into(&shared, &query).await, None, "{query:?}");
        }
    }

    #[tokio::test]
    async fn rejects_all_ranges_while_writes_are_in_flight() {
        let shared = SharedState::new(state(), MemoryJournal::new().reader());
        let all = RangeQuery::new(KeyRange::From(Bytes::from_static(b"\0")));
        let request_limit = RequestLimit::new(1, 1);
        let permit = request_limit.admit(1).expect("room for one");
        assert_eq!(read_into_with(&request_limit, &shared, &all).await, None);
        drop(permit);
        assert!(read_into_with(&request_limit, &shared, &all).await.is_some());
    }
}
