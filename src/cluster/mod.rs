//! This server as a member of a cluster: its Dqlite node, its pipeline, and the port for other members.
//!
//! ```text
//! peer port --- HTTP/2 --> PeerService --> LocalMember (pipeline)
//!          '--- Dqlite --> socket of the node --> Dqlite node <-- DqliteLog <-- pipeline of the leader
//! ```
//!
//! Dqlite's Raft elects the leader and replicates the log. The pipelines exchange requests and committed effects
//! directly, because the Raft log contains pages of the database and not the changes of keys.
//!
//! # Failover
//!
//! 1. Dqlite's followers miss the heartbeats of the leader for `--election-timeout`, and elect a new one
//!    (`dqlite/src/node/`).
//! 2. Each node publishes the new leader: [`Membership::leader`], then [`members::MemberDirectory`].
//! 3. On the new leader, the pipeline acquires the log in a new term, applies the rest of it, and asks a majority
//!    of the voters for promises to reject lower terms (`actors/src/cluster/leadership.rs`). It then logs "became
//!    leader".
//! 4. The other pipelines connect to the new leader and follow its committed batches ([`peers::RemotePeer`]).
//!    Requests that waited for a leader are forwarded; requests in flight to the old one have failed with etcd's
//!    "request timed out" errors.
//! 5. The old leader, if it still runs, can neither append to the log nor confirm reads, and logs "stepped down as
//!    leader".
//!
//! # Files in the data directory
//!
//! | File | Content | If it is lost |
//! | --- | --- | --- |
//! | `info.yaml`, `cluster.yaml` | ID and address of the node, and the members | the directory is unusable |
//! | Dqlite's log and snapshots | the data | the member does not start: it may have voted |
//! | `cluster-id` | see `identity.rs` | the ID is computed or requested again |
//! | `forced-new-cluster` | nothing; see `disaster_recovery.rs` | `--force-new-cluster` applies again |
//! | `forming-cluster` | nothing; see `formation.rs` | the member may serve clients alone |
//! | `moving-log`, `moved-log` | nothing; see `growth.rs` | the server does not start: it has two logs |
//! | `applied-revision` | see `disk_rollback.rs` | lost writes of the cluster are not noticed |
//! | `discovered-members` | the members that discovery has found | the member does not start if its address is from the DNS |
//! | `promised-term` | the highest promise to a leader | a replaced leader could serve an old read |

mod disaster_recovery;
mod discovery;
mod disk_rollback;
mod formation;
mod growth;
mod hash_check;
mod identity;
mod members;
mod membership;
mod monitor;
mod peer_port;
mod peers;
mod reconfiguration;
mod schema_upgrade;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use actors::{ClusterHandles, LocalMember, MemberDescription, Promises};
use anyhow::{Context as _, Result};
use dqlite::dial::Dialer;
use dqlite::membership::{Config as MembershipConfig, Membership, RoleConfig, StartError, StartMode, Status};
use dqlite::node::{NodeOptions, RoleTargets};
use dqlite::store::DataDirectory;
use dqlite::tls::{Tls, TlsConfig, host};
use dqlite::wire::Role;
use journal::{DqliteLog, DqliteOptions, Identity, MemberAttributes, SchemaPolicy};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio_util::sync::CancellationToken;

use crate::config::{ClusterConfig, Config, PeerTls};
use crate::self_signed::create_self_signed;
use crate::version::{ETCD_VERSION, TAFFRAIL};

pub(crate) use disaster_recovery::{create_first_member, recover, rejoin};
pub(crate) use discovery::discover;
pub(crate) use growth::{
    GrowthRequest, Members, become_member, remove_deleted_member, remove_incomplete_member,
};
pub(crate) use membership::{ListedMember, MembershipAdmin, MembershipError};
pub(crate) use peer_port::IdlePeerPort;

use members::MemberDirectory;
use monitor::MemberMonitor;
use peer_port::PeerPort;
use peers::{PROTOCOL, PeerService, PeerTimeouts};
use schema_upgrade::SchemaUpgrader;

/// Dqlite has no setting for the election timeout: it is this multiple of the configured network latency.
/// With the default election timeout of 600 ms, the latency is 40 ms.
const LATENCIES_PER_ELECTION: u32 = 15;
/// Limit for the transfer of the leadership during shutdown. If it is exceeded, the others elect a leader
/// after the election timeout, as after a crash.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The file with the highest promised term in the data directory. It is written before the promise is sent,
/// so a restart cannot break the promise.
const PROMISED_TERM: &str = "promised-term";

