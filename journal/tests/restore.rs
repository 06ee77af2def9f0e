//! Snapshots, their restore, and the verification of both.

mod common;

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use common::{
    created, deleted, keys, lease, leased, raised, replayed, replayed_events, save, updated,
    without_deadlines,
};
use flate2::read::GzDecoder;
use journal::{
    EventSink, Journal, Omissions, OpenError, Reader, RestoreError, RestoreOptions, Source, SourceState,
    SqliteJournal, SqliteOptions, import_from, restore, verify,
};
use model::{Alarm, Effect, Event, LeaseId, Position, Revision, Version};
use rusqlite::Connection;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

/// A log with some history, and a snapshot of it.
struct Fixture {
    home: TempDir,
    journal: SqliteJournal,
    reader: Arc<dyn Reader>,
    snapshot: PathBuf,
}

/// The row at position n has revision n + 1.
fn history() -> Vec<Effect> {
    let a = created(1, 2, "a", b"1");
    let a2 = updated(3, 4, &a, b"2");
    let a3 = updated(6, 7, &a2, b"3");
    let mut effects =
        vec![Effect::LeaseGranted(lease(5, 60, 1000)), Effect::LeaseGranted(lease(6, 60, 1000))];
    effects.extend(keys(&[a, leased(created(2, 3, "b", b"1"), 5), a2]));
    effects.extend(keys(&[leased(created(4, 5, "c", b"1"), 6), deleted(5, 6, "b"), a3]));
    effects.push(Effect::LeaseRevoked(LeaseId(5)));
    effects
}

fn open(data_dir: &Path) -> (SqliteJournal, Arc<dyn Reader>) {
    SqliteJournal::open(data_dir, SqliteOptions::default()).expect("the log opens")
}

fn fixture() -> Fixture {
    let home = TempDir::new().expect("a directory");
    let (mut journal, reader) = open(&home.path().join("data"));
    journal.append(&history()).expect("stored");
    let snapshot = home.path().join("snapshot.db");
    save(&Arc::clone(&reader).snapshot().expect("a snapshot"), &snapshot);
    Fixture { home, journal, reader, snapshot }
}

impl Fixture {
    fn target(&self) -> PathBuf {
        self.home.path().join("restored")
    }

    fn restore(&self, options: RestoreOptions) -> Result<Vec<Effect>, RestoreError> {
        restore(&self.snapshot, &self.target(), options)?;
        Ok(without_deadlines(replayed(&*open(&self.target()).1)))
    }
}

fn bump(by: u64) -> RestoreOptions {
    RestoreOptions { bump_revision: by, mark_compacted: true, ..RestoreOptions::default() }
}

fn to(revision: i64) -> RestoreOptions {
    RestoreOptions { to_revision: Some(Revision(revision)), ..RestoreOptions::default() }
}

#[test]
fn a_restored_log_has_the_same_rows_and_new_ids() {
    let fixture = fixture();
    let found = restore(&fixture.snapshot, &fixture.target(), RestoreOptions::default()).unwrap();
    assert_eq!((found.rows, found.keys, found.leases, found.newest_revision), (6, 2, 1, Revision(7)));
    let (_journal, reader) = open(&fixture.target());
    assert_eq!(without_deadlines(replayed(&*reader)), without_deadlines(replayed(&*fixture.reader)));
    let (old, new) = (fixture.reader.identity(), reader.identity());
    assert_ne!(old.cluster_id, new.cluster_id);
    assert_ne!(old.member_id, new.member_id);
}

#[test]
fn alarms_move_to_the_new_member() {
    let mut fixture = fixture();
    let own = fixture.reader.identity().member_id;
    let alarms = [raised(Alarm::NoSpace, 0), raised(Alarm::NoSpace, own), raised(Alarm::Corrupt, own)];
    fixture.journal.append(&alarms.map(Effect::AlarmRaised)).unwrap();
    let snapshot = fixture.home.path().join("alarmed.db");
    save(&Arc::clone(&fixture.reader).snapshot().unwrap(), &snapshot);
    restore(&snapshot, &fixture.target(), RestoreOptions::default()).unwrap();
    let (_journal, reader) = open(&fixture.target());
    let mut found: Vec<_> = replayed(&*reader)
        .into_iter()
        .filter_map(|effect| match effect {
            Effect::AlarmRaised(alarm) => Some(alarm),
            _ => None,
        })
        .collect();
    found.sort();
    let new = reader.identity().member_id;
    assert_eq!(found, [raised(Alarm::NoSpace, 0), raised(Alarm::NoSpace, new), raised(Alarm::Corrupt, new)]);
}

