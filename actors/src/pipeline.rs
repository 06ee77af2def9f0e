//! Pipeline: starts all actors, connects them, and stops them.
//!
//! The write path is built from its end to its beginning, because each actor needs the mailbox of the next
//! one. All actors of the write path share a thread: a message within a thread costs a hundredth of one
//! between threads. The watch hub has its own thread, and so have the lease actor and the compactor, because
//! an actor with many messages delays the others on its thread. Actors that talk to other members have a
//! fourth.
//!
//! If one thread serves all connections, the write path and the watch hub run there too, see [`Threads`].

use std::sync::{Arc, OnceLock, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use actix::{Arbiter, System};
use journal::{Identity, Journal, ReadError, Reader, SharedLog};
use model::Limits;
use thiserror::Error;
use tokio::sync::{oneshot, watch};

use crate::cluster::leadership::{ClusterHandles, Leadership};
use crate::cluster::log_copier::{LogCopier, MoveError, blocking};
use crate::cluster::replicator::{Replicator, StartReplication};
use crate::cluster::state_loader::{StateLoader, build_state};
use crate::compaction::auto_compaction::AutoCompaction;
use crate::compaction::compactor::{Compactor, ResumePurge, StartCompaction};
use crate::lease::lease_actor::{LeaseActor, PauseLeases, RunLeases, StartLeases};
use crate::lease_clock::LeaseClock;
use crate::local_member::LocalMember;
use crate::peers::messages::{MemberDescription, Progress, Term};
use crate::read::read_index::{Confirmer, ReadIndex};
use crate::report::{ClusterMeters, MailboxMeters, Meters};
use crate::runtime::mailbox::Mailbox;
use crate::runtime::threads::{CurrentThread, Executor, Executors, OnArbiter, Threads};
use crate::shared_state::SharedState;
use crate::store::Store;
use crate::watch::watch_hub::WatchHub;
use crate::write::applier::{Applier, BatchSubscribers, Replicate, WaitApplied};
use crate::write::leader_actors::{LeaderActorsBuilder, StartLeaderActors};
use crate::write::messages::RequestLimit;
use crate::write::revision_allocator::RevisionAllocator;
use crate::write::router::{LeaderRole, LeaderTimeouts, Quota, Role, Roles, Router, Submitter};
use crate::write::write_batcher::{BatcherMeters, Close, Drain, LogOwnership, LogWriter, WriteBatcher};

/// The configuration of a pipeline.
///
/// The defaults are etcd's where etcd has the setting: a quota of 2 GiB and progress notifications every ten
/// minutes.
#[derive(Clone, Debug)]
pub struct PipelineConfig {
    /// The limits of commands.
    pub limits: Limits,
    /// The space quota, bytes; none for no limit.
    pub quota_bytes: Option<u64>,
    /// Interval of progress notifications for idle watches that want them.
    pub watch_progress_interval: Duration,
    /// Automatic compaction.
    pub auto_compaction: AutoCompaction,
    /// Bytes of the newest values to keep in memory. Others are read from the log when they are needed. Keys
    /// and revisions are always in memory.
    pub value_cache_bytes: usize,
    /// Maximum number of writes in flight. Further ones are rejected with etcd's "too many requests".
    pub max_in_flight: u64,
    /// Maximum number of bytes in flight.
    pub max_in_flight_bytes: u64,
    /// The clock of the leases.
    pub clock: LeaseClock,
    /// How long requests and streams wait for a leader.
    pub timeouts: LeaderTimeouts,
    /// The threads of the actors.
    pub threads: Threads,
}

impl Default for PipelineConfig {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            quota_bytes: Some(2 << 30),
            watch_progress_interval: Duration::from_secs(600),
            auto_compaction: AutoCompaction::Off,
            value_cache_bytes: 1 << 30,
            max_in_flight: 50_000,
            max_in_flight_bytes: 512 << 20,
            clock: LeaseClock::fresh(),
            timeouts: LeaderTimeouts::default(),
            threads: Threads::Own,
        }
    }
}

