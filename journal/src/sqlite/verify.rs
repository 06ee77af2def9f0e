//! Verification of a whole log: the structure of the file and the consistency of its rows.
//!
//! SQLite can only find damage to the structure of the file. The checks of rows also find what a defect of the server
//! or of the disk could cause without breaking a page: a lost row, a revision out of order, or a key whose lease is
//! gone. `taffrail verify` and each restore run all of them; the start of a server runs only the cheap ones in
//! `database_file`.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::path::Path;

use bytes::Bytes;
use model::{Event, Lease, LeaseId, Position, Revision, Version};
use rusqlite::{Connection, Result};

use super::database_file::DATABASE_FILE;
use super::offline::{open_copy, read_directory};
use super::wal_index::WalIndex;
use crate::snapshot::SnapshotFile;
use crate::{OpenError, ReadError, tables};

/// Maximum number of listed problems.
const MAX_PROBLEMS: usize = 100;

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verification {
    /// Number of events.
    pub rows: u64,
    /// Number of keys at the newest revision.
    pub keys: u64,
    /// Number of leases.
    pub leases: u64,
    /// The compact revision.
    pub compact_revision: Revision,
    /// The newest revision.
    pub newest_revision: Revision,
    /// The first problems; empty if the log is consistent.
    pub problems: Vec<Problem>,
    /// Number of further problems.
    pub omitted_problems: u64,
}

/// An inconsistency in a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The affected row, if there is one.
    pub position: Option<Position>,
    /// A description for operators.
    pub description: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.position {
            Some(Position(position)) => write!(out, "position {position}: {}", self.description),
            None => out.write_str(&self.description),
        }
    }
}

impl Verification {
    /// Whether no problem was found.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        self.problems.is_empty()
    }

    pub(crate) fn add(&mut self, position: Option<Position>, description: impl Into<String>) {
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(Problem { position, description: description.into() });
        } else {
            self.omitted_problems += 1;
        }
    }
}

/// Verifies the log in a data directory, or a snapshot.
///
/// Only reads, and can run while a server writes the log; it then checks one consistent state. The memory use grows
/// with the number of keys.
///
/// # Errors
/// The files are not a log, or the write-ahead log, leases, alarms or `meta` are damaged. A server cannot start with them
/// either.
pub fn verify(path: &Path) -> Result<Verification, OpenError> {
    if path.is_dir() {
        let file = path.join(DATABASE_FILE);
        return read_directory(path, |database, index| verify_log(database, index, &file));
    }
    match SnapshotFile::open(path)? {
        Some(snapshot) => verify_snapshot(&snapshot),
        None => verify_copy(path),
    }
}

/// Verifies a snapshot in etcd's format.
fn verify_snapshot(snapshot: &SnapshotFile) -> Result<Verification, OpenError> {
    let mut found = Verification { compact_revision: snapshot.compact_revision, ..Verification::default() };
    let mut history = HistoryCheck::new(snapshot.compact_revision);
    found.newest_revision = snapshot.for_each_event(&mut |event| {
        history.check_next(event, &mut found);
        Ok(())
    })?;
    check_leases(&snapshot.leases, &history, &mut found);
    Ok(found)
}

/// Verifies a single database file, which must have the whole log.
pub(super) fn verify_copy(file: &Path) -> Result<Verification, OpenError> {
    let (database, index) = open_copy(file)?;
    verify_log(&database, &index, file)
}

/// Verifies a database that has the whole log: the replica of a cluster member.
#[cfg(feature = "dqlite")]
pub(crate) fn verify_replica(database: &Connection, data_dir: &Path) -> Result<Verification, OpenError> {
    let index = WalIndex::new(database).map_err(|error| super::errors::open_error(data_dir, error))?;
    verify_log(database, &index, data_dir)
}

fn verify_log(database: &Connection, index: &WalIndex, file: &Path) -> Result<Verification, OpenError> {
    let mut found = Verification::default();
    let checked = check_file(database, &mut found).map_err(ReadError::from);
    match checked.and_then(|()| check_rows(database, index, &mut found)) {
        Ok(()) => Ok(found),
        Err(ReadError::Corrupt(reason)) => {
            found.add(None, format!("cannot read the rest: {reason}"));
            Ok(found)
        }
        Err(error) => Err(OpenError::io(file, error)),
    }
}

/// Lets SQLite check the structure of the file.
fn check_file(log: &Connection, found: &mut Verification) -> Result<()> {
    tables::for_each_row(log, &format!("PRAGMA integrity_check({MAX_PROBLEMS})"), |row| {
        let text: String = row.get(0)?;
        if text != "ok" {
            found.add(None, text);
        }
        Ok(())
    })
}

