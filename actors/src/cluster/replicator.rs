//! Replicator: streams committed batches to the followers. Gets the batches from the applier.
//!
//! The newest batches of the current term are kept in memory, so that a follower whose connection broke
//! continues where it was. Each follower's stream is bounded by bytes. A follower that is too slow leaves the
//! live stream and catches up, from recent batches or from the log, like a slow watcher.
//!
//! A follower that reconnects gets one of these sequences of messages:
//!
//! | it misses | messages |
//! |---|---|
//! | recent batches | `Continued`, batches |
//! | older events | `Reconciled`, events from the log, `Continued`, batches |
//! | compacted events | `TooFarBehind`; it loads a snapshot and connects again |

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use actix::{Actor, Context};
use journal::EventPage;
use model::{Effect, OpCounts, Revision};
use serde::Serialize;

use crate::lease_clock::LeaseClock;
use crate::peers::messages::{LeaderState, PeerError, Progress, ReplicationMessage, Term};
use crate::peers::streams::{ReplicationSender, SendError};
use crate::recent::Recent;
use crate::runtime::mailbox::{Mailbox, Meter, handlers};
use crate::shared_state::SharedState;
use crate::write::applier::{Applier, GetLeaderState, ReplicatedBatch, ReplicationEvent};

/// Bytes of recent batches in memory: seconds of writes at full speed. The state and the watch hub hold most
/// of the same values anyway.
const RECENT_BYTES: usize = 32 << 20;
/// Bytes of history read from the log at a time.
const PAGE_BYTES: usize = 1 << 20;

/// A follower needs the batches after its progress.
pub(crate) struct Follow {
    pub(crate) stream: ReplicationSender,
    pub(crate) progress: Progress,
}

/// The pipeline is complete. Sent once.
pub(crate) struct StartReplication {
    pub(crate) applier: Mailbox<Applier>,
}

/// The actor.
pub(crate) struct Replicator {
    /// None while this member is not the leader.
    recent: Option<RecentBatches>,
    /// The followers that get each batch as it is committed.
    live: Vec<ReplicationSender>,
    shared: Arc<SharedState>,
    clock: LeaseClock,
    applier: Option<Mailbox<Applier>>,
    replication: Arc<ReplicatorMeter>,
    meter: Arc<Meter>,
}

impl Replicator {
    pub(crate) fn new(
        shared: Arc<SharedState>,
        clock: LeaseClock,
        replication: Arc<ReplicatorMeter>,
        meter: Arc<Meter>,
    ) -> Self {
        Self { recent: None, live: Vec::new(), shared, clock, applier: None, replication, meter }
    }

    fn handle(&mut self, event: ReplicationEvent, context: &Context<Self>) {
        match event {
            ReplicationEvent::TermChanged { term, revision } => {
                self.recent = term.map(|term| RecentBatches::new(term, revision));
                for stream in self.live.drain(..) {
                    stream.end(PeerError::NotReady("stepped down as leader".into()));
                }
            }
            ReplicationEvent::Batch(batch) => self.replicate(batch, context),
        }
        self.update_meter();
    }

    fn replicate(&mut self, batch: ReplicatedBatch, context: &Context<Self>) {
        let Some(recent) = &mut self.recent else { return };
        let before = recent.newest;
        let message = recent.push(batch, self.clock.now_ms());
        // From the end, because `swap_remove` moves the last stream to the index of the removed one.
        for index in (0..self.live.len()).rev() {
            match self.live[index].try_send(message.clone()) {
                Ok(()) => {}
                Err(SendError::Gone) => drop(self.live.swap_remove(index)),
                Err(SendError::Full(_)) => {
                    let stream = self.live.swap_remove(index);
                    self.resume_when_drained(stream, before, context);
                }
            }
        }
    }

