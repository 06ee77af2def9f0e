//! etcd's gRPC services.
//!
//! Each service converts requests to commands and queries of the [`Store`](actors::Store), and its replies to
//! responses. The [`Interceptor`] around all services makes the checks of etcd's interceptors (`v3rpc/interceptor.go`) and of
//! grpc-go.
//!
//! - `headers.rs` rejects what is not gRPC, and `status.rs` translates every error.
//! - `kv.rs`, `watch.rs` and `lease.rs` are what kube-apiserver uses. `range_response.rs` encodes large
//!   reads, and `txn_decoder.rs` rejects huge transactions before they are decoded.
//! - `lock.rs` and `election.rs` are recipes on top of keys and leases.
//! - `cluster.rs` and `maintenance.rs` serve etcdctl. `auth.rs` serves users and roles, and `health.rs` is gRPC's
//!   own service.

/// Lets a server of tonic accept gzip and messages of etcd's size. The interceptor restricts compressed responses to clients
/// that sent compressed requests. Responses have no limit, as in etcd: a list can have any size, and the client decides what
/// it accepts.
macro_rules! with_options {
    ($server:expr, $limits:expr) => {
        $server
            .accept_compressed(CompressionEncoding::Gzip)
            .send_compressed(CompressionEncoding::Gzip)
            .max_decoding_message_size($limits.max_message_bytes())
            .max_encoding_message_size(usize::MAX)
    };
}

mod auth;
mod cluster;
mod election;
mod headers;
mod health;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod range_response;
mod status;
mod txn_decoder;
mod watch;

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll, ready};

use bytes::Bytes;
use futures_util::future::Either;
use http::header::HeaderMap;
use http::uri::PathAndQuery;
use http::{Request, Response};
use http_body::Body as HttpBody;
use pin_project_lite::pin_project;
use proto::etcdserverpb::auth_server::AuthServer;
use proto::etcdserverpb::cluster_server::ClusterServer;
use proto::etcdserverpb::kv_server::KvServer;
use proto::etcdserverpb::lease_server::LeaseServer;
use proto::etcdserverpb::maintenance_server::MaintenanceServer;
use proto::etcdserverpb::watch_server::WatchServer;
use proto::v3electionpb::election_server::ElectionServer;
use proto::v3lockpb::lock_server::LockServer;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::codegen::BoxFuture;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::{Layer, Service};

use super::context::{Context, requires_leader};
use crate::transport::offload_current_request;
use headers::Rejection;
use range_response::{AttachedBody, EncodedBody};
use txn_decoder::KvRouter;

/// The metadata with the version of the client's library.
const CLIENT_API_VERSION: &str = "client-api-version";
/// The compression of the messages of a request.
pub(super) const ENCODING: &str = "grpc-encoding";
/// tonic's error for a unary call without a message. For grpc-go, its stream has ended.
const MISSING_MESSAGE: &str = "Missing request message.";
/// The compressions that a client accepts.
const ACCEPT_ENCODING: &str = "grpc-accept-encoding";

/// A service of type `$service` in tonic's generated `$server`.
macro_rules! serve {
    ($server:ident, $service:path, $context:expr) => {{
        use $service as Service;
        with_options!($server::new(Service { context: Arc::clone($context) }), $context.limits)
    }};
}

/// All gRPC services of the server.
#[derive(Clone)]
pub(super) struct Services {
    // The router takes as long to find a service as a small read takes to execute. The busiest services are
    // therefore called directly.
    kv: Interceptor<KvRouter>,
    watch: Interceptor<WatchServer<watch::WatchService>>,
    lease: Interceptor<LeaseServer<lease::LeaseService>>,
    /// All services.
    routes: Routes,
}

/// The response to a call: of a service that was called directly, or of the router.
pub(super) type CallFuture =
    Either<Intercepted<BoxFuture<Response<Body>, Infallible>>, <Routes as Service<Request<Body>>>::Future>;

impl Services {
    /// The services of a member.
    pub(super) fn new(context: &Arc<Context>) -> Self {
        let store = context.store.clone();
        // The view of this member, which notices a lost leader after an election timeout.
        let interceptor = InterceptorLayer::new(Arc::new(move || store.leader_id().is_some()));
        let kv =
            KvRouter { generated: serve!(KvServer, kv::KvService, context), context: Arc::clone(context) };
        let watch = serve!(WatchServer, watch::WatchService, context);
        let lease = serve!(LeaseServer, lease::LeaseService, context);
        let routes = Routes::new(kv.clone())
            .add_service(watch.clone())
            .add_service(lease.clone())
            .add_service(serve!(ClusterServer, cluster::ClusterService, context))
            .add_service(serve!(MaintenanceServer, maintenance::MaintenanceService, context))
            .add_service(serve!(AuthServer, auth::AuthService, context))
            .add_service(serve!(LockServer, lock::LockService, context))
            .add_service(serve!(ElectionServer, election::ElectionService, context))
            .add_service(health::service(context.shutdown.clone()));
        Self {
            kv: interceptor.layer(kv),
            watch: interceptor.layer(watch),
            lease: interceptor.layer(lease),
            routes: Routes::from(routes.into_axum_router().layer(interceptor)).prepare(),
        }
    }

