//! The Election service. The leader of an election is the first in its queue (see [`lock`](super::lock)), and the value of
//! its key is its proclamation.
//!
//! A candidate campaigns until it is the first, may then change its proclamation, and resigns by deleting its
//! key. Observers follow the value of the first key. The semantics are those of `Election` in etcd's package
//! `concurrency`.

use std::collections::VecDeque;
use std::sync::Arc;

use actors::{CancelReason, WatchCreate, WatchEvent, WatchResponse, WatchResponses};
use bytes::Bytes;
use futures_util::stream;
use model::{Caller, Event, KeyRange, KeyValue, LeaseId, Operation, Put, Revision, Txn, Value};
use prost::Message as _;
use proto::v3electionpb as pb;
use proto::v3electionpb::election_server::Election;
use tonic::{Request, Response, Status};

use super::auth::credentials;
use super::lock::{
    LeaveOnDrop, created_at, first, join, leave, queue, read, session_lease, submit, wait_until_first, watch,
    watch_from,
};
use super::range_response::{EncodedBody, EncodedMessage, append_message, respond};
use super::status;
use super::watch::admit;
use crate::api::authentication::Credentials;
use crate::api::context::Context;
use crate::etcd_messages;
use crate::response_memory::SendProgress;
use crate::streaming::{ResponseStream, Shutdown, StreamingCall, on_shutdown};

