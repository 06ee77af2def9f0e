//! The server side of the peer protocol: lets peers use the pipeline of this member.
//!
//! It adds no logic: the same trait (`Peer` in `actors/src/peers/members.rs`) connects pipelines directly in
//! tests. Each stream is a [`StreamingCall`], which takes work from the pipeline only while the peer reads.

use std::collections::HashMap;
use std::sync::Arc;

use actors::{
    INLINE_KEYS_MAX, LeaderReply, LeaderResult, MemberDescription, Peer, PeerError, PeerFuture, Prepare,
    PrepareReply, ReplicationMessage, ReplicationReceiver, RequestError, SnapshotReceiver, Store, Term,
};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use journal::Identity;
use model::{Revision, Value};
use parking_lot::Mutex;
use prost::Message as _;
use proto::peer as pb;
use proto::peer::peer_server::{self, PeerServer};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tower::ServiceExt as _;

use super::connection::{
    CALLS_MAX, CONNECTION_WINDOW, MESSAGE_BYTES_MAX, PACK_BYTES, PACK_OVERHEAD, PeerStream, PeerTimeouts,
    STREAM_WINDOW,
};
use super::errors::to_status;
use super::handshake::{AllowedSenders, PROTOCOL, accept};
use super::replication::{description_to_wire, progress_from_wire, replication_to_wire};
use super::requests::{request_from_wire, result_to_wire};
use crate::request_body::RequestBody;
use crate::streaming::{ResponseStream, Shutdown, StreamingCall, on_shutdown};

/// HTTP/2 streams that a peer may have open: a few long ones, and unary requests.
const STREAMS_MAX: u32 = 256;
/// Streams that a peer may reset before the server accepts them. The limit of the HTTP/2 library protects public
/// servers from floods of resets; a peer that stops legitimately resets all its streams at once.
const PENDING_RESETS: usize = 2048;
/// Peers whose last entry a member remembers. Without a limit, a peer that changes its member ID could fill the memory.
pub(super) const REPORTS_MAX: usize = 1000;

/// Serves the peers of a member. Clones share the member.
#[derive(Clone)]
pub struct PeerService {
    /// The pipeline of this member.
    member: Arc<dyn Peer>,
    /// The IDs that handshakes must contain.
    identity: Identity,
    /// The same as on the client side, so both notice a broken connection at the same time.
    timeouts: PeerTimeouts,
    /// Cancelled when the member stops.
    shutdown: CancellationToken,
    /// By member ID, the last entry of the Raft log that the disk of a peer had.
    stored_entries: Arc<Mutex<HashMap<u64, u64>>>,
    /// Computes hashes, which no pipeline asks for.
    store: Option<Store>,
}

impl PeerService {
    /// Serves `member`. After `shutdown` the service completes the calls in flight and ends all streams.
    #[must_use]
    pub fn new(
        member: Arc<dyn Peer>,
        identity: Identity,
        timeouts: PeerTimeouts,
        shutdown: CancellationToken,
    ) -> Self {
        Self { member, identity, timeouts, shutdown, stored_entries: Arc::default(), store: None }
    }

    /// Also serves the hashes of this store.
    #[must_use]
    pub fn hashing(self, store: Store) -> Self {
        Self { store: Some(store), ..self }
    }

    /// Serves one connection until the peer closes it or stops responding, or until this member has stopped.
    ///
    /// # Errors
    /// If the connection breaks.
    pub async fn serve<S: PeerStream>(&self, stream: S) -> Result<(), hyper::Error> {
        let service = PeerServer::new(self.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let service = service.map_request(|request: http::Request<Incoming>| {
            request.map(|body| RequestBody::new(body, MESSAGE_BYTES_MAX))
        });
        let connection = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_concurrent_streams(STREAMS_MAX)
            .max_pending_accept_reset_streams(PENDING_RESETS)
            .keep_alive_interval(self.timeouts.keepalive_interval)
            .keep_alive_timeout(self.timeouts.keepalive_timeout)
            .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service));
        // The HTTP library sends GOAWAY and waits for the open streams, which end by the same token.
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            ended = connection.as_mut() => return ended,
            () = self.shutdown.cancelled() => connection.as_mut().graceful_shutdown(),
        }
        connection.await
    }

    /// Checks a handshake, and returns the member ID of the sender.
    fn accept(&self, handshake: Option<pb::Handshake>, allowed: AllowedSenders) -> Result<u64, Status> {
        accept(handshake, self.identity, allowed).map_err(to_status)
    }

    /// The first message of a stream, which contains the handshake. A peer that opens a stream and stays
    /// silent would otherwise hold it forever.
    async fn first_message<T>(&self, requests: &mut Streaming<T>) -> Result<T, Status> {
        let missing = |reason: &str| to_status(PeerError::NotUnderstood(reason.into()));
        tokio::time::timeout(self.timeouts.response, requests.message())
            .await
            .map_err(|_| missing("timed out waiting for the handshake"))??
            .ok_or_else(|| missing("stream without a handshake"))
    }
}

