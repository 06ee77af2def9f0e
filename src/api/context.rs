//! The state that all request handlers share.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use actors::Store;
use http::HeaderMap;
use model::Revision;
use proto::etcdserverpb::ResponseHeader;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;

use super::authentication::Authenticator;
#[cfg(feature = "dqlite")]
use crate::cluster::Members;
use crate::config::PeerUrls;
use crate::observability::metrics::{MemberReport, PeerReport};
use crate::response_memory::ResponseMemory;

/// This server as a member list shows it. A cluster reads the names and URLs of the other members from their
/// descriptions, see `cluster/membership.rs`.
pub(crate) struct MemberInfo {
    /// The name (`--name`).
    pub(crate) name: String,
    /// The URLs for other members, as long as there are none.
    pub(crate) peer_urls: PeerUrls,
    /// The URLs for clients (`--advertise-client-urls`).
    pub(crate) client_urls: Vec<String>,
}

/// Limits that are checked before a request reaches the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestLimits {
    /// The largest write request, bytes (`--max-request-bytes`).
    pub(crate) max_request_bytes: usize,
    /// The most operations of a transaction (`--max-txn-ops`).
    pub(crate) max_txn_ops: usize,
    /// The space quota that `Status` reports, bytes (`--quota-backend-bytes`); none without a quota.
    pub(crate) quota_bytes: Option<u64>,
}

impl RequestLimits {
    /// Bytes that etcd permits a gRPC message beyond the size of a request. It is `grpcOverheadBytes` in
    /// `config/config.go`. So a request that is slightly too large gets the error of etcd, and not that of
    /// the gRPC library.
    const MESSAGE_OVERHEAD: usize = 512 * 1024;

    /// The largest message that the server reads, and the size from which it splits a watch response, bytes.
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.max_request_bytes.saturating_add(Self::MESSAGE_OVERHEAD)
    }

    /// The most conditions and operations of a transaction with all nested ones, and the most elements in the lists of a JSON
    /// request. etcd's rule for nested transactions permits any total; its default permits 25,000 in two levels.
    pub(crate) fn max_elements(&self) -> usize {
        self.max_txn_ops.saturating_mul(10).max(32_768)
    }
}

/// The metadata by which a client requires a leader (`clientv3.WithRequireLeader`). kube-apiserver sets it
/// for watches: on a member that is cut off from the others, a watch would stay silent forever.
pub(super) const HAS_LEADER: &str = "hasleader";

/// Whether the client requires a leader. Any value but `true` means no.
pub(super) fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get(HAS_LEADER).is_some_and(|value| value == "true")
}

/// See [`Context::on_leader_lost`].
pub(super) type LeaderLost = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The state that all request handlers share.
pub(crate) struct Context {
    /// The pipeline: reads, writes, watches and leases.
    pub(crate) store: Store,
    /// The names and URLs from the flags.
    pub(crate) member: MemberInfo,
    /// The pages show the free space on its disk.
    pub(crate) data_dir: PathBuf,
    /// Checked here, because the pipeline does not know the encoded size of a request.
    pub(crate) limits: RequestLimits,
    /// Finds the users of clients.
    pub(crate) authenticator: Authenticator,
    /// The responses that clients have not read yet.
    pub(crate) responses: Arc<ResponseMemory>,
    /// Cancelled when the server stops: ends every stream and every wait for a lock.
    pub(crate) shutdown: CancellationToken,
    /// Whether the disk of this member was rolled back before its start.
    pub(crate) disk_rolled_back: bool,
    /// The members and their changes.
    #[cfg(feature = "dqlite")]
    pub(crate) members: Members,
}

impl Context {
    /// Whether this member has given up its vote because of its disk, and has no new one yet. That does not make it a learner.
    pub(super) async fn awaits_vote_after_rollback(&self) -> bool {
        #[cfg(feature = "dqlite")]
        if let Some(cluster) = self.members.get() {
            return self.disk_rolled_back && !cluster.is_voter().await;
        }
        false
    }

    /// Whether this member is a learner. A server on SQLite is always a voter. Takes up to half a second if
    /// the Dqlite node does not respond.
    pub(crate) async fn is_learner(&self) -> bool {
        #[cfg(feature = "dqlite")]
        if let Some(cluster) = self.members.get() {
            return cluster.is_learner().await;
        }
        false
    }

    /// What this member knows about its cluster, for the metrics.
    pub(super) async fn member_report(&self) -> MemberReport {
        MemberReport {
            is_learner: self.is_learner().await,
            disk_rolled_back: self.disk_rolled_back,
            peers: self.peers(),
        }
    }

    /// The requests of this member to the others. A server on SQLite has no peers.
    pub(super) fn peers(&self) -> Vec<PeerReport> {
        #[cfg(feature = "dqlite")]
        if let Some(cluster) = self.members.get() {
            return cluster.peers();
        }
        Vec::new()
    }

    /// Waits until the leader is lost that the client of a stream [requires](requires_leader). Never completes for
    /// other clients.
    ///
    /// etcd ends such streams after three election timeouts without a leader, because all clients that reconnect
    /// cost more than a short wait. New calls fail at once.
    pub(super) fn on_leader_lost(&self, metadata: &MetadataMap) -> LeaderLost {
        if !requires_leader(metadata.as_ref()) {
            return Box::pin(std::future::pending());
        }
        let store = self.store.clone();
        Box::pin(async move { store.leader_lost().await })
    }

    /// The ID of this member.
    pub(super) fn member_id(&self) -> u64 {
        self.store.identity().member_id
    }

    /// The term of the current leader. A server on SQLite stays in its first term. It grows with each change
    /// of the leader.
    pub(super) fn raft_term(&self) -> u64 {
        self.store.term().0.unsigned_abs()
    }

    /// The header of a response at a revision. Clients resume watches and repeat reads at this revision, so
    /// it must be one that the response includes.
    #[expect(clippy::unnecessary_wraps, reason = "messages hold their header as an option")]
    pub(super) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        let identity = self.store.identity();
        Some(ResponseHeader {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            revision: revision.0,
            raft_term: self.raft_term(),
        })
    }

    /// The header of a response at the newest revision.
    pub(super) fn header_now(&self) -> Option<ResponseHeader> {
        self.header(self.store.revision())
    }

    /// The header of a response that has no revision in etcd, such as those about members.
    pub(super) fn header_without_revision(&self) -> Option<ResponseHeader> {
        self.header(Revision(0))
    }
}
