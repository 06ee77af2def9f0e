//! A remote member as the pipeline sees it: the client side of the peer protocol.
//!
//! The pipeline calls it from the threads of its actors, which may end before the connections. So each method
//! starts its work on the runtime of the connections, and returns a future or a receiver for the result.

use std::sync::Arc;
use std::time::Duration;

use actors::{
    LeaderRequest, LeaderResult, MemberDescription, Peer, PeerError, PeerFuture, Prepare, PrepareReply,
    Progress, ReplicationReceiver, ReplicationSender, SnapshotReceiver, SnapshotSender, Term,
};
use model::Revision;
use proto::peer as pb;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::WatchStream;
use tonic::Streaming;

use super::connection::{Connector, PeerConnection, PeerTimeouts};
use super::errors::from_status;
use super::forwarder::Forwarder;
use super::handshake::Handshake;
use super::replication::{description_from_wire, progress_to_wire, replication_from_wire};

/// Limit for received replication messages that the follower has not processed yet, bytes. Beyond it,
/// HTTP/2's flow control stops the leader, which then treats this member as a slow follower.
const REPLICATION_BYTES: usize = 8 << 20;
/// Limit for unary requests in flight. A leader that confirms reads does not wait for slow members once a majority
/// has responded, and soon sends the next request: those must not pile up.
const UNARY_REQUESTS_MAX: usize = 64;
/// Minimal interval between two acknowledgements to the leader. Nothing waits for them, and each costs both
/// members about as much as a batch. They only tell the leader how far the followers are.
const ACKNOWLEDGEMENT_INTERVAL: Duration = Duration::from_millis(20);
/// Limit for a hash, for which the member reads its whole log.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);

/// A member that is reached over gRPC.
///
/// All requests but snapshots share one connection. Requests in flight on a connection that breaks fail, and are
/// never sent again.
///
/// Connections live on the runtime on which this was created, because they outlive the threads of the actors that
/// use them.
pub struct RemotePeer {
    /// Runs the tasks of this peer.
    runtime: Handle,
    /// Opened with the first request.
    connection: Arc<PeerConnection>,
    /// Sends the requests to the leader.
    forwarder: Forwarder,
    /// One permit for each unary request in flight.
    unary_requests: Arc<Semaphore>,
    /// Reported to the peer with each [`describe`](Peer::describe).
    stored_entry: StoredEntry,
}

/// Returns the index of the last committed entry of the Raft log that the disk of this member has; zero if it is unknown.
pub type StoredEntry = Arc<dyn Fn() -> u64 + Send + Sync>;

impl RemotePeer {
    /// The member to which the connector connects.
    ///
    /// # Panics
    /// Outside a runtime.
    #[must_use]
    pub fn new(connector: Connector, handshake: Handshake, timeouts: PeerTimeouts) -> Self {
        let connection = Arc::new(PeerConnection::new(connector, handshake, timeouts));
        Self {
            runtime: Handle::current(),
            forwarder: Forwarder::start(Arc::clone(&connection)),
            connection,
            unary_requests: Arc::new(Semaphore::new(UNARY_REQUESTS_MAX)),
            stored_entry: Arc::new(|| 0),
        }
    }

    /// Reports how much of the Raft log the disk of this member has.
    #[must_use]
    pub fn reporting(self, stored_entry: StoredEntry) -> Self {
        Self { stored_entry, ..self }
    }

    /// The last entry that this member has reported to the peer, possibly before a restart. The peer forgets it when it
    /// restarts itself.
    pub async fn reported_entry(&self) -> Result<u64, PeerError> {
        self.request_description().await.map(|response| response.stored_entry_of_sender)
    }

    /// The hash of the peer's copy of the log up to a revision.
    pub async fn hash(&self, revision: Revision) -> Result<pb::HashResponse, PeerError> {
        let mut client = self.connection.client().await?;
        let handshake = Some(self.connection.handshake.to_message());
        let pending = client.hash(pb::HashRequest { handshake, revision: revision.0 });
        let response = tokio::time::timeout(HASH_TIMEOUT, pending).await;
        let response = response.map_err(|_| PeerError::Lost("the request timed out".into()))?;
        Ok(response.map_err(|status| from_status(&status))?.into_inner())
    }

    fn request_description(&self) -> PeerFuture<Result<pb::DescribeResponse, PeerError>> {
        let (connection, stored_entry) = (Arc::clone(&self.connection), (self.stored_entry)());
        self.unary(async move {
            let mut client = connection.client().await?;
            let handshake = Some(connection.handshake.to_message());
            connection.response(client.describe(pb::DescribeRequest { handshake, stored_entry })).await
        })
    }

