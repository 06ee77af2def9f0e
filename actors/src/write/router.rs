//! Router: the first actor on the write path. Gets commands from the store, the lease actor and the
//! compactor; sends them to the revision allocator.
//!
//! The [`Role`] of this member decides where requests go. On a follower, the router forwards commands to the leader.
//! While there is no leader, commands wait here until their request timeout, and keep their permits. Reads do not come
//! here.
//!
//! The router also enforces the space quota. It queues the NOSPACE alarm before the write that exceeds the
//! quota, so the state machine rejects that write and all later ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use actix::{Actor, Context};
use model::{Access, Alarm, AlarmAction, AlarmMember, Caller, Command, LeaseGrant, Reply, State, space_cost};
use tokio::sync::watch;
use tokio::sync::watch::error::RecvError;
use tokio::time::{Instant, timeout};

use super::messages::{Permit, ReplyHandle, RequestLimit};
use super::revision_allocator::{Allocate, RevisionAllocator};
use crate::lease_clock::LeaseClock;
use crate::peers::members::Peer;
use crate::peers::messages::{LeaderReply, LeaderRequest, Term};
use crate::replies::{Committed, RequestError};
use crate::runtime::mailbox::{Mailbox, Meter, handlers};
use crate::shared_state::SharedState;

/// Time that a forwarded command waits until this member has applied it. The leader has committed it, so a
/// member that is further behind replies anyway.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before a command is sent again to a leader that did not accept it.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A command that enters the write path.
pub(crate) struct Submit {
    pub(crate) command: Command,
    pub(crate) caller: Caller,
    pub(crate) reply: ReplyHandle,
    /// The term in which the command is valid; set for commands of the leader itself and for those that
    /// followers sent to it. They are never forwarded.
    pub(crate) term: Option<Term>,
}

/// A command that found no leader earlier, and when it arrived.
struct Retry {
    submit: Submit,
    since: Instant,
}

/// Submits commands to the router. Clones share it.
#[derive(Clone)]
pub(crate) struct Submitter {
    pub(crate) router: Mailbox<Router>,
    pub(crate) request_limit: Arc<RequestLimit>,
    pub(crate) roles: Roles,
}

impl Submitter {
    /// Submits an admitted command; with a term, only if this member is the leader in that term.
    pub(crate) async fn submit(
        &self,
        command: Command,
        caller: Caller,
        permit: Permit,
        term: Option<Term>,
    ) -> Result<Committed, RequestError> {
        let submit = |reply| Submit { command, caller, reply: ReplyHandle::new(permit, reply), term };
        self.router.ask(submit).await?
    }

    /// Submits a command of the leader itself, such as the revocation of an expired lease. It needs no room
    /// in the request limit.
    ///
    /// # Errors
    /// [`RequestError::NotLeader`] if another member is the leader, also if that changes before the command
    /// is decided.
    pub(crate) async fn submit_own(&self, command: Command) -> Result<Committed, RequestError> {
        let term = self.roles.leader_term().ok_or(RequestError::NotLeader)?;
        self.submit(command, Caller::Server, self.request_limit.admit_own(), Some(term)).await
    }
}

/// The actor.
pub(crate) struct Router {
    quota: Arc<Quota>,
    shared: Arc<SharedState>,
    roles: Roles,
    clock: LeaseClock,
    meter: Arc<Meter>,
}

impl Router {
    pub(crate) fn new(
        quota: Arc<Quota>,
        shared: Arc<SharedState>,
        roles: Roles,
        clock: LeaseClock,
        meter: Arc<Meter>,
    ) -> Self {
        Self { quota, shared, roles, clock, meter }
    }

    fn route(&self, submit: Submit, since: Instant, context: &Context<Self>) {
        // The role is locked until the command is in the allocator's mailbox. So when this member steps down,
        // every command of the term is already there.
        match &*self.roles.borrow() {
            // The leader's own commands could be wrong in another term, and those that followers sent here
            // could go in circles.
            Role::Leader(leader) if submit.term.is_none_or(|term| term == leader.term) => {
                self.allocate(submit, &leader.allocator);
            }
            _ if submit.term.is_some() => submit.reply.send(Err(RequestError::NotLeader)),
            Role::Follower { peer, .. } => {
                let (forward, peer) = (self.forward(since, context), Arc::clone(peer));
                actix_rt::spawn(async move { forward.run(peer.as_ref(), submit).await });
            }
            _ => {
                let forward = self.forward(since, context);
                actix_rt::spawn(async move { forward.wait_for_leader(submit).await });
            }
        }
    }

