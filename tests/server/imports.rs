//! `taffrail import`: real data of other servers, and what these servers returned before they were stopped.
//!
//! `imports/` has a data directory of each server, and beside it a file with a JSON object for each key and each event
//! since the compact revision. A directory whose name ends with `killed` lost its server by SIGKILL right after the response to its
//! last write.

mod damage;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use etcd_client::{Client, EventType, GetOptions, KeyValue, WatchOptions};
use flate2::read::GzDecoder;
use rustix::fs::{FlockOperation, fcntl_lock};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use crate::support::certificates::{Authority, Files};
use crate::support::{BINARY, Server, ServerCommand, etcd_client};

/// Where the fixtures are.
const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/server/imports");

/// What a client can see of a pair. kine has no versions, and returns the TTL of a key as its lease.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pair {
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: i64,
    value_sha256: String,
}

/// Events in order: the key and pair of a put, or the key and revision of a delete.
type History = Vec<(Vec<u8>, Result<Pair, i64>)>;

/// What a server returned.
struct Expected {
    revision: i64,
    compact_revision: i64,
    keys: BTreeMap<Vec<u8>, Pair>,
    history: History,
    /// The TTL of each lease.
    leases: BTreeMap<i64, i64>,
}

impl Expected {
    fn read(name: &str) -> Self {
        let packed = File::open(format!("{FIXTURES}/{name}.jsonl.gz")).expect("the fixture exists");
        let mut text = String::new();
        GzDecoder::new(packed).read_to_string(&mut text).expect("the fixture is complete");
        let mut expected = Self {
            revision: 0,
            compact_revision: 0,
            keys: BTreeMap::new(),
            history: Vec::new(),
            leases: BTreeMap::new(),
        };
        for line in text.lines() {
            let line: Value = serde_json::from_str(line).expect("JSON");
            let number = |field: &str| line[field].as_i64().unwrap_or_default();
            let key = || match line["key"].as_str() {
                Some(key) => key.as_bytes().to_vec(),
                // The only key that is no UTF-8.
                None => decode_base64(line["key_base64"].as_str().expect("a key")),
            };
            let pair = || Pair {
                create_revision: number("create_revision"),
                mod_revision: number("mod_revision"),
                version: number("version"),
                lease: number("lease"),
                value_sha256: line["value_sha256"].as_str().unwrap_or_default().to_owned(),
            };
            match line["kind"].as_str().expect("a kind") {
                "header" => {
                    expected.revision = number("revision");
                    expected.compact_revision = number("compact_revision");
                }
                "key" => drop(expected.keys.insert(key(), pair())),
                "put" => expected.history.push((key(), Ok(pair()))),
                "delete" => expected.history.push((key(), Err(number("mod_revision")))),
                "lease" => drop(expected.leases.insert(number("id"), number("granted_ttl"))),
                other => panic!("unknown kind {other}"),
            }
        }
        // The keys of a killed server were listed before its last writes.
        for (key, change) in &expected.history {
            let listed = expected.keys.get(key).map_or(0, |pair| pair.mod_revision);
            match change {
                Ok(pair) if pair.mod_revision > listed => {
                    drop(expected.keys.insert(key.clone(), pair.clone()))
                }
                Err(revision) if *revision > listed => drop(expected.keys.remove(key)),
                _ => {}
            }
        }
        expected
    }
}

fn decode_base64(text: &str) -> Vec<u8> {
    let digit = |byte: u8| match byte {
        b'A'..=b'Z' => byte - b'A',
        b'a'..=b'z' => byte - b'a' + 26,
        b'0'..=b'9' => byte - b'0' + 52,
        b'+' => 62,
        _ => 63,
    };
    let digits = text.trim_end_matches('=').bytes().map(digit).collect::<Vec<_>>();
    let number = |four: &[u8]| four.iter().fold(0_u32, |number, digit| number << 6 | u32::from(*digit));
    let bytes =
        |four: &[u8]| (number(four) << (32 - 6 * four.len())).to_be_bytes()[..four.len() * 3 / 4].to_vec();
    digits.chunks(4).flat_map(bytes).collect()
}

