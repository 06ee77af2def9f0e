//! One client connection: TLS handshake, HTTP/1.1 or HTTP/2, and its requests.
//!
//! The HTTP library usually spawns a task for each HTTP/2 stream, which the runtime wakes and schedules by itself. Here
//! the [`InlineExecutor`] polls a request where it arrives, and the [`ConnectionDriver`] polls the pending requests in
//! the task of their connection. So requests that complete at the same time are finished together, and one system call
//! writes their responses. This halves the CPU time of a small read.
//!
//! Two kinds of requests do not fit into this scheme. A long read would block the other requests of the
//! thread, so it moves to the [`OffloadPool`]. A streaming call stays pending and is polled again when it is
//! woken.
//!
//! The order during shutdown: the HTTP library sends GOAWAY, so that clients open new requests elsewhere.
//! Pending requests finish, streams end with an error, and the buffered responses are written before the
//! socket is closed.
//!
//! A put, for example, takes this way:
//!
//! 1. The driver polls the HTTP library, which reads the request and passes it to the executor. The executor
//!    polls it once: it submits the command to the pipeline, and is pending.
//! 2. The reply of the pipeline wakes the request, and with it the task of the connection.
//! 3. The driver polls the request, which completes and wakes the HTTP library. That is a second round of the
//!    same poll.
//! 4. The HTTP library writes the response to the buffer. Nothing makes progress any more, so the buffer is
//!    written to the socket, with the responses to all requests that were committed in the same batch.

use std::cell::Cell;
use std::convert::Infallible;
use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use certificates::Owner;
use futures_util::future::Either;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use futures_util::task::AtomicWaker;
use http::{Request, Response, Version};
use hyper::body::{Body, Incoming};
use hyper::rt::Executor;
use hyper::service::Service;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufReader};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::stream::BufferedStream;
use super::tls::TlsAcceptor;
use crate::config::Keepalive;
use crate::response_memory::SendProgress;

/// The first byte of a TLS connection (RFC 8446, section 5.1). No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 22;
/// Time to write the last responses to a client after its connection has ended. A client that does not read
/// must not delay the shutdown for longer.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for an HTTP/1.1 client to send the headers of a request; the same as in etcd. For HTTP/2, the
/// keepalive detects dead clients instead.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Time for the response to an HTTP/1.1 client that has closed its side of the connection. It may still read, as many versions
/// of `nc` do, or it is gone. Requests take no longer, only watches.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(10);
/// Flow control window of an HTTP/2 stream, twice the default. Most requests are far smaller, and a client
/// that sends a larger one waits for one more round trip.
const STREAM_WINDOW: u32 = 128 << 10;
/// Flow control window of an HTTP/2 connection, which limits the memory for its unread data.
///
/// The HTTP library also ends a connection if small frames stay unread: it counts what each lacks to 256 bytes, and
/// the limit is half of this window. While the server is slow, a client cuts its messages into frames of any size, to use
/// each byte that the window of its stream gets. With this size it may fill that window with frames of a single byte.
const CONNECTION_WINDOW: u32 = 64 << 20;
/// The most bytes of the headers of a request, which can contain a long token. etcd accepts 1 MB or more, but the HTTP library
/// has a limit for the number of headers, too.
const MAX_HEADERS: u32 = 256 << 10;
/// Streams that a client can open and reset before the server has processed them. kube-apiserver cancels hundreds of
/// watches at once.
const PENDING_RESETS: usize = 2048;
/// The most bytes that the requests of a connection copy from the state before other tasks of the thread run: about a
/// millisecond.
const COPIED_PER_TURN: usize = 4 << 20;
/// The most of it at once.
const COPIED_AT_ONCE: usize = 1 << 20;
/// How often a connection and its requests are polled in turn before other tasks of the thread run. The
/// actors of the write path may be among them, see `actors/src/runtime/threads.rs`.
const MAX_ROUNDS: usize = 8;

/// Responds to the requests of all connections of a listener. `api/mux.rs` implements it. It cannot fail:
/// errors are responses.
pub(crate) trait ClientService:
    Service<
        Request<Incoming>,
        Response = Response<<Self as ClientService>::ResponseBody>,
        Error = Infallible,
        Future: Send + 'static,
    > + Clone
    + Send
    + 'static
{
    /// The body of a response.
    type ResponseBody: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static;

    /// The service for a connection from this address.
    fn for_client(self, address: String) -> Self;

    /// Tells whether the client of this connection reads its responses.
    fn send_progress(&self) -> Arc<SendProgress>;

    /// The service for a connection whose client has a certificate with this common name.
    fn for_common_name(self, common_name: String) -> Self;
}