    /// A follower that misses only recent batches is live at once. Others catch up from the log.
    fn follow(&mut self, follow: Follow, context: &Context<Self>) {
        let Follow { stream, progress } = follow;
        self.live.retain(|stream| !stream.is_closed());
        let Some(recent) = &self.recent else {
            return stream.end(PeerError::NotReady("not the leader".into()));
        };
        match recent.after(progress) {
            Some(missed) => match send_all(&stream, progress, missed) {
                Ok(()) => self.live.push(stream),
                Err(Some(reached)) => self.resume_when_drained(stream, reached, context),
                Err(None) => {}
            },
            None => {
                let Some(applier) = self.applier.clone() else {
                    return stream.end(PeerError::NotReady("starting".into()));
                };
                let replicator = Mailbox::of(context, &self.meter);
                let catch_up = CatchUp { applier, replicator, shared: Arc::clone(&self.shared) };
                actix_rt::spawn(catch_up.run(stream, progress));
            }
        }
        self.update_meter();
    }

    /// A slow follower leaves the live stream until it has taken half of its queue.
    fn resume_when_drained(&self, stream: ReplicationSender, progress: Progress, context: &Context<Self>) {
        tracing::debug!(?progress, "a follower is too slow");
        let itself = Mailbox::of(context, &self.meter);
        actix_rt::spawn(async move {
            if stream.drained().await {
                itself.tell(Follow { stream, progress });
            }
        });
    }

    fn update_meter(&self) {
        let progress = self.recent.as_ref().map(|recent| recent.newest).unwrap_or_default();
        let lag =
            |stream: &ReplicationSender| progress.sequence.saturating_sub(stream.acknowledged().sequence);
        self.replication.term.store(progress.term.0, Relaxed);
        self.replication.sequence.store(progress.sequence, Relaxed);
        self.replication.followers.store(self.live.len() as u64, Relaxed);
        self.replication.lag.store(self.live.iter().map(lag).max().unwrap_or(0), Relaxed);
    }
}

/// Sends missed batches. On error, returns how far the follower got before its stream was full; none if it is
/// gone.
fn send_all(
    stream: &ReplicationSender,
    from: Progress,
    missed: impl Iterator<Item = (Progress, ReplicationMessage)>,
) -> Result<(), Option<Progress>> {
    let mut reached = from;
    for (progress, message) in missed {
        match stream.try_send(message) {
            Ok(()) => reached = progress,
            Err(SendError::Full(_)) => return Err(Some(reached)),
            Err(SendError::Gone) => return Err(None),
        }
    }
    Ok(())
}

impl Actor for Replicator {
    type Context = Context<Self>;
}

handlers!(Replicator {
    StartReplication => |replicator, start, _| replicator.applier = Some(start.applier),
    ReplicationEvent => |replicator, event, context| replicator.handle(event, context),
    Follow => |replicator, follow, context| replicator.follow(follow, context),
});

/// The newest batches of the current term, without a gap.
#[derive(Debug)]
struct RecentBatches {
    /// The progress of a follower that has all batches.
    newest: Progress,
    /// Each batch with the progress of a follower that has applied it.
    batches: Recent<(Progress, ReplicationMessage), RECENT_BYTES>,
}

impl RecentBatches {
    /// The start of a term at this revision.
    fn new(term: Term, revision: Revision) -> Self {
        let newest = Progress { term, revision, ..Progress::default() };
        Self { newest, batches: Recent::default() }
    }

    /// Adds the next batch and drops the oldest ones beyond the limit. Returns the message for the followers.
    fn push(&mut self, batch: ReplicatedBatch, lease_clock_ms: i64) -> ReplicationMessage {
        let ReplicatedBatch { sequence, revision, effects, op_counts } = batch;
        debug_assert_eq!(sequence, self.newest.sequence + 1, "batches arrive in order");
        let message = ReplicationMessage::Batch { sequence, effects, lease_clock_ms, op_counts };
        self.newest.sequence = sequence;
        self.newest.revision = revision;
        self.batches.push((self.newest, message.clone()), message.size(), Instant::now(), drop);
        message
    }

    /// The messages that a follower misses, each with its progress afterwards; none if not all of them are
    /// here.
    fn after(&self, progress: Progress) -> Option<impl Iterator<Item = (Progress, ReplicationMessage)>> {
        if progress.term != self.newest.term {
            return None;
        }
        let missed = self.newest.sequence.checked_sub(progress.sequence)?;
        let newer = self.batches.after(move |(applied, _)| applied.sequence <= progress.sequence);
        let first = (progress, ReplicationMessage::Continued);
        (newer.len() as u64 == missed).then(|| std::iter::once(first).chain(newer.cloned()))
    }
}