/// Unpacks a data directory.
fn unpack(name: &str, to: &Path) -> PathBuf {
    let packed = format!("{FIXTURES}/{name}.tar.xz");
    let status = Command::new("tar")
        .args(["--no-same-owner", "-xJf", &packed, "-C"])
        .arg(to)
        .status()
        .expect("tar can be started");
    assert!(status.success(), "{packed}");
    to.join(name)
}

/// Every file below a directory with its content.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        match path.is_dir() {
            true => found.extend(files(&path)),
            false => drop(found.insert(path.clone(), std::fs::read(&path).expect("readable"))),
        }
    }
    found
}

/// Runs `taffrail import`. Returns whether it succeeded, and everything that it printed.
fn import(source: &Path, data_dir: &Path, flags: &[&str]) -> (bool, String) {
    import_all(&[source.to_owned()], data_dir, flags)
}

fn import_all(sources: &[PathBuf], data_dir: &Path, flags: &[&str]) -> (bool, String) {
    let mut command = Command::new(BINARY);
    command.arg("import").args(sources).arg("--data-dir").arg(data_dir).args(flags);
    let output = command.output().expect("the program can be started");
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).expect("text"))
}

fn pair(kv: &KeyValue) -> Pair {
    Pair {
        create_revision: kv.create_revision(),
        mod_revision: kv.mod_revision(),
        version: kv.version(),
        lease: kv.lease(),
        value_sha256: Sha256::digest(kv.value()).iter().map(|byte| format!("{byte:02x}")).collect(),
    }
}

/// Reads all keys, and the history from a revision on.
async fn read(client: &mut Client, from: i64, to: i64) -> (BTreeMap<Vec<u8>, Pair>, History) {
    let all = GetOptions::new().with_all_keys();
    let response = client.get("", Some(all)).await.expect("a response");
    assert_eq!(response.header().expect("a header").revision(), to);
    let keys = response.kvs().iter().map(|kv| (kv.key().to_vec(), pair(kv))).collect();
    let options = WatchOptions::new().with_all_keys().with_start_revision(from);
    let mut watch = client.watch("", Some(options)).await.expect("a watch");
    let mut history = Vec::new();
    let mut newest = 0;
    while newest < to {
        let response = watch.message().await.expect("the watch works").expect("the watch goes on");
        assert!(!response.canceled(), "{response:?}");
        for event in response.events() {
            let kv = event.kv().expect("a key");
            newest = kv.mod_revision();
            let change = match event.event_type() {
                EventType::Put => Ok(pair(kv)),
                EventType::Delete => Err(kv.mod_revision()),
            };
            history.push((kv.key().to_vec(), change));
        }
    }
    (keys, history)
}

/// Imports these directories of a fixture, starts a server with it, and compares everything with what the old server returned.
async fn check(name: &str, sources: &[&str], has_versions: bool) {
    let home = TempDir::new().expect("a directory");
    let old = unpack(name, home.path());
    let before = files(&old);
    let data_dir = home.path().join("data");
    let sources: Vec<_> = sources.iter().map(|source| old.join(source)).collect();
    let (succeeded, output) = import_all(&sources, &data_dir, &[]);
    assert!(succeeded, "{name}: {output}");
    assert_eq!(files(&old), before, "{name} was changed");
    compare(name, &ServerCommand::new(&data_dir).start(), has_versions).await;
}