/// Why the pipeline did not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The log cannot be replayed.
    #[error("the log cannot be replayed: {0}")]
    Unreadable(#[from] ReadError),
    /// The operating system cannot start a thread.
    #[error("cannot start a thread for the actors: {0}")]
    NoThread(#[from] std::io::Error),
    /// The actors did not start.
    #[error("the actors did not start")]
    NoActors,
}

/// The running actors and their threads.
pub struct Pipeline {
    stop: Option<oneshot::Sender<()>>,
    /// None only while a single member becomes a member of a cluster.
    mode: Option<Mode<OnArbiter>>,
    thread: Option<JoinHandle<()>>,
}

/// Whether other members write the log, too.
enum Mode<E> {
    /// This is the only member.
    Standalone(Box<Standalone<E>>),
    /// This is a member of a cluster.
    Clustered { stopping: watch::Sender<bool>, stopped: oneshot::Receiver<()> },
}

/// The actors of a single member, with all that it needs to become a member of a cluster.
struct Standalone<E> {
    builder: Builder<E>,
    applier: Mailbox<Applier>,
    allocator: Mailbox<RevisionAllocator>,
    batcher: Mailbox<WriteBatcher>,
    role: watch::Sender<Role>,
    store: Store,
}

impl Pipeline {
    /// Replays the log and starts the actors of a single member on their own threads.
    ///
    /// # Errors
    /// The log cannot be replayed, or a thread cannot be started.
    pub fn start(
        journal: impl Journal,
        reader: Arc<dyn Reader>,
        config: PipelineConfig,
    ) -> Result<(Self, Store), StartError> {
        let threads = config.threads.clone();
        let replayed = Replayed::new(reader, config)?;
        Self::run(threads, move |executors: Executors<OnArbiter>| {
            let standalone = start_standalone(Box::new(journal), replayed, executors);
            (standalone.store.clone(), Mode::Standalone(Box::new(standalone)))
        })
    }

    /// Replays this member's copy of the log and starts the actors of a member of a cluster on their own
    /// threads. Returns the member as a peer for the others.
    ///
    /// # Errors
    /// As for [`start`](Self::start).
    pub fn start_member(
        handles: ClusterHandles,
        description: MemberDescription,
        config: PipelineConfig,
    ) -> Result<(Self, LocalMember), StartError> {
        let threads = config.threads.clone();
        let replayed = Replayed::new(handles.log.reader(), config)?;
        Self::run(threads, move |executors: Executors<OnArbiter>| {
            start_clustered(handles, description, replayed, executors)
        })
    }

    /// Starts the actors of a single member on the caller's thread, which must run an actix system. For
    /// simulations.
    ///
    /// # Errors
    /// The log cannot be replayed.
    pub fn start_here(
        journal: impl Journal,
        reader: Arc<dyn Reader>,
        config: PipelineConfig,
    ) -> Result<Store, StartError> {
        let executors = Executors {
            write_path: CurrentThread,
            watch_hub: CurrentThread,
            timers: CurrentThread,
            peers: CurrentThread,
        };
        Ok(start_standalone(Box::new(journal), Replayed::new(reader, config)?, executors).store)
    }

    fn run<T: Send + 'static>(
        threads: Threads,
        start: impl FnOnce(Executors<OnArbiter>) -> (T, Mode<OnArbiter>) + Send + 'static,
    ) -> Result<(Self, T), StartError> {
        let (stop, stopped) = oneshot::channel();
        let (sender, started) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("actors".into())
            .spawn(move || run_actors(&threads, start, &sender, stopped))?;
        let (handle, mode) = started.recv().map_err(|_| StartError::NoActors)?;
        Ok((Self { stop: Some(stop), mode: Some(mode), thread: Some(thread) }, handle))
    }

    /// Copies the log of a single member to one that members share, while clients continue. May be cancelled.
    ///
    /// # Errors
    /// A log cannot be read or written.
    pub async fn copy_log(&self, log: Arc<dyn SharedLog>) -> Result<LogCopier, MoveError> {
        match &self.mode {
            Some(Mode::Standalone(member)) => {
                LogCopier::start(&member.builder.shared, &member.applier, log).await
            }
            _ => Err(MoveError::AlreadyShared),
        }
    }

    /// Makes a single member the first one of a cluster, with the log that [`copy_log`](Self::copy_log) has copied. Returns
    /// when it is the leader. Until then, writes wait; streams, leases and reads of the state continue.
    ///
    /// The IDs in `handles` must be those of the member. `replace_log` durably puts the new log in the place of the old one.
    /// The future must run to completion.
    ///
    /// # Errors
    /// The rest of the log cannot be copied, or `replace_log` fails. The member continues with the old log then.
    pub async fn join_cluster(
        &mut self,
        copier: LogCopier,
        handles: ClusterHandles,
        description: MemberDescription,
        replace_log: impl FnOnce() -> std::io::Result<()> + Send + 'static,
    ) -> Result<LocalMember, MoveError> {
        let member = match self.mode.take() {
            Some(Mode::Standalone(member)) => member,
            other => {
                self.mode = other;
                return Err(MoveError::AlreadyShared);
            }
        };
        let leader = member.role.send_replace(Role::MovingLog);
        member.store.lease_actor.tell(PauseLeases);
        let moved = async {
            let _gone = member.allocator.ask(|reply| Drain { reply }).await;
            copier.finish(&member.applier).await?;
            blocking(replace_log).await
        };
        if let Err(error) = moved.await {
            member.role.send_replace(leader);
            member.store.lease_actor.tell(RunLeases);
            member.store.compactor.tell(ResumePurge);
            self.mode = Some(Mode::Standalone(member));
            return Err(error);
        }
        drop(leader);
        let Standalone { builder, applier, batcher, role, store, .. } = *member;
        builder.shared.replace_reader(handles.log.reader());
        let meters = ClusterMeters::default();
        meters.leadership.raise_term(store.term());
        let roles = store.submitter.roles.clone();
        let (member, mode) = builder.start_leadership(handles, description, (applier, role, store), meters);
        self.mode = Some(mode);
        let _gone = batcher.ask(|reply| Close { reply }).await;
        roles.wait_for_leader_within(roles.request_timeout()).await;
        Ok(member)
    }

    /// Stops the pipeline: commits all decided requests and replies to them, then closes the log. Blocks; must
    /// not be called on a thread that runs actors.
    pub fn stop(mut self) {
        match self.mode {
            Some(Mode::Standalone(member)) => {
                let (reply, closed) = oneshot::channel();
                member.batcher.tell(Close { reply });
                let _gone = closed.blocking_recv();
                let (reply, applied) = oneshot::channel();
                member.applier.tell(WaitApplied { reply });
                let _gone = applied.blocking_recv();
            }
            Some(Mode::Clustered { stopping, stopped }) => {
                stopping.send_replace(true);
                let _gone = stopped.blocking_recv();
            }
            None => {}
        }
        if let Some(stop) = self.stop.take() {
            let _gone = stop.send(());
        }
        if let Some(thread) = self.thread.take() {
            let _panicked = thread.join();
        }
    }
}

