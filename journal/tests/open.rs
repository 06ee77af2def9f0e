//! Opening a data directory: creation, recovery, and rejection of files without changing them.

mod common;

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use common::{created, keys, replayed, replayed_events};
use journal::{Journal, OpenError, ReadError, SqliteJournal, SqliteOptions, verify};
use rusqlite::Connection;
use tempfile::TempDir;

fn open(data_dir: &Path) -> Result<SqliteJournal, OpenError> {
    SqliteJournal::open(data_dir, SqliteOptions::default()).map(|(journal, _reader)| journal)
}

/// A data directory with a log of 2,000 rows that is not open.
fn filled() -> TempDir {
    let home = TempDir::new().expect("a directory");
    let rows: Vec<_> = (1..=2000).map(|at| created(at, at + 1, &at.to_string(), &[1; 500])).collect();
    open(home.path()).expect("a new log").append(&keys(&rows)).expect("stored");
    home
}

fn database(home: &TempDir) -> PathBuf {
    home.path().join("taffrail.db")
}

/// Opens a data directory with this file as the log. Checks that it is rejected and unchanged.
fn open_error_of(content: &[u8]) -> OpenError {
    let home = TempDir::new().expect("a directory");
    std::fs::write(database(&home), content).expect("written");
    let error = open(home.path()).expect_err("the file is not a log");
    assert_eq!(std::fs::read(database(&home)).unwrap(), content, "nothing was written over");
    let mut names: Vec<_> =
        std::fs::read_dir(home.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["LOCK", "taffrail.db"], "nothing was added");
    println!("{error}");
    error
}

#[test]
fn creates_a_directory_for_its_owner_only() {
    let home = TempDir::new().unwrap();
    let data_dir = home.path().join("var/lib/taffrail");
    drop(open(&data_dir).unwrap());
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&data_dir), 0o700);
    assert_eq!(mode(&data_dir.join("taffrail.db")), 0o600);
}

#[test]
fn rows_and_identity_survive_a_restart() {
    let home = filled();
    let (_journal, reader) = SqliteJournal::open(home.path(), SqliteOptions::default()).unwrap();
    assert_eq!(replayed(&*reader).len(), 2000);
    let identity = reader.identity();
    drop((_journal, reader));
    let (_journal, reader) = SqliteJournal::open(home.path(), SqliteOptions::default()).unwrap();
    assert_eq!(reader.identity(), identity);
}

#[test]
fn rejects_a_file_that_is_not_a_database() {
    let error = open_error_of(&b"I am a letter. ".repeat(1000));
    assert!(matches!(error, OpenError::Foreign { .. }));
}

#[test]
fn recognizes_an_etcd_database() {
    let mut page = vec![0; 32 * 1024];
    page[16..20].copy_from_slice(&0xED0C_DAED_u32.to_ne_bytes());
    let error = open_error_of(&page);
    assert!(error.to_string().contains("etcd"), "{error}");
}

#[test]
fn rejects_a_database_of_another_program() {
    let home = TempDir::new().unwrap();
    let path = home.path().join("other.db");
    Connection::open(&path).unwrap().execute_batch("CREATE TABLE kine (id INTEGER)").unwrap();
    let error = open_error_of(&std::fs::read(path).unwrap());
    assert!(matches!(error, OpenError::Foreign { .. }));
}

#[test]
fn rejects_an_empty_file() {
    assert!(matches!(open_error_of(b""), OpenError::Corrupt { .. }));
    assert!(matches!(open_error_of(b"SQLite format 3\0"), OpenError::Corrupt { .. }));
}

#[test]
fn rejects_a_truncated_file() {
    let home = filled();
    let mut bytes = std::fs::read(database(&home)).unwrap();
    bytes.truncate(bytes.len() / 2);
    std::fs::write(database(&home), &bytes).unwrap();
    let error = open(home.path()).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
    assert_eq!(std::fs::read(database(&home)).unwrap(), bytes);
}