/// Compares everything in a server with what the old server of a fixture returned.
async fn compare(name: &str, server: &Server, has_versions: bool) {
    let mut expected = Expected::read(name);
    let mut client = etcd_client(server).await;
    // kine has deleted the tombstone of its compact revision, so the history begins one later.
    let from = expected.compact_revision + i64::from(!has_versions && expected.compact_revision > 0);
    let (mut keys, mut history) = read(&mut client, from.max(1), expected.revision).await;
    let revision =
        |change: &Result<Pair, i64>| change.as_ref().map_or_else(|at| *at, |pair| pair.mod_revision);
    expected.history.retain(|(_, change)| revision(change) >= from);
    if !has_versions {
        // kube-apiserver compares the version of one key. The others have none, so Taffrail counts them.
        let compact_key = b"compact_rev_key";
        let is_own =
            |key: &[u8], pair: &Pair| key == b"/registry/health" || (key == compact_key && pair.version == 0);
        expected.keys.retain(|key, pair| !is_own(key, pair));
        // kine hides its changes from watchers.
        history.retain(|(key, _)| key != compact_key);
        expected.history.retain(|(key, _)| key != compact_key && key != b"/registry/health");
        let puts = history.iter_mut().filter_map(|(key, change)| Some((&*key, change.as_mut().ok()?)));
        for (key, pair) in keys.iter_mut().chain(puts) {
            pair.version = if key == compact_key { pair.version } else { 0 };
        }
    }
    if has_versions {
        let mut leases = BTreeMap::new();
        for lease in client.leases().await.expect("a response").leases() {
            let lease = client.lease_time_to_live(lease.id(), None).await.expect("a response");
            leases.insert(lease.id(), lease.granted_ttl());
        }
        assert_eq!(leases, expected.leases, "{name}");
    }
    assert_eq!(keys.len(), expected.keys.len(), "{name}");
    for (key, pair) in &expected.keys {
        assert_eq!(keys.get(key), Some(pair), "{name}: {}", key.escape_ascii());
    }
    assert_eq!(history.len(), expected.history.len(), "{name}");
    for (found, expected) in history.iter().zip(&expected.history) {
        assert_eq!(found, expected, "{name}: {}", expected.0.escape_ascii());
    }
}

#[tokio::test]
async fn imports_kine_with_all_revisions() {
    for name in ["kine-0.13.5-clean", "kine-0.17.6-clean", "kine-0.17.6-killed"] {
        check(name, &["."], false).await;
    }
}

/// Also the writes that were only in the write-ahead log of a killed etcd.
#[tokio::test]
async fn imports_etcd_with_all_revisions() {
    for name in ["etcd-3.5.36-clean", "etcd-3.5.36-killed", "etcd-3.7.3-clean", "etcd-3.7.3-killed"] {
        check(name, &["."], true).await;
    }
}

/// Also with TLS, and with a user.
#[tokio::test]
async fn imports_from_a_running_server() {
    let home = TempDir::new().expect("a directory");
    let path = |name: &str| home.path().join(name);
    let name = "etcd-3.7.3-killed";
    let (succeeded, output) = import(&unpack(name, home.path()), &path("old"), &[]);
    assert!(succeeded, "{output}");
    let files = Files::in_directory(home.path());
    let authority = Authority::new("trusted");
    files.write(&authority, &authority.issue(&["localhost"]));
    let [certificate, key, ca] =
        [&files.certificate, &files.key, &files.authority].map(|file| file.to_str().expect("text"));
    let old = ServerCommand::new(&path("old"))
        .listen("http://127.0.0.1:0,https://127.0.0.1:0")
        .flags(&["--cert-file", certificate, "--key-file", key, "--trusted-ca-file", ca])
        .start();

    let port = |address: &str| address.rsplit_once(':').expect("a port").1.to_owned();
    let url = format!("https://localhost:{}", port(&old.addresses()[1]));
    let tls = ["--cacert", ca, "--cert", certificate, "--key", key];
    let import = |to: &str, more: &[&str]| {
        import_all(&[], &path(to), &[&["--from-endpoint", &url][..], &tls, more].concat())
    };
    let (succeeded, output) = import("new", &[]);
    assert!(succeeded && output.contains("has no newer data"), "{output}");
    compare(name, &ServerCommand::new(&path("new")).start(), true).await;
    let without_certificate = import_all(&[], &path("no"), &["--from-endpoint", &url, "--cacert", ca]);
    assert!(!without_certificate.0 && !path("no").exists(), "{}", without_certificate.1);

    let mut client = etcd_client(&old).await;
    client.user_add("root", "secret", None).await.expect("added");
    client.role_add("root").await.expect("added");
    client.user_grant_role("root", "root").await.expect("granted");
    client.auth_enable().await.expect("enabled");
    let (succeeded, output) = import("no", &[]);
    assert!(!succeeded && output.contains("user name is empty") && !path("no").exists(), "{output}");
    let (succeeded, output) = import("users", &["--user", "root:secret"]);
    assert!(succeeded, "{output}");
    let new = ServerCommand::new(&path("users")).start();
    let denied = etcd_client(&new).await.get("a", None).await;
    assert!(denied.is_err_and(|error| error.to_string().contains("user name is empty")));
}