#[test]
fn a_restored_log_accepts_appends() {
    let fixture = fixture();
    restore(&fixture.snapshot, &fixture.target(), bump(100)).unwrap();
    let (mut journal, reader) = open(&fixture.target());
    journal.append(&keys(&[created(7, 108, "d", b"")])).unwrap();
    assert_eq!(reader.events(Revision(108), 0).unwrap().events.len(), 1);
    drop((journal, reader));
    let found = verify(&fixture.target()).unwrap();
    assert_eq!(found.problems, []);
    assert_eq!(found.newest_revision, Revision(108));
}

#[test]
fn bump_revision_compacts_the_log_and_keeps_existing_keys() {
    let fixture = fixture();
    let effects = fixture.restore(bump(1_000_000)).unwrap();
    assert_eq!(effects[0], Effect::Compacted(Revision(1_000_007)));
    let (_journal, reader) = open(&fixture.target());
    let positions: Vec<_> = replayed_events(&*reader).iter().map(|event| event.version.position).collect();
    assert_eq!(positions, [Position(4), Position(6)]);
    let found = verify(&fixture.target()).unwrap();
    assert_eq!(found.problems, []);
    assert_eq!(found.newest_revision, Revision(1_000_007));
}

/// A watch from the newest revision must see its deletes.
#[test]
fn without_history_the_deletes_of_the_newest_revision_stay() {
    let mut fixture = fixture();
    fixture.journal.append(&keys(&[deleted(7, 8, "c")])).unwrap();
    save(&Arc::clone(&fixture.reader).snapshot().unwrap(), &fixture.snapshot);
    fixture.restore(RestoreOptions { without_history: true, ..RestoreOptions::default() }).unwrap();
    let (_journal, reader) = open(&fixture.target());
    let positions: Vec<_> = replayed_events(&*reader).iter().map(|event| event.version.position).collect();
    assert_eq!(positions, [Position(6), Position(7)]);
    assert_eq!(verify(&fixture.target()).unwrap().problems, []);
}

#[test]
fn every_retained_revision_can_be_restored() {
    for revision in 1..=7 {
        let fixture = fixture();
        let effects = fixture.restore(to(revision)).unwrap();
        let rows = effects.iter().filter(|effect| matches!(effect, Effect::Key(_))).count();
        assert_eq!(rows as i64, revision - 1);
        assert_eq!(verify(&fixture.target()).unwrap().newest_revision, Revision(revision));
    }
}

#[test]
fn recreates_ended_leases_as_expired() {
    let effects = fixture().restore(to(4)).unwrap();
    assert!(effects.contains(&Effect::LeaseGranted(lease(5, 1, 0))), "{effects:?}");
    assert!(effects.contains(&Effect::LeaseGranted(lease(6, 60, 0))), "{effects:?}");
}

#[test]
fn bump_revision_adds_to_the_restored_revision() {
    let fixture = fixture();
    let effects = fixture.restore(RestoreOptions { to_revision: Some(Revision(3)), ..bump(10) }).unwrap();
    assert_eq!(effects[0], Effect::Compacted(Revision(13)));
}

#[test]
fn rejects_contradictory_options() {
    let fixture = fixture();
    let unmarked = RestoreOptions { bump_revision: 1, ..RestoreOptions::default() };
    let unbumped = RestoreOptions { mark_compacted: true, ..RestoreOptions::default() };
    for options in [unmarked, unbumped, to(0), to(8), bump(u64::MAX), bump(i64::MAX as u64)] {
        let error = fixture.restore(options).unwrap_err();
        assert!(matches!(error, RestoreError::Options(_)), "{options:?}: {error}");
    }
    fixture.restore(RestoreOptions::default()).expect("the directory stayed empty");
}

/// A forged snapshot with a single key.
struct Forged(Event);

