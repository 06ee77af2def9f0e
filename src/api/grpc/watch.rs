//! The Watch service: changes of keys, from history and as they happen.
//!
//! The watch hub (`actors/src/watch/`) finds the events for each watcher, in order and without gaps. This
//! file converts its responses, and splits those that are too large.
//!
//! One stream carries many watchers, as etcd's clients multiplex them. Their responses have the ID of the
//! watcher.

use std::collections::VecDeque;
use std::sync::Arc;

use actors::{
    CancelReason, INLINE_KEYS_MAX, WatchCreate, WatchEvent, WatchRequest, WatchRequests, WatchResponse,
    WatchResponses,
};
use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::stream;
use model::{Access, Event, KeyRange, Revision};
use prost::Message;
use prost::encoding::encoded_len_varint;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::ResponseHeader;
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::watch_server::Watch;
use proto::mvccpb;
use proto::mvccpb::event::EventType;
use tonic::{Request, Response, Status, Streaming};

use super::auth::credentials;
use super::range_response::{EncodedBody, EncodedMessage, append_message};
use super::status;
use crate::api::authentication::Credentials;
use crate::api::context::{Context, LeaderLost};
use crate::etcd_messages::key_value;
use crate::response_memory::SendProgress;
use crate::streaming::{ResponseStream, Shutdown, StreamingCall, on_shutdown};
use crate::transport::offload_current_request;

/// Responses are passed to the HTTP library together up to this size, bytes.
const FRAME_BYTES: usize = 32 << 10;

/// Changes of keys.
pub(super) struct WatchService {
    pub(super) context: Arc<Context>,
}

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = ResponseStream<pb::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let context = Arc::clone(&self.context);
        let leader_lost = context.on_leader_lost(request.metadata());
        let shutdown = on_shutdown(&context.shutdown);
        let (requests, responses) = context.store.open_watch_stream();
        let stream = WatchStream {
            context,
            credentials: credentials(&request),
            progress: request.extensions().get().cloned(),
            is_compressed: request.metadata().contains_key("grpc-accept-encoding"),
            received: request.into_inner(),
            is_receiving: true,
            requests,
            responses,
            fragments: VecDeque::new(),
            shutdown,
            leader_lost,
        };
        Ok(EncodedBody::streaming(&self.context.responses, stream.into_stream())
            .into_response(Box::pin(stream::empty())))
    }
}

/// A watch stream: it forwards the requests of its client to the watch hub, and the responses of the hub to the client.
/// When the client goes away it is dropped, which closes the stream in the hub.
///
/// One task serves both directions, and reads requests only while the client takes responses. So a client that reads
/// no responses fills the buffers of its own connection and no queue here.
struct WatchStream {
    context: Arc<Context>,
    credentials: Credentials,
    /// None for a call of the gateway.
    progress: Option<Arc<SendProgress>>,
    /// Whether each response is compressed, and so needs a frame of its own.
    is_compressed: bool,
    /// Requests of the client.
    received: Streaming<pb::WatchRequest>,
    /// Whether the client may send more requests. It may end its side and continue to receive events.
    is_receiving: bool,
    /// Sends requests to the hub.
    requests: WatchRequests,
    /// A bounded queue of responses. When it is full, the hub stops sending, and later reads the missing
    /// events from the log.
    responses: WatchResponses,
    /// The remaining fragments of a response, or one that did not fit into the last frame.
    fragments: VecDeque<pb::WatchResponse>,
    shutdown: Shutdown,
    leader_lost: LeaderLost,
}

impl StreamingCall for WatchStream {
    /// tonic's encoder would keep a buffer for the largest response as long as the stream exists.
    type Response = EncodedMessage;

    async fn next(&mut self) -> Option<Result<EncodedMessage, Status>> {
        Some(self.next_frame().await.map(|frame| vec![frame]))
    }
}

/// Checks whether the client may watch this range. As in etcd, a watch goes on if the permission is revoked later.
async fn check(context: &Context, credentials: &Credentials, request: &WatchRequest) -> Result<(), Status> {
    match request {
        WatchRequest::Create(create) if context.store.is_auth_enabled() => {
            let caller = context.authenticate(credentials).await?;
            context.authorize(&caller, Access::Read(&create.range))
        }
        _ => Ok(()),
    }
}

