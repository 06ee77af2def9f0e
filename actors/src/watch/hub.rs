//! The state of the watch hub without its actor. The outcome depends only on the order of calls, so tests can
//! try any order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use journal::ReadError;
use model::{CommandError, KeyRange, Revision};

use super::history::{Page, ReadDone, ReadJob, Ring, Selections, lacks_previous};
use super::hub_meter::HubMeter;
use super::messages::{CancelReason, WatchCreate, WatchRequest, WatchResponse};
use super::registry::Variant;
use super::stream::{Outbox, StreamId};
use super::watchers::{SyncState, Watcher, Watchers};
use crate::shared_state::SharedState;
use crate::write::messages::{Change, CommittedBatch};

/// Revisions that the hub may be behind the store: two seconds of writes at full speed. Beyond that, it skips
/// batches and lets the watchers read them from the log, where one page serves many of them. That keeps the
/// mailbox bounded.
pub(super) const MAX_LAG: i64 = 50_000;

/// The progress interval has this number of slots, so that thousands of clients are not woken at once.
pub(super) const PROGRESS_SLOTS: u32 = 16;
/// Streams that share a slot before the next one is used. Each used slot wakes an idle server, and kube-apiserver has about
/// 70 streams.
pub(super) const STREAMS_PER_SLOT: usize = 128;

/// etcd's error text for a range that cannot contain a key.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
/// etcd's error text for a watch ID that is in use.
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
/// The watch ID in the response to a rejected request.
const REJECTED_ID: i64 = -1;
/// The watch ID in a progress notification for all watches of a stream.
const ALL_WATCHES: i64 = -1;

/// The state of the hub.
pub(super) struct Hub {
    shared: Arc<SharedState>,
    meter: Arc<HubMeter>,
    watchers: Watchers,
    /// The newest revision delivered to synced watchers.
    revision: Revision,
    ring: Ring,
    /// Batches that arrived but lack previous values that a watcher needs, and the batches after them.
    incomplete: VecDeque<Arc<CommittedBatch>>,
    /// Whether the first of these batches are being completed from the log.
    completing: bool,
    log_reads: LogReads,
    /// The compact revision of the log at its last read. On a follower without connection it can be ahead of
    /// the state's.
    log_compacted: Revision,
    /// Streams with a progress request for a revision that the hub has yet to reach.
    awaiting_progress: Vec<StreamId>,
    /// The slot that the next progress tick serves.
    slot: u32,
    jobs: Vec<ReadJob>,
}

/// The reads of history for unsynced watchers. There is one at a time.
#[derive(Debug, Default)]
struct LogReads {
    in_flight: bool,
    /// The last read failed; the next one waits for a retry.
    failed: bool,
    /// The failure was logged. Without a leader, reads fail ten times a second.
    logged: bool,
    /// Where the next page starts if a watcher needs it. Like an elevator: watchers that are nearly synced do
    /// not wait for new ones that start far back.
    cursor: Revision,
}

impl Hub {
    /// A hub without streams that continues from the store's current revision.
    pub(super) fn new(shared: Arc<SharedState>, meter: Arc<HubMeter>) -> Self {
        let revision = shared.revision();
        meter.compare_to(&shared);
        meter.revision.store(revision.0, Relaxed);
        Self {
            shared,
            meter,
            watchers: Watchers::default(),
            revision,
            ring: Ring::after(revision),
            incomplete: VecDeque::new(),
            completing: false,
            log_reads: LogReads::default(),
            log_compacted: Revision::NEVER_COMPACTED,
            awaiting_progress: Vec::new(),
            slot: 0,
            jobs: Vec::new(),
        }
    }

    /// To be called after every other call: hands the new responses to the clients and returns the reads to
    /// start.
    pub(super) fn settle(&mut self) -> Vec<ReadJob> {
        // Parked watchers that continue may need a read of the log, and may be canceled by a compaction,
        // which is a new response.
        loop {
            self.start_log_read();
            if !self.watchers.flush() {
                break;
            }
        }
        let meter = &self.meter;
        meter.streams.store(self.watchers.streams.all.len(), Relaxed);
        meter.watchers.store(self.watchers.all.len(), Relaxed);
        meter.unsynced.store(self.watchers.unsynced.len(), Relaxed);
        meter.parked.store(self.watchers.parked(), Relaxed);
        meter.ring_bytes.store(self.ring.bytes(), Relaxed);
        meter.revision.store(self.revision.0, Relaxed);
        std::mem::take(&mut self.jobs)
    }
}

