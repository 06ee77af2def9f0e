//! The write-ahead log after a crash, and with damage: what was acknowledged comes back, or the log is not opened.

mod common;

use std::fs;
use std::iter::zip;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use common::{created, deleted, keys, lease, raised, replayed, updated};
use journal::{Journal, OpenError, ReadError, RestoreOptions, SqliteJournal, SqliteOptions, restore, verify};
use model::{Alarm, Effect, LeaseId, Position, Revision};
use rusqlite::Connection;
use tempfile::TempDir;

/// The size of a page of the database.
const PAGE: usize = 8192;
/// Small files: some batches below begin a new one.
const SEGMENT: u64 = 4096;
/// Bytes before the first record of a file.
const FILE_HEADER: usize = 40;

fn open(data_dir: &Path) -> Result<Vec<Effect>, OpenError> {
    let options = SqliteOptions { segment: SEGMENT, ..SqliteOptions::default() };
    let (_journal, reader) = SqliteJournal::open(data_dir, options)?;
    Ok(replayed(&*reader))
}

/// Batches with every kind of effect. The values make them longer than a file of the log.
fn batches() -> Vec<Vec<Effect>> {
    let first = created(1, 2, "a", &[1; 900]);
    let second = updated(2, 3, &first, &[2; 900]);
    let alarm = raised(Alarm::NoSpace, 7);
    vec![
        vec![Effect::LeaseGranted(lease(5, 60, 1000)), Effect::Key(first)],
        vec![Effect::Key(second), Effect::LeaseRenewed(lease(5, 60, 2000)), Effect::AlarmRaised(alarm)],
        keys(&[created(3, 4, "b", &[3; 1800]), created(4, 4, "c", b"")]),
        vec![Effect::Compacted(Revision(3)), Effect::Purged(vec![Position(1)])],
        keys(&[deleted(5, 5, "b")]),
        vec![Effect::LeaseRevoked(LeaseId(5)), Effect::AlarmCleared(alarm)],
        keys(&[created(6, 6, "d", &[4; 700])]),
        keys(&[created(7, 7, "e", &[5; 300])]),
    ]
}

/// The files of a directory and of the write-ahead log in it.
fn files(data_dir: &Path) -> Files {
    let list = |directory: &Path| fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let wal = data_dir.join("wal");
    let paths = list(data_dir).chain(list(&wal)).filter(|path| path.is_file());
    let relative = |path: &PathBuf| path.strip_prefix(data_dir).unwrap().to_owned();
    let mut files: Vec<_> = paths.map(|path| (relative(&path), fs::read(path).unwrap())).collect();
    files.sort();
    files
}

fn write_files(data_dir: &Path, files: &[(PathBuf, Vec<u8>)]) {
    fs::create_dir_all(data_dir.join("wal")).unwrap();
    for (path, content) in files {
        fs::write(data_dir.join(path), content).unwrap();
    }
}

/// Paths and contents.
type Files = Vec<(PathBuf, Vec<u8>)>;

/// A log of all batches, with its files and its content after each of them.
struct History {
    home: TempDir,
    states: Vec<(Files, Vec<Effect>)>,
}

fn history() -> History {
    let home = TempDir::new().unwrap();
    let options = SqliteOptions { segment: SEGMENT, ..SqliteOptions::default() };
    let (mut journal, reader) = SqliteJournal::open(home.path(), options).unwrap();
    let mut states = vec![(files(home.path()), replayed(&*reader))];
    for batch in batches() {
        journal.append(&batch).unwrap();
        states.push((files(home.path()), replayed(&*reader)));
    }
    drop((journal, reader));
    assert_eq!(open(home.path()).unwrap(), states[states.len() - 1].1);
    History { home, states }
}

impl History {
    /// Opens a copy of the last state after `change`.
    fn open_changed(&self, change: impl FnOnce(&Path)) -> Result<Vec<Effect>, OpenError> {
        let copy = TempDir::new().unwrap();
        write_files(copy.path(), &files(self.home.path()));
        change(copy.path());
        let opened = open(copy.path());
        let verified = verify(copy.path());
        assert_eq!(opened.is_ok(), verified.is_ok(), "{opened:?}, {verified:?}");
        opened
    }

    /// The files of the write-ahead log, oldest first.
    fn wal(&self) -> Vec<PathBuf> {
        files(self.home.path())
            .into_iter()
            .map(|(path, _)| path)
            .filter(|path| path.starts_with("wal"))
            .collect()
    }
}

