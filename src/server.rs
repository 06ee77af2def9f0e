//! The running server: opens the data directory, starts the pipeline and the listeners, and stops them in reverse order.
//!
//! The order of the start follows from the dependencies. The pipeline replays the log to build the state in
//! memory, so a listener that accepted clients earlier could only return errors. The lease clock comes before
//! the pipeline, because the deadlines of the leases in the log refer to it.
//!
//! The order of the stop is chosen for the clients and for the other members:
//!
//! 1. The listeners stop accepting connections. Pending requests finish, and streams end with etcd's "server
//!    stopped".
//! 2. A cluster member hands the leadership to another one.
//! 3. The pipeline commits its last batches.
//! 4. The Dqlite node stops, after it has stored these batches.
//!
//! A kill in any of these steps loses no acknowledged write: the reply to a write leaves only after its
//! commit.

#[cfg(feature = "dqlite")]
use std::time::Duration;
use std::time::Instant;

use actors::{LeaderTimeouts, LeaseClock, Pipeline, PipelineConfig, Store, Threads};
use anyhow::{Context, Result};
use files::make_directory;
use futures_util::FutureExt as _;
use journal::{SqliteJournal, SqliteOptions};
use sd_notify::NotifyState;
#[cfg(feature = "dqlite")]
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::api::{
    Authenticator, Context as ApiContext, Handlers, MemberInfo, RequestLimits, warn_of_lockouts,
};
#[cfg(feature = "dqlite")]
use crate::cluster::{
    ClusterMember, GrowthRequest, IdlePeerPort, Members, become_member, discover, remove_deleted_member,
    remove_incomplete_member,
};
use crate::config::{Backend, ClusterConfig, Config};
use crate::process::Signals;
use crate::response_memory::ResponseMemory;
use crate::restored_snapshot::import_restored;
use crate::transport::{Listeners, RunningListeners};

/// The file in the data directory with the last time of the lease clock. With it, a restart or a change of
/// the wall clock cannot end a lease early.
const LEASE_CLOCK: &str = "lease-clock";
/// Time for a starting member to find a leader before it serves clients. An election takes one or two
/// election timeouts, so the limit only matters if a majority of the members is not running.
#[cfg(feature = "dqlite")]
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between two attempts to find a leader.
#[cfg(feature = "dqlite")]
const CATCH_UP_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A server that has loaded its data.
pub(crate) struct Server {
    /// Stops the actors. Everything else uses them through `store`.
    pipeline: Pipeline,
    /// Reads and writes for the request handlers. Clones are cheap.
    store: Store,
    /// The Dqlite node and the peer port; none for a server on SQLite, until a client adds another member.
    #[cfg(feature = "dqlite")]
    member: Option<ClusterMember>,
    /// The peer port until then.
    #[cfg(feature = "dqlite")]
    idle_port: Option<IdlePeerPort>,
}

impl Server {
    /// Opens the data directory, loads the data and starts the pipeline.
    ///
    /// It returns once the state in memory is complete.
    ///
    /// # Errors
    /// If another process uses the data directory, or if the log is damaged or has a newer schema. A cluster
    /// member also fails if it was removed from its cluster, or if it would create a second one.
    pub(crate) async fn open(config: &mut Config, threads: Threads) -> Result<Self> {
        let started = Instant::now();
        if !config.sync {
            files::disable_sync();
            #[cfg(feature = "dqlite")]
            dqlite::node::disable_sync();
        }
        // The lease clock is the first to read a file there.
        make_directory(&config.data_dir)
            .with_context(|| format!("cannot create the data directory {}", config.data_dir.display()))?;
        #[cfg(feature = "dqlite")]
        if let Backend::Undiscovered(member) = &config.backend {
            config.backend = discover(member).await?;
        }
        let pipeline = pipeline_config(config, threads);
        let server = match &config.backend {
            Backend::Sqlite(_) => Self::open_single(config, pipeline).await?,
            Backend::Dqlite(cluster) => Self::open_member(config, cluster, pipeline).await?,
            // With Dqlite, its members are known by now.
            Backend::Undiscovered(_) => anyhow::bail!("this build of Taffrail does not support clusters"),
        };
        let (store, duration) = (&server.store, started.elapsed());
        tracing::info!(
            data_dir = %config.data_dir.display(),
            revision = store.revision().0,
            keys = store.report().applier.keys,
            member_id = format!("{:x}", store.identity().member_id),
            duration_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
            "loaded the data"
        );
        Ok(server)
    }

