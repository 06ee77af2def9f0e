//! The targets for the ports of a server. It runs in this process, with its log on Dqlite, and serves all inputs.

use std::ffi::OsString;
use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

use prost::Message as _;
use proto::peer::Handshake;
use socket2::Socket;
use tokio::signal::unix::{SignalKind, signal};

use crate::folders::scratch;

/// Limit for the start, and for the end of a connection after the client has closed its half.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a response before the client closes its half of the connection. Some requests have none.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(20);
/// The first bytes of an HTTP/2 client, with an empty SETTINGS frame (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// Separates the path of a request from its message.
const SEPARATOR: u8 = b'\n';

static SERVER: LazyLock<Server> = LazyLock::new(Server::start);

struct Server {
    folder: tempfile::TempDir,
    peer_address: String,
    /// The beginning of every message for the peer service: its field 1.
    handshake: Vec<u8>,
}

impl Server {
    fn start() -> Self {
        // In the programs of cargo-fuzz, `main` is libFuzzer's, so Rust does not ignore this signal.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async { signal(SignalKind::pipe()).map(drop) }).expect("a signal handler");
        let folder = scratch();
        let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
        let peer_address = free.expect("loopback has a free port").to_string();
        let path = folder.path().display();
        let arguments = [
            "taffrail".to_owned(),
            "--backend=dqlite".to_owned(),
            "--log-level=error".to_owned(),
            format!("--data-dir={path}/data"),
            format!("--listen-client-urls=unix://{path}/client"),
            "--advertise-client-urls=http://127.0.0.1:1".to_owned(),
            format!("--listen-peer-urls=http://{peer_address}"),
            format!("--initial-advertise-peer-urls=http://{peer_address}"),
            format!("--initial-cluster=default=http://{peer_address}"),
        ];
        thread::spawn(move || {
            let ended = taffrail::run(arguments.into_iter().map(OsString::from), std::iter::empty());
            eprintln!("the server ended: {ended:?}");
            std::process::abort();
        });
        let started = Instant::now();
        while UnixStream::connect(folder.path().join("client")).is_err() {
            assert!(started.elapsed() < TIMEOUT, "the server does not start");
            thread::sleep(Duration::from_millis(10));
        }
        let id =
            fs::read_to_string(folder.path().join("data/cluster-id")).expect("the server has a cluster ID");
        let id = id.lines().nth(1).and_then(|id| u64::from_str_radix(id, 16).ok());
        let handshake = Handshake {
            protocol: 1,
            oldest_protocol: 1,
            cluster_id: id.expect("the second line is the ID"),
            from_member_id: 2,
            to_member_id: 0,
        };
        let mut encoded = vec![1 << 3 | 2];
        handshake.encode_length_delimited(&mut encoded).expect("a vector grows");
        Self { folder, peer_address, handshake: encoded }
    }

    fn connect_client(&self) -> Socket {
        let client = UnixStream::connect(self.folder.path().join("client"));
        client.expect("the server accepts connections").into()
    }
}

/// Any bytes after the beginning of an HTTP/2 connection.
pub fn http2(input: &[u8]) {
    exchange(SERVER.connect_client(), &[PREFACE, input].concat());
}

/// A gRPC call: the path of the method, a line feed, and the message.
pub fn grpc(input: &[u8]) {
    if let Some((path, message)) = split(input) {
        exchange(SERVER.connect_client(), &grpc_call(path, message));
    }
}

/// A call of the peer service, like [`grpc`]. The handshake is added to the message.
pub fn peer(input: &[u8]) {
    if let Some((path, message)) = split(input) {
        let peer = TcpStream::connect(&SERVER.peer_address).expect("the member accepts connections");
        exchange(peer.into(), &grpc_call(path, &[&SERVER.handshake, message].concat()));
    }
}

/// A request to the JSON gateway: the path, a line feed, and the body.
pub fn gateway(input: &[u8]) {
    if let Some((path, body)) = split(input) {
        let length = body.len();
        let head = format!("POST {path} HTTP/1.1\r\nhost: fuzz\r\ncontent-length: {length}\r\n\r\n");
        exchange(SERVER.connect_client(), &[head.as_bytes(), body].concat());
    }
}

/// The path, if it is one without spaces, and the rest of the input.
fn split(input: &[u8]) -> Option<(&str, &[u8])> {
    let end = input.iter().position(|byte| *byte == SEPARATOR)?;
    let path = std::str::from_utf8(&input[..end]).ok()?;
    let is_path =
        path.starts_with('/') && path.len() < 127 && path.bytes().all(|byte| byte.is_ascii_graphic());
    is_path.then_some((path, &input[end + 1..]))
}

/// The frames of a gRPC call with one message.
fn grpc_call(path: &str, message: &[u8]) -> Vec<u8> {
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    let mut headers = Vec::new();
    let fields = [
        (":method", "POST"),
        (":scheme", "http"),
        (":authority", "fuzz"),
        (":path", path),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    for (name, value) in fields {
        // A literal without indexing, and lengths below 127 (RFC 7541, section 6.2.2).
        headers.push(0);
        for text in [name, value] {
            headers.push(text.len() as u8);
            headers.extend_from_slice(text.as_bytes());
        }
    }
    let data = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let mut call = PREFACE.to_vec();
    frame(&mut call, 1, END_HEADERS, &headers);
    let mut chunks = data.chunks(1 << 14).peekable();
    while let Some(chunk) = chunks.next() {
        frame(&mut call, 0, if chunks.peek().is_none() { END_STREAM } else { 0 }, chunk);
    }
    call
}

/// Appends a frame of stream 1 (RFC 9113, section 4.1).
fn frame(out: &mut Vec<u8>, kind: u8, flags: u8, payload: &[u8]) {
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind, flags, 0, 0, 0, 1]);
    out.extend_from_slice(payload);
}

/// Sends a request, waits a short time for a response, and closes its half of the connection. The server may close the
/// connection at any time, and must do so now.
fn exchange(mut server: Socket, request: &[u8]) {
    let mut buffer = [0; 1 << 14];
    server.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("the timeout is not zero");
    if server.write_all(request).is_err() || matches!(server.read(&mut buffer), Ok(0)) {
        return;
    }
    let closed = Instant::now();
    let _already_closed = server.shutdown(Shutdown::Write);
    loop {
        match server.read(&mut buffer) {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                assert!(closed.elapsed() < TIMEOUT, "the server does not close the connection");
            }
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
    }
}
