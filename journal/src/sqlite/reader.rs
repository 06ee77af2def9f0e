//! The reading side of the log on SQLite: joins the write-ahead log and the database.
//!
//! A read asks the index first and the database second. A checkpoint works in the opposite order: it commits rows to the
//! database and then removes them from the index. So a row that moves during a read is found at least once, and the read
//! ignores those that it finds twice.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use model::{Effect, Event, Position, Revision};
use parking_lot::{Mutex, RwLock};
use rusqlite::Connection;

use super::checkpoint::CheckpointRequests;
use super::database_file::open_reader;
use super::wal_index::{Location, WalIndex, read_rows};
use crate::auth::replayed_auth;
use crate::log::PageBudget;
use crate::snapshot::{Content, PAGE_BYTES};
use crate::{EventPage, Identity, IoStats, ReadError, Reader, Size, Snapshot, tables};

/// The reader, with a pool of read-only connections to the database. All threads share it.
///
/// A connection serves one thread at a time. Opening one reads the schema, so a few are kept; a burst of readers opens
/// more instead of waiting.
pub(super) struct SqliteReader {
    path: PathBuf,
    identity: Identity,
    idle: Mutex<Vec<Connection>>,
    max_idle: usize,
    open_reads: AtomicU64,
    index: Arc<RwLock<WalIndex>>,
    /// The end of the log when it was opened.
    opened_at: u64,
    requests: CheckpointRequests,
}

impl SqliteReader {
    /// Creates a reader that keeps up to `max_idle` unused connections open.
    pub(super) fn open(
        path: &Path,
        identity: Identity,
        max_idle: usize,
        index: &Arc<RwLock<WalIndex>>,
        requests: CheckpointRequests,
    ) -> rusqlite::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            identity,
            idle: Mutex::new(vec![open_reader(path)?]),
            max_idle,
            open_reads: AtomicU64::new(0),
            index: Arc::clone(index),
            opened_at: index.read().end,
            requests,
        })
    }

    /// Runs `read` in a transaction of the database, so that it sees one state of it.
    fn in_database<T>(&self, read: impl FnOnce(&Connection) -> Result<T, ReadError>) -> Result<T, ReadError> {
        self.open_reads.fetch_add(1, Relaxed);
        let result = self.in_transaction(read);
        self.open_reads.fetch_sub(1, Relaxed);
        result
    }

    /// Reads a page of the log that this index describes: the log itself, or a snapshot.
    fn read_events(
        &self,
        index: &RwLock<WalIndex>,
        from: Revision,
        budget: usize,
        content: Content,
    ) -> Result<Vec<Event>, ReadError> {
        let (rows, may_have_older) = index.read().page(from, PageBudget::new(budget));
        let mut budget = PageBudget::new(budget);
        let mut events = match may_have_older {
            true => self.in_database(|database| {
                let end = rows.first().map_or(Position(i64::MAX), |(row, _)| row.position);
                let is_wanted = |position| position < end && index.read().has_stored(position);
                Ok(tables::events(database, from, &mut budget, content, is_wanted)?)
            })?,
            false => Vec::new(),
        };
        let fitting = rows.iter().take_while(|(row, _)| row.fits(&mut budget)).count();
        events.extend(read_rows(&rows[..fitting])?);
        Ok(events)
    }

    fn in_transaction<T>(
        &self,
        read: impl FnOnce(&Connection) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        let idle = self.idle.lock().pop();
        let connection = idle.map_or_else(|| open_reader(&self.path), Ok)?;
        // After an error the connection is closed instead of being reused.
        let result = read(&*connection.unchecked_transaction()?)?;
        let mut idle = self.idle.lock();
        if idle.len() < self.max_idle {
            idle.push(connection);
        }
        Ok(result)
    }
}

/// The index of a snapshot. When it is dropped, the checkpoint thread deletes the rows that were purged meanwhile. It waits
/// a moment before that, so the index is gone by then.
struct SnapshotIndex {
    index: RwLock<WalIndex>,
    requests: CheckpointRequests,
}

impl Drop for SnapshotIndex {
    fn drop(&mut self) {
        self.requests.purge();
    }
}

impl Reader for SqliteReader {
    /// Writes wait until it ends: the index must not change.
    fn replay(&self, sink: &mut dyn FnMut(Effect)) -> Result<(), ReadError> {
        let index = self.index.read();
        self.in_database(|database| {
            tables::check_state(database)?;
            if index.compact_revision != Revision::NEVER_COMPACTED {
                sink(Effect::Compacted(index.compact_revision));
            }
            index.leases(database)?.into_iter().for_each(|lease| sink(Effect::LeaseGranted(lease)));
            index.alarms(database)?.into_iter().for_each(|alarm| sink(Effect::AlarmRaised(alarm)));
            replayed_auth(index.auth(database)?).into_iter().for_each(&mut *sink);
            index.for_each_event(database, |event| {
                sink(Effect::Key(event?));
                Ok(())
            })
        })
    }

    fn values(&self, positions: &[Position]) -> Result<Vec<Option<Bytes>>, ReadError> {
        let locations: Vec<_> = {
            let index = self.index.read();
            positions.iter().map(|position| index.find(*position)).collect()
        };
        let in_database = positions.iter().zip(&locations);
        let in_database = in_database.filter(|(_, location)| matches!(location, Location::Database));
        let in_database: Vec<_> = in_database.map(|(position, _)| *position).collect();
        let mut stored = match in_database.is_empty() {
            true => Vec::new(),
            false => self.in_database(|database| Ok(tables::values(database, &in_database)?))?,
        }
        .into_iter();
        let value = |location| match location {
            Location::Wal((row, segment)) => {
                segment.read_event(row.offset, row.length).map(|event| Some(event.value))
            }
            Location::Database => Ok(stored.next().flatten()),
            Location::Purged => Ok(None),
        };
        locations.into_iter().map(value).collect()
    }

    fn events(&self, from: Revision, budget: usize) -> Result<EventPage, ReadError> {
        let events = self.read_events(&self.index, from, budget, Content::Complete)?;
        // Read last: rows are purged only after their compaction, so this revision covers every row missing above.
        Ok(EventPage { events, compact_revision: self.index.read().compact_revision })
    }

    fn size(&self) -> Result<Size, ReadError> {
        let (log, live) = {
            let index = self.index.read();
            (index.end - index.checkpoint, index.live_bytes())
        };
        let database = self.in_database(|database| Ok(tables::size(database)?))?;
        Ok(Size { allocated: database.allocated + log, in_use: database.in_use + live })
    }

    fn io_stats(&self) -> IoStats {
        let written = self.index.read().end - self.opened_at;
        IoStats { written, open_reads: self.open_reads.load(Relaxed) }
    }

    fn snapshot(self: Arc<Self>) -> Result<Snapshot, ReadError> {
        let (index, leases, alarms, auth) = self.requests.snapshot()?;
        let compact_revision = index.compact_revision;
        let index = SnapshotIndex { index: RwLock::new(index), requests: self.requests.clone() };
        let read_events = move |from, content| self.read_events(&index.index, from, PAGE_BYTES, content);
        Ok(Snapshot { compact_revision, leases, alarms, auth, read_events: Box::new(read_events) })
    }

    fn identity(&self) -> Identity {
        self.identity
    }
}
