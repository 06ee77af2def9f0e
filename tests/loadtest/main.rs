//! Every scenario of the load generator against this server, for a short time: each performs
//! operations without errors. `loadtest run` and `loadtest compare` measure them.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use loadtest::nodes::{Cluster, ClusterConfig, Program};
use loadtest::testing::{KEYS, SmokeReport, run, run_with_auth, scenarios};
use tempfile::TempDir;

/// First duration of a scenario that does not end by itself.
const SHORT: Duration = Duration::from_millis(200);

/// Maximum duration of a scenario that ends by itself.
const LONG: Duration = Duration::from_secs(300);

/// Timeout for the first operation on a slow machine.
const FIRST_OPERATION_TIMEOUT: Duration = Duration::from_secs(120);

/// Scenarios that end by themselves, with tests of their own.
const ENDING: [&str; 2] = ["compaction", "lease-expiry"];

/// A server with an empty data directory.
struct Server {
    cluster: Cluster,
    _folder: TempDir,
}

impl Server {
    fn start() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let program = Program::taffrail(Path::new(env!("CARGO_BIN_EXE_taffrail")), 1).expect("a binary");
        let one = ClusterConfig { nodes: 1, ..ClusterConfig::default() };
        let cluster = Cluster::start(&program, &folder.path().join("nodes"), one).expect("a running server");
        Self { cluster, _folder: folder }
    }

    /// Runs a scenario that must have no errors.
    fn run(&self, name: &str, duration: Duration) -> SmokeReport {
        let endpoint = &self.cluster.members()[0].endpoint;
        let report = run(name, endpoint, duration).unwrap_or_else(|error| panic!("{name}: {error:#}"));
        assert!(report.errors.is_empty(), "{name}: {report:?}");
        report
    }
}

#[test]
fn every_scenario_performs_operations_without_errors() {
    let server = Server::start();
    let scenarios = scenarios();
    for name in scenarios.iter().filter(|name| !ENDING.contains(&name.as_str())) {
        let begun = Instant::now();
        let mut duration = SHORT;
        // On a busy machine a short run may end before the first operation.
        let report = loop {
            let report = server.run(name, duration);
            if report.operations > 0 {
                break report;
            }
            assert!(begun.elapsed() < FIRST_OPERATION_TIMEOUT, "{name}: no operation in {duration:?}");
            duration *= 4;
        };
        println!("{name}: {:?}", report.kinds);
    }
    assert!(scenarios.len() > ENDING.len());
}

#[test]
fn leases_expire_in_time_during_writes() {
    let report = Server::start().run("lease-expiry", LONG);
    assert_eq!(report.kinds["expiry"], KEYS as u64, "{report:?}");
    assert!(report.operations > KEYS as u64, "no writes: {report:?}");
}

#[test]
fn compacts_during_writes() {
    let report = Server::start().run("compaction", LONG);
    assert_eq!(report.kinds["compaction"], 1, "{report:?}");
    assert!(report.kinds["put-before"] > 0, "{report:?}");
}

/// Filling the prefix needs the token, too.
#[test]
fn runs_as_a_user() {
    let server = Server::start();
    let endpoint = &server.cluster.members()[0].endpoint;
    let report = run_with_auth("get", endpoint, SHORT).expect("a run");
    assert!(report.errors.is_empty(), "{report:?}");
    let anonymous = run("get", endpoint, SHORT).expect_err("authentication is enabled");
    assert!(format!("{anonymous:#}").contains("user%20name%20is%20empty"), "{anonymous:#}");
}

/// Servers such as kine accept only transactions on one object.
#[test]
fn fills_a_server_without_bulk_transactions_one_by_one() {
    let folder = tempfile::tempdir().expect("a folder");
    let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    let endpoint = format!("http://{}", free.expect("a port"));
    let flags = ["--max-txn-ops=1", "--listen-client-urls", &endpoint, "--advertise-client-urls", &endpoint];
    let server = Command::new(env!("CARGO_BIN_EXE_taffrail"))
        .args(flags)
        .arg("--data-dir")
        .arg(folder.path().join("data"))
        .stderr(Stdio::null())
        .spawn();
    let _server = KillOnDrop(server.expect("a running server"));
    let uri = endpoint.parse().expect("an address");
    let begun = Instant::now();
    let report = loop {
        match run("txn-update", &uri, SHORT) {
            Ok(report) if report.operations > 0 => break report,
            Err(error) if begun.elapsed() > FIRST_OPERATION_TIMEOUT => panic!("{error:#}"),
            _ => assert!(begun.elapsed() < FIRST_OPERATION_TIMEOUT, "no operation"),
        }
    };
    assert!(report.errors.is_empty(), "{report:?}");
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