/// A byte stream to a client.
pub(super) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for S {}

/// Options for all connections.
#[derive(Clone)]
pub(super) struct ConnectionOptions {
    /// Limits for the pings of clients, and the intervals of the server's own.
    pub(super) keepalive: Keepalive,
    /// Announced to the client. gRPC clients keep to it, and queue further requests.
    pub(super) max_concurrent_streams: u32,
    /// Cancelled when the server stops. Connections then finish their pending requests.
    pub(super) stopping: CancellationToken,
    /// Runs the requests that called [`offload_current_request`].
    pub(super) offload: Handle,
}

/// What a listener serves. With both, the first byte of a client decides, as in etcd.
#[derive(Clone)]
pub(super) struct Protocols<S> {
    /// The service for connections without TLS.
    pub(super) plain: Option<S>,
    /// The service for connections with TLS.
    pub(super) tls: Option<(Arc<TlsAcceptor>, S)>,
}

/// Serves the connection from an address until either side closes it.
///
/// # Errors
/// If the TLS handshake fails or takes too long, or if the connection breaks.
pub(super) async fn serve<S: ClientService>(
    (stream, from): (Box<dyn ByteStream>, String),
    protocols: Protocols<S>,
    options: ConnectionOptions,
) -> Result<()> {
    match protocols {
        Protocols { plain: Some(service), tls: None } => serve_http(stream, from, service, &options).await,
        Protocols { plain: None, tls: Some(tls) } => serve_tls(stream, from, tls, &options).await,
        Protocols { plain: Some(service), tls: Some(tls) } => {
            // The buffer holds only the first byte, so later reads do not pass through it.
            let mut stream = BufReader::with_capacity(1, stream);
            let first = tokio::select! {
                first = stream.fill_buf() => first?.first().copied(),
                () = tokio::time::sleep(HEADER_TIMEOUT) => return Ok(()),
                () = options.stopping.cancelled() => return Ok(()),
            };
            match first {
                Some(TLS_HANDSHAKE) => serve_tls(stream, from, tls, &options).await,
                _ => serve_http(stream, from, service, &options).await,
            }
        }
        Protocols { plain: None, tls: None } => Ok(()),
    }
}

async fn serve_tls<S: ClientService>(
    stream: impl ByteStream,
    from: String,
    (tls, service): (Arc<TlsAcceptor>, S),
    options: &ConnectionOptions,
) -> Result<()> {
    let stream = tls.accept(stream, &from).await?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let service = match certificate.and_then(|certificate| Owner::of(certificate).ok()?.common_name) {
        Some(common_name) => service.for_common_name(common_name),
        None => service,
    };
    serve_http(stream, from, service, options).await
}

/// Serves HTTP/1.1 or HTTP/2. The first bytes of the client decide.
async fn serve_http<S: ClientService>(
    stream: impl ByteStream,
    from: String,
    service: S,
    options: &ConnectionOptions,
) -> Result<()> {
    let service = service.for_client(from.clone());
    let progress = service.send_progress();
    let requests = PendingRequests::new(options.offload.clone());
    let http = http_builder(options, requests.executor());
    let stream = BufferedStream::new(stream, options.keepalive.min_time);
    let service = MovableRequests { service, offload: options.offload.clone() };
    let connection = http.serve_connection(TokioIo::new(stream.clone()), service);
    let mut driver = std::pin::pin!(ConnectionDriver::new(connection, requests, stream.clone()));
    let abandoned = async {
        poll_fn(|context| stream.poll_half_closed(context)).await;
        tokio::time::sleep(HALF_CLOSED_TIMEOUT).await;
    };
    let result = tokio::select! {
        // The driver reads first, because only the HTTP library may wait for more bytes of a request.
        biased;
        result = driver.as_mut() => result,
        () = options.stopping.cancelled() => {
            driver.as_mut().connection().graceful_shutdown();
            driver.await
        }
        () = abandoned => Ok(()),
        () = progress.stalled() => {
            tracing::warn!(from, "closed a connection: its client reads no responses, and other clients need their memory");
            return Ok(());
        }
    };
    // The last poll of the driver may have left bytes in the buffer, such as the final GOAWAY frame.
    let flushed = poll_fn(|context| stream.write_out(context));
    let _client_may_be_gone = tokio::time::timeout(FLUSH_TIMEOUT, flushed).await;
    result.map_err(|error| anyhow!(error))
}