/// Streams and requests.
impl Hub {
    pub(super) fn open_stream(&mut self, id: StreamId, outbox: Arc<Outbox>) {
        outbox.set_meter(&self.meter);
        self.watchers.open_stream(id, outbox);
    }

    pub(super) fn close_stream(&mut self, id: StreamId) {
        self.watchers.close_stream(id);
    }

    /// The client of a stream has read most of its responses.
    pub(super) fn drained(&mut self, id: StreamId) {
        if let Some(stream) = self.watchers.stream(id) {
            self.watchers.unpark(stream);
        }
    }

    pub(super) fn request(&mut self, id: StreamId, request: WatchRequest) {
        let Some(stream) = self.watchers.stream(id) else {
            return;
        };
        match request {
            WatchRequest::Create(create) => self.create(stream, create),
            WatchRequest::Cancel(watch_id) => self.cancel(stream, watch_id),
            WatchRequest::Progress => self.request_progress(stream),
        }
        self.watchers.streams.all[stream].outbox.request_handled();
    }

    fn create(&mut self, stream: usize, create: WatchCreate) {
        let range = create.range;
        let (revision, compact_revision) = (self.shared.revision(), self.shared.compact_revision());
        let watch_id = match self.assign_id(stream, create.watch_id, &range, create.start_revision) {
            Ok(watch_id) => watch_id,
            Err(reason) => return self.canceled(stream, REJECTED_ID, CancelReason::Rejected(reason)),
        };
        self.watchers.streams.respond(stream, WatchResponse::Created { watch_id, revision });
        let starts_now = create.start_revision == Revision(0);
        if !starts_now && create.start_revision < compact_revision {
            return self.compacted(stream, watch_id, compact_revision);
        }
        let next = if starts_now { revision.next() } else { create.start_revision };
        let key = self.watchers.add(Watcher {
            stream,
            watch_id,
            range,
            variant: Variant { prev_kv: create.prev_kv, no_put: create.no_put, no_delete: create.no_delete },
            fragment: create.fragment,
            progress_notify: create.progress_notify,
            start_revision: create.start_revision,
            next,
            state: SyncState::Unsynced,
            active: false,
        });
        // A watch that starts at a future revision is synced too. It ignores the events before its start.
        if next > self.revision { self.watchers.sync(key) } else { self.watchers.unsync(key) }
    }

    /// Checks a request in etcd's order. Returns the ID of the new watch, or the error text.
    fn assign_id(
        &mut self,
        stream: usize,
        requested: i64,
        range: &KeyRange,
        start: Revision,
    ) -> Result<i64, String> {
        if start < Revision(0) {
            return Err(CommandError::Compacted.to_string());
        }
        if range.is_empty() {
            return Err(EMPTY_RANGE.into());
        }
        let stream = &mut self.watchers.streams.all[stream];
        if requested == 0 {
            while stream.uses(stream.next_watch_id) {
                stream.next_watch_id += 1;
            }
            stream.next_watch_id += 1;
            return Ok(stream.next_watch_id - 1);
        }
        if stream.uses(requested) { Err(DUPLICATE_ID.into()) } else { Ok(requested) }
    }

    /// As in etcd, there is no response for an unknown ID.
    fn cancel(&mut self, stream: usize, watch_id: i64) {
        let canceled = &mut self.watchers.streams.all[stream];
        if let Some(watcher) = canceled.watches.remove(&watch_id) {
            self.watchers.remove(watcher);
        } else if !canceled.ended.remove(&watch_id) {
            return;
        }
        self.canceled(stream, watch_id, CancelReason::Requested);
    }

