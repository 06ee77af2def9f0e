//! The reading side of the log on Dqlite: queries the leader, or else the local replica.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dqlite::client::Error;
use dqlite::wire::Value;
use model::{Effect, Event, Position, Revision};
use parking_lot::Mutex;

use super::client::{
    BlockingClient, LogClient, PAGE_SIZE, QueryError, StatementKey, blob, columns, event, integers,
    require_position,
};
use super::options::DqliteOptions;
use super::replica::{ReplicaReader, ReplicaSnapshot};
use crate::log::PageBudget;
use crate::{EventPage, Identity, ReadError, Reader, Size, Snapshot};

/// How long to wait for the local replica to catch up: less than the usual timeout of clients.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval between checks of a replica that lags behind.
const REPLICA_INTERVAL: Duration = Duration::from_millis(50);

/// Numbers of values for which select statements are prepared. Unused places are NULL, which matches no row.
const SELECT_SIZES: [usize; 4] = [1, 8, 64, 512];

/// Number of rows whose sizes are read at a time, to find out how many of them fit into a page.
const SIZES_PER_QUERY: i64 = 512;

/// Finds the first row with this revision or a newer one, and the last row of the log.
///
/// Revisions never decrease with the position, so a binary search by primary key needs only a few dozen steps. One
/// recursive statement does them all in one round trip.
const FIRST_POSITION: &str = "WITH RECURSIVE span (low, high) AS (
        SELECT coalesce((SELECT min(position) FROM log), 1), coalesce((SELECT max(position) FROM log), 0) + 1
        UNION ALL
        SELECT iif(revision < ?1, position + 1, low), iif(revision < ?1, high, low + (high - low) / 2)
        FROM span JOIN log ON position =
            (SELECT position FROM log WHERE position >= low + (high - low) / 2 ORDER BY position LIMIT 1)
        WHERE low < high
    )
    SELECT low, coalesce((SELECT max(position) FROM log), 0) FROM span WHERE low >= high";

/// Selects rows by position.
const SELECT_ROWS: &str = "SELECT * FROM log WHERE position BETWEEN ?1 AND ?2 ORDER BY position";

/// Selects the sizes of rows.
const SELECT_SIZES_OF_ROWS: &str = "SELECT position, revision, length(key) + length(value) FROM log
        WHERE position >= ?1 ORDER BY position LIMIT ?2";

/// Selects the compact revision.
const SELECT_COMPACT_REVISION: &str = "SELECT compact_revision FROM meta";

/// Selects the number of pages, and how many of them are free.
const SELECT_PAGES: &str = "SELECT page_count, freelist_count FROM pragma_page_count, pragma_freelist_count";

/// All queries that a follower sends to the leader. The leader accepts no others from another machine.
pub(super) fn follower_queries() -> impl Iterator<Item = String> {
    let constant = [FIRST_POSITION, SELECT_ROWS, SELECT_SIZES_OF_ROWS, SELECT_COMPACT_REVISION, SELECT_PAGES]
        .map(StatementKey::Sql);
    let values = SELECT_SIZES.map(StatementKey::SelectValues);
    constant.into_iter().chain(values).map(|statement| statement.sql().into_owned())
}

/// Reads the log of the cluster.
///
/// Queries go to the leader. If there is none, if it does not respond, or if it lacks rows that this process has seen,
/// they go to a snapshot of the local replica, provided that the replica has all required rows.
pub(super) struct DqliteReader {
    options: DqliteOptions,
    idle: Mutex<Vec<IdleClient>>,
    replica: ReplicaReader,
    /// Zero until it is known.
    cluster_id: AtomicU64,
}

/// An unused connection to the leader.
struct IdleClient {
    address: String,
    client: BlockingClient,
}

impl DqliteReader {
    pub(super) fn new(options: DqliteOptions) -> Self {
        let replica = ReplicaReader::new(&options);
        Self { options, idle: Mutex::new(Vec::new()), replica, cluster_id: AtomicU64::new(0) }
    }

    /// The bytes of the local replica.
    pub(super) fn dump_replica(&self) -> Result<Bytes, ReadError> {
        Ok(self.replica.image()?.to_bytes()?.into())
    }

    pub(super) fn set_cluster_id(&self, cluster_id: u64) {
        self.cluster_id.store(cluster_id, Ordering::Relaxed);
    }