/// Runs an actix system with the actors until `stopped`.
fn run_actors<T>(
    threads: &Threads,
    start: impl FnOnce(Executors<OnArbiter>) -> (T, Mode<OnArbiter>),
    started: &mpsc::Sender<(T, Mode<OnArbiter>)>,
    stopped: oneshot::Receiver<()>,
) {
    let system = System::new();
    system.block_on(async move {
        let mut arbiters = Vec::new();
        let mut start_arbiter = || {
            let arbiter = Arbiter::new();
            let handle = arbiter.handle();
            arbiters.push(arbiter);
            OnArbiter(handle)
        };
        let [write_path, watch_hub, peers] = match threads {
            Threads::Own => [start_arbiter(), start_arbiter(), start_arbiter()],
            Threads::Shared(arbiter) => [arbiter, arbiter, arbiter].map(|arbiter| OnArbiter(arbiter.clone())),
        };
        let timers = start_arbiter();
        let _gone = started.send(start(Executors { write_path, watch_hub, timers, peers }));
        let _dropped = stopped.await;
        for arbiter in &arbiters {
            arbiter.stop();
        }
        // An arbiter ends only after its current message, so joining its thread may block.
        tokio::task::spawn_blocking(move || arbiters.into_iter().for_each(|arbiter| drop(arbiter.join())))
            .await
            .unwrap_or_default();
    });
    System::current().stop();
}

