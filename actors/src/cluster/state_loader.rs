//! Brings the state of this member up to date: with the log, a snapshot, or the batches of a leader.
//!
//! All changes go through the applier and its mailbox. So watchers, leases and compaction on a follower see
//! the same batches as on the leader, and need no code of their own for replicated data.

use std::sync::Arc;
use std::{mem, panic, thread};

use bytes::Bytes;
use journal::{EventPage, ReadError, SharedLog, TermStart};
use model::{Effect, OpCounts, Revision, State, StateMeta};
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::peers::members::Peer;
use crate::peers::messages::PeerError;
use crate::runtime::mailbox::Mailbox;
use crate::shared_state::SharedState;
use crate::write::applier::{Applier, ApplyReplicated, Reconcile, ReplaceState};

/// Bytes of events read from the log at a time. Each page is held in memory until it is applied.
const PAGE_BYTES: usize = 4 << 20;
/// Batches that may wait for the applier. The bound keeps a fast stream from filling the memory of a member
/// whose applier is slower.
pub(super) const BATCHES_IN_FLIGHT: u32 = 64;
/// Keys checked for eviction after each replayed effect.
const EVICTION_VISITS: usize = 256;
/// Bytes of replayed effects that pass from the reading to the applying thread at once.
const REPLAY_BATCH_BYTES: usize = 256 << 10;
/// Batches of that size that may wait for the applying thread.
const REPLAY_READ_AHEAD: usize = 8;

