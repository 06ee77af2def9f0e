//! Restores a snapshot, or imports another datastore, into a new data directory.
//!
//! The content gets a temporary name first: verify it, change it in one transaction, verify it again, and only then rename
//! it. After a crash at any moment, no server starts in the data directory: it would begin an empty log. The next
//! restore removes what the crash has left. A restore that fails leaves nothing.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use model::Revision;
use rusqlite::{Connection, Result};
use tempfile::TempDir;

use super::checkpoint::{complete, store_state};
use super::database_file::{
    DATABASE_FILE, DirectoryLock, LOCK_FILE, NewDatabase, check_header, migrate_file, vacuum,
};
use super::errors::open_error;
use super::offline::{open, read_index};
use super::verify::{Verification, verify_copy};
use super::wal_index::TransferredState;
use crate::snapshot::SnapshotFile;
use crate::source::Source;
use crate::tables::{assign_identity, change_state, create_tables, insert_event};
use crate::{OpenError, RestoreError};

/// The file that is restored, until it is complete. The server recognizes an incomplete restore by the beginning of the name
/// (`src/config/data_directory.rs`).
const TEMPORARY_FILE: &str = "restoring.db";
/// The beginning of the name of a directory for temporary files.
const SCRATCH_PREFIX: &str = "restoring-";

/// The highest revision with which a restored log may begin. No server gets there by counting, and as many remain for its
/// writes.
const NEWEST_REVISION_MAX: i64 = i64::MAX / 2;

/// Changes to the restored log. It always gets new cluster and member IDs.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    /// Increases the newest revision, so that revisions never go back for clients that saw later ones than the
    /// snapshot. etcd's `--bump-revision`; requires `mark_compacted`.
    pub bump_revision: u64,
    /// Compacts the log at the increased revision, so that clients with caches and watches must read everything again.
    /// etcd's `--mark-compacted`; requires `bump_revision`.
    pub mark_compacted: bool,
    /// Restores this revision instead of the newest one. The snapshot must contain it.
    pub to_revision: Option<Revision>,
    /// Keeps only the newest version of each key, and compacts the log at the newest revision. It also works where the
    /// older versions contradict each other.
    pub without_history: bool,
}

/// Restores a snapshot into a data directory, which must be missing or empty. The data directory of a stopped server, or
/// a complete database file, counts as a snapshot.
///
/// Verifies the snapshot first. The log appears in the directory complete or not at all.
///
/// Keys keep their revisions, also with `bump_revision`, as with `etcdutl snapshot restore`. Leases that ended after
/// `to_revision` are recreated as expired if they have keys at that revision, so the server deletes these keys soon
/// after its start.
///
/// Returns the verification of the new log.
pub fn restore(
    snapshot: &Path,
    data_dir: &Path,
    options: RestoreOptions,
) -> Result<Verification, RestoreError> {
    create_log(snapshot, data_dir, options, |to| {
        if snapshot.is_dir() {
            copy_directory(snapshot, to)
        } else if let Some(file) = SnapshotFile::open(snapshot)? {
            store(&file, data_dir, to)
        } else {
            check_header(snapshot)?;
            copy_file(snapshot, to)
        }
    })
}

/// Like [`restore`], but from the datastore of another server.
pub fn import_from(
    source: &dyn Source,
    data_dir: &Path,
    options: RestoreOptions,
) -> Result<Verification, RestoreError> {
    create_log(source.path(), data_dir, options, |to| store(source, scratch_directory(data_dir)?.path(), to))
}

/// Creates a directory for temporary files. Only its owner has access, because they contain all secrets. A server rejects a data
/// directory with one in it, as an incomplete restore.
///
/// # Errors
/// The directory cannot be created.
pub fn scratch_directory(parent: &Path) -> Result<TempDir, OpenError> {
    let mut builder = tempfile::Builder::new();
    builder.prefix(SCRATCH_PREFIX).permissions(Permissions::from_mode(0o700));
    builder.tempdir_in(parent).map_err(|error| OpenError::io(parent, error))
}

