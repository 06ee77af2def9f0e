//! The tables of the log, which are the same on SQLite and on Dqlite: their schema, how rows encode effects, and the
//! queries that read them.
//!
//! Rows are found only by position, so the log needs no secondary index; the index of keys is in memory. `value` is
//! the last column, so that reading the others never touches the overflow pages of a large value.
//!
//! Every row of `log` has a checksum, because SQLite does not notice a changed byte in the content of a page. A file on
//! SQLite has one more column, with a checksum of the other tables: see [`check_state`].
//!
//! `position` is an `INTEGER PRIMARY KEY` and therefore SQLite's row ID: the table itself is sorted by it, and appends
//! fill its last page. etcd's counterpart is the pair of main and sub revision in bbolt.

use std::sync::Arc;

use bytes::Bytes;
use model::{Alarm, AlarmMember, Auth, Event, Lease, LeaseId, Position, Revision, Version};
use rusqlite::{Connection, Error, OptionalExtension as _, Result, Row, Transaction, ffi, params};

use crate::log::PageBudget;
use crate::snapshot::Content;
use crate::{Identity, Size, decode_auth, encode_auth};

/// Marks a file as a log of Taffrail: "Tfrl" in the application ID of the SQLite header.
pub(crate) const APPLICATION_ID: i32 = 0x5466_726c;

/// Bytes per page of a file on SQLite. Larger pages make large batches cheaper and single writes more expensive.
///
/// With 4 KiB, a batch of 32 rows wrote 4 % fewer bytes and a single row 20 % fewer, but all batches took more CPU
/// time.
pub(crate) const PAGE_SIZE: u32 = 8192;

/// The tables of schema version 1.
///
/// - `log` has a row for each version of a key. `revision` is etcd's mod revision. Version 0 marks a delete. `checksum`
///   is that of [`checksum`].
/// - `lease` and `alarm` have the current state only; no reader needs their history.
/// - `meta` has one row. Its first values are those of an empty etcd: never compacted (-1), at revision 1. `wal_offset`
///   is where the write-ahead log continues the database; zero if the database is complete, as a snapshot is. `auth` has
///   all users and roles. A table of their own would take a page more in a database that has none.
///
/// The tables are `STRICT`: SQLite by default stores values of any type in any column, and only a reader would notice.
pub(crate) const TABLES: &str = "CREATE TABLE log (
        position INTEGER PRIMARY KEY,
        revision INTEGER NOT NULL,
        create_revision INTEGER NOT NULL,
        version INTEGER NOT NULL,
        lease INTEGER NOT NULL,
        checksum INTEGER NOT NULL,
        key BLOB NOT NULL,
        value BLOB NOT NULL
     ) STRICT;
     CREATE TABLE lease (
        id INTEGER PRIMARY KEY,
        ttl INTEGER NOT NULL,
        deadline_ms INTEGER NOT NULL
     ) STRICT;
     CREATE TABLE alarm (
        kind INTEGER NOT NULL,
        member_id INTEGER NOT NULL,
        PRIMARY KEY (kind, member_id)
     ) STRICT, WITHOUT ROWID;
     CREATE TABLE meta (
        id INTEGER PRIMARY KEY CHECK (id = 1),
        compact_revision INTEGER NOT NULL,
        newest_revision INTEGER NOT NULL,
        cluster_id INTEGER NOT NULL,
        member_id INTEGER NOT NULL,
        wal_offset INTEGER NOT NULL,
        auth_checksum INTEGER,
        auth BLOB
     ) STRICT;
     INSERT INTO meta VALUES (1, -1, 1, 0, 0, 0, NULL, NULL);";

/// Migration n upgrades a file on SQLite from schema version n to n + 1. Released migrations never change: a new schema
/// version is one more migration. A log on Dqlite has its own migrations and versions.
pub(crate) const MIGRATIONS: &[&str] = &[TABLES, "ALTER TABLE meta ADD COLUMN checksum INTEGER"];

/// The first schema version with `meta.checksum`.
const STATE_CHECKSUM_SINCE: i64 = 2;

/// The newest schema version of a file that this release supports.
pub(crate) const SCHEMA_VERSION: u32 = MIGRATIONS.len() as u32;

/// Creates the tables in an empty database file.
pub(crate) fn create_tables(connection: &Connection) -> Result<()> {
    // Page size and vacuum mode must be set before the first table; later changes rewrite the whole file. Without
    // `auto_vacuum` commits would write 9 % fewer bytes, but space could be returned only while the server is stopped.
    connection.pragma_update(None, "page_size", PAGE_SIZE)?;
    connection.pragma_update(None, "auto_vacuum", "INCREMENTAL")?;
    connection.pragma_update(None, "application_id", APPLICATION_ID)?;
    change_state(connection, || migrate(connection, MIGRATIONS).and_then(|()| assign_identity(connection)))
}

