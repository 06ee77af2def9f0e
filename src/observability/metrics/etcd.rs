//! Metrics of etcd, with the names and help texts that dashboards and alerts expect.
//!
//! Metrics of parts that Taffrail does not have, such as bbolt, Go's runtime and the gRPC proxy, are missing: an alert on a
//! missing metric stays silent, but one on an invented value would mislead. So are `etcd_disk_wal_write_duration_seconds`,
//! because a write is timed together with its sync, and `etcd_snap_fsync_duration_seconds`, which Dqlite does not report.
//!
//! The alerts of etcd's own collection (`contrib/mixin`) work with them: those for a missing leader, frequent
//! changes of the leader, failed proposals, slow syncs of the disk, a database near its quota, and members that
//! are down or respond slowly. Types are those of etcd as well, even where it declares a total as a gauge.
//!
//! Some values only resemble those of etcd:
//!
//! | Metric | Value here |
//! | --- | --- |
//! | `etcd_server_proposals_*` | write requests |
//! | `etcd_disk_wal_fsync_*`, `etcd_disk_backend_commit_*` | commits of the log, which are one operation |
//! | `etcd_server_apply_duration_seconds` | the time to apply a batch, not a request |
//! | `etcd_disk_backend_defrag_*` | the wait for the purge of compacted rows |
//! | `etcd_server_learner_promote_successes` | promotions that this member was asked for, also as a follower |
//! | `etcd_network_peer_*_bytes_total` | the sum over all peers, without the labels `To` and `From` |
//! | other `etcd_network_*_peer*` | the requests for descriptions, which members send each other every second |

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use actors::{Histogram, HistogramSnapshot, PipelineReport, Store};
use parking_lot::Mutex;

use super::exposition::{Exposition, Label};
use super::grpc::{Method, RpcMetrics};
use crate::version::{CLUSTER_VERSION, ETCD_VERSION};

/// Commits in later histogram buckets count as slow. This one ends at 131 ms; the limit of etcd is 100 ms.
/// There it is the default of `--warning-apply-duration`.
const SLOW_BUCKET: usize = 17;
/// Methods, and their names in `etcd_server_request_duration_seconds`.
const REQUESTS: &[(&str, &str)] = &[
    ("KV/Range", "Range"),
    ("KV/Put", "Put"),
    ("KV/DeleteRange", "DeleteRange"),
    ("KV/Txn", "Txn"),
    ("KV/Compact", "Compaction"),
    ("Lease/LeaseGrant", "LeaseGrant"),
    ("Lease/LeaseRevoke", "LeaseRevoke"),
    ("Maintenance/Alarm", "Alarm"),
];
const NANOS_PER_MILLISECOND: f64 = 1e6;
const NANOS_PER_MICROSECOND: f64 = 1e3;

/// What this member knows about its cluster.
#[derive(Debug, Default)]
pub(crate) struct MemberReport {
    /// Whether this member has no vote.
    pub(crate) is_learner: bool,
    /// Whether the disk of this member had lost acknowledged entries when it started.
    pub(crate) disk_rolled_back: bool,
    /// The other members.
    pub(crate) peers: Vec<PeerReport>,
}

/// The requests of this member to another one.
#[derive(Debug)]
pub(crate) struct PeerReport {
    /// The ID of the other member.
    pub(crate) id: u64,
    /// Whether it responds.
    pub(crate) is_connected: bool,
    /// Requests without a response.
    pub(crate) failures: u64,
    /// The durations of the other requests.
    pub(crate) round_trips: HistogramSnapshot,
}

/// Writes the metrics.
pub(super) fn write(
    page: &mut Exposition,
    store: &Store,
    report: &PipelineReport,
    calls: &RpcMetrics,
    member: &MemberReport,
) {
    write_server(page, store, report, member.is_learner);
    write_peers(page, store.identity().member_id, &member.peers);
    write_requests(page, report, calls);
    write_disk(page, store, report);
    write_maintenance(page, report, calls);
    write_mvcc(page, report);
    write_watches(page, report);
    write_leases(page, report);
}