impl Source for Forged {
    fn path(&self) -> &Path {
        Path::new("forged")
    }

    fn read(&self, _: &Path, sink: EventSink<'_>) -> Result<SourceState, OpenError> {
        let newest_revision = self.0.version.mod_revision;
        sink(self.0.clone()).expect("stored");
        Ok(SourceState {
            newest_revision,
            compact_revision: newest_revision,
            leases: Vec::new(),
            alarms: Vec::new(),
            auth: Arc::default(),
            omissions: Omissions::default(),
        })
    }
}

#[test]
fn rejects_numbers_that_leave_no_room_for_writes() {
    let (fixture, key) = (fixture(), created(1, 9, "a", b""));
    let import = |event| import_from(&Forged(event), &fixture.target(), RestoreOptions::default());
    let error = import(created(1, i64::MAX, "a", b"")).unwrap_err();
    assert!(matches!(error, RestoreError::Options(_)), "{error}");
    let mut newest = updated(1, 10, &key, b"");
    newest.version.version = i64::MAX;
    let error = import(newest).unwrap_err();
    assert!(error.to_string().contains("version 9223372036854775807 is impossible"), "{error}");
    import(key).unwrap();
}

#[test]
fn rejects_a_compacted_revision() {
    let mut fixture = fixture();
    fixture.journal.append(&[Effect::Compacted(Revision(4)), Effect::Purged(vec![Position(1)])]).unwrap();
    save(&Arc::clone(&fixture.reader).snapshot().unwrap(), &fixture.snapshot);
    assert!(matches!(fixture.restore(to(3)), Err(RestoreError::Options(_))));
    fixture.restore(to(4)).expect("the compact revision itself can be read");
}

#[test]
fn rejects_a_directory_that_is_not_empty() {
    let fixture = fixture();
    let data = fixture.home.path().join("data");
    assert!(matches!(restore(&fixture.snapshot, &data, bump(1)), Err(RestoreError::NotEmpty { .. })));
    std::fs::create_dir(fixture.target()).unwrap();
    std::fs::write(fixture.target().join("precious"), "x").unwrap();
    assert!(matches!(fixture.restore(bump(1)), Err(RestoreError::NotEmpty { .. })));
    assert_eq!(std::fs::read_dir(fixture.target()).unwrap().count(), 1);
    std::fs::remove_file(fixture.target().join("precious")).unwrap();
    // As after an attempt for a cluster, on a new file system.
    std::fs::create_dir(fixture.target().join("lost+found")).unwrap();
    std::fs::write(fixture.target().join("dqlite-lock"), "").unwrap();
    fixture.restore(bump(1)).unwrap();
}

#[test]
fn removes_only_what_an_interrupted_restore_has_left() {
    let fixture = fixture();
    std::fs::create_dir_all(fixture.target().join("restoring-backup/node")).unwrap();
    std::fs::write(fixture.target().join("restoring.db"), "x").unwrap();
    assert!(matches!(fixture.restore(bump(1)), Err(RestoreError::NotEmpty { .. })));
    let lock = std::fs::File::create(fixture.target().join("LOCK")).unwrap();
    lock.lock().unwrap();
    assert!(matches!(fixture.restore(bump(1)), Err(RestoreError::Open(OpenError::Locked { .. }))));
    assert_eq!(std::fs::read_dir(fixture.target()).unwrap().count(), 3);
    lock.unlock().unwrap();
    fixture.restore(bump(1)).unwrap();
    assert!(!fixture.target().join("restoring-backup").exists());
}

#[test]
fn a_rejected_restore_names_the_source_and_leaves_nothing() {
    let fixture = fixture();
    let path = |name: &str| fixture.home.path().join(name);
    let newer = database(&fixture);
    tamper(&newer, "PRAGMA user_version = 99");
    std::fs::write(path("foreign.gz"), [7; 999]).unwrap();
    std::fs::write(path("cut"), &std::fs::read(&fixture.snapshot).unwrap()[..9000]).unwrap();
    std::fs::create_dir(path("empty")).unwrap();
    for source in [newer, path("foreign.gz"), path("cut"), path("empty"), path("missing")] {
        for target in [path("empty"), path("empty/new/data")] {
            let error = restore(&source, &target, RestoreOptions::default()).unwrap_err().to_string();
            assert!(error.contains(source.to_str().unwrap()) && !error.contains("restoring"), "{error}");
            assert_eq!(std::fs::read_dir(path("empty")).unwrap().count(), 0, "{error}");
        }
    }
}

