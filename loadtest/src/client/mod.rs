//! A small gRPC client on `h2`: requests are sent as bytes that are already encoded, and responses
//! stay as the chunks in which they arrived.
//!
//! The load generator shares the machine with the server under test, so CPU that the client saves
//! is available to the server. A full client library would cost several times as much per call.

#[cfg(test)]
mod tests;
pub(crate) mod wire;

use std::future::poll_fn;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use bytes::{Buf, Bytes};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderValue, Request, Uri};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;

pub(crate) use wire::CallError;
use wire::{FRAME_HEADER, Segments};

/// HTTP/2 receive window of a stream and of a connection, in bytes: large enough that flow control
/// never delays a list of 10,000 keys.
pub(crate) const WINDOW: u32 = 64 << 20;

/// A runtime on the current thread: without worker threads there are no wake-ups across threads.
pub(crate) fn runtime() -> Result<Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("cannot start a tokio runtime")
}

/// Opens connections: plain ones to `http://` endpoints, TLS to `https://` endpoints.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    /// `None` if there are no certificates; `https://` endpoints are then errors.
    tls: Option<Arc<ClientConfig>>,
    /// The token of a user, for all gRPC calls.
    token: Option<HeaderValue>,
}

/// A plain or a TLS socket.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

impl Dialer {
    /// Trusts servers with a certificate of one of the authorities, and authenticates with a
    /// certificate and its private key, if there are any. All are PEM files.
    pub(crate) fn with_tls(authorities: &Path, identity: Option<(&Path, &Path)>) -> Result<Self> {
        let cannot_read = |path: &Path| format!("cannot read {}", path.display());
        let certificates = |path: &Path| {
            let certificates = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
            certificates.with_context(|| cannot_read(path))
        };
        let mut roots = RootCertStore::empty();
        let authorities: Vec<_> = certificates(authorities)?;
        authorities.into_iter().try_for_each(|authority| roots.add(authority))?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let config = match identity {
            None => config.with_no_client_auth(),
            Some((certificate, key)) => {
                let key = PrivateKeyDer::from_pem_file(key).with_context(|| cannot_read(key))?;
                config.with_client_auth_cert(certificates(certificate)?, key)?
            }
        };
        Ok(Self { tls: Some(Arc::new(config)), token: None })
    }

    /// Sends this token with the calls of all later connections.
    pub(crate) fn set_token(&mut self, token: &str) -> Result<()> {
        self.token = Some(token.parse()?);
        Ok(())
    }

    /// Connects to `endpoint`, such as `http://127.0.0.1:2379`. A task of the current runtime
    /// drives the connection.
    pub(crate) async fn open(&self, endpoint: &Uri) -> Result<Connection> {
        self.open_with_window(endpoint, WINDOW).await
    }

    /// The same with a smaller HTTP/2 receive window, in bytes.
    pub(crate) async fn open_with_window(&self, endpoint: &Uri, window: u32) -> Result<Connection> {
        let address = address_of(endpoint)?;
        let socket =
            TcpStream::connect(&address).await.with_context(|| format!("cannot connect to {address}"))?;
        self.open_on(socket, endpoint, window).await
    }

    /// The same on a socket that is already connected.
    pub(crate) async fn open_on(&self, socket: TcpStream, endpoint: &Uri, window: u32) -> Result<Connection> {
        // Requests are small; Nagle's algorithm would delay them until the previous one is
        // acknowledged.
        socket.set_nodelay(true)?;
        let connection =
            Connection::over(self.secure(socket, endpoint, b"h2").await?, endpoint, window).await?;
        Ok(Connection { token: self.token.clone(), ..connection })
    }