    fn forward(&self, since: Instant, context: &Context<Self>) -> Forward {
        Forward {
            since,
            shared: Arc::clone(&self.shared),
            roles: self.roles.clone(),
            router: Mailbox::of(context, &self.meter),
        }
    }

    fn allocate(&self, submit: Submit, allocator: &Mailbox<RevisionAllocator>) {
        let cost = space_cost(&submit.command);
        if cost > 0 && self.is_authorized(&submit) && !self.quota.reserve(cost) {
            let command = Command::Alarm(AlarmAction::Activate(self.quota.alarm()));
            allocator.tell(Allocate { command, caller: Caller::Server, reply: ReplyHandle::none() });
        }
        let command = match submit.command {
            // The lease starts now, by the leader's clock: the command may come from a member that does not
            // know that clock yet, and may have waited for a leader.
            Command::LeaseGrant(grant) => {
                Command::LeaseGrant(LeaseGrant { now_ms: self.clock.now_ms(), ..grant })
            }
            other => other,
        };
        allocator.tell(Allocate { command, caller: submit.caller, reply: submit.reply });
    }

    /// Whether the command passes the check of its caller, as far as the applied state tells. Others must not use up the
    /// quota.
    fn is_authorized(&self, submit: &Submit) -> bool {
        let authorize = |state: &State| state.authorize(&submit.caller, Access::Command(&submit.command));
        !self.shared.is_auth_enabled() || self.shared.read(authorize).is_ok()
    }
}

impl Actor for Router {
    type Context = Context<Self>;
}

handlers!(Router {
    Submit => |router, submit, context| router.route(submit, Instant::now(), context),
    Retry => |router, retry, context| router.route(retry.submit, retry.since, context),
});

/// A command on a member that is not the leader.
///
/// etcd forwards proposals inside Raft, where a lost one is only noticed by a timeout. Here the leader
/// replies, so a command that it did not accept can be repeated soon.
struct Forward {
    since: Instant,
    shared: Arc<SharedState>,
    roles: Roles,
    router: Mailbox<Router>,
}

impl Forward {
    /// Sends the command to the leader, and keeps a copy for a repetition. Repeats it only if the leader
    /// certainly did not carry it out.
    async fn run(self, peer: &dyn Peer, submit: Submit) {
        let command = submit.command.clone();
        let request = peer.request(match &submit.caller {
            Caller::Client(Some(client)) => LeaderRequest::SubmitFor(Arc::clone(client), command),
            Caller::Client(None) | Caller::Server => LeaderRequest::Submit(command),
        });
        let reply = tokio::time::timeout(self.remaining(), request).await;
        let outcome = match reply.unwrap_or(Err(RequestError::TimedOut)) {
            Ok(LeaderReply::Committed(committed)) => {
                let applied = self.wait_until_applied(&submit.command, &committed);
                let _late = tokio::time::timeout(APPLY_TIMEOUT, applied).await;
                Ok(committed)
            }
            Ok(_) => Err(RequestError::TimedOutConnectionLost),
            Err(RequestError::NoLeader | RequestError::NotLeader) => {
                self.roles.wait_for_change(RETRY_DELAY.min(self.remaining())).await;
                return self.retry(submit);
            }
            Err(error) => Err(error),
        };
        submit.reply.send(outcome);
    }

    /// Waits until this member has applied the command, so that its client can read its own write here.
    /// Commands without a revision of their own are checked by their effect: a member that catches up gets
    /// the newest alarms and compact revision before the history that led to them.
    async fn wait_until_applied(&self, command: &Command, committed: &Committed) {
        self.shared.wait_for_revision(committed.revision).await;
        match command {
            Command::Alarm(AlarmAction::Activate(alarm)) => {
                self.shared.wait_until(|state| state.alarms().contains(alarm)).await;
            }
            Command::Alarm(AlarmAction::Deactivate(alarm)) => {
                self.shared.wait_until(|state| !state.alarms().contains(alarm)).await;
            }
            Command::Compact(revision) => {
                self.shared.wait_until(|state| state.compact_revision() >= *revision).await;
            }
            Command::Auth(_) => {
                let Reply::Auth(changes) = committed.reply else { return };
                self.shared.wait_until(|state| state.auth().changes >= changes).await;
            }
            _ => {}
        }
    }

    async fn wait_for_leader(self, submit: Submit) {
        self.roles.wait_for_leader_within(self.remaining()).await;
        self.retry(submit);
    }

    fn remaining(&self) -> Duration {
        self.roles.request_timeout().saturating_sub(self.since.elapsed())
    }

    fn retry(self, submit: Submit) {
        if self.remaining().is_zero() {
            return submit.reply.send(Err(no_leader_in_time(&submit.command)));
        }
        self.router.tell(Retry { submit, since: self.since });
    }
}