    /// Sends a unary request at once. It runs to its end even if the caller goes away: the member would take many
    /// cancelled HTTP/2 streams for an attack.
    fn unary<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, PeerError>> + Send + 'static,
    ) -> PeerFuture<Result<T, PeerError>> {
        let Ok(permit) = Arc::clone(&self.unary_requests).try_acquire_owned() else {
            let too_many = PeerError::NotReady("too many unanswered requests".into());
            return Box::pin(std::future::ready(Err(too_many)));
        };
        let task = self.runtime.spawn(async move {
            let response = request.await;
            drop(permit);
            response
        });
        Box::pin(async move {
            let stopped = |_| PeerError::Lost("this member is stopping".into());
            task.await.map_err(stopped)?
        })
    }

    /// The requests to the leader in flight.
    #[cfg(test)]
    pub fn report(&self) -> actors::RequestLimitReport {
        self.forwarder.report()
    }
}

impl Peer for RemotePeer {
    fn request(&self, request: LeaderRequest) -> PeerFuture<LeaderResult> {
        self.forwarder.request(request)
    }

    fn follow(&self, follower: u64, from: Progress) -> ReplicationReceiver {
        // The task ends when the receiver is dropped, which happens when this member follows another leader.
        let (sender, receiver) = ReplicationReceiver::channel(from, REPLICATION_BYTES);
        let connection = Arc::clone(&self.connection);
        self.runtime.spawn(async move {
            let reason = tokio::select! {
                reason = replicate(&connection, follower, &sender) => reason,
                () = sender.closed() => return,
            };
            sender.end(reason);
        });
        receiver
    }

    fn prepare(&self, prepare: Prepare) -> PeerFuture<Result<PrepareReply, PeerError>> {
        let connection = Arc::clone(&self.connection);
        self.unary(async move {
            let mut client = connection.client().await?;
            let request = pb::PrepareRequest {
                handshake: Some(connection.handshake.to_message()),
                term: prepare.term.0,
                leader_member_id: prepare.leader,
                confirm: prepare.confirm,
            };
            let response = connection.response(client.prepare(request)).await?;
            let highest = Term(response.highest_term);
            Ok(if response.granted { PrepareReply::Granted } else { PrepareReply::Rejected { highest } })
        })
    }

    fn snapshot(&self) -> SnapshotReceiver {
        let (sender, receiver) = SnapshotReceiver::channel();
        let connection = Arc::clone(&self.connection);
        self.runtime.spawn(async move {
            let loaded = tokio::select! {
                loaded = load_snapshot(&connection, &sender) => loaded,
                () = sender.closed() => return,
            };
            match loaded {
                Ok(()) => sender.finish().await,
                // The receiver discards the part that it has, and may ask for a new snapshot.
                Err(reason) => sender.fail(reason).await,
            }
        });
        receiver
    }

    fn describe(&self) -> PeerFuture<Result<MemberDescription, PeerError>> {
        let response = self.request_description();
        Box::pin(async move { Ok(description_from_wire(response.await?)?) })
    }
}

/// Passes on what the leader replicates, and returns why the stream ended.
async fn replicate(connection: &PeerConnection, follower: u64, sender: &ReplicationSender) -> PeerError {
    let mut responses = match open_replication(connection, follower, sender).await {
        Ok(responses) => responses,
        Err(error) => return error,
    };
    let mut unfinished = Vec::new();
    loop {
        let response = match responses.message().await {
            Ok(Some(response)) => response,
            Ok(None) => return PeerError::Lost("the member ended the stream".into()),
            Err(status) => return from_status(&status),
        };
        for message in response.messages {
            match replication_from_wire(message, &mut unfinished) {
                // This only fails after the receiver was dropped, which ends the task.
                Ok(Some(message)) => drop(sender.send(message).await),
                Ok(None) => tokio::task::yield_now().await,
                Err(error) => return error.into(),
            }
        }
    }
}

/// The first request contains the handshake and the follower's progress, each later one an acknowledgement.
async fn open_replication(
    connection: &PeerConnection,
    follower: u64,
    sender: &ReplicationSender,
) -> Result<Streaming<pb::FollowResponse>, PeerError> {
    let mut client = connection.client().await?;
    let mut handshake = Some(pb::Handshake { from_member_id: follower, ..connection.handshake.to_message() });
    // Only the newest progress matters, so a watch channel is enough, and a slow leader causes no queue.
    let acknowledgements = WatchStream::new(sender.acknowledgements()).throttle(ACKNOWLEDGEMENT_INTERVAL);
    let requests = acknowledgements.map(move |progress| pb::FollowRequest {
        handshake: handshake.take(),
        progress: Some(progress_to_wire(progress)),
    });
    connection.response(client.follow(requests)).await
}

/// Loads a snapshot over a connection of its own, so that small urgent messages do not wait behind it.
async fn load_snapshot(connection: &PeerConnection, sender: &SnapshotSender) -> Result<(), PeerError> {
    let mut client = connection.separate_client().await?;
    let handshake = Some(connection.handshake.to_message());
    let mut chunks = connection.response(client.snapshot(pb::SnapshotRequest { handshake })).await?;
    while let Some(chunk) = chunks.message().await.map_err(|status| from_status(&status))? {
        if !chunk.data.is_empty() && !sender.send(chunk.data).await {
            break;
        }
        // The end of the stream alone does not prove that the snapshot is complete.
        if chunk.last {
            return Ok(());
        }
    }
    Err(PeerError::Lost("the snapshot ended early".into()))
}
