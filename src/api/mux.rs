//! Routes the requests of a connection to the gRPC services, the JSON gateway and the HTTP pages.
//!
//! etcd serves all of them on one port, unless `--listen-client-http-urls` separates gRPC from the rest.
//!
//! An axum router takes as long as a small read, so gRPC calls are recognized by their content type before
//! any router.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll, ready};
use std::time::SystemTime;

use actors::Store;
use anyhow::Result;
use axum::Router;
use axum::body::Body;
use axum::routing::future::RouteFuture;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, DATE};
use http::{Request, Response, StatusCode, Version};
use http_body::{Body as HttpBody, Frame, SizeHint};
use hyper::body::Incoming;
use pin_project_lite::pin_project;
use tonic::Status;
use tower::Service as _;
use tracing::Span;
use tracing::instrument::{Instrument as _, Instrumented};

use super::authentication::CommonName;
use super::context::Context;
use super::grpc::{CallFuture, ENCODING, Services};
use super::pages::{self, PageState};
use super::{access, gateway};
use crate::config::{Access, Config};
use crate::observability::logging::REQUEST_SPANS;
use crate::observability::metrics::{Call, ClientCalls, MeteredRequestBody, MeteredResponseBody, RpcMetrics};
use crate::request_body::{InflatedPermit, RequestBody};
use crate::response_memory::{ResponseMemory, SendProgress};
use crate::transport::{ClientService, Traffic};

/// The beginning of the paths of reads and writes.
const KV_PATH: &str = "/etcdserverpb.KV/";
/// The only read that waits for its client.
const RANGE_STREAM_PATH: &str = "/etcdserverpb.KV/RangeStream";
/// The methods with a stream of requests.
const STREAM_PATHS: [&str; 2] = ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"];

/// The request handlers of the server, for all its listeners.
pub(crate) struct Handlers {
    /// The gRPC services, for listeners that serve them.
    grpc: Services,
    /// The JSON gateway and all pages.
    http: Router,
    /// `/metrics` and the health checks.
    metrics: Router,
    /// The checks of `--cors` and `--host-whitelist`, which are added for each listener because they depend
    /// on TLS.
    access: Access,
    /// Counts gRPC calls for `/metrics`.
    calls: Arc<RpcMetrics>,
    /// The largest gRPC message.
    max_message_bytes: usize,
    /// Whether to log the duration of each request (`--request-spans`).
    request_spans: bool,
    store: Store,
    responses: Arc<ResponseMemory>,
    /// Whether the common names of client certificates are names of users.
    uses_common_names: bool,
}

impl Handlers {
    /// The handlers of a running server.
    ///
    /// # Errors
    /// If the metrics cannot be created.
    pub(crate) fn new(context: Context, config: &Config) -> Result<Self> {
        let context = Arc::new(context);
        let calls = Arc::new(RpcMetrics::new(config.extensive_metrics, config.warning_request_duration)?);
        let (grpc, store) = (Services::new(&context), context.store.clone());
        let max_message_bytes = context.limits.max_message_bytes();
        let gateway = config
            .gateway
            .then(|| gateway::router(grpc.routes(), &calls, context.limits, &context.responses));
        let responses = Arc::clone(&context.responses);
        let pages = PageState::new(context, Arc::clone(&calls));
        let http = pages::router(pages.clone()).merge(gateway.unwrap_or_default());
        Ok(Self {
            grpc,
            http,
            metrics: pages::metrics_router(pages),
            access: config.access.clone(),
            calls,
            max_message_bytes,
            request_spans: config.log.request_spans,
            store,
            responses,
            uses_common_names: config.auth.uses_common_names,
        })
    }

    /// The service for the connections of a listener, which uses TLS if it is `secure`.
    pub(crate) fn mux(&self, traffic: Traffic, secure: bool) -> Mux {
        let http = || access::restrict(self.http.clone(), &self.access, secure);
        let (grpc, http) = match traffic {
            Traffic::GrpcAndHttp => (Some(self.grpc.clone()), http()),
            Traffic::Grpc => (Some(self.grpc.clone()), Router::new().fallback(reject_http)),
            Traffic::Http => (None, http()),
            // Without `access`: monitoring systems connect by address, and these pages have no data of users.
            Traffic::Metrics => (None, self.metrics.clone()),
        };
        Mux {
            grpc,
            http,
            calls: self.calls.of_client(String::new()),
            max_message_bytes: self.max_message_bytes,
            request_spans: self.request_spans,
            progress: SendProgress::new(&self.responses),
            store: self.store.clone(),
            uses_common_names: self.uses_common_names,
            common_name: None,
        }
    }
}

/// Serves the requests of connections. Clones share the handlers.
#[derive(Clone)]
pub(crate) struct Mux {
    /// None on listeners without gRPC.
    grpc: Option<Services>,
    /// Serves all other requests.
    http: Router,
    calls: Arc<ClientCalls>,
    progress: Arc<SendProgress>,
    max_message_bytes: usize,
    request_spans: bool,
    store: Store,
    uses_common_names: bool,
    /// The common name of the client certificate, if it is the name of a user.
    common_name: Option<CommonName>,
}

impl Mux {
    /// The user that the client certificate names, while authentication is enabled.
    fn user(&self) -> Option<&CommonName> {
        self.common_name.as_ref().filter(|_| self.store.is_auth_enabled())
    }