/// Runs `fill` while an empty data directory is locked. Removes what an interrupted restore has left before, and the lock and the
/// directories that it has created if `fill` fails.
///
/// # Errors
/// The directory is in use or not empty, or the error of `fill`.
pub fn fill_directory<T, E: From<RestoreError>>(
    data_dir: &Path,
    fill: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    require_empty(data_dir)?;
    let lock_file = data_dir.join(LOCK_FILE);
    let is_missing = |path: &&Path| fs::symlink_metadata(path).is_err();
    let created: Vec<_> = lock_file.ancestors().take_while(is_missing).collect();
    let lock = DirectoryLock::acquire(data_dir);
    if let Err(locked @ OpenError::Locked { .. }) = lock {
        return Err(RestoreError::from(locked).into());
    }
    let prepare = || {
        // Another restore may have ended since the first check.
        for path in find_remains(data_dir)? {
            let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.map_err(|error| OpenError::io(&path, error))?;
        }
        Ok::<_, RestoreError>(())
    };
    let (_lock, filled) = match lock {
        Ok(lock) => (Some(lock), prepare().map_err(E::from).and_then(|()| fill())),
        Err(error) => (None, Err(RestoreError::from(error).into())),
    };
    if filled.is_err() {
        // The error of the restore matters more than these. A directory with other files stays.
        for path in created {
            drop(if path == lock_file { fs::remove_file(path) } else { fs::remove_dir(path) });
        }
    }
    filled
}

/// Lets `fill` write the content to a database file, checks and changes it, and makes it the log of the data directory.
fn create_log(
    source: &Path,
    data_dir: &Path,
    options: RestoreOptions,
    fill: impl FnOnce(&Path) -> Result<(), OpenError>,
) -> Result<Verification, RestoreError> {
    check_options(options)?;
    fill_directory(data_dir, || {
        let new = NewDatabase::create(data_dir, TEMPORARY_FILE)?;
        fill(&new.path)?;
        let found = check_and_change(&new, source, options).map_err(|error| name_source(error, source))?;
        new.publish()?;
        Ok(found)
    })
}

/// Lets an error about the content of the copy name the original.
fn name_source(mut error: RestoreError, source: &Path) -> RestoreError {
    if let RestoreError::Open(
        OpenError::Foreign { path, .. }
        | OpenError::Corrupt { path, .. }
        | OpenError::NewerSchema { path, .. },
    ) = &mut error
    {
        source.clone_into(path);
    }
    error
}

fn check_and_change(
    new: &NewDatabase,
    source: &Path,
    options: RestoreOptions,
) -> Result<Verification, RestoreError> {
    check_header(&new.path)?;
    let connection = Connection::open(&new.path).map_err(|error| open_error(&new.path, error))?;
    migrate_file(&connection, &new.path)?;
    if options.without_history {
        drop_history(&connection).map_err(|error| open_error(&new.path, error))?;
    }
    drop(connection);
    let before = require_consistent(&new.path, source)?;
    let changes = Changes::new(&before, options)?;
    apply_changes(&new.path, changes).map_err(|error| open_error(&new.path, error))?;
    // The options combine in many ways. A mistake in one of the changes must not become a server's log.
    require_consistent(&new.path, source)
}

/// Etcd requires both options together: an increased revision without a compaction would leave a gap that watchers do
/// not notice.
fn check_options(options: RestoreOptions) -> Result<(), RestoreError> {
    if (options.bump_revision > 0) == options.mark_compacted {
        return Ok(());
    }
    let text = "bump_revision and mark_compacted must be used together";
    Err(RestoreError::Options(text.to_owned()))
}

/// What an otherwise empty data directory may have: the locks of an earlier attempt, also for a member of a cluster, and what
/// a new file system has.
const NO_DATA: [&str; 4] = [LOCK_FILE, "store-lock", "dqlite-lock", "lost+found"];