    /// Reports that a compaction has ended a watch. Clients then read everything again and start a new watch.
    fn compacted(&mut self, stream: usize, watch_id: i64, compact_revision: Revision) {
        self.watchers.streams.all[stream].ended.insert(watch_id);
        self.canceled(stream, watch_id, CancelReason::Compacted(compact_revision));
    }

    fn canceled(&mut self, stream: usize, watch_id: i64, reason: CancelReason) {
        let revision = self.shared.revision();
        self.watchers.streams.respond(stream, WatchResponse::Canceled { watch_id, revision, reason });
    }
}

/// New batches, for synced watchers.
impl Hub {
    /// Usually the batch follows the last one and is delivered at once. If the hub is too far behind, or
    /// batches are missing because the state was replaced by a snapshot, it skips ahead, and the watchers
    /// read the events from the log.
    pub(super) fn committed(&mut self, batch: Arc<CommittedBatch>) {
        let Some(first) = batch.changes.first().map(revision_of) else {
            // A batch without changes has a new revision only if the state was replaced by a newer snapshot.
            if batch.revision > self.newest_received() {
                self.skip_to(batch.revision);
            }
            return self.cancel_compacted();
        };
        // Revisions that wait in the mailbox, and revisions that wait for previous values.
        let behind_store = self.shared.revision().0 - batch.revision.0;
        let behind_batch = first.0 - self.revision.next().0;
        if behind_store + behind_batch > MAX_LAG {
            return self.skip_to(batch.revision);
        }
        // Batches are missing, so their events must be read from the log.
        if first > self.newest_received().next() {
            self.skip_to(Revision(first.0 - 1));
        }
        if self.incomplete.is_empty() && !self.lacks_values(&batch) {
            self.deliver(&batch);
        } else {
            self.incomplete.push_back(batch);
            self.complete_batches();
        }
    }

    fn newest_received(&self) -> Revision {
        self.incomplete.back().map_or(self.revision, |batch| batch.revision)
    }

    fn lacks_values(&self, batch: &CommittedBatch) -> bool {
        self.watchers.need_previous() && batch.changes.iter().any(lacks_previous)
    }

    /// Loads the missing values of all waiting batches with one read.
    ///
    /// Later batches wait for this read, because a watcher must get its events in order. The read happens
    /// only if a watcher wants previous pairs and one of the values was evicted from memory.
    fn complete_batches(&mut self) {
        if !self.completing {
            self.completing = true;
            self.jobs.push(ReadJob::Batches(self.incomplete.iter().cloned().collect()));
        }
    }

    fn batches_completed(&mut self, batches: Result<Vec<Arc<CommittedBatch>>, ReadError>) {
        self.completing = false;
        match batches {
            Ok(batches) => {
                for completed in batches {
                    // The hub may have skipped the batch during the read.
                    let waiting = self.incomplete.front().map(|batch| batch.revision);
                    if waiting == Some(completed.revision) {
                        self.incomplete.pop_front();
                        self.deliver(&completed);
                    }
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read previous values; watchers catch up from the log");
                self.meter.failed_reads.fetch_add(1, Relaxed);
                self.skip_to(self.newest_received());
            }
        }
        while let Some(batch) = self.incomplete.front().filter(|batch| !self.lacks_values(batch)).cloned() {
            self.incomplete.pop_front();
            self.deliver(&batch);
        }
        if !self.incomplete.is_empty() {
            self.complete_batches();
        }
    }

    /// Continues after `revision` without delivering the batches before it. The watchers read them from the
    /// log. No event is lost: every watcher continues at its own next revision.
    fn skip_to(&mut self, revision: Revision) {
        if revision <= self.revision {
            return;
        }
        self.meter.skips.fetch_add(1, Relaxed);
        self.incomplete.retain(|batch| batch.revision > revision);
        self.watchers.unsync_all(self.revision.next(), revision);
        self.revision = revision;
        // The ring must not have a gap.
        self.ring = Ring::after(revision);
    }

    /// Delivers the next batch to the synced watchers.
    fn deliver(&mut self, batch: &Arc<CommittedBatch>) {
        for changes in batch.changes.chunk_by(|left, right| revision_of(left) == revision_of(right)) {
            let parked = self.watchers.deliver_revision(revision_of(&changes[0]), changes);
            self.meter.stalls.fetch_add(parked as u64, Relaxed);
        }
        self.revision = batch.revision;
        self.ring.push(Arc::clone(batch));
        self.report_awaited_progress();
    }
}

fn revision_of(change: &Change) -> Revision {
    change.event.version.mod_revision
}

/// History, for unsynced watchers.
impl Hub {
    /// Whether a watcher can catch up from memory now.
    pub(super) fn can_catch_up(&self) -> bool {
        self.first_in_ring().is_some()
    }