/// The replayed log and the configuration.
///
/// Nothing is served before the replay ends, because a key that is not loaded yet would look deleted.
struct Replayed {
    shared: Arc<SharedState>,
    config: PipelineConfig,
    /// Bytes of the log that hold data.
    in_use: u64,
}

impl Replayed {
    /// Builds the state from the log. Blocks.
    fn new(reader: Arc<dyn Reader>, config: PipelineConfig) -> Result<Self, ReadError> {
        let state = build_state(config.value_cache_bytes, |sink| reader.replay(sink))?;
        let in_use = reader.size().map_or(0, |size| size.in_use);
        Ok(Self { shared: SharedState::new(state, reader), config, in_use })
    }
}

/// Starts the actors of a single member, which is always the leader.
fn start_standalone<E: Executor>(
    journal: Box<dyn Journal>,
    replayed: Replayed,
    executors: Executors<E>,
) -> Standalone<E> {
    let identity = replayed.shared.reader().identity();
    let builder = Builder::new(replayed, identity, executors);
    let subscribers = builder.start_subscribers();
    let applier = builder.start_applier(&subscribers);
    let leader_actors = builder.leader_actors(applier.clone());
    let (allocator, batcher) =
        leader_actors.start(LogWriter::Own(journal), LogOwnership::Standalone, &builder.executors.write_path);
    let leader = LeaderRole { term: Term(1), allocator: allocator.clone() };
    let (role, roles) = watch::channel(Role::Leader(leader));
    let store = builder.start_store(roles, subscribers);
    store.lease_actor.tell(RunLeases);
    Standalone { builder, applier, allocator, batcher, role, store }
}

/// Starts the actors of a member of a cluster.
fn start_clustered<E: Executor>(
    handles: ClusterHandles,
    description: MemberDescription,
    replayed: Replayed,
    executors: Executors<E>,
) -> (LocalMember, Mode<E>) {
    let builder = Builder::new(replayed, handles.identity, executors);
    let subscribers = builder.start_subscribers();
    let applier = builder.start_applier(&subscribers);
    let (role, roles) = watch::channel(Role::NoLeader);
    let store = builder.start_store(roles, subscribers);
    builder.start_leadership(handles, description, (applier, role, store), ClusterMeters::default())
}

/// The actors that get every committed batch.
struct Subscribers {
    watch_hub: Mailbox<WatchHub>,
    lease_actor: Mailbox<LeaseActor>,
    compactor: Mailbox<Compactor>,
}

/// Starts single actors.
struct Builder<E> {
    shared: Arc<SharedState>,
    identity: Identity,
    config: PipelineConfig,
    meters: Arc<Meters>,
    executors: Executors<E>,
}