/// Elections.
pub(super) struct ElectionService {
    pub(super) context: Arc<Context>,
}

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let caller = self.context.caller(&request).await?;
        let credentials = credentials(&request);
        let request = request.into_inner();
        let store = &self.context.store;
        let lease = session_lease(&self.context, &caller, request.lease).await?;
        let queue = queue(&request.name);
        let entry = join(store, &caller, &queue, lease, request.value.clone()).await?;
        let (key, rev) = (entry.key.clone(), entry.created.0);
        let leader = pb::LeaderKey { name: request.name, key, rev, lease: lease.0 };
        // Until the campaign is won, the entry must not outlive the call. Without that, an abandoned
        // candidate would win later and block the election until its lease expires.
        let leave = LeaveOnDrop::new(&self.context, &credentials, &entry);
        // The lease is already a candidate, with another value.
        if entry.found.as_ref().is_some_and(|found| *found != request.value) {
            self.set_value(&caller, &leader, request.value).await?;
        }
        // This has no time limit of its own. A client sets a deadline, or cancels the call.
        wait_until_first(&self.context, &credentials, &queue, entry.created).await?;
        leave.disarm();
        let header = self.context.header(entry.revision);
        Ok(Response::new(pb::CampaignResponse { header, leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let caller = self.context.caller(&request).await?;
        let request = request.into_inner();
        let leader = required(request.leader)?;
        // As in etcd, the call also renews the lease.
        session_lease(&self.context, &caller, leader.lease).await?;
        let revision = self.set_value(&caller, &leader, request.value).await?;
        Ok(Response::new(pb::ProclaimResponse { header: self.context.header(revision) }))
    }

    async fn leader(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<pb::LeaderResponse>, Status> {
        let credentials = credentials(&request);
        let query = first(&queue(&request.into_inner().name));
        let reply = read(&self.context, &credentials, query).await?;
        let leader = reply.kvs.into_iter().next().ok_or_else(|| Status::unknown("election: no leader"))?;
        let header = self.context.header(reply.revision);
        let kv = Some(etcd_messages::key_value(leader));
        respond(&self.context.responses, pb::LeaderResponse { header, kv }).await
    }

    type ObserveStream = ResponseStream<pb::LeaderResponse>;

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let call = ObserveCall {
            context: Arc::clone(&self.context),
            credentials: credentials(&request),
            progress: request.extensions().get().cloned(),
            queue: queue(&request.into_inner().name),
            watching: Watching::Nothing,
            responses: VecDeque::new(),
            shutdown: on_shutdown(&self.context.shutdown),
        };
        Ok(EncodedBody::streaming(&self.context.responses, call.into_stream())
            .into_response(Box::pin(stream::empty())))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let caller = self.context.caller(&request).await?;
        let leader = required(request.into_inner().leader)?;
        let (revision, _) =
            submit(&self.context.store, &caller, leave(&leader.key, Revision(leader.rev))).await?;
        Ok(Response::new(pb::ResignResponse { header: self.context.header(revision) }))
    }
}

impl ElectionService {
    /// Changes the value of a candidate's key. Returns the revision of the change. The create revision shows
    /// that it is still the same candidacy.
    async fn set_value(
        &self,
        caller: &Caller,
        candidate: &pb::LeaderKey,
        value: Bytes,
    ) -> Result<Revision, Status> {
        let lease = LeaseId(candidate.lease);
        let put = Put { key: candidate.key.clone(), value, lease, ..Put::default() };
        let txn = Txn {
            compare: vec![created_at(&candidate.key, Revision(candidate.rev))],
            success: vec![Operation::Put(put)],
            failure: Vec::new(),
        };
        let (revision, reply) = submit(&self.context.store, caller, txn).await?;
        if reply.succeeded { Ok(revision) } else { Err(Status::unknown("election: not leader")) }
    }
}

/// etcd's error for a request without the key that `campaign` returned.
fn required(leader: Option<pb::LeaderKey>) -> Result<pb::LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

/// One observer of an election. It may miss leaders that follow each other quickly, but always receives the newest.
struct ObserveCall {
    context: Arc<Context>,
    credentials: Credentials,
    /// None for a call of the gateway.
    progress: Option<Arc<SendProgress>>,
    /// The keys of all candidates.
    queue: KeyRange,
    /// What the observer waits for.
    watching: Watching,
    /// Responses that have not been sent.
    responses: VecDeque<pb::LeaderResponse>,
    shutdown: Shutdown,
}

/// The watch of an observer.
enum Watching {
    /// None: the leader must be read first.
    Nothing,
    /// Of the queue, while there is no leader.
    Queue(WatchResponses),
    /// Of the leader's key.
    Leader(WatchResponses),
}

impl StreamingCall for ObserveCall {
    /// tonic's encoder would keep a buffer for the largest response as long as the stream exists.
    type Response = EncodedMessage;

    async fn next(&mut self) -> Option<Result<EncodedMessage, Status>> {
        Some(self.next_message().await)
    }
}

impl ObserveCall {
    /// Encodes the next response. As that of a watch, it waits while clients have not read too many others.
    async fn next_message(&mut self) -> Result<EncodedMessage, Status> {
        loop {
            if let Some(response) = self.responses.pop_front() {
                let (mut message, length) = (Vec::new(), response.encoded_len());
                admit(&self.context, self.progress.as_deref(), length).await?;
                append_message(&mut message, &response, length)?;
                return Ok(vec![message.into()]);
            }
            self.advance().await?;
        }
    }

    /// Reads the leader, or waits for the next response to the watch.
    async fn advance(&mut self) -> Result<(), Status> {
        let (Watching::Queue(responses) | Watching::Leader(responses)) = &mut self.watching else {
            return self.read_leader().await;
        };
        let response = tokio::select! {
            biased;
            () = &mut self.shutdown => None,
            response = responses.next() => response,
        };
        // The responses end only when the server stops, and the client should then observe on another member.
        match response.ok_or_else(status::stopped)? {
            WatchResponse::Created { .. } | WatchResponse::Progress { .. } => {}
            WatchResponse::Canceled { reason: CancelReason::Rejected(reason), .. } => {
                return Err(Status::unknown(reason));
            }
            // Compaction ended the watch.
            WatchResponse::Canceled { .. } => self.watching = Watching::Nothing,
            WatchResponse::Events { revision, events, .. } => self.handle_events(&events, revision),
        }
        Ok(())
    }

    /// Reads the first candidate, and watches its key. Without one, watches for the first put in the queue.
    async fn read_leader(&mut self) -> Result<(), Status> {
        let reply = read(&self.context, &self.credentials, first(&self.queue)).await?;
        match reply.kvs.into_iter().next() {
            Some(leader) => self.follow(leader, reply.revision),
            None => {
                let create =
                    WatchCreate { no_delete: true, ..watch_from(self.queue.clone(), reply.revision) };
                self.watching = Watching::Queue(watch(&self.context.store, create));
            }
        }
        Ok(())
    }

    /// Reports the leader at a revision, and watches its key from the next revision on, so that no change is lost between
    /// the read and the watch.
    fn follow(&mut self, leader: KeyValue, revision: Revision) {
        let create = watch_from(KeyRange::Single(leader.key.clone()), revision.next());
        self.watching = Watching::Leader(watch(&self.context.store, create));
        self.report(leader, revision);
    }

    /// Queues a response with the value of the leader.
    fn report(&mut self, leader: KeyValue, revision: Revision) {
        let kv = Some(etcd_messages::key_value(leader));
        self.responses.push_back(pb::LeaderResponse { header: self.context.header(revision), kv });
    }

    /// Continues after a change: a first candidate, another proclamation, or the end of the leader.
    fn handle_events(&mut self, events: &[WatchEvent], revision: Revision) {
        if matches!(self.watching, Watching::Queue(..)) {
            if let Some(WatchEvent { event, .. }) = events.first() {
                self.follow(pair(event), event.version.mod_revision);
            }
            return;
        }
        for WatchEvent { event, .. } in events {
            if event.is_delete() {
                self.watching = Watching::Nothing;
                return;
            }
            self.report(pair(event), revision);
        }
    }
}

fn pair(event: &Event) -> KeyValue {
    KeyValue { key: event.key.clone(), value: Value::Resident(event.value.clone()), version: event.version }
}
