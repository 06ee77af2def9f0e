//! Store: the interface of the pipeline for the services of the server. Writes enter the pipeline here; reads
//! are served here, from the shared state.
//!
//! A command passes these checks before the router gets it: `validate`, which needs no state, and the request limit,
//! which bounds the requests in flight. So an invalid request or an overload costs the write path nothing.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use journal::{Identity, IoStats, ReadError, Size, Snapshot};
use model::{
    Access, AlarmMember, Auth, AuthInfo, Caller, Command, CompactionHash, Event, HashKv, KeyRange, KeyValue,
    LeaseId, Limits, PairSink, RangeQuery, Revision, State, Txn, Value, validate,
};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use crate::compaction::compactor::{Compactor, GetCompactionHash, WaitPurged};
use crate::lease::lease_actor::{KeepAlive, LeaseActor, ListLeases, TimeToLive};
use crate::lease_clock::LeaseClock;
use crate::peers::messages::{LeaderReply, LeaderRequest, LeaderResult, MemberDescription, Progress, Term};
use crate::read::hash_kv::hash_kv;
use crate::read::range::{RangeChunks, read_complete_range, read_range, read_range_into};
use crate::read::read_index::ReadIndex;
use crate::read::txn::{TxnRanges, evaluate_txn};
use crate::replies::{Committed, KeepAliveReply, RequestError, TimeToLiveReply};
use crate::report::{Meters, PipelineReport};
use crate::runtime::mailbox::Mailbox;
use crate::shared_state::SharedState;
use crate::watch::stream::{WatchRequests, WatchResponses, open_stream};
use crate::watch::watch_hub::WatchHub;
use crate::write::messages::{Confirm, Permit};
use crate::write::router::Role;
use crate::write::router::Submitter;

/// Memory that a request takes in the pipeline beside its own bytes. Without it, many small requests would
/// take several times the memory that the limit of bytes allows.
const REQUEST_OVERHEAD: u64 = 512;
/// Limits the hashes that are computed at the same time. Each reads the whole log, on one of the threads that read values
/// for everyone else.
static HASHES: Semaphore = Semaphore::const_new(2);
/// Delay before a request is sent again to a member that is not the leader yet, or no longer.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The running store. Clones share it.
#[derive(Clone)]
pub struct Store {
    pub(crate) shared: Arc<SharedState>,
    pub(crate) identity: Identity,
    pub(crate) limits: Limits,
    pub(crate) clock: LeaseClock,
    pub(crate) meters: Arc<Meters>,
    pub(crate) submitter: Submitter,
    pub(crate) lease_actor: Mailbox<LeaseActor>,
    pub(crate) compactor: Mailbox<Compactor>,
    pub(crate) watch_hub: Mailbox<WatchHub>,
    /// Unset for a single member, whose applied state is always linearizable.
    pub(crate) read_index: Arc<OnceLock<Mailbox<ReadIndex>>>,
}

/// Writes.
impl Store {
    /// Carries out a command of the server itself.
    ///
    /// # Errors
    /// As for [`submit_for`](Self::submit_for).
    pub async fn submit(&self, command: Command) -> Result<Committed, RequestError> {
        self.submit_for(Caller::Server, command).await
    }

    /// Carries out a command, if the caller may. When this returns `Ok`, its effects are durable and readable.
    ///
    /// # Errors
    /// The command is invalid or rejected, or [`RequestError::Overloaded`] if too many requests are in
    /// flight.
    pub async fn submit_for(&self, caller: Caller, command: Command) -> Result<Committed, RequestError> {
        let permit = self.admit(&command)?;
        self.submit_admitted(command, caller, permit, None).await
    }

    fn admit(&self, command: &Command) -> Result<Permit, RequestError> {
        validate(command, self.limits)?;
        self.submitter.request_limit.admit(REQUEST_OVERHEAD + model::space_cost(command))
    }

    async fn submit_admitted(
        &self,
        command: Command,
        caller: Caller,
        permit: Permit,
        term: Option<Term>,
    ) -> Result<Committed, RequestError> {
        let mut committed = self.submitter.submit(command, caller, permit, term).await?;
        self.load_values(&mut committed).await?;
        Ok(committed)
    }

