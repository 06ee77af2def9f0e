//! The local replica of the log, read from a snapshot in memory.
//!
//! A follower cannot query its own node, because Dqlite serves queries only on the leader. It reads an
//! [`Image`] instead, which shares the pages of the node.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dqlite::client::{Error, PlainConnector};
use dqlite::node::Image;
use model::{Effect, Position, Revision};
use parking_lot::Mutex;
use rusqlite::Connection;

use super::client::{BlockingClient, DATABASE, PAGE_SIZE, QueryError, require_position};
use super::options::DqliteOptions;
use super::schema::SchemaPolicy;
use crate::auth::replayed_auth;
use crate::log::PageBudget;
use crate::snapshot::{Content, PAGE_BYTES};
use crate::sqlite::verify_replica;
use crate::tables::{self, APPLICATION_ID, schema_version};
use crate::{EventPage, OpenError, ReadError, Size, Snapshot, Verification};

/// The node's error code for a missing database.
const NO_DATABASE: u64 = 1002;

/// Takes snapshots of the local replica, and caches the last one.
///
/// A snapshot costs the node a moment for each page, and keeps the pages that change later. So it is reused for
/// some seconds, as long as it has the rows that a reader needs.
pub(super) struct ReplicaReader {
    node: String,
    timeout: Duration,
    ttl: Duration,
    schema: SchemaPolicy,
    cached: Mutex<Option<CachedSnapshot>>,
}

struct CachedSnapshot {
    taken: Instant,
    snapshot: Arc<ReplicaSnapshot>,
}

impl ReplicaReader {
    pub(super) fn new(options: &DqliteOptions) -> Self {
        Self {
            node: options.node.clone(),
            timeout: options.timeout,
            ttl: options.replica_ttl,
            schema: options.schema.clone(),
            cached: Mutex::new(None),
        }
    }

    /// The replica as it is now.
    pub(super) fn image(&self) -> Result<Image, QueryError> {
        let mut client = BlockingClient::connect(&PlainConnector, &self.node, self.timeout)?;
        Ok(client.run(async |log| Image::of_replica(&mut log.client, DATABASE).await)?)
    }

    /// Takes a new snapshot.
    pub(super) fn new_snapshot(&self) -> Result<Arc<ReplicaSnapshot>, ReadError> {
        self.renew(&mut self.cached.lock())
    }

    /// Takes a new snapshot; none if the replica has no log yet, as on a new member.
    pub(super) fn new_snapshot_if_any(&self) -> Result<Option<Arc<ReplicaSnapshot>>, ReadError> {
        match self.image() {
            Err(QueryError::Node(Error::Sqlite { code: NO_DATABASE, .. })) => Ok(None),
            Err(other) => Err(other.into()),
            // The leader has opened the database, but not yet created the tables.
            Ok(image) if tables::size(&image)?.allocated <= PAGE_SIZE => Ok(None),
            Ok(image) => Ok(Some(Arc::new(ReplicaSnapshot::new(&self.schema, image)?))),
        }
    }

    /// A snapshot with this row: the cached one if it has it, or a new one.
    pub(super) fn with_position(&self, required: Position) -> Result<Arc<ReplicaSnapshot>, ReadError> {
        let snapshot = self.cached_or_new(|snapshot| snapshot.last_position() >= required)?;
        require_position(snapshot.last_position(), required)?;
        Ok(snapshot)
    }

    /// A snapshot with this revision; none if this member has no replica, which is possible for members that do not
    /// vote.
    pub(super) fn with_revision_if_any(
        &self,
        required: Revision,
    ) -> Result<Option<Arc<ReplicaSnapshot>>, ReadError> {
        if let cached @ None = &mut *self.cached.lock() {
            let Some(snapshot) = self.new_snapshot_if_any()? else { return Ok(None) };
            *cached = Some(CachedSnapshot { taken: Instant::now(), snapshot });
        }
        let snapshot = self.cached_or_new(|snapshot| snapshot.revision >= required)?;
        if snapshot.revision < required {
            let (last, required) = (snapshot.revision.0, required.0);
            let behind = format!("this member's replica ends at revision {last}, not {required}");
            return Err(ReadError::Failed(behind));
        }
        Ok(Some(snapshot))
    }

    /// The cached snapshot if it has not expired and is recent enough, or else a new one.
    fn cached_or_new(
        &self,
        is_recent: impl Fn(&ReplicaSnapshot) -> bool,
    ) -> Result<Arc<ReplicaSnapshot>, ReadError> {
        // The lock is held while a snapshot is taken, so that concurrent readers share it.
        let mut cached = self.cached.lock();
        match &*cached {
            Some(CachedSnapshot { taken, snapshot }) if taken.elapsed() < self.ttl && is_recent(snapshot) => {
                Ok(Arc::clone(snapshot))
            }
            _ => self.renew(&mut cached),
        }
    }

    fn renew(&self, cached: &mut Option<CachedSnapshot>) -> Result<Arc<ReplicaSnapshot>, ReadError> {
        // Frees the old snapshot first, because each one can take as much memory as the database.
        *cached = None;
        let snapshot = Arc::new(ReplicaSnapshot::new(&self.schema, self.image()?)?);
        *cached = Some(CachedSnapshot { taken: Instant::now(), snapshot: Arc::clone(&snapshot) });
        Ok(snapshot)
    }

    /// Frees the cached snapshot if it has expired.
    pub(super) fn drop_expired(&self) {
        if let Some(mut cached) = self.cached.try_lock()
            && cached.as_ref().is_some_and(|cached| cached.taken.elapsed() >= self.ttl)
        {
            *cached = None;
        }
    }
}

/// A replica of the log at one moment, in memory.
#[derive(Debug)]
pub struct ReplicaSnapshot {
    log: Mutex<Image>,
    cluster_id: u64,
    last_position: Position,
    revision: Revision,
}