#[tokio::test]
async fn leaves_users_out_only_on_request() {
    let home = TempDir::new().expect("a directory");
    let source = unpack("etcd-auth", home.path());
    let data_dir = home.path().join("data");
    for (flags, error) in [(&[][..], Some("user name is empty")), (&["--without-auth"], None)] {
        let (succeeded, output) = import(&source, &data_dir, flags);
        assert!(succeeded && output.contains("keys: 2"), "{output}");
        assert!(output.contains("compact revision: none"), "{output}");
        let server = ServerCommand::new(&data_dir).start();
        let read = etcd_client(&server).await.get("a", None).await;
        let found = read.err().map(|error| error.to_string());
        assert!(found.is_some() == error.is_some() && found.is_none_or(|text| text.contains(error.unwrap())));
        drop(server);
        std::fs::remove_dir_all(&data_dir).expect("the data directory");
    }
}

/// As scripts do that restore an etcd. The snapshot had four revisions, and `--bump-revision 10000 --mark-compacted`.
#[tokio::test]
async fn starts_with_a_snapshot_that_etcdutl_restored() {
    let home = TempDir::new().expect("a directory");
    let data_dir = unpack("etcd-restored", home.path());
    let start = || ServerCommand::new(&data_dir).flags(&["--initial-cluster-state=new"]);
    let refused = start().flags(&["--initial-cluster=default=http://localhost:2380,b=http://localhost:1"]);
    let (_, log) = refused.try_start().err().expect("only one member can have the data");
    assert!(log.contains("taffrail import"), "{log}");
    let server = start().start();
    let mut client = etcd_client(&server).await;
    let all = client.get("", Some(GetOptions::new().with_all_keys())).await.expect("a response");
    let keys: Vec<_> = all.kvs().iter().map(|kv| (kv.key_str().unwrap(), kv.mod_revision())).collect();
    assert_eq!((keys, all.header().expect("a header").revision()), (vec![("foo1", 2), ("foo2", 3)], 10_005));
    let old = client.get("foo1", Some(GetOptions::new().with_revision(10_004))).await;
    assert!(old.is_err_and(|error| error.to_string().contains("compacted")));
    client.put("a", "b", None).await.expect("a response");
    // The next start finds the own data, and does not import again.
    server.stop();
    let again = etcd_client(&start().start()).await.get("a", None).await.expect("a response");
    assert_eq!(again.header().expect("a header").revision(), 10_006);
}

/// Also from a release of Dqlite whose snapshots have a write-ahead log.
#[cfg(feature = "dqlite")]
#[tokio::test]
async fn imports_k8s_dqlite_with_all_revisions() {
    for name in ["dqlite-1.11.1-clean", "dqlite-1.18.7-clean", "dqlite-1.18.7-killed"] {
        check(name, &["."], false).await;
    }
}

