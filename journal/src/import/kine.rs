//! The table `kine`, in which kine, k3s and k8s-dqlite keep their data in SQLite: a row for each revision.
//!
//! | column | content |
//! |---|---|
//! | `id` | the revision |
//! | `name` | the key |
//! | `created`, `deleted` | 1 in the row that creates or deletes a key |
//! | `create_revision` | the revision that created the key; 0 or NULL in that row itself |
//! | `prev_revision` | the row before; in that of `compact_rev_key`, the compact revision |
//! | `lease` | the TTL of the key in seconds; 0 without one |
//! | `value`, `old_value` | the new value, and the one before |
//!
//! The format is that of `pkg/drivers/generic` in kine 0.1 to 0.17, and of `pkg/kine` in k8s-dqlite 1.0 to 1.8.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use files::SqliteWal;
use model::{Event, LeaseId, Position, Revision, Version};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, OptionalExtension as _, Result, Row};

use super::in_use::require_closed_database;
use super::{Findings, torn_write};
use crate::OpenError;
use crate::source::{EventSink, Omissions, Source, SourceState, new_lease};
use crate::sqlite::open_error;

/// The schema versions of kine (always 0) and of k8s-dqlite (0 before 1.1, 1 before 1.7, 1.0 as `1 << 16` since then).
const SCHEMAS: [i64; 3] = [0, 1, 1 << 16];

/// The key to which kube-apiserver writes the revision that it compacts next. kine uses this name for its own compact
/// revision, and stores the key of clients under the other name.
const COMPACT_KEY: &[u8] = b"compact_rev_key";
const STORED_COMPACT_KEY: &[u8] = b"compact_rev_key_apiserver";
/// A key that kine makes for the health check of kube-apiserver.
const HEALTH_KEY: &[u8] = b"/registry/health";
/// Deleted rows of this name fill revisions whose transaction failed.
const GAP_PREFIX: &[u8] = b"gap-";

/// The SQLite database of a stopped kine or k3s.
pub(super) struct KineDatabase(pub(super) Table);

impl Source for KineDatabase {
    fn path(&self) -> &Path {
        &self.0.path
    }

    /// Reads a copy, since SQLite writes files beside a database that it opens. The newest rows may be only in the
    /// write-ahead log, also after kine was stopped cleanly.
    fn read(&self, scratch: &Path, sink: EventSink<'_>) -> Result<SourceState, OpenError> {
        let path = self.path();
        require_closed_database(path)?;
        let copy = scratch.join("kine.db");
        copy_file(path, &copy)?;
        // SQLite keeps the log beside the file, not beside a link to it.
        let mut wal = fs::canonicalize(path).map_err(|error| OpenError::io(path, error))?.into_os_string();
        wal.push("-wal");
        let (wal, wal_copy) = (Path::new(&wal), scratch.join("kine.db-wal"));
        let has_wal = wal.try_exists().map_err(|error| OpenError::io(wal, error))?;
        if has_wal {
            copy_file(wal, &wal_copy)?;
        }
        // A server that was started meanwhile may have changed the files between the copies.
        require_closed_database(path)?;
        let mut findings = Findings::new(self.0.salvage);
        if has_wal {
            match find_wal_end(&wal_copy).map_err(|error| OpenError::io(&wal_copy, error))? {
                WalEnd::Complete => {}
                WalEnd::Torn(offset) => findings.warnings.push(torn_write(wal, offset)),
                WalEnd::Damaged(offset) => {
                    let part = if offset == 0 { "header" } else { "frame" };
                    let reason =
                        format!("the {part} at byte {offset} is invalid, but later transactions follow");
                    findings.damage(OpenError::corrupt(wal, reason), "they are lost")?;
                }
            }
        }
        self.0.read(&copy, findings, sink)
    }

    fn count_events(&self) -> Option<u64> {
        self.0.rows.get()
    }
}

/// What follows the place where SQLite ends its write-ahead log.
enum WalEnd {
    /// No commit.
    Complete,
    /// The rest of one transaction, after the invalid frame at this byte. A disk writes its sectors in any order.
    Torn(u64),
    /// Transactions that began after the one with the invalid frame at this byte was committed.
    Damaged(u64),
}

