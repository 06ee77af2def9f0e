//! Reads of the shared log, from the leader and from the local replica.
#![cfg(feature = "dqlite")]

#[path = "common/cluster.rs"]
mod cluster;
mod common;
#[path = "../../dqlite/tests/support/mod.rs"]
mod support;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cluster::{Cluster, eventually};
use common::{created, keys, lease, replayed, save};
use dqlite::dial::{BoxedStream, Connecting, Connector};
use dqlite::proxy::{NodeSocket, attach_peer};
use journal::{DqliteLog, DqliteOptions, ReadError, Reader, ReplicaSnapshot, SharedLog as _, Size};
use model::{Effect, Event, Position, Revision};

fn row(at: i64) -> Event {
    created(at, at + 1, &format!("k{at}"), &at.to_le_bytes())
}

fn rows(range: std::ops::RangeInclusive<i64>) -> Vec<Effect> {
    keys(&range.map(row).collect::<Vec<_>>())
}

fn positions(reader: &dyn Reader, from: i64) -> Result<Vec<i64>, ReadError> {
    let events = reader.events(Revision(from), usize::MAX)?.events;
    Ok(events.iter().map(|event| event.version.position.0).collect())
}

/// A cluster with ten rows, led by the first member.
fn filled() -> Cluster {
    let mut cluster = Cluster::start();
    let (_, log, term) = cluster.begin_term(&[0]);
    let mut journal = log.writer(&term).unwrap();
    journal.append(&rows(1..=10)).unwrap();
    journal.append(&[Effect::LeaseGranted(lease(3, 10, 0))]).unwrap();
    cluster
}

/// Connects to the leader as the network does, which passes only the requests of members.
struct PeerConnector(NodeSocket);

impl Connector for PeerConnector {
    fn connect<'a>(&'a self, _address: &'a str) -> Connecting<'a> {
        let (near, far) = tokio::io::duplex(64 << 10);
        let node = self.0.clone();
        tokio::spawn(async move { attach_peer(far, &node, &journal::peer_requests()).await });
        Box::pin(async { Ok(Box::new(near) as BoxedStream) })
    }
}

#[test]
fn a_follower_reads_from_the_leader() {
    let cluster = filled();
    let leader = NodeSocket::new(&cluster.nodes[0].address()[1..]);
    let reader = DqliteLog::new(DqliteOptions {
        connector: Arc::new(PeerConnector(leader)),
        leader: Arc::new(|| Some("leader:2380".to_owned())),
        // Without a local replica, each read needs the leader.
        ..DqliteOptions::new(2, "@no-such-node")
    });
    let reader = reader.reader();
    assert_eq!(positions(&*reader, 0).unwrap(), (1..=10).collect::<Vec<_>>());
    let value = Bytes::copy_from_slice(&7_i64.to_le_bytes());
    assert_eq!(reader.values(&[Position(7), Position(99)]).unwrap(), [Some(value), None]);
    let many: Vec<_> = (1..1000).map(Position).collect();
    assert_eq!(reader.values(&many).unwrap().iter().flatten().count(), 10);
    assert!(reader.size().unwrap().in_use > 0);
}

#[test]
fn reads_the_local_replica_without_a_leader() {
    let cluster = filled();
    let options = cluster.options(1);
    let reader = DqliteLog::new(options.clone()).reader();
    cluster.forget_leader();
    // The replica may lag behind. The mark prevents reads until it has caught up.
    options.high_water_mark.advance(Position(10));
    let found = eventually(|| positions(&*reader, 6));
    assert_eq!(found, (5..=10).collect::<Vec<_>>());
    let value = Bytes::copy_from_slice(&7_i64.to_le_bytes());
    assert_eq!(reader.values(&[Position(7)]).unwrap(), [Some(value)]);
    assert!(reader.size().unwrap().in_use > 0);
    assert_ne!(reader.identity().cluster_id, 0);
}

