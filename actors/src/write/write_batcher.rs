//! WriteBatcher: collects decisions into batches, and commits them with the log writer, the only code that writes the log.
//! Gets decisions from the revision allocator; sends the applier what is durable.
//!
//! While one batch is being committed, the next one fills, so all commands that arrive during a commit share
//! the next one. A decision without effects waits for the batch that it was decided on.
//!
//! If a batch cannot be stored, all later decisions are void too. The batcher rejects them, and the applier
//! starts a new generation for the allocator.
//!
//! In a cluster, a batcher lasts for one term. When the term ends, it rejects the batches that the writer
//! does not have yet, and waits for the one that it has.
//!
//! A batch is never delayed to let more commands join. Such a delay gained 5 % with commits of 1.5 ms, and
//! cost up to 30 % of the puts with faster ones.
//!
//! | state of a command | its outcome if the process or the leadership ends now |
//! |---|---|
//! | decided, waits here | it is not stored |
//! | in the batch that the writer has | unknown until the log is read again |
//! | durable, but not applied | it is stored, and the next replay applies it |

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use actix::{Actor, Context};
use crossbeam_channel::{Receiver, Select, Sender, bounded};
use journal::{AppendError, Journal, SharedJournal};
use model::{CommandError, Decision};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Mutex as AsyncMutex, oneshot};

use super::applier::{Applier, Apply, DiscardDecisions};
use super::messages::{Batch, Confirm, ReplyHandle};
use crate::peers::messages::Term;
use crate::replies::RequestError;
use crate::runtime::mailbox::{Histogram, HistogramSnapshot, Mailbox, Meter, Recipient, handlers};
use crate::runtime::threads::INLINE_KEYS_MAX;
use crate::shared_state::SharedState;

/// Commands in one batch: more would delay the first one without saving anything.
const BATCH_COMMANDS_MAX: usize = 1024;
/// Bytes in one batch. Large values reach this limit long before the other one.
const BATCH_BYTES_MAX: usize = 2 << 20;

/// Interval at which failed writes are logged.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The outcome of a command in the allocator.
pub(crate) struct Decided {
    pub(crate) outcome: Result<Decision, CommandError>,
    /// The generation in which the command was decided.
    pub(crate) generation: u64,
    pub(crate) reply: ReplyHandle,
}

/// The batcher sends this to itself, so that all commands that are already in its mailbox join the batch.
struct Flush;

/// Asks for a reply when everything decided so far is durable.
pub(crate) struct Drain {
    pub(crate) reply: oneshot::Sender<()>,
}

/// The server stops: commit what was decided so far, reject everything later, and close the log.
pub(crate) struct Close {
    /// For the reply when the log is closed.
    pub(crate) reply: oneshot::Sender<()>,
}

/// This member steps down as leader: reject everything that the writer does not have yet.
pub(crate) struct StepDown;

/// For how long the batcher may write the log. That decides how it treats a commit with an unknown outcome.
///
/// A single member must abort: nothing else would read the log before the next decision. In a cluster the
/// next leader reads it in any case, perhaps in this process.
pub(crate) enum LogOwnership {
    /// As long as the process runs: only a restart reads the log again.
    Standalone,
    /// For one term: the next leader reads the log.
    Elected(ElectedTerm),
    /// The log is closed.
    Ended,
}

/// The term of a batcher in a cluster.
pub(crate) struct ElectedTerm {
    pub(crate) term: Term,
    /// Confirms that this member is still the leader.
    pub(crate) read_index: Recipient<Confirm>,
    /// Notified when the term has ended and the batcher sends nothing more.
    pub(crate) ended: oneshot::Sender<()>,
}

/// The meters of the batcher.
#[derive(Clone)]
pub(crate) struct BatcherMeters {
    pub(crate) mailbox: Arc<Meter>,
    pub(crate) batches: Arc<BatchMeter>,
}

/// The actor.
pub(crate) struct WriteBatcher {
    writer: Writer,
    /// Batches that wait for the writer; the last one fills.
    waiting: VecDeque<Batch>,
    /// Whether the writer has a batch.
    committing: bool,
    flush_queued: bool,
    /// Incremented when a batch could not be stored. Decisions made before that have an older one.
    generation: u64,
    meters: BatcherMeters,
    /// When a failed write was last logged.
    failure_logged: Option<Instant>,
    /// Replies for when everything is durable.
    draining: Vec<oneshot::Sender<()>>,
    applier: Mailbox<Applier>,
    ownership: LogOwnership,
    /// Set when the batcher accepts nothing more: the error for later commands. The log is closed after the
    /// current commit.
    closing: Option<RequestError>,
    itself: Option<Mailbox<Self>>,
}