impl<E: Executor> Builder<E> {
    fn new(replayed: Replayed, identity: Identity, executors: Executors<E>) -> Self {
        let Replayed { shared, config, in_use } = replayed;
        let meters = Arc::new(Meters {
            mailboxes: MailboxMeters::new(),
            request_limit: RequestLimit::new(config.max_in_flight, config.max_in_flight_bytes),
            batches: Arc::default(),
            applier: Arc::default(),
            hub: Arc::default(),
            leases: Arc::default(),
            compactions: Arc::default(),
            quota: Arc::new(Quota::new(config.quota_bytes, in_use, identity.member_id)),
            cluster: OnceLock::new(),
        });
        Self { shared, identity, config, meters, executors }
    }

    fn start_subscribers(&self) -> Subscribers {
        let (meters, mailboxes) = (&self.meters, &self.meters.mailboxes);
        let (shared, interval) = (Arc::clone(&self.shared), self.config.watch_progress_interval);
        let (hub, meter) = (Arc::clone(&meters.hub), Arc::clone(&mailboxes.watch_hub));
        let watch_hub = self.executors.watch_hub.start(move || WatchHub::new(shared, interval, hub, meter));

        let (shared, clock) = (Arc::clone(&self.shared), self.config.clock.clone());
        let (leases, meter) = (Arc::clone(&meters.leases), Arc::clone(&mailboxes.lease_actor));
        let lease_actor = self.executors.timers.start(move || LeaseActor::new(shared, clock, leases, meter));

        let (shared, quota) = (Arc::clone(&self.shared), Arc::clone(&meters.quota));
        let (auto, compactions) = (self.config.auto_compaction.clone(), Arc::clone(&meters.compactions));
        let meter = Arc::clone(&mailboxes.compactor);
        let compactor =
            self.executors.timers.start(move || Compactor::new(shared, quota, auto, compactions, meter));
        Subscribers {
            watch_hub: Mailbox::new(watch_hub, Arc::clone(&mailboxes.watch_hub)),
            lease_actor: Mailbox::new(lease_actor, Arc::clone(&mailboxes.lease_actor)),
            compactor: Mailbox::new(compactor, Arc::clone(&mailboxes.compactor)),
        }
    }

    fn start_replicator(&self, cluster: &ClusterMeters) -> Mailbox<Replicator> {
        let mailbox = &self.meters.mailboxes.replicator;
        let (shared, clock) = (Arc::clone(&self.shared), self.config.clock.clone());
        let (replication, meter) = (Arc::clone(&cluster.replicator), Arc::clone(mailbox));
        let replicator = move || Replicator::new(shared, clock, replication, meter);
        Mailbox::new(self.executors.write_path.start(replicator), Arc::clone(mailbox))
    }

    fn start_applier(&self, subscribers: &Subscribers) -> Mailbox<Applier> {
        let subscribers = BatchSubscribers {
            watch_hub: subscribers.watch_hub.recipient(),
            lease_actor: subscribers.lease_actor.recipient(),
            compactor: subscribers.compactor.recipient(),
        };
        let (shared, cache) = (Arc::clone(&self.shared), self.config.value_cache_bytes);
        let meter = Arc::clone(&self.meters.applier);
        let applier = move || Applier::new(shared, cache, meter, subscribers);
        let mailbox = Arc::clone(&self.meters.mailboxes.applier);
        Mailbox::new(self.executors.write_path.start(applier), mailbox)
    }

    fn leader_actors(&self, applier: Mailbox<Applier>) -> LeaderActorsBuilder {
        let mailboxes = &self.meters.mailboxes;
        LeaderActorsBuilder {
            shared: Arc::clone(&self.shared),
            limits: self.config.limits,
            allocator_meter: Arc::clone(&mailboxes.revision_allocator),
            applier_meter: Arc::clone(&self.meters.applier),
            batcher_meters: BatcherMeters {
                mailbox: Arc::clone(&mailboxes.write_batcher),
                batches: Arc::clone(&self.meters.batches),
            },
            applier,
        }
    }