#[tonic::async_trait]
impl peer_server::Peer for PeerService {
    type ForwardStream = ResponseStream<pb::ForwardResponse>;
    type FollowStream = ResponseStream<pb::FollowResponse>;
    type SnapshotStream = ResponseStream<pb::SnapshotChunk>;

    async fn forward(
        &self,
        request: Request<Streaming<pb::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let mut requests = request.into_inner();
        let first = self.first_message(&mut requests).await?;
        self.accept(first.handshake, AllowedSenders::Members)?;
        let mut call = ForwardCall {
            member: Arc::clone(&self.member),
            requests,
            is_receiving: true,
            in_flight: FuturesUnordered::new(),
            shutdown: on_shutdown(&self.shutdown),
        };
        // The first message has only the handshake in this release.
        call.start(first.calls);
        Ok(Response::new(call.into_stream()))
    }

    async fn follow(
        &self,
        request: Request<Streaming<pb::FollowRequest>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let mut requests = request.into_inner();
        let first = self.first_message(&mut requests).await?;
        let follower = self.accept(first.handshake, AllowedSenders::Members)?;
        let from = progress_from_wire(first.progress).map_err(to_status)?;
        // The pipeline decides from the progress whether recent batches, history or a snapshot must come
        // first.
        let messages = self.member.follow(follower, from);
        let call = FollowCall { requests, messages, parts: None, shutdown: on_shutdown(&self.shutdown) };
        Ok(Response::new(call.into_stream()))
    }

    async fn prepare(
        &self,
        request: Request<pb::PrepareRequest>,
    ) -> Result<Response<pb::PrepareResponse>, Status> {
        let request = request.into_inner();
        self.accept(request.handshake, AllowedSenders::Members)?;
        let prepare =
            Prepare { term: Term(request.term), leader: request.leader_member_id, confirm: request.confirm };
        let reply = self.member.prepare(prepare).await.map_err(to_status)?;
        Ok(Response::new(match reply {
            PrepareReply::Granted => pb::PrepareResponse { granted: true, highest_term: 0 },
            PrepareReply::Rejected { highest } => {
                pb::PrepareResponse { granted: false, highest_term: highest.0 }
            }
        }))
    }

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.accept(request.into_inner().handshake, AllowedSenders::MembersAndJoining)?;
        let call = SnapshotCall {
            snapshot: self.member.snapshot(),
            unsent: Bytes::new(),
            is_finished: false,
            shutdown: on_shutdown(&self.shutdown),
        };
        Ok(Response::new(call.into_stream()))
    }

    async fn describe(
        &self,
        request: Request<pb::DescribeRequest>,
    ) -> Result<Response<pb::DescribeResponse>, Status> {
        let request = request.into_inner();
        let sender = self.accept(request.handshake, AllowedSenders::MembersAndJoining)?;
        let stored_entry_of_sender = {
            let mut stored_entries = self.stored_entries.lock();
            let known = stored_entries.get(&sender).copied();
            let stored = known.unwrap_or_default().max(request.stored_entry);
            if known.is_some() || stored > 0 && stored_entries.len() < REPORTS_MAX {
                stored_entries.insert(sender, stored);
            }
            stored
        };
        let member = self.member.describe().await.map_err(to_status)?;
        let description = description_to_wire(MemberDescription { protocol: PROTOCOL, ..member });
        Ok(Response::new(pb::DescribeResponse { stored_entry_of_sender, ..description }))
    }

    async fn hash(&self, request: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        let request = request.into_inner();
        self.accept(request.handshake, AllowedSenders::Members)?;
        let store = self.store.as_ref().ok_or_else(|| Status::unimplemented("no hashes"))?;
        let hashed = store.hash_own_copy(Revision(request.revision)).await;
        let hashed = hashed.map_err(|error| to_status(PeerError::NotReady(error.to_string())))?;
        Ok(Response::new(pb::HashResponse { hash: hashed.hash, compact_revision: hashed.compact_revision.0 }))
    }
}

