//! The options of a node.

use std::time::Duration;

/// The options of a node. [`Stopped::start`](super::Stopped::start) checks them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOptions {
    /// The abstract socket to listen on.
    pub bind: Bind,
    /// The expected one-way latency between nodes, in whole milliseconds. The leader sends a heartbeat every
    /// 1.5 latencies, and a follower starts an election after 15 to 30 latencies without one.
    ///
    /// The median time from the death of a leader to the next successful write, with two processors (example
    /// `failover`), was 0.6 s at 20 ms, 0.9 s at 30 ms, 1.7 s at 50 ms and 4.1 s at 100 ms. With 24 busy
    /// threads beside the nodes there were needless elections at 20 ms, but none from 30 ms on. Pauses of the
    /// node itself must fit in as well, for example for the copy of a large database.
    pub network_latency: Duration,
    /// When to write snapshots and truncate the log.
    pub snapshots: SnapshotOptions,
    /// Whether the start may delete damaged files of the log. Off by default, because they may contain
    /// entries that this node has acknowledged to others.
    pub auto_recovery: bool,
    /// The size of the blocks in which the log is written: a power of two from 512 bytes to 256 KiB. By
    /// default the C library chooses it by the file system.
    pub block_size: Option<u32>,
    /// The number of the failure domain, such as a rack or a zone. Voters are spread over the failure
    /// domains.
    pub failure_domain: u64,
    /// Whether the C library assigns roles while this node is the leader. Off by default, because the
    /// [membership](crate::membership) does it better: the library demotes a voter after one failed request,
    /// and stops adjusting roles when two changes coincide.
    pub role_management: Option<RoleTargets>,
    /// How long a write waits for an earlier one, in whole milliseconds. With `None` it fails at once.
    pub busy_timeout: Option<Duration>,
}

impl Default for NodeOptions {
    /// The values that this crate recommends.
    fn default() -> Self {
        Self {
            bind: Bind::Any,
            network_latency: Duration::from_millis(50),
            snapshots: SnapshotOptions::default(),
            auto_recovery: false,
            block_size: None,
            failure_domain: 0,
            role_management: None,
            busy_timeout: Some(Duration::from_secs(5)),
        }
    }
}

/// The abstract socket of a node. Only the process of the node can connect to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Bind {
    /// A name that the kernel chooses.
    #[default]
    Any,
    /// A fixed name without `@`. The name in go-dqlite is `dqlite-<id>`.
    Name(String),
}

impl Bind {
    pub(super) fn address(&self) -> String {
        match self {
            Self::Any => "@".to_owned(),
            Self::Name(name) => format!("@{name}"),
        }
    }
}

/// When to write a snapshot of all databases and truncate the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// The minimum number of entries between snapshots. Each snapshot writes all databases in full. Therefore
    /// the patched library also waits until the entries exceed a quarter of the snapshot and 32 MiB, or reach
    /// `trailing`.
    pub threshold: u32,
    /// The number of entries that are kept before a snapshot for members that lag behind, on disk and in
    /// memory. At least 4, and at least `threshold`.
    pub trailing: u32,
    /// Whether fewer entries are kept if they are larger than the snapshot.
    pub strategy: TrailingStrategy,
    /// Whether snapshots are compressed with LZ4. Only then do they have a checksum.
    pub compressed: bool,
}

/// How many entries are kept before a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrailingStrategy {
    /// Exactly the configured number.
    Static,
    /// At most the configured number, and no more bytes than the snapshot has.
    Dynamic,
}

impl Default for SnapshotOptions {
    /// The numbers of the C library, with the dynamic strategy.
    fn default() -> Self {
        Self { threshold: 1024, trailing: 8192, strategy: TrailingStrategy::Dynamic, compressed: true }
    }
}

/// The number of members with each role. All others are spares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoleTargets {
    /// The number of voters, which is odd.
    pub voters: u32,
    /// The number of standbys.
    pub standbys: u32,
}

impl RoleTargets {
    /// With fewer members there is only one voter: two voters tolerate no failure, and either one failing stops
    /// the cluster.
    pub(crate) const MIN_FOR_SEVERAL_VOTERS: usize = 3;

    /// The number of voters among this number of members. Odd, because one more would not let the cluster tolerate
    /// another failure.
    #[must_use]
    pub fn voters_among(&self, members: usize) -> usize {
        let wanted = (self.voters as usize).min(members);
        if members < Self::MIN_FOR_SEVERAL_VOTERS { 1 } else { wanted - (1 - wanted % 2) }
    }
}

impl Default for RoleTargets {
    fn default() -> Self {
        Self { voters: 3, standbys: 0 }
    }
}