/// A running member, without its pipeline.
pub(crate) struct ClusterMember {
    /// The Dqlite node with its background tasks.
    membership: Arc<Membership>,
    /// Knows names and client URLs of the members, and which of them respond.
    monitor: Arc<MemberMonitor>,
    /// Connects to other members.
    dialer: Dialer,
    /// The interface for the Cluster service. It holds references to the node.
    admin: MembershipAdmin,
    /// The error message once the log has a schema that this release does not support.
    unsupported: watch::Receiver<Option<String>>,
    /// Whether the disk of this member was rolled back before its start, see `disk_rollback.rs`.
    disk_rolled_back: bool,
    /// Stops the peer port and the tasks for the member list.
    shutdown: CancellationToken,
    /// The peer port, the schema upgrader and the monitor of the other members.
    tasks: JoinSet<()>,
}

impl ClusterMember {
    /// Starts the Dqlite node, then the pipeline, then the service for other members. The current runtime must be
    /// the one that serves connections. `clock` returns the time of the lease clock, milliseconds.
    ///
    /// # Errors
    /// If the port is in use, a certificate is invalid, the data directory cannot be used, or the member was
    /// removed. Joining has no time limit: the other members may start later.
    pub(crate) async fn start<P>(
        config: &Config,
        cluster: &ClusterConfig,
        clock: impl Fn() -> i64 + Send + Sync + 'static,
        start_pipeline: impl AsyncFnOnce(ClusterHandles, MemberDescription) -> Result<(P, LocalMember)>,
    ) -> Result<(Self, P, LocalMember)> {
        // The port comes first: other members may ask for the cluster ID while this one starts.
        let port = PeerPort::bind(&cluster.listen)?;
        let tls = cluster.tls.as_ref().map(|tls| load_tls(tls, &cluster.address)).transpose()?;
        let dialer = tls.clone().map_or_else(Dialer::plain, Dialer::tls).from_address(cluster.local_address);
        disaster_recovery::force_new_cluster(&config.data_dir, cluster.force_new, &dialer).await?;
        let (directory, has_been_member) = open_directory(config).await?;
        if !has_been_member {
            formation::mark_new_member(&config.data_dir, cluster)?;
        }
        let node = start_node(directory, config, cluster, &dialer);
        let StartedNode { identity, schema, membership, disk_rolled_back } =
            port.reject_until_ready(node, has_been_member, tls.as_ref()).await?;
        let shutdown = CancellationToken::new();
        let stop_after_error = shutdown.clone().drop_guard();
        let election = cluster.election_timeout;
        // The pipeline sees the other members only through this directory, and never talks to the network
        // itself.
        let members = MemberDirectory::start(identity, dialer.clone(), &membership, election, &shutdown);
        let node = Arc::downgrade(&membership);
        let members = Arc::new(members.reporting(Arc::new(move || {
            let raft = node.upgrade().and_then(|node| node.raft());
            raft.map_or(0, |raft| raft.commit_index.min(raft.stored_index))
        })));

        let (leader, status) = (Arc::downgrade(&members), membership.status());
        let log = DqliteLog::new(DqliteOptions {
            cluster_id: identity.cluster_id,
            connector: membership.connector(),
            leader: Arc::new(move || leader.upgrade()?.leader_address()),
            is_spare: Arc::new(move || *status.borrow() == Status::Member(Role::Spare)),
            clock: Arc::new(clock),
            schema: schema.clone(),
            ..DqliteOptions::new(identity.member_id, membership.socket().address())
        });
        let handles = ClusterHandles {
            identity,
            log: Arc::new(log.clone()),
            members: Arc::clone(&members) as _,
            promises: Arc::new(load_promises(&config.data_dir).await?),
            reacquire_log: Arc::default(),
        };
        // The first message ends the server. The channel keeps it until `outdated` is called.
        let (unsupported_sender, unsupported) = watch::channel(None);
        let upgrader = SchemaUpgrader {
            policy: schema,
            directory: Arc::clone(&members),
            reacquire_log: Arc::clone(&handles.reacquire_log),
            unsupported: unsupported_sender,
        };
        let description = MemberDescription {
            identity,
            name: config.name.clone(),
            client_urls: config.advertise_client_urls.clone(),
            server_version: format!("{ETCD_VERSION} ({TAFFRAIL})"),
            protocol: PROTOCOL,
            ..MemberDescription::default()
        };
        let (pipeline, member) = start_pipeline(handles, description).await?;
        stop_after_error.disarm();

        // The service comes last, because peers can use the pipeline as soon as it runs.
        let service =
            PeerService::new(Arc::new(member.clone()), identity, PeerTimeouts::default(), shutdown.clone())
                .hashing(member.store().clone());
        let mut tasks = JoinSet::new();
        let socket = membership.socket().clone();
        let port = port.serve(tls, socket, service, shutdown.clone());
        tasks.spawn_on(port, dqlite::proxy::runtime());
        tasks.spawn(upgrader.run());
        if let Some(interval) = cluster.corrupt_check {
            tasks.spawn(hash_check::periodically(interval, member.store().clone(), Arc::clone(&members)));
        }
        if let Some(interval) = cluster.compact_hash_check {
            tasks.spawn(hash_check::after_compactions(
                interval,
                member.store().clone(),
                Arc::clone(&members),
            ));
        }
        tasks.spawn(disk_rollback::remember_revision(config.data_dir.clone(), member.store().clone()));
        let own = MemberAttributes {
            id: identity.member_id,
            name: config.name.clone(),
            client_urls: config.advertise_client_urls.clone(),
        };
        let monitor = Arc::new(MemberMonitor::new(Arc::clone(&members), log, own));
        let admin = MembershipAdmin::new(Arc::clone(&membership), members, Arc::clone(&monitor), cluster);
        let observing = Arc::clone(&monitor);
        tasks.spawn(async move { observing.run().await });
        let running =
            Self { membership, monitor, dialer, admin, unsupported, disk_rolled_back, shutdown, tasks };
        Ok((running, pipeline, member))
    }