    /// Delivers one page from memory to all watchers that can use it.
    pub(super) fn catch_up(&mut self) {
        self.cancel_compacted();
        if let Some(from) = self.first_in_ring() {
            let page = self.ring.page(from);
            self.meter.pages_from_ring.fetch_add(1, Relaxed);
            self.deliver_page(page);
        }
    }

    fn first_in_ring(&self) -> Option<Revision> {
        let unsynced = &self.watchers.unsynced;
        let first = |previous| unsynced.first(previous, self.ring.first(previous), self.revision.next());
        [false, true].into_iter().filter_map(first).min()
    }

    fn first_in_log(&self, from: Revision) -> Option<Revision> {
        let first = |previous| self.watchers.unsynced.first(previous, from, self.ring.first(previous));
        [false, true].into_iter().filter_map(first).min()
    }

    /// Reads the next page that a watcher needs and that is not in memory.
    fn start_log_read(&mut self) {
        if self.log_reads.in_flight || self.log_reads.failed {
            return;
        }
        self.cancel_compacted();
        // Continue after the last page; if no watcher needs that, start again with the lowest revision.
        let from = self.first_in_log(self.log_reads.cursor).or_else(|| self.first_in_log(Revision(0)));
        if let Some(from) = from {
            let with_previous = self.watchers.unsynced.first(true, from, self.ring.first(true)).is_some();
            self.log_reads.in_flight = true;
            self.jobs.push(ReadJob::Page { from, to: self.revision, with_previous });
        }
    }

    /// A read has ended.
    pub(super) fn read_done(&mut self, done: ReadDone) {
        match done {
            ReadDone::Page(page) => self.page_read(page),
            ReadDone::Batches(batches) => self.batches_completed(batches),
        }
    }

    fn page_read(&mut self, page: Result<Page, ReadError>) {
        self.log_reads.in_flight = false;
        match page {
            Ok(page) => {
                self.meter.pages_from_log.fetch_add(1, Relaxed);
                if std::mem::take(&mut self.log_reads.logged) {
                    tracing::info!("reading history for watchers works again");
                }
                self.log_reads.cursor = page.to.next();
                self.log_compacted = self.log_compacted.max(page.compact_revision);
                self.cancel_compacted();
                self.deliver_page(page);
            }
            Err(error) => {
                if !std::mem::replace(&mut self.log_reads.logged, true) {
                    tracing::warn!(%error, "cannot read history for watchers; retrying");
                }
                self.meter.failed_reads.fetch_add(1, Relaxed);
                self.log_reads.failed = true;
            }
        }
    }

    /// Whether a read has failed and [`retry`](Self::retry) must be called later.
    pub(super) fn needs_retry(&self) -> bool {
        self.log_reads.failed
    }

    pub(super) fn retry(&mut self) {
        self.log_reads.failed = false;
    }

    /// The compact revision of the state or the log, whichever is newer.
    fn compact_revision(&self) -> Revision {
        self.log_compacted.max(self.shared.compact_revision())
    }

    /// Cancels the watchers that need compacted history. Must run between reading a page and delivering it,
    /// because the page lacks the rows that were purged meanwhile.
    fn cancel_compacted(&mut self) {
        if self.watchers.unsynced.len() == 0 {
            return;
        }
        let compact_revision = self.compact_revision();
        while let Some(key) = self.watchers.unsynced.any_below(compact_revision) {
            let watcher = &self.watchers.all[key];
            let (stream, watch_id) = (watcher.stream, watcher.watch_id);
            self.watchers.streams.all[stream].watches.remove(&watch_id);
            self.watchers.remove(key);
            self.meter.compacted.fetch_add(1, Relaxed);
            self.compacted(stream, watch_id, compact_revision);
        }
    }