/// The first start imports its data, and leaves them as they are.
#[cfg(feature = "dqlite")]
#[tokio::test]
async fn takes_the_place_of_k8s_dqlite() {
    let home = TempDir::new().expect("a directory");
    let name = "dqlite-1.18.7-killed";
    let storage = unpack(name, home.path());
    let before = files(&storage);
    // Flags of several releases. Those without an effect here must not stop the start.
    let flags =
        ["--enable-tls=false", "--min-tls-version", "tls13", "--admission-control-policy=limit", "--otel"];
    let socket = home.path().join("kine.sock:12379");
    let command = || ServerCommand::k8s_dqlite(&storage).flags(&flags);
    let server = command().listen(&format!("unix://{}", socket.display())).start();
    assert_eq!(std::fs::metadata(&socket).expect("a socket").permissions().mode() & 0o777, 0o700);
    server.stop();
    let server = command().start();
    compare(name, &server, false).await;
    etcd_client(&server).await.put("new", "", None).await.expect("stored");
    server.stop();
    let server = command().start();
    assert_eq!(etcd_client(&server).await.get("new", None).await.expect("a response").count(), 1);
    server.stop();
    let mut after = files(&storage);
    after.retain(|path, _| {
        !path.strip_prefix(&storage).is_ok_and(|path| path.to_string_lossy().contains("taffrail"))
    });
    assert_eq!(after, before);

    // As if k8s-dqlite had been started again.
    std::fs::write(storage.join("taffrail.imported"), "term: 1\nindex: 1\n").expect("written");
    let (_, log) = command().try_start().err().expect("there are two histories");
    assert!(log.contains("k8s-dqlite has written to"), "{log}");
    let (_, log) = ServerCommand::new(&storage).try_start().err().expect("the files of another program");
    assert!(log.contains("has the data of k8s-dqlite"), "{log}");
}

#[test]
fn prints_its_version_as_k8s_dqlite_and_rejects_unknown_flags() {
    let run = |arguments: &[&str]| {
        let output = Command::new(BINARY).arg("k8s-dqlite").args(arguments).output().expect("started");
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).expect("text"))
    };
    let (code, output) = run(&["version"]);
    assert!(code == Some(0) && output.contains("Taffrail Version: "), "{output}");
    let (code, output) = run(&["--storage-dir=/dev/null", "--client-ca-file=ca.crt"]);
    assert!(code == Some(2) && output.contains("--client-ca-file"), "{output}");
}

#[cfg(feature = "dqlite")]
#[test]
fn does_not_take_the_place_of_one_of_several_members() {
    let home = TempDir::new().expect("a directory");
    let storage = unpack("three-members-killed", home.path()).join("node3");
    let before = files(&storage);
    let (_, log) = ServerCommand::k8s_dqlite(&storage).try_start().err().expect("others may have newer data");
    assert!(log.contains("127.0.0.1:32010, 127.0.0.1:32011. Use taffrail import"), "{log}");
    assert_eq!(files(&storage), before);
    let joining = home.path().join("joining");
    std::fs::create_dir(&joining).expect("a directory");
    std::fs::write(joining.join("init.yaml"), "Address: 10.0.0.2:19001\nCluster:\n- 10.0.0.1:19001\n")
        .expect("written");
    let (_, log) = ServerCommand::k8s_dqlite(&joining).try_start().err().expect("it cannot join");
    assert!(log.contains("asks to join a cluster of k8s-dqlite"), "{log}");
}

/// The third member was killed first, and lacks writes that the others have acknowledged.
#[cfg(feature = "dqlite")]
#[tokio::test]
async fn imports_the_member_with_the_newest_log() {
    check("three-members-killed", &["node3", "node1", "node2"], false).await;
    let home = TempDir::new().expect("a directory");
    let members = unpack("three-members-killed", home.path());
    let (succeeded, output) = import(&members.join("node3"), &home.path().join("data"), &[]);
    assert!(succeeded && output.contains("too: 127.0.0.1:32010, 127.0.0.1:32011"), "{output}");
}