    /// Queries the leader. If that fails, queries the local replica, which must have the row `required`.
    fn query<T>(
        &self,
        required: Position,
        query_leader: impl FnMut(&mut BlockingClient) -> Result<T, QueryError>,
        query_replica: impl FnOnce(&ReplicaSnapshot) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        let leader_error = match self.query_leader(query_leader) {
            Ok(result) => {
                self.replica.drop_expired();
                return Ok(result);
            }
            Err(QueryError::Corrupt(reason)) => return Err(ReadError::Corrupt(reason)),
            Err(error) => error,
        };
        tracing::debug!(error = %leader_error, "cannot query the leader; reading the local replica");
        let replica = self
            .replica
            .with_position(required)
            .map_err(|error| ReadError::Failed(format!("local replica: {error}; leader: {leader_error}")))?;
        self.set_cluster_id(replica.cluster_id());
        query_replica(&replica)
    }

    /// Queries the leader, on an idle connection if there is one.
    fn query_leader<T>(
        &self,
        mut query: impl FnMut(&mut BlockingClient) -> Result<T, QueryError>,
    ) -> Result<T, QueryError> {
        let address = (self.options.leader)().ok_or(QueryError::NoLeader)?;
        let idle = {
            let mut idle = self.idle.lock();
            // Connections to earlier leaders are useless.
            idle.retain(|idle| idle.address == address);
            idle.pop()
        };
        if let Some(IdleClient { mut client, .. }) = idle {
            match query(&mut client) {
                // The idle connection may have been closed meanwhile, so the query is repeated on a new one.
                Err(QueryError::Node(Error::Io(_) | Error::NotLeader(_) | Error::Unknown(_))) => {}
                result => return self.reuse(address, client, result),
            }
        }
        let mut client = BlockingClient::open(&*self.options.connector, &address, self.options.timeout)?;
        let result = query(&mut client);
        self.reuse(address, client, result)
    }

    /// Keeps a connection for later queries, unless the last one failed.
    fn reuse<T>(
        &self,
        address: String,
        client: BlockingClient,
        result: Result<T, QueryError>,
    ) -> Result<T, QueryError> {
        let result = result?;
        let mut idle = self.idle.lock();
        if idle.len() < self.options.readers {
            idle.push(IdleClient { address, client });
        }
        Ok(result)
    }
}

/// Repeats a read of the local replica until it succeeds or times out.
fn wait_for_replica<T>(mut read: impl FnMut() -> Result<T, ReadError>) -> Result<T, ReadError> {
    let started = Instant::now();
    loop {
        match read() {
            Err(error) if started.elapsed() < REPLICA_TIMEOUT => {
                tracing::debug!(%error, "waiting for the local replica");
                std::thread::sleep(REPLICA_INTERVAL);
            }
            result => return result,
        }
    }
}

impl Reader for DqliteReader {
    /// Always reads the local replica, because a long query would block the leader's database.
    fn replay(&self, sink: &mut dyn FnMut(Effect)) -> Result<(), ReadError> {
        let Some(replica) = self.replica.new_snapshot_if_any()? else {
            return Ok(());
        };
        self.set_cluster_id(replica.cluster_id());
        replica.replay(sink)
    }

    fn values(&self, positions: &[Position]) -> Result<Vec<Option<Bytes>>, ReadError> {
        let high_water_mark = self.options.high_water_mark.position();
        // Rows never change, so a replica that has these positions is recent enough.
        let last = positions.iter().max().copied().unwrap_or_default();
        self.query(
            last,
            |leader| leader.run(async |log| select_values(log, positions, high_water_mark).await),
            |replica| replica.values(positions),
        )
    }

    fn events(&self, from: Revision, budget: usize) -> Result<EventPage, ReadError> {
        let high_water_mark = self.options.high_water_mark.position();
        self.query(
            high_water_mark,
            |leader| leader.run(async |log| select_events(log, from, budget, high_water_mark).await),
            |replica| replica.events(from, budget),
        )
    }

    /// The replica needs to reach only `up_to`, not the newest row. Otherwise every page read during writes would
    /// need a new snapshot of the replica. A spare has no copy of its own, and reads that of the leader.
    fn local_events(&self, from: Revision, up_to: Revision, budget: usize) -> Result<EventPage, ReadError> {
        // Each attempt checks the role, because a member learns of its demotion late.
        let replica =
            || if (self.options.is_spare)() { Ok(None) } else { self.replica.with_revision_if_any(up_to) };
        match wait_for_replica(replica)? {
            Some(replica) => replica.events(from, budget),
            None => self.events(from, budget),
        }
    }

    fn advance_high_water_mark(&self, position: Position) {
        self.options.high_water_mark.advance(position);
    }

    /// Without a leader, the size of the local replica, however old; zero for a member without a replica.
    fn size(&self) -> Result<Size, ReadError> {
        let size = self.query(
            Position::default(),
            |leader| leader.run(async |log| select_size(log).await),
            ReplicaSnapshot::size,
        );
        size.or_else(|error| match self.replica.new_snapshot_if_any() {
            Ok(None) => Ok(Size::default()),
            _ => Err(error),
        })
    }