#[test]
fn rejects_a_database_in_use() {
    let fixture = fixture();
    let live = fixture.home.path().join("data/taffrail.db");
    let error = restore(&live, &fixture.target(), RestoreOptions::default()).unwrap_err();
    assert!(matches!(error, RestoreError::Open(OpenError::Foreign { .. })), "{error}");
}

#[test]
fn rejects_a_snapshot_with_a_wrong_or_without_a_checksum() {
    let fixture = fixture();
    let bytes = std::fs::read(&fixture.snapshot).unwrap();
    for at in (0..bytes.len()).step_by(997) {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        std::fs::write(&fixture.snapshot, &damaged).unwrap();
        let error = fixture.restore(RestoreOptions::default()).unwrap_err();
        assert!(matches!(error, RestoreError::Open(OpenError::Corrupt { .. })), "{error}");
    }
    std::fs::write(&fixture.snapshot, &bytes[..bytes.len() - 32]).unwrap();
    let error = fixture.restore(RestoreOptions::default()).unwrap_err();
    assert!(matches!(error, RestoreError::Open(OpenError::Unsupported { .. })), "{error}");
    std::fs::write(&fixture.snapshot, &bytes[..bytes.len() - 4096]).unwrap();
    let error = fixture.restore(RestoreOptions::default()).unwrap_err();
    assert!(matches!(error, RestoreError::Open(OpenError::Corrupt { .. })), "{error}");
    assert!(!fixture.target().join("taffrail.db").exists());
}

/// A database with the whole log, like that of a server that was never started after a restore.
fn database(fixture: &Fixture) -> PathBuf {
    let data_dir = fixture.home.path().join("complete");
    restore(&fixture.snapshot, &data_dir, RestoreOptions::default()).unwrap();
    data_dir.join("taffrail.db")
}

#[test]
fn rejects_an_inconsistent_database() {
    let fixture = fixture();
    let database = database(&fixture);
    tamper(&database, "DELETE FROM log WHERE position = 3");
    let error = restore(&database, &fixture.target(), RestoreOptions::default()).unwrap_err();
    assert!(matches!(error, RestoreError::Inconsistent { .. }), "{error}");
    assert!(error.to_string().contains("position 6"), "{error}");
}

fn tamper(file: &Path, sql: &str) {
    Connection::open(file).unwrap().execute_batch(sql).unwrap();
}

#[test]
fn verify_reports_each_problem_with_its_position() {
    let cases = [
        ("UPDATE log SET revision = 1 WHERE position = 1", "the checksum of the row at position 1 is wrong"),
        ("UPDATE log SET value = x'00' WHERE position = 5", "the checksum of the row at position 5 is wrong"),
        ("DELETE FROM log WHERE position = 2", "position 5: a key is deleted that does not exist"),
        ("DELETE FROM lease", "position 4: the key is attached to lease 6"),
        ("UPDATE lease SET ttl = 0", "lease 6 has a TTL of 0 s"),
        ("UPDATE meta SET compact_revision = 50", "compacted at revision 50, but the newest revision is 7"),
    ];
    for (sql, expected) in cases {
        let fixture = fixture();
        let database = database(&fixture);
        // Without their checksum, wrong leases look like a defect of the server and not like damage.
        tamper(&database, "ALTER TABLE meta DROP COLUMN checksum; PRAGMA user_version = 1");
        tamper(&database, sql);
        let found = verify(&database).unwrap();
        let problems: Vec<_> = found.problems.iter().map(ToString::to_string).collect();
        assert!(problems.iter().any(|problem| problem.starts_with(expected)), "{sql}: {problems:?}");
    }
}