/// Options of the HTTP library. It has no timer of its own, and would panic in the keepalive without one.
fn http_builder(options: &ConnectionOptions, executor: InlineExecutor) -> auto::Builder<InlineExecutor> {
    let mut builder = auto::Builder::new(executor);
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).half_close(true);
    builder
        .http2()
        // gRPC clients would get it as metadata, which etcd does not send. `api/mux.rs` adds it to other responses.
        .auto_date_header(false)
        .timer(TokioTimer::new())
        .keep_alive_interval(options.keepalive.interval)
        .keep_alive_timeout(options.keepalive.timeout)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_pending_accept_reset_streams(PENDING_RESETS)
        .max_header_list_size(MAX_HEADERS)
        .max_concurrent_streams(options.max_concurrent_streams);
    builder
}

pin_project_lite::pin_project! {
    /// Polls a connection and its requests until none makes progress, then writes the coalesced output.
    struct ConnectionDriver<C, S> {
        #[pin]
        connection: C,
        // Requests that were pending when they were last polled.
        requests: PendingRequests,
        // The driver's clone of the stream, to write the responses.
        stream: BufferedStream<S>,
        // Collects the wakes of the connection and of the requests.
        wake_flag: Arc<WakeFlag>,
        // A waker for `wake_flag`, made once instead of for every poll.
        waker: Waker,
    }
}

/// The waker for the connection and its requests.
///
/// While the driver polls them, a wake only sets a flag, which causes another round. The task is woken only between
/// its polls, so a request that wakes its own connection costs no scheduling.
///
/// A request can also be woken by another thread at any time. The order of the two flags in `take` ensures
/// that such a wake either causes another round or wakes the task.
#[derive(Default)]
struct WakeFlag {
    /// Whether there was a wake since the last round.
    woken: AtomicBool,
    /// Whether the driver is polling, and will look at `woken` again.
    polling: AtomicBool,
    /// Wakes the task of the driver.
    task: AtomicWaker,
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.store(true, Ordering::SeqCst);
        if !self.polling.load(Ordering::SeqCst) {
            self.task.wake();
        }
    }
}

impl WakeFlag {
    /// Returns whether there was a wake in this round. If not, the next one wakes the task.
    fn take(&self) -> bool {
        // Cleared before the flag is read: a wake in between then wakes the task and is not lost.
        self.polling.store(false, Ordering::SeqCst);
        let woken = self.woken.swap(false, Ordering::SeqCst);
        self.polling.store(woken, Ordering::SeqCst);
        woken
    }
}

impl<C, S> ConnectionDriver<C, S> {
    fn new(connection: C, requests: PendingRequests, stream: BufferedStream<S>) -> Self {
        let wake_flag = Arc::new(WakeFlag::default());
        Self { connection, requests, stream, waker: Waker::from(Arc::clone(&wake_flag)), wake_flag }
    }

    fn connection(self: Pin<&mut Self>) -> Pin<&mut C> {
        self.project().connection
    }
}

impl<C, S> Future for ConnectionDriver<C, S>
where
    C: Future,
    S: AsyncRead + AsyncWrite + Unpin,
{
    type Output = C::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<C::Output> {
        let mut this = self.project();
        this.wake_flag.task.register(context.waker());
        this.wake_flag.polling.store(true, Ordering::SeqCst);
        this.wake_flag.woken.swap(false, Ordering::SeqCst);
        COPIES_LEFT.set(COPIED_PER_TURN);
        let mut inner = Context::from_waker(this.waker);
        let mut rounds = 0;
        let result = loop {
            // The connection comes first: it reads new requests, which `poll_all` then includes, and in the
            // next round it takes their responses.
            let result = this.connection.as_mut().poll(&mut inner);
            this.requests.poll_all(&mut inner);
            rounds += 1;
            if result.is_ready() || !this.wake_flag.take() {
                break result;
            }
            if rounds == MAX_ROUNDS {
                // The task continues after others had their turn. Wakes from now on reach it directly.
                this.wake_flag.polling.store(false, Ordering::SeqCst);
                context.waker().wake_by_ref();
                break result;
            }
        };
        COPIES_LEFT.set(usize::MAX);
        // The HTTP library notices a broken stream with its next read or write.
        let _pending_or_broken = this.stream.write_out(context);
        result
    }
}

type RequestFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A request that is being served. Its output is the rest of the work, if that continues in the [`OffloadPool`].
struct InlineRequest(Option<RequestFuture>);

thread_local! {
    /// Whether the request that this thread polls has called [`offload_current_request`]. A request cannot
    /// reach its executor in another way, because the HTTP library hides it in a future of its own.
    static OFFLOAD: Cell<bool> = const { Cell::new(false) };
    /// Bytes that requests may still copy in this turn of their connection. There is no limit outside of one.
    static COPIES_LEFT: Cell<usize> = const { Cell::new(usize::MAX) };
}

/// Whether the calling request may copy so many bytes now. If not, it must [move](offload_current_request) first.
pub(crate) fn may_copy(bytes: usize) -> bool {
    let left = COPIES_LEFT.get();
    if left == usize::MAX {
        return true;
    }
    let may_copy = bytes <= left.min(COPIED_AT_ONCE);
    if may_copy {
        COPIES_LEFT.set(left - bytes);
    }
    may_copy
}

/// Whether the calling request runs in the task of its connection.
pub(crate) fn is_inline() -> bool {
    COPIES_LEFT.get() != usize::MAX
}

/// Moves the calling request to the [`OffloadPool`], so that its long work does not block the other requests
/// of its connection and thread. Call it before the long work: the request continues on another thread.
pub(crate) async fn offload_current_request() {
    OFFLOAD.set(true);
    tokio::task::yield_now().await;
}

impl Future for InlineRequest {
    type Output = Option<RequestFuture>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<RequestFuture>> {
        let Some(future) = &mut self.0 else {
            return Poll::Ready(None);
        };
        // Only a call during this poll counts.
        OFFLOAD.set(false);
        if future.as_mut().poll(context).is_ready() {
            return Poll::Ready(None);
        }
        if OFFLOAD.take() {
            return Poll::Ready(self.0.take());
        }
        Poll::Pending
    }
}

/// Lets the requests of HTTP/1.1 move to the [`OffloadPool`], too. The HTTP library has no executor for them: it polls
/// them in the task of the connection.
struct MovableRequests<S> {
    service: S,
    offload: Handle,
}

impl<S: ClientService> Service<Request<Incoming>> for MovableRequests<S> {
    type Response = S::Response;
    type Error = Infallible;
    type Future = Either<S::Future, MovableRequest<S::Future>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        if request.version() == Version::HTTP_2 {
            return Either::Left(self.service.call(request));
        }
        let request = Some(Box::pin(self.service.call(request)));
        Either::Right(MovableRequest { request, moved: None, offload: self.offload.clone() })
    }
}

/// A request of HTTP/1.1: in the task of its connection, or moved.
struct MovableRequest<F: Future> {
    /// None once it has moved.
    request: Option<Pin<Box<F>>>,
    moved: Option<JoinHandle<F::Output>>,
    offload: Handle,
}

impl<F: Future<Output: Send + 'static> + Send + 'static> Future for MovableRequest<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if let Some(request) = &mut self.request {
            // Only a call during this poll counts.
            OFFLOAD.set(false);
            if let Poll::Ready(response) = request.as_mut().poll(context) {
                return Poll::Ready(response);
            }
            if !OFFLOAD.take() {
                return Poll::Pending;
            }
        }
        if let Some(request) = self.request.take() {
            self.moved = Some(self.offload.spawn(request));
        }
        match &mut self.moved {
            // The pool stops after the connections. A request that it does not finish needs no response.
            Some(moved) => ready!(Pin::new(moved).poll(context)).map_or(Poll::Pending, Poll::Ready),
            None => Poll::Pending,
        }
    }
}

/// The executor that the HTTP library gives new requests to. It polls them at once and queues those that are pending.
#[derive(Clone)]
struct InlineExecutor {
    /// Requests that the driver has not polled yet. Only its task uses the lock, so it is always free.
    new: Arc<Mutex<Vec<InlineRequest>>>,
    /// The runtime of the [`OffloadPool`].
    offload: Handle,
}