    /// Selects the handler. The body of a gRPC call is wrapped to count its messages.
    fn route(&self, request: Request<Incoming>) -> Routed {
        match &self.grpc {
            Some(grpc) if is_grpc(&request) => {
                let call = self.calls.begin(&request);
                // Others than reads and writes may wait forever: watches, keep-alives, locks and elections. Authentication
                // may be enabled meanwhile.
                let path = request.uri().path();
                let is_short = path.starts_with(KV_PATH) && path != RANGE_STREAM_PATH;
                let is_single = is_short || !STREAM_PATHS.contains(&path);
                let (new_body, common_name): (fn(_, _) -> _, _) = match is_short {
                    true => (RequestBody::new, self.user()),
                    false => (RequestBody::of_long_call, self.common_name.as_ref()),
                };
                let permit =
                    (is_short && request.headers().contains_key(ENCODING)).then(InflatedPermit::default);
                let mut request = request.map(|body| {
                    let body = new_body(MeteredRequestBody::new(body, call.clone()), self.max_message_bytes);
                    if is_single { body.single(permit.clone()) } else { body }
                });
                if let Some(common_name) = common_name {
                    request.extensions_mut().insert(common_name.clone());
                }
                if !is_short {
                    request.extensions_mut().insert(Arc::clone(&self.progress));
                }
                Routed::Grpc { future: grpc.call(request), call: Some(call), permit }
            }
            _ if self.user().is_some() && is_gateway(request.uri().path()) => {
                let mut rejection = Router::new().fallback(reject_common_name);
                Routed::Http { future: rejection.call(request.map(Body::new)) }
            }
            _ => Routed::Http { future: self.http.clone().call(request.map(Body::new)) },
        }
    }
}

/// Whether a request is a gRPC call. As in etcd, the protocol and the content type decide. The type can have a suffix
/// such as `+proto`.
///
/// gRPC calls are exempt from `--host-whitelist`, because no web page can make them: browsers use HTTP/2 only with TLS.
/// A page can send any content type with HTTP/1.1.
fn is_grpc<B>(request: &Request<B>) -> bool {
    let content = request.headers().get(CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && content.is_some_and(|content| content.as_bytes().starts_with(b"application/grpc"))
}

fn is_gateway(path: &str) -> bool {
    path.starts_with("/v3/") || path.starts_with("/v3beta/")
}

/// etcd's response to a request for the gateway with a certificate that names a user. etcd's gateway would use a certificate
/// of its own, and so the rights of another user.
async fn reject_common_name() -> Response<Body> {
    let text =
        "CommonName of client sending a request against gateway will be ignored and not used as expected";
    pages::error(StatusCode::BAD_REQUEST, text)
}

/// The response to all other requests on a listener that serves only gRPC.
async fn reject_http() -> Response<Body> {
    let text = "this port serves only gRPC, over HTTP/2 and with the content type application/grpc";
    pages::error(StatusCode::UNSUPPORTED_MEDIA_TYPE, text)
}

impl ClientService for Mux {
    type ResponseBody = ResponseBody;

    fn for_client(self, address: String) -> Self {
        Self {
            calls: self.calls.of_client(address),
            progress: SendProgress::new(&self.progress.memory),
            ..self
        }
    }

    fn send_progress(&self) -> Arc<SendProgress> {
        Arc::clone(&self.progress)
    }

    fn for_common_name(self, common_name: String) -> Self {
        let common_name = self.uses_common_names.then(|| CommonName(common_name.into()));
        Self { common_name, ..self }
    }
}

impl hyper::service::Service<Request<Incoming>> for Mux {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = Instrumented<ResponseFuture>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let span = match self.request_spans {
            true => tracing::debug_span!(target: REQUEST_SPANS, "request", path = request.uri().path()),
            false => Span::none(),
        };
        let path = request.uri().path();
        let is_counted = path.starts_with(KV_PATH) || is_gateway(path);
        ResponseFuture { routed: self.route(request), progress: Arc::clone(&self.progress), is_counted }
            .instrument(span)
    }
}

pin_project! {
    /// The response of a gRPC service or of a router.
    #[project = RoutedProjection]
    enum Routed {
        Grpc {
            #[pin]
            future: CallFuture,
            call: Option<Call>,
            permit: Option<InflatedPermit>,
        },
        Http {
            #[pin]
            future: RouteFuture<Infallible>,
        },
    }
}

pin_project! {
    /// The response to a request.
    pub(crate) struct ResponseFuture {
        #[pin]
        routed: Routed,
        progress: Arc<SendProgress>,
        is_counted: bool,
    }
}

impl Future for ResponseFuture {
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(self: Pin<&mut Self>, context: &mut task::Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let response = match this.routed.project() {
            RoutedProjection::Grpc { future, call, permit } => {
                let response = ready!(future.poll(context))?;
                *permit = None;
                call.take().expect("a future is not polled after its end").respond(response)
            }
            RoutedProjection::Http { future } => {
                let mut response = ready!(future.poll(context))?;
                if let Ok(date) = httpdate::fmt_http_date(SystemTime::now()).parse() {
                    response.headers_mut().insert(DATE, date);
                }
                response.map(|body| MeteredResponseBody::uncounted(tonic::body::Body::new(body)))
            }
        };
        let (progress, is_counted) = (Arc::clone(this.progress), *this.is_counted);
        Poll::Ready(Ok(response.map(|body| ResponseBody { body, progress, is_counted })))
    }
}

/// The body of a response. Its frames count as unread until they are sent, see `response_memory.rs`.
pub(crate) struct ResponseBody {
    body: MeteredResponseBody,
    progress: Arc<SendProgress>,
    /// Whether the service has counted the frames while it encoded them.
    is_counted: bool,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        frame.map_ok(|frame| frame.map_data(|bytes| self.progress.track(bytes, self.is_counted)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