/// Checks the tables `lease`, `alarm` and `meta` of a file. The caller reads in a transaction.
///
/// They are only read as a whole, so they have one checksum, which also shows a missing row.
pub(crate) fn check_state(log: &Connection) -> Result<()> {
    if schema_version(log)? < STATE_CHECKSUM_SINCE {
        return Ok(());
    }
    // With a damaged B-tree, a scan may return the right rows, and the next write change the wrong ones.
    for table in ["lease", "alarm", "meta"] {
        if log.query_row(&format!("PRAGMA quick_check({table})"), (), |row| row.get::<_, String>(0))? != "ok"
        {
            return Err(corrupt(format!("a page of the table {table} is damaged")));
        }
    }
    match log.query_row("SELECT checksum IS ? FROM meta", [state_checksum(log)?], |row| row.get(0))? {
        true => Ok(()),
        false => Err(corrupt("the checksum of the tables lease, alarm and meta is wrong".to_owned())),
    }
}

/// Runs `change` and updates the checksum of [`check_state`], in the open transaction or in a new one. Every write of these
/// tables in a file must use it. Checks them first, so that damage never gets a valid checksum.
pub(crate) fn change_state<T>(log: &Connection, change: impl FnOnce() -> Result<T>) -> Result<()> {
    let transaction = log.is_autocommit().then(|| log.unchecked_transaction()).transpose()?;
    check_state(log)?;
    change()?;
    if schema_version(log)? >= STATE_CHECKSUM_SINCE {
        log.execute("UPDATE meta SET checksum = ?", [state_checksum(log)?])?;
    }
    transaction.map_or(Ok(()), Transaction::commit)
}

/// The CRC-32C of the tables `lease`, `alarm` and `meta`. Users and roles count with their own checksum and their length.
fn state_checksum(log: &Connection) -> Result<u32> {
    let meta = "SELECT compact_revision, newest_revision, cluster_id, member_id, wal_offset,
        coalesce(auth_checksum, -1), coalesce(length(auth), -1) FROM meta";
    let leases = leases(log)?;
    let columns = log.query_row(meta, (), integers::<7>)?.into_iter();
    let columns = columns.chain(leases.iter().flat_map(lease_columns));
    let columns = columns.chain(alarms(log)?.into_iter().flat_map(alarm_columns));
    Ok(crc32c::crc32c(columns.map(i64::to_le_bytes).collect::<Vec<_>>().as_flattened()))
}

/// The error for damage that SQLite does not report as one.
fn corrupt(text: String) -> Error {
    Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), Some(text))
}

/// Gives the log a new random cluster ID and member ID.
pub(crate) fn assign_identity(connection: &Connection) -> Result<()> {
    // Zero means "no ID", and random() may return it, so the lowest bit is set.
    connection.execute("UPDATE meta SET cluster_id = random() | 1, member_id = random() | 1", ()).map(drop)
}

/// Gives a new log these IDs.
pub(crate) fn set_identity(log: &Connection, identity: Identity) -> Result<()> {
    let ids = [identity.cluster_id, identity.member_id].map(u64::cast_signed);
    change_state(log, || log.execute("UPDATE meta SET cluster_id = ?, member_id = ?", ids))
}

/// The cluster ID and member ID of the log.
pub(crate) fn identity(log: &Connection) -> Result<Identity> {
    let [cluster_id, member_id] = log.query_row("SELECT cluster_id, member_id FROM meta", (), integers)?;
    Ok(Identity { cluster_id: cluster_id.cast_unsigned(), member_id: member_id.cast_unsigned() })
}

/// Runs the migrations that the log lacks, within [`change_state`]. The schema version is in the header of the file,
/// which the same transaction changes.
pub(crate) fn migrate(connection: &Connection, migrations: &[&str]) -> Result<()> {
    let version = schema_version(connection)?;
    let missing = usize::try_from(version).ok().and_then(|version| migrations.get(version..));
    for migration in missing.unwrap_or_default() {
        connection.execute_batch(migration)?;
    }
    if missing.is_some_and(|missing| !missing.is_empty()) {
        connection.pragma_update(None, "user_version", migrations.len() as i64)?;
    }
    Ok(())
}

