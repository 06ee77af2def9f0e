//! etcd's JSON gateway: `POST /v3/...` for clients without gRPC.
//!
//! The gateway converts between JSON and messages by their descriptors, and calls the gRPC services inside the process. It
//! contains no code for single messages.
//!
//! etcd generates its gateway with grpc-gateway. The service in between is the same as for gRPC clients, so
//! errors, limits and metadata checks need no second implementation.
//!
//! 64-bit numbers are strings in protobuf's JSON format, because JavaScript loses their last digits. Keys and
//! values are base64.
//!
//! A put and a range with curl; `Zm9v` is `foo`:
//!
//! ```text
//! curl http://127.0.0.1:2379/v3/kv/put -d '{"key": "Zm9v", "value": "YmFy"}'
//! curl http://127.0.0.1:2379/v3/kv/range -d '{"key": "Zm9v"}'
//! ```

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::any;
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, Stream};
use http::header::AUTHORIZATION;
use http::uri::PathAndQuery;
use http::{Extensions, HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::BodyExt;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Code, Status, Streaming};
use tower::Service;

use super::context::RequestLimits;
use super::json::{parse, write};
use crate::observability::metrics::{ClientCalls, MeteredRequestBody, MeteredResponseBody, RpcMetrics};
use crate::response_memory::ResponseMemory;
use crate::transport::offload_current_request;

/// The prefixes of all paths. etcd still supports the older one. It rewrites that path (`embed/serve.go`).
const PREFIXES: [&str; 2] = ["/v3", "/v3beta"];
/// The most bytes of JSON for each byte of a message: base64 adds a third, and field names and quotes the rest.
const JSON_OVERHEAD: usize = 2;
/// Longer requests and responses are converted on another thread, where they delay no other client.
const INLINE_BYTES: usize = 64 << 10;
/// Limits these conversions for streams, since the same threads read the log.
static CONVERSIONS: Semaphore = Semaphore::const_new(4);
/// The most messages of a stream that are read ahead of the service. When they are full, the body is not
/// read, so the flow control of the client's connection takes effect.
const READ_AHEAD: usize = 16;

/// Decoded at the first use: most servers never get a request for the gateway.
static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(proto::FILE_DESCRIPTOR_SET)
        .expect("the compiler of the messages wrote the descriptors")
});

/// The gateway to the services of `routes`.
pub(super) fn router(
    routes: &Routes,
    calls: &Arc<RpcMetrics>,
    limits: RequestLimits,
    responses: &Arc<ResponseMemory>,
) -> Router {
    let routes = MeteredRoutes { routes: routes.clone(), calls: calls.of_client("JSON gateway".to_owned()) };
    let not_found = async || error_response(&Status::not_found("Not Found"));
    let mut router = Router::new();
    for prefix in PREFIXES {
        router = router.route(&format!("{prefix}/"), any(not_found));
        router = router.route(&format!("{prefix}/{{*unknown}}"), any(not_found));
    }
    for service in DESCRIPTORS.services() {
        for method in service.methods() {
            // Some methods have two paths.
            for (_, path) in PATHS.iter().filter(|(name, _)| *name == method.full_name()) {
                for prefix in PREFIXES {
                    let method = Method::new(&routes, &method, limits, responses);
                    // The handler checks the HTTP method: axum would add an `Allow` header, which etcd does not.
                    let call = any(move |request: Request| method.clone().call(request));
                    router = router.route(&format!("{prefix}{path}"), call);
                }
            }
        }
    }
    router
}

/// The services, with the checks of the interceptor. The metrics count their calls like those of gRPC clients.
#[derive(Clone)]
struct MeteredRoutes {
    routes: Routes,
    calls: Arc<ClientCalls>,
}

impl Service<http::Request<tonic::body::Body>> for MeteredRoutes {
    type Response = http::Response<MeteredResponseBody>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let call = self.calls.begin(&request);
        let body = |body| tonic::body::Body::new(MeteredRequestBody::new(body, call.clone()));
        let response = self.routes.call(request.map(body));
        Box::pin(async move { Ok(call.respond(response.await?)) })
    }
}

