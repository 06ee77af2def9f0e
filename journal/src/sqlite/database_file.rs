//! The database file `taffrail.db`: lock of its directory, creation, checks at start, and connections.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, OpenFlags, OptionalExtension as _, Result};

use super::errors::open_error;
use super::recovery::wal_directory;
use crate::tables::{
    APPLICATION_ID, MIGRATIONS, PAGE_SIZE, SCHEMA_VERSION, change_state, check_state, create_tables, migrate,
    schema_version, set_identity,
};
use crate::{Identity, OpenError};
use files::{is_sync_enabled, make_directory, sync_all, sync_directory};

/// The name of the log in a data directory.
pub(super) const DATABASE_FILE: &str = "taffrail.db";

/// The name of the lock file in a data directory.
pub(super) const LOCK_FILE: &str = "LOCK";

/// Files that SQLite may leave for a database, by suffix; the first is the database.
const SUFFIXES: [&str; 2] = ["", "-journal"];

/// How long to wait for a lock of another process, for example `taffrail verify`.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// The writer's page cache in KiB, which SQLite expects as a negative number. It must hold a transaction of a checkpoint.
const WRITER_CACHE: i32 = -8 * 1024;

/// Exclusive access to a data directory. The operating system releases it when the process ends for any reason.
///
/// SQLite's own locks are not enough: they would let two servers write in turn, each with a state in memory that lacks
/// the writes of the other.
#[derive(Debug)]
pub(super) struct DirectoryLock {
    _file: File,
}

impl DirectoryLock {
    /// Locks a data directory; creates it if it is missing.
    pub(super) fn acquire(data_dir: &Path) -> Result<Self, OpenError> {
        make_directory(data_dir).map_err(|error| OpenError::io(data_dir, error))?;
        let path = data_dir.join(LOCK_FILE);
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(|error| OpenError::io(&path, error))?;
        match file.try_lock() {
            // A restore that fails removes the file while it holds the lock. A removed file excludes no other process.
            Ok(()) if !file.metadata().is_ok_and(|file| file.nlink() == 0) => Ok(Self { _file: file }),
            Ok(()) | Err(TryLockError::WouldBlock) => Err(OpenError::Locked { path: data_dir.to_owned() }),
            Err(TryLockError::Error(error)) => Err(OpenError::io(&path, error)),
        }
    }
}

/// A new database under a temporary name. It gets its final name when it is complete, and is removed otherwise.
pub(super) struct NewDatabase {
    pub(super) path: PathBuf,
    data_dir: PathBuf,
}

impl NewDatabase {
    /// Creates an empty file with a temporary name that only its owner can read. Replaces the remains of an earlier attempt.
    pub(super) fn create(data_dir: &Path, name: &str) -> Result<Self, OpenError> {
        let path = data_dir.join(name);
        let create = || {
            remove_database(&path)?;
            File::options().write(true).create_new(true).mode(0o600).open(&path)
        };
        create().map_err(|error| OpenError::io(&path, error))?;
        Ok(Self { path, data_dir: data_dir.to_owned() })
    }

    /// Makes the file durable and gives it its final name.
    ///
    /// The content is synced before the rename and the directory after it. So the final name never stands for an
    /// incomplete file, also after a power loss.
    pub(super) fn publish(self) -> Result<(), OpenError> {
        let rename = || {
            sync_all(&File::open(&self.path)?)?;
            std::fs::rename(&self.path, self.data_dir.join(DATABASE_FILE))?;
            sync_directory(&self.data_dir)
        };
        rename().map_err(|error| OpenError::io(&self.path, error))
    }
}

impl Drop for NewDatabase {
    fn drop(&mut self) {
        if let Err(error) = remove_database(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove the incomplete database");
        }
    }
}

