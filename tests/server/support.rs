//! A server process, and clients for it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use etcd_client::Client;
use proto::etcdserverpb::kv_client::KvClient;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

pub(crate) mod certificates;
pub(crate) mod http2;

/// The binary under test.
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_taffrail");
/// Limit for everything that takes milliseconds on an idle machine. Machines that run tests are busy.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The command line of a server.
pub(crate) struct ServerCommand {
    command: Command,
    listen_flag: &'static str,
    listen_urls: String,
}

impl ServerCommand {
    /// A server with this data directory, on a port that the kernel chooses.
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self::with_wrapper(&[], data_dir)
    }

    /// The same, started through another program, such as `unshare`, and its arguments.
    pub(crate) fn with_wrapper(wrapper: &[&str], data_dir: &Path) -> Self {
        let mut arguments = wrapper.iter().copied().chain([BINARY]);
        let mut command = Command::new(arguments.next().expect("there is at least the binary"));
        command.args(arguments).arg("--data-dir").arg(data_dir).args(["--log-format", "json"]);
        Self { command, listen_flag: "--listen-client-urls", listen_urls: "http://127.0.0.1:0".to_owned() }
    }

    /// A server in the place of k8s-dqlite, through a link with that name beside the storage directory.
    pub(crate) fn k8s_dqlite(storage: &Path) -> Self {
        let program = storage.with_file_name("k8s-dqlite");
        if !program.exists() {
            std::os::unix::fs::symlink(BINARY, &program).expect("a link");
        }
        let mut command = Command::new(program);
        command.arg("--storage-dir").arg(storage);
        Self { command, listen_flag: "--listen", listen_urls: "tcp://127.0.0.1:0".to_owned() }
    }

    pub(crate) fn flags(mut self, flags: &[&str]) -> Self {
        self.command.args(flags);
        self
    }

    pub(crate) fn listen(mut self, urls: &str) -> Self {
        urls.clone_into(&mut self.listen_urls);
        self
    }

    pub(crate) fn env(mut self, name: &str, value: &str) -> Self {
        self.command.env(name, value);
        self
    }

    /// Starts the process and waits until it serves clients.
    pub(crate) fn start(self) -> Server {
        match self.try_start() {
            Ok(server) => server,
            Err((status, log)) => panic!("the server exited with {status}:\n{log}"),
        }
    }

    /// The same. If the server exits instead, returns its status and its log.
    pub(crate) fn try_start(mut self) -> Result<Server, (ExitStatus, String)> {
        self.command.args([self.listen_flag, &self.listen_urls]).stderr(Stdio::piped()).stdout(Stdio::null());
        let mut child = self.command.spawn().unwrap_or_else(|error| panic!("{:?}: {error}", self.command));
        let lines = read_lines(&mut child);
        let (mut log, mut addresses) = (Vec::new(), Vec::new());
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => {
                    let message: Value = serde_json::from_str(&line).unwrap_or_default();
                    // Not the address of a cluster member.
                    if message["traffic"].is_string()
                        && let Some(address) = message["address"].as_str()
                    {
                        addresses.push(address.to_owned());
                    }
                    log.push(line);
                    // etcd's own message: other programs wait for it too.
                    if message["msg"] == "ready to serve client requests" {
                        return Ok(Server { child, addresses, lines, log });
                    }
                }
                Err(RecvTimeoutError::Disconnected) => {
                    return Err((child.wait().expect("the exit status"), log.join("\n")));
                }
                Err(RecvTimeoutError::Timeout) => {
                    let _already_exited = child.kill();
                    panic!("the server was not ready after {TIMEOUT:?}:\n{}", log.join("\n"));
                }
            }
        }
    }
}

/// Reads the log on a thread of its own, so that the server never blocks on a full pipe.
fn read_lines(child: &mut Child) -> Receiver<String> {
    let (sender, lines) = channel();
    let stderr = child.stderr.take().expect("stderr is piped");
    std::thread::spawn(move || {
        for line in BufReader::new(stderr).lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                break;
            }
        }
    });
    lines
}

/// A running server. Dropping it kills the process.
pub(crate) struct Server {
    child: Child,
    addresses: Vec<String>,
    lines: Receiver<String>,
    log: Vec<String>,
}

impl Server {
    /// Starts a server with an empty data directory, which is deleted with the returned guard.
    pub(crate) fn start(flags: &[&str]) -> (Self, TempDir) {
        let directory = tempfile::tempdir().expect("a temporary directory");
        (ServerCommand::new(&data_dir(&directory)).flags(flags).start(), directory)
    }