impl WriteBatcher {
    /// A batcher that accepts decisions of this generation.
    pub(crate) fn new(
        writer: Writer,
        ownership: LogOwnership,
        generation: u64,
        meters: BatcherMeters,
        applier: Mailbox<Applier>,
    ) -> Self {
        Self {
            writer,
            waiting: VecDeque::new(),
            committing: false,
            flush_queued: false,
            generation,
            meters,
            failure_logged: None,
            draining: Vec::new(),
            applier,
            ownership,
            closing: None,
            itself: None,
        }
    }

    fn add(&mut self, decided: Decided) {
        if let Some(error) = &self.closing {
            return decided.reply.send(Err(error.clone()));
        }
        if decided.generation != self.generation {
            let void = "decided on a batch that was not stored".to_owned();
            return decided.reply.send(Err(RequestError::NotStored(void)));
        }
        let is_full =
            |batch: &Batch| batch.replies.len() >= BATCH_COMMANDS_MAX || batch.bytes >= BATCH_BYTES_MAX;
        // The effects of the first command in a batch are not copied.
        let is_large =
            decided.outcome.as_ref().is_ok_and(|decision| decision.effects.len() > INLINE_KEYS_MAX);
        if is_large || self.waiting.back().is_none_or(is_full) {
            self.waiting.push_back(Batch::default());
        }
        if let Some(batch) = self.waiting.back_mut() {
            batch.add(decided.outcome, decided.reply);
            batch.waited |= self.committing;
        }
        // During a commit, the end of that commit flushes the next batch.
        if !self.committing
            && !mem::replace(&mut self.flush_queued, true)
            && let Some(itself) = &self.itself
        {
            itself.tell(Flush);
        }
    }

    /// Gives the oldest batch to the writer if it is idle. A batch without effects goes directly to the
    /// applier.
    fn flush(&mut self) {
        self.flush_queued = false;
        while !self.committing {
            let Some(batch) = self.waiting.pop_front() else {
                return self.drained();
            };
            if batch.effects.is_empty() {
                self.apply_unchanged(batch);
            } else {
                self.committing = true;
                self.writer.submit(batch);
            }
        }
    }

    /// Releases the replies of a batch without effects. No commit proves that an elected leader is still the
    /// leader, so it must be confirmed: otherwise the replies could be based on old data.
    fn apply_unchanged(&self, batch: Batch) {
        let LogOwnership::Elected(elected) = &self.ownership else {
            return self.applier.tell(Apply { batch });
        };
        let (reply, confirmed) = oneshot::channel();
        elected.read_index.tell(Confirm { reply });
        let (term, applier) = (elected.term, self.applier.clone());
        actix_rt::spawn(async move {
            match confirmed.await.unwrap_or(Err(RequestError::Stopped)) {
                Ok(confirmation) if confirmation.term == Some(term) => applier.tell(Apply { batch }),
                Ok(_) => batch.fail(&RequestError::LeaderChanged),
                Err(error) => batch.fail(&error),
            }
        });
    }

    /// The writer has finished a batch. The applier must get it before any later one: a batch without effects
    /// is applied at once, and its replies may depend on this one. The next commit still starts before this
    /// batch is applied, because sending a message takes no time.
    fn written(&mut self, written: Written) {
        self.committing = false;
        let Written { batch, result, took } = written;
        self.writer.record(took);
        match result {
            Ok(()) => {
                self.meters.batches.record(batch.effects.len(), took);
                self.applier.tell(Apply { batch });
                self.flush();
            }
            Err(error) => self.not_written(batch, &error),
        }
    }