    /// All services behind one router.
    pub(super) fn routes(&self) -> &Routes {
        &self.routes
    }

    /// Executes a call.
    pub(super) fn call<B>(&self, request: Request<B>) -> CallFuture
    where
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<tonic::codegen::StdError> + Send,
    {
        let path = request.uri().path();
        let service = path.strip_prefix("/etcdserverpb.").and_then(|path| path.split('/').next());
        match service {
            // Unknown methods of these services are rejected by tonic, as those of others.
            Some("KV") => Either::Left(self.kv.clone().call(request)),
            Some("Watch") => Either::Left(self.watch.clone().call(request)),
            Some("Lease") => Either::Left(self.lease.clone().call(request)),
            _ => Either::Right(self.routes.clone().call(request)),
        }
    }
}

/// Whether the cluster has a leader. A closure, so that tests need no store.
type LeaderCheck = Arc<dyn Fn() -> bool + Send + Sync>;

/// Puts an [`Interceptor`] around a service.
#[derive(Clone)]
pub(super) struct InterceptorLayer {
    has_leader: LeaderCheck,
}

impl InterceptorLayer {
    pub(super) fn new(has_leader: LeaderCheck) -> Self {
        Self { has_leader }
    }
}

impl<S> Layer<S> for InterceptorLayer {
    type Service = Interceptor<S>;

    fn layer(&self, inner: S) -> Self::Service {
        Interceptor { inner, has_leader: Arc::clone(&self.has_leader) }
    }
}

/// Rejects calls with invalid metadata, and calls that require a leader while there is none. Translates errors of
/// tonic to those of grpc-go.
///
/// A hand-written future instead of tonic's interceptors or an `async` block saves an allocation for each call.
#[derive(Clone)]
pub(super) struct Interceptor<S> {
    inner: S,
    has_leader: LeaderCheck,
}

impl<S, RequestBody, ResponseBody> Service<Request<RequestBody>> for Interceptor<S>
where
    S: Service<Request<RequestBody>, Response = Response<ResponseBody>>,
    ResponseBody: Default + From<EncodedBody>,
{
    type Response = Response<ResponseBody>;
    type Error = S::Error;
    type Future = Intercepted<S::Future>;

    fn poll_ready(&mut self, context: &mut task::Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<RequestBody>) -> Self::Future {
        let checked = headers::check(&request);
        let is_compressed = match checked.and_then(|()| Ok(check_metadata(request.headers_mut())?)) {
            Ok(is_compressed) => is_compressed,
            Err(rejection) => return Intercepted::Rejected { rejection },
        };
        if requires_leader(request.headers()) && !(self.has_leader)() {
            return Intercepted::Rejected { rejection: status::no_leader().into() };
        }
        // Kept for the error text of an unknown method. Cloning it only counts a reference.
        let path = request.uri().path_and_query().cloned();
        // Compression takes 20 ms for each MB.
        let moving = is_compressed.then(|| Box::pin(offload_current_request()) as Moving);
        Intercepted::Called { call: self.inner.call(request), path, moving }
    }
}

/// Rejects metadata that etcd rejects, and removes the request for a compressed response unless the request is
/// compressed: compression costs more than it saves here, and grpc-go responds in the same way. Returns whether it is.
fn check_metadata(headers: &mut HeaderMap) -> Result<bool, Status> {
    let version = headers.get(CLIENT_API_VERSION);
    if version.is_some_and(|version| str::from_utf8(version.as_bytes()).is_err()) {
        return Err(status::invalid_client_api_version());
    }
    match headers.get(ENCODING).map(|encoding| encoding.as_bytes()) {
        Some(b"gzip") => Ok(true),
        None | Some(b"identity") => {
            headers.remove(ACCEPT_ENCODING);
            Ok(false)
        }
        Some(other) => Err(status::no_decompressor(&String::from_utf8_lossy(other))),
    }
}

type Moving = Pin<Box<dyn Future<Output = ()> + Send>>;

pin_project! {
    /// The response to a call that the interceptor rejected or let through.
    #[project = InterceptedProjection]
    pub(crate) enum Intercepted<F> {
        Rejected { rejection: Rejection },
        // `moving` takes the call to another thread.
        Called { #[pin] call: F, path: Option<PathAndQuery>, moving: Option<Moving> },
    }
}

impl<F, ResponseBody, E> Future for Intercepted<F>
where
    F: Future<Output = Result<Response<ResponseBody>, E>>,
    ResponseBody: Default + From<EncodedBody>,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut task::Context<'_>) -> Poll<Self::Output> {
        match self.project() {
            InterceptedProjection::Rejected { rejection } => Poll::Ready(Ok(rejection.respond())),
            InterceptedProjection::Called { call, path, moving } => {
                if let Some(moved) = moving {
                    ready!(moved.as_mut().poll(context));
                    *moving = None;
                }
                let response = ready!(call.poll(context))?;
                let path = path.as_ref().map_or("", PathAndQuery::path);
                let mut response = translate_error(response, path);
                Poll::Ready(Ok(match response.extensions_mut().remove::<AttachedBody>() {
                    Some(body) => body.replace(response),
                    None => response,
                }))
            }
        }
    }
}