/// The error for a command that was never sent to a leader. etcd does not propose read-only transactions: it
/// asks for a read index first, and that has an error text of its own.
fn no_leader_in_time(command: &Command) -> RequestError {
    match command {
        Command::Txn(txn) if txn.is_read_only() => RequestError::TimedOut,
        _ => RequestError::NotProposed,
    }
}

/// The space quota (etcd's `--quota-backend-bytes`). The compactor measures the bytes in use regularly; in
/// between they are estimated. Free pages of the log do not count, because SQLite reuses them.
///
/// etcd checks the size of the file, which only `defrag` reduces, and leaves the alarm to an operator
/// (`api/v3rpc/quota.go`). Here the compactor clears an alarm that the quota raised as soon as there is space
/// again.
#[derive(Debug)]
pub(crate) struct Quota {
    /// Bytes; none for no limit.
    limit: Option<u64>,
    /// Bytes: the last measurement and the estimated cost of the writes since.
    in_use: AtomicU64,
    /// Whether the quota raised the alarm, and not an operator.
    exceeded: AtomicBool,
    alarm: AlarmMember,
}

impl Quota {
    /// The quota of a member, in bytes; none for no limit.
    pub(crate) fn new(limit: Option<u64>, in_use: u64, member_id: u64) -> Self {
        Self {
            limit,
            in_use: AtomicU64::new(in_use),
            exceeded: AtomicBool::new(false),
            alarm: AlarmMember { alarm: Alarm::NoSpace, member_id },
        }
    }

    pub(crate) fn limit(&self) -> Option<u64> {
        self.limit
    }

    /// The alarm that the quota raises and clears.
    pub(crate) fn alarm(&self) -> AlarmMember {
        self.alarm
    }

    /// Adds the estimated bytes of a write. Returns false, and adds nothing, if that would reach the limit.
    fn reserve(&self, bytes: u64) -> bool {
        let Some(limit) = self.limit else { return true };
        if self.in_use.load(Relaxed).saturating_add(bytes) >= limit {
            self.exceeded.store(true, Relaxed);
            return false;
        }
        self.in_use.fetch_add(bytes, Relaxed);
        true
    }

    /// Replaces the estimate by a measurement. Returns true if the quota raised the alarm and it may be
    /// cleared now.
    pub(crate) fn set_in_use(&self, in_use: u64) -> bool {
        self.in_use.store(in_use, Relaxed);
        self.may_clear(in_use) && self.exceeded.swap(false, Relaxed)
    }

    /// Whether the alarm may be cleared: below nine tenths of the limit, so that it does not change with
    /// every write.
    pub(crate) fn may_clear(&self, in_use: u64) -> bool {
        self.limit.is_none_or(|limit| in_use < limit - limit / 10)
    }
}

/// The role of a member.
#[derive(Clone)]
pub(crate) enum Role {
    /// There is no leader, or this member is becoming leader. Requests wait.
    NoLeader,
    /// This member is the leader and decides commands. Only this role has an allocator, so a member cannot
    /// decide commands in any other.
    Leader(LeaderRole),
    /// This member is the only one, and moves its log to one that members share. Requests wait, but there is a leader.
    MovingLog,
    /// Another member is the leader. Commands are forwarded to it.
    Follower {
        /// The ID of the leader.
        leader: u64,
        /// The connection to it.
        peer: Arc<dyn Peer>,
    },
}

impl Role {
    /// Whether both have the same leader, and if it is this member, in the same term.
    fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::NoLeader, Self::NoLeader) | (Self::MovingLog, Self::MovingLog) => true,
            (Self::Leader(left), Self::Leader(right)) => left.term == right.term,
            (Self::Follower { leader: left, .. }, Self::Follower { leader: right, .. }) => left == right,
            _ => false,
        }
    }

    /// Whether requests can be carried out.
    fn has_leader(&self) -> bool {
        !matches!(self, Self::NoLeader | Self::MovingLog)
    }
}

/// The role of the leader during one term.
#[derive(Clone)]
pub(crate) struct LeaderRole {
    pub(crate) term: Term,
    /// Decides commands.
    pub(crate) allocator: Mailbox<RevisionAllocator>,
}

/// How long to wait for a leader.
#[derive(Clone, Copy, Debug)]
pub struct LeaderTimeouts {
    /// For a request.
    pub request: Duration,
    /// For a stream that requires a leader: etcd ends it after three election timeouts. Reconnecting costs
    /// clients more than waiting, and most elections are shorter.
    pub leader: Duration,
}