/// Fails unless a data directory is missing or empty, except for what an interrupted restore has left. A restore must not
/// overwrite data, not even of a damaged log.
///
/// # Errors
/// [`RestoreError::NotEmpty`], or the directory cannot be read.
pub fn require_empty(data_dir: &Path) -> Result<(), RestoreError> {
    find_remains(data_dir).map(drop)
}

/// The files and directories of an interrupted restore. Fails if there are others.
fn find_remains(data_dir: &Path) -> Result<Vec<PathBuf>, RestoreError> {
    let mut remains = Vec::new();
    if !data_dir.exists() {
        return Ok(remains);
    }
    // Without a lock, no restore was here, and such names belong to an operator.
    let was_locked = data_dir.join(LOCK_FILE).exists();
    let io = |error| OpenError::io(data_dir, error);
    for entry in fs::read_dir(data_dir).map_err(io)? {
        let entry = entry.map_err(io)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_temporary = match entry.file_type().map_err(io)?.is_dir() {
            true => name.starts_with(SCRATCH_PREFIX),
            false => name.trim_end_matches("-journal") == TEMPORARY_FILE,
        };
        if was_locked && is_temporary {
            remains.push(entry.path());
        } else if !NO_DATA.contains(&&*name) {
            return Err(RestoreError::NotEmpty { path: data_dir.to_owned(), found: name.into() });
        }
    }
    Ok(remains)
}

/// Copies the database of a stopped server, and completes the copy with the write-ahead log.
fn copy_directory(source: &Path, to: &Path) -> Result<(), OpenError> {
    let database = source.join(DATABASE_FILE);
    // The lock would create a file in any other directory.
    fs::metadata(&database).map_err(|error| OpenError::io(&database, error))?;
    let _lock = DirectoryLock::acquire(source)?;
    // Opening it undoes an interrupted transaction, so it must come before the copy.
    let index = read_index(&open(&database)?, source)?;
    copy_file(&database, to)?;
    let copy = Connection::open(to).map_err(|error| open_error(to, error))?;
    complete(copy, index).map_err(|error| OpenError::io(to, error))
}

fn copy_file(from: &Path, to: &Path) -> Result<(), OpenError> {
    let mut source = File::open(from).map_err(|error| OpenError::io(from, error))?;
    let target = File::options().write(true).open(to);
    let copied = target.and_then(|mut target| io::copy(&mut source, &mut target));
    copied.map(drop).map_err(|error| OpenError::io(to, error))
}

/// Fills a database with the content of a datastore.
fn store(source: &dyn Source, scratch: &Path, to: &Path) -> Result<(), OpenError> {
    let sqlite_error = |error| open_error(to, error);
    let begin = || {
        let database = Connection::open(to)?;
        create_tables(&database)?;
        // If this fails, the file is removed. Otherwise it is synced before it gets its name.
        database.pragma_update_and_check(None, "journal_mode", "OFF", |_| Ok(()))?;
        database.pragma_update(None, "synchronous", "OFF")?;
        database.execute_batch("BEGIN")?;
        Ok(database)
    };
    let database = begin().map_err(sqlite_error)?;
    let mut failure = None;
    let read = source.read(scratch, &mut |event| {
        insert_event(&database, &event).map_err(|error| {
            failure = Some(error);
            io::Error::other("cannot write")
        })
    });
    if let Some(error) = failure {
        return Err(sqlite_error(error));
    }
    let read = read?;
    let state = TransferredState {
        leases: read.leases.into_iter().map(|lease| (lease.id, Some(lease))).collect(),
        alarms: read.alarms.into_iter().map(|alarm| (alarm, true)).collect(),
        auth: Some(read.auth),
        compact_revision: read.compact_revision,
        newest_revision: read.newest_revision,
        checkpoint: 0,
    };
    change_state(&database, || store_state(&database, &state)).map_err(sqlite_error)?;
    database.execute_batch("COMMIT").map_err(sqlite_error)
}

/// Compacts the log at its newest revision.
fn drop_history(log: &Connection) -> Result<()> {
    change_state(log, || log.execute("UPDATE meta SET compact_revision = newest_revision", ()))?;
    purge(log)
}