    /// Loads the values in a reply that are only in the log.
    async fn load_values(&self, committed: &mut Committed) -> Result<(), RequestError> {
        // Two passes over the reply, because loading is asynchronous. Most replies have no pairs at all.
        let mut stored: Vec<KeyValue> = Vec::new();
        committed.reply.for_each_pair(&mut |pair| {
            if matches!(pair.value, Value::Stored(_)) {
                stored.push(pair.clone());
            }
        });
        if stored.is_empty() {
            return Ok(());
        }
        let complete = self.shared.load_values(stored.iter_mut().collect()).await?;
        let mut loaded = stored.into_iter();
        committed.reply.for_each_pair(&mut |pair| {
            if matches!(pair.value, Value::Stored(_))
                && let Some(found) = loaded.next()
            {
                *pair = found;
            }
        });
        if complete { Ok(()) } else { Err(RequestError::Unreadable("a row is missing".into())) }
    }

    /// Whether writes are in flight.
    #[must_use]
    pub fn has_writes_in_flight(&self) -> bool {
        self.submitter.request_limit.is_busy()
    }
}

/// Reads.
impl Store {
    /// Waits until this member's state includes every write, and every change of users and roles, acknowledged before the
    /// call, on any member.
    ///
    /// # Errors
    /// [`RequestError::TimedOut`] if no leader confirms that within the request timeout.
    ///
    /// etcd's counterpart is `LinearizableReadNotify`. Serializable reads skip this call and may return older
    /// data.
    pub async fn linearize(&self) -> Result<(), RequestError> {
        let Some(read_index) = self.read_index.get() else {
            return Ok(());
        };
        let confirmation = read_index.ask(|reply| Confirm { reply }).await??;
        let applied = async {
            self.shared.wait_for_revision(confirmation.revision).await;
            if confirmation.auth_changes > 0 {
                self.shared.wait_until(|state| state.auth().changes >= confirmation.auth_changes).await;
            }
        };
        let timeout = self.submitter.roles.request_timeout();
        tokio::time::timeout(timeout, applied).await.map_err(|_| RequestError::TimedOut)
    }

    /// Reads a range from this member's state. Linearizable after [`linearize`](Self::linearize).
    ///
    /// # Errors
    /// The revision is compacted or in the future, the key is empty, or the log cannot be read.
    pub async fn range(&self, query: RangeQuery) -> Result<model::RangeReply, RequestError> {
        read_range(&self.shared, query).await
    }

    /// An upper bound for the keys that a read of a range visits.
    #[must_use]
    pub fn estimate_keys(&self, range: &KeyRange) -> usize {
        self.shared.read(|state| state.index().estimate_keys(range))
    }

    /// Writes the pairs of a range to a sink, and returns it with the rest of the reply. `new_sink` is called again
    /// if the read starts again.
    ///
    /// # Errors
    /// As for [`range`](Self::range).
    pub async fn range_into<F: PairSink>(
        &self,
        query: &RangeQuery,
        new_sink: impl Fn() -> F,
    ) -> Result<(F, model::RangeReply), RequestError> {
        // The fast way: it copies the pairs from the state to the sink, without a list of them in between.
        if let Some(read) =
            read_range_into(&self.shared, &self.submitter.request_limit, query, new_sink()).await
        {
            return Ok(read);
        }
        // Some values are only in the log, or the pairs must be sorted or filtered first.
        read_complete_range(&self.shared, query, new_sink).await
    }

    /// Evaluates the conditions of a [read-only](Txn::is_read_only) transaction. The caller reads the ranges.
    ///
    /// # Errors
    /// The transaction is invalid, the caller may not read its keys, one of its revisions is compacted or in the future, or
    /// the log cannot be read.
    pub async fn evaluate_txn(&self, caller: &Caller, txn: Txn) -> Result<TxnRanges, RequestError> {
        txn.validate(self.limits)?;
        self.authorize(caller, Access::Txn(&txn))?;
        evaluate_txn(&self.shared, txn).await
    }

    /// Reads a range in parts of about `chunk_bytes`, all at one revision.
    #[must_use]
    pub fn range_stream(&self, query: RangeQuery, chunk_bytes: usize) -> RangeChunks {
        RangeChunks::new(
            Arc::clone(&self.shared),
            Arc::clone(&self.submitter.request_limit),
            query,
            chunk_bytes,
        )
    }

