//! The names of the scenarios, and the loads that they support.

use anyhow::Result;
use clap::ValueEnum;

use crate::arguments::LoadArguments;

/// The names of the scenarios.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ScenarioName {
    /// Overwrite random keys with unconditional puts.
    Put,
    /// Read one random key, linearizable.
    Get,
    /// Read one random key, serializable.
    GetSerializable,
    /// Read all keys in pages of --page keys, all pages at the revision of the first one.
    Page,
    /// Read all keys in one response.
    List,
    /// List all keys without their values.
    ListKeysOnly,
    /// List all keys at an old revision, before each was written once more.
    ListHistoric,
    /// Read all keys with RangeStream (etcd 3.7 or later).
    RangeStream,
    /// Count all keys.
    Count,
    /// Create keys in transactions as kube-apiserver does.
    TxnCreate,
    /// Update keys in transactions as kube-apiserver does.
    TxnUpdate,
    /// Delete keys in transactions as kube-apiserver does; ends when all --keys are deleted.
    TxnDelete,
    /// Each client writes its next key when all of its --watchers have received the event of the
    /// previous one.
    Watch,
    /// The same for one client, while the others list all keys. Only events count. With
    /// --connections 1, they share the connection with the lists.
    WatchBesideLists,
    /// Each client opens --watchers watches without events and requests progress notifications in
    /// turn.
    WatchIdle,
    /// Grant leases.
    LeaseGrant,
    /// Keep leases alive, with one lease and one stream per client.
    LeaseKeepalive,
    /// Revoke leases without keys; ends when all --keys leases are revoked.
    LeaseRevoke,
    /// Clients write while --keys leases expire together and one client watches their keys. Ends
    /// when all of them are deleted.
    LeaseExpiry,
    /// Clients write while one compacts all superseded --revisions, after a third of the duration
    /// or 5 s. Ends when the compaction is physically complete.
    Compaction,
    /// Clients write while one reads a snapshot, after the same time. Ends with the snapshot.
    Snapshot,
    /// A Kubernetes cluster of --nodes nodes: lease renewals, pods, events, lists, counts, watches
    /// and compactions.
    Kubernetes,
    /// 30 % updates, 50 % gets, 10 % pages, 10 % creations and deletions, with 10 watchers.
    Mixed,
}

impl ScenarioName {
    /// The name on the command line.
    pub(crate) fn label(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// Checks what clap cannot check.
pub(super) fn validate(name: ScenarioName, load: &LoadArguments) -> Result<()> {
    use ScenarioName::{
        Compaction, Kubernetes, LeaseExpiry, ListHistoric, Mixed, Snapshot, TxnDelete, TxnUpdate,
    };
    anyhow::ensure!(
        load.clients > 0 && load.connections > 0 && load.threads > 0,
        "--clients, --connections and --threads must be at least 1"
    );
    anyhow::ensure!(load.keys >= load.clients, "--keys must not be less than --clients");
    anyhow::ensure!(load.page > 0, "--page must be at least 1");
    anyhow::ensure!(load.rate.is_none_or(|rate| rate > 0.0), "--rate must be above 0");
    anyhow::ensure!(
        load.clients > 1 || !matches!(name, Compaction | LeaseExpiry | Snapshot),
        "one client does the background work and others write: use --clients 2 or more"
    );
    anyhow::ensure!(
        load.nodes >= load.clients || name != Kubernetes,
        "--nodes must not be less than --clients"
    );
    // Their transactions have the newest revision of a key as their condition.
    let needs_revisions =
        matches!(name, ListHistoric | TxnUpdate | TxnDelete | Compaction | Kubernetes | Mixed);
    anyhow::ensure!(
        !load.filled || !needs_revisions,
        "this scenario needs the revisions of its keys and does not support --filled"
    );
    Ok(())
}