    /// Delivers a page to all watchers that can use it.
    fn deliver_page(&mut self, mut page: Page) {
        page.drop_previous_up_to(self.compact_revision());
        let mut selections = Selections::new(&page);
        for key in self.watchers.unsynced.served_by(&page) {
            let is_full = self.watchers.is_full(key);
            self.watchers.detach(key);
            if is_full {
                self.watchers.park(key);
                continue;
            }
            let watcher = &self.watchers.all[key];
            if let Some(shared) = selections.get(&watcher.range, watcher.variant, watcher.next) {
                self.watchers.deliver(key, page.to, &shared);
            }
            self.watchers.all[key].next = page.to.next();
            if page.to >= self.revision { self.watchers.sync(key) } else { self.watchers.unsync(key) }
        }
    }
}

/// Progress responses.
impl Hub {
    /// Responds to a progress request as soon as the hub has reached the revision that was readable when it
    /// arrived: clients ask because they have read that revision and want to know that their watches have its
    /// events. As in etcd, there is no response if a watch of the stream is not synced. Kubernetes sends these
    /// requests for consistent lists from its cache.
    fn request_progress(&mut self, stream: usize) {
        let revision = self.shared.revision();
        let requested = &mut self.watchers.streams.all[stream];
        let is_first = requested.progress_due.replace(revision).is_none();
        if self.revision >= revision {
            self.report_stream_progress(stream);
        } else if is_first {
            self.awaiting_progress.push(requested.id);
        }
    }

    fn report_awaited_progress(&mut self) {
        if self.awaiting_progress.is_empty() {
            return;
        }
        let awaiting = std::mem::take(&mut self.awaiting_progress);
        self.awaiting_progress = awaiting.into_iter().filter(|id| self.still_awaits_progress(*id)).collect();
    }

    fn still_awaits_progress(&mut self, id: StreamId) -> bool {
        let Some(stream) = self.watchers.stream(id) else {
            return false;
        };
        match self.watchers.streams.all[stream].progress_due {
            Some(due) if due > self.revision => true,
            Some(_) => {
                self.report_stream_progress(stream);
                false
            }
            None => false,
        }
    }

    fn report_stream_progress(&mut self, stream: usize) {
        self.watchers.streams.all[stream].progress_due = None;
        if self.watchers.is_stream_synced(stream, self.revision) {
            self.watchers.report_progress(stream, ALL_WATCHES, self.revision);
        }
    }

    /// Sends regular progress notifications to the idle watches of the next slot. Returns the number of slots until the next
    /// call.
    pub(super) fn tick(&mut self) -> u32 {
        let slot_of = |stream: usize| (stream / STREAMS_PER_SLOT) as u32 % PROGRESS_SLOTS;
        let (streams, slot) = (&self.watchers.streams.all, self.slot);
        let later = streams.iter().map(|(key, _)| slot_of(key)).filter(|later| *later > slot);
        let next = later.min().unwrap_or(PROGRESS_SLOTS);
        let due = streams.iter().filter(|(key, _)| slot_of(*key) == slot);
        let watchers: Vec<usize> = due.flat_map(|(_, stream)| stream.watches.values().copied()).collect();
        for key in watchers {
            let watcher = &mut self.watchers.all[key];
            let is_idle = !std::mem::take(&mut watcher.active);
            let wants_progress = watcher.progress_notify && is_idle;
            let (stream, watch_id) = (watcher.stream, watcher.watch_id);
            // A client may use -1 as the ID of a watch. A response to it looks like one for all watches.
            let is_synced = |watchers: &Watchers| {
                watchers.is_synced(key, self.revision)
                    && (watch_id != ALL_WATCHES || watchers.is_stream_synced(stream, self.revision))
            };
            if wants_progress && is_synced(&self.watchers) {
                self.watchers.report_progress(stream, watch_id, self.revision);
            }
        }
        self.slot = next % PROGRESS_SLOTS;
        next - slot
    }
}