#[test]
fn reports_users_omitted_rows_and_the_last_entry() {
    let home = TempDir::new().expect("a directory");
    let dqlite = ("dqlite-1.18.7-clean", "last entry of its Raft log: term 1, index 484\n");
    let others = [
        ("etcd-auth", "users: 1\nroles: 0\nauthentication: enabled\n"),
        ("kine-0.17.6-killed", "rows left out (bookkeeping): 1\nrows left out (health): 1\n"),
    ];
    for (name, report) in others.into_iter().chain(cfg!(feature = "dqlite").then_some(dqlite)) {
        let (succeeded, output) =
            import(&unpack(name, home.path()), &home.path().join("data"), &["--dry-run"]);
        assert!(succeeded && output.contains(report), "{output}");
    }
}

/// As in the guide for several nodes: the directory of this node comes first, and a copy has the newest log.
#[cfg(feature = "dqlite")]
#[test]
fn prints_the_next_commands_for_the_product_of_this_node() {
    let home = TempDir::new().expect("a directory");
    let script = r#"mount -t tmpfs tmpfs /var && mkdir /var/snap && cp -r node3 /var/snap/microk8s &&
        "$0" import /var/snap/microk8s node1 node2 --data-dir data"#;
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount", "sh", "-c", script, BINARY]);
    let output = command.current_dir(unpack("three-members-killed", home.path())).output().expect("unshare");
    assert!(String::from_utf8_lossy(&output.stdout).contains("no-k8s-dqlite"), "{output:?}");
}

#[test]
fn rejects_members_that_do_not_belong_together() {
    let home = TempDir::new().expect("a directory");
    let (twice, foreign) = ("give each member of one cluster once", "a member of another cluster");
    let etcd =
        [(["etcd-3.7.3-killed", "etcd-3.5.36-clean"], twice), (["etcd-3.7.3-killed", "etcd-auth"], foreign)];
    let dqlite = [
        (["dqlite-1.18.7-killed", "dqlite-1.11.1-clean"], twice),
        (["dqlite-1.18.7-killed", "three-members-killed/node2"], foreign),
    ];
    for (names, reason) in etcd.into_iter().chain(dqlite.into_iter().filter(|_| cfg!(feature = "dqlite"))) {
        let sources = names.map(|name| {
            unpack(name.split('/').next().expect("a fixture"), home.path());
            home.path().join(name)
        });
        let (succeeded, output) = import_all(&sources, &home.path().join("data"), &[]);
        assert!(!succeeded && output.contains(reason), "{names:?}: {output}");
    }
}

#[test]
fn finds_the_write_ahead_log_of_a_linked_database() {
    let home = TempDir::new().expect("a directory");
    let (source, link) = (unpack("kine-0.17.6-killed", home.path()), home.path().join("state.db"));
    std::os::unix::fs::symlink(source.join("server/db/state.db"), &link).expect("a link");
    let (succeeded, output) = import(&link, &home.path().join("data"), &[]);
    assert!(succeeded && output.contains("newest revision: 557"), "{output}");
}

#[test]
fn rejects_a_datastore_in_use_and_names_the_process() {
    let home = TempDir::new().expect("a directory");
    let source = unpack("kine-0.17.6-clean", home.path());
    let database = File::open(source.join("server/db/state.db")).expect("the database exists");
    fcntl_lock(&database, FlockOperation::LockShared).expect("a lock as SQLite has one");
    let data_dir = home.path().join("data");
    let (succeeded, output) = import(&source, &data_dir, &[]);
    let process = format!("is in use by process {} (", std::process::id());
    assert!(!succeeded && output.contains(&process), "{output}");
    fcntl_lock(&database, FlockOperation::Unlock).expect("unlocked");
    let (succeeded, output) = import(&source, &data_dir, &[]);
    assert!(succeeded, "the failed import has left files: {output}");
}