    /// The address of the first listener.
    pub(crate) fn address(&self) -> SocketAddr {
        self.addresses[0].parse().expect("the first listener is TCP")
    }

    /// The addresses of all listeners, in the order of the flags.
    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn log(&mut self) -> String {
        self.log.extend(self.lines.try_iter());
        self.log.join("\n")
    }

    /// Waits until the log contains a text, and returns the log.
    pub(crate) fn until_logged(&mut self, text: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let log = self.log();
            if log.contains(text) {
                return log;
            }
            assert!(Instant::now() < deadline, "{text:?} is missing in\n{log}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Resident memory in MiB.
    pub(crate) fn resident_mib(&self) -> u64 {
        self.memory_mib("VmRSS:")
    }

    /// The most resident memory so far, in MiB.
    pub(crate) fn peak_mib(&self) -> u64 {
        self.memory_mib("VmHWM:")
    }

    /// Allocated memory in MiB, also if it was never used. The operating system may have to provide it at any time.
    pub(crate) fn allocated_mib(&self) -> u64 {
        self.memory_mib("VmData:")
    }

    fn memory_mib(&self, kind: &str) -> u64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("the process runs");
        let line = status.lines().find_map(|line| line.strip_prefix(kind)).expect("the memory");
        line.trim().trim_end_matches("kB").trim().parse::<u64>().expect("a number") >> 10
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("the exit status").is_some()
    }

    /// Sends SIGKILL and waits for the exit.
    pub(crate) fn kill(mut self) {
        self.child.kill().expect("the server runs");
        self.child.wait().expect("the exit status");
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).expect("the server runs");
    }

    /// Waits for the exit. Returns the status and the log.
    pub(crate) fn wait(mut self) -> (ExitStatus, String) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().expect("the exit status") {
                return (status, self.log());
            }
            assert!(Instant::now() < deadline, "the server did not exit:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Stops the server as an operator does.
    pub(crate) fn stop(self) {
        self.terminate();
        let (status, log) = self.wait();
        assert!(status.success(), "{log}");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _already_exited = self.child.kill();
        let _already_reaped = self.child.wait();
    }
}

/// The data directory within a temporary one. The server creates it.
pub(crate) fn data_dir(directory: &TempDir) -> PathBuf {
    directory.path().join("data")
}

/// The public Rust client for etcd.
pub(crate) async fn etcd_client(server: &Server) -> Client {
    let url = format!("http://{}", server.address());
    Client::connect([url], None).await.expect("the server accepts connections")
}

/// A connection for the generated gRPC clients.
pub(crate) async fn grpc_channel(address: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("a valid URL");
    endpoint.connect_timeout(TIMEOUT).connect().await.expect("the server accepts connections")
}

/// The generated KV client. Unlike the public one it returns errors as they were sent.
pub(crate) async fn kv_client(server: &Server) -> KvClient<Channel> {
    KvClient::new(grpc_channel(server.address()).await).max_decoding_message_size(usize::MAX)
}

/// A response of HTTP/1.1, byte for byte.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: String,
}

impl HttpResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| {
            let (found, value) = line.split_once(':')?;
            found.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }
}

pub(crate) fn http_get(address: SocketAddr, path: &str) -> HttpResponse {
    http_request(address, "GET", path)
}

pub(crate) fn http_request(address: SocketAddr, method: &str, path: &str) -> HttpResponse {
    http_request_with(address, method, path, "host: localhost", "")
}

/// Sends a request with these headers and this body.
pub(crate) fn http_request_with(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> HttpResponse {
    let stream = TcpStream::connect(address).expect("the server accepts connections");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout can be set");
    exchange(stream, &format!("{method} {path} HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n{body}"))
}

/// Sends a request on an open connection.
pub(crate) fn http_request_on(stream: impl Read + Write, method: &str, path: &str) -> HttpResponse {
    exchange(stream, &format!("{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"))
}

/// Sends a request, and reads the response until the server closes the connection.
pub(crate) fn exchange(mut stream: impl Read + Write, request: &str) -> HttpResponse {
    stream.write_all(request.as_bytes()).expect("the request is sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response in UTF-8");
    let (head, body) = response.split_once("\r\n\r\n").expect("the end of the headers");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
    HttpResponse { status, head: head.to_owned(), body: body.to_owned() }
}