    fn start_read_index(&self, handles: &ClusterHandles, roles: &Roles) -> Mailbox<ReadIndex> {
        let mailbox = &self.meters.mailboxes.read_index;
        let confirmer = Confirmer {
            shared: Arc::clone(&self.shared),
            roles: roles.clone(),
            members: Arc::clone(&handles.members),
            promises: Arc::clone(&handles.promises),
        };
        let meter = Arc::clone(mailbox);
        let read_index = self.executors.peers.start(move || ReadIndex::new(confirmer, meter));
        Mailbox::new(read_index, Arc::clone(mailbox))
    }

    /// Starts the router, and with it the actors that submit their own commands.
    fn start_store(&self, roles: watch::Receiver<Role>, subscribers: Subscribers) -> Store {
        let roles = Roles::new(roles, self.config.timeouts);
        let mailbox = &self.meters.mailboxes.router;
        let (quota, shared) = (Arc::clone(&self.meters.quota), Arc::clone(&self.shared));
        let (routes, clock, meter) = (roles.clone(), self.config.clock.clone(), Arc::clone(mailbox));
        let router =
            self.executors.write_path.start(move || Router::new(quota, shared, routes, clock, meter));
        let router = Mailbox::new(router, Arc::clone(mailbox));
        let submitter = Submitter { router, request_limit: Arc::clone(&self.meters.request_limit), roles };
        let Subscribers { watch_hub, lease_actor, compactor } = subscribers;
        lease_actor.tell(StartLeases { submitter: submitter.clone() });
        compactor.tell(StartCompaction { submitter: submitter.clone() });
        Store {
            shared: Arc::clone(&self.shared),
            identity: self.identity,
            limits: self.config.limits,
            clock: self.config.clock.clone(),
            meters: Arc::clone(&self.meters),
            submitter,
            lease_actor,
            compactor,
            watch_hub,
            read_index: Arc::default(),
        }
    }

    /// Lets a member take its roles in a cluster. The revision allocator and the write batcher exist only while it is the
    /// leader.
    fn start_leadership(
        &self,
        handles: ClusterHandles,
        description: MemberDescription,
        (applier, role, store): (Mailbox<Applier>, watch::Sender<Role>, Store),
        meters: ClusterMeters,
    ) -> (LocalMember, Mode<E>) {
        let replicator = self.start_replicator(&meters);
        // Each of the two needs the mailbox of the other.
        applier.tell(Replicate { replicator: replicator.recipient(), clock: self.config.clock.clone() });
        replicator.tell(StartReplication { applier: applier.clone() });
        let read_index = self.start_read_index(&handles, &store.submitter.roles);

        let leader_actors = self.leader_actors(applier.clone());
        let (confirm, executor) = (read_index.clone(), self.executors.write_path.clone());
        let start_actors: StartLeaderActors = Box::new(move |journal, term| {
            leader_actors.clone().start_term(journal, term, confirm.recipient(), &executor)
        });
        let (shared, log) = (Arc::clone(&self.shared), Arc::clone(&handles.log));
        // Not an actor: a role waits for several things at once, and the next one starts only after it has ended.
        let leadership = Leadership {
            handles: handles.clone(),
            loader: StateLoader::new(shared, log, applier.clone(), self.config.value_cache_bytes),
            clock: self.config.clock.clone(),
            role,
            applier,
            lease_actor: store.lease_actor.clone(),
            compactor: store.compactor.clone(),
            start_actors,
            meter: Arc::clone(&meters.leadership),
            progress: Progress::default(),
            failure: None,
        };
        // Both are set once, because a member never leaves the cluster while it runs.
        let _unset_before = (store.read_index.set(read_index), self.meters.cluster.set(meters));
        let (stopping, stop) = watch::channel(false);
        let (ended, stopped) = oneshot::channel();
        self.executors.peers.spawn(async move {
            leadership.run(stop).await;
            let _gone = ended.send(());
        });
        (LocalMember { store, handles, replicator, description }, Mode::Clustered { stopping, stopped })
    }
}