    fn not_written(&mut self, batch: Batch, error: &AppendError) {
        let reply = match error {
            AppendError::Full => RequestError::Rejected(CommandError::NoSpace),
            AppendError::Failed(reason) => RequestError::NotStored(reason.clone()),
            AppendError::NotLeader(_) => return self.lose_term(batch, error, &RequestError::LeaderChanged),
            AppendError::Lost(_) => {
                return self.lose_term(batch, error, &RequestError::TimedOutLeaderFailure);
            }
            AppendError::Unknown(reason) => abort_after_unknown_commit(reason),
        };
        // On a full disk, every write fails.
        if self.failure_logged.is_none_or(|logged| logged.elapsed() >= FAILURE_LOG_INTERVAL) {
            tracing::error!(%error, "cannot write to the log; the clients get an error");
            self.failure_logged = Some(Instant::now());
        }
        self.meters.batches.record_failure();
        self.meters.batches.is_disk_full.store(*error == AppendError::Full, Relaxed);
        // Decisions that are still in the mailbox belong to the old generation and are rejected in `add`.
        self.generation += 1;
        batch.fail(&reply);
        self.fail_waiting(&reply);
        self.applier.tell(DiscardDecisions { generation: self.generation });
        self.drained();
    }

    fn fail_waiting(&mut self, error: &RequestError) {
        mem::take(&mut self.waiting).into_iter().for_each(|waiting| waiting.fail(error));
    }

    /// The log rejected the batch because another member writes now.
    fn lose_term(&mut self, batch: Batch, error: &AppendError, reply: &RequestError) {
        if matches!(self.ownership, LogOwnership::Standalone) {
            abort_after_unknown_commit("a log with one member cannot lose its leader");
        }
        tracing::warn!(%error, effects = batch.effects.len(), "lost the leadership during a commit");
        self.meters.batches.record_failure();
        batch.fail(reply);
        self.step_down();
    }

    fn step_down(&mut self) {
        self.closing = Some(RequestError::LeaderChanged);
        self.fail_waiting(&RequestError::LeaderChanged);
        if !self.committing {
            self.drained();
        }
    }

    /// Nothing waits for the writer any more.
    fn drained(&mut self) {
        if self.closing.is_some() {
            self.close();
        }
        for reply in mem::take(&mut self.draining) {
            let _gone = reply.send(());
        }
    }

    /// Closes the log and ends the writer's thread. The actor itself ends with the last address of its
    /// mailbox.
    fn close(&mut self) {
        self.writer.close();
        self.meters.batches.is_disk_full.store(false, Relaxed);
        self.itself = None;
        if let LogOwnership::Elected(elected) = mem::replace(&mut self.ownership, LogOwnership::Ended) {
            let _gone = elected.ended.send(());
        }
    }
}

/// Whether the batch is in the log can be found out only by reading the log again, which happens at the
/// start.
fn abort_after_unknown_commit(reason: &str) -> ! {
    tracing::error!(reason, "unknown outcome of a commit; aborting, the restart will read the log again");
    // The log output is asynchronous and needs a moment to be written.
    std::thread::sleep(Duration::from_millis(200));
    std::process::abort()
}

impl Actor for WriteBatcher {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Context<Self>) {
        let itself = Mailbox::of(context, &self.meters.mailbox);
        self.writer.start(itself.recipient());
        self.itself = Some(itself);
    }
}

handlers!(WriteBatcher {
    Decided => |batcher, decided, _| batcher.add(decided),
    Flush => |batcher, Flush, _| batcher.flush(),
    Written => |batcher, written, _| batcher.written(written),
    Drain => |batcher, drain, _| {
        batcher.draining.push(drain.reply);
        batcher.flush();
    },
    Close => |batcher, close, _| {
        batcher.closing = Some(RequestError::Stopped);
        batcher.draining.push(close.reply);
        batcher.flush();
    },
    StepDown => |batcher, StepDown, _| batcher.step_down(),
});

/// Bucket `n` counts batches of fewer than `2^n` effects.
const SIZE_BUCKETS: usize = 16;

/// Counters of committed batches.
#[derive(Debug, Default)]
pub(crate) struct BatchMeter {
    sizes: [AtomicU64; SIZE_BUCKETS],
    effects: AtomicU64,
    failures: AtomicU64,
    /// Whether the last batch was not stored because the disk is full.
    is_disk_full: AtomicBool,
    commit: Histogram,
}

impl BatchMeter {
    fn record(&self, effects: usize, took: Duration) {
        let bucket = (usize::BITS - effects.leading_zeros()) as usize;
        self.sizes[bucket.min(SIZE_BUCKETS - 1)].fetch_add(1, Relaxed);
        self.effects.fetch_add(effects as u64, Relaxed);
        self.is_disk_full.store(false, Relaxed);
        self.commit.record(took);
    }