#[test]
fn a_dry_run_creates_nothing() {
    let home = TempDir::new().expect("a directory");
    let source = unpack("kine-0.17.6-killed", home.path());
    let data_dir = home.path().join("data");
    let (succeeded, output) = import(&source, &data_dir, &["--dry-run"]);
    assert!(succeeded && output.contains("newest revision: 557"), "{output}");
    assert!(!output.contains("events"), "progress is for terminals: {output}");
    assert!(output.contains("space needed: ") && output.contains("--etcd-servers="), "{output}");
    let members = "--initial-cluster=a=http://localhost:1,b=http://localhost:2";
    let (succeeded, output) = import(&source, &data_dir, &["--dry-run", members, "--name=b"]);
    assert!(!succeeded && output.contains("the first member by name"), "{output}");
    let (succeeded, output) = import(&source, &data_dir, &["--dry-run", members, "--name=a"]);
    assert_eq!(succeeded, cfg!(feature = "dqlite"), "{output}");
    assert!(!data_dir.exists());
    std::fs::create_dir(&data_dir).expect("created");
    std::fs::write(data_dir.join("taffrail.db"), "").expect("written");
    let (succeeded, output) = import(&source, &data_dir, &["--dry-run"]);
    assert!(!succeeded && output.contains("is not empty"), "{output}");
}

/// The import waits in the middle, because the write-ahead log is a pipe.
#[test]
fn an_interrupted_import_shows_no_secrets_and_can_be_repeated() {
    let member = ["--initial-cluster=a=http://localhost:1,b=http://localhost:2", "--name=a"];
    for flags in [&[][..], &["--dry-run"]].into_iter().chain(cfg!(feature = "dqlite").then_some(&member[..]))
    {
        let home = TempDir::new().expect("a directory");
        let (source, data_dir) = (unpack("kine-0.17.6-clean", home.path()), home.path().join("data"));
        std::fs::create_dir(&data_dir).expect("created");
        let pipe = source.join("server/db/state.db-wal");
        assert!(Command::new("mkfifo").arg(&pipe).status().expect("mkfifo can be started").success());
        let mut command = Command::new(BINARY);
        command.arg("import").arg(&source).arg("--data-dir").arg(&data_dir).args(flags);
        let mut child = command.env("TMPDIR", &data_dir).spawn().expect("the program can be started");
        let scratch = loop {
            assert!(child.try_wait().expect("a child").is_none(), "{flags:?}");
            let mut entries = std::fs::read_dir(&data_dir).expect("a directory").flatten();
            match entries.find(|entry| entry.path().is_dir()) {
                Some(scratch) => break scratch.metadata().expect("it exists"),
                None => std::thread::sleep(std::time::Duration::from_millis(10)),
            }
        };
        child.kill().and_then(|()| child.wait()).expect("killed");
        assert_eq!(scratch.permissions().mode() & 0o777, 0o700, "{flags:?}");
        std::fs::remove_file(pipe).expect("removed");
        if flags != ["--dry-run"] {
            let (succeeded, output) = import(&source, &data_dir, flags);
            assert!(succeeded, "{output}");
            assert!(!format!("{:?}", files(&data_dir).keys()).contains("restoring"));
        }
    }
}

/// Only the newest version of each key is left, and history cannot be read.
#[tokio::test]
async fn imports_without_history() {
    let home = TempDir::new().expect("a directory");
    let source = unpack("kine-0.17.6-killed", home.path());
    let data_dir = home.path().join("data");
    let (succeeded, output) = import(&source, &data_dir, &["--without-history"]);
    assert!(succeeded && output.contains("compact revision: 557"), "{output}");
    let server = ServerCommand::new(&data_dir).start();
    let mut client = etcd_client(&server).await;
    let all = client.get("", Some(GetOptions::new().with_all_keys())).await.expect("a response");
    assert_eq!((all.count(), all.header().expect("a header").revision()), (245, 557));
    let old = client.get("", Some(GetOptions::new().with_all_keys().with_revision(556))).await;
    assert!(old.is_err_and(|error| error.to_string().contains("compacted")));
}

/// Runs `taffrail restore`. Returns its error.
fn restore(snapshot: &Path, data_dir: &Path) -> Result<(), String> {
    let output = Command::new(BINARY).arg("restore").arg(snapshot).arg("--data-dir").arg(data_dir).output();
    let output = output.expect("the program can be started");
    output.status.success().then_some(()).ok_or(String::from_utf8(output.stderr).expect("text"))
}