/// Removes a database with its journals. SQLite would apply an old journal to a new database of the same name.
fn remove_database(path: &Path) -> io::Result<()> {
    for suffix in SUFFIXES {
        match std::fs::remove_file(with_suffix(path, suffix)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn with_suffix(database: &Path, suffix: &str) -> PathBuf {
    let mut name = database.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// Creates an empty log in a data directory that has none.
pub(super) fn create_if_missing(data_dir: &Path, identity: Option<Identity>) -> Result<(), OpenError> {
    let path = data_dir.join(DATABASE_FILE);
    if path.try_exists().map_err(|error| OpenError::io(&path, error))? {
        return Ok(());
    }
    let wal = wal_directory(data_dir);
    if wal.exists() {
        return Err(OpenError::corrupt(&path, format!("it is missing, but {} exists", wal.display())));
    }
    let new = NewDatabase::create(data_dir, &format!("{DATABASE_FILE}.new"))?;
    let create = || {
        let connection = Connection::open(&new.path)?;
        // `publish` syncs the file.
        connection.pragma_update(None, "synchronous", "OFF")?;
        create_tables(&connection)?;
        identity.map_or(Ok(()), |identity| set_identity(&connection, identity))?;
        connection.close().map_err(|(_, error)| error)
    };
    create().map_err(|error| open_error(&new.path, error))?;
    new.publish()
}

/// Opens a log for writing: checks that it is one, and brings it to the newest schema version.
pub(super) fn open_and_migrate(path: &Path) -> Result<Connection, OpenError> {
    check_header(path)?;
    let connection = open_writer(path).map_err(|error| open_error(path, error))?;
    migrate_file(&connection, path)?;
    Ok(connection)
}

/// Opens a connection that can write.
fn open_writer(path: &Path) -> Result<Connection> {
    let connection = open(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    // Keeps the file of the rollback journal. Space for it may be scarce when rows are deleted to make room.
    connection.pragma_update_and_check(None, "journal_mode", "PERSIST", |_| Ok(()))?;
    connection.pragma_update(None, "synchronous", if is_sync_enabled() { "FULL" } else { "OFF" })?;
    connection.pragma_update(None, "cache_size", WRITER_CACHE)?;
    Ok(connection)
}

/// Opens a connection that only reads. SQLite may write the file all the same, to undo a transaction that a killed process
/// left incomplete.
pub(super) fn open_reader(path: &Path) -> Result<Connection> {
    let connection = open(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.pragma_update(None, "query_only", true)?;
    Ok(connection)
}

fn open(path: &Path, access: OpenFlags) -> Result<Connection> {
    let connection = Connection::open_with_flags(path, access | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
    connection.busy_timeout(BUSY_TIMEOUT)?;
    // A restored file can come from anywhere, so its schema must not run functions.
    connection.pragma_update(None, "trusted_schema", "OFF")?;
    Ok(connection)
}

/// Returns free pages at the end of the file to the file system, in one transaction.
pub(super) fn vacuum(connection: &Connection, pages: u32) -> Result<()> {
    let mut vacuum = connection.prepare(&format!("PRAGMA incremental_vacuum({pages})"))?;
    let mut rows = vacuum.query(())?;
    // Each row is one freed page.
    while rows.next()?.is_some() {}
    Ok(())
}

/// Checks the header of the file, before SQLite may change it.
pub(super) fn check_header(path: &Path) -> Result<(), OpenError> {
    let mut header = [0_u8; 100];
    File::open(path).and_then(|mut file| file.read_exact(&mut header)).map_err(|error| {
        match error.kind() {
            ErrorKind::UnexpectedEof => OpenError::corrupt(path, "it is shorter than a database header"),
            _ => OpenError::io(path, error),
        }
    })?;
    // The magic number in a meta page of bbolt, in the byte order of the machine.
    if header[16..20] == 0xED0C_DAED_u32.to_ne_bytes() {
        return Err(OpenError::foreign(path, "an etcd (bbolt) database"));
    }
    if !header.starts_with(b"SQLite format 3\0") {
        return Err(OpenError::foreign(path, "not an SQLite database"));
    }
    check_application(i32::from_be_bytes([header[68], header[69], header[70], header[71]]), path)?;
    match u16::from_be_bytes([header[16], header[17]]) {
        size if u32::from(size) == PAGE_SIZE => Ok(()),
        size => Err(OpenError::corrupt(path, format!("its page size is {size} bytes"))),
    }
}

/// Rejects a database of another program.
pub(super) fn check_application(id: i32, path: &Path) -> Result<(), OpenError> {
    match id {
        APPLICATION_ID => Ok(()),
        other => Err(OpenError::foreign(path, format!("an SQLite database of application {other:#010x}"))),
    }
}

/// Rejects a file of a newer release.
pub(super) fn check_schema_version(connection: &Connection, path: &Path) -> Result<(), OpenError> {
    let known = i64::from(SCHEMA_VERSION);
    match schema_version(connection).map_err(|error| open_error(path, error))? {
        found if found > known => Err(OpenError::NewerSchema { path: path.to_owned(), found, known }),
        _ => Ok(()),
    }
}

/// Checks the file, and brings it to the newest schema version.
pub(super) fn migrate_file(connection: &Connection, path: &Path) -> Result<(), OpenError> {
    check_schema_version(connection, path)?;
    check_tables(connection, path)?;
    let sqlite_error = |error| open_error(path, error);
    if schema_version(connection).map_err(sqlite_error)? < SCHEMA_VERSION.into() {
        change_state(connection, || migrate(connection, MIGRATIONS)).map_err(sqlite_error)?;
    }
    Ok(())
}

/// Compares the tables with those of the file's schema version, checks leases, alarms and `meta`, and reads the first
/// and last row of the log.
///
/// The cost does not depend on the size of the log. `taffrail verify` checks everything.
pub(super) fn check_tables(connection: &Connection, path: &Path) -> Result<(), OpenError> {
    let sqlite_error = |error| open_error(path, error);
    let version = schema_version(connection).map_err(sqlite_error)?;
    let expected = || {
        let pattern = Connection::open_in_memory()?;
        let known = usize::try_from(version).ok().and_then(|version| MIGRATIONS.get(..version));
        migrate(&pattern, known.unwrap_or_default())?;
        table_definitions(&pattern)
    };
    let found = table_definitions(connection).map_err(sqlite_error)?;
    if found != expected().map_err(sqlite_error)? {
        return Err(OpenError::corrupt(
            path,
            format!("its tables are not those of schema version {version}"),
        ));
    }
    let meta = "SELECT 1 FROM meta WHERE cluster_id <> 0 AND member_id <> 0";
    if connection.query_row(meta, (), |_| Ok(())).optional().map_err(sqlite_error)?.is_none() {
        return Err(OpenError::corrupt(path, "it has no cluster ID and member ID"));
    }
    connection.unchecked_transaction().and_then(|log| check_state(&log)).map_err(sqlite_error)?;
    // Two subqueries, because SQLite uses the primary key for a single min() or max() only.
    let ends = "SELECT (SELECT min(position) FROM log), (SELECT max(position) FROM log)";
    connection.query_row(ends, (), |_| Ok(())).map_err(sqlite_error)
}

/// The SQL of all tables and indexes, as SQLite stores it.
fn table_definitions(connection: &Connection) -> Result<Vec<String>> {
    let mut statement = connection.prepare("SELECT coalesce(sql, name) FROM sqlite_schema ORDER BY name")?;
    statement.query_map((), |row| row.get(0))?.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_a_newer_schema_version() {
        let connection = Connection::open_in_memory().unwrap();
        connection.pragma_update(None, "user_version", SCHEMA_VERSION + 1).unwrap();
        let error = migrate_file(&connection, Path::new("x")).unwrap_err();
        assert!(matches!(error, OpenError::NewerSchema { found: 3, known: 2, .. }), "{error}");
    }
}
