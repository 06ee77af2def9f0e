//! Leadership: the roles of this member, one after another, for as long as it runs.
//!
//! ```text
//!          no leader                another member is leader
//! waiting <----------- leading <----------------------------> following
//!    |                    ^                                       ^
//!    '--- this member is elected: acquire the log, catch up, -----'
//!         collect promises
//! ```
//!
//! Dqlite elects the leader, but only the log decides which member may write. A new leader
//!
//! 1. acquires the log in a new term, so that no other member can append any more;
//! 2. applies the rest of the log, which shows the outcome of all earlier commits;
//! 3. collects promises from a majority of the voters, so that no earlier leader can confirm a read any more.
//!
//! Only then does it decide commands. When it steps down, it rejects the commands that are not in the log yet
//! and waits for the current commit.
//!
//! The order of the three steps matters. If the log were read before it is acquired, the previous leader
//! could append rows behind the reader. Without the promises, a previous leader that cannot reach the log
//! could still serve reads from its old state.
//!
//! A follower has a `Progress`: a term and the number of the last batch in it. With that it continues a
//! broken stream without a gap. If the leader no longer has the batches after it, the follower gets the
//! leader's metadata and the missing events, or a snapshot if these are compacted.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use journal::{AppendError, Identity, SharedJournal, SharedLog, TermStart};
use model::{Position, Revision, StateMeta};
use serde::Serialize;
use thiserror::Error;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::state_loader::{LoadError, StateLoader};
use crate::compaction::compactor::{Compactor, ResumePurge};
use crate::lease::lease_actor::{LeaseActor, PauseLeases, RunLeases};
use crate::lease_clock::LeaseClock;
use crate::peers::members::{ClusterMembers, Peer};
use crate::peers::messages::{LeaderState, PeerError, Prepare, Progress, ReplicationMessage, Term};
use crate::peers::promises::{NoMajority, Promises, prepare_majority};
use crate::peers::streams::ReplicationReceiver;
use crate::runtime::mailbox::Mailbox;
use crate::write::applier::{Applier, SetTerm, WaitApplied};
use crate::write::leader_actors::{LeaderActors, StartLeaderActors};
use crate::write::router::{LeaderRole, Role};

/// Delay before a member repeats a failed attempt to lead or to follow. Much less than an election takes, so
/// it hardly prolongs a failover.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// What makes a pipeline a member of a cluster.
#[derive(Clone)]
pub struct ClusterHandles {
    /// The IDs of the cluster and of this member.
    pub identity: Identity,
    /// The log that the members share.
    pub log: Arc<dyn SharedLog>,
    /// The other members and the elected leader.
    pub members: Arc<dyn ClusterMembers>,
    /// The promises of this member to leaders.
    pub promises: Arc<Promises>,
    /// Makes this member, if it is the leader, acquire the log again in a new term. The start of a term is
    /// the only moment at which the schema of the log may be migrated.
    pub reacquire_log: Arc<Notify>,
}

/// Changes the role of this member.
pub(crate) struct Leadership {
    pub(crate) handles: ClusterHandles,
    pub(crate) loader: StateLoader,
    pub(crate) clock: LeaseClock,
    /// Publishes the role to the code that routes requests.
    pub(crate) role: watch::Sender<Role>,
    pub(crate) applier: Mailbox<Applier>,
    pub(crate) lease_actor: Mailbox<LeaseActor>,
    pub(crate) compactor: Mailbox<Compactor>,
    pub(crate) start_actors: StartLeaderActors,
    pub(crate) meter: Arc<LeadershipMeter>,
    /// The position in the leader's stream. It outlives a connection, so that the next one continues there.
    pub(crate) progress: Progress,
    /// The last logged reason why this member did not become leader.
    pub(crate) failure: Option<String>,
}

/// Why a role ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ended {
    /// The elected leader has changed.
    LeaderChanged,
    /// An error; to be repeated after a delay.
    Failed,
    /// The log must be acquired again.
    ReacquireLog,
    /// The server is stopping.
    Stopping,
}