/// Translates tonic's error for an unknown method or a message above the limit. A call that fails before its first
/// response has its status in the headers.
fn translate_error<B: Default>(response: Response<B>, path: &str) -> Response<B> {
    if !response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    match Status::from_header_map(response.headers()) {
        Some(failed) if failed.code() == Code::Unimplemented && failed.message().is_empty() => {
            status::unknown_method(path).into_http()
        }
        Some(failed) if failed.code() == Code::OutOfRange => status::unreadable_message(failed).into_http(),
        Some(failed) if failed.code() == Code::Internal && failed.message() == MISSING_MESSAGE => {
            Status::unknown("EOF").into_http()
        }
        _ => response,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use http::HeaderValue;
    use tower::{ServiceExt, service_fn};

    use super::*;
    use crate::api::context::HAS_LEADER;

    /// Sends a request with a header to a service that returns `response`. Returns the status for the client, and
    /// the headers that the service received.
    async fn call(
        header: (&'static str, &[u8]),
        response: Response<Body>,
    ) -> (Option<Status>, Option<HeaderMap>) {
        call_with(header, response, true).await
    }

    async fn call_with(
        header: (&'static str, &[u8]),
        response: Response<Body>,
        has_leader: bool,
    ) -> (Option<Status>, Option<HeaderMap>) {
        let (response, received) = (Mutex::new(Some(response)), Mutex::new(None));
        let inner = service_fn(|request: Request<()>| {
            *received.lock().expect("one thread") = Some(request.headers().clone());
            let response = response.lock().expect("one thread").take().expect("one call");
            async { Ok::<_, Infallible>(response) }
        });
        let mut request = Request::post("/a.Service/Method").header(ACCEPT_ENCODING, "gzip");
        request = request.header(header.0, HeaderValue::from_bytes(header.1).expect("a header"));
        let request = request.body(()).expect("a request");
        let layer = InterceptorLayer::new(Arc::new(move || has_leader));
        let Ok(response) = layer.layer(inner).oneshot(request).await;
        let received = received.lock().expect("one thread").take();
        (Status::from_header_map(response.headers()), received)
    }

    fn code(result: &(Option<Status>, Option<HeaderMap>)) -> Option<Code> {
        result.0.as_ref().map(Status::code)
    }

    #[tokio::test]
    async fn rejects_a_client_api_version_that_is_not_utf8() {
        let version = |version| call((CLIENT_API_VERSION, version), Response::default());
        assert_eq!(code(&version(b"3.7.1").await), None);
        assert_eq!(code(&version("3.7-größe".as_bytes()).await), None);
        let rejected = version(b"\xff").await;
        assert_eq!(code(&rejected), Some(Code::InvalidArgument));
        assert!(rejected.1.is_none(), "the service must not be called");
    }

    #[tokio::test]
    async fn rejects_calls_that_require_a_leader_without_one() {
        let require = |value, has_leader| call_with((HAS_LEADER, value), Response::default(), has_leader);
        assert_eq!(code(&require(b"true", true).await), None);
        assert_eq!(code(&require(b"false", false).await), None);
        let rejected = require(b"true", false).await;
        assert_eq!(code(&rejected), Some(Code::Unavailable));
        assert!(rejected.1.is_none(), "the service must not be called");
    }

    #[tokio::test]
    async fn only_a_compressed_request_gets_a_compressed_response() {
        let accepts =
            |headers: Option<HeaderMap>| headers.map(|headers| headers.contains_key(ACCEPT_ENCODING));
        assert_eq!(accepts(call((ENCODING, b"gzip"), Response::default()).await.1), Some(true));
        assert_eq!(accepts(call((ENCODING, b"identity"), Response::default()).await.1), Some(false));
        assert_eq!(accepts(call(("te", b"trailers"), Response::default()).await.1), Some(false));
        let (status, _) = call((ENCODING, b"deflate"), Response::default()).await;
        let text = "grpc: Decompressor is not installed for grpc-encoding \"deflate\"";
        assert_eq!(status.as_ref().map(Status::message), Some(text));
    }

    #[tokio::test]
    async fn translates_only_large_messages_and_unknown_methods() {
        let failed = |status: Status| call(("te", b"trailers"), status.into_http());
        let large = "Error, decoded message length too large: found 3 bytes, the limit is: 2 bytes";
        assert_eq!(code(&failed(Status::out_of_range(large)).await), Some(Code::ResourceExhausted));
        let compacted = status::rejected(model::CommandError::Compacted);
        assert_eq!(code(&failed(compacted).await), Some(Code::OutOfRange));
        let (unknown, _) = failed(Status::unimplemented("")).await;
        assert_eq!(unknown.as_ref().map(Status::message), Some("unknown service a.Service"));
    }
}