/// The status of streams that end because this member stops. Peers try again later, or find a new leader.
fn stopping() -> Status {
    to_status(PeerError::NotReady("the member is stopping".into()))
}

/// A `Forward` stream: starts the calls of a follower in order, and returns their results as they come.
///
/// It accepts no further calls while the follower does not read the results.
struct ForwardCall {
    member: Arc<dyn Peer>,
    requests: Streaming<pb::ForwardRequest>,
    /// False after the last call, and during shutdown.
    is_receiving: bool,
    /// Calls without a result, at most `CALLS_MAX` and one more message.
    in_flight: FuturesUnordered<BoxFuture<'static, Completed>>,
    shutdown: Shutdown,
}

/// The result of a call.
enum Completed {
    Small(pb::CallResult),
    /// A result that is sent in parts, between which both members serve their clients.
    Large {
        id: u64,
        unsent: Bytes,
    },
}

/// Waits for a result and converts it, on another thread if it is large.
async fn complete(id: u64, result: PeerFuture<LeaderResult>) -> Completed {
    let mut result = result.await;
    let mut keys = 0;
    match &mut result {
        Ok(LeaderReply::Committed(committed)) => committed.reply.for_each_pair(&mut |pair| {
            // Large values take time to copy, so each KiB counts as one more key.
            keys += 1 + if let Value::Resident(value) = &pair.value { value.len() >> 10 } else { 0 };
        }),
        Ok(LeaderReply::TimeToLive(reply)) => keys = reply.keys.len(),
        Ok(LeaderReply::Leases(leases)) => keys = leases.len(),
        _ => {}
    }
    if keys <= INLINE_KEYS_MAX {
        return Completed::Small(result_to_wire(id, result));
    }
    match tokio::task::spawn_blocking(move || result_to_wire(id, result).encode_to_vec()).await {
        Ok(encoded) => Completed::Large { id, unsent: encoded.into() },
        // The command may be committed, so the error must not invite a repetition.
        Err(_) => Completed::Small(result_to_wire(id, Err(RequestError::TimedOut))),
    }
}

enum ForwardEvent {
    Shutdown,
    Received(Result<Option<pb::ForwardRequest>, Status>),
    /// A call has its result.
    Completed(Completed),
    /// There are no more calls, and all have their results.
    AllCompleted,
}

impl ForwardCall {
    /// `request` passes each call to the pipeline at once, which keeps their order.
    fn start(&mut self, calls: Vec<pb::Call>) {
        for pb::Call { id, request } in calls {
            let result = match request_from_wire(request) {
                Ok(request) => self.member.request(request),
                Err(error) => {
                    tracing::warn!(%error, "rejected an unknown request from a peer; is its release newer?");
                    Box::pin(std::future::ready(Err(RequestError::NotCapable)))
                }
            };
            self.in_flight.push(Box::pin(complete(id, result)));
        }
    }

    /// Waits for the next event. Calls in flight continue during shutdown, because a commit cannot be
    /// withdrawn.
    async fn next_event(&mut self) -> ForwardEvent {
        // Without this limit, a peer could make the leader hold any number of requests.
        let has_room = self.in_flight.len() < CALLS_MAX;
        tokio::select! {
            () = &mut self.shutdown, if self.is_receiving => ForwardEvent::Shutdown,
            request = self.requests.message(), if self.is_receiving && has_room => {
                ForwardEvent::Received(request)
            }
            Some(result) = self.in_flight.next() => ForwardEvent::Completed(result),
            else => ForwardEvent::AllCompleted,
        }
    }

    /// A small result, or the next part of a large one, whose rest waits behind the other results.
    fn next_message(&mut self, completed: Completed) -> pb::CallResult {
        let (id, mut unsent) = match completed {
            Completed::Small(result) => return result,
            Completed::Large { id, unsent } => (id, unsent),
        };
        let part =
            pb::ResultPart { data: unsent.split_to(unsent.len().min(PACK_BYTES)), last: unsent.is_empty() };
        if !part.last {
            self.in_flight
                .push(Box::pin(tokio::task::yield_now().map(move |()| Completed::Large { id, unsent })));
        }
        pb::CallResult { id, revision: 0, result: Some(pb::call_result::Result::Part(part)) }
    }

    /// Packs a result together with others that are available already.
    fn pack(&mut self, first: Completed) -> pb::ForwardResponse {
        let size = |result: &pb::CallResult| PACK_OVERHEAD + result.encoded_len();
        let first = self.next_message(first);
        let mut bytes = size(&first);
        let mut results = vec![first];
        while bytes < PACK_BYTES
            && let Some(Some(result)) = self.in_flight.next().now_or_never()
        {
            let result = self.next_message(result);
            bytes += size(&result);
            results.push(result);
        }
        pb::ForwardResponse { results }
    }
}