fn write_server(page: &mut Exposition, store: &Store, report: &PipelineReport, learner: bool) {
    // etcd shows the cluster version without its patch number.
    let minor = CLUSTER_VERSION.rsplit_once('.').map_or(CLUSTER_VERSION, |(minor, _)| minor);
    // Without leading zeros, as etcd and etcdctl print member IDs.
    let id = format!("{:x}", store.identity().member_id);
    let labelled = [
        (
            "etcd_cluster_version",
            "Which version is running. 1 for 'cluster_version' label with current cluster version",
            ("cluster_version", minor),
        ),
        (
            "etcd_server_version",
            "Which version is running. 1 for 'server_version' label with current version.",
            ("server_version", ETCD_VERSION),
        ),
        (
            "etcd_server_id",
            "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
            ("server_id", &id),
        ),
    ];
    for (name, help, label) in labelled {
        page.family(name, "gauge", help);
        page.sample(name, &[label], 1);
    }
    write_leadership(page, store, report, learner);
    write_proposals(page, report);
    page.gauge("etcd_debugging_auth_revision", "The current revision of auth store.", store.auth().revision);
    // As in etcd, the value is negative without a quota. With 0, alerts on the used share would always fire.
    let quota = report.quota_bytes.map_or(-1, u64::cast_signed);
    page.gauge("etcd_server_quota_backend_bytes", "Current backend storage quota size in bytes.", quota);
}

/// A single server counts one leader change, its own election, as etcd does.
fn write_leadership(page: &mut Exposition, store: &Store, report: &PipelineReport, learner: bool) {
    let leader = store.leader_id();
    page.gauge(
        "etcd_server_has_leader",
        "Whether or not a leader exists. 1 is existence, 0 is not.",
        u64::from(leader.is_some()),
    );
    page.gauge(
        "etcd_server_is_leader",
        "Whether or not this member is a leader. 1 if is, 0 otherwise.",
        u64::from(leader == Some(store.identity().member_id)),
    );
    page.gauge(
        "etcd_server_is_learner",
        "Whether or not this member is a learner. 1 if is, 0 otherwise.",
        u64::from(learner),
    );
    page.counter(
        "etcd_server_leader_changes_seen_total",
        "The number of leader changes seen.",
        report.cluster.as_ref().map_or(1, |cluster| cluster.leadership.leader_changes),
    );
    page.gauge(
        "etcd_server_snapshot_apply_in_progress_total",
        "1 if the server is applying the incoming snapshot. 0 if none.",
        u64::from(report.cluster.as_ref().is_some_and(|cluster| cluster.leadership.loads_snapshot)),
    );
}

/// As in etcd, the known peers include this member, and labels have the IDs in hexadecimal format.
fn write_peers(page: &mut Exposition, own_id: u64, peers: &[PeerReport]) {
    let hex = |id: u64| format!("{id:x}");
    let local = hex(own_id);
    let name = "etcd_network_known_peers";
    page.family(name, "gauge", "The current number of known peers.");
    for id in peers.iter().map(|peer| peer.id).chain([own_id]) {
        page.sample(name, &[("Local", &local), ("Remote", &hex(id))], 1);
    }
    if peers.is_empty() {
        return;
    }
    #[cfg(feature = "dqlite")]
    {
        let help = "The total number of bytes sent to peers.";
        page.counter("etcd_network_peer_sent_bytes_total", help, dqlite::traffic::sent_bytes());
        let help = "The total number of bytes received from peers.";
        page.counter("etcd_network_peer_received_bytes_total", help, dqlite::traffic::received_bytes());
    }
    let name = "etcd_network_active_peers";
    page.family(name, "gauge", "The current number of active peer connections.");
    for peer in peers {
        let labels = [("Local", local.as_str()), ("Remote", &hex(peer.id))];
        page.sample(name, &labels, u8::from(peer.is_connected));
    }
    let name = "etcd_network_peer_sent_failures_total";
    page.family(name, "counter", "The total number of send failures from peers.");
    for peer in peers {
        page.sample(name, &[("To", &hex(peer.id))], peer.failures);
    }
    let name = "etcd_network_peer_round_trip_time_seconds";
    page.family(name, "histogram", "Round-Trip-Time histogram between peers");
    for peer in peers {
        page.durations(name, &[("To", &hex(peer.id))], &peer.round_trips);
    }
}