/// A method of a gRPC service. All its parts are cheap to clone for each request.
#[derive(Clone)]
struct Method {
    routes: MeteredRoutes,
    /// The path of the gRPC call.
    path: PathAndQuery,
    /// The type of the request.
    input: MessageDescriptor,
    /// The type of the response.
    output: MessageDescriptor,
    /// Whether either side sends several messages. The format of the response depends on it.
    is_streaming: bool,
    /// The most bytes of JSON for one message.
    max_json_bytes: usize,
    /// The most elements in its lists.
    max_elements: usize,
    /// Counts the responses.
    responses: Arc<ResponseMemory>,
}

impl Method {
    fn new(
        routes: &MeteredRoutes,
        method: &MethodDescriptor,
        limits: RequestLimits,
        responses: &Arc<ResponseMemory>,
    ) -> Self {
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        Self {
            routes: routes.clone(),
            path: PathAndQuery::from_maybe_shared(path).expect("the names of methods are valid in paths"),
            input: method.input(),
            output: method.output(),
            is_streaming: method.is_client_streaming() || method.is_server_streaming(),
            max_json_bytes: limits.max_message_bytes().saturating_mul(JSON_OVERHEAD),
            max_elements: limits.max_elements(),
            responses: Arc::clone(responses),
        }
    }

    /// Executes a request. Only POST is permitted, also for reads, because the parameters are in the body.
    async fn call(self, request: Request) -> Response {
        if request.method() != http::Method::POST {
            return error_response(&Status::unimplemented("Method Not Allowed"));
        }
        let metadata = metadata(request.headers());
        if self.is_streaming {
            return self.call_streaming(metadata, request.into_body()).await;
        }
        match self.call_unary(metadata, request.into_body()).await {
            Ok(json) => json_response(StatusCode::OK, Body::from(json)),
            Err(status) => error_response(&status),
        }
    }

    /// Returns the JSON of the response.
    async fn call_unary(self, metadata: MetadataMap, body: Body) -> Result<Bytes, Status> {
        let body = axum::body::to_bytes(body, self.max_json_bytes).await;
        let body = body.map_err(|error| Status::invalid_argument(error.to_string()))?;
        if body.len() > INLINE_BYTES {
            offload_current_request().await;
        }
        let message = parse(&body, &self.input, self.max_elements)?;
        let request = tonic::Request::from_parts(metadata, Extensions::default(), message);
        let (mut client, codec) = self.client();
        // The services are always ready, but tonic's client requires the call.
        let Ok(()) = client.ready().await;
        let response = client.unary(request, self.path, codec).await?;
        if response.get_ref().encoded_len() > INLINE_BYTES {
            offload_current_request().await;
        }
        let mut json = Vec::new();
        write(response.get_ref(), &mut json)?;
        Ok(self.responses.share(json))
    }

    /// The body of a streaming request contains one JSON value after the other. That of the response contains lines of
    /// `{"result":...}`, and at the end one of `{"error":...}` if the call failed.
    async fn call_streaming(self, metadata: MetadataMap, body: Body) -> Response {
        let memory = Arc::clone(&self.responses);
        // The HTTP status depends on the first response of the service, so the response to the client begins with it.
        let first = match self.begin_streaming(metadata, body).await {
            Ok(mut responses) => responses.next().await.map(|first| first.map(|first| (first, responses))),
            Err(status) => Some(Err(status)),
        };
        match first {
            Some(Ok((first, rest))) => {
                json_response(StatusCode::OK, Body::from_stream(lines(first, rest, memory)))
            }
            Some(Err(status)) => json_response(http_status(status.code()), Body::from(error_line(&status))),
            None => json_response(StatusCode::OK, Body::empty()),
        }
    }