#[test]
fn rejects_a_newer_schema() {
    let home = filled();
    Connection::open(database(&home)).unwrap().pragma_update(None, "user_version", 99).unwrap();
    let error = open(home.path()).unwrap_err();
    assert!(matches!(error, OpenError::NewerSchema { found: 99, .. }), "{error}");
    assert!(matches!(verify(home.path()), Err(OpenError::NewerSchema { .. })));
}

#[test]
fn rejects_unexpected_tables() {
    for sql in ["CREATE INDEX more ON log (revision)", "DROP TABLE lease", "UPDATE meta SET cluster_id = 0"] {
        let home = filled();
        Connection::open(database(&home)).unwrap().execute_batch(sql).unwrap();
        let error = open(home.path()).unwrap_err();
        assert!(matches!(error, OpenError::Corrupt { .. }), "{sql}: {error}");
    }
}

#[test]
fn rejects_a_write_ahead_log_without_its_database() {
    let home = filled();
    std::fs::remove_file(database(&home)).unwrap();
    let error = open(home.path()).unwrap_err();
    assert!(matches!(&error, OpenError::Corrupt { path, .. } if *path == database(&home)), "{error}");
    assert!(!database(&home).exists());
}

#[test]
fn repeats_an_interrupted_creation() {
    let home = TempDir::new().unwrap();
    for name in ["taffrail.db.new", "taffrail.db.new-journal", "taffrail.db.new-wal"] {
        std::fs::write(home.path().join(name), "half").unwrap();
    }
    drop(open(home.path()).unwrap());
    assert!(verify(home.path()).unwrap().is_consistent());
    assert!(!home.path().join("taffrail.db.new").exists());
}

#[test]
fn read_and_verify_report_damage() {
    // A restore stores all rows in the database.
    let home = TempDir::new().unwrap();
    journal::restore(filled().path(), home.path(), journal::RestoreOptions::default()).unwrap();
    let mut bytes = std::fs::read(database(&home)).unwrap();
    let page = bytes.len() / 2 / 8192 * 8192;
    bytes[page..page + 8192].fill(0xa5);
    std::fs::write(database(&home), &bytes).unwrap();
    let (_journal, reader) = SqliteJournal::open(home.path(), SqliteOptions::default()).unwrap();
    let error = reader.replay(&mut |_| ()).unwrap_err();
    assert!(matches!(error, ReadError::Corrupt(_)), "{error}");
    let found = verify(home.path()).unwrap();
    println!("{:?}", found.problems);
    assert!(!found.is_consistent());
}

#[test]
fn reports_io_errors() {
    let home = TempDir::new().unwrap();
    std::fs::write(home.path().join("file"), "").unwrap();
    let error = open(&home.path().join("file/data")).unwrap_err();
    assert!(matches!(error, OpenError::Io { .. }), "{error}");
}

#[test]
fn returns_the_space_of_purged_rows() {
    let home = TempDir::new().unwrap();
    let options = SqliteOptions { segment: 64 << 10, spare: 64 << 10, ..SqliteOptions::default() };
    let (mut journal, reader) = SqliteJournal::open(home.path(), options).unwrap();
    for at in 1..=200 {
        journal.append(&keys(&[created(at, at + 1, &at.to_string(), &[1; 10_000])])).unwrap();
    }
    let wait_until = |is_reached: &dyn Fn(u64) -> bool| {
        while !is_reached(std::fs::metadata(database(&home)).unwrap().len()) {
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    };
    // A checkpoint stores the rows soon, and another one deletes them.
    wait_until(&|length| length > 1_500_000);
    let positions = replayed_events(&*reader).iter().map(|event| event.version.position).collect();
    let snapshot = std::sync::Arc::clone(&reader).snapshot().unwrap();
    journal.append(&[model::Effect::Purged(positions)]).unwrap();
    // The checkpoint thread finds that the snapshot needs the rows, and deletes them when it is dropped.
    std::thread::sleep(std::time::Duration::from_millis(1500));
    assert!(std::fs::metadata(database(&home)).unwrap().len() > 1_500_000);
    drop(snapshot);
    wait_until(&|length| length < 400_000);
    drop((journal, reader));
    assert!(verify(home.path()).unwrap().is_consistent());
}