/// A status as Go prints it. etcd has it in this field.
fn go_text(error: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", error.code(), error.message())
}

/// The client's next request, once the hub has room for it.
async fn next_request(
    requests: &WatchRequests,
    received: &mut Streaming<pb::WatchRequest>,
) -> Result<Option<pb::WatchRequest>, Status> {
    requests.ready().await;
    received.message().await
}

/// Waits until a response of this length fits into the memory for unread ones, or until this client has read all of its own:
/// other clients must not stop its watches.
///
/// The error has the code after which etcd's clients resume their watches on a new stream.
pub(super) async fn admit(
    context: &Context,
    progress: Option<&SendProgress>,
    length: usize,
) -> Result<(), Status> {
    let drained = OptionFuture::from(progress.map(SendProgress::drained));
    tokio::select! {
        biased;
        admitted = context.responses.admit(length) => {
            admitted.map_err(|error| Status::unavailable(status::status(error).message()))
        }
        Some(()) = drained => Ok(()),
    }
}

impl WatchStream {
    /// Encodes the next response, and the small ones that are ready after it.
    async fn next_frame(&mut self) -> Result<Bytes, Status> {
        // A response that was left over goes alone. Otherwise each frame of a backlog would leave one, and the stream would
        // see neither requests nor the shutdown.
        let may_add = !self.is_compressed && self.fragments.is_empty();
        let response = self.next_response().await?;
        let (mut frame, length) = (Vec::new(), response.encoded_len());
        admit(&self.context, self.progress.as_deref(), length).await?;
        append_message(&mut frame, &response, length)?;
        while may_add
            && self.fragments.is_empty()
            && let Some(response) = self.responses.next_if_ready()
        {
            let response = self.encode(response).await;
            match response.encoded_len() {
                length if frame.len() + length <= FRAME_BYTES => {
                    append_message(&mut frame, &response, length)?
                }
                _ => self.fragments.push_front(response),
            }
        }
        Ok(frame.into())
    }

    /// Forwards requests until there is a response.
    async fn next_response(&mut self) -> Result<pb::WatchResponse, Status> {
        if let Some(fragment) = self.fragments.pop_front() {
            return Ok(fragment);
        }
        loop {
            // Requests come before responses: a client that receives many events must still be able to cancel.
            tokio::select! {
                biased;
                () = &mut self.shutdown => return Err(status::stopped()),
                () = &mut self.leader_lost => return Err(status::no_leader()),
                request = next_request(&self.requests, &mut self.received), if self.is_receiving => match request {
                    Ok(Some(request)) => {
                        let Some(request) = watch_request(request) else { continue };
                        if let Err(error) = check(&self.context, &self.credentials, &request).await {
                            return Ok(self.reject(&error).await);
                        }
                        // The hub would fill the queue of this stream with history.
                        if let WatchRequest::Create(create) = &request
                            && (Revision::INITIAL..=self.context.store.revision()).contains(&create.start_revision)
                        {
                            admit(&self.context, self.progress.as_deref(), usize::MAX).await?;
                        }
                        self.requests.send(request);
                    }
                    // gRPC permits this: the client continues to receive events.
                    Ok(None) => self.is_receiving = false,
                    Err(error) if error.code() == tonic::Code::Cancelled => {
                        return Err(status::watch_canceled());
                    }
                    Err(error) => return Err(status::unreadable_message(error)),
                },
                response = self.responses.next() => {
                    return Ok(self.encode(response.ok_or_else(status::stopped)?).await);
                }
            }
        }
    }

    /// The response to a watch that the client may not create.
    async fn reject(&mut self, error: &Status) -> pb::WatchResponse {
        let reason = CancelReason::Rejected(go_text(error));
        self.encode(WatchResponse::Canceled { watch_id: -1, revision: self.context.store.revision(), reason })
            .await
    }

    /// The message for a response, or its first fragment if the client permits fragments.
    async fn encode(&mut self, response: WatchResponse) -> pb::WatchResponse {
        if matches!(&response, WatchResponse::Events { events, .. } if events.len() > INLINE_KEYS_MAX) {
            offload_current_request().await;
        }
        let may_split = matches!(&response, WatchResponse::Events { fragment: true, .. });
        // The revision in the header is that of the hub when it sent the response, so a client can resume
        // after it.
        let header = self.context.header(header_revision(&response));
        let response = watch_response(header, response);
        if !may_split {
            return response;
        }
        let (first, rest) = fragments(response, self.context.limits.max_message_bytes());
        self.fragments = rest;
        first
    }
}