/// Sends the history from the log to a follower that misses more than the recent batches.
///
/// A task of its own for each follower, because it waits for the log and for the follower. The replicator
/// meanwhile serves the others.
struct CatchUp {
    applier: Mailbox<Applier>,
    replicator: Mailbox<Replicator>,
    shared: Arc<SharedState>,
}

/// Why a follower did not catch up.
enum CatchUpError {
    /// It has closed its stream.
    Gone,
    /// Its stream ends with this reason.
    Ended(PeerError),
}

impl From<SendError> for CatchUpError {
    fn from(_: SendError) -> Self {
        Self::Gone
    }
}

impl CatchUp {
    /// Sends the leader's state and the history before it, then returns the follower to the replicator. If
    /// the recent batches no longer reach back to that state, the follower catches up once more from there.
    async fn run(self, stream: ReplicationSender, progress: Progress) {
        match self.catch_up(&stream, progress.revision).await {
            Ok(reached) => self.replicator.tell(Follow { stream, progress: reached }),
            Err(CatchUpError::Gone) => {}
            Err(CatchUpError::Ended(reason)) => stream.end(reason),
        }
    }

    async fn catch_up(&self, stream: &ReplicationSender, from: Revision) -> Result<Progress, CatchUpError> {
        let state: Option<LeaderState> =
            self.applier.ask(|reply| GetLeaderState { reply }).await.ok().flatten();
        let Some(state) = state else {
            return Err(CatchUpError::Ended(PeerError::NotReady("stepped down as leader".into())));
        };
        let at = state.at;
        if from > at.revision {
            let ahead = format!("the follower is at revision {}, the leader at {}", from.0, at.revision.0);
            return Err(CatchUpError::Ended(PeerError::Mismatch(ahead)));
        }
        if state.compact_revision > from {
            return too_far_behind(stream).await;
        }
        stream.send(ReplicationMessage::Reconciled(state)).await?;
        self.send_history(stream, from, at.revision).await?;
        Ok(at)
    }

    /// Sends the events after `from` up to `to`. A page is complete if the log was not compacted beyond
    /// `from` when it was read: another member may have become leader and compacted it.
    async fn send_history(
        &self,
        stream: &ReplicationSender,
        from: Revision,
        to: Revision,
    ) -> Result<(), CatchUpError> {
        // The initial revision has no events.
        let mut next = from.max(Revision::INITIAL).next();
        while next <= to {
            let mut page = self.read_page(next).await?;
            if page.compact_revision > from {
                return too_far_behind(stream).await;
            }
            page.events.retain(|event| event.version.mod_revision <= to);
            let Some(last) = page.events.last() else {
                let incomplete = "the log does not have all applied revisions yet".into();
                return Err(CatchUpError::Ended(PeerError::NotReady(incomplete)));
            };
            next = last.version.mod_revision.next();
            let op_counts = OpCounts::from_events(&page.events);
            let effects = Arc::new(page.events.into_iter().map(Effect::Key).collect());
            let batch = ReplicationMessage::Batch { sequence: 0, effects, lease_clock_ms: 0, op_counts };
            stream.send(batch).await?;
        }
        Ok(())
    }

    async fn read_page(&self, from: Revision) -> Result<EventPage, CatchUpError> {
        let reader = self.shared.reader();
        let not_ready = |error: String| CatchUpError::Ended(PeerError::NotReady(error));
        tokio::task::spawn_blocking(move || reader.events(from, PAGE_BYTES))
            .await
            .map_err(|error| not_ready(error.to_string()))?
            .map_err(|error| not_ready(error.to_string()))
    }
}

async fn too_far_behind<T>(stream: &ReplicationSender) -> Result<T, CatchUpError> {
    stream.send(ReplicationMessage::TooFarBehind).await?;
    Err(CatchUpError::Ended(PeerError::LeftBehind("history was compacted".into())))
}

/// The gauges behind a [`ReplicatorReport`].
#[derive(Debug, Default)]
pub(crate) struct ReplicatorMeter {
    term: AtomicI64,
    sequence: AtomicU64,
    followers: AtomicU64,
    lag: AtomicU64,
}