#[test]
fn rejects_a_replica_that_lags_behind() {
    let cluster = filled();
    let options = cluster.options(1);
    let reader = DqliteLog::new(options.clone()).reader();
    options.high_water_mark.advance(Position(11));
    let assert_rejected = || {
        assert!(matches!(positions(&*reader, 0), Err(ReadError::Failed(_))));
        assert!(matches!(reader.values(&[Position(11)]), Err(ReadError::Failed(_))));
    };
    assert_rejected();
    cluster.forget_leader();
    assert_rejected();
    let value = [Some(Bytes::copy_from_slice(&7_i64.to_le_bytes()))];
    let found = eventually(|| reader.values(&[Position(7)]));
    assert_eq!(found, value, "existing rows never change");
    assert!(reader.size().unwrap().in_use > 0);
    cluster.find_leader(0);
    let found = reader.values(&[Position(7)]).unwrap();
    assert_eq!(found, value, "existing rows never change");
}

/// Reads of a member's own copy need rows only up to the requested revision, and time out if it is missing.
#[test]
fn local_events_wait_for_the_requested_revision() {
    let cluster = filled();
    let options = cluster.options(1);
    let reader = DqliteLog::new(options.clone()).reader();
    options.high_water_mark.advance(Position(1_000));
    let own = |up_to| reader.local_events(Revision(0), Revision(up_to), usize::MAX);
    let found = eventually(|| own(11));
    assert_eq!(found.events.len(), 10);
    let started = Instant::now();
    let error = own(12).unwrap_err().to_string();
    assert!(error.contains("replica ends at revision 11, not 12"), "{error}");
    assert!(started.elapsed() < Duration::from_secs(7), "{:?}", started.elapsed());
}

/// A backup from a follower waits until the replica has all rows that the process has seen.
#[test]
fn a_backup_contains_all_rows_seen() {
    let cluster = filled();
    let folder = tempfile::tempdir().unwrap();
    let options = cluster.options(1);
    options.high_water_mark.advance(Position(10));
    let reader = DqliteLog::new(options.clone()).reader();
    let file = folder.path().join("backup.db");
    save(&Arc::clone(&reader).snapshot().unwrap(), &file);
    assert_eq!(journal::verify(&file).unwrap().newest_revision, Revision(11));
    options.high_water_mark.advance(Position(1_000));
    let error = reader.snapshot().err().unwrap();
    assert!(error.to_string().contains("before 1000"), "{error}");
}

#[test]
fn a_new_member_has_no_data() {
    let cluster = Cluster::start();
    cluster.forget_leader();
    assert_eq!(cluster.log(1).reader().size().unwrap(), Size::default());
}

#[test]
fn renews_a_snapshot_that_lacks_rows() {
    let mut cluster = filled();
    let options = cluster.options(1);
    let reader = DqliteLog::new(options.clone()).reader();
    cluster.forget_leader();
    options.high_water_mark.advance(Position(10));
    assert_eq!(eventually(|| positions(&*reader, 0)).len(), 10);
    let (_, log, term) = cluster.begin_term(&[0]);
    log.writer(&term).unwrap().append(&rows(11..=20)).unwrap();
    cluster.forget_leader();
    options.high_water_mark.advance(Position(20));
    assert_eq!(eventually(|| positions(&*reader, 0)).len(), 20);
}

#[test]
fn readers_follow_a_leader_change() {
    let mut cluster = filled();
    let reader = cluster.log(2).reader();
    assert_eq!(positions(&*reader, 0).unwrap().len(), 10);
    cluster.transfer(0, 1);
    let (_, log, term) = cluster.begin_term(&[1]);
    log.writer(&term).unwrap().append(&rows(11..=12)).unwrap();
    assert_eq!(positions(&*reader, 0).unwrap().len(), 12);
}