/// The schema version of a log; zero for an empty database.
pub(crate) fn schema_version(connection: &Connection) -> Result<i64> {
    connection.pragma_query_value(None, "user_version", |row| row.get(0))
}

/// Raises an alarm, with [`alarm_columns`].
pub(crate) const RAISE_ALARM: &str = "INSERT INTO alarm VALUES (?, ?) ON CONFLICT DO NOTHING";
/// Clears an alarm, with [`alarm_columns`].
pub(crate) const CLEAR_ALARM: &str = "DELETE FROM alarm WHERE kind = ? AND member_id = ?";

/// Stores users and roles: their checksum, and their [encoding](crate::encode_auth).
pub(crate) const STORE_AUTH: &str = "UPDATE meta SET auth_checksum = ?, auth = ?";
/// Reads the same columns.
pub(crate) const SELECT_AUTH: &str = "SELECT auth_checksum, auth FROM meta WHERE auth IS NOT NULL";

/// The columns `position, revision, create_revision, version, lease` of table `log`.
pub(crate) fn version_columns(version: &Version) -> [i64; 5] {
    let Version { position, mod_revision, create_revision, version, lease } = version;
    [position.0, mod_revision.0, create_revision.0, *version, lease.0]
}

/// Reverses [`version_columns`].
pub(crate) fn version([position, revision, create_revision, version, lease]: [i64; 5]) -> Version {
    Version {
        position: Position(position),
        mod_revision: Revision(revision),
        create_revision: Revision(create_revision),
        version,
        lease: LeaseId(lease),
    }
}

/// The CRC-32C of everything in a row.
pub(crate) fn checksum(event: &Event) -> u32 {
    // With the length, a byte that moves from the key to the value changes the checksum.
    let mut integers = [event.key.len() as i64; 6];
    integers[1..].copy_from_slice(&version_columns(&event.version));
    let checksum = crc32c::crc32c(integers.map(i64::to_le_bytes).as_flattened());
    crc32c::crc32c_append(crc32c::crc32c_append(checksum, &event.key), &event.value)
}

/// The columns `id, ttl, deadline_ms` of table `lease`.
pub(crate) fn lease_columns(lease: &Lease) -> [i64; 3] {
    [lease.id.0, lease.ttl, lease.deadline_ms]
}

/// Reverses [`lease_columns`].
pub(crate) fn lease([id, ttl, deadline_ms]: [i64; 3]) -> Lease {
    Lease { id: LeaseId(id), ttl, deadline_ms }
}

/// The columns `kind, member_id` of table `alarm`. Kinds are the numbers of etcd's `AlarmType`.
pub(crate) fn alarm_columns(alarm: AlarmMember) -> [i64; 2] {
    [alarm.alarm.number().into(), alarm.member_id.cast_signed()]
}

/// Reverses [`alarm_columns`]; none for an unknown kind.
pub(crate) fn alarm([kind, member_id]: [i64; 2]) -> Option<AlarmMember> {
    let alarm = Alarm::from_number(i32::try_from(kind).ok()?)?;
    Some(AlarmMember { alarm, member_id: member_id.cast_unsigned() })
}

/// Reads the first columns of a row, which must be integers.
pub(crate) fn integers<const N: usize>(row: &Row<'_>) -> Result<[i64; N]> {
    let mut integers = [0; N];
    for (column, integer) in integers.iter_mut().enumerate() {
        *integer = row.get(column)?;
    }
    Ok(integers)
}

/// Reads a column that must be a blob. Copies it, because SQLite reuses the memory for the next row.
pub(crate) fn blob(row: &Row<'_>, column: usize) -> Result<Bytes> {
    Ok(Bytes::copy_from_slice(row.get_ref(column)?.as_blob()?))
}

/// Adds a row to the table `log`.
pub(crate) fn insert_event(log: &Connection, event: &Event) -> Result<()> {
    let [position, revision, create_revision, version, lease] = version_columns(&event.version);
    let (checksum, key, value) = (checksum(event), &event.key[..], &event.value[..]);
    let row = params![position, revision, create_revision, version, lease, checksum, key, value];
    log.prepare_cached("INSERT INTO log VALUES (?, ?, ?, ?, ?, ?, ?, ?)")?.execute(row).map(drop)
}

/// Reads a row of `SELECT * FROM log` and compares its checksum.
pub(crate) fn event(row: &Row<'_>) -> Result<Event> {
    checked_event(row, version(integers(row)?))
}