/// The figures of Raft proposals, from which dashboards compute the rate of writes.
fn write_proposals(page: &mut Exposition, report: &PipelineReport) {
    // Taffrail has no Raft proposals of its own. A finished request counts as committed and applied.
    let done = report.request_limit.admitted.saturating_sub(report.request_limit.in_flight);
    page.gauge(
        "etcd_server_proposals_committed_total",
        "The total number of consensus proposals committed.",
        done,
    );
    page.gauge(
        "etcd_server_proposals_applied_total",
        "The total number of consensus proposals applied.",
        done,
    );
    page.gauge(
        "etcd_server_proposals_pending",
        "The current number of pending proposals to commit.",
        report.request_limit.in_flight,
    );
    page.counter(
        "etcd_server_proposals_failed_total",
        "The total number of failed proposals seen.",
        report.batches.failures,
    );
}

/// Some counters are always 0, because Taffrail has no such failures. Alerts expect them to exist.
fn write_requests(page: &mut Exposition, report: &PipelineReport, calls: &RpcMetrics) {
    let slow: u64 = report.batches.commit.buckets.iter().skip(SLOW_BUCKET + 1).sum();
    for (name, help, count) in [
        (
            "etcd_server_slow_apply_total",
            "The total number of slow apply requests (likely overloaded from slow disk).",
            slow,
        ),
        (
            "etcd_server_slow_read_indexes_total",
            "The total number of pending read indexes not in sync with leader's or timed out read index requests.",
            0,
        ),
        ("etcd_server_read_indexes_failed_total", "The total number of failed read indexes seen.", 0),
        (
            "etcd_server_heartbeat_send_failures_total",
            "The total number of leader heartbeat send failures (likely overloaded from slow disk).",
            0,
        ),
    ] {
        page.counter(name, help, count);
    }
    write_request_durations(page, calls);
    if let Some(applier) = report.mailboxes.iter().find(|mailbox| mailbox.actor == "applier") {
        let name = "etcd_server_apply_duration_seconds";
        page.family(name, "histogram", "The latency distributions of apply; here of whole batches.");
        page.durations(name, &[("op", "Batch"), ("success", "true"), ("version", "v3")], &applier.handle);
    }
}

/// Durations of whole calls, including the wait for the commit.
fn write_request_durations(page: &mut Exposition, calls: &RpcMetrics) {
    let name = "etcd_server_request_duration_seconds";
    page.family(name, "histogram", "Response latency distribution in seconds for each type.");
    for (method, kind) in REQUESTS {
        write_durations(page, name, calls.method(method), &[("type", kind)]);
    }
    let name = "etcd_server_range_duration_seconds";
    page.family(name, "histogram", "The latency distributions of txn.Range");
    write_durations(page, name, calls.method("KV/Range"), &[]);
}