/// A snapshot of etcd 3.7.3 with leases, a compaction, deleted keys and revisions of several keys, and what that etcd
/// returned.
#[test]
fn restores_a_snapshot_of_etcd() {
    let unpack = |packed: &[u8]| {
        let mut content = Vec::new();
        GzDecoder::new(packed).read_to_end(&mut content).unwrap();
        content
    };
    let home = TempDir::new().unwrap();
    let (file, data_dir) = (home.path().join("snapshot"), home.path().join("data"));
    std::fs::write(&file, unpack(include_bytes!("etcd/snapshot-3.7.3.db.gz"))).unwrap();
    let found = restore(&file, &data_dir, RestoreOptions::default()).unwrap();
    let (_journal, reader) = open(&data_dir);
    let (mut keys, mut history) = (BTreeMap::new(), Vec::new());
    for event in replayed_events(&*reader) {
        let (key, version) = (event.key.to_vec(), event.version);
        if version.mod_revision >= found.compact_revision {
            history.push((key.clone(), version.mod_revision.0, version.version));
        }
        match event.is_delete() {
            true => drop(keys.remove(&key)),
            false => drop(keys.insert(key, event)),
        }
    }
    let mut history = history.into_iter();
    let expected = unpack(include_bytes!("etcd/snapshot-3.7.3.jsonl.gz"));
    for line in expected.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
        let line: Value = serde_json::from_slice(line).unwrap();
        let number = |field: &str| line[field].as_i64().unwrap_or_default();
        // Keys in base64 are not compared.
        let key = line["key"].as_str().map(|key| key.as_bytes().to_vec());
        match line["kind"].as_str().unwrap() {
            "header" => {
                assert_eq!(found.newest_revision.0, number("revision"));
                assert_eq!(found.compact_revision.0, number("compact_revision"));
                assert_eq!((found.keys as i64, keys.len() as i64), (number("keys"), number("keys")));
            }
            "key" => {
                let Some(Event { value, version, .. }) = key.map(|key| &keys[&key]) else { continue };
                let digest: String = Sha256::digest(value).iter().map(|byte| format!("{byte:02x}")).collect();
                assert_eq!(digest, line["value_sha256"].as_str().unwrap(), "{line}");
                let fields = ["create_revision", "mod_revision", "version", "lease"].map(number);
                let Version { create_revision, mod_revision, version, lease, .. } = *version;
                assert_eq!([create_revision.0, mod_revision.0, version, lease.0], fields, "{line}");
            }
            "put" | "delete" => {
                let (found, revision, version) = history.next().unwrap();
                assert!(key.is_none_or(|key| key == found), "{line}");
                assert_eq!((revision, version), (number("mod_revision"), number("version")), "{line}");
            }
            _ => {}
        }
    }
    assert_eq!(history.next(), None);
}

/// What a defect of the server could write, with the right checksum.
#[test]
fn verify_reports_rows_that_contradict_the_history() {
    let first = created(1, 2, "a", b"1");
    let mut version_missing = updated(7, 8, &first, b"");
    version_missing.version.version = 7;
    let mut delete_with_value = deleted(7, 8, "a");
    delete_with_value.value = "x".into();
    let cases = [
        (version_missing, "position 7: version 7 follows version 3"),
        (delete_with_value, "position 7: a delete has a value"),
        (deleted(7, 8, "none"), "position 7: a key is deleted that does not exist"),
    ];
    for (event, expected) in cases {
        let mut fixture = fixture();
        fixture.journal.append(&keys(&[event])).unwrap();
        let found = verify(&fixture.home.path().join("data")).unwrap();
        let problems: Vec<_> = found.problems.iter().map(ToString::to_string).collect();
        assert!(matches!(&problems[..], [problem] if problem.starts_with(expected)), "{problems:?}");
    }
}

#[test]
fn verify_runs_beside_the_writer() {
    let mut fixture = fixture();
    let data = fixture.home.path().join("data");
    assert_eq!(verify(&data).unwrap().problems, []);
    fixture.journal.append(&keys(&[created(7, 8, "d", b"")])).unwrap();
    assert_eq!(verify(&data).unwrap().rows, 7);
    let home = fixture.home;
    drop((fixture.journal, fixture.reader));
    let names = || {
        let mut names: Vec<_> =
            std::fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let before = names();
    assert_eq!(verify(&data).unwrap().rows, 7);
    println!("{before:?} {:?}", names());
    open(&data);
    drop(home);
}