    fn record_failure(&self) {
        self.failures.fetch_add(1, Relaxed);
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Relaxed)
    }

    pub(crate) fn report(&self) -> BatchReport {
        BatchReport {
            sizes: self.sizes.iter().map(|bucket| bucket.load(Relaxed)).collect(),
            effects: self.effects.load(Relaxed),
            failures: self.failures.load(Relaxed),
            commit: self.commit.snapshot(),
        }
    }
}

/// The measurements of the write batcher.
#[derive(Clone, Debug, Default, Serialize)]
pub struct BatchReport {
    /// Batches by size. Bucket `n`: from `2^(n-1)` to fewer than `2^n` effects.
    pub sizes: Vec<u64>,
    /// Effects committed since the start.
    pub effects: u64,
    /// Batches that could not be stored.
    pub failures: u64,
    /// Duration of commits.
    pub commit: HistogramSnapshot,
}

/// The batcher hands over the next batch only after the outcome of the previous one.
const BATCHES_IN_FLIGHT: usize = 1;

/// The outcome of a batch.
pub(crate) struct Written {
    pub(crate) batch: Batch,
    pub(crate) result: Result<(), AppendError>,
    /// From the start of the transaction to the end of its commit.
    pub(crate) took: Duration,
}

/// The writing side of a log.
pub(crate) enum LogWriter {
    /// The log of a single member. Writing blocks.
    Own(Box<dyn Journal>),
    /// A log that members share.
    Shared(Box<dyn SharedJournal>),
}

/// Where a log that blocks is written.
pub(crate) enum WriterThreading {
    /// On its own thread, except for the writes that the policy selects.
    Thread(InlineCommitPolicy),
    /// On the batcher's thread: in a simulation every step must happen in its order.
    Inline,
}

/// The log writer in its states. The batcher gets the outcome of each batch as a message.
///
/// The log of a single member is written on its own thread, because a commit waits for the disk. A log that
/// members share is written from the batcher's thread, because a commit there waits for messages and does not
/// block.
///
/// It is created before the batcher has an address for the outcomes, so it starts in a second step.
pub(crate) enum Writer {
    NotStarted(LogWriter, WriterThreading),
    Thread(WriterThread),
    Shared(Arc<SharedWriter>),
    Inline(Box<dyn Journal>, Recipient<Written>),
    /// Closed, or its thread could not be started.
    Closed,
}

impl Writer {
    /// A writer for this log, to be [started](Self::start).
    pub(crate) fn new(log: LogWriter, threading: WriterThreading) -> Self {
        Self::NotStarted(log, threading)
    }

    /// Starts the writer. It sends the outcome of each batch to `batcher`.
    pub(crate) fn start(&mut self, batcher: Recipient<Written>) {
        *self = match std::mem::replace(self, Self::Closed) {
            Self::NotStarted(LogWriter::Shared(journal), _) => {
                Self::Shared(Arc::new(SharedWriter { journal: AsyncMutex::new(journal), batcher }))
            }
            Self::NotStarted(LogWriter::Own(journal), WriterThreading::Inline) => {
                Self::Inline(journal, batcher)
            }
            Self::NotStarted(LogWriter::Own(journal), WriterThreading::Thread(policy)) => {
                match WriterThread::start(journal, batcher, policy) {
                    Ok(thread) => Self::Thread(thread),
                    Err(error) => {
                        tracing::error!(%error, "cannot start the thread of the log writer");
                        Self::Closed
                    }
                }
            }
            started => started,
        };
    }

    /// Writes a batch. The previous one must be finished.
    pub(crate) fn submit(&mut self, batch: Batch) {
        match self {
            Self::Thread(thread) => thread.submit(batch),
            // Its statements take long to encode.
            Self::Shared(shared) if batch.effects.len() > INLINE_KEYS_MAX => {
                let shared = Arc::clone(shared);
                tokio::task::spawn_blocking(move || {
                    let written = write(shared.journal.blocking_lock().as_mut(), batch);
                    shared.batcher.tell(written);
                });
            }
            Self::Shared(shared) => {
                let shared = Arc::clone(shared);
                actix_rt::spawn(async move { shared.write(batch).await });
            }
            Self::Inline(journal, batcher) => batcher.tell(write(journal.as_mut(), batch)),
            Self::NotStarted(..) | Self::Closed => panic!("the log writer is not running"),
        }
    }

    /// Records the duration of a commit.
    pub(crate) fn record(&mut self, took: Duration) {
        if let Self::Thread(thread) = self {
            thread.policy.record(took);
        }
    }

    /// Closes the log. No batch may be in flight.
    pub(crate) fn close(&mut self) {
        *self = Self::Closed;
    }
}