    /// Opens a watch stream. It is closed when both ends are dropped.
    #[must_use]
    pub fn open_watch_stream(&self) -> (WatchRequests, WatchResponses) {
        open_stream(self.watch_hub.recipient())
    }

    /// Hashes all versions up to a revision, as etcd does; zero means the newest revision.
    ///
    /// # Errors
    /// The revision is compacted or in the future, or the log cannot be read.
    pub async fn hash_kv(&self, revision: Revision) -> Result<HashKv, RequestError> {
        let mut saved = CompactionHash::default();
        if revision.0 > 0 && revision == self.compact_revision() && self.leader_id().is_some() {
            // All members use the hash of the leader, which is the only one that purges. Without a leader, each hashes the rest.
            if let Ok(LeaderReply::CompactionHash(hash)) =
                self.request_leader(LeaderRequest::CompactionHash).await
            {
                saved = hash;
            }
        }
        self.hash_with(revision, saved).await
    }

    /// Waits for a revision, and hashes only this member's copy of the log up to it. Members with the same compact revision
    /// must get the same hash.
    ///
    /// # Errors
    /// The revision is compacted or does not arrive in time, or the log cannot be read.
    pub async fn hash_own_copy(&self, revision: Revision) -> Result<HashKv, RequestError> {
        let (timeout, applied) =
            (self.submitter.roles.request_timeout(), self.shared.wait_for_revision(revision));
        tokio::time::timeout(timeout, applied).await.map_err(|_| RequestError::TimedOut)?;
        self.hash_with(revision, CompactionHash::default()).await
    }

    async fn hash_with(&self, revision: Revision, saved: CompactionHash) -> Result<HashKv, RequestError> {
        let shared = Arc::clone(&self.shared);
        let permit = HASHES.acquire().await;
        // The thread continues if the client cancels the call, and keeps its permit.
        let hash = move || {
            let _permit = permit;
            hash_kv(&shared, revision, &saved)
        };
        blocking(hash).await
    }

    /// The newest readable revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.shared.revision()
    }

    /// The last event that was applied since the start.
    #[must_use]
    pub fn newest_event(&self) -> Option<Event> {
        self.shared.newest_event.lock().clone()
    }

    /// The oldest readable revision.
    #[must_use]
    pub fn compact_revision(&self) -> Revision {
        self.shared.compact_revision()
    }

    /// Users and roles.
    #[must_use]
    pub fn auth(&self) -> Arc<Auth> {
        Arc::clone(&self.shared.auth.borrow())
    }

    /// Users and roles, now and after each change, also by another member or a snapshot.
    #[must_use]
    pub fn subscribe_to_auth(&self) -> watch::Receiver<Arc<Auth>> {
        self.shared.auth.subscribe()
    }

    /// Whether requests need a user.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.shared.is_auth_enabled()
    }

    /// Whether the caller may do this. Commands are checked when they are decided, and not here.
    ///
    /// # Errors
    /// The reason why the caller may not.
    pub fn authorize(&self, caller: &Caller, access: Access<'_>) -> Result<(), RequestError> {
        if !self.is_auth_enabled() {
            return Ok(());
        }
        Ok(self.shared.read(|state| state.authorize(caller, access))?)
    }

    /// The active alarms.
    #[must_use]
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.shared.read(|state| state.alarms().iter().copied().collect())
    }
}

/// Requests that only the leader can carry out: here, or by a message to the leader.
impl Store {
    /// Renews a lease. The reply has a time to live of zero if the lease does not exist.
    ///
    /// # Errors
    /// There is no leader, or a renewal that must be stored was not.
    pub async fn lease_keep_alive(&self, id: LeaseId) -> Result<KeepAliveReply, RequestError> {
        match self.request_leader(LeaderRequest::KeepAlive(id)).await? {
            LeaderReply::KeptAlive(reply) => Ok(reply),
            _ => Err(RequestError::TimedOutConnectionLost),
        }
    }

    /// The remaining time of a lease, with its keys if `keys` is set.
    ///
    /// # Errors
    /// There is no leader, or the server is stopping.
    pub async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<TimeToLiveReply, RequestError> {
        match self.request_leader(LeaderRequest::TimeToLive { id, keys }).await? {
            LeaderReply::TimeToLive(reply) => Ok(reply),
            _ => Err(RequestError::TimedOutConnectionLost),
        }
    }