    /// Waits until the cluster has distributed its votes: see `formation.rs`.
    ///
    /// # Errors
    /// If a file in the data directory cannot be used.
    pub(crate) async fn until_voting(&self, config: &Config, cluster: &ClusterConfig) -> Result<()> {
        formation::until_voting(&self.membership, &self.monitor, &self.dialer, &config.data_dir, cluster)
            .await
    }

    /// Lists and changes the members.
    pub(crate) fn admin(&self) -> MembershipAdmin {
        self.admin.clone()
    }

    /// Whether this member has not joined its cluster yet. It has no data then.
    pub(crate) fn is_joining(&self) -> bool {
        matches!(*self.membership.status().borrow(), Status::Joining { .. })
    }

    /// Whether the disk of this member was rolled back before its start. It then joins its cluster again.
    pub(crate) fn disk_rolled_back(&self) -> bool {
        self.disk_rolled_back
    }

    /// Waits until this member is removed from its cluster, and returns the error of its next start.
    pub(crate) async fn removed(&self) -> StartError {
        self.membership.removed().await
    }

    /// Waits until the log has a schema version that this release does not support, and returns the error message.
    pub(crate) async fn outdated(&self) -> String {
        let mut unsupported = self.unsupported.clone();
        let error = unsupported.wait_for(Option::is_some).await;
        match error.ok().and_then(|error| error.clone()) {
            Some(error) => error,
            None => std::future::pending().await,
        }
    }

    /// Transfers the leadership and the vote to other members, which saves them an election. Requests in
    /// flight then fail less often than after an election. A failure is only logged: the server stops anyway.
    pub(crate) async fn hand_over(&self) {
        match self.membership.handover(HANDOVER_TIMEOUT).await {
            Ok(handover) => {
                let id = |member: Option<u64>| member.map(|id| format!("{id:x}"));
                // A follower keeps its vote if there is no other member to take it.
                if let Some(leader) = id(handover.leadership_to) {
                    tracing::info!(leader, "transferred the leadership before shutdown");
                }
                if let Some(voter) = id(handover.role_to) {
                    tracing::info!(voter, "transferred the vote before shutdown");
                }
            }
            Err(error) => tracing::warn!(%error, "cannot transfer leadership and vote before shutdown"),
        }
    }

    /// Stops the node. The pipeline must have stopped before.
    pub(crate) async fn stop(mut self) {
        self.shutdown.cancel();
        self.tasks.shutdown().await;
        // `stop` needs the only reference to the node.
        drop(self.admin);
        match Arc::try_unwrap(self.membership) {
            Ok(membership) => {
                if let Err(error) = membership.stop().await {
                    tracing::warn!(%error, "the Dqlite node did not stop cleanly");
                }
            }
            // A request for the members may still hold a reference. The process exits next, so it does not matter.
            Err(_) => tracing::debug!("the Dqlite node is still in use and ends with the process"),
        }
    }
}

/// Opens the data directory, and returns whether it belongs to a member.
async fn open_directory(config: &Config) -> Result<(DataDirectory, bool)> {
    let data_dir = config.data_dir.clone();
    let open = move || {
        let directory = DataDirectory::open(data_dir)?;
        growth::remove_single_log(directory.path())?;
        let has_been_member = directory.identity()?.is_some();
        Ok((directory, has_been_member))
    };
    spawn_blocking(open).await?
}