/// Writes a log that members share.
pub(crate) struct SharedWriter {
    journal: AsyncMutex<Box<dyn SharedJournal>>,
    batcher: Recipient<Written>,
}

impl SharedWriter {
    async fn write(&self, batch: Batch) {
        let started = Instant::now();
        let result = self.journal.lock().await.append_shared(&batch.effects).await;
        self.batcher.tell(Written { batch, result, took: started.elapsed() });
    }
}

/// Writes the log of a single member on its own thread.
pub(crate) struct WriterThread {
    batches: Option<Sender<Batch>>,
    thread: Option<JoinHandle<()>>,
    /// Locked during a write.
    journal: Arc<Mutex<Box<dyn Journal>>>,
    batcher: Recipient<Written>,
    policy: InlineCommitPolicy,
}

impl WriterThread {
    fn start(
        journal: Box<dyn Journal>,
        batcher: Recipient<Written>,
        policy: InlineCommitPolicy,
    ) -> std::io::Result<Self> {
        let (sender, receiver) = bounded(BATCHES_IN_FLIGHT);
        let journal = Arc::new(Mutex::new(journal));
        let work = {
            let (journal, batcher) = (Arc::clone(&journal), batcher.clone());
            move || write_batches(&journal, &receiver, &batcher)
        };
        let thread = std::thread::Builder::new().name("log-writer".into()).spawn(work)?;
        Ok(Self { batches: Some(sender), thread: Some(thread), journal, batcher, policy })
    }

    fn submit(&mut self, batch: Batch) {
        // The previous write has ended, so the lock is free. Waiting for it would block all actors.
        if self.policy.commits_inline(&batch, Instant::now())
            && let Some(mut journal) = self.journal.try_lock()
        {
            return self.batcher.tell(write(journal.as_mut(), batch));
        }
        let accepted = self.batches.as_ref().is_some_and(|batches| batches.try_send(batch).is_ok());
        assert!(accepted, "the log writer has ended or has a batch already");
    }
}

impl Drop for WriterThread {
    /// Waits for the thread, so that the log is closed afterwards.
    fn drop(&mut self) {
        self.batches = None;
        if let Some(thread) = self.thread.take() {
            let _panicked = thread.join();
        }
    }
}

fn write_batches(journal: &Mutex<Box<dyn Journal>>, batches: &Receiver<Batch>, batcher: &Recipient<Written>) {
    // A plain `recv` yields the core before it sleeps. The next batch would then wait for the time slice of another thread.
    let mut select = Select::new();
    select.recv(batches);
    while let Ok(batch) = select.select().recv(batches) {
        let written = write(journal.lock().as_mut(), batch);
        batcher.tell(written);
    }
}

fn write(journal: &mut dyn Journal, batch: Batch) -> Written {
    let started = Instant::now();
    let result = journal.append(&batch.effects);
    Written { batch, result, took: started.elapsed() }
}

/// Consecutive lone writes before the next one is committed inline. Without this condition, four concurrent
/// clients lost 13 % of their throughput.
const LONE_WRITES_MIN: u32 = 8;
/// Mean commit time up to which commits are inline. Waking the writer's thread and being woken by it takes 50
/// to 70 microseconds, measured on a server with idle cores.
const INLINE_COMMIT_MAX: Duration = Duration::from_micros(400);
/// The newest commit has this share (1/n) in the mean.
const MEAN_WINDOW: u32 = 8;

/// A server is quiet if the mean time between two requests is longer than this number of commits.
const QUIET_COMMITS: u32 = 16;
/// The same limit as [`INLINE_COMMIT_MAX`] for a quiet server, where hardly any request waits for the commit.
const QUIET_COMMIT_MAX: Duration = Duration::from_millis(2);

/// Decides whether a batch is committed on the batcher's thread, which saves two thread switches.
///
/// All requests that arrive during such a commit wait for it. So it is done only if commits are fast and other requests
/// are unlikely: the server is quiet, or a single client sends one write after the other.
pub(crate) struct InlineCommitPolicy {
    shared: Arc<SharedState>,
    /// The number of ranges read at the last write.
    ranges: u64,
    last_write: Instant,
    lone_writes: u32,
    mean_commit: Duration,
}

impl InlineCommitPolicy {
    /// A policy for a server whose reads are counted in `shared`.
    pub(crate) fn new(shared: Arc<SharedState>) -> Self {
        let last_write = Instant::now();
        Self { shared, ranges: 0, last_write, lone_writes: 0, mean_commit: INLINE_COMMIT_MAX }
    }