    /// All leases, the first to expire first.
    ///
    /// # Errors
    /// There is no leader, or the server is stopping.
    pub async fn leases(&self) -> Result<Vec<LeaseId>, RequestError> {
        match self.request_leader(LeaderRequest::Leases).await? {
            LeaderReply::Leases(leases) => Ok(leases),
            _ => Err(RequestError::TimedOutConnectionLost),
        }
    }

    /// Waits until the rows of every compaction so far are purged.
    ///
    /// # Errors
    /// There is no leader, or the server is stopping.
    pub async fn compact_physically(&self) -> Result<(), RequestError> {
        self.request_leader(LeaderRequest::CompactPhysically).await.map(drop)
    }

    /// Waits for the purge of compacted rows. etcd blocks all requests to free space; here that happens
    /// continuously.
    ///
    /// # Errors
    /// As for [`compact_physically`](Self::compact_physically).
    pub async fn defragment(&self) -> Result<(), RequestError> {
        self.compact_physically().await
    }

    /// Sends a request to the leader, and again to the next one if the leader changes. So it may be carried
    /// out twice. That does no harm with the requests sent here; commands go through the router.
    async fn request_leader(&self, request: LeaderRequest) -> LeaderResult {
        let roles = &self.submitter.roles;
        let started = Instant::now();
        loop {
            let role = roles.with_leader().await.map_err(|error| match error {
                RequestError::TimedOut => RequestError::NoLeader,
                other => other,
            })?;
            let outcome = match role {
                Role::Follower { peer, .. } => peer.request(request.clone()).await,
                _ => self.handle_as_leader(request.clone()).await,
            };
            let Err(RequestError::NoLeader | RequestError::NotLeader | RequestError::LeaderChanged) = outcome
            else {
                return outcome;
            };
            let left = roles.request_timeout().saturating_sub(started.elapsed());
            if left.is_zero() {
                return outcome;
            }
            roles.wait_for_change(RETRY_DELAY.min(left)).await;
        }
    }

    /// Carries out a request of this or another member.
    pub(crate) async fn handle_as_leader(&self, request: LeaderRequest) -> LeaderResult {
        Ok(match request {
            LeaderRequest::Submit(command) => self.handle_command(command, None).await?,
            LeaderRequest::SubmitFor(client, command) => self.handle_command(command, Some(client)).await?,
            // No confirmation by a majority, which would cost a round trip for each keep-alive. If this
            // member was replaced without noticing, it can only promise time up to the stored deadline, which
            // its successor respects. A later deadline must be stored, and the log rejects that.
            LeaderRequest::KeepAlive(id) => {
                self.submitter.roles.require_leadership().await?;
                LeaderReply::KeptAlive(self.lease_actor.ask(|reply| KeepAlive { id, reply }).await??)
            }
            // A replaced leader would show leases that are gone, so this is confirmed like a linearizable
            // read.
            LeaderRequest::TimeToLive { id, keys } => {
                self.confirm_leadership().await?;
                let get = |reply| TimeToLive { id, keys, reply };
                LeaderReply::TimeToLive(self.lease_actor.ask(get).await??)
            }
            LeaderRequest::Leases => {
                self.confirm_leadership().await?;
                LeaderReply::Leases(self.lease_actor.ask(|reply| ListLeases { reply }).await??)
            }
            LeaderRequest::ReadRevision => {
                let revision = self.confirm_leadership().await?;
                LeaderReply::ReadRevision { revision, auth_changes: self.auth().changes }
            }
            LeaderRequest::CompactPhysically => {
                self.submitter.roles.require_leadership().await?;
                self.compactor.ask(|reply| WaitPurged { reply }).await??;
                LeaderReply::Done
            }
            LeaderRequest::CompactionHash => {
                self.submitter.roles.require_leadership().await?;
                LeaderReply::CompactionHash(self.compactor.ask(|reply| GetCompactionHash { reply }).await?)
            }
        })
    }

    /// Carries out a command that another member has sent for a client.
    async fn handle_command(&self, command: Command, client: Option<Arc<AuthInfo>>) -> LeaderResult {
        let permit = self.admit(&command)?;
        let term = self.submitter.roles.require_leadership().await?;
        let committed = self.submit_admitted(command, Caller::Client(client), permit, Some(term)).await?;
        Ok(LeaderReply::Committed(committed))
    }