/// Reads the columns of such a row after those of its version.
fn checked_event(row: &Row<'_>, version: Version) -> Result<Event> {
    let event = Event { key: blob(row, 6)?, value: blob(row, 7)?, version };
    match row.get::<_, u32>(5)? == checksum(&event) {
        true => Ok(event),
        false => {
            let text = format!("the checksum of the row at position {} is wrong", event.version.position.0);
            Err(corrupt(text))
        }
    }
}

/// Reads a row with lengths in the place of key and value.
fn lengths(row: &Row<'_>, version: Version) -> Result<Event> {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    let zeros = |column| -> Result<Bytes> {
        let length = row.get::<_, u32>(column)? as usize;
        Ok(ZEROS.get(..length).map_or_else(|| vec![0; length].into(), Bytes::from_static))
    };
    Ok(Event { key: zeros(5)?, value: zeros(6)?, version })
}

/// All leases, by ID.
pub(crate) fn leases(log: &Connection) -> Result<Vec<Lease>> {
    let mut select = log.prepare("SELECT id, ttl, deadline_ms FROM lease ORDER BY id")?;
    select.query_map((), |row| integers(row).map(lease))?.collect()
}

/// All raised alarms.
pub(crate) fn alarms(log: &Connection) -> Result<Vec<AlarmMember>> {
    let mut select = log.prepare("SELECT kind, member_id FROM alarm")?;
    let alarms = select.query_map((), |row| {
        let columns = integers(row)?;
        alarm(columns).ok_or(Error::IntegralValueOutOfRange(0, columns[0]))
    })?;
    alarms.collect()
}

/// Users and roles.
pub(crate) fn auth(log: &Connection) -> Result<Arc<Auth>> {
    let mut select = log.prepare_cached(SELECT_AUTH)?;
    let row = select.query_row((), |row| Ok((row.get(0)?, blob(row, 1)?))).optional()?;
    auth_of_row(row).map_err(corrupt)
}

/// Decodes the result of [`SELECT_AUTH`]. Without one, there never were users.
pub(crate) fn auth_of_row(row: Option<(i64, Bytes)>) -> std::result::Result<Arc<Auth>, String> {
    let Some((checksum, encoded)) = row else { return Ok(Arc::default()) };
    if checksum != i64::from(crc32c::crc32c(&encoded)) {
        return Err("the checksum of users and roles is wrong".to_owned());
    }
    decode_auth(&encoded).map(Arc::new).map_err(|error| error.to_string())
}

/// The columns of [`STORE_AUTH`].
pub(crate) fn auth_columns(auth: &Auth) -> (i64, Bytes) {
    let encoded = encode_auth(auth);
    (crc32c::crc32c(&encoded).into(), encoded)
}