    /// Whether to commit the next batch inline.
    fn commits_inline(&mut self, batch: &Batch, now: Instant) -> bool {
        let ranges = self.shared.ranges();
        let reads = u32::try_from(ranges - self.ranges).unwrap_or(u32::MAX);
        let passed = now.duration_since(self.last_write);
        (self.ranges, self.last_write) = (ranges, now);
        let is_lone = batch.is_lone() && reads == 0;
        self.lone_writes = if is_lone { self.lone_writes.saturating_add(1) } else { 0 };
        let is_quiet = batch.is_lone()
            && self.mean_commit < QUIET_COMMIT_MAX
            && passed / reads.saturating_add(1) > self.mean_commit * QUIET_COMMITS;
        is_quiet || self.lone_writes > LONE_WRITES_MIN && self.mean_commit < INLINE_COMMIT_MAX
    }

    fn record(&mut self, took: Duration) {
        self.mean_commit = (self.mean_commit * (MEAN_WINDOW - 1) + took) / MEAN_WINDOW;
    }
}

#[cfg(test)]
mod tests {
    use journal::MemoryJournal;
    use model::{CommandError, State};

    use super::*;
    use crate::write::messages::ReplyHandle;

    const FAST: Duration = Duration::from_micros(100);

    fn shared() -> Arc<SharedState> {
        SharedState::new(State::default(), MemoryJournal::new().reader())
    }

    fn lone_batch() -> Batch {
        let mut batch = Batch::default();
        batch.add(Err(CommandError::Compacted), ReplyHandle::none());
        batch
    }

    /// The number of inline commits among `writes`, if each commit takes this long.
    fn inline_commits(policy: &mut InlineCommitPolicy, writes: u32, took: Duration) -> usize {
        let commits_inline = |_: &u32| {
            policy.record(took);
            policy.commits_inline(&lone_batch(), policy.last_write + took)
        };
        (0..writes).filter(commits_inline).count()
    }

    #[test]
    fn commits_inline_after_some_lone_writes() {
        let mut policy = InlineCommitPolicy::new(shared());
        assert_eq!(inline_commits(&mut policy, LONE_WRITES_MIN, FAST), 0);
        assert_eq!(inline_commits(&mut policy, 10, FAST), 10);
    }

    #[test]
    fn other_requests_end_inline_commits() {
        let shared = shared();
        let mut policy = InlineCommitPolicy::new(Arc::clone(&shared));
        let starts_over = |policy: &mut InlineCommitPolicy, cause: &str| {
            assert_eq!(inline_commits(policy, LONE_WRITES_MIN, FAST), 0, "after {cause}");
            assert_eq!(inline_commits(policy, 10, FAST), 10, "after {cause}");
        };
        starts_over(&mut policy, "the start");
        let now = policy.last_write;
        assert!(!policy.commits_inline(&Batch { waited: true, ..lone_batch() }, now));
        starts_over(&mut policy, "a write that arrived during a commit");
        shared.count_range();
        assert!(!policy.commits_inline(&lone_batch(), now));
        starts_over(&mut policy, "a read");
    }

    #[test]
    fn commits_inline_while_requests_are_rare() {
        let shared = shared();
        let mut policy = InlineCommitPolicy::new(Arc::clone(&shared));
        (0..100).for_each(|_| policy.record(FAST));
        let mut write_after = |passed: Duration, reads: u32, waited: bool| {
            (0..reads).for_each(|_| shared.count_range());
            let now = policy.last_write + passed;
            policy.commits_inline(&Batch { waited, ..lone_batch() }, now)
        };
        let quiet = FAST * (QUIET_COMMITS + 2);
        assert!(write_after(quiet, 0, false));
        assert!(!write_after(quiet, 1, false));
        assert!(write_after(quiet * 2, 1, false));
        assert!(!write_after(quiet, 0, true));
        assert!(!write_after(FAST, 0, false));
    }

    #[test]
    fn slow_commits_are_not_inline() {
        let mut policy = InlineCommitPolicy::new(shared());
        assert_eq!(inline_commits(&mut policy, 100, INLINE_COMMIT_MAX * 2), 0);
        let fast_again = inline_commits(&mut policy, 100, FAST);
        assert!((1..100).contains(&fast_again), "{fast_again}");
    }
}