impl<F> Executor<F> for InlineExecutor
where
    F: Future<Output = ()> + Send + 'static,
{
    /// Polls a new request. A read from memory completes here.
    fn execute(&self, request: F) {
        let mut request = InlineRequest(Some(Box::pin(request)));
        // A pending request is polled again by the driver, and registers the driver's waker then.
        let mut context = Context::from_waker(Waker::noop());
        match Pin::new(&mut request).poll(&mut context) {
            // This runs while the driver polls the connection, and cannot reach its list of pending requests.
            Poll::Pending => self.new.lock().push(request),
            Poll::Ready(rest) => self.offload(rest),
        }
    }
}

impl InlineExecutor {
    fn offload(&self, rest: Option<RequestFuture>) {
        if let Some(rest) = rest {
            self.offload.spawn(rest);
        }
    }
}

/// The pending requests of a connection.
struct PendingRequests {
    executor: InlineExecutor,
    pending: FuturesUnordered<InlineRequest>,
}

impl PendingRequests {
    fn new(offload: Handle) -> Self {
        Self { executor: InlineExecutor { new: Arc::default(), offload }, pending: FuturesUnordered::new() }
    }

    fn executor(&self) -> InlineExecutor {
        self.executor.clone()
    }

    /// Polls all requests that were woken, until none makes progress.
    fn poll_all(&mut self, context: &mut Context<'_>) {
        self.pending.extend(self.executor.new.lock().drain(..));
        while let Poll::Ready(Some(rest)) = self.pending.poll_next_unpin(context) {
            self.executor.offload(rest);
        }
    }
}

/// Threads for requests with long computations, such as large reads.
///
/// It is a separate runtime, because the one that serves connections may have a single thread. A page of 500
/// keys took 334 instead of 500 us of CPU time after this separation.
pub(super) struct OffloadPool(Option<Runtime>);

impl OffloadPool {
    /// Starts the threads. They sleep while there are no long requests.
    pub(super) fn start(threads: usize) -> Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name("serve-long")
            .enable_all()
            .build()
            .context("cannot start the threads for long requests")?;
        Ok(Self(Some(runtime)))
    }

    pub(super) fn handle(&self) -> Handle {
        self.0.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone())
    }
}

impl Drop for OffloadPool {
    /// Does not wait for the threads, because Tokio forbids that in an async context. Pending requests already had the
    /// time of `--drain-timeout`.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadBuf, duplex};
    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl Wake for Counter {
        fn wake(self: Arc<Self>) {
            self.increment();
        }
    }

    impl Counter {
        fn increment(&self) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }

        fn count(&self) -> usize {
            self.0.load(Ordering::SeqCst)
        }
    }

    /// A connection that writes a byte and reads whenever it is polled.
    fn echo(mut stream: BufferedStream<DuplexStream>, polls: Arc<Counter>) -> impl Future<Output = ()> {
        poll_fn(move |context| {
            polls.increment();
            let _ready = Pin::new(&mut stream).poll_write(context, b".");
            let _pending = Pin::new(&mut stream).poll_read(context, &mut ReadBuf::new(&mut [0; 8]));
            Poll::Pending
        })
    }

    #[tokio::test]
    async fn writes_output_after_a_poll_and_wakes_on_input() {
        let (mut client, server) = duplex(64);
        let (stream, polls, wakes) =
            (BufferedStream::new(server, Duration::ZERO), Arc::default(), Arc::<Counter>::default());
        let connection = echo(stream.clone(), Arc::clone(&polls));
        let requests = PendingRequests::new(Handle::current());
        let mut driver = std::pin::pin!(ConnectionDriver::new(connection, requests, stream));
        let waker = Waker::from(Arc::clone(&wakes));
        assert!(driver.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!((client.read_u8().await.unwrap(), polls.count()), (b'.', 1));
        let before = wakes.count();
        client.write_all(b"hello").await.unwrap();
        assert_eq!(wakes.count(), before + 1);
    }

    #[tokio::test]
    async fn a_request_that_wakes_its_connection_does_not_wake_the_task() {
        let (_client, server) = duplex(64);
        let (wakes, requests) = (Arc::<Counter>::default(), PendingRequests::new(Handle::current()));
        let (reply, replied) = oneshot::channel::<()>();
        let (respond, mut response) = oneshot::channel::<()>();
        requests.executor().execute(async move {
            replied.await.unwrap();
            respond.send(()).unwrap();
        });
        let connection = poll_fn(move |context| Pin::new(&mut response).poll(context).map(Result::unwrap));
        let stream = BufferedStream::new(server, Duration::ZERO);
        let mut driver = std::pin::pin!(ConnectionDriver::new(connection, requests, stream));
        let waker = Waker::from(Arc::clone(&wakes));
        let mut context = Context::from_waker(&waker);
        assert!(driver.as_mut().poll(&mut context).is_pending());
        assert_eq!(wakes.count(), 0);
        reply.send(()).unwrap();
        assert_eq!(wakes.count(), 1);
        assert!(driver.as_mut().poll(&mut context).is_ready());
        assert_eq!(wakes.count(), 1);
    }

    #[tokio::test]
    async fn a_busy_connection_lets_other_tasks_run() {
        let (_client, server) = duplex(64);
        let wakes = Arc::<Counter>::default();
        let busy = poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        let requests = PendingRequests::new(Handle::current());
        let mut driver = std::pin::pin!(ConnectionDriver::new(
            busy,
            requests,
            BufferedStream::new(server, Duration::ZERO)
        ));
        let waker = Waker::from(Arc::clone(&wakes));
        assert!(driver.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(wakes.count(), 1);
    }

    #[tokio::test]
    async fn requests_copy_a_limited_amount_in_a_turn_of_their_connection() {
        let (_client, server) = duplex(64);
        let connection = poll_fn(|_| {
            assert!(is_inline() && !may_copy(COPIED_AT_ONCE + 1));
            Poll::Ready((0..100).filter(|_| may_copy(COPIED_AT_ONCE)).count())
        });
        let stream = BufferedStream::new(server, Duration::ZERO);
        let requests = PendingRequests::new(Handle::current());
        let copies = ConnectionDriver::new(connection, requests, stream).await;
        assert_eq!(copies, COPIED_PER_TURN / COPIED_AT_ONCE);
        assert!(!is_inline() && may_copy(COPIED_PER_TURN + 1), "there is no limit elsewhere");
    }

    #[tokio::test]
    async fn completes_a_request_that_is_not_pending_inline() {
        let requests = PendingRequests::new(Handle::current());
        let done = Arc::<Counter>::default();
        let counted = Arc::clone(&done);
        requests.executor().execute(async move { counted.increment() });
        assert_eq!(done.count(), 1);
        assert!(requests.executor.new.lock().is_empty());
    }

    #[tokio::test]
    async fn completes_pending_requests_together() {
        let mut requests = PendingRequests::new(Handle::current());
        let done = Arc::<Counter>::default();
        let replies: Vec<_> = (0..3)
            .map(|_| {
                let (reply, replied) = oneshot::channel::<()>();
                let done = Arc::clone(&done);
                requests.executor().execute(async move {
                    replied.await.unwrap();
                    done.increment();
                });
                reply
            })
            .collect();
        let mut context = Context::from_waker(Waker::noop());
        requests.poll_all(&mut context);
        assert_eq!((done.count(), requests.pending.len()), (0, 3));
        replies.into_iter().for_each(|reply| reply.send(()).unwrap());
        requests.poll_all(&mut context);
        assert_eq!((done.count(), requests.pending.len()), (3, 0));
    }

    #[tokio::test]
    async fn offloads_a_new_request() {
        let requests = PendingRequests::new(Handle::current());
        let (done, finished) = oneshot::channel();
        requests.executor().execute(async move {
            offload_current_request().await;
            done.send(tokio::task::try_id()).unwrap();
        });
        assert!(requests.executor.new.lock().is_empty());
        assert_ne!(finished.await.unwrap(), tokio::task::try_id());
    }

    #[tokio::test]
    async fn offloads_a_pending_request() {
        let mut requests = PendingRequests::new(Handle::current());
        let (go, wait) = oneshot::channel();
        let (done, finished) = oneshot::channel();
        requests.executor().execute(async move {
            wait.await.unwrap();
            offload_current_request().await;
            done.send(tokio::task::try_id()).unwrap();
        });
        go.send(()).unwrap();
        requests.poll_all(&mut Context::from_waker(Waker::noop()));
        assert!(requests.pending.is_empty());
        assert_ne!(finished.await.unwrap(), tokio::task::try_id());
    }

    #[tokio::test]
    async fn offloads_a_request_of_http_1() {
        let here = std::thread::current().id();
        let pool = OffloadPool::start(1).unwrap();
        let request = async {
            let before = std::thread::current().id();
            offload_current_request().await;
            (before, std::thread::current().id())
        };
        let (before, after) =
            MovableRequest { request: Some(Box::pin(request)), moved: None, offload: pool.handle() }.await;
        assert!(before == here && after != here);
    }
}