    async fn open_single(config: &Config, pipeline: PipelineConfig) -> Result<Self> {
        let data_dir = config.data_dir.clone();
        let options = SqliteOptions { identity: Some(config.new_identity), ..SqliteOptions::default() };
        // Replaying a log of millions of rows takes seconds. On a thread of its own it does not delay the
        // reaction to signals.
        let opened = spawn_blocking(move || -> Result<_> {
            import_restored(&data_dir)?;
            let (journal, reader) = SqliteJournal::open(&data_dir, options)?;
            #[cfg(feature = "dqlite")]
            remove_incomplete_member(&data_dir)?;
            Ok(Pipeline::start(journal, reader, pipeline)?)
        });
        let (pipeline, store) = opened.await.context("loading the data was interrupted")??;
        Ok(Self {
            pipeline,
            store,
            #[cfg(feature = "dqlite")]
            member: None,
            #[cfg(feature = "dqlite")]
            idle_port: open_idle_port(config),
        })
    }

    #[cfg(feature = "dqlite")]
    async fn open_member(config: &Config, cluster: &ClusterConfig, pipeline: PipelineConfig) -> Result<Self> {
        let clock = pipeline.clock.clone();
        let started = ClusterMember::start(
            config,
            cluster,
            move || clock.now_ms(),
            async move |handles, description| {
                let start = move || Pipeline::start_member(handles, description, pipeline);
                Ok(spawn_blocking(start).await.context("the pipeline did not start")??)
            },
        )
        .await;
        let (running, pipeline, member) = started?;
        // A removed member may never find a leader again. `serve` then returns the error without accepting
        // clients.
        let ready = async {
            catch_up(member.store(), &running).await;
            running.until_voting(config, cluster).await
        };
        tokio::select! {
            ready = ready => ready?,
            _ = running.removed() => {}
        }
        Ok(Self { pipeline, store: member.store().clone(), member: Some(running), idle_port: None })
    }

    #[cfg(not(feature = "dqlite"))]
    async fn open_member(_: &Config, _: &ClusterConfig, _: PipelineConfig) -> Result<Self> {
        anyhow::bail!(crate::commands::WITHOUT_DQLITE)
    }

    /// Serves clients until a signal or an error, then stops everything in order. An error while serving
    /// takes the same way as a signal, because the other members profit from an orderly stop in any case.
    pub(crate) async fn run(mut self, config: Config, mut signals: Signals) -> Result<()> {
        let result = self.serve(&config, &mut signals).await;
        // While the pipeline still works, so that the cluster gets a new leader without an election timeout.
        #[cfg(feature = "dqlite")]
        if let Some(member) = &self.member {
            member.hand_over().await;
        }
        // Stopping joins threads, which must not block the thread that runs them.
        let pipeline = self.pipeline;
        spawn_blocking(move || pipeline.stop()).await.context("the pipeline did not stop")?;
        // The pipeline writes its last batches to the Dqlite node, so the node stops after it.
        #[cfg(feature = "dqlite")]
        if let Some(member) = self.member {
            member.stop().await;
            if remove_deleted_member(&config.data_dir)? {
                let _rarely_written = std::fs::remove_file(config.data_dir.join(LEASE_CLOCK));
                tracing::warn!("the data directory was emptied while this member ran; it stays empty");
            }
        }
        tracing::info!("stopped");
        result
    }

