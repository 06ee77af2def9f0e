//! Lists and changes the members, with the rules and errors of etcd's Cluster service.
//!
//! `api/grpc/cluster.rs` calls it for `etcdctl member`. Dqlite stores only ID, address and role of a member.
//! Names and client URLs come from `monitor.rs`.
//!
//! | etcdctl | Here |
//! | --- | --- |
//! | `member add` | the member is listed, and the leader gives it a vote when it has started |
//! | `member add --learner` | the member replicates the data when it has started |
//! | `member promote` | the member gets a vote as soon as it has caught up |
//! | `member update` | the others use the new address for their next connections to the member |
//!
//! With `--voters`, the leader gives votes only to that many members, and takes them back. Here, the others then
//! count as learners.

use std::sync::Arc;
use std::time::Duration;

use actors::{Peer as _, RequestError};
use dqlite::membership::{ChangeError, Membership, Status};
use dqlite::node::{generate_id, generate_learner_id, was_added_as_learner};
use dqlite::wire::{Member, Role, Server};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::members::MemberDirectory;
use super::monitor::MemberMonitor;
use super::reconfiguration::{
    Danger, HEALTH_INTERVAL, VotingMember, check_addition, check_promotion, check_removal,
};
use crate::config::ClusterConfig;
use crate::observability::metrics::PeerReport;

/// Limit for a change: etcd's request timeout. Five seconds and two election timeouts of one second.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(7);
/// Limit for a learner to catch up during its promotion. Dqlite would wait longer, but clients expect a
/// result before their own deadline.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit for a change to reach this member's own list. It contains several polls of the list.
const VISIBLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the own list is checked for the change.
const VISIBLE_INTERVAL: Duration = Duration::from_millis(10);
/// Limit for a removed member to exit. It asks the leader for the members every second.
const EXIT_TIMEOUT: Duration = Duration::from_millis(1200);

/// An entry of the member list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedMember {
    /// The member ID.
    pub(crate) id: u64,
    /// The address for other members.
    pub(crate) address: String,
    /// Whether it votes now. A new member has no vote before it has started.
    pub(crate) votes: bool,
    /// Whether it is a learner, which gets a vote only by a promotion.
    pub(crate) is_learner: bool,
    /// The name; empty if the member never started.
    pub(crate) name: String,
    /// The URLs for clients; empty if the member never started.
    pub(crate) client_urls: Vec<String>,
}

/// The reason why the members were not changed. The texts are etcd's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MembershipError {
    /// The member does not exist.
    #[error("etcdserver: member not found")]
    NotFound,
    /// Another member has the address.
    #[error("etcdserver: Peer URLs already exists")]
    AddressTaken,
    /// `--max-learners` is reached.
    #[error("etcdserver: too many learner members in cluster")]
    TooManyLearners,
    /// The member is already a voter.
    #[error("etcdserver: can only promote a learner member")]
    NotLearner,
    /// The learner has not caught up.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    NotInSync,
    /// Too few members would remain that have started, or none that votes.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    TooFewStarted,
    /// There is no leader, or it has no majority.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl From<ChangeError> for MembershipError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::NotAMember(_) => Self::NotFound,
            ChangeError::OnlyVoter(_) => Self::TooFewStarted,
            ChangeError::Timeout { .. } => RequestError::TimedOut.into(),
            ChangeError::Rejected(reason) => {
                tracing::warn!(%reason, "the leader rejected a membership change");
                RequestError::UnhealthyCluster.into()
            }
        }
    }
}

impl From<Danger> for MembershipError {
    fn from(danger: Danger) -> Self {
        match danger {
            Danger::TooFewStarted => Self::TooFewStarted,
            Danger::Unhealthy => RequestError::UnhealthyCluster.into(),
        }
    }
}

/// Lists and changes the members. Clones share the connections.
#[derive(Clone)]
pub(crate) struct MembershipAdmin {
    /// Asks the leader to change the members.
    membership: Arc<Membership>,
    /// The list of this member, and the connections to the others.
    directory: Arc<MemberDirectory>,
    /// The names and URLs of the other members, and whether they respond.
    monitor: Arc<MemberMonitor>,
    /// The value of `--max-learners`.
    max_learners: usize,
    /// The value of `--strict-reconfig-check`.
    is_strict: bool,
    /// Whether `--voters` is set.
    has_voter_limit: bool,
    /// Whether connections between members use TLS.
    has_tls: bool,
    /// Locked during a change, because the check before the next one must include it.
    changing: Arc<Mutex<()>>,
}

