//! Compactor: purges compacted history, compacts automatically and watches the space quota. Gets durable
//! compactions from the applier; submits its own commands to the router.
//!
//! A compaction has two steps. The command makes all history before its revision unreadable at once. Then a
//! pass over the index finds the rows that can no longer be read and purges them from the log, a few at a
//! time between the writes of clients. After a restart the pass runs again, because the replayed log has the
//! remaining rows.
//!
//! Before it, the leader hashes the new rows, so that `HashKV` at this revision stays the same, as in etcd.
//!
//! In a cluster, every member runs the pass to free its own memory, but only the leader purges. The others
//! remember the rows until the leader has purged them, and purge the rest if they become leader.

#[cfg(test)]
mod tests;

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix::{Actor, Context};
use journal::{ReadError, Size};
use model::{AlarmAction, AlarmMember, Command, CommandError, CompactionHash, Effect, Revision};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::auto_compaction::AutoCompaction;
use super::pass::{CompactorMeter, Pass, UnreachableRows};
use crate::peers::messages::Term;
use crate::read::hash_kv::hash_before_purge;
use crate::replies::RequestError;
use crate::runtime::mailbox::{Mailbox, Meter, handlers};
use crate::shared_state::SharedState;
use crate::write::messages::CommittedBatch;
use crate::write::router::{Quota, Submitter};

/// The pipeline is complete. Sent once, before any other message.
pub(crate) struct StartCompaction {
    pub(crate) submitter: Submitter,
}

/// This member has become leader: purge what earlier leaders left.
pub(crate) struct ResumePurge;

/// Asks for a reply when the rows of every compaction so far are purged.
pub(crate) struct WaitPurged {
    /// Gets an error if this member steps down before.
    pub(crate) reply: PurgedSender,
}

/// Asks what was saved of the hash before the newest compaction.
pub(crate) struct GetCompactionHash {
    pub(crate) reply: oneshot::Sender<CompactionHash>,
}

type PurgedSender = oneshot::Sender<Result<(), RequestError>>;

/// The pass for the compaction at this revision has ended.
struct PassDone {
    revision: Revision,
    /// Whether its rows are purged, and not left to the leader.
    purged: bool,
}

/// The actor.
///
/// The three revisions show how far the steps of a compaction have come: `compacted` is ahead until a pass
/// for it has ended, and `purged` stays behind `passed` on a follower.
pub(crate) struct Compactor {
    shared: Arc<SharedState>,
    quota: Arc<Quota>,
    auto: AutoCompaction,
    compactions: Arc<CompactorMeter>,
    meter: Arc<Meter>,
    /// The newest compaction.
    compacted: Revision,
    /// The compaction before the newest, until a pass for that has begun; none if the newest was before the start.
    previous: Option<Revision>,
    /// Saved before the last purge.
    hash: CompactionHash,
    /// The newest compaction with a complete pass.
    passed: Revision,
    /// The newest compaction whose rows were purged by this member.
    purged: Revision,
    /// Whether a pass is running. There is one at a time.
    passing: bool,
    /// Whether to repeat the running pass for the same compaction.
    repeat_pass: bool,
    unreachable: Arc<Mutex<UnreachableRows>>,
    /// Requests that wait until the rows of a compaction are purged.
    waiting: Vec<(Revision, PurgedSender)>,
    /// None until the pipeline is complete.
    submitter: Option<Submitter>,
}

impl Compactor {
    /// Starts with a pass for the last compaction: whether the previous run has finished it is unknown.
    pub(crate) fn new(
        shared: Arc<SharedState>,
        quota: Arc<Quota>,
        auto: AutoCompaction,
        compactions: Arc<CompactorMeter>,
        meter: Arc<Meter>,
    ) -> Self {
        Self {
            compacted: shared.compact_revision(),
            previous: None,
            hash: CompactionHash::default(),
            passed: Revision::NEVER_COMPACTED,
            purged: Revision::NEVER_COMPACTED,
            passing: false,
            repeat_pass: false,
            unreachable: Arc::default(),
            waiting: Vec::new(),
            submitter: None,
            shared,
            quota,
            auto,
            compactions,
            meter,
        }
    }