    /// Starts TLS if the endpoint needs it, with this protocol in the ALPN negotiation.
    async fn secure(&self, socket: TcpStream, endpoint: &Uri, protocol: &[u8]) -> Result<Box<dyn Socket>> {
        if endpoint.scheme_str() != Some("https") {
            return Ok(Box::new(socket));
        }
        let mut config =
            self.tls.clone().with_context(|| format!("{endpoint} needs a CA certificate: set --cacert"))?;
        // gRPC needs HTTP/2, which a TLS server only speaks if the client offers it in the
        // handshake.
        Arc::make_mut(&mut config).alpn_protocols = vec![protocol.to_vec()];
        // `Uri` keeps the brackets of an IPv6 address, which a server name does not have.
        let host = endpoint.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned())?;
        let connecting = TlsConnector::from(config).connect(name, socket);
        Ok(Box::new(connecting.await.with_context(|| format!("the TLS handshake with {endpoint} failed"))?))
    }

    /// Sends an HTTP/1 request with a body of JSON, and returns the body of the response.
    pub(crate) async fn request(
        &self,
        endpoint: &Uri,
        method: &str,
        path: &str,
        body: &str,
    ) -> Result<String> {
        let address = address_of(endpoint)?;
        let mut socket = self.secure(TcpStream::connect(&address).await?, endpoint, b"http/1.1").await?;
        // HTTP/1.0: the page ends with the connection, and is never in chunked encoding.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: {address}\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        socket.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        let ended = socket.read_to_end(&mut response).await;
        let response = String::from_utf8_lossy(&response);
        let (head, body) = response.split_once("\r\n\r\n").context("not an HTTP response")?;
        let status = head.lines().next().unwrap_or_default();
        anyhow::ensure!(status.contains(" 20"), "{method} {path} on {endpoint}: {status}: {body}");
        // Some servers close without TLS's close_notify, which is an error after a complete page.
        if body.is_empty() {
            ended?;
        }
        Ok(body.to_owned())
    }
}

/// Host and port of an endpoint.
pub(crate) fn address_of(endpoint: &Uri) -> Result<String> {
    anyhow::ensure!(
        matches!(endpoint.scheme_str(), Some("http" | "https")),
        "only http:// and https:// endpoints are supported: {endpoint}"
    );
    let authority = endpoint.authority().with_context(|| format!("no host in {endpoint}"))?;
    let port = authority.port_u16().with_context(|| format!("no port in {endpoint}"))?;
    Ok(format!("{}:{port}", authority.host()))
}

/// One HTTP/2 connection to a server. Clones share it.
#[derive(Clone)]
pub(crate) struct Connection {
    /// Starts streams; `h2` lets clones share the connection.
    sender: SendRequest<Bytes>,
    /// Scheme and authority of every request.
    endpoint: Uri,
    /// The token of a user, for every request.
    token: Option<HeaderValue>,
}

impl Connection {
    /// Starts HTTP/2 on a connected socket. `window` is the receive window of each stream and of
    /// the connection, in bytes.
    pub(crate) async fn over(socket: impl Socket + 'static, endpoint: &Uri, window: u32) -> Result<Self> {
        let (sender, driver) = h2::client::Builder::new()
            .initial_window_size(window)
            .initial_connection_window_size(window)
            // gRPC has no server push.
            .enable_push(false)
            .handshake(socket)
            .await
            .with_context(|| format!("the HTTP/2 handshake with {endpoint} failed"))?;
        // Every call on the connection reports its error, so the driver's result is not needed.
        tokio::spawn(driver);
        Ok(Self { sender, endpoint: endpoint.clone(), token: None })
    }

    /// Prepares calls of one method, such as `/etcdserverpb.KV/Put`.
    pub(crate) fn route(&self, method: &'static str) -> Result<Route> {
        let mut parts = self.endpoint.clone().into_parts();
        parts.path_and_query = Some(method.parse()?);
        let mut head = Request::post(Uri::from_parts(parts)?)
            .header("content-type", "application/grpc")
            // gRPC servers may reject requests without this header, because the status is a
            // trailer.
            .header("te", "trailers")
            .body(())?;
        if let Some(token) = &self.token {
            head.headers_mut().insert("token", token.clone());
        }
        Ok(Route { sender: self.sender.clone(), head })
    }
}

/// One method on one connection, with the request headers prepared.
#[derive(Clone)]
pub(crate) struct Route {
    sender: SendRequest<Bytes>,
    /// Method, path and headers, which are the same for each call.
    head: Request<()>,
}

impl Route {
    /// Sends one framed request (see [`wire::frame`]) and waits for the whole response.
    pub(crate) async fn call(&mut self, request: Bytes) -> Result<Segments, CallError> {
        let (response, mut body) = self.start().await?;
        body.send_data(request, true)?;
        let mut received = response_body(response).await?;
        let mut message = Segments::default();
        while let Some(chunk) = received.data().await {
            let chunk = chunk?;
            // Without this the server may not send more than the initial window.
            received.flow_control().release_capacity(chunk.len())?;
            message.push(chunk);
        }
        check_status(received.trailers().await?.as_ref())?;
        message.strip_frame()?;
        Ok(message)
    }

