//! A compaction pass: finds the rows that a compaction made unreachable and purges them from the log.
//!
//! A pass is slow on purpose. With 1,000 rows in each purge and 64 pages released at a time, 500,000 rows
//! were gone after 5 s instead of 28, but the p99 latency of writes rose to 11 ms. etcd deletes batches of
//! 1,000 revisions with a pause of 10 ms.

use std::collections::{BTreeSet, HashSet};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use journal::Size;
use model::{Command, Position, Revision};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::replies::RequestError;
use crate::runtime::mailbox::{Histogram, HistogramSnapshot};
use crate::shared_state::SharedState;
use crate::write::router::Submitter;

/// Keys checked while the state is locked: about ten microseconds.
const KEYS_PER_LOCK: usize = 512;
/// Pause after each lock, so that a pass takes only a small share of the state's time.
const LOCK_PAUSE: Duration = Duration::from_millis(1);
/// Rows collected before they are purged in the order of the log: 2 MiB of positions.
const ROWS_COLLECTED: usize = 1 << 18;
/// The fewest rows in one purge. It shares a commit with the writes of clients, and must not delay them.
const ROWS_PER_PURGE_MIN: usize = 32;
/// The most rows in one purge.
const ROWS_PER_PURGE_MAX: usize = 2048;
/// Rows to purge for each row written since the last purge: a pass must end, however much clients write.
const ROWS_PER_ROW_WRITTEN: usize = 2;
/// After a purge, the pass pauses for as long as the purge took, but not longer than this.
const PURGE_PAUSE_MAX: Duration = Duration::from_millis(100);
/// Delay before a failed purge is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The pass for the compaction at `revision`.
///
/// It collects many rows and purges them in the order of the log. Adjacent rows belong to many keys, and a
/// page of the database that loses all of its rows need not be rewritten.
///
/// All rows of a key are collected together, and its tombstone is the last of them. So a crash can leave a
/// tombstone without the versions before it, but never bring a deleted key back. For the same reason a failed
/// purge is repeated until it succeeds; besides, the index no longer knows these rows.
pub(super) struct Pass {
    pub(super) revision: Revision,
    pub(super) shared: Arc<SharedState>,
    pub(super) unreachable: Arc<Mutex<UnreachableRows>>,
    pub(super) submitter: Submitter,
    pub(super) meter: Arc<CompactorMeter>,
}

impl Pass {
    /// Runs the pass. Returns whether all rows that it found are purged; only the leader purges.
    ///
    /// # Errors
    /// The server is stopping.
    pub(super) async fn run(self) -> Result<bool, RequestError> {
        let started = Instant::now();
        self.meter.passing.store(true, Relaxed);
        let mut rows = self.unreachable.lock().left();
        let (mut next, mut purged) = (Some(Bytes::new()), true);
        while let Some(from) = next {
            next = self.collect(&from, &mut rows);
            sleep(LOCK_PAUSE).await;
            if rows.len() >= ROWS_COLLECTED {
                purged &= self.purge_all(mem::take(&mut rows)).await?;
            }
        }
        purged &= self.purge_all(rows).await?;
        self.meter.pass_ended(started.elapsed());
        tracing::info!(revision = self.revision.0, "finished scheduled compaction");
        Ok(purged)
    }

    /// Removes unreachable versions from the next part of the index. Returns the start of the part after it.
    fn collect(&self, from: &[u8], rows: &mut Vec<Position>) -> Option<Bytes> {
        let (started, found) = self.shared.write(|state| {
            let started = Instant::now();
            (started, state.index_mut().compact(from, self.revision, KEYS_PER_LOCK))
        });
        self.meter.locks.record(started.elapsed());
        let mut unreachable = self.unreachable.lock();
        rows.extend(unreachable.found(found.positions));
        self.meter.set_pending(&unreachable);
        found.next
    }

    /// Returns whether the rows are purged.
    async fn purge_all(&self, mut rows: Vec<Position>) -> Result<bool, RequestError> {
        rows.sort_unstable();
        let newest_row = || self.shared.read(|state| state.position().0);
        let (mut rest, mut purged) = (rows.as_slice(), true);
        let mut last = newest_row();
        while !rest.is_empty() {
            let written = newest_row() - last;
            last += written;
            let (now, later) = rest.split_at(rows_per_purge(written).min(rest.len()));
            purged &= self.purge(now.to_vec()).await?;
            rest = later;
        }
        Ok(purged)
    }

    /// Returns whether the rows are purged.
    async fn purge(&self, rows: Vec<Position>) -> Result<bool, RequestError> {
        let started = Instant::now();
        let mut failures = 0;
        while let Err(error) = self.submitter.submit_own(Command::Purge(rows.clone())).await {
            match error {
                RequestError::Stopped => return Err(error),
                // The leader runs the same pass.
                RequestError::NotLeader => return Ok(false),
                _ => {}
            }
            if failures == 0 {
                tracing::warn!(%error, rows = rows.len(), "cannot purge compacted rows; retrying");
            }
            failures += 1;
            self.meter.failed.fetch_add(1, Relaxed);
            sleep(RETRY_DELAY).await;
        }
        self.meter.purged.fetch_add(rows.len() as u64, Relaxed);
        sleep(started.elapsed().min(PURGE_PAUSE_MAX)).await;
        Ok(true)
    }
}