impl LeaderTimeouts {
    /// etcd's: a request takes up to five seconds without the time for elections.
    #[must_use]
    pub fn new(election: Duration) -> Self {
        Self { request: Duration::from_secs(5) + 2 * election, leader: 3 * election }
    }
}

impl Default for LeaderTimeouts {
    fn default() -> Self {
        Self::new(Duration::from_secs(1))
    }
}

/// Reads the role of this member and waits for changes. Clones read the same role.
#[derive(Clone)]
pub(crate) struct Roles {
    role: watch::Receiver<Role>,
    timeouts: LeaderTimeouts,
}

impl Roles {
    pub(crate) fn new(role: watch::Receiver<Role>, timeouts: LeaderTimeouts) -> Self {
        Self { role, timeouts }
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.timeouts.request
    }

    /// The current role, which cannot change while it is borrowed.
    pub(crate) fn borrow(&self) -> watch::Ref<'_, Role> {
        self.role.borrow()
    }

    /// The current term if this member is the leader.
    pub(crate) fn leader_term(&self) -> Option<Term> {
        match &*self.borrow() {
            Role::Leader(leader) => Some(leader.term),
            _ => None,
        }
    }

    /// Waits for a leader; returns the role then.
    ///
    /// # Errors
    /// [`RequestError::TimedOut`] after the request timeout.
    pub(crate) async fn with_leader(&self) -> Result<Role, RequestError> {
        let mut role = self.role.clone();
        match timeout(self.timeouts.request, role.wait_for(Role::has_leader)).await {
            Ok(Ok(role)) => Ok(role.clone()),
            Ok(Err(_)) => Err(RequestError::Stopped),
            Err(_) => Err(RequestError::TimedOut),
        }
    }

    /// Waits for a leader; returns the term if it is this member.
    ///
    /// # Errors
    /// [`RequestError::NotLeader`] if another member is the leader or this one has stopped, so that the sender tries the
    /// next leader. [`RequestError::TimedOut`] after the request timeout.
    pub(crate) async fn require_leadership(&self) -> Result<Term, RequestError> {
        match self.with_leader().await {
            Ok(Role::Leader(leader)) => Ok(leader.term),
            Ok(_) | Err(RequestError::Stopped) => Err(RequestError::NotLeader),
            Err(error) => Err(error),
        }
    }

    /// Waits for a leader for at most `limit`. Returns at once if there is one.
    pub(crate) async fn wait_for_leader_within(&self, limit: Duration) {
        let mut role = self.role.clone();
        let found = async {
            let found = role.wait_for(Role::has_leader).await.map(drop);
            pending_if_closed(found).await;
        };
        let _timed_out = timeout(limit, found).await;
    }

    /// Waits for a change of the current role for at most `limit`.
    pub(crate) async fn wait_for_change(&self, limit: Duration) {
        let current = self.borrow().clone();
        let _timed_out = timeout(limit, self.changed_from(&current)).await;
    }

    /// Waits until the role differs from `known`.
    pub(crate) async fn changed_from(&self, known: &Role) {
        let mut role = self.role.clone();
        let changed = role.wait_for(|role| !role.is_same(known)).await.map(drop);
        pending_if_closed(changed).await;
    }

    /// Waits until there has been no leader for the timeout of streams.
    pub(crate) async fn leader_lost(&self) {
        let mut role = self.role.clone();
        loop {
            let lost = role.wait_for(|role| !role.has_leader()).await.map(drop);
            pending_if_closed(lost).await;
            let found = async { role.wait_for(Role::has_leader).await.map(drop) };
            match timeout(self.timeouts.leader, found).await {
                Ok(found) => pending_if_closed(found).await,
                Err(_) => return,
            }
        }
    }
}