    /// Opens a stream of messages in both directions.
    pub(crate) async fn stream(&mut self) -> Result<Stream, CallError> {
        let (response, body) = self.start().await?;
        let response = StreamResponse::Awaited(response);
        Ok(Stream { body, response, received: Segments::default(), announced: None })
    }

    /// Sends the request headers. Waits if the server allows no more concurrent streams on the
    /// connection.
    async fn start(&mut self) -> Result<(ResponseFuture, SendStream<Bytes>), CallError> {
        poll_fn(|context| self.sender.poll_ready(context)).await?;
        Ok(self.sender.send_request(self.head.clone(), false)?)
    }
}

/// Waits for the response headers. They carry the status of an error without a body.
async fn response_body(
    response: impl Future<Output = Result<http::Response<RecvStream>, h2::Error>>,
) -> Result<RecvStream, CallError> {
    let (head, body) = response.await?.into_parts();
    // gRPC reports its own errors with HTTP status 200. Any other one comes from a proxy, or from a
    // server that does not speak gRPC on this port.
    if head.status != http::StatusCode::OK {
        return Err(CallError::Malformed(format!("HTTP status {}", head.status)));
    }
    // "Trailers-Only" in the gRPC specification.
    if head.headers.contains_key("grpc-status") {
        check_status(Some(&head.headers))?;
    }
    Ok(body)
}

/// Reads the gRPC status from trailers or headers.
fn check_status(headers: Option<&HeaderMap>) -> Result<(), CallError> {
    let text = |name| headers.and_then(|all| all.get(name)).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        Some("0") => Ok(()),
        Some(code) => Err(CallError::Status {
            code: code.to_owned(),
            message: text("grpc-message").unwrap_or_default().to_owned(),
        }),
        // The stream was cut after the message: the response may be incomplete.
        None => Err(CallError::Malformed("no grpc-status in the trailers".to_owned())),
    }
}

/// A call with any number of messages in each direction: a watch or keep-alives. Dropping it
/// cancels the call.
pub(crate) struct Stream {
    body: SendStream<Bytes>,
    response: StreamResponse,
    /// Bytes that have arrived and were not returned as messages.
    received: Segments,
    /// Length of the message whose frame header was read and whose content has not arrived
    /// completely.
    announced: Option<usize>,
}

/// Servers send the response headers with their first message, so the first read waits for them,
/// not the opening.
enum StreamResponse {
    /// The response headers have not arrived.
    Awaited(ResponseFuture),
    /// Messages may arrive.
    Open(RecvStream),
    /// The server has ended the stream.
    Ended,
}

impl Stream {
    /// Sends one framed message.
    pub(crate) fn send(&mut self, message: Bytes) -> Result<(), CallError> {
        Ok(self.body.send_data(message, false)?)
    }

    /// Sends the last framed message and closes this direction.
    pub(crate) fn send_last(&mut self, message: Bytes) -> Result<(), CallError> {
        Ok(self.body.send_data(message, true)?)
    }

    /// The next message without its frame header; `None` when the server has ended the stream with
    /// status OK.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        loop {
            if self.announced.is_none() && self.received.remaining() >= FRAME_HEADER {
                self.announced = Some(self.received.take_frame_header()?);
            }
            if let Some(length) = self.announced.filter(|length| *length <= self.received.remaining()) {
                self.announced = None;
                return Ok(Some(self.received.copy_to_bytes(length)));
            }
            if !self.receive().await? {
                return Ok(None);
            }
        }
    }

    /// Waits for more bytes; false at the end of the stream.
    async fn receive(&mut self) -> Result<bool, CallError> {
        match &mut self.response {
            StreamResponse::Awaited(response) => {
                self.response = StreamResponse::Open(response_body(response).await?);
                Ok(true)
            }
            StreamResponse::Open(body) => match body.data().await {
                Some(chunk) => {
                    let chunk = chunk?;
                    body.flow_control().release_capacity(chunk.len())?;
                    self.received.push(chunk);
                    Ok(true)
                }
                None => {
                    let trailers = body.trailers().await?;
                    self.response = StreamResponse::Ended;
                    check_status(trailers.as_ref())?;
                    Ok(false)
                }
            },
            StreamResponse::Ended => Ok(false),
        }
    }
}