    fn start(&mut self, start: StartCompaction, context: &Context<Self>) {
        let StartCompaction { submitter } = start;
        let monitor = QuotaMonitor {
            shared: Arc::clone(&self.shared),
            quota: Arc::clone(&self.quota),
            meter: Arc::clone(&self.compactions),
            submitter: submitter.clone(),
        };
        actix_rt::spawn(monitor.run());
        let (shared, meter) = (Arc::clone(&self.shared), Arc::clone(&self.compactions));
        actix_rt::spawn(compact_automatically(self.auto.clone(), shared, submitter.clone(), meter));
        self.submitter = Some(submitter);
        self.start_pass(context);
    }

    fn committed(&mut self, batch: &CommittedBatch, context: &Context<Self>) {
        for effect in &batch.others {
            match effect {
                Effect::Compacted(revision) if *revision > self.compacted => {
                    self.previous = Some(mem::replace(&mut self.compacted, *revision));
                }
                Effect::Purged(rows) => {
                    let mut unreachable = self.unreachable.lock();
                    unreachable.purged(rows);
                    self.compactions.set_pending(&unreachable);
                }
                _ => {}
            }
        }
        self.start_pass(context);
    }

    /// Starts a pass if there is a new compaction. Two passes at a time could purge a tombstone before its
    /// key's versions.
    fn start_pass(&mut self, context: &Context<Self>) {
        if self.passing || self.compacted <= self.passed {
            return;
        }
        let Some(submitter) = self.submitter.clone() else { return };
        self.passing = true;
        let revision = self.compacted;
        let pass = Pass {
            revision,
            shared: Arc::clone(&self.shared),
            unreachable: Arc::clone(&self.unreachable),
            submitter,
            meter: Arc::clone(&self.compactions),
        };
        let itself = Mailbox::of(context, &self.meter);
        // Followers do not know which rows the leader has purged already.
        let previous = self.previous.take().filter(|_| pass.submitter.roles.leader_term().is_some());
        actix_rt::spawn(async move {
            if let Some(previous) = previous {
                let shared = Arc::clone(&pass.shared);
                let hash =
                    tokio::task::spawn_blocking(move || hash_before_purge(&shared, previous, revision));
                if let Ok(Ok(hash)) = hash.await {
                    itself.tell(hash);
                }
            }
            if let Ok(purged) = pass.run().await {
                itself.tell(PassDone { revision, purged });
            }
        });
    }

    fn pass_done(&mut self, pass: &PassDone, context: &Context<Self>) {
        self.passing = false;
        if !mem::take(&mut self.repeat_pass) {
            self.passed = pass.revision;
            if self.compacted <= self.passed {
                self.unreachable.lock().pass_complete();
            }
            self.reply_to_waiting(pass);
        }
        self.start_pass(context);
    }

    fn reply_to_waiting(&mut self, pass: &PassDone) {
        if !pass.purged {
            // Another member is the leader now, and its purges are unknown here.
            for (_, reply) in self.waiting.drain(..) {
                let _gone = reply.send(Err(RequestError::LeaderChanged));
            }
            return;
        }
        self.purged = pass.revision;
        for (_, reply) in self.waiting.extract_if(.., |(revision, _)| *revision <= pass.revision) {
            let _gone = reply.send(Ok(()));
        }
    }

    fn resume_purge(&mut self, context: &Context<Self>) {
        self.passed = Revision::NEVER_COMPACTED;
        self.repeat_pass = self.passing;
        // The last leader may have purged a part of the rows.
        self.previous = None;
        self.start_pass(context);
    }

    fn wait_purged(&mut self, reply: PurgedSender) {
        if self.compacted <= self.purged {
            let _gone = reply.send(Ok(()));
        } else {
            self.waiting.push((self.compacted, reply));
        }
    }
}

impl Actor for Compactor {
    type Context = Context<Self>;
}

handlers!(Compactor {
    StartCompaction => |compactor, start, context| compactor.start(start, context),
    Arc<CommittedBatch> => |compactor, batch, context| compactor.committed(&batch, context),
    CompactionHash => |compactor, hash, _| compactor.hash = hash,
    PassDone => |compactor, pass, context| compactor.pass_done(&pass, context),
    ResumePurge => |compactor, ResumePurge, context| compactor.resume_purge(context),
    WaitPurged => |compactor, wait, _| compactor.wait_purged(wait.reply),
    GetCompactionHash => |compactor, get, _| {
        let _gone = get.reply.send(compactor.hash);
    },
});