/// The running node, with what the pipeline and the peer port need of its start.
struct StartedNode {
    identity: Identity,
    schema: SchemaPolicy,
    membership: Arc<Membership>,
    disk_rolled_back: bool,
}

/// Starts Dqlite. The cluster ID comes first, since a joining member finds out by it whether its release
/// fits.
async fn start_node(
    directory: DataDirectory,
    config: &Config,
    cluster: &ClusterConfig,
    dialer: &Dialer,
) -> Result<StartedNode> {
    let schema = match cluster.next_release {
        false => SchemaPolicy::for_cluster_member(),
        true => SchemaPolicy::for_next_release(),
    };
    let cluster_id = identity::cluster_id(&config.data_dir, cluster, dialer, &schema).await?;
    let disk_rolled_back = disk_rollback::check(&directory, cluster_id, dialer).await?;
    let membership = MembershipConfig {
        node: NodeOptions {
            network_latency: cluster.election_timeout / LATENCIES_PER_ELECTION,
            failure_domain: cluster.failure_domain,
            ..NodeOptions::default()
        },
        roles: Some(RoleConfig {
            targets: cluster.voters.map(|voters| RoleTargets { voters, standbys: cluster.standbys }),
            ..RoleConfig::default()
        }),
        member_check: Some(identity::member_check(cluster_id, dialer)),
        new_id: new_id(cluster),
        ..MembershipConfig::new(cluster.address.clone(), start_mode(cluster), dialer.clone())
    };
    let path = directory.path().to_owned();
    let membership = Membership::start(directory, membership).await.map_err(|error| match error {
        // These errors name the damaged or missing files, but not what to do.
        StartError::Node(_) | StartError::LogMissing { .. } => anyhow::Error::from(error).context(format!(
            "cannot start the Dqlite node (if its log is damaged or missing, let the member fetch all data from the others with \
             taffrail rejoin --data-dir {})",
            path.display()
        )),
        error => error.into(),
    })?;
    let identity = Identity { cluster_id, member_id: membership.server().id };
    Ok(StartedNode { identity, schema, membership: Arc::new(membership), disk_rolled_back })
}

/// The ID of this member in a new cluster. Members that are added later get theirs from the cluster.
fn new_id(cluster: &ClusterConfig) -> Option<u64> {
    let own = cluster.initial.iter().find(|member| member.address == cluster.address);
    own.filter(|_| !cluster.existing).map(|own| own.id)
}

/// The member with the first name bootstraps a new cluster, and the others join it. All members sort the same
/// list, so they agree without talking to each other. It only matters for an empty data directory.
fn start_mode(cluster: &ClusterConfig) -> StartMode {
    let addresses = cluster.initial.iter().map(|member| member.address.clone());
    let others = addresses.filter(|address| *address != cluster.address).collect();
    let is_first = cluster.initial.first().is_some_and(|first| first.address == cluster.address);
    if !cluster.join.is_empty() {
        StartMode::Join { members: cluster.join.clone(), count: None }
    } else if is_first && !cluster.existing {
        StartMode::Bootstrap { others }
    } else {
        // As in etcd, the flag must name all members of an existing cluster.
        let count = cluster.existing.then_some(cluster.initial.len());
        StartMode::Join { members: others, count }
    }
}

/// Reads the certificates for connections in both directions. They are read again when they change.
fn load_tls(tls: &PeerTls, address: &str) -> Result<Tls> {
    if let Some(validity) = tls.self_signed {
        create_self_signed(&tls.certificate, &tls.key, &[host(address).to_owned()], validity)?;
        tracing::warn!("--peer-auto-tls: every machine that reaches the peer port can act as a member");
    }
    let config = TlsConfig {
        client: tls.client.clone(),
        revocation_list: tls.revocation_list.clone(),
        allowed_names: tls.allowed_names.clone(),
        verify_address: tls.verify_address,
        verify_peers: tls.self_signed.is_none(),
        versions: tls.versions.clone(),
        cipher_suites: tls.cipher_suites.clone(),
        ..TlsConfig::new(&tls.certificate, &tls.key, &tls.authority)
    };
    Tls::load(config).context("cannot use the peer certificates")
}

async fn load_promises(data_dir: &Path) -> Result<Promises> {
    let path = data_dir.join(PROMISED_TERM);
    spawn_blocking(move || Promises::load(&path)).await?.context("cannot read the promised term")
}