impl ReplicatorMeter {
    pub(crate) fn report(&self) -> ReplicatorReport {
        ReplicatorReport {
            term: self.term.load(Relaxed),
            sequence: self.sequence.load(Relaxed),
            followers: self.followers.load(Relaxed),
            lag: self.lag.load(Relaxed),
        }
    }
}

/// The state of the replicator.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReplicatorReport {
    /// The term in which this member is the leader; zero if it is not.
    pub term: i64,
    /// The number of the newest batch in that term.
    pub sequence: u64,
    /// Followers with a live stream.
    pub followers: u64,
    /// Batches that the slowest of them has not acknowledged. Followers acknowledge every 20 ms.
    pub lag: u64,
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use model::{Event, Position, Version};

    use super::*;

    const TERM: Term = Term(5);

    /// A batch with one put of a value with this length.
    fn batch(sequence: u64, length: usize) -> ReplicatedBatch {
        let revision = Revision(sequence as i64 + 10);
        let version =
            Version { position: Position(sequence as i64), mod_revision: revision, ..Version::default() };
        let event =
            Event { key: Bytes::from_static(b"key"), value: Bytes::from(vec![b'v'; length]), version };
        ReplicatedBatch {
            sequence,
            revision,
            effects: Arc::new(vec![Effect::Key(event)]),
            op_counts: OpCounts::default(),
        }
    }

    fn filled(batches: u64, length: usize) -> RecentBatches {
        let mut recent = RecentBatches::new(TERM, Revision(10));
        for sequence in 1..=batches {
            recent.push(batch(sequence, length), 0);
        }
        recent
    }

    fn at(term: Term, sequence: u64) -> Progress {
        Progress { term, sequence, ..Progress::default() }
    }

    /// The sequence numbers and revisions that a follower at `progress` misses.
    fn missed(recent: &RecentBatches, progress: Progress) -> Option<Vec<(u64, Revision)>> {
        let mut missed = recent.after(progress)?;
        assert_eq!(missed.next(), Some((progress, ReplicationMessage::Continued)));
        let batches = missed.map(|(then, message)| match message {
            ReplicationMessage::Batch { sequence, .. } => {
                assert_eq!((then.term, then.sequence), (TERM, sequence));
                (sequence, then.revision)
            }
            other => panic!("not a batch: {other:?}"),
        });
        Some(batches.collect())
    }

    #[test]
    fn returns_the_batches_that_a_follower_of_this_term_misses() {
        let recent = filled(3, 1);
        assert_eq!(missed(&recent, at(TERM, 1)), Some(vec![(2, Revision(12)), (3, Revision(13))]));
        assert_eq!(missed(&recent, at(TERM, 3)), Some(vec![]));
        assert_eq!(missed(&recent, at(TERM, 0)).map(|all| all.len()), Some(3));
        assert_eq!((recent.newest.sequence, recent.newest.revision), (3, Revision(13)));
    }

    #[test]
    fn a_new_term_has_no_batches() {
        let recent = filled(0, 0);
        assert_eq!(missed(&recent, at(TERM, 0)), Some(vec![]));
        assert_eq!(recent.newest.revision, Revision(10));
    }

    #[test]
    fn returns_none_for_a_follower_of_another_term() {
        let recent = filled(3, 1);
        assert_eq!(missed(&recent, at(TERM, 4)), None, "ahead");
        assert_eq!(missed(&recent, at(Term(4), 2)), None, "another term");
        assert_eq!(missed(&recent, Progress::default()), None, "without progress");
    }

    #[test]
    fn drops_the_oldest_batches_beyond_the_limit() {
        let mut recent = filled(40, RECENT_BYTES / 10);
        assert!(recent.batches.bytes() <= RECENT_BYTES);
        let kept = recent.batches.after(|_| false).len() as u64;
        assert!((8..=10).contains(&kept), "{kept} of 40");
        assert_eq!(missed(&recent, at(TERM, 40 - kept)).map(|all| all.len() as u64), Some(kept));
        assert_eq!(missed(&recent, at(TERM, 39 - kept)), None);
        recent.push(batch(41, 2 * RECENT_BYTES), 0);
        assert_eq!(recent.batches.bytes(), 0, "a batch larger than the limit is not kept");
        assert_eq!(missed(&recent, at(TERM, 40)), None);
        assert_eq!(missed(&recent, at(TERM, 41)), Some(vec![]));
    }
}