    /// Serves clients until a signal or an error, and then until their pending requests are finished.
    async fn serve(&mut self, config: &Config, signals: &mut Signals) -> Result<()> {
        // Clients of a removed member would read data that no longer change. etcd exits in this state as
        // well.
        if let Some(removed) = self.removed().now_or_never() {
            return Err(removed);
        }
        let stopping = CancellationToken::new();
        let (context, growth) = self.api_context(config, &stopping)?;
        warn_of_lockouts(&self.store, &config.auth);
        let listeners = start_listeners(config, context, &stopping)?;
        let interrupted = CancellationToken::new();
        let result = {
            let mut serving = std::pin::pin!(self.until_failure(config, growth, &interrupted));
            tokio::select! {
                signal = signals.next() => {
                    tracing::info!(signal, "stopping");
                    interrupted.cancel();
                    serving.await
                }
                result = &mut serving => result,
            }
        };
        // This token reaches the listeners, every connection, and every streaming call by way of
        // `ApiContext`.
        stopping.cancel();
        let drain = async {
            let _no_systemd = sd_notify::notify(&[NotifyState::Stopping]);
            if !listeners.drain(config.drain_timeout).await {
                tracing::warn!("closing connections whose requests did not finish within --drain-timeout");
            }
        };
        // A second signal skips the wait, as an operator expects from a second Ctrl+C. The pipeline still
        // stops in order.
        tokio::select! {
            () = drain => {}
            signal = signals.next() => tracing::warn!(signal, "stopping without waiting for pending requests"),
        }
        result
    }

    /// Waits for an error, or until `interrupted`. Meanwhile, a server that is alone becomes a member of a cluster when a client
    /// asks for that.
    #[cfg_attr(
        not(feature = "dqlite"),
        expect(unused_mut, unused_variables, reason = "the server stays alone")
    )]
    async fn until_failure(
        &mut self,
        config: &Config,
        mut growth: Growth,
        interrupted: &CancellationToken,
    ) -> Result<()> {
        #[cfg(feature = "dqlite")]
        while self.member.is_none() {
            let Some(Some(request)) = interrupted.run_until_cancelled(growth.requests.recv()).await else {
                return Ok(());
            };
            let grown = self.grow(config, interrupted).await;
            self.member.iter().for_each(|member| growth.members.set(member));
            let _client_gone = request.send(grown.map_err(|error| format!("{error:#}")));
        }
        // Ends requests that have arrived meanwhile. They find the members now.
        #[cfg(feature = "dqlite")]
        drop(growth);
        tokio::select! {
            () = interrupted.cancelled() => Ok(()),
            removed = self.removed() => Err(removed),
            message = self.outdated() => Err(anyhow::anyhow!(message)),
        }
    }

    #[cfg(feature = "dqlite")]
    async fn grow(&mut self, config: &Config, interrupted: &CancellationToken) -> Result<()> {
        let cluster = match &config.backend {
            Backend::Sqlite(Ok(cluster)) => cluster,
            Backend::Sqlite(Err(reason)) => anyhow::bail!("{reason}"),
            Backend::Dqlite(_) | Backend::Undiscovered(_) => return Ok(()),
        };
        if let Some(port) = self.idle_port.take() {
            port.close().await;
        }
        let pipeline = (&mut self.pipeline, &self.store);
        let grown = become_member(config, cluster, pipeline, interrupted).await;
        let logged = grown.inspect_err(|error| {
            self.idle_port = open_idle_port(config);
            tracing::error!(
                error = format!("{error:#}"),
                "cannot move the log to Dqlite; this server continues without a cluster"
            );
        });
        self.member = Some(logged?);
        Ok(())
    }

    /// Waits until this member has been removed from its cluster, and returns the error to exit with, as etcd does.
    async fn removed(&self) -> anyhow::Error {
        #[cfg(feature = "dqlite")]
        if let Some(member) = &self.member {
            return member.removed().await.into();
        }
        std::future::pending().await
    }

    /// Waits until the cluster uses a schema version that this release does not support, and returns the error to exit
    /// with.
    ///
    /// A member that continued without knowing the schema could become leader and write rows that the others
    /// misread.
    async fn outdated(&self) -> String {
        #[cfg(feature = "dqlite")]
        if let Some(member) = &self.member {
            return member.outdated().await;
        }
        std::future::pending().await
    }

    fn api_context(&self, config: &Config, stopping: &CancellationToken) -> Result<(ApiContext, Growth)> {
        #[cfg(feature = "dqlite")]
        let (members, requests) = Members::new(self.member.as_ref());
        let context = ApiContext {
            store: self.store.clone(),
            member: MemberInfo {
                name: config.name.clone(),
                peer_urls: config.peer_urls.clone(),
                client_urls: config.advertise_client_urls.clone(),
            },
            data_dir: config.data_dir.clone(),
            limits: RequestLimits {
                max_request_bytes: config.limits.max_request_bytes,
                max_txn_ops: config.limits.max_txn_ops,
                quota_bytes: config.limits.quota_bytes,
            },
            authenticator: Authenticator::new(&config.auth)?,
            responses: ResponseMemory::new(config.limits.quota_bytes),
            shutdown: stopping.clone(),
            #[cfg(feature = "dqlite")]
            disk_rolled_back: self.member.as_ref().is_some_and(ClusterMember::disk_rolled_back),
            #[cfg(not(feature = "dqlite"))]
            disk_rolled_back: false,
            #[cfg(feature = "dqlite")]
            members: members.clone(),
        };
        let growth = Growth {
            #[cfg(feature = "dqlite")]
            members,
            #[cfg(feature = "dqlite")]
            requests,
        };
        Ok((context, growth))
    }
}

