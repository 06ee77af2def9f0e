//! How a member reaches its log on Dqlite.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use dqlite::client::{Connector, PlainConnector};
use model::Position;

use super::schema::SchemaPolicy;

/// Returns the address of the current leader; none if it is unknown.
pub type LeaderAddress = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// Returns the time of the lease clock, milliseconds.
pub type LeaseClockReading = Arc<dyn Fn() -> i64 + Send + Sync>;

/// Options of a log on Dqlite.
#[derive(Clone)]
pub struct DqliteOptions {
    /// The member ID, which is also the ID of its node.
    pub member_id: u64,
    /// The cluster ID. A new log gets it, an existing log must have it; zero accepts any.
    pub cluster_id: u64,
    /// The address of the node in this process: an abstract Unix socket, `@name`.
    pub node: String,
    /// Connects to the nodes of other members.
    pub connector: Arc<dyn Connector>,
    /// The address of the leader. On the leader itself it should return `node`.
    pub leader: LeaderAddress,
    /// Whether this member is a spare. Its node receives no entries, so a replica from an earlier role stays as it was.
    pub is_spare: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The lease clock. Its time is stored together with leases.
    pub clock: LeaseClockReading,
    /// The last row that this process has seen. Reads reject copies of the log that lack it.
    pub high_water_mark: HighWaterMark,
    /// Controls migrations of the schema.
    pub schema: SchemaPolicy,
    /// Timeout of a request, and of connecting.
    pub timeout: Duration,
    /// Number of idle connections kept for readers. More concurrent readers open their own.
    pub readers: usize,
    /// How long a snapshot of the local replica is reused while there is no leader.
    pub replica_ttl: Duration,
}

impl DqliteOptions {
    /// Options for a member whose own node is the only possible leader.
    #[must_use]
    pub fn new(member_id: u64, node: impl Into<String>) -> Self {
        let node = node.into();
        let leader = node.clone();
        Self {
            member_id,
            cluster_id: 0,
            node,
            connector: Arc::new(PlainConnector),
            leader: Arc::new(move || Some(leader.clone())),
            is_spare: Arc::new(|| false),
            clock: Arc::new(|| 0),
            high_water_mark: HighWaterMark::default(),
            schema: SchemaPolicy::for_single_member(),
            timeout: Duration::from_secs(10),
            readers: 4,
            replica_ttl: Duration::from_secs(10),
        }
    }
}

impl fmt::Debug for DqliteOptions {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("DqliteOptions")
            .field("member_id", &self.member_id)
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

/// The last row of the log that a process has seen. Clones share it.
///
/// A copy of the log without this row is outdated. This is reliable because the last row is never purged: compaction
/// keeps the rows of the compact revision.
///
/// Two things can be outdated: the replica of a follower, and the database of a leader that was replaced and does not
/// know it yet. Without the mark, a client could read a value and then, from such a copy, find that it does not exist.
#[derive(Clone, Debug, Default)]
pub struct HighWaterMark(Arc<AtomicI64>);

impl HighWaterMark {
    /// Advances the mark to this row; never moves it back.
    pub fn advance(&self, to: Position) {
        self.0.fetch_max(to.0, Ordering::Relaxed);
    }

    /// The position of the last row seen.
    #[must_use]
    pub fn position(&self) -> Position {
        Position(self.0.load(Ordering::Relaxed))
    }
}