impl MembershipAdmin {
    pub(super) fn new(
        membership: Arc<Membership>,
        directory: Arc<MemberDirectory>,
        monitor: Arc<MemberMonitor>,
        config: &ClusterConfig,
    ) -> Self {
        Self {
            membership,
            directory,
            monitor,
            max_learners: config.max_learners,
            is_strict: config.strict_reconfig_check,
            has_voter_limit: config.voters.is_some(),
            has_tls: config.tls.is_some(),
            changing: Arc::default(),
        }
    }

    /// All members by ascending ID, as in etcd. The leader's list if `linearizable`, else this member's.
    ///
    /// # Errors
    /// If there is no leader to ask.
    pub(crate) async fn list(&self, linearizable: bool) -> Result<Vec<ListedMember>, RequestError> {
        let mut members = if linearizable {
            self.membership.members(CHANGE_TIMEOUT).await.map_err(|_| RequestError::TimedOut)?
        } else {
            self.directory.all()
        };
        // Scripts compare the lists of several members.
        members.sort_unstable_by_key(|member| member.id);
        self.monitor.refresh(&members).await;
        let listed = members.into_iter().map(|member| {
            let attributes = self.monitor.attributes(member.id).unwrap_or_default();
            let votes = member.role == Role::Voter;
            ListedMember {
                id: member.id,
                address: member.address,
                votes,
                is_learner: !votes && self.counts_as_learner(member.id),
                name: attributes.name,
                client_urls: attributes.client_urls,
            }
        });
        Ok(listed.collect())
    }

    /// Whether connections between members use TLS.
    pub(crate) fn has_tls(&self) -> bool {
        self.has_tls
    }

    /// The requests of this member to the others.
    pub(crate) fn peers(&self) -> Vec<PeerReport> {
        self.monitor.peers()
    }

    /// Whether a member without a vote is a learner.
    fn counts_as_learner(&self, id: u64) -> bool {
        self.has_voter_limit || was_added_as_learner(id)
    }

    /// Whether this member is a learner, according to its own node: see [`Membership::is_voter`].
    pub(crate) async fn is_learner(&self) -> bool {
        self.counts_as_learner(self.membership.server().id) && !self.is_voter().await
    }

    /// Whether this member votes now.
    pub(crate) async fn is_voter(&self) -> bool {
        self.membership.is_voter().await
    }

    /// Whether this member keeps no replica. The status alone shows a promotion late.
    pub(crate) async fn is_spare(&self) -> bool {
        !self.is_voter().await && *self.membership.status().borrow() == Status::Member(Role::Spare)
    }