/// Never returns if the role cannot change any more: a single member has a fixed role, and otherwise the
/// pipeline is stopping and ends the waiting task. Returning would make callers that wait in a loop spin.
async fn pending_if_closed(waited: Result<(), RecvError>) {
    if waited.is_err() {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use journal::MemoryJournal;
    use model::{Effect, Reply, Revision, State};
    use tokio::sync::oneshot;
    use tokio::task::{LocalSet, yield_now};

    use super::*;
    use crate::peers::testing::{FakePeer, FakePeerInbox};
    use crate::testing;

    /// The router of a member that follows a fake leader.
    fn follower(shared: &Arc<SharedState>) -> (Mailbox<Router>, FakePeerInbox) {
        let (peer, leader) = FakePeer::new();
        let role = Role::Follower { leader: 2, peer };
        let timeouts = LeaderTimeouts { request: Duration::from_secs(5), leader: Duration::from_secs(5) };
        let meter = Meter::new("router");
        let router = Router::new(
            Arc::new(Quota::new(None, 0, 1)),
            Arc::clone(shared),
            Roles::new(watch::channel(role).1, timeouts),
            LeaseClock::fresh(),
            Arc::clone(&meter),
        );
        (Mailbox::new(router.start(), meter), leader)
    }

    /// A member that catches up applies the compaction first and the history before it later.
    #[tokio::test]
    async fn replies_to_a_forwarded_compaction_after_applying_the_history_before_it() {
        let test = async {
            let shared = SharedState::new(State::default(), MemoryJournal::new().reader());
            let (router, mut leader) = follower(&shared);
            let (reply, mut replied) = oneshot::channel();
            router.tell(Submit {
                command: Command::Compact(Revision(2)),
                caller: Caller::Server,
                reply: ReplyHandle::new(RequestLimit::new(1, 1).admit_own(), reply),
                term: None,
            });
            let (_, leader_reply) = leader.requests.recv().await.expect("a forwarded command");
            let committed = Committed { revision: Revision(3), reply: Reply::Done };
            let _gone = leader_reply.send(Ok(LeaderReply::Committed(committed.clone())));
            let put = |number| Effect::Key(testing::put(number, "value"));
            for effect in [Effect::Compacted(Revision(2)), put(1)] {
                shared.write(|state| drop(state.apply(&effect)));
                for _ in 0..100 {
                    yield_now().await;
                }
                assert!(replied.try_recv().is_err(), "after {effect:?}");
            }
            shared.write(|state| drop(state.apply(&put(2))));
            assert_eq!(replied.await, Ok(Ok(committed)));
        };
        LocalSet::new().run_until(test).await;
    }

    #[test]
    fn the_quota_clears_only_its_own_alarm_and_only_with_a_margin() {
        let quota = Quota::new(Some(1000), 0, 7);
        assert!(!quota.set_in_use(0), "an operator raised the alarm");
        assert!(quota.reserve(900));
        assert!(!quota.reserve(100), "etcd rejects at the quota, not beyond it");
        assert!(!quota.set_in_use(950));
        assert!(quota.set_in_use(100));
        assert!(!quota.set_in_use(100));
    }

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn follower_role() -> Role {
        Role::Follower { leader: 2, peer: FakePeer::new().0 }
    }

    fn without_leader() -> (watch::Sender<Role>, Roles) {
        let (role, receiver) = watch::channel(Role::NoLeader);
        let timeouts = LeaderTimeouts { request: TIMEOUT, leader: TIMEOUT };
        (role, Roles::new(receiver, timeouts))
    }

    #[tokio::test(start_paused = true)]
    async fn returns_at_once_if_there_is_a_leader() {
        let (role, roles) = without_leader();
        role.send_replace(follower_role());
        let started = Instant::now();
        roles.wait_for_leader_within(TIMEOUT).await;
        assert!(roles.with_leader().await.is_ok());
        assert_eq!(started.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_the_request_timeout_without_a_leader() {
        let (role, roles) = without_leader();
        let started = Instant::now();
        roles.wait_for_leader_within(TIMEOUT).await;
        assert_eq!(started.elapsed(), TIMEOUT);
        let outcome = roles.with_leader().await;
        assert_eq!(outcome.err(), Some(RequestError::TimedOut));
        assert_eq!(started.elapsed(), TIMEOUT * 2);
        drop(role);
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_spin_after_the_pipeline_has_stopped() {
        let (role, roles) = without_leader();
        drop(role);
        let started = Instant::now();
        roles.wait_for_leader_within(TIMEOUT).await;
        roles.wait_for_change(TIMEOUT).await;
        assert_eq!(started.elapsed(), TIMEOUT * 2);
        assert_eq!(roles.with_leader().await.err(), Some(RequestError::Stopped));
        let lost = timeout(TIMEOUT * 2, roles.leader_lost()).await;
        assert!(lost.is_err(), "the role does not change any more");
    }

    #[tokio::test(start_paused = true)]
    async fn the_leader_is_lost_after_the_timeout_of_streams() {
        let (role, roles) = without_leader();
        let changes = async {
            for _ in 0..3 {
                tokio::time::sleep(TIMEOUT / 2).await;
                role.send_replace(follower_role());
                tokio::time::sleep(TIMEOUT / 2).await;
                role.send_replace(Role::NoLeader);
            }
            std::future::pending::<()>().await;
        };
        let started = Instant::now();
        tokio::select! {
            () = roles.leader_lost() => {}
            () = changes => {}
        }
        assert_eq!(started.elapsed(), TIMEOUT * 3 + TIMEOUT);
    }
}