/// Converts a request; none for a request without content, which etcd ignores.
fn watch_request(request: pb::WatchRequest) -> Option<WatchRequest> {
    Some(match request.request_union? {
        RequestUnion::CreateRequest(create) => WatchRequest::Create(watch_create(create)),
        RequestUnion::CancelRequest(cancel) => WatchRequest::Cancel(cancel.watch_id),
        RequestUnion::ProgressRequest(_) => WatchRequest::Progress,
    })
}

/// Converts the request to create a watcher. The hub checks the range and the ID. An empty key means the smallest one.
fn watch_create(request: pb::WatchCreateRequest) -> WatchCreate {
    let filters = |kind: FilterType| request.filters.contains(&(kind as i32));
    let key = if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key };
    WatchCreate {
        watch_id: request.watch_id,
        start_revision: Revision(request.start_revision),
        prev_kv: request.prev_kv,
        progress_notify: request.progress_notify,
        fragment: request.fragment,
        no_put: filters(FilterType::Noput),
        no_delete: filters(FilterType::Nodelete),
        range: KeyRange::new(key, request.range_end),
    }
}

/// The revision in the header of a response. As in etcd, it is zero if compaction ended the watch.
fn header_revision(response: &WatchResponse) -> Revision {
    match response {
        WatchResponse::Canceled { reason: CancelReason::Compacted(_), .. } => Revision(0),
        WatchResponse::Created { revision, .. }
        | WatchResponse::Canceled { revision, .. }
        | WatchResponse::Events { revision, .. }
        | WatchResponse::Progress { revision, .. } => *revision,
    }
}

/// Converts a response.
fn watch_response(header: Option<ResponseHeader>, response: WatchResponse) -> pb::WatchResponse {
    let empty = pb::WatchResponse { header, ..Default::default() };
    match response {
        WatchResponse::Created { watch_id, .. } => pb::WatchResponse { watch_id, created: true, ..empty },
        WatchResponse::Progress { watch_id, .. } => pb::WatchResponse { watch_id, ..empty },
        WatchResponse::Events { watch_id, events, .. } => {
            pb::WatchResponse { watch_id, events: events.iter().map(watch_event).collect(), ..empty }
        }
        WatchResponse::Canceled { watch_id, reason, .. } => {
            let canceled = pb::WatchResponse { watch_id, canceled: true, ..empty };
            match reason {
                CancelReason::Requested => canceled,
                CancelReason::Compacted(revision) => {
                    pb::WatchResponse { compact_revision: revision.0, ..canceled }
                }
                // etcd reports a watch that it rejects as created and canceled at once.
                CancelReason::Rejected(cancel_reason) => {
                    pb::WatchResponse { created: true, cancel_reason, ..canceled }
                }
            }
        }
    }
}

/// Converts an event, with the pair before it if the watcher requested that.
fn watch_event(watched: &WatchEvent) -> mvccpb::Event {
    let event = &watched.event;
    let (kind, kv) = match event.is_delete() {
        true => (EventType::Delete, tombstone(event)),
        false => (EventType::Put, pair(event)),
    };
    mvccpb::Event { r#type: kind as i32, kv: Some(kv), prev_kv: watched.prev_kv.clone().map(key_value) }
}

/// The pair of a delete event: only the key and the revision of the delete. etcd stores nothing else for a
/// deleted key.
fn tombstone(event: &Event) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: event.key.clone(),
        mod_revision: event.version.mod_revision.0,
        ..Default::default()
    }
}

fn pair(event: &Event) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: event.key.clone(),
        create_revision: event.version.create_revision.0,
        mod_revision: event.version.mod_revision.0,
        version: event.version.version,
        value: event.value.clone(),
        lease: event.version.lease.0,
    }
}