fn find_wal_end(path: &Path) -> io::Result<WalEnd> {
    let mut file = BufReader::new(File::open(path)?);
    let mut wal = match SqliteWal::new(&mut file) {
        Ok(Some(wal)) => wal,
        // SQLite syncs the header before it writes a frame, so a power loss leaves only zeros after an invalid one.
        Ok(None) => {
            let content = file.bytes().find(|byte| !matches!(byte, Ok(0))).transpose()?;
            return Ok(content.map_or(WalEnd::Complete, |_| WalEnd::Damaged(0)));
        }
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(WalEnd::Complete),
        Err(error) => return Err(error),
    };
    let (mut invalid, mut end) = (None, WalEnd::Complete);
    loop {
        let frame = match wal.next_frame() {
            Ok(Some(frame)) => frame,
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(error),
            _ => return Ok(end),
        };
        invalid = invalid.or((!frame.is_valid).then_some(frame.offset));
        match (invalid, &end) {
            (Some(offset), WalEnd::Complete) if frame.is_commit => end = WalEnd::Torn(offset),
            (Some(offset), _) if frame.is_commit && frame.is_valid => return Ok(WalEnd::Damaged(offset)),
            _ => {}
        }
    }
}

fn copy_file(from: &Path, to: &Path) -> Result<(), OpenError> {
    fs::copy(from, to)
        .map(drop)
        .map_err(|error| OpenError::io(if error.kind() == ErrorKind::StorageFull { to } else { from }, error))
}

/// The table of a datastore.
pub(super) struct Table {
    /// The datastore, for messages.
    pub(super) path: PathBuf,
    /// Whether to skip what is damaged.
    pub(super) salvage: bool,
    /// Known once the read has begun.
    pub(super) rows: Cell<Option<u64>>,
}

impl Table {
    pub(super) fn new(path: &Path, salvage: bool) -> Self {
        Self { path: path.to_owned(), salvage, rows: Cell::default() }
    }

    /// Reads the table from a copy of the database, which may be changed.
    pub(super) fn read(
        &self,
        copy: &Path,
        mut findings: Findings,
        sink: EventSink<'_>,
    ) -> Result<SourceState, OpenError> {
        let source = &self.path;
        let sqlite_error = |error| open_error(source, error);
        let database = Connection::open(copy).map_err(sqlite_error)?;
        check_schema(&database, source)?;
        check_structure(&database, source)
            .or_else(|error| findings.damage(error, "keys may be wrong or missing"))?;
        let rows = database.query_row("SELECT count(*) FROM kine", (), |row| row.get(0));
        self.rows.set(rows.ok().map(i64::unsigned_abs));
        let mut history = History::new(&database).map_err(sqlite_error)?;
        let mut last = 0;
        while last < i64::MAX {
            let resumed = last;
            match read_rows(&database, &mut last, &mut history, sink) {
                Ok(read) => {
                    read.map_err(|error| OpenError::io(source, error))?;
                    break;
                }
                Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseCorrupt) => {
                    // A damaged row may have any ID, and must not lead back to rows that were read.
                    let first = last.max(resumed).saturating_add(1);
                    last = skip_damage(&database, first - 1);
                    let lost = match last {
                        i64::MAX => format!("all revisions from {first} on are lost"),
                        _ => format!("the revisions from {first} to {last} are lost"),
                    };
                    findings.damage(sqlite_error(error), &lost)?;
                }
                Err(error) => return Err(sqlite_error(error)),
            }
        }
        Ok(history.finish(findings.warnings))
    }
}

/// Passes the rows after the last one to the sink, whose error is the inner result.
fn read_rows(
    database: &Connection,
    last: &mut i64,
    history: &mut History,
    sink: EventSink<'_>,
) -> Result<io::Result<()>> {
    let mut select = database.prepare_cached(
        "SELECT id, name, created, deleted, create_revision, lease, value FROM kine NOT INDEXED WHERE id > ? ORDER BY id",
    )?;
    let mut rows = select.query([*last])?;
    while let Some(row) = rows.next()? {
        *last = row.get(0)?;
        if let Some(event) = history.event(row)?
            && let Err(error) = sink(event)
        {
            return Ok(Err(error));
        }
    }
    Ok(Ok(()))
}