#[test]
fn names_an_unknown_storage_version_of_etcd() {
    let home = TempDir::new().expect("a directory");
    let source = unpack("etcd-3.7.3-clean", home.path());
    let (database, data_dir) = (source.join("member/snap/db"), home.path().join("data"));
    let mut content = std::fs::read(&database).expect("readable");
    for at in 0..content.len() {
        if content[at..].starts_with(b"storageVersion3.7") {
            content[at + 16] = b'8';
        }
    }
    std::fs::write(&database, &content).expect("written");
    let (succeeded, output) = import(&source, &data_dir, &["--salvage"]);
    assert!(!succeeded && output.contains("storage version 3.8.0"), "{output}");
    content.extend(Sha256::digest(&content));
    std::fs::write(&database, &content).expect("written");
    let error = restore(&database, &data_dir).expect_err("an unknown version");
    assert!(error.contains("storage version 3.8.0"), "{error}");
}

/// The snapshot is from Debian's etcd 3.4.23 after these requests: put a=1, put a=2, put b=3 with a lease of an hour, put c=4,
/// delete c, compact at 3.
#[tokio::test]
async fn restores_a_snapshot_of_etcd_3_4() {
    let home = TempDir::new().expect("a directory");
    let (snapshot, data_dir) = (home.path().join("snapshot"), home.path().join("data"));
    let mut packed = GzDecoder::new(&include_bytes!("imports/snapshot-3.4.23.db.gz")[..]);
    std::io::copy(&mut packed, &mut File::create(&snapshot).expect("a file")).expect("unpacked");
    restore(&snapshot, &data_dir).expect("restored");
    let server = ServerCommand::new(&data_dir).start();
    let mut client = etcd_client(&server).await;
    let (keys, history) = read(&mut client, 3, 6).await;
    let versions: Vec<_> =
        keys.values().map(|pair| (pair.create_revision, pair.mod_revision, pair.version)).collect();
    assert_eq!(versions, [(2, 3, 2), (4, 4, 1)]);
    assert_eq!(history[3..], [(b"c".to_vec(), Err(6))]);
    assert_eq!(client.get("a", None).await.expect("a response").kvs()[0].value(), b"2");
    let lease = client.lease_time_to_live(keys[&b"b"[..]].lease, None).await.expect("a response");
    assert_eq!(lease.granted_ttl(), 3600);
    let old = client.get("a", Some(GetOptions::new().with_revision(2))).await;
    assert!(old.is_err_and(|error| error.to_string().contains("compacted")));
}

#[test]
fn names_a_full_disk_and_leaves_no_data() {
    let (home, disk) = (TempDir::new().expect("a directory"), TempDir::new().expect("a directory"));
    // The file system exists only for this script, which therefore lists the remaining files itself.
    let script = r#"mount -t tmpfs -o size=128k tmpfs "$0" && ! "$@" --data-dir "$0/data" >&2 && find "$0" -mindepth 1"#;
    let dqlite = cfg!(feature = "dqlite").then_some("dqlite-1.18.7-killed");
    for name in ["etcd-3.7.3-clean", "kine-0.17.6-clean"].into_iter().chain(dqlite) {
        let source = unpack(name, home.path());
        for dry_run in [None, Some("--dry-run")] {
            let mut command = Command::new("unshare");
            command.args(["--user", "--map-root-user", "--mount", "sh", "-c", script]).arg(disk.path());
            let output =
                command.args([BINARY, "import"]).arg(&source).args(dry_run).output().expect("unshare");
            assert!(output.status.success() && output.stdout.is_empty(), "{name}: {output:?}");
            let error = String::from_utf8(output.stderr).expect("text");
            let reasons = ["disk is full", "No space left", "too little space"];
            assert!(reasons.iter().any(|reason| error.contains(reason)), "{name}: {error}");
            assert!(error.contains(disk.path().to_str().expect("text")), "{name}: {error}");
        }
    }
}