#[test]
fn a_member_without_data_replays_a_snapshot() {
    let cluster = filled();
    let snapshot = cluster.log(0).snapshot().unwrap();
    let new_member = DqliteLog::new(DqliteOptions::new(9, support::free_address()));
    assert!(matches!(new_member.reader().replay(&mut |_| {}), Err(ReadError::Failed(_))));
    let mut effects = Vec::new();
    let parts = snapshot.chunks(10_000).map(Bytes::copy_from_slice).collect();
    new_member.replay_snapshot(parts, &mut |effect| effects.push(effect)).unwrap();
    assert_eq!(effects, replayed(&*cluster.log(0).reader()));
    let identity = new_member.reader().identity();
    assert_eq!(identity.member_id, 9);
    let claimed = cluster.log(0);
    claimed.begin_term().unwrap();
    assert_eq!(identity.cluster_id, claimed.reader().identity().cluster_id);
}

#[test]
fn rejects_bytes_that_are_not_a_replica() {
    let cluster = filled();
    let snapshot = cluster.log(0).snapshot().unwrap();
    let other = {
        let folder = tempfile::TempDir::new().unwrap();
        let path = folder.path().join("other");
        let database = rusqlite::Connection::open(&path).unwrap();
        database.execute_batch("CREATE TABLE t (n)").unwrap();
        database.close().unwrap();
        std::fs::read(path).unwrap()
    };
    let mut damaged = snapshot.to_vec();
    damaged[4096..].fill(0x5a);
    for bytes in
        [vec![], vec![7; 4096], snapshot[..4096 + 5].to_vec(), snapshot[..4096].to_vec(), other, damaged]
    {
        let length = bytes.len();
        let rejected =
            ReplicaSnapshot::from_parts(vec![bytes.into()]).and_then(|snapshot| snapshot.replay(&mut |_| {}));
        assert!(matches!(rejected, Err(ReadError::Corrupt(_))), "{length}: {rejected:?}");
    }
    assert_eq!(ReplicaSnapshot::from_parts(vec![snapshot]).unwrap().last_position(), Position(10));
}

/// SQLite allocates at most 2 GiB. The zeros take no memory, because no code touches them.
#[test]
fn opens_a_replica_of_3_gibibytes() {
    let snapshot = filled().log(0).snapshot().unwrap();
    let mut bytes = vec![0; 3 << 30];
    bytes[..snapshot.len()].copy_from_slice(&snapshot);
    assert_eq!(ReplicaSnapshot::from_parts(vec![bytes.into()]).unwrap().last_position(), Position(10));
}

#[test]
fn reads_large_logs_in_pages() {
    let mut cluster = Cluster::start();
    let (_, log, term) = cluster.begin_term(&[0]);
    let mut journal = log.writer(&term).unwrap();
    let large = |at: i64| created(at, 2 + (at - 1) / 3, "k", &vec![at as u8; 40_000 + at as usize]);
    let all: Vec<_> = (1..=60).map(large).collect();
    journal.append(&keys(&all)).unwrap();
    let small: Vec<_> = (61..=1500).map(|at| created(at, at, "k", b"")).collect();
    journal.append(&keys(&small)).unwrap();
    let reader = log.reader();
    assert_eq!(reader.events(Revision(3), 1).unwrap().events, all[3..6], "one revision");
    assert_eq!(reader.events(Revision(3), 130_000).unwrap().events, all[3..9]);
    let (mut from, mut seen) = (Revision(0), Vec::new());
    loop {
        let page = reader.events(from, 100_000).unwrap().events;
        let Some(last) = page.last() else { break };
        from = last.version.mod_revision.next();
        seen.extend(page);
    }
    assert!(seen == [all, small].concat());
    let many: Vec<_> = (0..1300).map(|at| Position(at * 7 % 1600)).collect();
    let found = reader.values(&many).unwrap();
    let there = |position: &Position| (1..=1500).contains(&position.0);
    assert!(many.iter().zip(&found).all(|(position, value)| value.is_some() == there(position)));
}