/// Writes the histograms of successful and of failed calls. Those without calls are omitted, as in etcd.
fn write_durations(page: &mut Exposition, name: &str, method: Option<&Method>, labels: &[Label<'_>]) {
    let Some(method) = method else { return };
    for (success, handling) in ["true", "false"].iter().zip(&method.handling) {
        let snapshot = handling.snapshot();
        if snapshot.count > 0 {
            let labels: Vec<Label<'_>> = [("success", *success)].iter().chain(labels).copied().collect();
            page.durations(name, &labels, &snapshot);
        }
    }
}

/// The durations of snapshots, hashes and defragmentation are those of their gRPC calls.
fn write_maintenance(page: &mut Exposition, report: &PipelineReport, calls: &RpcMetrics) {
    for (method, name, help) in [
        (
            "Maintenance/Snapshot",
            "etcd_disk_backend_snapshot_duration_seconds",
            "The latency distribution of backend snapshots.",
        ),
        (
            "Maintenance/Defragment",
            "etcd_disk_backend_defrag_duration_seconds",
            "The latency distribution of backend defragmentation.",
        ),
        (
            "Maintenance/Hash",
            "etcd_mvcc_hash_duration_seconds",
            "The latency distribution of storage hash operation.",
        ),
        (
            "Maintenance/HashKV",
            "etcd_mvcc_hash_rev_duration_seconds",
            "The latency distribution of storage hash by revision operation.",
        ),
    ] {
        if let Some(method) = calls.method(method) {
            page.family(name, "histogram", help);
            page.durations(name, &[], &method.all_handling());
        }
    }
    if let Some(promotions) = calls.method("Cluster/MemberPromote") {
        let help = "The total number of successful learner promotions while this member is leader.";
        page.counter("etcd_server_learner_promote_successes", help, promotions.succeeded());
    }
    // Calls in progress that wait for the purge.
    let defragmenting = calls.method("Maintenance/Defragment").is_some_and(|method| method.pending() > 0);
    let help = "Whether or not defrag is active on the member. 1 means active, 0 means not.";
    page.gauge("etcd_disk_defrag_inflight", help, u8::from(defragmenting));
    let compactor = &report.compactor;
    page.counter(
        "etcd_debugging_mvcc_db_compaction_keys_total",
        "Total number of db keys compacted.",
        compactor.purged,
    );
    page.gauge(
        "etcd_debugging_mvcc_db_compaction_last",
        "The unix time of the last db compaction. Resets to 0 on start.",
        compactor.last_unix_seconds,
    );
    for (name, help, snapshot) in [
        (
            "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
            "Bucketed histogram of index compaction pause duration.",
            &compactor.locks,
        ),
        (
            "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
            "Bucketed histogram of db compaction pause duration.",
            &compactor.locks,
        ),
        (
            "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "Bucketed histogram of db compaction total duration.",
            &compactor.passes,
        ),
    ] {
        page.family(name, "histogram", help);
        page.scaled(name, &[], snapshot, NANOS_PER_MILLISECOND);
    }
}

/// Alerts for slow disks use these histograms.
fn write_disk(page: &mut Exposition, store: &Store, report: &PipelineReport) {
    // A commit of the log is one fsync, so both histograms are the same.
    for (name, help) in [
        ("etcd_disk_wal_fsync_duration_seconds", "The latency distributions of fsync called by WAL."),
        (
            "etcd_disk_backend_commit_duration_seconds",
            "The latency distributions of commit called by backend.",
        ),
    ] {
        page.family(name, "histogram", help);
        page.durations(name, &[], &report.batches.commit);
    }
    write_files(page, store);
    if let Ok(size) = store.measure() {
        let (total, in_use) = ("etcd_mvcc_db_total_size_in_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes");
        page.gauge(
            total,
            "Total size of the underlying database physically allocated in bytes.",
            size.allocated,
        );
        page.gauge(in_use, "Total size of the underlying database logically in use in bytes.", size.in_use);
    }
}

/// The histograms of `.snap.db` files are empty: members receive snapshots in another way.
fn write_files(page: &mut Exposition, store: &Store) {
    let activity = store.io_stats();
    page.gauge("etcd_disk_wal_write_bytes_total", "Total number of bytes written in WAL.", activity.written);
    page.gauge(
        "etcd_mvcc_db_open_read_transactions",
        "The number of currently open read transactions",
        activity.open_reads,
    );
    for (name, help) in [
        ("etcd_snap_db_fsync_duration_seconds", "The latency distributions of fsyncing .snap.db file"),
        ("etcd_snap_db_save_total_duration_seconds", "The total latency distributions of v3 snapshot save"),
    ] {
        page.family(name, "histogram", help);
        page.durations(name, &[], &Histogram::default().snapshot());
    }
}

/// Counters of operations. On a follower they include those of the leader, as every member of etcd applies
/// all requests.
fn write_mvcc(page: &mut Exposition, report: &PipelineReport) {
    let applier = &report.applier;
    page.counter("etcd_mvcc_put_total", "Total number of puts seen by this member.", applier.puts);
    page.counter("etcd_mvcc_delete_total", "Total number of deletes seen by this member.", applier.deletes);
    page.counter("etcd_mvcc_range_total", "Total number of ranges seen by this member.", applier.ranges);
    page.counter("etcd_mvcc_txn_total", "Total number of txns seen by this member.", applier.transactions);
    page.gauge(
        "etcd_debugging_mvcc_total_put_size_in_bytes",
        "The total size of put kv pairs seen by this member.",
        applier.put_bytes,
    );
    page.gauge("etcd_debugging_mvcc_keys_total", "Total number of keys.", applier.keys);
    page.gauge("etcd_debugging_mvcc_current_revision", "The current revision of store.", report.revision);
    page.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The revision of the last compaction in store.",
        report.compact_revision,
    );
}