/// Every possible state of the disk between two batches, if the bytes of an append arrive in their order.
#[test]
fn a_crash_at_any_byte_loses_only_the_batch_that_was_written() {
    let history = history();
    for (index, window) in history.states.windows(2).enumerate() {
        let [(before, old), (after, new)] = window else { unreachable!() };
        // Files are created and grow, durably, before a record is written there.
        let mut disk = before.clone();
        let created = after.iter().filter(|(path, _)| !before.iter().any(|(other, _)| other == path));
        disk.extend(created.map(|(path, content)| {
            let records = content.len() - FILE_HEADER;
            (path.clone(), [&content[..FILE_HEADER], &vec![0; records]].concat())
        }));
        for (path, written) in after.iter().filter(|(path, _)| path.starts_with("wal")) {
            let at = disk.iter().position(|(other, _)| other == path).unwrap();
            disk[at].1.resize(written.len(), 0);
            let content = disk[at].1.clone();
            let changed: Vec<_> = (0..content.len()).filter(|at| content[*at] != written[*at]).collect();
            let (Some(first), Some(last)) = (changed.first(), changed.last()) else { continue };
            // Every byte of the header of the record, and some of the rest.
            let cuts =
                (*first..=*last + 1).filter(|cut| cut - first < 40 || cut % 97 == 0 || last + 1 - cut < 9);
            for cut in cuts {
                disk[at].1 = [&written[..cut], &content[cut..]].concat();
                let copy = TempDir::new().unwrap();
                write_files(copy.path(), &disk);
                let missing_bits: u32 = zip(&disk[at].1, written).map(|(a, b)| (a ^ b).count_ones()).sum();
                let found = match open(copy.path()) {
                    // Looks like damage. A disk writes whole sectors, so this is no crash.
                    Err(OpenError::Corrupt { .. }) if missing_bits == 1 => continue,
                    found => found.unwrap(),
                };
                assert!(
                    found == *old || (cut > *last && found == *new),
                    "batch {index}, byte {cut}: {found:?}"
                );
            }
        }
        let copy = TempDir::new().unwrap();
        write_files(copy.path(), &disk);
        assert_eq!(open(copy.path()).unwrap(), *new, "batch {index} is durable");
    }
}

#[test]
fn a_wrong_bit_is_found() {
    let history = history();
    let expected = &history.states[history.states.len() - 1].1;
    let mut found = 0;
    for (path, content) in files(history.home.path()) {
        let is_wal = path.starts_with("wal");
        for at in 0..content.len() {
            // The header and the schema of the database are on its first page.
            let step = if is_wal || at < PAGE { 5 } else { 509 };
            if at % step != 0 || content[at] == 0 {
                continue; // 0 is mostly space that is not in use
            }
            let opened = history.open_changed(|copy| {
                let mut changed = content.clone();
                changed[at] ^= 1 << (at % 8);
                fs::write(copy.join(&path), changed).unwrap();
            });
            match opened {
                Err(error) => {
                    let text = error.to_string();
                    assert!(text.contains("taffrail.db") || text.contains(".wal"), "{text}");
                    assert!(!text.contains('\n'), "one line: {text}");
                    found += 1;
                }
                // Bytes that are not in use any more.
                Ok(effects) => assert!(effects == *expected, "byte {at} of {}: {effects:?}", path.display()),
            }
        }
    }
    assert!(found > 100, "{found}");
}

/// A data directory whose database has leases, an alarm and a compact revision.
fn stored_state() -> TempDir {
    let (source, home) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (mut journal, _) = SqliteJournal::open(source.path(), SqliteOptions::default()).unwrap();
    journal.append(&batches()[..5].concat()).unwrap();
    journal.append(&[Effect::LeaseGranted(lease(1 << 40, 3600, 1 << 41))]).unwrap();
    drop(journal);
    restore(source.path(), home.path(), RestoreOptions::default()).unwrap();
    open(home.path()).unwrap();
    home
}

#[test]
fn a_wrong_bit_in_leases_alarms_or_meta_is_found() {
    let home = stored_state();
    let read = || {
        let (_journal, reader) = SqliteJournal::open(home.path(), SqliteOptions::default())?;
        let mut effects = Vec::new();
        let is_complete = reader.replay(&mut |effect| effects.push(effect)).is_ok();
        Ok::<_, OpenError>((reader.identity(), effects, is_complete))
    };
    let file = home.path().join("taffrail.db");
    let (expected, content) = (read().unwrap(), fs::read(&file).unwrap());
    let pages = ["lease", "alarm", "meta"].map(|table| {
        let select = "SELECT rootpage - 1 FROM sqlite_schema WHERE name = ?";
        let page: u32 =
            Connection::open(&file).unwrap().query_row(select, [table], |row| row.get(0)).unwrap();
        page as usize * PAGE..(page as usize + 1) * PAGE
    });
    let mut missed = Vec::new();
    for at in pages.into_iter().flatten().filter(|at| content[*at] != 0) {
        for bit in 0..8 {
            let mut changed = content.clone();
            changed[at] ^= 1 << bit;
            fs::write(&file, changed).unwrap();
            let is_safe = match read() {
                Err(error) => error.to_string().contains("taffrail.db") && verify(home.path()).is_err(),
                Ok(found) => found == expected,
            };
            missed.extend((!is_safe).then_some((at, bit)));
        }
    }
    assert!(missed.is_empty(), "{} wrong bits: {missed:?}", missed.len());
}

