//! The rows of all comparisons: what is measured, and what Taffrail must reach.

use std::time::Duration;

use super::results::{Against, Requirement};
use super::sample::Metric::{self, *};
use crate::arguments::LoadArguments;
use crate::scenario::ScenarioName::{self, *};

/// One row of a comparison.
pub(super) struct Row {
    /// Name in the table and on the command line.
    pub(super) name: &'static str,
    /// What is measured.
    pub(super) measurement: Measurement,
    /// Whether a quick comparison has the row.
    pub(super) quick: bool,
    /// How often to measure the row on each server.
    pub(super) repeats: usize,
    /// Whether the baseline is measured, too.
    pub(super) baseline: bool,
    /// What Taffrail must reach.
    pub(super) required: Vec<Requirement>,
}

/// What a row measures.
pub(super) enum Measurement {
    /// A scenario on one server.
    Load(ScenarioName, LoadArguments),
    /// The same with authentication, as a user who has a permission for the prefix.
    LoadOfUser(ScenarioName, LoadArguments),
    /// Memory after a full list, disk usage and start with this number of keys.
    Store(usize),
    /// The start with this number of keys.
    Start(usize),
    /// Memory for watchers that do not read their events.
    StalledWatchers,
    /// A cluster of three members.
    Cluster(ClusterMeasurement),
}

/// What is measured on a cluster of three members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterMeasurement {
    /// Puts through the leader.
    PutLeader,
    /// Puts through a follower.
    PutFollower,
    /// Linearizable gets from a follower.
    GetFollower,
    /// Time from a put on the leader to its event on a follower, and the reverse.
    WatchAcross,
    /// Time from the leader's death to the next write.
    Failover,
    /// Memory with 100,000 keys.
    Memory,
    /// CPU without requests.
    Idle,
}

/// Repeats and durations of a comparison.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Effort {
    /// Short runs, fewer repeats and smaller stores.
    pub(crate) quick: bool,
    /// Requested repeats of each row.
    pub(crate) repeats: Option<usize>,
    /// Requested duration of each run.
    pub(crate) duration: Option<Duration>,
}

impl Effort {
    /// A load on 10,000 keys of 1 KiB with these clients and connections.
    pub(crate) fn load(self, (clients, connections): (usize, usize)) -> LoadArguments {
        let (duration, warmup) = self.choose((5000, 1000), (1000, 200));
        let duration = self.duration.unwrap_or(Duration::from_millis(duration));
        let warmup = Duration::from_millis(warmup);
        LoadArguments { clients, connections, duration, warmup, ..LoadArguments::default() }
    }

    /// The value for a full or for a quick comparison.
    pub(super) fn choose<T>(self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }

    /// The requested repeats, or these.
    fn repeats(self, full: usize, quick: usize) -> usize {
        self.repeats.unwrap_or(self.choose(full, quick)).max(1)
    }

    /// No more repeats than these, even if more are requested: for rows that take long.
    fn at_most(self, full: usize, quick: usize) -> usize {
        self.repeats(full, quick).min(self.choose(full, quick))
    }

    /// A row with the defaults: part of quick comparisons, and measured on both servers.
    fn row(self, name: &'static str, measurement: Measurement, required: &[Requirement]) -> Row {
        let (repeats, required) = (self.repeats(5, 2), required.to_vec());
        Row { name, measurement, quick: true, repeats, baseline: true, required }
    }

    /// A row of Taffrail alone; its limits leave enough room for few repeats.
    fn limit(self, name: &'static str, measurement: Measurement, required: &[Requirement]) -> Row {
        Row { repeats: self.at_most(3, 1), baseline: false, ..self.row(name, measurement, required) }
    }
}

/// A limit of the ratio to the baseline.
const fn baseline(metric: Metric, limit: f64) -> Requirement {
    Requirement { metric, against: Against::Baseline, limit: Some(limit) }
}

/// A limit of the ratio to another row of Taffrail.
const fn other_row(metric: Metric, row: &'static str, limit: f64) -> Requirement {
    Requirement { metric, against: Against::Row(row), limit: Some(limit) }
}

/// A limit of Taffrail's figure itself.
const fn absolute(metric: Metric, limit: f64) -> Requirement {
    Requirement { metric, against: Against::Nothing, limit: Some(limit) }
}

/// The most frequent requirement.
const CPU_04: Requirement = baseline(ServerCpu, 0.4);

/// Rows with which others are compared.
const FRESH_PAGE: &str = "page-1x1";
const SMALL_COUNT: &str = "count-1x1";
const PUT_LEADER: &str = "put-leader-64x4";