    /// Adds a member at an address and returns its ID.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub(crate) async fn add(&self, address: &str, as_learner: bool) -> Result<u64, MembershipError> {
        let _changing = self.changing.lock().await;
        let members = self.list(true).await;
        let members =
            members.map_err(|error| without_leader(error.into(), RequestError::UnhealthyCluster))?;
        self.check(&members, |voters| check_addition(voters, as_learner))?;
        if members.iter().any(|member| member.address == address) {
            return Err(MembershipError::AddressTaken);
        }
        // Members that the automatic roles keep without a vote wait for no promotion.
        let learners = members.iter().filter(|member| !member.votes && was_added_as_learner(member.id));
        if as_learner && learners.count() >= self.max_learners {
            return Err(MembershipError::TooManyLearners);
        }
        // The leader stores the ID with the address. The new member finds it there when it joins.
        let id = if as_learner { generate_learner_id(address) } else { generate_id(address) };
        let id = id.map_err(|error| RequestError::Unreadable(error.to_string()))?;
        self.membership.add(&Server { id, address: address.to_owned() }, CHANGE_TIMEOUT).await?;
        self.until_visible(|members| members.iter().any(|member| member.id == id)).await;
        Ok(id)
    }

    /// Checks a change of the members, unless `--strict-reconfig-check` is off.
    fn check(
        &self,
        members: &[ListedMember],
        rule: impl FnOnce(&[VotingMember]) -> Result<(), Danger>,
    ) -> Result<(), MembershipError> {
        if !self.is_strict {
            return Ok(());
        }
        let own_id = self.membership.server().id;
        let voters = members.iter().filter(|member| !member.is_learner).map(|member| VotingMember {
            id: member.id,
            is_started: !member.name.is_empty(),
            connected_for: match member.id {
                id if id == own_id => Some(HEALTH_INTERVAL),
                id => self.monitor.connected_for(id),
            },
        });
        let voters: Vec<_> = voters.collect();
        rule(&voters).inspect_err(|danger| {
            tracing::warn!(?danger, ?voters, "rejecting a change of the members that endangers the majority");
        })?;
        Ok(())
    }

    /// Waits until this member's own list shows a change. As in etcd, a client that changes the members then sees
    /// the change on the same endpoint. Without it in time the change is still valid.
    async fn until_visible(&self, is_visible: impl Fn(&[Member]) -> bool) {
        let visible = async {
            while !is_visible(&self.directory.all()) {
                sleep(VISIBLE_INTERVAL).await;
            }
        };
        let _in_time = timeout(VISIBLE_TIMEOUT, visible).await;
    }

    /// Removes a member.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub(crate) async fn remove(&self, id: u64) -> Result<(), MembershipError> {
        let _changing = self.changing.lock().await;
        let members = self.list(true).await?;
        let member = members.iter().find(|member| member.id == id);
        if !member.is_some_and(|member| member.is_learner) {
            self.check(&members, |voters| check_removal(voters, id))?;
        }
        // Dqlite reports an unknown ID in another way for each change.
        let member = member.ok_or(MembershipError::NotFound)?;
        let peer = (id != self.membership.server().id).then(|| self.directory.connect(id, &member.address));
        self.membership.remove(id, CHANGE_TIMEOUT).await?;
        // A removed member receives no changes any more.
        if let Some(peer) = peer {
            self.until_visible(|members| members.iter().all(|member| member.id != id)).await;
            // Only the leader can tell the member of its removal, and the client may stop the leader next.
            let exited = async {
                while peer.describe().await.is_ok() {
                    sleep(VISIBLE_INTERVAL).await;
                }
            };
            let _in_time = timeout(EXIT_TIMEOUT, exited).await;
        }
        Ok(())
    }

    /// Changes the address of a member, which should then be started there.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub(crate) async fn update(&self, id: u64, address: &str) -> Result<(), MembershipError> {
        let _changing = self.changing.lock().await;
        let members = self.list(true).await?;
        if !members.iter().any(|member| member.id == id) {
            return Err(MembershipError::NotFound);
        }
        match members.iter().find(|member| member.address == address) {
            Some(member) if member.id == id => return Ok(()),
            Some(_) => return Err(MembershipError::AddressTaken),
            None => {}
        }
        self.membership.add(&Server { id, address: address.to_owned() }, CHANGE_TIMEOUT).await?;
        self.until_visible(|members| members.iter().any(|member| member.address == address)).await;
        Ok(())
    }

    /// Makes a learner a voter.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub(crate) async fn promote(&self, id: u64) -> Result<(), MembershipError> {
        let _changing = self.changing.lock().await;
        let members = self.list(true).await;
        let members = members.map_err(|error| without_leader(error.into(), RequestError::NoLeader))?;
        let member = members.iter().find(|member| member.id == id).ok_or(MembershipError::NotFound)?;
        self.check(&members, check_promotion)?;
        if !member.is_learner {
            return Err(MembershipError::NotLearner);
        }
        // Dqlite waits until the new voter has caught up. etcd instead rejects learners that lag behind, with this
        // error.
        match self.membership.assign(id, Role::Voter, PROMOTION_TIMEOUT).await {
            Err(ChangeError::Rejected(_) | ChangeError::Timeout { .. }) => {
                return Err(MembershipError::NotInSync);
            }
            result => result?,
        }
        let is_voter = |member: &Member| member.id == id && member.role == Role::Voter;
        self.until_visible(|members| members.iter().any(is_voter)).await;
        Ok(())
    }

    /// Transfers the leadership from this member to a voter.
    ///
    /// # Errors
    /// See [`MembershipError`]. As in etcd, only the leader accepts the request, so `etcdctl move-leader`
    /// looks for it first.
    pub(crate) async fn transfer(&self, to: u64) -> Result<(), MembershipError> {
        if !self.membership.is_leader() {
            return Err(RequestError::NotLeader.into());
        }
        if to == self.membership.server().id {
            return Ok(());
        }
        // This member's own list may lack a member that has just got its vote.
        let members = self.list(true).await?;
        if !members.iter().any(|member| member.id == to && member.votes) {
            return Err(RequestError::BadTransferee.into());
        }
        Ok(self.membership.transfer(to, CHANGE_TIMEOUT).await?)
    }
}

/// Replaces the timeout of the member list by the error that etcd returns without a leader.
fn without_leader(error: MembershipError, expected: RequestError) -> MembershipError {
    match error {
        MembershipError::Request(RequestError::TimedOut) => expected.into(),
        other => other,
    }
}