    /// Starts the call, and a task that reads its requests. The task ends with the body or with the call.
    async fn begin_streaming(self, metadata: MetadataMap, body: Body) -> Result<Responses, Status> {
        let (messages, received) = mpsc::channel(READ_AHEAD);
        let (failure, failed) = oneshot::channel();
        let requests = Requests {
            body,
            buffer: BytesMut::new(),
            end: ValueEnd::default(),
            max_json_bytes: self.max_json_bytes,
        };
        tokio::spawn(requests.forward(self.input.clone(), self.max_elements, messages, failure));
        let (mut client, codec) = self.client();
        let Ok(()) = client.ready().await;
        let received = ReceiverStream::new(received);
        let request = tonic::Request::from_parts(metadata, Extensions::default(), received);
        let call = client.streaming(request, self.path, codec).await?;
        Ok(Responses { call: call.into_inner(), failed: Some(failed) })
    }

    /// A client of the services in this process. It accepts messages of any size, because the service has created them.
    fn client(&self) -> (tonic::client::Grpc<MeteredRoutes>, DynamicCodec) {
        let client = tonic::client::Grpc::new(self.routes.clone()).max_decoding_message_size(usize::MAX);
        (client, DynamicCodec { output: self.output.clone() })
    }
}

/// The metadata of a call: the token of the client, and headers with the prefix `Grpc-Metadata-`, as in grpc-gateway.
fn metadata(headers: &HeaderMap) -> MetadataMap {
    const PREFIX: &str = "grpc-metadata-";
    let named = headers.iter().filter_map(|(name, value)| {
        let name = name.as_str().strip_prefix(PREFIX)?.parse().ok()?;
        Some((name, value.clone()))
    });
    let token = headers.get(AUTHORIZATION).map(|token| (AUTHORIZATION, token.clone()));
    MetadataMap::from_headers(named.chain(token).collect())
}

/// The requests of a streaming call: a body that contains one JSON value after the other.
struct Requests {
    body: Body,
    /// The received part of the next value.
    buffer: BytesMut,
    /// The progress of the search for its end.
    end: ValueEnd,
    max_json_bytes: usize,
}

impl Requests {
    /// Forwards messages until the body ends, or until one is invalid, whose error goes to `failure`.
    async fn forward(
        mut self,
        input: MessageDescriptor,
        max_elements: usize,
        messages: mpsc::Sender<DynamicMessage>,
        failure: oneshot::Sender<Status>,
    ) {
        let error = loop {
            let value = match self.next().await {
                Ok(Some(value)) => value,
                Ok(None) => return,
                Err(status) => break status,
            };
            let input = input.clone();
            match convert(value.len(), move || parse(&value, &input, max_elements)).await {
                Ok(message) => {
                    if messages.send(message).await.is_err() {
                        return;
                    }
                }
                Err(status) => break status,
            }
        };
        // This comes before `messages` is dropped: the service may end the call when the requests end.
        let _call_has_ended = failure.send(error);
    }

    /// The next value; none at the end of the body.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(length) = self.end.find(&self.buffer) {
                self.end = ValueEnd::default();
                return Ok(Some(self.buffer.split_to(length).freeze()));
            }
            if self.buffer.len() > self.max_json_bytes {
                return Err(Status::resource_exhausted("the message is larger than the server accepts"));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.buffer.extend_from_slice(&frame.into_data().unwrap_or_default()),
                Some(Err(error)) => return Err(Status::invalid_argument(error.to_string())),
                None if self.buffer.trim_ascii().is_empty() => return Ok(None),
                None => return Err(Status::invalid_argument("the body ends within a message")),
            }
        }
    }
}

/// The responses of a streaming call.
struct Responses {
    /// The responses of the service.
    call: Streaming<DynamicMessage>,
    /// The error of an invalid request. None once the requests have ended without one.
    failed: Option<oneshot::Receiver<Status>>,
}

impl Responses {
    async fn next(&mut self) -> Option<Result<DynamicMessage, Status>> {
        if let Some(failed) = &mut self.failed {
            tokio::select! {
                // An invalid request ends the call with its own error, and not with that of the service whose
                // requests have ended.
                biased;
                failure = failed => {
                    self.failed = None;
                    if let Ok(status) = failure {
                        return Some(Err(status));
                    }
                }
                response = self.call.message() => return response.transpose(),
            }
        }
        self.call.message().await.transpose()
    }
}