/// Submits compactions according to the schedule; returns at once if there is none.
async fn compact_automatically(
    auto: AutoCompaction,
    shared: Arc<SharedState>,
    submitter: Submitter,
    meter: Arc<CompactorMeter>,
) {
    let started = Instant::now();
    let Some(mut schedule) = auto.begin(started.elapsed(), shared.revision()) else {
        return;
    };
    loop {
        sleep(schedule.interval()).await;
        let Some(revision) = schedule.due(started.elapsed(), shared.revision()) else {
            continue;
        };
        match submitter.submit_own(Command::Compact(revision)).await {
            Ok(_) => {
                meter.automatic.fetch_add(1, Relaxed);
                tracing::info!(revision = revision.0, "compacted automatically");
            }
            // Compacted by a client, or to be compacted by the leader.
            Err(RequestError::Rejected(CommandError::Compacted) | RequestError::NotLeader) => {}
            Err(error) => {
                tracing::warn!(%error, revision = revision.0, "automatic compaction failed");
                continue;
            }
        }
        schedule.compacted(started.elapsed(), revision);
    }
}

/// Interval at which the size of the log is measured. In between, the router estimates it.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// The same while the quota has [`AMPLE_SPACE`]. A measurement costs an idle server as much as a write.
const RARE_MEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// Free bytes of the quota that clients hardly fill between two rare measurements.
const AMPLE_SPACE: u64 = 1 << 30;
/// Consecutive failures before a warning: during an election the size may be unavailable.
const FAILURES_BEFORE_WARNING: u32 = 15;

/// Measures the size of the log for the quota, and clears the NOSPACE alarm when there is space again.
///
/// The size in use shrinks only when a compaction has been purged, so an alarm is usually cleared some
/// seconds after the compaction that frees the space.
struct QuotaMonitor {
    shared: Arc<SharedState>,
    quota: Arc<Quota>,
    meter: Arc<CompactorMeter>,
    submitter: Submitter,
}

impl QuotaMonitor {
    /// Runs until the pipeline stops.
    ///
    /// Whether a quota or an operator raised an alarm is not stored. Alarms from before this member's term
    /// are treated as raised by a quota.
    async fn run(self) {
        let (mut term, mut clearing) = (None, false);
        let mut inherited = Vec::new();
        let mut failures = 0;
        loop {
            let current = self.submitter.roles.leader_term();
            if term != current {
                term = current;
                inherited = self.inherited_alarms(current);
                clearing = !inherited.is_empty();
            }
            let mut interval = MEASURE_INTERVAL;
            match self.measure().await {
                Ok(size) => {
                    failures = 0;
                    self.meter.set_size(size);
                    clearing |= self.quota.set_in_use(size.in_use);
                    if clearing && self.quota.may_clear(size.in_use) {
                        clearing = self.clear(&inherited).await.is_err();
                    }
                    if self.quota.limit().is_none_or(|limit| size.in_use + AMPLE_SPACE < limit)
                        && self.shared.read(|state| state.alarms().is_empty())
                    {
                        interval = RARE_MEASURE_INTERVAL;
                    }
                }
                Err(error) => {
                    failures += 1;
                    if failures == FAILURES_BEFORE_WARNING {
                        tracing::warn!(%error, "cannot measure the size of the log");
                    }
                }
            }
            sleep(interval).await;
        }
    }

    /// The alarms raised by quotas: of this member and of earlier leaders. An alarm without a member ID was raised by
    /// an operator.
    fn inherited_alarms(&self, term: Option<Term>) -> Vec<AlarmMember> {
        let own = self.quota.alarm();
        // A single server stays in the first term.
        let had_other_leaders = term > Some(Term(1));
        let is_inherited = |raised: &&AlarmMember| {
            raised.alarm == own.alarm
                && (raised.member_id == own.member_id || had_other_leaders && raised.member_id != 0)
        };
        self.shared.read(|state| state.alarms().iter().filter(is_inherited).copied().collect())
    }

    async fn measure(&self) -> Result<Size, ReadError> {
        let reader = self.shared.reader();
        let measured = tokio::task::spawn_blocking(move || reader.size()).await;
        measured.unwrap_or_else(|error| Err(ReadError::Failed(error.to_string())))
    }

    /// Clears the alarms. After an error, the next measurement tries again.
    async fn clear(&self, inherited: &[AlarmMember]) -> Result<(), RequestError> {
        let own = self.quota.alarm();
        let others = inherited.iter().copied().filter(|raised| *raised != own);
        for raised in others.chain([own]) {
            self.submitter.submit_own(Command::Alarm(AlarmAction::Deactivate(raised))).await?;
        }
        tracing::info!("space is available again; cleared the NOSPACE alarm");
        Ok(())
    }
}