/// One server, compared with etcd.
pub(super) fn rows(effort: Effort) -> Vec<Row> {
    let load = |name, scenario, shape, required: &[Requirement]| {
        effort.row(name, Measurement::Load(scenario, effort.load(shape)), required)
    };
    // A row without requirements, which a quick comparison leaves out.
    let informational = |name, scenario, shape| Row { quick: false, ..load(name, scenario, shape, &[]) };
    vec![
        // Latency of a durable write: each put waits for an fsync of its own.
        load("put-1x1", Put, (1, 1), &[baseline(P50, 0.6), baseline(ServerCpu, 0.35)]),
        // Most writes of a cluster at rest: a node renews its Lease.
        effort.row(
            "put-600-bytes",
            Measurement::Load(Put, LoadArguments { value_size: 600, ..effort.load((1, 1)) }),
            &[baseline(WriteBytes, 0.8)],
        ),
        // Group commits: concurrent puts share an fsync.
        load(
            "put-64x4",
            Put,
            (64, 4),
            &[baseline(Throughput, 2.4), CPU_04, baseline(P99, 0.5), baseline(WriteBytes, 0.7)],
        ),
        // More clients make batches larger, until the CPU is the limit.
        load("put-256x16", Put, (256, 16), &[baseline(Throughput, 2.0), baseline(ServerCpu, 0.45)]),
        // kube-apiserver creates and updates objects only in transactions with a condition.
        load("txn-create-64x4", TxnCreate, (64, 4), &[baseline(Throughput, 2.0), baseline(ServerCpu, 0.35)]),
        load("txn-update-64x4", TxnUpdate, (64, 4), &[baseline(Throughput, 2.0), baseline(ServerCpu, 0.35)]),
        // Latency of a linearizable read, which needs no fsync.
        load("get-1x1", Get, (1, 1), &[baseline(P50, 0.7), CPU_04]),
        // Throughput of the smallest request: mostly HTTP/2 and gRPC.
        load("get-64x4", Get, (64, 4), &[baseline(Throughput, 1.6), CPU_04]),
        // The same without the check that the member is up to date.
        informational("get-serializable-64x4", GetSerializable, (64, 4)),
        // kube-apiserver lists objects in pages of 500.
        load(FRESH_PAGE, Page, (1, 1), &[baseline(P50, 0.5), baseline(ServerCpu, 0.25)]),
        // Old revisions that are not compacted yet must not slow down reads of the newest one.
        Row {
            // 600 MB are written before each run.
            repeats: effort.at_most(3, 1),
            ..effort.row(
                "page-60-revisions",
                Measurement::Load(Page, LoadArguments { revisions: 60, ..effort.load((1, 1)) }),
                &[baseline(ServerCpu, 0.12), other_row(ServerCpu, FRESH_PAGE, 1.2)],
            )
        },
        // All objects in one response, as clients without paging read them.
        load("list-1x1", List, (1, 1), &[baseline(ServerCpu, 0.3)]),
        // Without values, and with old values that may only be in the log.
        informational("list-keys-only-1x1", ListKeysOnly, (1, 1)),
        informational("list-historic-1x1", ListHistoric, (1, 1)),
        // The same data in parts, so that neither side has to buffer the whole response.
        load("stream-1x1", RangeStream, (1, 1), &[baseline(ServerCpu, 0.3)]),
        // The memory of a stream must not depend on the size of its range.
        load("stream-16x4", RangeStream, (16, 4), &[absolute(PeakGrowth, 4.0)]),
        // kube-apiserver counts the objects of each kind for its metrics.
        load(SMALL_COUNT, Count, (1, 1), &[baseline(ServerCpu, 0.2)]),
        Row {
            baseline: false,
            repeats: effort.at_most(2, 1),
            ..effort.row(
                "count-1000000-keys",
                // A count does not read values; small ones take less time to write.
                Measurement::Load(
                    Count,
                    LoadArguments { keys: 1_000_000, value_size: 64, ..effort.load((1, 1)) },
                ),
                // log 1,000,000 / log 10,000.
                &[other_row(ServerCpu, SMALL_COUNT, 1.5)],
            )
        },
        // Fan-out: every event is sent to each of 100 watchers.
        load(
            "watch-100",
            Watch,
            (1, 4),
            &[baseline(Throughput, 2.0), baseline(ServerCpu, 0.35), baseline(P99, 0.5)],
        ),
        // Events must overtake two lists of 10 MB on their connection. In a closed loop, most writes would fall
        // into the pauses between the responses.
        effort.row(
            "watch-beside-lists",
            Measurement::Load(
                WatchBesideLists,
                LoadArguments { watchers: 1, rate: Some(20.0), ..effort.load((3, 1)) },
            ),
            &[baseline(P50, 1.0)],
        ),
        // Kubernetes events have leases.
        load("lease-grant-16x4", LeaseGrant, (16, 4), &[CPU_04]),
        load("lease-keepalive-16x4", LeaseKeepalive, (16, 4), &[baseline(ServerCpu, 1.0)]),
        effort.row(
            "lease-revoke-16x4",
            // Without a warm-up, because the number of operations is limited.
            Measurement::Load(
                LeaseRevoke,
                LoadArguments {
                    keys: effort.choose(20_000, 6_000),
                    warmup: Duration::ZERO,
                    ..effort.load((16, 4))
                },
            ),
            &[baseline(Throughput, 5.0)],
        ),
        // Interference: a page needs about 40 times as much CPU as the gets that wait behind it.
        load("mixed-64x8", Mixed, (64, 8), &[baseline(Throughput, 2.5), CPU_04, baseline(P99, 0.4)]),
        informational("kubernetes-64x8", Kubernetes, (64, 8)),
        // What a large store costs without any load.
        Row {
            repeats: effort.at_most(3, 1),
            ..effort.row(
                "store-500000-keys",
                Measurement::Store(effort.choose(500_000, 200_000)),
                &[
                    baseline(Start, 0.3),
                    baseline(StartCpu, 0.5),
                    baseline(Memory, 0.7),
                    baseline(AnonymousSmall, 0.7),
                    baseline(Disk, 0.8),
                ],
            )
        },
        informational("txn-delete-64x4", TxnDelete, (64, 4)),
    ]
}