#[test]
fn a_lease_that_is_damaged_after_the_start_is_found() {
    let home = stored_state();
    let (_journal, reader) = SqliteJournal::open(home.path(), SqliteOptions::default()).unwrap();
    Connection::open(home.path().join("taffrail.db"))
        .unwrap()
        .execute("UPDATE lease SET ttl = 61", ())
        .unwrap();
    assert!(matches!(reader.replay(&mut drop), Err(ReadError::Corrupt(_))));
    assert!(matches!(reader.snapshot(), Err(ReadError::Corrupt(_))));
}

#[test]
fn a_database_of_schema_version_1_gets_its_checksum() {
    let (home, restored) = (stored_state(), TempDir::new().unwrap());
    let expected = open(home.path()).unwrap();
    let tamper = |sql| Connection::open(home.path().join("taffrail.db")).unwrap().execute_batch(sql).unwrap();
    tamper("ALTER TABLE meta DROP COLUMN checksum; PRAGMA user_version = 1");
    assert!(verify(home.path()).unwrap().is_consistent());
    assert_eq!(restore(home.path(), restored.path(), RestoreOptions::default()).unwrap().leases, 2);
    assert_eq!(open(home.path()).unwrap(), expected);
    tamper("DELETE FROM alarm");
    assert!(matches!(open(home.path()), Err(OpenError::Corrupt { .. })));
}

#[test]
fn a_missing_or_cut_file_is_found() {
    let history = history();
    let wal = history.wal();
    assert!(wal.len() > 1, "{wal:?}");
    for path in &wal {
        let missing = history.open_changed(|copy| fs::remove_file(copy.join(path)).unwrap()).unwrap_err();
        assert!(matches!(missing, OpenError::Corrupt { .. }), "{missing}");
    }
    let missing = history.open_changed(|copy| fs::remove_dir_all(copy.join("wal")).unwrap()).unwrap_err();
    assert!(matches!(missing, OpenError::Corrupt { .. }), "{missing}");
    for path in &wal {
        let content = fs::read(history.home.path().join(path)).unwrap();
        let used = content.iter().rposition(|byte| *byte != 0).unwrap();
        for length in (0..=used).step_by(61) {
            let cut = history.open_changed(|copy| fs::write(copy.join(path), &content[..length]).unwrap());
            assert!(
                matches!(cut, Err(OpenError::Corrupt { .. })),
                "{length} bytes of {}: {cut:?}",
                path.display()
            );
        }
    }
}

/// A purge removes the put of a key, which is in the database, and its delete, which is only in the log. While there is a
/// snapshot, the database keeps the put. So the log must keep the purge, or the key would exist again after a restart.
#[test]
fn a_snapshot_does_not_bring_deleted_keys_back() {
    let home = TempDir::new().unwrap();
    let options = SqliteOptions { segment: SEGMENT, ..SqliteOptions::default() };
    let (mut journal, reader) = SqliteJournal::open(home.path(), options).unwrap();
    let newest_file =
        || fs::read_dir(home.path().join("wal")).unwrap().map(|file| file.unwrap().path()).max();
    let append = |journal: &mut SqliteJournal, at: i64| {
        journal.append(&keys(&[created(at, at + 1, &at.to_string(), &[1; 1000])])).unwrap();
    };
    journal.append(&keys(&[created(1, 2, "deleted", b"")])).unwrap();
    let (file, mut next) = (newest_file().unwrap(), 2);
    while file.exists() {
        append(&mut journal, next);
        next += 1;
    }
    let snapshot = Arc::clone(&reader).snapshot().unwrap();
    journal.append(&keys(&[deleted(next, next + 1, "deleted")])).unwrap();
    let purged = Effect::Purged(vec![Position(1), Position(next)]);
    journal.append(&[Effect::Compacted(Revision(next + 1)), purged]).unwrap();
    // Time enough for checkpoints to release the file with the purge, if they could.
    for at in next + 1..next + 300 {
        append(&mut journal, at);
        std::thread::sleep(Duration::from_millis(1));
    }
    drop((journal, reader));
    let effects = open(home.path()).unwrap();
    let exists = effects.iter().any(|effect| matches!(effect, Effect::Key(event) if event.key == "deleted"));
    assert!(!exists, "the key exists again");
    drop(snapshot);
}

/// Each file of an older copy of the directory beside the newer others.
#[test]
fn an_old_copy_of_the_database_is_found() {
    let home = TempDir::new().unwrap();
    let options = SqliteOptions { segment: SEGMENT, ..SqliteOptions::default() };
    let (mut journal, reader) = SqliteJournal::open(home.path(), options).unwrap();
    let old = files(home.path());
    // Checkpoints make the first files of the log superfluous, and later appends use them again.
    let first = old.iter().find(|(path, _)| path.starts_with("wal")).unwrap();
    let mut rows = 0;
    while home.path().join(&first.0).exists() {
        rows += 1;
        journal.append(&keys(&[created(rows, rows + 1, &rows.to_string(), &[1; 1000])])).unwrap();
    }
    drop((journal, reader));
    assert_eq!(open(home.path()).unwrap().len() as i64, rows);
    let database = old.iter().filter(|(path, _)| path.ends_with("taffrail.db"));
    write_files(home.path(), &database.cloned().collect::<Vec<_>>());
    let error = open(home.path()).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
}