/// The requests of clients for which a single server must become a member of a cluster.
struct Growth {
    #[cfg(feature = "dqlite")]
    members: Members,
    #[cfg(feature = "dqlite")]
    requests: mpsc::Receiver<GrowthRequest>,
}

fn start_listeners(
    config: &Config,
    context: ApiContext,
    stopping: &CancellationToken,
) -> Result<RunningListeners> {
    // All addresses are bound before the first one serves. A port that is in use fails the start, instead
    // of leaving a server that responds on some of its URLs.
    let listeners = Listeners::bind(config, stopping.clone())?;
    let handlers = Handlers::new(context, config)?;
    let running = listeners.serve(|traffic, secure| handlers.mux(traffic, secure));
    // Programs that start an etcd wait for this message, or for systemd's.
    tracing::info!("ready to serve client requests");
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        tracing::warn!(%error, "cannot notify systemd that the server is ready");
    }
    Ok(running)
}

/// Opens the peer port of a server that is alone.
#[cfg(feature = "dqlite")]
fn open_idle_port(config: &Config) -> Option<IdlePeerPort> {
    let Backend::Sqlite(Ok(cluster)) = &config.backend else { return None };
    let opened = IdlePeerPort::open(cluster);
    opened.inspect_err(|error| tracing::warn!("the peer port stays closed: {error:#}")).ok()
}

/// Waits until a member that was away has the data of the leader, so that clients never see older data than before.
///
/// Without a leader it gives up after a while, for example when all members start at once on slow machines. Clients can
/// then read the member's own data.
///
/// Clients reconnect to any member, and rely on revisions that never decrease.
#[cfg(feature = "dqlite")]
async fn catch_up(store: &Store, member: &ClusterMember) {
    let started = Instant::now();
    while let Err(error) = store.linearize().await {
        // A member that has not joined yet would serve an empty store.
        if started.elapsed() > CATCH_UP_TIMEOUT && !member.is_joining() {
            tracing::warn!(%error, "found no leader; serving only serializable reads until there is one");
            return;
        }
        tokio::time::sleep(CATCH_UP_RETRY_INTERVAL).await;
    }
}

/// Converts the flags to the options of the pipeline. The lease clock continues from the file of the last
/// run.
fn pipeline_config(config: &Config, threads: Threads) -> PipelineConfig {
    PipelineConfig {
        limits: model::Limits { max_txn_ops: config.limits.max_txn_ops, ..model::Limits::default() },
        quota_bytes: config.limits.quota_bytes,
        watch_progress_interval: config.watch_progress_interval,
        auto_compaction: config.auto_compaction.clone(),
        threads,
        value_cache_bytes: config.value_cache_bytes,
        clock: LeaseClock::resume(config.data_dir.join(LEASE_CLOCK)),
        max_in_flight: config.limits.max_in_flight,
        max_in_flight_bytes: config.limits.max_in_flight_bytes,
        timeouts: match &config.backend {
            Backend::Sqlite(Ok(cluster)) | Backend::Dqlite(cluster) => {
                LeaderTimeouts::new(cluster.election_timeout)
            }
            Backend::Sqlite(Err(_)) | Backend::Undiscovered(_) => LeaderTimeouts::default(),
        },
    }
}