/// Three members, compared with three of etcd.
pub(super) fn cluster_rows(effort: Effort) -> Vec<Row> {
    let row =
        |name, measurement, required: &[_]| effort.row(name, Measurement::Cluster(measurement), required);
    vec![
        // A majority of the members syncs each put.
        row(
            PUT_LEADER,
            ClusterMeasurement::PutLeader,
            &[baseline(Throughput, 1.5), baseline(ServerCpu, 0.6)],
        ),
        // A follower forwards writes to the leader, which costs a round trip.
        row("put-follower-64x4", ClusterMeasurement::PutFollower, &[other_row(Throughput, PUT_LEADER, 0.8)]),
        // A follower asks the leader for the newest revision before it reads its own data.
        row(
            "get-follower-64x4",
            ClusterMeasurement::GetFollower,
            &[baseline(Throughput, 1.0), baseline(ServerCpu, 0.6)],
        ),
        row("watch-across", ClusterMeasurement::WatchAcross, &[baseline(P99, 1.0)]),
        Row {
            // The time of a single failover is mostly random.
            repeats: effort.repeats(10, 3),
            ..row(
                "leader-killed",
                ClusterMeasurement::Failover,
                &[baseline(Failover, 1.0), absolute(ReadGap, 250.0)],
            )
        },
        // Dqlite keeps the database in memory besides the values that Taffrail caches.
        Row {
            repeats: effort.at_most(3, 1),
            ..row("memory-100000-keys", ClusterMeasurement::Memory, &[baseline(Memory, 2.0)])
        },
        Row {
            repeats: effort.at_most(3, 1),
            ..row("idle", ClusterMeasurement::Idle, &[absolute(Idle, 1.0)])
        },
    ]
}

/// Background work may double the p99 of writes.
const SLOWDOWN: Requirement = absolute(Slowdown, 2.0);