/// A slow watcher is one that has not received all events yet.
fn write_watches(page: &mut Exposition, report: &PipelineReport) {
    let hub = &report.hub;
    page.gauge("etcd_debugging_mvcc_watch_stream_total", "Total number of watch streams.", hub.streams);
    page.gauge("etcd_debugging_mvcc_watcher_total", "Total number of watchers.", hub.watchers);
    page.gauge(
        "etcd_debugging_mvcc_slow_watcher_total",
        "Total number of unsynced slow watchers.",
        hub.slow_watchers,
    );
    page.counter(
        "etcd_debugging_mvcc_events_total",
        "Total number of events sent by this member.",
        hub.events_sent,
    );
    page.gauge(
        "etcd_debugging_mvcc_pending_events_total",
        "Total number of pending events to be sent.",
        hub.pending_events,
    );
}

fn write_leases(page: &mut Exposition, report: &PipelineReport) {
    let leases = &report.leases;
    page.counter("etcd_debugging_lease_granted_total", "The total number of granted leases.", leases.granted);
    let name = "etcd_debugging_lease_ttl_total";
    page.family(name, "histogram", "Bucketed histogram of lease TTLs.");
    page.scaled(name, &[], &leases.ttls, NANOS_PER_MICROSECOND);
    page.counter(
        "etcd_debugging_lease_renewed_total",
        "The number of renewed leases seen by the leader.",
        leases.renewed,
    );
    page.counter("etcd_debugging_lease_revoked_total", "The total number of revoked leases.", leases.revoked);
    page.counter(
        "etcd_debugging_server_lease_expired_total",
        "The total number of expired leases.",
        leases.expired,
    );
}

/// Counters of health checks.
#[derive(Default)]
pub(crate) struct HealthMetrics {
    /// Successful responses of `/health`.
    success: AtomicU64,
    /// Failed responses of `/health`.
    failures: AtomicU64,
    /// The results by page and name of the check, sorted for a stable page.
    checks: Mutex<BTreeMap<(&'static str, &'static str), Check>>,
}

/// The results of one check.
#[derive(Clone, Copy, Default)]
struct Check {
    /// The last result.
    healthy: bool,
    succeeded: u64,
    failed: u64,
}

impl HealthMetrics {
    /// Counts a response of `/health`.
    pub(crate) fn count_health(&self, healthy: bool) {
        let counter = if healthy { &self.success } else { &self.failures };
        counter.fetch_add(1, Relaxed);
    }

    /// Counts a check of `/livez` or `/readyz`, which is the `kind`.
    pub(crate) fn count_check(&self, kind: &'static str, name: &'static str, healthy: bool) {
        let mut checks = self.checks.lock();
        let check = checks.entry((kind, name)).or_default();
        check.healthy = healthy;
        *(if healthy { &mut check.succeeded } else { &mut check.failed }) += 1;
    }

    pub(super) fn write(&self, page: &mut Exposition) {
        let (success, failures) = (self.success.load(Relaxed), self.failures.load(Relaxed));
        page.counter("etcd_server_health_success", "The total number of successful health checks", success);
        page.counter("etcd_server_health_failures", "The total number of failed health checks", failures);
        let checks = self.checks.lock().clone();
        if checks.is_empty() {
            return;
        }
        page.family("etcd_server_healthcheck", "gauge", "The result of each kind of healthcheck.");
        for ((kind, name), check) in &checks {
            page.sample(
                "etcd_server_healthcheck",
                &[("name", name), ("type", kind)],
                u8::from(check.healthy),
            );
        }
        let total = "etcd_server_healthchecks_total";
        page.family(total, "counter", "The total number of each kind of healthcheck.");
        for ((kind, name), check) in &checks {
            for (status, count) in [("success", check.succeeded), ("error", check.failed)] {
                page.sample(total, &[("name", name), ("status", status), ("type", kind)], count);
            }
        }
    }
}