/// Runs a query and passes each row to `visit`, without collecting them.
pub(crate) fn for_each_row(
    log: &Connection,
    sql: &str,
    mut visit: impl FnMut(&Row<'_>) -> Result<()>,
) -> Result<()> {
    let mut statement = log.prepare(sql)?;
    let mut rows = statement.query(())?;
    while let Some(row) = rows.next()? {
        visit(row)?;
    }
    Ok(())
}

/// The values at these positions, in the given order.
pub(crate) fn values(log: &Connection, positions: &[Position]) -> Result<Vec<Option<Bytes>>> {
    let mut select = log.prepare_cached("SELECT * FROM log WHERE position = ?1")?;
    let mut value = |position: &Position| select.query_row([position.0], event).optional();
    positions.iter().map(|position| Ok(value(position)?.map(|event| event.value))).collect()
}

/// Reads events of whole revisions, starting at `from`, until the budget is spent. Skips rows that the caller does not
/// want. The caller reads in a transaction or from a snapshot.
pub(crate) fn events(
    log: &Connection,
    from: Revision,
    budget: &mut PageBudget,
    content: Content,
    is_wanted: impl Fn(Position) -> bool,
) -> Result<Vec<Event>> {
    let (columns, event): (_, fn(&Row<'_>, _) -> _) = match content {
        Content::Complete => ("*", checked_event),
        Content::Lengths => {
            ("position, revision, create_revision, version, lease, length(key), length(value)", lengths)
        }
    };
    let mut events = Vec::new();
    if let Some(start) = first_position(log, from)? {
        let sql = format!("SELECT {columns} FROM log WHERE position >= ?1 ORDER BY position");
        let mut select = log.prepare_cached(&sql)?;
        let mut rows = select.query([start.0])?;
        while let Some(row) = rows.next()? {
            let version = version(integers(row)?);
            if !is_wanted(version.position) {
                continue;
            }
            if budget.ends_before(version.mod_revision) {
                break;
            }
            let event = event(row, version)?;
            budget.add(event.version.mod_revision, event.size());
            events.push(event);
        }
    }
    Ok(events)
}

/// The position of the first row with this revision or a newer one.
///
/// Revisions never decrease with the position, so a binary search by primary key finds it in a few dozen steps,
/// without an index on revisions.
fn first_position(log: &Connection, revision: Revision) -> Result<Option<Position>> {
    let bound = |sql| log.query_row(sql, (), |row| row.get::<_, Option<i64>>(0));
    let (Some(first), Some(last)) =
        (bound("SELECT min(position) FROM log")?, bound("SELECT max(position) FROM log")?)
    else {
        return Ok(None);
    };
    let mut select = log.prepare_cached(
        "SELECT position, revision FROM log WHERE position >= ?1 ORDER BY position LIMIT 1",
    )?;
    // Rows before `low` are older than the revision; the row at or after `high` is not.
    let (mut low, mut high) = (first, last + 1);
    while low < high {
        // Purges leave gaps, so the query takes the next row at or after the middle.
        let middle = low + (high - low) / 2;
        let [position, found] = select.query_row([middle], integers)?;
        if found < revision.0 { low = position + 1 } else { high = middle }
    }
    Ok((low <= last).then_some(Position(low)))
}

/// The space that the pages of a database take.
pub(crate) fn size(log: &Connection) -> Result<Size> {
    let pragma = |sql| log.prepare_cached(sql)?.query_row((), |row| row.get::<_, u32>(0)).map(u64::from);
    let (pages, free) = (pragma("PRAGMA page_count")?, pragma("PRAGMA freelist_count")?);
    let page_size = pragma("PRAGMA page_size")?;
    Ok(Size { allocated: pages * page_size, in_use: (pages - free) * page_size })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO: &[&str] = &[
        "CREATE TABLE a (id INTEGER PRIMARY KEY) STRICT; INSERT INTO a VALUES (7);",
        "ALTER TABLE a ADD COLUMN more INTEGER NOT NULL DEFAULT 3;",
    ];

    fn more(connection: &Connection) -> i64 {
        connection.query_row("SELECT id * 10 + more FROM a", (), |row| row.get(0)).unwrap()
    }

    #[test]
    fn migrates_an_older_log() {
        let connection = Connection::open_in_memory().unwrap();
        migrate(&connection, &TWO[..1]).unwrap();
        assert_eq!(schema_version(&connection).unwrap(), 1);
        migrate(&connection, TWO).unwrap();
        assert_eq!(schema_version(&connection).unwrap(), 2);
        assert_eq!(more(&connection), 73);
    }

    #[test]
    fn leaves_a_current_log_unchanged() {
        let connection = Connection::open_in_memory().unwrap();
        migrate(&connection, TWO).unwrap();
        let before = connection.total_changes();
        migrate(&connection, TWO).unwrap();
        assert_eq!(connection.total_changes(), before);
        assert_eq!(more(&connection), 73);
    }

    #[test]
    fn a_failed_migration_changes_nothing() {
        let connection = Connection::open_in_memory().unwrap();
        migrate(&connection, &TWO[..1]).unwrap();
        let broken =
            [TWO[0], "ALTER TABLE a ADD COLUMN more INTEGER NOT NULL DEFAULT 3; CREATE TABLE a (b ANY);"];
        assert!(change_state(&connection, || migrate(&connection, &broken)).is_err());
        assert_eq!(schema_version(&connection).unwrap(), 1);
        migrate(&connection, TWO).unwrap();
        assert_eq!(more(&connection), 73);
    }

    #[test]
    fn a_change_does_not_hide_damage() {
        let log = Connection::open_in_memory().unwrap();
        create_tables(&log).unwrap();
        change_state(&log, || log.execute(STORE_AUTH, params![1, b"users"])).unwrap();
        check_state(&log).unwrap();
        log.execute("UPDATE meta SET auth = NULL", ()).unwrap();
        assert!(change_state(&log, || assign_identity(&log)).is_err());
        assert!(check_state(&log).is_err());
    }

    #[test]
    fn columns_are_integers_and_blobs_without_indexes() {
        let connection = Connection::open_in_memory().unwrap();
        migrate(&connection, MIGRATIONS).unwrap();
        let odd = "SELECT count(*) FROM sqlite_schema s LEFT JOIN pragma_table_info(s.name) c
                   WHERE s.type <> 'table' OR c.type NOT IN ('INTEGER', 'BLOB')";
        let odd: i64 = connection.query_row(odd, (), |row| row.get(0)).unwrap();
        assert_eq!(odd, 0);
    }
}