/// Absolute limits of Taffrail, without a baseline.
pub(super) fn limit_rows(effort: Effort) -> Vec<Row> {
    let few_keys = |name, scenario, shape| {
        let load = LoadArguments { keys: 1000, ..effort.load(shape) };
        effort.limit(name, Measurement::Load(scenario, load), &[])
    };
    // Right after the row without authentication, because the speed of a machine drifts.
    let with_auth = |name, scenario, few_keys| {
        let load = LoadArguments { keys: 1000, ..effort.load((64, 4)) };
        effort.limit(name, Measurement::LoadOfUser(scenario, load), &[other_row(ServerCpu, few_keys, 1.1)])
    };
    // CPU per operation may grow with the logarithm: log 1,000,000 / log 1,000.
    let many_keys = |name, scenario, shape, few_keys| {
        let load = LoadArguments { keys: effort.choose(1_000_000, 100_000), ..effort.load(shape) };
        effort.limit(name, Measurement::Load(scenario, load), &[other_row(ServerCpu, few_keys, 2.0)])
    };
    // Writes until the work is done, after this many seconds at most. The rate is a fraction of what the
    // server can do. In an open loop a stall delays all writes that are due in it, so it cannot hide
    // behind waiting clients.
    let background = |seconds| LoadArguments {
        duration: Duration::from_secs(seconds),
        warmup: Duration::from_secs(1),
        rate: Some(1000.0),
        ..effort.load((64, 4))
    };
    vec![
        // A watcher buffers 1 MiB and one response; sockets and HTTP/2 have buffers of their own.
        effort.limit("stalled-watchers", Measurement::StalledWatchers, &[absolute(PeakGrowth, 2.0)]),
        // 50 superseded revisions of each of 10,000 keys.
        effort.limit(
            "compaction-500000",
            Measurement::Load(Compaction, LoadArguments { revisions: 51, ..background(120) }),
            &[SLOWDOWN],
        ),
        effort.limit(
            "snapshot-500000-keys",
            Measurement::Load(Snapshot, LoadArguments { keys: 500_000, ..background(60) }),
            &[SLOWDOWN],
        ),
        effort.limit(
            "lease-expiry-10000",
            Measurement::Load(LeaseExpiry, background(40)),
            &[absolute(LastExpiry, 2000.0), SLOWDOWN],
        ),
        effort.limit(
            "start-1000000-keys",
            Measurement::Start(effort.choose(1_000_000, 300_000)),
            &[absolute(Start, 10_000.0)],
        ),
        effort.limit(
            "idle-watches-10000",
            Measurement::Load(WatchIdle, LoadArguments { watchers: 1000, ..effort.load((10, 20)) }),
            // 100 MB in MiB.
            &[absolute(Growth, 95.4)],
        ),
        few_keys("get-few-keys", Get, (64, 4)),
        with_auth("get-auth", Get, "get-few-keys"),
        many_keys("get-many-keys", Get, (64, 4), "get-few-keys"),
        few_keys("put-few-keys", Put, (64, 4)),
        with_auth("put-auth", Put, "put-few-keys"),
        many_keys("put-many-keys", Put, (64, 4), "put-few-keys"),
        few_keys("page-few-keys", Page, (1, 1)),
        many_keys("page-many-keys", Page, (1, 1), "page-few-keys"),
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn effort(quick: bool) -> Effort {
        Effort { quick, repeats: None, duration: None }
    }

    fn all() -> impl Iterator<Item = Row> {
        [false, true].into_iter().flat_map(|quick| {
            let effort = effort(quick);
            rows(effort).into_iter().chain(cluster_rows(effort)).chain(limit_rows(effort))
        })
    }

    #[test]
    fn rows_have_unique_names_and_a_key_per_client() {
        let names: BTreeSet<_> = all().map(|row| row.name).collect();
        assert_eq!(2 * names.len(), all().count());
        let enough = |row: Row| match &row.measurement {
            Measurement::Load(_, load) => load.keys >= load.clients,
            _ => true,
        };
        assert!(all().all(enough));
    }

    #[test]
    fn a_quick_comparison_has_every_row_with_requirements() {
        assert!(all().all(|row| row.quick || row.required.is_empty()));
    }

    #[test]
    fn a_row_is_compared_with_an_earlier_one() {
        for rows in [rows, cluster_rows, limit_rows].map(|rows| rows(effort(false))) {
            for (number, row) in rows.iter().enumerate() {
                for requirement in &row.required {
                    if let Against::Row(name) = requirement.against {
                        assert!(rows[..number].iter().any(|before| before.name == name), "{name}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_requirement_against_the_baseline_needs_one() {
        let needs =
            |row: &Row| row.required.iter().any(|requirement| requirement.against == Against::Baseline);
        assert!(all().all(|row| row.baseline || !needs(&row)));
    }

    #[test]
    fn requested_repeats_replace_the_default_but_not_the_maximum() {
        let repeats = |effort: Effort, name: &str| {
            rows(effort).iter().find(|row| row.name == name).expect("a row").repeats
        };
        let requested = Effort { repeats: Some(7), duration: Some(Duration::from_secs(9)), ..effort(true) };
        assert_eq!((repeats(requested, "put-1x1"), repeats(effort(true), "put-1x1")), (7, 2));
        assert_eq!((repeats(requested, "store-500000-keys"), repeats(effort(false), "put-1x1")), (1, 5));
        assert_eq!(requested.load((1, 1)).duration, Duration::from_secs(9));
    }
}