impl StreamingCall for ForwardCall {
    type Response = pb::ForwardResponse;

    async fn next(&mut self) -> Option<Result<Self::Response, Status>> {
        loop {
            match self.next_event().await {
                ForwardEvent::Received(Ok(Some(request))) => self.start(request.calls),
                ForwardEvent::Received(Ok(None)) | ForwardEvent::Shutdown => self.is_receiving = false,
                ForwardEvent::Received(Err(broken)) => return Some(Err(broken)),
                ForwardEvent::Completed(result) => return Some(Ok(self.pack(result))),
                ForwardEvent::AllCompleted => return None,
            }
        }
    }
}

/// A `Follow` stream: replicates to one follower, and receives its acknowledgements.
///
/// It takes messages from the pipeline only when the connection has room, so the pipeline notices a slow follower.
struct FollowCall {
    requests: Streaming<pb::FollowRequest>,
    /// The messages for this follower.
    messages: ReplicationReceiver,
    /// The rest of a large batch.
    parts: Option<Box<dyn Iterator<Item = pb::ReplicationMessage> + Send>>,
    shutdown: Shutdown,
}

impl FollowCall {
    /// Passes on how far the follower has applied the log.
    fn acknowledge(&self, request: pb::FollowRequest) -> Result<(), Status> {
        let progress = progress_from_wire(request.progress).map_err(to_status)?;
        self.messages.acknowledge(progress);
        Ok(())
    }

    /// Packs a message together with others that are available already. If the pipeline has ended the stream, the
    /// next call returns the reason.
    fn pack(&mut self, mut next: ReplicationMessage) -> pb::FollowResponse {
        let (mut messages, mut bytes) = (Vec::new(), 0);
        loop {
            bytes += next.size() + PACK_OVERHEAD;
            let mut parts = replication_to_wire(next);
            messages.extend(parts.next());
            if parts.len() > 0 {
                self.parts = Some(Box::new(parts));
                break;
            }
            let Some(Ok(ready)) = (bytes < PACK_BYTES).then(|| self.messages.next_now()).flatten() else {
                break;
            };
            next = ready;
        }
        pb::FollowResponse { messages }
    }
}

impl StreamingCall for FollowCall {
    type Response = pb::FollowResponse;

    async fn next(&mut self) -> Option<Result<Self::Response, Status>> {
        if let Some(part) = self.parts.as_mut().and_then(Iterator::next) {
            tokio::task::yield_now().await;
            return Some(Ok(pb::FollowResponse { messages: vec![part] }));
        }
        self.parts = None;
        loop {
            let request = tokio::select! {
                () = &mut self.shutdown => return Some(Err(stopping())),
                message = self.messages.next() => {
                    return Some(message.map(|message| self.pack(message)).map_err(to_status));
                }
                request = self.requests.message() => request,
            };
            // If the follower ends its side, it follows another leader, and the stream ends without an error.
            if let Err(status) = request.transpose()?.and_then(|request| self.acknowledge(request)) {
                return Some(Err(status));
            }
        }
    }
}

/// A `Snapshot` stream: sends a snapshot in chunks that leave room for other streams.
struct SnapshotCall {
    snapshot: SnapshotReceiver,
    /// Bytes that were read from the snapshot but not sent yet.
    unsent: Bytes,
    is_finished: bool,
    shutdown: Shutdown,
}

impl SnapshotCall {
    /// The next chunk; the last one is empty.
    async fn next_chunk(&mut self) -> Result<pb::SnapshotChunk, Status> {
        while self.unsent.is_empty() && !self.is_finished {
            // A part of the snapshot can be larger than a chunk, so the rest waits in `unsent`.
            let part = tokio::select! {
                part = self.snapshot.next() => part.map_err(to_status)?,
                () = &mut self.shutdown => return Err(stopping()),
            };
            match part {
                Some(part) => self.unsent = part,
                None => self.is_finished = true,
            }
        }
        let size = self.unsent.len().min(PACK_BYTES);
        Ok(pb::SnapshotChunk { data: self.unsent.split_to(size), last: self.is_finished })
    }
}

impl StreamingCall for SnapshotCall {
    type Response = pb::SnapshotChunk;

    async fn next(&mut self) -> Option<Result<Self::Response, Status>> {
        if self.is_finished { None } else { Some(self.next_chunk().await) }
    }
}