/// The lines of a streaming response.
fn lines(
    first: DynamicMessage,
    rest: Responses,
    memory: Arc<ResponseMemory>,
) -> impl Stream<Item = Result<Bytes, Infallible>> + Send {
    stream::unfold((Some(Ok(first)), Some(rest), memory), |(first, rest, memory)| async move {
        let mut rest = rest?;
        let response = match first {
            Some(first) => first,
            None => rest.next().await?,
        };
        let line = match response {
            Ok(message) => {
                let length = message.encoded_len();
                let _unread = memory.reserve(length);
                convert(length, move || result_line(&message)).await
            }
            Err(status) => Err(status),
        };
        Some(match line {
            Ok(line) => (Ok(memory.share(line)), (None, Some(rest), memory)),
            Err(status) => (Ok(error_line(&status).into()), (None, None, memory)),
        })
    })
}

/// Converts a message of a stream, which has this length: a long one on another thread. The stream itself stays where it is,
/// since others could delay it there.
async fn convert<T: Send + 'static>(
    length: usize,
    convert: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    if length <= INLINE_BYTES {
        return convert();
    }
    let permit = CONVERSIONS.acquire().await;
    let convert = move || {
        let _permit = permit;
        convert()
    };
    tokio::task::spawn_blocking(convert)
        .await
        .map_err(|_| Status::unavailable("etcdserver: server stopped"))?
}

/// One response of a stream. grpc-gateway wraps it to tell it from an error, since the HTTP status is already
/// sent.
fn result_line(message: &DynamicMessage) -> Result<Vec<u8>, Status> {
    let mut line = br#"{"result":"#.to_vec();
    write(message, &mut line)?;
    line.extend_from_slice(b"}\n");
    Ok(line)
}

/// The last line of a stream that failed.
fn error_line(status: &Status) -> Vec<u8> {
    let mut line = json!({ "error": error_value(status) }).to_string().into_bytes();
    line.push(b'\n');
    line
}

fn error_response(status: &Status) -> Response {
    json_response(http_status(status.code()), Body::from(error_value(status).to_string()))
}

/// The code is the number of the gRPC status.
fn error_value(status: &Status) -> Value {
    json!({ "code": i32::from(status.code()), "message": status.message() })
}

fn json_response(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// The HTTP status that etcd's gateway returns for a gRPC code. The table is `HTTPStatusFromCode` of
/// grpc-gateway.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // nginx's status for a client that closed the request.
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Finds the end of a JSON object that arrives in pieces, and looks at every byte once.
#[derive(Debug, Default)]
struct ValueEnd {
    /// The bytes that it has looked at.
    examined: usize,
    /// The objects and arrays that are open.
    depth: usize,
    in_string: bool,
    /// Whether the next byte of a string follows a backslash.
    is_escaped: bool,
}

impl ValueEnd {
    /// Continues with a text that has grown. Returns the length of the object, with the space before it. Anything but an
    /// object ends early, and [`parse`] rejects it.
    fn find(&mut self, text: &[u8]) -> Option<usize> {
        for byte in &text[self.examined..] {
            self.examined += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                b' ' | b'\t' | b'\r' | b'\n' => continue,
                _ => {}
            }
            if self.depth == 0 {
                return Some(self.examined);
            }
        }
        None
    }
}

/// Encodes messages of any type, and decodes those of the type `output`. tonic's own codec needs types that
/// are known at compile time.
#[derive(Clone, Debug)]
struct DynamicCodec {
    output: MessageDescriptor,
}

impl Codec for DynamicCodec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let message = DynamicMessage::decode(self.output.clone(), buffer);
        message.map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