/// Why the state is not up to date.
#[derive(Debug, Error)]
pub(super) enum LoadError {
    #[error("cannot read the log: {0}")]
    Unreadable(#[from] ReadError),
    #[error("cannot load the leader's snapshot: {0}")]
    NoSnapshot(#[from] PeerError),
    #[error("the snapshot ends at revision {0:?}, before this member's state")]
    SnapshotTooOld(Revision),
    #[error("a later leader has compacted the log")]
    Overtaken,
    #[error("the server is stopping")]
    Stopped,
}

/// Sends log content to the applier.
pub(crate) struct StateLoader {
    pub(super) shared: Arc<SharedState>,
    log: Arc<dyn SharedLog>,
    applier: Mailbox<Applier>,
    value_cache_bytes: usize,
    /// Permits for the batches in flight. All of them are free when the applier has applied everything.
    pub(super) permits: Arc<Semaphore>,
}

impl StateLoader {
    pub(crate) fn new(
        shared: Arc<SharedState>,
        log: Arc<dyn SharedLog>,
        applier: Mailbox<Applier>,
        value_cache_bytes: usize,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(BATCHES_IN_FLIGHT as usize));
        Self { shared, log, applier, value_cache_bytes, permits }
    }

    /// Applies the rest of the log on a new leader, which is the only writer now.
    ///
    /// It may contain batches whose clients got no reply, or an error with an unknown outcome. The log
    /// settles that they were stored, and every later leader and follower applies them too.
    pub(super) async fn load_log(&self, start: &TermStart) -> Result<(), LoadError> {
        if start.compact_revision > self.shared.revision() {
            // Deletes that this member has not applied may be purged: only the whole database shows which
            // keys are gone.
            let state = self.replay_database().await?;
            self.replace_state(state).await?;
        }
        self.reconcile(StateMeta {
            compact_revision: start.compact_revision,
            leases: start.leases.clone(),
            alarms: start.alarms.clone(),
            auth: Arc::clone(&start.auth),
        })
        .await?;
        let mut from = self.shared.revision().next();
        loop {
            let page = self.read_events(from).await?;
            if page.compact_revision > start.compact_revision {
                // Only the writer of the log compacts it, so another member has become leader, and rows may
                // be missing.
                return Err(LoadError::Overtaken);
            }
            let Some(last) = page.events.last() else { break };
            from = last.version.mod_revision.next();
            let op_counts = OpCounts::from_events(&page.events);
            let effects = Arc::new(page.events.into_iter().map(Effect::Key).collect());
            self.apply(effects, op_counts, self.permit().await?);
        }
        self.wait_until_applied().await;
        Ok(())
    }

    async fn read_events(&self, from: Revision) -> Result<EventPage, LoadError> {
        let reader = self.shared.reader();
        let read = tokio::task::spawn_blocking(move || reader.events(from, PAGE_BYTES)).await;
        Ok(read.map_err(|_| LoadError::Stopped)??)
    }

    /// Waits for the permit of one more batch.
    pub(super) async fn permit(&self) -> Result<OwnedSemaphorePermit, LoadError> {
        Arc::clone(&self.permits).acquire_owned().await.map_err(|_| LoadError::Stopped)
    }

    /// Applies durable effects.
    pub(super) fn apply(&self, effects: Arc<Vec<Effect>>, op_counts: OpCounts, permit: OwnedSemaphorePermit) {
        self.applier.tell(ApplyReplicated { effects, op_counts, permit });
    }

    /// Waits until the applier has applied everything.
    pub(super) async fn wait_until_applied(&self) {
        let _all = self.permits.acquire_many(BATCHES_IN_FLIGHT).await;
    }

    /// Replaces leases, alarms, users and the compact revision.
    pub(super) async fn reconcile(&self, meta: StateMeta) -> Result<(), LoadError> {
        let permit = self.permit().await?;
        self.applier.tell(Reconcile { meta, permit });
        self.wait_until_applied().await;
        Ok(())
    }

    /// Replaces the state when the history after it is compacted: by this member's own database if that is
    /// newer than the state, otherwise by a snapshot of the leader's.
    ///
    /// The own database is preferred because it costs the leader nothing. Dqlite keeps it up to date even
    /// while the leader's stream is broken.
    pub(super) async fn load_snapshot(&self, leader: &dyn Peer) -> Result<(), LoadError> {
        let state = match self.replay_database().await {
            Ok(state) if state.revision() > self.shared.revision() => state,
            _ => self.replay_snapshot(leader.snapshot().collect().await?).await?,
        };
        self.replace_state(state).await
    }

    async fn replace_state(&self, state: State) -> Result<(), LoadError> {
        if state.revision() < self.shared.revision() {
            return Err(LoadError::SnapshotTooOld(state.revision()));
        }
        tracing::info!(revision = state.revision().0, "rebuilt the state from a snapshot");
        let permit = self.permit().await?;
        self.applier.tell(ReplaceState { state: Box::new(state), permit });
        self.wait_until_applied().await;
        Ok(())
    }

    async fn replay_database(&self) -> Result<State, LoadError> {
        let (reader, cache) = (self.shared.reader(), self.value_cache_bytes);
        let replay = move || build_state(cache, |sink| reader.replay(sink));
        Ok(tokio::task::spawn_blocking(replay).await.map_err(|_| LoadError::Stopped)??)
    }

    async fn replay_snapshot(&self, snapshot: Vec<Bytes>) -> Result<State, LoadError> {
        let (log, cache) = (Arc::clone(&self.log), self.value_cache_bytes);
        let replay = move || build_state(cache, |sink| log.replay_snapshot(snapshot, sink));
        Ok(tokio::task::spawn_blocking(replay).await.map_err(|_| LoadError::Stopped)??)
    }
}

/// Builds a state from replayed effects, with up to `value_cache_bytes` of values in memory.
///
/// Reading the log takes half of the time, and the page faults of new memory most of the rest. So a second thread applies
/// copies of the values, and the memory of the reading thread is used again and again.
pub(crate) fn build_state(
    value_cache_bytes: usize,
    replay: impl FnOnce(&mut dyn FnMut(Effect)) -> Result<(), ReadError>,
) -> Result<State, ReadError> {
    let (sender, batches) = crossbeam_channel::bounded::<Vec<Effect>>(REPLAY_READ_AHEAD);
    let applying = thread::Builder::new().name("replay".into()).spawn(move || {
        let mut state = State::default();
        for mut effect in batches.into_iter().flatten() {
            if let Effect::Key(event) = &mut effect {
                event.value = Bytes::copy_from_slice(&event.value);
            }
            state.apply(&effect);
            state.index_mut().evict(value_cache_bytes, EVICTION_VISITS);
        }
        state
    });
    let applying = applying.map_err(|error| ReadError::Failed(format!("cannot start a thread: {error}")))?;
    let (mut batch, mut bytes) = (Vec::new(), 0);
    replay(&mut |effect| {
        bytes += effect.size();
        batch.push(effect);
        if bytes >= REPLAY_BATCH_BYTES {
            bytes = 0;
            let _panicked = sender.send(mem::take(&mut batch));
        }
    })?;
    let _panicked = sender.send(batch);
    drop(sender);
    Ok(applying.join().unwrap_or_else(|panic| panic::resume_unwind(panic)))
}