/// Why this member did not become leader.
#[derive(Debug, Error)]
enum ElectionError {
    #[error("cannot acquire the log: {0}")]
    Log(#[from] AppendError),
    #[error("cannot catch up with the log: {0}")]
    Behind(#[from] LoadError),
    #[error("a voter has promised a higher term")]
    Overtaken,
    #[error("cannot save the promise: {0}")]
    Unsaved(#[from] std::io::Error),
    #[error("the server is stopping")]
    Stopped,
}

/// Why this member no longer follows the leader.
#[derive(Debug, Error)]
enum FollowError {
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("got batch {found} instead of batch {expected}")]
    Gap { expected: u64, found: u64 },
}

impl Leadership {
    /// Runs until `stopping` is true.
    pub(crate) async fn run(mut self, mut stopping: watch::Receiver<bool>) {
        let me = self.handles.members.me();
        let mut leader = self.handles.members.leader();
        // Clients see the term also after a restart, before there is contact to a leader.
        self.meter.raise_term(self.handles.promises.highest());
        loop {
            let elected = *leader.borrow_and_update();
            self.meter.set_leader(elected);
            let ended = match elected {
                Some(member) if member == me => self.lead(&mut leader, &mut stopping).await,
                Some(member) => self.follow(member, &mut leader, &mut stopping).await,
                None => {
                    self.set_role(Role::NoLeader);
                    tokio::select! {
                        () = changed(&mut leader, None) => Ended::LeaderChanged,
                        () = stopped(&mut stopping) => Ended::Stopping,
                    }
                }
            };
            match ended {
                Ended::LeaderChanged | Ended::ReacquireLog => {}
                Ended::Failed => sleep(RETRY_DELAY).await,
                Ended::Stopping => return,
            }
        }
    }

    fn set_role(&self, role: Role) {
        self.meter.set_role(&role);
        self.role.send_replace(role);
    }
}

/// Leading.
impl Leadership {
    async fn lead(
        &mut self,
        leader: &mut watch::Receiver<Option<u64>>,
        stopping: &mut watch::Receiver<bool>,
    ) -> Ended {
        // The only member stays the leader while it moves its log.
        if !matches!(*self.role.borrow(), Role::MovingLog) {
            self.set_role(Role::NoLeader);
        }
        let me = Some(self.handles.members.me());
        let actors = tokio::select! {
            actors = self.become_leader() => actors,
            () = changed(leader, me) => return Ended::LeaderChanged,
            () = stopped(stopping) => return Ended::Stopping,
        };
        let mut actors = match actors {
            Ok(actors) => actors,
            Err(error) => {
                self.log_failed_election(&error);
                return Ended::Failed;
            }
        };
        self.failure = None;
        let mut promised = self.handles.promises.subscribe();
        let term = actors.term;
        let ended = tokio::select! {
            () = actors.ended() => Ended::Failed,
            // This member itself has promised a later leader, so its own term is over.
            _ = promised.wait_for(|highest| *highest > term) => Ended::Failed,
            () = self.handles.reacquire_log.notified() => Ended::ReacquireLog,
            () = changed(leader, me) => Ended::LeaderChanged,
            () = stopped(stopping) => Ended::Stopping,
        };
        if matches!(ended, Ended::Stopping | Ended::ReacquireLog) {
            // No other member is leader yet, so everything admitted can still be committed. New commands wait for the
            // next term: under steady load, the batcher would never be drained.
            self.set_role(Role::NoLeader);
            actors.drain().await;
        }
        self.step_down(actors).await;
        ended
    }

    /// May be cancelled at any time: a term that has begun but has no writer stores nothing, and the next
    /// attempt begins another one.
    async fn become_leader(&mut self) -> Result<LeaderActors, ElectionError> {
        let started = Instant::now();
        let log = Arc::clone(&self.handles.log);
        let start: TermStart = blocking(move || log.begin_term()).await?;
        let term = Term(start.term);
        self.clock.continue_from(start.lease_clock_ms);
        self.progress = Progress::default();
        // Batches of the previous leader may still wait for the applier.
        self.loader.wait_until_applied().await;
        self.loader.load_log(&start).await?;
        self.collect_promises(term).await?;
        let log = Arc::clone(&self.handles.log);
        let writer: Box<dyn SharedJournal> = blocking(move || log.writer(&start)).await?;
        let actors = self.start_term(term, writer);
        let millis = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(term = term.0, revision = self.loader.shared.revision().0, millis, "became leader");
        Ok(actors)
    }

    /// In a busy cluster, another member is often elected meanwhile. That is no reason for a warning. Other
    /// errors can last, and the next attempt follows at once, so each is a warning only once.
    fn log_failed_election(&mut self, error: &ElectionError) {
        let is_expected = matches!(
            error,
            ElectionError::Log(AppendError::NotLeader(_)) | ElectionError::Overtaken | ElectionError::Stopped
        );
        let reason = Some(error.to_string());
        if is_expected || self.failure == reason {
            return tracing::debug!(%error, "did not become leader");
        }
        self.failure = reason;
        tracing::warn!(%error, "cannot become leader; retrying");
    }

    /// Repeats the request until a majority has promised: without it, nothing can be served.
    ///
    /// This member promises first. If it has promised a later term already, it must not ask others for an
    /// earlier one.
    async fn collect_promises(&self, term: Term) -> Result<(), ElectionError> {
        let members = self.handles.members.as_ref();
        let prepare = Prepare { term, leader: members.me(), confirm: false };
        let promises = Arc::clone(&self.handles.promises);
        let own = blocking(move || promises.prepare(prepare)).await?;
        loop {
            match prepare_majority(members, own, prepare).await {
                Ok(()) => return Ok(()),
                Err(NoMajority::Overtaken) => return Err(ElectionError::Overtaken),
                Err(NoMajority::Unreachable) => sleep(RETRY_DELAY).await,
            }
        }
    }

    fn start_term(&self, term: Term, writer: Box<dyn SharedJournal>) -> LeaderActors {
        // Before the first batch of the term, so that the replicator numbers all of them.
        self.applier.tell(SetTerm { term: Some(term) });
        let actors = (self.start_actors)(writer, term);
        self.clock.mark_shared();
        self.lease_actor.tell(RunLeases);
        self.set_role(Role::Leader(LeaderRole { term, allocator: actors.allocator.clone() }));
        // The compactor gives up purges while this member is not the leader.
        self.compactor.tell(ResumePurge);
        actors
    }

    /// Ends the term. Afterwards the outcome of its last commit is known, and another term can begin.
    ///
    /// If the next term began before the last commit has ended, this member could apply that batch twice:
    /// from the log, and when the commit ends.
    async fn step_down(&self, actors: LeaderActors) {
        // First stop new commands, then wait for the last commit.
        self.set_role(Role::NoLeader);
        self.lease_actor.tell(PauseLeases);
        let term = actors.term;
        actors.step_down().await;
        self.applier.tell(SetTerm { term: None });
        // The next role continues from the applied revision.
        let _gone = self.applier.ask(|reply| WaitApplied { reply }).await;
        tracing::info!(term = term.0, revision = self.loader.shared.revision().0, "stepped down as leader");
    }
}

/// Runs a call that may wait for the disk or for other members.
async fn blocking<T, E>(call: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, ElectionError>
where
    T: Send + 'static,
    E: Send + 'static,
    ElectionError: From<E>,
{
    Ok(tokio::task::spawn_blocking(call).await.map_err(|_| ElectionError::Stopped)??)
}

/// The state of a follower in the leader's stream.
enum StreamState {
    /// Its progress is exact.
    Live,
    /// It gets the history up to this progress.
    CatchingUp(Progress),
}

/// Following.
impl Leadership {
    async fn follow(
        &mut self,
        leader_id: u64,
        leader: &mut watch::Receiver<Option<u64>>,
        stopping: &mut watch::Receiver<bool>,
    ) -> Ended {
        let Some(peer) = self.handles.members.peer(leader_id) else {
            self.set_role(Role::NoLeader);
            return Ended::Failed;
        };
        self.set_role(Role::Follower { leader: leader_id, peer: Arc::clone(&peer) });
        tokio::select! {
            error = self.follow_stream(peer.as_ref()) => {
                tracing::debug!(leader = format!("{leader_id:x}"), %error, "replication interrupted");
                Ended::Failed
            }
            () = changed(leader, Some(leader_id)) => Ended::LeaderChanged,
            () = stopped(stopping) => Ended::Stopping,
        }
    }

    /// Applies the leader's stream until an error. May be cancelled at any time, because `progress` counts
    /// exactly the batches that were sent to the applier.
    async fn follow_stream(&mut self, peer: &dyn Peer) -> FollowError {
        self.loader.wait_until_applied().await;
        self.progress.revision = self.loader.shared.revision();
        let mut stream = peer.follow(self.handles.members.me(), self.progress);
        let mut state = StreamState::Live;
        loop {
            if let Err(error) = self.next_message(&mut stream, &mut state, peer).await {
                return error;
            }
            if matches!(state, StreamState::Live) {
                let revision = self.loader.shared.revision();
                stream.acknowledge(Progress { revision, ..self.progress });
            }
        }
    }

    async fn next_message(
        &mut self,
        stream: &mut ReplicationReceiver,
        state: &mut StreamState,
        peer: &dyn Peer,
    ) -> Result<(), FollowError> {
        match stream.next().await? {
            ReplicationMessage::Continued => {
                if let StreamState::CatchingUp(at) = state {
                    // Only the term and the sequence number count from here on. The revision is read from the
                    // state when it is sent.
                    let (position, revision) = (Position::default(), Revision::default());
                    self.progress = Progress { position, revision, ..*at };
                    *state = StreamState::Live;
                }
                // Clients judge by the term how old the data are, so it grows after the data have arrived.
                self.loader.wait_until_applied().await;
                self.meter.raise_term(self.progress.term);
            }
            ReplicationMessage::Reconciled(leader) => {
                *state = StreamState::CatchingUp(leader.at);
                self.reconcile(leader).await?;
            }
            ReplicationMessage::TooFarBehind => {
                self.progress = Progress::default();
                let _loading = Arc::clone(&self.meter.snapshot_loads);
                self.loader.load_snapshot(peer).await?;
            }
            ReplicationMessage::Batch { sequence, effects, lease_clock_ms, op_counts } => {
                // There must be no await between counting a batch and applying it.
                let permit = self.loader.permit().await?;
                if matches!(state, StreamState::Live) {
                    self.count(sequence)?;
                    self.clock.set_to(lease_clock_ms);
                }
                self.loader.apply(effects, op_counts, permit);
            }
        }
        Ok(())
    }

    /// Takes over the leader's state without the keys. The progress is undefined until the history has
    /// followed.
    async fn reconcile(&mut self, leader: LeaderState) -> Result<(), FollowError> {
        self.progress = Progress::default();
        self.clock.set_to(leader.lease_clock_ms);
        let LeaderState { compact_revision, leases, alarms, auth, .. } = leader;
        Ok(self.loader.reconcile(StateMeta { compact_revision, leases, alarms, auth }).await?)
    }

    fn count(&mut self, sequence: u64) -> Result<(), FollowError> {
        let expected = self.progress.sequence + 1;
        if sequence != expected {
            self.progress = Progress::default();
            return Err(FollowError::Gap { expected, found: sequence });
        }
        self.progress.sequence = sequence;
        Ok(())
    }
}

/// Waits until the elected leader is not `known`.
async fn changed(leader: &mut watch::Receiver<Option<u64>>, known: Option<u64>) {
    if leader.wait_for(|leader| *leader != known).await.is_err() {
        std::future::pending::<()>().await;
    }
}

async fn stopped(stopping: &mut watch::Receiver<bool>) {
    let _gone = stopping.wait_for(|stopping| *stopping).await;
}

/// The gauges behind a [`LeadershipReport`].
#[derive(Debug, Default)]
pub(crate) struct LeadershipMeter {
    leading: AtomicBool,
    following: AtomicBool,
    leader: AtomicU64,
    term: AtomicI64,
    leader_changes: AtomicU64,
    /// Has a clone while a snapshot is loaded. Unlike a flag, that also ends when the load is cancelled.
    snapshot_loads: Arc<()>,
}

impl LeadershipMeter {
    fn set_leader(&self, leader: Option<u64>) {
        let elected = leader.unwrap_or(0);
        if self.leader.swap(elected, Relaxed) != elected && leader.is_some() {
            self.leader_changes.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn raise_term(&self, term: Term) {
        self.term.fetch_max(term.0, Relaxed);
    }

    fn set_role(&self, role: &Role) {
        if let Role::Leader(leader) = role {
            self.raise_term(leader.term);
        }
        self.leading.store(matches!(role, Role::Leader(_)), Relaxed);
        self.following.store(matches!(role, Role::Follower { .. }), Relaxed);
    }

    pub(crate) fn report(&self) -> LeadershipReport {
        let role = match (self.leading.load(Relaxed), self.following.load(Relaxed)) {
            (true, _) => LEADING,
            (_, true) => "following",
            _ => "waiting",
        };
        LeadershipReport {
            role,
            leader: self.leader.load(Relaxed),
            term: self.term.load(Relaxed),
            leader_changes: self.leader_changes.load(Relaxed),
            loads_snapshot: Arc::strong_count(&self.snapshot_loads) > 1,
        }
    }
}

const LEADING: &str = "leading";

/// The role of a member in its cluster.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LeadershipReport {
    /// `waiting`, `leading` or `following`.
    pub role: &'static str,
    /// The ID of the leader; zero for none.
    pub leader: u64,
    /// The newest term from which this member has all data up to its start; zero before the first.
    pub term: i64,
    /// Changes of the leader seen by this member.
    pub leader_changes: u64,
    /// Whether this follower replaces its state by a snapshot now.
    pub loads_snapshot: bool,
}

impl LeadershipReport {
    /// Whether this member is the leader.
    #[must_use]
    pub fn is_leading(&self) -> bool {
        self.role == LEADING
    }
}