/// The size of the next purge if this number of rows was written since the last one.
fn rows_per_purge(written: i64) -> usize {
    let written = usize::try_from(written).unwrap_or(0);
    let rows = written.saturating_mul(ROWS_PER_ROW_WRITTEN);
    rows.clamp(ROWS_PER_PURGE_MIN, ROWS_PER_PURGE_MAX)
}

/// The unreachable rows that are still in the log: those found by passes on this member, less those purged
/// from the log.
///
/// On a follower, a row may be purged by the leader before the pass here finds it.
#[derive(Debug, Default)]
pub(super) struct UnreachableRows {
    found: BTreeSet<Position>,
    /// Purged rows that no pass here has found yet.
    purged_early: HashSet<Position>,
}

impl UnreachableRows {
    /// Adds rows found by a pass. Returns those that are still in the log.
    fn found(&mut self, rows: impl IntoIterator<Item = Position>) -> Vec<Position> {
        let in_log: Vec<Position> = rows.into_iter().filter(|row| !self.purged_early.remove(row)).collect();
        self.found.extend(&in_log);
        in_log
    }

    /// Removes rows that were purged from the log.
    pub(super) fn purged(&mut self, rows: &[Position]) {
        for row in rows {
            if !self.found.remove(row) {
                self.purged_early.insert(*row);
            }
        }
    }

    /// A pass for the newest compaction has ended, so every row that can have been purged was found.
    pub(super) fn pass_complete(&mut self) {
        self.purged_early.clear();
    }

    /// The rows to purge, in the order of the log.
    fn left(&self) -> Vec<Position> {
        self.found.iter().copied().collect()
    }
}

/// The counters behind a [`CompactorReport`].
#[derive(Debug, Default)]
pub(crate) struct CompactorMeter {
    passing: AtomicBool,
    pending: AtomicU64,
    purged: AtomicU64,
    failed: AtomicU64,
    pub(super) automatic: AtomicU64,
    allocated: AtomicU64,
    in_use: AtomicU64,
    last_unix_seconds: AtomicU64,
    passes: Histogram,
    locks: Histogram,
}

impl CompactorMeter {
    fn pass_ended(&self, took: Duration) {
        self.passing.store(false, Relaxed);
        self.passes.record(took);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.last_unix_seconds.store(now.as_secs(), Relaxed);
    }

    pub(super) fn set_pending(&self, unreachable: &UnreachableRows) {
        self.pending.store(unreachable.found.len() as u64, Relaxed);
    }

    pub(super) fn set_size(&self, size: Size) {
        self.allocated.store(size.allocated, Relaxed);
        self.in_use.store(size.in_use, Relaxed);
    }

    pub(crate) fn report(&self) -> CompactorReport {
        CompactorReport {
            passing: self.passing.load(Relaxed),
            pending: self.pending.load(Relaxed),
            purged: self.purged.load(Relaxed),
            failed: self.failed.load(Relaxed),
            automatic: self.automatic.load(Relaxed),
            allocated_bytes: self.allocated.load(Relaxed),
            in_use_bytes: self.in_use.load(Relaxed),
            last_unix_seconds: self.last_unix_seconds.load(Relaxed),
            passes: self.passes.snapshot(),
            locks: self.locks.snapshot(),
        }
    }
}

/// The measurements of compaction and of the log's size.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CompactorReport {
    /// Whether a pass is running.
    pub passing: bool,
    /// Unreachable rows that are not purged yet.
    pub pending: u64,
    /// Rows purged by this member since the start.
    pub purged: u64,
    /// Failed purges since the start. Each is repeated.
    pub failed: u64,
    /// Automatic compactions since the start.
    pub automatic: u64,
    /// Size of the log on disk at the last measurement, bytes.
    pub allocated_bytes: u64,
    /// The part of it that holds data.
    pub in_use_bytes: u64,
    /// End of the last pass, seconds of Unix time; zero if there was none since the start.
    pub last_unix_seconds: u64,
    /// Duration of passes, from the first key to the last purged row.
    pub passes: HistogramSnapshot,
    /// How long passes locked the state each time.
    pub locks: HistogramSnapshot,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(range: std::ops::Range<i64>) -> Vec<Position> {
        range.map(Position).collect()
    }

    #[test]
    fn purges_more_rows_than_are_written() {
        assert_eq!(rows_per_purge(0), ROWS_PER_PURGE_MIN);
        assert_eq!(rows_per_purge(400), 800);
        assert_eq!(rows_per_purge(i64::MAX), ROWS_PER_PURGE_MAX);
    }

    #[test]
    fn rows_may_be_found_and_purged_in_any_order() {
        let mut unreachable = UnreachableRows::default();
        assert_eq!(unreachable.found(rows(1..4)), rows(1..4));
        unreachable.purged(&rows(2..6));
        assert_eq!(unreachable.left(), rows(1..2));
        assert_eq!(unreachable.found(rows(4..7)), rows(6..7));
        assert_eq!(unreachable.left(), [Position(1), Position(6)]);
    }

    #[test]
    fn a_complete_pass_forgets_early_purges() {
        let mut unreachable = UnreachableRows::default();
        unreachable.purged(&rows(1..100));
        unreachable.pass_complete();
        assert_eq!(unreachable.found(rows(5..6)), rows(5..6));
    }
}