/// Splits a response into fragments that encode to less than `limit` bytes. All but the last are marked as fragments.
///
/// Clients permit this with etcd's `WithFragment`. For others, a response above their limit for messages ends the stream.
/// A fragment has at least one event, of any size. A response below the limit or with one event is not split.
///
/// The rules are those of `sendFragments` in `v3rpc/watch.go`.
fn fragments(
    mut response: pb::WatchResponse,
    limit: usize,
) -> (pb::WatchResponse, VecDeque<pb::WatchResponse>) {
    if response.events.len() < 2 || response.encoded_len() < limit {
        return (response, VecDeque::new());
    }
    let events = std::mem::take(&mut response.events);
    let empty = pb::WatchResponse { fragment: true, ..response };
    let mut fragments: VecDeque<pb::WatchResponse> = split(events, empty.encoded_len(), limit)
        .into_iter()
        .map(|events| pb::WatchResponse { events, ..empty.clone() })
        .collect();
    if let Some(last) = fragments.back_mut() {
        last.fragment = false;
    }
    (fragments.pop_front().unwrap_or(empty), fragments)
}

/// Groups events so that each group with `overhead` is smaller than `limit`, bytes.
fn split(events: Vec<mvccpb::Event>, overhead: usize, limit: usize) -> Vec<Vec<mvccpb::Event>> {
    /// The tag of an event in a response.
    const TAG_BYTES: usize = 1;
    let mut groups: Vec<Vec<mvccpb::Event>> = Vec::new();
    // The first event always begins a group.
    let mut size = limit;
    for event in events {
        let length = event.encoded_len();
        let event_size = TAG_BYTES + encoded_len_varint(length as u64) + length;
        match groups.last_mut() {
            Some(group) if size + event_size < limit => {
                size += event_size;
                group.push(event);
            }
            _ => {
                size = overhead + event_size;
                groups.push(vec![event]);
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use model::{LeaseId, Position, Version};

    use super::*;

    const REVISION: Revision = Revision(12);

    fn create(filters: Vec<i32>) -> WatchCreate {
        watch_create(pb::WatchCreateRequest { key: Bytes::from_static(b"a"), filters, ..Default::default() })
    }

    #[test]
    fn an_empty_key_is_the_smallest_key() {
        let range = |range_end: &'static [u8]| {
            watch_create(pb::WatchCreateRequest { range_end: range_end.into(), ..Default::default() }).range
        };
        let smallest = || Bytes::from_static(&[0]);
        assert_eq!(range(b""), KeyRange::Single(smallest()));
        assert_eq!(range(b"b"), KeyRange::Between(smallest(), Bytes::from_static(b"b")));
        assert_eq!(range(&[0]), KeyRange::From(smallest()));
    }

    #[test]
    fn repeated_and_unknown_filters_have_no_effect() {
        let watch = create(vec![1, 1, 5]);
        assert!(!watch.no_put && watch.no_delete);
        let watch = create(vec![0, 1]);
        assert!(watch.no_put && watch.no_delete);
    }

    #[test]
    fn converts_cancel_and_progress_requests_and_ignores_empty_ones() {
        let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: -3 });
        let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        let request = |request_union| watch_request(pb::WatchRequest { request_union });
        assert_eq!(request(Some(cancel)), Some(WatchRequest::Cancel(-3)));
        assert_eq!(request(Some(progress)), Some(WatchRequest::Progress));
        assert_eq!(request(None), None);
    }

    fn converted(response: WatchResponse) -> pb::WatchResponse {
        let header = ResponseHeader { revision: header_revision(&response).0, ..Default::default() };
        watch_response(Some(header), response)
    }

    fn canceled_for(reason: CancelReason, watch_id: i64) -> pb::WatchResponse {
        converted(WatchResponse::Canceled { watch_id, revision: REVISION, reason })
    }

    fn revision_in_header(response: &pb::WatchResponse) -> Option<i64> {
        response.header.as_ref().map(|header| header.revision)
    }

    #[test]
    fn a_canceled_watch_has_no_reason() {
        let response = canceled_for(CancelReason::Requested, 4);
        assert!(response.canceled && !response.created && response.cancel_reason.is_empty());
        assert_eq!((response.watch_id, revision_in_header(&response)), (4, Some(12)));
    }

    #[test]
    fn a_compacted_watch_has_a_compact_revision_and_no_revision_in_header() {
        let response = canceled_for(CancelReason::Compacted(Revision(9)), 4);
        assert!(response.canceled && !response.created && response.cancel_reason.is_empty());
        assert_eq!((response.compact_revision, revision_in_header(&response)), (9, Some(0)));
    }

    #[test]
    fn a_rejected_watch_is_created_and_canceled_with_a_reason() {
        let response = canceled_for(CancelReason::Rejected("mvcc: watcher range is empty".into()), -1);
        assert!(response.canceled && response.created);
        assert_eq!(response.cancel_reason, "mvcc: watcher range is empty");
    }

    #[test]
    fn a_progress_response_has_only_a_revision() {
        let response = converted(WatchResponse::Progress { watch_id: -1, revision: REVISION });
        let header = Some(ResponseHeader { revision: 12, ..Default::default() });
        assert_eq!(response, pb::WatchResponse { header, watch_id: -1, ..Default::default() });
    }

    #[test]
    fn a_delete_event_has_only_key_and_revision() {
        let version = Version { position: Position(3), mod_revision: REVISION, ..Version::default() };
        let event = Event { key: Bytes::from_static(b"k"), value: Bytes::new(), version };
        let events = [WatchEvent { event, prev_kv: None }].into();
        let response =
            converted(WatchResponse::Events { watch_id: 0, revision: REVISION, fragment: false, events });
        let kv = mvccpb::KeyValue { key: Bytes::from_static(b"k"), mod_revision: 12, ..Default::default() };
        assert_eq!(response.events, [mvccpb::Event { r#type: 1, kv: Some(kv), prev_kv: None }]);
    }

    #[test]
    fn a_put_event_has_the_whole_pair() {
        let version = Version {
            position: Position(3),
            mod_revision: REVISION,
            create_revision: Revision(10),
            version: 2,
            lease: LeaseId(7),
        };
        let event = Event { key: Bytes::from_static(b"k"), value: Bytes::from_static(b"v"), version };
        let kv = watch_event(&WatchEvent { event, prev_kv: None }).kv.expect("a pair");
        assert_eq!(
            (kv.create_revision, kv.version, kv.lease, kv.value.as_ref()),
            (10, 2, 7, b"v".as_slice())
        );
    }

    fn event(revision: i64, value_bytes: usize) -> mvccpb::Event {
        let value = Bytes::from(vec![1; value_bytes]);
        let kv = mvccpb::KeyValue {
            key: Bytes::from_static(b"k"),
            mod_revision: revision,
            value,
            ..Default::default()
        };
        mvccpb::Event { r#type: 0, kv: Some(kv), prev_kv: None }
    }

    fn response(sizes: &[usize]) -> pb::WatchResponse {
        let events = (1..).zip(sizes).map(|(revision, size)| event(revision, *size)).collect();
        let header = Some(ResponseHeader { cluster_id: 1, member_id: 2, revision: 9, raft_term: 1 });
        pb::WatchResponse { header, watch_id: 3, events, ..Default::default() }
    }

    fn parts(sizes: &[usize], limit: usize) -> Vec<pb::WatchResponse> {
        let (first, rest) = fragments(response(sizes), limit);
        std::iter::once(first).chain(rest).collect()
    }

    #[test]
    fn does_not_split_a_small_response() {
        let whole = response(&[100, 100]);
        let limit = whole.encoded_len() + 1;
        assert_eq!(parts(&[100, 100], limit), std::slice::from_ref(&whole));
        assert_eq!(parts(&[100, 100], limit - 1).len(), 2, "the limit itself is too large");
    }

    #[test]
    fn does_not_split_an_event() {
        assert_eq!(parts(&[5000], 100), [response(&[5000])]);
    }

    #[test]
    fn marks_all_but_the_last_fragment() {
        let parts = parts(&[100, 100, 100, 100, 100], 300);
        let marks: Vec<bool> = parts.iter().map(|part| part.fragment).collect();
        assert_eq!(marks, [true, true, false]);
        assert!(parts.iter().all(|part| part.watch_id == 3 && part.header == response(&[]).header));
        assert!(parts.iter().all(|part| part.encoded_len() < 300));
    }

    #[test]
    fn fragments_keep_the_order_of_events() {
        let parts = parts(&[10, 900, 10, 10], 300);
        let revisions: Vec<Vec<i64>> = parts
            .iter()
            .map(|part| {
                part.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision)).collect()
            })
            .collect();
        assert_eq!(revisions, [vec![1], vec![2], vec![3, 4]]);
    }
}