/// Returns the greatest ID in the damaged part of the table after the row `last`, by binary search. Rows are stored in the order of
/// their IDs, so a damaged page has consecutive ones.
fn skip_damage(database: &Connection, last: i64) -> i64 {
    let is_readable = |after: i64| {
        let row = "SELECT id, value FROM kine NOT INDEXED WHERE id > ? ORDER BY id LIMIT 1";
        database.query_row(row, [after], |_| Ok(())).optional().is_ok()
    };
    let (mut damaged, mut readable) = (last, i64::MAX);
    while damaged + 1 < readable {
        let middle = damaged + (readable - damaged) / 2;
        if is_readable(middle) { readable = middle } else { damaged = middle }
    }
    readable
}

fn check_schema(database: &Connection, source: &Path) -> Result<(), OpenError> {
    let sqlite_error = |error| open_error(source, error);
    database.pragma_update(None, "trusted_schema", "OFF").map_err(sqlite_error)?;
    let version = database.pragma_query_value(None, "user_version", |row| row.get::<_, i64>(0));
    let version = version.map_err(sqlite_error)?;
    let has_table = |name| database.table_exists(None, name).map_err(sqlite_error);
    match () {
        () if !has_table("kine")? && has_table("key_value")? => {
            Err(OpenError::unsupported(source, "a database of k3s before 1.0: upgrade k3s first"))
        }
        () if !has_table("kine")? => {
            Err(OpenError::unsupported(source, "an SQLite database without a table `kine`"))
        }
        () if !SCHEMAS.contains(&version) => {
            let reason = format!(
                "a database with schema version {version} of k8s-dqlite, which this release does not know"
            );
            Err(OpenError::unsupported(source, reason))
        }
        () => Ok(()),
    }
}

/// Lets SQLite check all pages. It names the first damaged one.
fn check_structure(database: &Connection, source: &Path) -> Result<(), OpenError> {
    let sqlite_error = |error| open_error(source, error);
    let found = database.query_row("PRAGMA quick_check(1)", (), |row| row.get::<_, String>(0));
    let found = found.map_err(sqlite_error)?;
    if found == "ok" {
        return Ok(());
    }
    let reason = found.trim_start_matches("*** in database main ***\n").replace('\n', " ");
    let mut words = reason.split([' ', ':']).skip_while(|word| !word.eq_ignore_ascii_case("page"));
    let Some(Ok(page @ 1..)) = words.nth(1).map(str::parse::<u32>) else {
        return Err(OpenError::corrupt(source, reason));
    };
    let size = database.pragma_query_value(None, "page_size", |row| row.get::<_, u32>(0));
    let offset = u64::from(page - 1) * u64::from(size.map_err(sqlite_error)?);
    Err(OpenError::corrupt(source, format!("at byte {offset} of the database: {reason}")))
}

/// Converts rows to events.
struct History {
    position: Position,
    compact_revision: Revision,
    newest_revision: Revision,
    /// The versions of the keys that exist. The table has none.
    versions: HashMap<Bytes, i64>,
    ttls: BTreeSet<i64>,
    own_rows: BTreeMap<&'static str, u64>,
}

impl History {
    fn new(database: &Connection) -> Result<Self> {
        let revision = |sql| database.query_row(sql, (), |row| row.get::<_, Option<i64>>(0)).optional();
        let compacted =
            revision("SELECT max(prev_revision) FROM kine WHERE name = 'compact_rev_key'")?.flatten();
        // Revisions must not go back, even if the newest rows were deleted.
        let newest = revision("SELECT max(id) FROM kine")?.flatten();
        let used = match database.table_exists(None, "sqlite_sequence")? {
            true => revision("SELECT seq FROM sqlite_sequence WHERE name = 'kine'")?.flatten(),
            false => None,
        };
        let newest_revision = Revision(newest.max(used).unwrap_or_default()).max(Revision::INITIAL);
        // Most releases delete the tombstone of the compact revision itself, which etcd keeps. A watch from that revision
        // would miss it.
        let compact_revision = match compacted {
            Some(revision @ 1..) => Revision(revision.saturating_add(1)).min(newest_revision),
            _ => Revision::NEVER_COMPACTED,
        };
        Ok(Self {
            position: Position::default(),
            compact_revision,
            newest_revision,
            versions: HashMap::new(),
            ttls: BTreeSet::new(),
            own_rows: BTreeMap::new(),
        })
    }