impl ReplicaSnapshot {
    /// Opens a dump that consists of these consecutive parts. Each part is freed as soon as it is copied.
    ///
    /// # Errors
    /// [`ReadError::Corrupt`] if the bytes are not a log, [`ReadError::Failed`] if its schema version is too new.
    pub fn from_parts(parts: Vec<Bytes>) -> Result<Self, ReadError> {
        Self::open(&SchemaPolicy::for_single_member(), parts)
    }

    /// Like [`from_parts`](Self::from_parts), and records the schema version in the policy of the member.
    pub(super) fn open(policy: &SchemaPolicy, parts: Vec<Bytes>) -> Result<Self, ReadError> {
        let length: usize = parts.iter().map(Bytes::len).sum();
        let magic = b"SQLite format 3\0";
        let start: Vec<u8> = parts.iter().flatten().take(magic.len()).copied().collect();
        if start != magic || !(length as u64).is_multiple_of(PAGE_SIZE) {
            return Err(ReadError::Corrupt(format!("{length} bytes that are not a database")));
        }
        let mut parts = parts.into_iter();
        // Takes over the buffer of the first part, which may be the only one.
        let mut bytes = Vec::from(parts.next().unwrap_or_default());
        bytes.reserve_exact(length - bytes.len());
        parts.for_each(|part| bytes.extend_from_slice(&part));
        Self::new(policy, Image::from_bytes(bytes)?)
    }

    fn new(policy: &SchemaPolicy, log: Image) -> Result<Self, ReadError> {
        log.pragma_update(None, "trusted_schema", "OFF")?;
        policy.observe(check_schema(&log)?).map_err(ReadError::Failed)?;
        let select = "SELECT cluster_id, coalesce((SELECT max(position) FROM log), 0), max(newest_revision,
                coalesce((SELECT revision FROM log ORDER BY position DESC LIMIT 1), 1)) FROM meta";
        let [cluster_id, last_position, revision] = log.query_row(select, (), tables::integers)?;
        Ok(Self {
            log: Mutex::new(log),
            cluster_id: cluster_id.cast_unsigned(),
            last_position: Position(last_position),
            revision: Revision(revision),
        })
    }

    /// The ID of the cluster that the log belongs to.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// The position of the last row.
    #[must_use]
    pub fn last_position(&self) -> Position {
        self.last_position
    }

    /// Passes every stored effect to `sink`, like [`Reader::replay`](crate::Reader::replay).
    ///
    /// # Errors
    /// [`ReadError::Corrupt`] if the database is damaged.
    pub fn replay(&self, sink: &mut dyn FnMut(Effect)) -> Result<(), ReadError> {
        self.query(|log| {
            let compacted = compact_revision(log)?;
            if compacted != Revision::NEVER_COMPACTED {
                sink(Effect::Compacted(compacted));
            }
            tables::leases(log)?.into_iter().for_each(|lease| sink(Effect::LeaseGranted(lease)));
            tables::alarms(log)?.into_iter().for_each(|alarm| sink(Effect::AlarmRaised(alarm)));
            replayed_auth(tables::auth(log)?).into_iter().for_each(&mut *sink);
            tables::for_each_row(log, "SELECT * FROM log ORDER BY position", |row| {
                sink(Effect::Key(tables::event(row)?));
                Ok(())
            })
        })
    }

    /// Checks all rows; `data_dir` is for messages.
    pub(super) fn verify(&self, data_dir: &Path) -> Result<Verification, OpenError> {
        verify_replica(&self.log.lock(), data_dir)
    }

    pub(super) fn values(&self, positions: &[Position]) -> Result<Vec<Option<Bytes>>, ReadError> {
        self.query(|log| tables::values(log, positions))
    }

    pub(super) fn events(&self, from: Revision, budget: usize) -> Result<EventPage, ReadError> {
        self.query(|log| {
            let events =
                tables::events(log, from, &mut PageBudget::new(budget), Content::Complete, |_| true)?;
            Ok(EventPage { events, compact_revision: compact_revision(log)? })
        })
    }

    pub(super) fn size(&self) -> Result<Size, ReadError> {
        self.query(tables::size)
    }

    /// The replica for a backup.
    pub(super) fn into_snapshot(self: Arc<Self>) -> Result<Snapshot, ReadError> {
        let (compact_revision, leases, alarms, auth) = self.query(|log| {
            Ok((compact_revision(log)?, tables::leases(log)?, tables::alarms(log)?, tables::auth(log)?))
        })?;
        let read_events = move |from, content| {
            self.query(|log| tables::events(log, from, &mut PageBudget::new(PAGE_BYTES), content, |_| true))
        };
        Ok(Snapshot { compact_revision, leases, alarms, auth, read_events: Box::new(read_events) })
    }

    fn query<T>(&self, query: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Result<T, ReadError> {
        Ok(query(&self.log.lock())?)
    }
}

fn compact_revision(log: &Connection) -> rusqlite::Result<Revision> {
    let mut select = log.prepare_cached("SELECT compact_revision FROM meta")?;
    select.query_row((), |row| row.get(0)).map(Revision)
}

/// Checks that the database is a log. Returns its schema version.
fn check_schema(log: &Connection) -> Result<u32, ReadError> {
    let application = log.pragma_query_value(None, "application_id", |row| row.get::<_, i32>(0));
    let application = application?;
    if application != APPLICATION_ID {
        return Err(ReadError::Corrupt(format!("a database of application {application:#010x}")));
    }
    let version = schema_version(log)?;
    let valid = u32::try_from(version).ok().filter(|version| *version > 0);
    valid.ok_or_else(|| ReadError::Corrupt(format!("schema version {version}")))
}