/// Checks the history of all keys, then what refers to it: leases and the compact revision.
fn check_rows(database: &Connection, index: &WalIndex, found: &mut Verification) -> Result<(), ReadError> {
    found.compact_revision = index.compact_revision;
    let mut history = HistoryCheck::new(found.compact_revision);
    index.for_each_event(database, |event| {
        match event {
            Ok(event) => history.check_next(event, found),
            // The message names the place.
            Err(ReadError::Corrupt(reason)) => {
                found.rows += 1;
                found.add(None, reason);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    })?;
    found.newest_revision = history.newest().max(found.compact_revision);
    check_leases(&index.leases(database)?, &history, found);
    // The index knows the newest revision also if its rows were purged.
    let (Revision(compacted), Revision(newest)) = (found.compact_revision, index.newest_revision);
    if compacted < Revision::NEVER_COMPACTED.0 || compacted > newest {
        found.add(None, format!("compacted at revision {compacted}, but the newest revision is {newest}"));
    }
    Ok(())
}

/// Counts the keys at the end of the history. Checks the leases, and that every attached key has one.
fn check_leases(leases: &[Lease], history: &HistoryCheck, found: &mut Verification) {
    found.keys = history.live().count() as u64;
    found.leases = leases.len() as u64;
    for lease in leases.iter().filter(|lease| lease.id == LeaseId::NONE || lease.ttl <= 0) {
        found.add(None, format!("lease {:x} has a TTL of {} s", lease.id.0, lease.ttl));
    }
    let known: HashSet<_> = leases.iter().map(|lease| lease.id).chain([LeaseId::NONE]).collect();
    for version in history.live().filter(|version| !known.contains(&version.lease)) {
        let problem = format!("the key is attached to lease {:x}, which does not exist", version.lease.0);
        found.add(Some(version.position), problem);
    }
}

/// Checks that the versions of each key follow each other. Expects the rows in order of their positions.
///
/// Purges delete rows that were superseded at the compact revision. The history of a key must therefore be complete
/// for rows newer than the compact revision, and may have gaps before.
struct HistoryCheck {
    compacted: Revision,
    newest: Revision,
    last: HashMap<Bytes, Version>,
}

impl HistoryCheck {
    fn new(compacted: Revision) -> Self {
        Self { compacted, newest: Revision::INITIAL, last: HashMap::new() }
    }

    /// The newest revision so far.
    fn newest(&self) -> Revision {
        self.newest
    }

    /// The versions of the keys that exist after the rows so far.
    fn live(&self) -> impl Iterator<Item = &Version> {
        self.last.values().filter(|version| !version.is_tombstone())
    }

    /// Checks the next row.
    fn check_next(&mut self, event: Event, found: &mut Verification) {
        let position = event.version.position;
        found.rows += 1;
        if let Some(problem) = self.find_problem(event) {
            found.add(Some(position), problem);
        }
    }

    /// Returns a description of the problem of the next row.
    fn find_problem(&mut self, event: Event) -> Option<String> {
        let Event { key, value, version: row } = event;
        let order = self.check_order(row);
        self.newest = self.newest.max(row.mod_revision);
        let before = match self.last.entry(key) {
            Entry::Occupied(mut entry) => Some(entry.insert(row)),
            Entry::Vacant(entry) => {
                entry.insert(row);
                None
            }
        };
        order.or_else(|| check_row(row, &value)).or_else(|| self.check_predecessor(before, row))
    }

    fn check_order(&self, row: Version) -> Option<String> {
        let Version { mod_revision: Revision(revision), .. } = row;
        if row.mod_revision <= Revision::INITIAL {
            return Some(format!("revision {revision} is below 2, the first one"));
        }
        let Revision(newest) = self.newest;
        (row.mod_revision < self.newest).then(|| format!("revision {revision} comes after revision {newest}"))
    }

    /// Checks a row against the previous row of the same key.
    fn check_predecessor(&self, before: Option<Version>, row: Version) -> Option<String> {
        let complete = row.mod_revision > self.compacted;
        match before {
            // A transaction may delete every key from one on and put such a key, in either order, as in etcd.
            Some(before)
                if before.mod_revision == row.mod_revision && before.is_tombstone() == row.is_tombstone() =>
            {
                Some("the key is put or deleted twice in one revision".to_owned())
            }
            Some(before) if before.is_tombstone() => check_first(row, complete),
            Some(before) => check_next_version(before, row, self.compacted),
            None => check_first(row, complete),
        }
    }
}

/// Checks a row by itself.
fn check_row(row: Version, value: &Bytes) -> Option<String> {
    let Version { mod_revision, create_revision, version, lease, .. } = row;
    if row.is_tombstone() {
        let is_valid = create_revision == Revision(0) && lease == LeaseId::NONE && value.is_empty();
        return (!is_valid).then(|| "a delete has a value, a lease or a create revision".to_owned());
    }
    // The next ones must be numbers, too.
    if !(0..=i64::MAX / 2).contains(&version) {
        return Some(format!("version {version} is impossible"));
    }
    if (version == 1) != (create_revision == mod_revision) || create_revision > mod_revision {
        let (created, changed) = (create_revision.0, mod_revision.0);
        return Some(format!("version {version} at revision {changed} of a key created at {created}"));
    }
    None
}

/// Checks a row of a key that did not exist before, according to the remaining rows.
fn check_first(row: Version, complete: bool) -> Option<String> {
    match row.version {
        1 => None,
        _ if !complete => None,
        0 => Some("a key is deleted that does not exist".to_owned()),
        version => Some(format!("version {version} of a key that does not exist")),
    }
}

/// Checks a row of a key that existed in version `before`.
fn check_next_version(before: Version, row: Version, compacted: Revision) -> Option<String> {
    let same_generation = row.create_revision == before.create_revision;
    // The delete between two generations can only be purged if `before` was below the compact revision.
    let gap_possible = before.mod_revision < compacted;
    let versions_missing = row.mod_revision <= compacted;
    let (old, new) = (before.version, row.version);
    match () {
        () if row.is_tombstone() => None,
        () if !same_generation && gap_possible => None,
        () if !same_generation => {
            Some(format!("version {new} of a recreated key follows version {old} without a delete"))
        }
        () if new - 1 == old || (new > old && versions_missing) => None,
        () => Some(format!("version {new} follows version {old}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(revision: i64, created: i64, version: i64) -> Version {
        Version {
            mod_revision: Revision(revision),
            create_revision: Revision(created),
            version,
            ..Version::default()
        }
    }

    fn delete(revision: i64) -> Version {
        put(revision, 0, 0)
    }

    fn problems(compacted: i64, rows: &[Version]) -> usize {
        let mut history = HistoryCheck::new(Revision(compacted));
        let event = |version: &Version| Event { key: "k".into(), value: Bytes::new(), version: *version };
        rows.iter().filter_map(|version| history.find_problem(event(version))).count()
    }

    #[test]
    fn accepts_a_complete_history() {
        assert_eq!(problems(-1, &[put(2, 2, 1), put(3, 2, 2), delete(4), put(5, 5, 1)]), 0);
    }

    #[test]
    fn accepts_a_put_and_a_delete_in_one_transaction() {
        assert_eq!(problems(-1, &[put(2, 2, 1), delete(3), put(3, 3, 1), put(4, 3, 2)]), 0);
        assert_eq!(problems(-1, &[put(2, 2, 1), put(3, 2, 2), delete(3), put(4, 4, 1)]), 0);
    }

    #[test]
    fn accepts_gaps_below_the_compact_revision() {
        assert_eq!(problems(9, &[put(9, 3, 4), put(10, 3, 5)]), 0);
        assert_eq!(problems(9, &[delete(9), put(10, 10, 1)]), 0);
        assert_eq!(problems(9, &[put(2, 2, 1), put(9, 7, 2)]), 0);
    }

    #[test]
    fn finds_a_missing_row_above_the_compact_revision() {
        assert_eq!(problems(3, &[put(2, 2, 1), put(4, 2, 3)]), 1);
        assert_eq!(problems(3, &[put(4, 2, 3)]), 1);
        assert_eq!(problems(3, &[delete(4)]), 1);
        assert_eq!(problems(-1, &[put(2, 2, 1), put(4, 4, 1)]), 1);
        assert_eq!(problems(-1, &[put(2, 2, 1), delete(3), delete(4)]), 1);
        assert_eq!(problems(-1, &[put(2, 2, 1), delete(3), put(4, 2, 2)]), 1);
    }

    #[test]
    fn finds_impossible_rows() {
        assert_eq!(problems(-1, &[put(1, 1, 1)]), 1);
        assert_eq!(problems(-1, &[put(3, 3, 1), put(2, 2, 1)]), 1);
        assert_eq!(problems(-1, &[put(2, 2, 1), put(2, 2, 1)]), 1);
        assert_eq!(problems(-1, &[put(2, 2, 1), delete(3), delete(3)]), 1);
        assert_eq!(problems(-1, &[put(2, 2, -1)]), 1);
        assert_eq!(problems(-1, &[put(2, 3, 1)]), 1);
        assert_eq!(problems(9, &[put(5, 5, 2)]), 1);
        assert_eq!(problems(9, &[put(9, 5, i64::MAX), put(10, 5, 7)]), 2);
    }
}
