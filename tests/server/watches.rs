//! Streams in extreme numbers, and clients that do not read them.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etcd_client::WatchOptions;
use futures_util::{Stream, StreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, WatchCreateRequest,
    WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::support::{Server, TIMEOUT, etcd_client, grpc_channel, kv_client};

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

/// Opens a stream with one watch.
async fn watch(client: WatchClient<Channel>, create: WatchCreateRequest) -> Streaming<WatchResponse> {
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // The server ends the watches when the request side is closed.
    let requests = futures_util::stream::iter([request]).chain(futures_util::stream::pending());
    let mut client = client.max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(requests).await.unwrap().into_inner();
    assert!(next(&mut responses).await.created);
    responses
}

async fn next(responses: &mut Streaming<WatchResponse>) -> WatchResponse {
    let response = tokio::time::timeout(TIMEOUT, responses.message()).await.expect("a response in time");
    response.unwrap().expect("the stream is open")
}

#[tokio::test]
async fn sends_the_revision_to_idle_watches_at_the_interval() {
    let (server, _directory) = Server::start(&["--watch-progress-notify-interval", "200ms"]);
    let mut client = etcd_client(&server).await;
    let options = WatchOptions::new().with_progress_notify();
    let mut stream = client.watch("idle", Some(options)).await.unwrap();
    assert!(stream.message().await.unwrap().unwrap().created());
    client.put("other", "x", None).await.unwrap();
    loop {
        let progress =
            tokio::time::timeout(TIMEOUT, stream.message()).await.expect("a progress notification");
        let progress = progress.unwrap().unwrap();
        assert!(progress.events().is_empty());
        if progress.header().unwrap().revision() == 2 {
            break;
        }
    }
}

const CONNECTIONS: usize = 200;
const STREAMS_PER_CONNECTION: usize = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_twenty_thousand_watch_streams() {
    let (server, _directory) = Server::start(&[]);
    let started = Instant::now();
    let mut opening = JoinSet::new();
    for _ in 0..CONNECTIONS {
        let address = server.address();
        opening.spawn(async move {
            let client = WatchClient::new(grpc_channel(address).await);
            let mut streams = Vec::with_capacity(STREAMS_PER_CONNECTION);
            for _ in 0..STREAMS_PER_CONNECTION {
                let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
                streams.push(watch(client.clone(), create).await);
            }
            streams
        });
    }
    let streams: Vec<_> = opening.join_all().await.into_iter().flatten().collect();
    let memory = server.resident_mib();
    println!("{} streams opened in {:?}, server at {memory} MiB", streams.len(), started.elapsed());

    let started = Instant::now();
    kv_client(&server).await.put(put("k", "v")).await.unwrap();
    for mut stream in streams {
        assert_eq!(next(&mut stream).await.events.len(), 1);
    }
    println!("all of them received the event within {:?}", started.elapsed());
    assert!(memory < 1500, "{memory} MiB");
}

/// Watches on one stream, as of a proxy or of a client with a watch for every key.
const WATCHES: usize = 10_000;
/// One of so many watches gets events.
const STEP: usize = 100;

fn prefix(number: usize) -> String {
    format!("/registry/{number:05}/")
}

/// A stream with a watch on the prefix of every number.
struct ManyWatches {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    /// The number of each watch by the ID that the server chose.
    numbers: HashMap<i64, usize>,
}

impl ManyWatches {
    async fn create(server: &Server) -> Self {
        let (requests, receiver) = mpsc::channel(100);
        let mut client = WatchClient::new(grpc_channel(server.address()).await);
        let mut responses = client.watch(ReceiverStream::new(receiver)).await.unwrap().into_inner();
        let sender = requests.clone();
        tokio::spawn(async move {
            for number in 0..WATCHES {
                let create = WatchCreateRequest {
                    key: prefix(number).into(),
                    // The successor of the prefix: `0` follows `/`.
                    range_end: format!("/registry/{number:05}0").into(),
                    prev_kv: true,
                    ..WatchCreateRequest::default()
                };
                let request_union = Some(RequestUnion::CreateRequest(create));
                sender.send(WatchRequest { request_union }).await.unwrap();
            }
        });
        let mut numbers = HashMap::new();
        for number in 0..WATCHES {
            let response = next(&mut responses).await;
            assert!(response.created && !response.canceled, "{response:?}");
            numbers.insert(response.watch_id, number);
        }
        assert_eq!(numbers.len(), WATCHES, "two watches have the same ID");
        Self { requests, responses, numbers }
    }

    /// Receives one event for each of the watches that get some. Returns their numbers, sorted.
    async fn receive_events(&mut self) -> Vec<usize> {
        let mut received = Vec::new();
        while received.len() < WATCHES / STEP {
            let response = next(&mut self.responses).await;
            let number = self.numbers[&response.watch_id];
            for event in response.events {
                let key = event.kv.unwrap().key;
                assert!(key.starts_with(prefix(number).as_bytes()), "{key:?} for watch {number}");
                received.push(number);
            }
        }
        received.sort_unstable();
        received
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_watches_on_one_stream_get_only_their_events() {
    let (server, _directory) = Server::start(&[]);
    let mut client = kv_client(&server).await;
    let before = server.resident_mib();
    let started = Instant::now();
    let mut watches = ManyWatches::create(&server).await;
    let grown = server.resident_mib().saturating_sub(before);
    println!("{WATCHES} watches created in {:?} for {grown} MiB", started.elapsed());

    let written: Vec<usize> = (0..WATCHES).step_by(STEP).collect();
    for number in &written {
        client.put(put(format!("{}name", prefix(*number)), "v")).await.unwrap();
    }
    assert_eq!(watches.receive_events().await, written);
    let delete = DeleteRangeRequest {
        key: "/registry/".into(),
        range_end: "/registry0".into(),
        ..DeleteRangeRequest::default()
    };
    client.delete_range(delete).await.unwrap();
    assert_eq!(watches.receive_events().await, written);

    // All events up to the revision of a progress notification were sent before it: there are no further ones.
    let request_union = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    watches.requests.send(WatchRequest { request_union }).await.unwrap();
    let progress = next(&mut watches.responses).await;
    assert_eq!((progress.watch_id, progress.events.len()), (-1, 0));
    assert_eq!(progress.header.unwrap().revision, i64::try_from(written.len()).unwrap() + 2);
    assert!(grown < 100, "{grown} MiB for {WATCHES} watches");
}

const WRITES: i64 = 3000;
const VALUE_BYTES: usize = 64 << 10;

/// Reads the events of all writes. Every revision must come once and in order.
async fn receive_all_writes(mut stream: Streaming<WatchResponse>) {
    let mut revision = 2;
    while revision < WRITES + 2 {
        let response = next(&mut stream).await;
        assert!(!response.canceled, "{}", response.cancel_reason);
        for event in response.events {
            assert_eq!(event.kv.unwrap().mod_revision, revision, "an event is missing or repeated");
            revision += 1;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unread_watch_stream_costs_little_memory_and_loses_no_event() {
    let (server, _directory) = Server::start(&[]);
    let create = WatchCreateRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        start_revision: 1,
        ..WatchCreateRequest::default()
    };
    let unread = watch(WatchClient::new(grpc_channel(server.address()).await), create.clone()).await;
    let read = watch(WatchClient::new(grpc_channel(server.address()).await), create).await;
    let reader = tokio::spawn(receive_all_writes(read));
    let mut client = kv_client(&server).await;
    for index in 0..WRITES {
        // Few keys: the current values take little memory, the history takes much.
        client.put(put(format!("k/{}", index % 10), vec![b'x'; VALUE_BYTES])).await.unwrap();
    }
    reader.await.expect("the unread stream does not block the other one");
    let memory = server.resident_mib();
    let history = (usize::try_from(WRITES).unwrap() * VALUE_BYTES) >> 20;
    println!("{history} MiB of events unread, server at {memory} MiB");
    assert!(memory < 160, "{memory} MiB");
    receive_all_writes(unread).await;
}

/// More than the buffers between client and server hold, of requests and of responses.
const KEEP_ALIVES: usize = 100_000;
/// Flow-control windows of the client: bytes of unread responses on the stream and on the connection.
const STREAM_WINDOW: u32 = 64 << 10;
const CONNECTION_WINDOW: u32 = 32 << 20;

/// Waits until the client has sent nothing for half a second.
async fn wait_until_blocked(sent: &AtomicUsize) {
    let (mut before, mut unchanged) = (0, 0);
    while unchanged < 10 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let now = sent.load(Relaxed);
        unchanged = if now == before && now > 0 { unchanged + 1 } else { 0 };
        before = now;
    }
}

/// Opens a stream on which each message is an HTTP/2 frame of its own, as with gRPC in Go. tonic would put several
/// into one. Returns as soon as the headers of the response are there.
async fn keep_alive_stream<R>(server: &Server, requests: R) -> hyper::Response<Incoming>
where
    R: Stream<Item = LeaseKeepAliveRequest> + Send + 'static,
{
    let frames = requests.map(|request| {
        let message = request.encode_to_vec();
        let mut framed = vec![0, 0, 0, 0, u8::try_from(message.len()).expect("a short message")];
        framed.extend(message);
        Ok::<_, Infallible>(Frame::data(Bytes::from(framed)))
    });
    let tcp = TcpStream::connect(server.address()).await.unwrap();
    // The HTTP/2 library closes a connection with many small unread frames, in clients too. With a small window for
    // the stream, the server has to stop before that.
    let (mut sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .handshake(TokioIo::new(tcp))
        .await
        .unwrap();
    tokio::spawn(connection);
    let request = hyper::Request::post("http://server/etcdserverpb.Lease/LeaseKeepAlive")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Box::pin(StreamBody::new(frames)))
        .unwrap();
    sender.send_request(request).await.unwrap()
}

/// Flow control must stop a client that floods the server with the smallest possible messages. The server must not
/// close the connection for the small frames, because that would end all other streams of the client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flow_control_stops_a_client_that_reads_no_responses() {
    let (server, _directory) = Server::start(&[]);
    let mut client = LeaseClient::new(grpc_channel(server.address()).await);
    client.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await.unwrap();
    let sent = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&sent);
    let requests = tokio_stream::iter((0..KEEP_ALIVES).map(move |_| {
        counter.fetch_add(1, Relaxed);
        LeaseKeepAliveRequest { id: 1 }
    }));
    let response = keep_alive_stream(&server, requests).await;
    assert!(!response.headers().contains_key("date"), "etcd sends no such metadata");
    wait_until_blocked(&sent).await;
    let blocked_after = sent.load(Relaxed);
    println!("blocked after {blocked_after} requests");
    assert!(blocked_after < KEEP_ALIVES, "the server accepts requests without limit");
    let responses = response.into_body().collect().await.expect("the stream stays open");
    assert_eq!(responses.trailers().unwrap()["grpc-status"], "0");
    let responses = responses.to_bytes();
    let response_bytes = 5 + usize::from(responses[4]);
    assert_eq!(responses.len(), KEEP_ALIVES * response_bytes, "a response is missing");
}