    /// Confirms that this member is still the leader. Returns the revision that a linearizable read must have
    /// applied.
    async fn confirm_leadership(&self) -> Result<Revision, RequestError> {
        self.submitter.roles.require_leadership().await?;
        let Some(read_index) = self.read_index.get() else {
            return Ok(self.revision());
        };
        let confirmation = read_index.ask(|reply| Confirm { reply }).await??;
        confirmation.term.ok_or(RequestError::NotLeader)?;
        Ok(confirmation.revision)
    }
}

/// The log and the member.
impl Store {
    /// The IDs of the cluster and of this member.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// The ID of the leader, as known to this member.
    #[must_use]
    pub fn leader_id(&self) -> Option<u64> {
        match &*self.submitter.roles.borrow() {
            Role::NoLeader => None,
            Role::Leader(_) | Role::MovingLog => Some(self.identity.member_id),
            Role::Follower { leader, .. } => Some(*leader),
        }
    }

    /// The newest term known to this member. Clients see it as `raft_term`.
    #[must_use]
    pub fn term(&self) -> Term {
        self.meters.cluster.get().map_or(Term(1), |cluster| Term(cluster.leadership.report().term))
    }

    /// Waits until there has been no leader for so long that streams which require one must end.
    ///
    /// For streams whose client has set etcd's `hasleader` metadata: such a client would rather reconnect to
    /// another member than wait.
    pub async fn leader_lost(&self) {
        self.submitter.roles.leader_lost().await;
    }

    /// Waits until another member is the leader and has begun its term, or for twice the request timeout.
    ///
    /// An elected member reports itself as the leader only then, and only then does it confirm a read.
    pub async fn wait_for_successor(&self) {
        let roles = &self.submitter.roles;
        let role = roles.borrow().clone();
        if matches!(role, Role::Leader(_)) {
            let _timed_out = tokio::time::timeout(roles.request_timeout(), roles.changed_from(&role)).await;
        }
        let _no_leader = self.linearize().await;
    }

    /// Adds the current state to the description of this member.
    pub(crate) fn describe(&self, description: MemberDescription) -> MemberDescription {
        let compactor = self.meters.compactions.report();
        let replicator = self.meters.cluster.get().map(|cluster| cluster.replicator.report());
        MemberDescription {
            identity: self.identity,
            progress: Progress {
                term: self.term(),
                sequence: replicator.map_or(0, |report| report.sequence),
                position: self.shared.read(State::position),
                revision: self.revision(),
            },
            size: Size { allocated: compactor.allocated_bytes, in_use: compactor.in_use_bytes },
            leader: self.leader_id(),
            ..description
        }
    }

    /// The time of the lease clock, milliseconds.
    #[must_use]
    pub fn lease_clock_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    /// The size of the log.
    ///
    /// # Errors
    /// The log cannot be read.
    pub async fn size(&self) -> Result<Size, RequestError> {
        let store = self.clone();
        blocking(move || store.measure()).await
    }

    /// As [`size`](Self::size), but blocks.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn measure(&self) -> Result<Size, RequestError> {
        self.shared.reader().size().map_err(|error| RequestError::Unreadable(error.to_string()))
    }

    /// The I/O counters of the log.
    #[must_use]
    pub fn io_stats(&self) -> IoStats {
        self.shared.reader().io_stats()
    }

    /// The log as it is now, for a backup. Blocks.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn snapshot(&self) -> Result<Snapshot, ReadError> {
        self.shared.reader().snapshot()
    }

    /// The measurements of the pipeline.
    #[must_use]
    pub fn report(&self) -> PipelineReport {
        self.meters.report(&self.shared)
    }

    /// Whether the last write failed because the disk is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.meters.batches.is_disk_full()
    }

    /// A description of an actor that has work and makes no progress; none if all is well.
    #[must_use]
    pub fn stalled(&self) -> Option<String> {
        self.meters.stalled()
    }
}

async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, RequestError> + Send + 'static,
) -> Result<T, RequestError> {
    tokio::task::spawn_blocking(call).await.map_err(|_| RequestError::Stopped)?
}