    /// Always reads the local replica, after it has all rows that this process has seen.
    fn snapshot(self: Arc<Self>) -> Result<Snapshot, ReadError> {
        let high_water_mark = self.options.high_water_mark.position();
        let replica = wait_for_replica(|| {
            let replica = self.replica.new_snapshot()?;
            require_position(replica.last_position(), high_water_mark)?;
            Ok(replica)
        });
        replica?.into_snapshot()
    }

    /// The cluster ID is zero until this process has begun a term, replayed the log or read the replica.
    fn identity(&self) -> Identity {
        Identity { cluster_id: self.cluster_id.load(Ordering::Relaxed), member_id: self.options.member_id }
    }
}

/// The values at these positions, in the given order. A missing row counts as purged only if the node has all rows up
/// to the high-water mark.
async fn select_values(
    log: &mut LogClient,
    positions: &[Position],
    high_water_mark: Position,
) -> Result<Vec<Option<Bytes>>, QueryError> {
    let mut found = HashMap::with_capacity(positions.len());
    for positions in positions.chunks(SELECT_SIZES[SELECT_SIZES.len() - 1]) {
        let size = SELECT_SIZES.into_iter().find(|size| *size >= positions.len()).unwrap_or_default();
        let mut parameters: Vec<_> = positions.iter().map(|position| Value::Integer(position.0)).collect();
        parameters.resize(size, Value::Null);
        let mut last = Position(0);
        for row in log.query(StatementKey::SelectValues(size), &parameters).await? {
            let [position, value] = columns(row)?;
            let [position] = integers(vec![position])?;
            match value {
                Value::Null => last = Position(position),
                value => drop(found.insert(Position(position), blob(value)?)),
            }
        }
        let missing = positions.iter().filter(|position| !found.contains_key(position));
        require_position(last, missing.copied().max().unwrap_or_default().min(high_water_mark))?;
    }
    Ok(positions.iter().map(|position| found.get(position).cloned()).collect())
}

/// Reads events of whole revisions, starting at `from`, until they exceed about `budget` bytes.
async fn select_events(
    log: &mut LogClient,
    from: Revision,
    budget: usize,
    high_water_mark: Position,
) -> Result<EventPage, QueryError> {
    let [mut next, last] = log.query_integers(FIRST_POSITION, &[Value::Integer(from.0)]).await?;
    require_position(Position(last), high_water_mark)?;
    let (mut events, mut budget) = (Vec::new(), PageBudget::new(budget));
    while let Some((end, is_full)) = page_end(log, next, &mut budget).await? {
        for row in log.query(StatementKey::Sql(SELECT_ROWS), &[next, end].map(Value::Integer)).await? {
            events.push(event(row)?);
        }
        next = end + 1;
        if is_full {
            break;
        }
    }
    // Read last: rows are purged only after their compaction, so this revision covers every row missing above.
    let [compacted] = log.query_integers(SELECT_COMPACT_REVISION, &[]).await?;
    Ok(EventPage { events, compact_revision: Revision(compacted) })
}

/// Finds the last of the next rows that fits into the page, and whether the page or the log ends there. None if no row
/// fits or is left. Reads only the sizes of rows, so that no value is transferred that does not fit.
async fn page_end(
    log: &mut LogClient,
    from: i64,
    budget: &mut PageBudget,
) -> Result<Option<(i64, bool)>, QueryError> {
    let parameters = [from, SIZES_PER_QUERY].map(Value::Integer);
    let rows = log.query(StatementKey::Sql(SELECT_SIZES_OF_ROWS), &parameters).await?;
    let is_end_of_log = (rows.len() as i64) < SIZES_PER_QUERY;
    let mut end = None;
    for row in rows {
        let [position, revision, size] = integers(row)?;
        if budget.ends_before(Revision(revision)) {
            return Ok(end.map(|end| (end, true)));
        }
        budget.add(Revision(revision), usize::try_from(size).unwrap_or_default() + size_of::<Event>());
        end = Some(position);
    }
    Ok(end.map(|end| (end, is_end_of_log)))
}

/// The space that the database takes in the memory of each node.
async fn select_size(log: &mut LogClient) -> Result<Size, QueryError> {
    let [pages, free] = log.query_integers(SELECT_PAGES, &[]).await?.map(i64::unsigned_abs);
    Ok(Size { allocated: pages * PAGE_SIZE, in_use: pages.saturating_sub(free) * PAGE_SIZE })
}