/// Verifies the log, and fails on the first problem.
fn require_consistent(file: &Path, snapshot: &Path) -> Result<Verification, RestoreError> {
    let found = verify_copy(file)?;
    match found.problems.first() {
        None => Ok(found),
        Some(problem) => {
            Err(RestoreError::Inconsistent { path: snapshot.to_owned(), problem: problem.to_string() })
        }
    }
}

/// The changes to make in the copy.
#[derive(Clone, Copy)]
struct Changes {
    /// Delete events of newer revisions.
    truncate_to: Option<Revision>,
    /// Set the compact and the newest revision to this one.
    compacted: Option<Revision>,
}

impl Changes {
    fn new(found: &Verification, options: RestoreOptions) -> Result<Self, RestoreError> {
        let newest = found.newest_revision;
        let oldest = found.compact_revision.max(Revision::INITIAL);
        let target = options.to_revision.unwrap_or(newest);
        if target < oldest || target > newest {
            let text = format!(
                "revision {} is not in the snapshot, which contains revisions {} to {}",
                target.0, oldest.0, newest.0
            );
            return Err(RestoreError::Options(text));
        }
        let sum = i64::try_from(options.bump_revision).ok().and_then(|bump| target.0.checked_add(bump));
        let sum = sum.filter(|sum| *sum <= NEWEST_REVISION_MAX).ok_or_else(|| {
            let (target, bump) = (target.0, options.bump_revision);
            let text =
                format!("revision {target}, increased by {bump}, leaves too few revisions for new writes");
            RestoreError::Options(text)
        })?;
        Ok(Self {
            truncate_to: options.to_revision,
            compacted: options.mark_compacted.then_some(Revision(sum)),
        })
    }
}

/// Changes the copy in one transaction, and removes the free pages that this leaves.
fn apply_changes(path: &Path, changes: Changes) -> Result<()> {
    let connection = Connection::open(path)?;
    connection.pragma_update(None, "trusted_schema", "OFF")?;
    change_state(&connection, || {
        renew_identity(&connection)?;
        if let Some(Revision(revision)) = changes.truncate_to {
            connection.execute("DELETE FROM log WHERE revision > ?1", [revision])?;
            recreate_leases(&connection)?;
        }
        if let Some(Revision(revision)) = changes.compacted {
            let compact = "UPDATE meta SET compact_revision = ?1, newest_revision = ?1";
            connection.execute(compact, [revision])?;
            purge(&connection)?;
        }
        Ok(())
    })?;
    // SQLite takes a number of more than 31 bits as "all pages".
    vacuum(&connection, u32::MAX)?;
    connection.close().map_err(|(_, error)| error)
}

/// Assigns new IDs, and moves the alarms of the old members to the new one. Zero stands for no member.
fn renew_identity(log: &Connection) -> Result<()> {
    assign_identity(log)?;
    let move_alarms =
        "UPDATE OR REPLACE alarm SET member_id = meta.member_id FROM meta WHERE alarm.member_id <> 0";
    log.execute(move_alarms, ()).map(drop)
}

/// Recreates the missing leases of existing keys, as expired. Without a lease, a key that was meant to expire would
/// stay forever.
fn recreate_leases(log: &Connection) -> Result<()> {
    log.execute_batch(
        "INSERT INTO lease SELECT DISTINCT lease, 1, 0 FROM log
         WHERE lease <> 0 AND lease NOT IN (SELECT id FROM lease)
           AND position IN (SELECT max(position) FROM log GROUP BY key)",
    )
}

/// Deletes what a compaction at the compact revision removes. A watch from there needs the deletes of exactly that revision.
fn purge(log: &Connection) -> Result<()> {
    log.execute_batch(
        "DELETE FROM log WHERE position NOT IN (SELECT max(position) FROM log GROUP BY key);
         DELETE FROM log WHERE version = 0 AND revision < (SELECT compact_revision FROM meta)",
    )
}