    /// The event of a row; none for rows that kine made for itself.
    fn event(&mut self, row: &Row<'_>) -> Result<Option<Event>> {
        // etcd's revision 1 is the empty store. Row 1 is usually one of kine's own.
        let revision = row.get::<_, i64>(0)?.max(2);
        let mut key = bytes(row, 1)?;
        match &key[..] {
            COMPACT_KEY => return Ok(self.omit("bookkeeping")),
            HEALTH_KEY => return Ok(self.omit("health")),
            key if key.starts_with(GAP_PREFIX) => return Ok(self.omit("gap")),
            _ => {}
        }
        let [is_created, is_deleted] = [flag(row, 2)?, flag(row, 3)?];
        let mut version = Version { mod_revision: Revision(revision), ..Version::default() };
        let mut value = Bytes::new();
        if is_deleted {
            // Old releases made tombstones of missing keys, which no client could see.
            if self.versions.remove(if key == STORED_COMPACT_KEY { COMPACT_KEY } else { &key }).is_none() {
                return Ok(self.omit("delete of a missing key"));
            }
        } else {
            value = bytes(row, 6)?;
            let before = self.versions.get(&key).copied();
            let created = row.get::<_, Option<i64>>(4)?.unwrap_or_default().max(2);
            version.create_revision = Revision(if is_created { revision } else { created });
            version.version =
                if version.create_revision.0 == revision { 1 } else { before.unwrap_or(1).saturating_add(1) };
            version.lease = LeaseId(row.get::<_, Option<i64>>(5)?.unwrap_or_default().max(0));
        }
        if key == STORED_COMPACT_KEY {
            key = Bytes::from_static(COMPACT_KEY);
            if !is_deleted {
                value = parse_compact_value(&value, &mut version);
            }
        }
        if !is_deleted {
            self.versions.insert(key.clone(), version.version);
            self.ttls.extend((version.lease != LeaseId::NONE).then_some(version.lease.0));
        }
        self.position = self.position.next();
        version.position = self.position;
        Ok(Some(Event { key, value, version }))
    }

    /// Counts a row that has no event.
    fn omit(&mut self, kind: &'static str) -> Option<Event> {
        *self.own_rows.entry(kind).or_default() += 1;
        None
    }

    /// Leases are made from the TTLs, with their TTL as ID, as kine does after each start.
    fn finish(self, warnings: Vec<String>) -> SourceState {
        SourceState {
            compact_revision: self.compact_revision,
            newest_revision: self.newest_revision,
            leases: self.ttls.into_iter().map(|ttl| new_lease(LeaseId(ttl), ttl)).collect(),
            alarms: Vec::new(),
            auth: Arc::default(),
            omissions: Omissions { own_rows: self.own_rows, warnings },
        }
    }
}

/// kube-apiserver compares the version of its key, so kine stores it in the value: `3|444` is version 3 with the value
/// 444. kine 0.13.16 to 0.14.3 stored only the version, of the value 0.
fn parse_compact_value(stored: &Bytes, version: &mut Version) -> Bytes {
    let text = String::from_utf8_lossy(stored);
    let (number, value) = text.split_once('|').unwrap_or((&text, "0"));
    if let Ok(number @ 1..) = number.parse() {
        version.version = number;
        let Revision(revision) = version.mod_revision;
        version.create_revision = match number {
            1 => version.mod_revision,
            _ => version.create_revision.min(Revision(revision - 1)),
        };
    }
    Bytes::copy_from_slice(value.as_bytes())
}

/// Reads a column of bytes. Releases before 0.16.3 of kine declared `name` as INTEGER, so SQLite has converted keys of
/// digits.
fn bytes(row: &Row<'_>, column: usize) -> Result<Bytes> {
    Ok(match row.get_ref(column)? {
        ValueRef::Null => Bytes::new(),
        ValueRef::Integer(number) => number.to_string().into(),
        other => Bytes::copy_from_slice(other.as_bytes()?),
    })
}

fn flag(row: &Row<'_>, column: usize) -> Result<bool> {
    Ok(row.get::<_, Option<i64>>(column)?.is_some_and(|flag| flag != 0))
}
