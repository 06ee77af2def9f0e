//! Connections: Unix sockets, keepalive enforcement, and clients that reconnect all the time.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{PutRequest, RangeRequest};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::MissedTickBehavior;
use tonic::transport::Endpoint;
use tower::service_fn;

use crate::support::http2::{PING, call_headers, http2_connection};
use crate::support::{
    Server, ServerCommand, TIMEOUT, data_dir, grpc_channel, http_get, http_request_on, kv_client,
};

#[tokio::test]
async fn serves_grpc_and_http_on_a_unix_socket() {
    let directory = tempfile::tempdir().unwrap();
    // A colon in the name does not start a port.
    let socket = directory.path().join("kine.sock:12379");
    let urls = format!("http://127.0.0.1:0,unix://{}", socket.display());
    let server = ServerCommand::new(&data_dir(&directory)).listen(&urls).start();
    assert_eq!(server.addresses()[1], socket.to_str().unwrap());

    let health = http_request_on(UnixStream::connect(&socket).unwrap(), "GET", "/health");
    assert_eq!(health.body, r#"{"health":"true","reason":""}"#);

    let path = socket.clone();
    let connect = service_fn(move |_| {
        let path = path.clone();
        async move { tokio::net::UnixStream::connect(path).await.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://localhost").connect_with_connector(connect).await.unwrap();
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    KvClient::new(channel).put(put).await.unwrap();
    let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    let response = kv_client(&server).await.range(range).await.unwrap().into_inner();
    assert_eq!(response.kvs[0].value, "v", "the listeners serve different stores");

    server.stop();
    assert!(!socket.exists(), "the socket was not removed");
}

/// `printf ... | nc` closes its side of the connection after the request.
#[test]
fn responds_after_the_client_has_closed_its_side() {
    let (server, _directory) = Server::start(&[]);
    let body = r#"{"key": "Zm9v", "value": "YmFy"}"#;
    let put = format!("POST /v3/kv/put HTTP/1.1\r\nhost: h\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let ready = "GET /readyz HTTP/1.1\r\nhost: h\r\n\r\n";
    for (requests, responses) in [(put.clone(), 1), (ready.to_owned(), 1), (format!("{put}{ready}{put}"), 3)]
    {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(requests.as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut received = String::new();
        stream.read_to_string(&mut received).unwrap();
        assert_eq!(received.matches("HTTP/1.1 200 OK").count(), responses, "{requests}\n{received}");
    }
}

/// HTTP/1.1 keeps the connection by default, and HTTP/1.0 on request, as with `ab -k`.
#[test]
fn keeps_http_1_connections_alive() {
    let (server, _directory) = Server::start(&[]);
    for (version, header) in [("HTTP/1.1", "host: h"), ("HTTP/1.0", "connection: keep-alive")] {
        let mut stream = BufReader::new(TcpStream::connect(server.address()).unwrap());
        stream.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
        for _ in 0..3 {
            write!(stream.get_mut(), "GET /health {version}\r\n{header}\r\n\r\n").unwrap();
            let mut response = Vec::new();
            stream.read_until(b'}', &mut response).unwrap();
            let response = String::from_utf8(response).unwrap();
            assert!(response.starts_with(&format!("{version} 200 OK")), "{version}: {response}");
            assert!(version == "HTTP/1.1" || response.contains(header), "{response}");
        }
    }
}

/// The gateway has nothing to send to the client, and so notices only by reading that it has left.
#[test]
fn ends_the_watch_of_a_json_client_that_has_left() {
    let (server, _directory) = Server::start(&[]);
    let watchers = |count: u32| {
        let sample = format!("\netcd_debugging_mvcc_watcher_total {count}\n");
        let deadline = Instant::now() + TIMEOUT;
        while !http_get(server.address(), "/metrics").body.contains(&sample) {
            assert!(Instant::now() < deadline, "there are not {count} watchers");
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    let mut stream = TcpStream::connect(server.address()).unwrap();
    let body = r#"{"create_request": {"key": "Zm9v"}}"#;
    let length = body.len();
    write!(stream, "POST /v3/watch HTTP/1.1\r\nhost: h\r\ncontent-length: {length}\r\n\r\n{body}").unwrap();
    watchers(1);
    drop(stream);
    watchers(0);
}

#[test]
fn a_client_cannot_make_a_library_fill_the_log() {
    let (server, _directory) = Server::start(&[]);
    let mut stream = http2_connection(&server);
    // The HTTP/2 library warns of each acknowledgement of a PING that the server has never sent.
    let acknowledgement = [0, 0, 8, 6, 1, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
    stream.write_all(&acknowledgement.repeat(100)).unwrap();
    stream.write_all(&PING).unwrap();
    let mut received = Vec::new();
    while !received.windows(acknowledgement.len()).any(|frame| frame == acknowledgement) {
        let mut bytes = [0; 64];
        let length = stream.read(&mut bytes).unwrap();
        assert_ne!(length, 0, "the server closed the connection");
        received.extend_from_slice(&bytes[..length]);
    }
    drop(stream);
    server.terminate();
    let (_, log) = server.wait();
    assert!(!log.contains("PING"), "{log}");
}

#[test]
fn closes_a_connection_with_too_many_pings() {
    let (server, _directory) = Server::start(&[]);
    let mut stream = http2_connection(&server);
    for _ in 0..4 {
        stream.write_all(&PING).unwrap();
        std::thread::sleep(Duration::from_millis(50));
    }
    let mut received = Vec::new();
    stream.read_to_end(&mut received).unwrap();
    let reason = b"too_many_pings";
    let at =
        received.windows(reason.len()).position(|window| window == reason).expect("a GOAWAY with reason");
    assert_eq!(received[at - 4..at], [0, 0, 0, 11], "the code is not ENHANCE_YOUR_CALM");
}

#[test]
fn replies_to_pings_at_the_allowed_interval() {
    let (server, _directory) = Server::start(&["--grpc-keepalive-min-time", "100ms"]);
    let mut stream = http2_connection(&server);
    // Without an open request, pings are allowed only every two hours.
    stream.write_all(&call_headers(1, "/etcdserverpb.Watch/Watch")).unwrap();
    for _ in 0..10 {
        std::thread::sleep(Duration::from_millis(150));
        stream.write_all(&PING).unwrap();
    }
    let mut acknowledgement = PING;
    acknowledgement[4] = 1;
    let acknowledged = |received: &[u8]| {
        received.windows(acknowledgement.len()).filter(|window| *window == acknowledgement).count()
    };
    let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
    while acknowledged(&received) < 10 {
        let length = stream.read(&mut buffer).unwrap();
        assert!(length > 0, "the connection was closed");
        received.extend_from_slice(&buffer[..length]);
    }
}

#[test]
fn accepts_a_url_as_authority() {
    let (server, _directory) = Server::start(&[]);
    let mut stream = http2_connection(&server);
    // GET /version with `:authority: http://127.0.0.1:2379`, as etcdctl 3.4 sends it. The second request refers to the fields
    // of the first one.
    let version = b"\x82\x86\x45\x86\x63\xb9\x6c\x41\x8f\x57";
    let url = b"\x41\x8f\x9d\x29\xae\xe3\x0c\x04\x4e\xae\x05\xc0\xb8\x6e\x09\x97\x5f";
    for (number, fields) in [(1, [version.as_slice(), url].concat()), (3, b"\x82\x86\xbf\xbe".to_vec())] {
        stream.write_all(&[0, 0, u8::try_from(fields.len()).unwrap(), 1, 5, 0, 0, 0, number]).unwrap();
        stream.write_all(&fields).unwrap();
    }
    let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
    let responses = |received: &[u8]| received.windows(10).filter(|window| window == b"etcdserver").count();
    while responses(&received) < 2 {
        let length = stream.read(&mut buffer).expect("a response");
        assert!(length > 0, "the connection was closed");
        received.extend_from_slice(&buffer[..length]);
    }
}

/// Short connections in all, and the time between two of them.
const CONNECTIONS: usize = 4000;
const INTERVAL: Duration = Duration::from_millis(1);
/// Short connections open at the same time, so that a slow machine does not run out of descriptors.
const MAX_OPEN: usize = 200;

/// Opens short connections, of which every other one sends a request. Returns how long it took.
async fn reconnect(address: SocketAddr) -> Duration {
    let mut connections = JoinSet::new();
    let started = Instant::now();
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Burst);
    for number in 0..CONNECTIONS {
        interval.tick().await;
        if connections.len() >= MAX_OPEN {
            connections.join_next().await.expect("there are connections").unwrap();
        }
        connections.spawn(async move {
            let channel = grpc_channel(address).await;
            if number.is_multiple_of(2) {
                let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
                KvClient::new(channel).range(range).await.expect("a response");
            }
        });
    }
    connections.join_all().await;
    started.elapsed()
}

/// Puts a key again and again until the task is finished. Returns the number of puts and the longest latency.
async fn put_during(task: &JoinHandle<Duration>, server: &Server) -> (usize, Duration) {
    let mut client = kv_client(server).await;
    let (mut count, mut longest) = (0, Duration::ZERO);
    while !task.is_finished() {
        let started = Instant::now();
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        client.put(put).await.expect("writes work");
        longest = longest.max(started.elapsed());
        count += 1;
    }
    (count, longest)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_new_connections_a_second_do_not_block_writes() {
    let (server, _directory) = Server::start(&[]);
    let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", server.pid())).unwrap().count();
    let before = descriptors();
    let reconnecting = tokio::spawn(reconnect(server.address()));
    let (puts, longest) = put_during(&reconnecting, &server).await;
    let duration = reconnecting.await.unwrap();
    let memory = server.resident_mib();
    println!("{CONNECTIONS} connections in {duration:?}, {puts} puts, longest {longest:?}, {memory} MiB");
    assert!(puts > 0 && longest < Duration::from_secs(5), "a put took {longest:?}");
    let finished = Instant::now();
    while descriptors() > before + 20 {
        let now = descriptors();
        assert!(finished.elapsed() < TIMEOUT, "{now} open descriptors, {before} before the connections");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(http_get(server.address(), "/readyz").status, 200);
}