/// The method of every path after the prefix. The paths are those of etcd, and most follow no rule. They are
/// annotations in etcd's definitions (`rpc.proto`), which the descriptors do not contain.
const PATHS: [(&str, &str); 51] = [
    ("etcdserverpb.KV.Range", "/kv/range"),
    ("etcdserverpb.KV.Put", "/kv/put"),
    ("etcdserverpb.KV.DeleteRange", "/kv/deleterange"),
    ("etcdserverpb.KV.Txn", "/kv/txn"),
    ("etcdserverpb.KV.Compact", "/kv/compaction"),
    ("etcdserverpb.Watch.Watch", "/watch"),
    ("etcdserverpb.Lease.LeaseGrant", "/lease/grant"),
    ("etcdserverpb.Lease.LeaseRevoke", "/lease/revoke"),
    ("etcdserverpb.Lease.LeaseRevoke", "/kv/lease/revoke"),
    ("etcdserverpb.Lease.LeaseKeepAlive", "/lease/keepalive"),
    ("etcdserverpb.Lease.LeaseTimeToLive", "/lease/timetolive"),
    ("etcdserverpb.Lease.LeaseTimeToLive", "/kv/lease/timetolive"),
    ("etcdserverpb.Lease.LeaseLeases", "/lease/leases"),
    ("etcdserverpb.Lease.LeaseLeases", "/kv/lease/leases"),
    ("etcdserverpb.Cluster.MemberAdd", "/cluster/member/add"),
    ("etcdserverpb.Cluster.MemberRemove", "/cluster/member/remove"),
    ("etcdserverpb.Cluster.MemberUpdate", "/cluster/member/update"),
    ("etcdserverpb.Cluster.MemberList", "/cluster/member/list"),
    ("etcdserverpb.Cluster.MemberPromote", "/cluster/member/promote"),
    ("etcdserverpb.Maintenance.Alarm", "/maintenance/alarm"),
    ("etcdserverpb.Maintenance.Status", "/maintenance/status"),
    ("etcdserverpb.Maintenance.Defragment", "/maintenance/defragment"),
    ("etcdserverpb.Maintenance.Hash", "/maintenance/hash"),
    ("etcdserverpb.Maintenance.HashKV", "/maintenance/hashkv"),
    ("etcdserverpb.Maintenance.Snapshot", "/maintenance/snapshot"),
    ("etcdserverpb.Maintenance.MoveLeader", "/maintenance/transfer-leadership"),
    ("etcdserverpb.Maintenance.Downgrade", "/maintenance/downgrade"),
    ("etcdserverpb.Auth.AuthEnable", "/auth/enable"),
    ("etcdserverpb.Auth.AuthDisable", "/auth/disable"),
    ("etcdserverpb.Auth.AuthStatus", "/auth/status"),
    ("etcdserverpb.Auth.Authenticate", "/auth/authenticate"),
    ("etcdserverpb.Auth.UserAdd", "/auth/user/add"),
    ("etcdserverpb.Auth.UserGet", "/auth/user/get"),
    ("etcdserverpb.Auth.UserList", "/auth/user/list"),
    ("etcdserverpb.Auth.UserDelete", "/auth/user/delete"),
    ("etcdserverpb.Auth.UserChangePassword", "/auth/user/changepw"),
    ("etcdserverpb.Auth.UserGrantRole", "/auth/user/grant"),
    ("etcdserverpb.Auth.UserRevokeRole", "/auth/user/revoke"),
    ("etcdserverpb.Auth.RoleAdd", "/auth/role/add"),
    ("etcdserverpb.Auth.RoleGet", "/auth/role/get"),
    ("etcdserverpb.Auth.RoleList", "/auth/role/list"),
    ("etcdserverpb.Auth.RoleDelete", "/auth/role/delete"),
    ("etcdserverpb.Auth.RoleGrantPermission", "/auth/role/grant"),
    ("etcdserverpb.Auth.RoleRevokePermission", "/auth/role/revoke"),
    ("v3lockpb.Lock.Lock", "/lock/lock"),
    ("v3lockpb.Lock.Unlock", "/lock/unlock"),
    ("v3electionpb.Election.Campaign", "/election/campaign"),
    ("v3electionpb.Election.Proclaim", "/election/proclaim"),
    ("v3electionpb.Election.Leader", "/election/leader"),
    ("v3electionpb.Election.Observe", "/election/observe"),
    ("v3electionpb.Election.Resign", "/election/resign"),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use tower::ServiceExt;

    use super::*;

    async fn status(method: &str, path: &str, body: &'static str) -> StatusCode {
        let request = Request::builder().method(method).uri(path).body(Body::from(body)).expect("a request");
        let calls = Arc::new(RpcMetrics::new(false, Duration::MAX).expect("the metrics"));
        let limits = RequestLimits { max_request_bytes: 1 << 20, max_txn_ops: 128, quota_bytes: None };
        let Ok(response) =
            router(&Routes::default(), &calls, limits, &ResponseMemory::new(None)).oneshot(request).await;
        response.status()
    }

    #[tokio::test]
    async fn rejects_unknown_paths_and_methods_with_etcds_status() {
        assert_eq!(status("POST", "/v3/kv/rangestream", "{}").await, StatusCode::NOT_FOUND);
        assert_eq!(status("POST", "/v3/", "{}").await, StatusCode::NOT_FOUND);
        assert_eq!(status("GET", "/v3/kv/put", "").await, StatusCode::NOT_IMPLEMENTED);
    }

    #[tokio::test]
    async fn rejects_invalid_json() {
        assert_eq!(status("POST", "/v3/kv/put", "{").await, StatusCode::BAD_REQUEST);
        assert_eq!(status("POST", "/v3/kv/put", r#"{"key":"!"}"#).await, StatusCode::BAD_REQUEST);
    }

    #[tokio::test]
    async fn forwards_valid_json_to_the_services() {
        assert_eq!(status("POST", "/v3beta/kv/put", "{}").await, StatusCode::NOT_IMPLEMENTED);
        assert_eq!(status("POST", "/v3/kv/put", "{}").await, StatusCode::NOT_IMPLEMENTED);
        assert_eq!(status("POST", "/v3/watch", "{}").await, StatusCode::NOT_IMPLEMENTED);
    }

    async fn forwarded(chunks: &[&'static str]) -> (usize, Option<Status>) {
        let body = Body::from_stream(stream::iter(
            chunks.iter().map(|chunk| Ok::<_, Infallible>(*chunk)).collect::<Vec<_>>(),
        ));
        let (messages, mut received) = mpsc::channel(100);
        let (failure, failed) = oneshot::channel();
        let input =
            DESCRIPTORS.get_message_by_name("etcdserverpb.LeaseKeepAliveRequest").expect("a known message");
        let requests =
            Requests { body, buffer: BytesMut::new(), end: ValueEnd::default(), max_json_bytes: 64 };
        requests.forward(input, 0, messages, failure).await;
        let mut count = 0;
        while received.recv().await.is_some() {
            count += 1;
        }
        (count, failed.await.ok())
    }

    #[tokio::test]
    async fn reads_values_from_arbitrary_chunks() {
        let (count, failure) = forwarded(&[r#"{"ID":"1"}{"I"#, r#"D":"2"} "#, "\n", r#"{"ID":3}"#]).await;
        assert_eq!(count, 3);
        assert!(failure.is_none());
    }

    #[tokio::test]
    async fn an_invalid_value_ends_the_call_with_its_error() {
        let (count, failure) = forwarded(&[r#"{"ID":"1"}{"ID":"x"}{"ID":"3"}"#]).await;
        assert_eq!((count, failure.map(|status| status.code())), (1, Some(tonic::Code::InvalidArgument)));
        let (count, failure) = forwarded(&[r#"{"ID":"1"#]).await;
        assert_eq!((count, failure.is_some()), (0, true));
    }

    #[tokio::test]
    async fn rejects_a_value_above_the_limit() {
        let (_, failure) =
            forwarded(&[r#"{"ID":""#, "1111111111111111111111111111111111111111111111111111111111"]).await;
        assert!(failure.is_some_and(|status| status.code() == tonic::Code::ResourceExhausted));
    }

    fn descriptor(name: &str) -> MessageDescriptor {
        DESCRIPTORS.get_message_by_name(name).expect("a known message")
    }

    fn written(message: &DynamicMessage) -> String {
        let mut out = Vec::new();
        write(message, &mut out).expect("writes");
        String::from_utf8(out).expect("JSON is UTF-8")
    }

    #[test]
    fn reads_and_writes_protobufs_json_format() {
        let input = descriptor("etcdserverpb.RangeRequest");
        let body =
            br#"{"key":"YQ==","rangeEnd":"AA==","limit":"5","revision":7,"sort_order":"DESCEND","nope":1}"#;
        let message = parse(body, &input, 0).expect("parses");
        let expected =
            r#"{"key":"YQ==","range_end":"AA==","limit":"5","revision":"7","sort_order":"DESCEND"}"#;
        assert_eq!(written(&message), expected);
    }

    #[test]
    fn an_empty_text_is_an_empty_message() {
        let input = descriptor("etcdserverpb.PutRequest");
        assert_eq!(written(&parse(b" \n", &input, 0).expect("parses")), "{}");
    }

    #[test]
    fn invalid_json_is_an_invalid_argument() {
        let input = descriptor("etcdserverpb.PutRequest");
        let duplicate = br#"{"key":"YQ==","prev_kv":true,"prevKv":true}"#;
        for body in [duplicate, &b"{"[..], b"[]", br#"{"key":"!"}"#, br#"{"lease":"x"}"#, b"\xff"] {
            assert_eq!(parse(body, &input, 0).expect_err("rejected").code(), tonic::Code::InvalidArgument);
        }
    }

    #[test]
    fn limits_the_elements_of_all_lists() {
        for (name, body, text) in [
            (
                "TxnRequest",
                r#"{"success":[{"request_txn":{"compare":[{},{}]}}]}"#,
                "too many operations in txn request",
            ),
            ("MemberAddRequest", r#"{"peerURLs":["","",""]}"#, "request is too large"),
        ] {
            let parse = |limit| parse(body.as_bytes(), &descriptor(&format!("etcdserverpb.{name}")), limit);
            assert!(parse(3).is_ok(), "{name}");
            assert_eq!(parse(2).expect_err("rejected").message(), format!("etcdserver: {text}"));
        }
    }

    #[test]
    fn finds_the_end_of_a_json_value() {
        let end = |text: &[u8]| ValueEnd::default().find(text);
        assert_eq!(end(br#" {"a":[{}]}{"b"#), Some(11));
        assert_eq!(end(br#"{"}\"}":{"#), None);
        assert_eq!(end(br#"{"\\":1}"#), Some(8));
        assert_eq!(end(b"  "), None);
        assert_eq!(end(b"}"), Some(1));
    }

    #[test]
    fn looks_at_every_byte_of_a_json_value_once() {
        let mut end = ValueEnd::default();
        assert_eq!(end.find(br#"{"a":["#), None);
        assert_eq!(end.find(b"}}}}}}]"), None);
        assert_eq!(end.find(b"}}}}}}}}"), Some(8));
    }

    #[test]
    fn gateway_errors_have_etcds_http_status() {
        assert_eq!(http_status(Code::InvalidArgument), StatusCode::BAD_REQUEST);
        assert_eq!(http_status(Code::ResourceExhausted), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(http_status(Code::Cancelled).as_u16(), 499);
    }

    #[test]
    fn gateway_errors_have_etcds_format() {
        let status = Status::invalid_argument("etcdserver: key is not provided");
        assert_eq!(
            error_value(&status).to_string(),
            r#"{"code":3,"message":"etcdserver: key is not provided"}"#
        );
        assert_eq!(
            error_line(&status),
            b"{\"error\":{\"code\":3,\"message\":\"etcdserver: key is not provided\"}}\n"
        );
    }

    #[test]
    fn every_method_but_range_stream_has_a_path() {
        let methods: BTreeSet<String> = DESCRIPTORS
            .services()
            .flat_map(|service| {
                service.methods().map(|method| method.full_name().to_owned()).collect::<Vec<_>>()
            })
            .collect();
        let known: BTreeSet<String> = PATHS.iter().map(|(method, _)| (*method).to_owned()).collect();
        let without: Vec<&String> = methods.symmetric_difference(&known).collect();
        assert_eq!(without, ["etcdserverpb.KV.RangeStream"]);
    }

    #[test]
    fn paths_have_no_prefix() {
        assert!(PATHS.iter().all(|(_, path)| path.starts_with('/') && !path.starts_with("/v3")));
    }

    #[test]
    fn paths_are_unique() {
        let paths: BTreeSet<&str> = PATHS.iter().map(|(_, path)| *path).collect();
        assert_eq!(paths.len(), PATHS.len());
    }
}
