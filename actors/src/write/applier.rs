//! Applier: applies durable batches to the shared state and sends the replies. Gets batches from the write
//! batcher, and on a follower from the leader's stream; sends them to the watch hub, the lease actor, the
//! compactor and the replicator.
//!
//! The state changes before any reply is sent, so a client can read its own write. Nothing can be rejected
//! here: the commands were checked before their batch was written.
//!
//! This is the only actor that applies effects, on leaders and followers alike. So a member applies each
//! batch once and in the order of the log, whatever its role was when the batch was sent.
//!
//! A large batch is applied on another thread, in steps. Readers continue between the steps, at the last complete revision.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::vec;

use actix::{Actor, Context};
use model::{Effect, Event, KeyValue, OpCounts, Revision, State, StateMeta};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::messages::{Batch, Change, CommittedBatch, PendingReply};
use crate::lease_clock::LeaseClock;
use crate::peers::messages::{LeaderState, Progress, ReplicationMessage, Term};
use crate::peers::streams::ReplicationSender;
use crate::runtime::mailbox::{Recipient, handlers};
use crate::runtime::threads::{INLINE_KEYS_MAX, offload};
use crate::shared_state::SharedState;

/// Keys checked for eviction after each batch: enough to keep up with any batch, and too few to delay the
/// next one.
const EVICTION_VISITS: usize = 2048;
/// Effects that are applied under one lock of the state.
const EFFECTS_PER_STEP: usize = 512;

/// Applies a batch that the log writer has committed.
pub(crate) struct Apply {
    pub(crate) batch: Batch,
}

/// A batch could not be stored: all decisions after it are void.
///
/// It comes through the same mailbox as the batches, so everything durable is applied before the allocator
/// reads the state again.
pub(crate) struct DiscardDecisions {
    pub(crate) generation: u64,
}

/// Applies a batch that the leader has committed.
pub(crate) struct ApplyReplicated {
    pub(crate) effects: Arc<Vec<Effect>>,
    /// Operations that the leader has counted for the batch.
    pub(crate) op_counts: OpCounts,
    /// Returned when the batch is applied.
    pub(crate) permit: OwnedSemaphorePermit,
}

/// Replaces leases, alarms, users and the compact revision by the leader's.
pub(crate) struct Reconcile {
    pub(crate) meta: StateMeta,
    /// Returned when that is done.
    pub(crate) permit: OwnedSemaphorePermit,
}

/// Replaces the whole state by one that was built from a snapshot.
pub(crate) struct ReplaceState {
    pub(crate) state: Box<State>,
    /// Returned when that is done.
    pub(crate) permit: OwnedSemaphorePermit,
}

/// This member becomes leader in a term, or steps down. Batches are numbered and replicated only during a
/// term.
pub(crate) struct SetTerm {
    pub(crate) term: Option<Term>,
}

/// This member joins or creates a cluster: pass the batches of its terms on to the other members.
pub(crate) struct Replicate {
    pub(crate) replicator: Recipient<ReplicationEvent>,
    pub(crate) clock: LeaseClock,
}

/// Sends all later batches to this stream, too, which copies them to another log.
pub(crate) struct CopyBatches {
    pub(crate) stream: ReplicationSender,
    /// For a reply before the first one.
    pub(crate) reply: oneshot::Sender<()>,
}

/// Ends the stream of copied batches.
pub(crate) struct EndCopy {
    /// Gets whether the stream has all batches, and not only those until it was full.
    pub(crate) reply: oneshot::Sender<bool>,
}

/// Asks for a reply when all batches that were sent before are applied.
pub(crate) struct WaitApplied {
    pub(crate) reply: oneshot::Sender<()>,
}

/// Asks for the leader's state between two batches.
pub(crate) struct GetLeaderState {
    /// Gets none if this member is not the leader.
    pub(crate) reply: oneshot::Sender<Option<LeaderState>>,
}

/// A message from the applier to the replicator. They arrive in order: the start of a term, its batches, its
/// end.
pub(crate) enum ReplicationEvent {
    /// This member has become leader in a term, or has stepped down.
    TermChanged {
        term: Option<Term>,
        /// The newest revision at this moment.
        revision: Revision,
    },
    /// The next batch of the term is durable and applied.
    Batch(ReplicatedBatch),
}

/// A committed batch for the followers.
///
/// The sequence number finds lost batches. Revisions could not, because some batches change no key and leave
/// the revision as it is.
pub(crate) struct ReplicatedBatch {
    pub(crate) sequence: u64,
    /// The newest revision after the batch.
    pub(crate) revision: Revision,
    pub(crate) effects: Arc<Vec<Effect>>,
    /// Operations counted since the previous batch.
    pub(crate) op_counts: OpCounts,
}

/// The actors of this member that get every committed batch.
pub(crate) struct BatchSubscribers {
    pub(crate) watch_hub: Recipient<Arc<CommittedBatch>>,
    pub(crate) lease_actor: Recipient<Arc<CommittedBatch>>,
    pub(crate) compactor: Recipient<Arc<CommittedBatch>>,
}

/// How a member of a cluster passes its batches on to the others.
struct Replication {
    replicator: Recipient<ReplicationEvent>,
    clock: LeaseClock,
    /// The term in which this member is the leader, and the number of its last batch.
    sequence: Option<(Term, u64)>,
}

/// The actor.
pub(crate) struct Applier {
    shared: Arc<SharedState>,
    value_cache_bytes: usize,
    meter: Arc<ApplierMeter>,
    subscribers: BatchSubscribers,
    /// None for a single member.
    replication: Option<Replication>,
    /// The stream to the log that will replace this one.
    copy: Option<ReplicationSender>,
}

impl Applier {
    pub(crate) fn new(
        shared: Arc<SharedState>,
        value_cache_bytes: usize,
        meter: Arc<ApplierMeter>,
        subscribers: BatchSubscribers,
    ) -> Self {
        Self { shared, value_cache_bytes, meter, subscribers, replication: None, copy: None }
    }

    fn apply(&mut self, batch: Batch, context: &mut Context<Self>) {
        let Batch { effects, replies, .. } = batch;
        let send_replies = || replies.into_iter().for_each(PendingReply::send);
        if effects.is_empty() {
            return send_replies();
        }
        let effects = Arc::new(effects);
        if self.replication.is_none() && self.copy.is_none() {
            return self.apply_effects(effects, context, |_| send_replies());
        }
        self.apply_effects(Arc::clone(&effects), context, |applier| {
            applier.copy(&effects);
            applier.replicate(effects);
            // The replicator runs on the same thread. Give it its turn first: clients of other members get the
            // batch later than the clients here in any case.
            actix_rt::spawn(async move { send_replies() });
        });
    }

    /// Applies and publishes effects. Calls `then` afterwards, and before the next message.
    fn apply_effects(
        &mut self,
        effects: Arc<Vec<Effect>>,
        context: &mut Context<Self>,
        then: impl FnOnce(&mut Self) + 'static,
    ) {
        if effects.len() <= INLINE_KEYS_MAX && !self.shared.has_long_read() {
            self.publish(apply_in_steps(&self.shared, effects, self.value_cache_bytes, &self.meter));
            return then(self);
        }
        let (shared, cache_bytes, meter) =
            (Arc::clone(&self.shared), self.value_cache_bytes, Arc::clone(&self.meter));
        let apply = move || apply_in_steps(&shared, effects, cache_bytes, &meter);
        offload(context, apply, |applier, committed, _| {
            applier.publish(committed);
            then(applier);
        });
    }

    /// The subscribers get the batch after the state has changed: they may read the state and find at least
    /// this revision.
    fn publish(&self, committed: CommittedBatch) {
        let committed = Arc::new(committed);
        // Most batches only change keys. The lease actor and the compactor do not need these.
        if !committed.others.is_empty() {
            self.subscribers.compactor.tell(Arc::clone(&committed));
            self.subscribers.lease_actor.tell(Arc::clone(&committed));
        }
        // The hub cancels the watches that need compacted history.
        let compacts = || committed.others.iter().any(|effect| matches!(effect, Effect::Compacted(_)));
        if !committed.changes.is_empty() || compacts() {
            self.subscribers.watch_hub.tell(committed);
        }
    }

    fn replicate(&mut self, effects: Arc<Vec<Effect>>) {
        if let Some(replication) = &mut self.replication
            && let Some((_, sequence)) = &mut replication.sequence
        {
            *sequence += 1;
            replication.replicator.tell(ReplicationEvent::Batch(ReplicatedBatch {
                sequence: *sequence,
                revision: self.shared.revision(),
                effects,
                op_counts: self.meter.take_unreplicated(),
            }));
        }
    }

    fn copy(&mut self, effects: &Arc<Vec<Effect>>) {
        let (effects, op_counts) = (Arc::clone(effects), OpCounts::default());
        let batch = ReplicationMessage::Batch { sequence: 0, effects, lease_clock_ms: 0, op_counts };
        // A stream without this batch is useless.
        self.copy.take_if(|stream| stream.try_send(batch).is_err());
    }

    fn apply_replicated(&mut self, replicated: ApplyReplicated, context: &mut Context<Self>) {
        self.meter.count(replicated.op_counts);
        self.apply_effects(replicated.effects, context, |_| drop(replicated.permit));
    }

    fn reconcile(&mut self, reconcile: Reconcile, context: &mut Context<Self>) {
        let effects = self.shared.read(|state| state.reconcile(reconcile.meta));
        if !effects.is_empty() {
            self.apply_effects(Arc::new(effects), context, |_| drop(reconcile.permit));
        }
    }

    /// Subscribers get a batch without changes at the new revision: they must read what they missed from the
    /// log, and know how far it is compacted.
    fn replace_state(&mut self, replace: ReplaceState) {
        let committed = self.shared.write(|state| {
            *state = *replace.state;
            CommittedBatch {
                revision: state.revision(),
                changes: Vec::new(),
                others: vec![Effect::Compacted(state.compact_revision())],
            }
        });
        self.shared.clear_replaced();
        self.publish(committed);
        drop(replace.permit);
    }

    fn set_term(&mut self, term: Option<Term>) {
        if let Some(replication) = &mut self.replication {
            replication.sequence = term.map(|term| (term, 0));
            // Operations of the previous term, whose last batches may never have been stored.
            let _not_replicated = self.meter.take_unreplicated();
            let revision = self.shared.revision();
            replication.replicator.tell(ReplicationEvent::TermChanged { term, revision });
        }
    }

    /// Only this actor changes the state, so the sequence number and the state belong together.
    fn leader_state(&self) -> Option<LeaderState> {
        let replication = self.replication.as_ref()?;
        let (term, sequence) = replication.sequence?;
        Some(self.shared.read(|state| LeaderState {
            at: Progress { term, sequence, position: state.position(), revision: state.revision() },
            compact_revision: state.compact_revision(),
            leases: state.leases().into_values().collect(),
            alarms: state.alarms().iter().copied().collect(),
            auth: Arc::clone(state.auth()),
            lease_clock_ms: replication.clock.now_ms(),
        }))
    }
}

fn apply_in_steps(
    shared: &SharedState,
    effects: Arc<Vec<Effect>>,
    value_cache_bytes: usize,
    meter: &ApplierMeter,
) -> CommittedBatch {
    let mut committed =
        CommittedBatch { changes: Vec::with_capacity(effects.len()), ..CommittedBatch::default() };
    // Keys and values are reference-counted, so this copies at most the list.
    let mut effects = Arc::unwrap_or_clone(effects).into_iter();
    while !effects.as_slice().is_empty() {
        let before = committed.changes.len();
        shared.write(|state| {
            apply_step(state, &mut effects, &mut committed);
            state.index_mut().evict(value_cache_bytes, EVICTION_VISITS);
            let mut events = committed.changes[before..].iter().map(|change| &change.event);
            if let Some(newest) = events.rfind(|event| event.version.mod_revision <= state.revision()) {
                *shared.newest_event.lock() = Some(newest.clone());
            }
        });
        shared
            .keep_replaced(committed.changes[before..].iter().filter_map(|change| change.previous.as_ref()));
    }
    meter.record(&committed.changes);
    committed
}

/// Applies the next effects. A step ends only before an event, so a lease ends together with its keys.
fn apply_step(state: &mut State, effects: &mut vec::IntoIter<Effect>, committed: &mut CommittedBatch) {
    let end = effects.len().saturating_sub(EFFECTS_PER_STEP);
    while let Some(effect) = effects.next() {
        let next_revision = match effects.as_slice() {
            [Effect::Key(next), ..] => Some(next.version.mod_revision),
            _ => None,
        };
        let replaced = match &effect {
            Effect::Key(event) if next_revision == Some(event.version.mod_revision) => state.stage(event),
            _ => state.apply(&effect),
        };
        match effect {
            Effect::Key(event) => {
                let previous = replaced.and_then(|pair| previous_revision(state, &event, pair));
                committed.changes.push(Change { event, previous });
            }
            other => committed.others.push(other),
        }
        if effects.len() <= end && next_revision.is_some() {
            break;
        }
    }
    committed.revision = state.revision();
}

/// The pair before the event's revision. It differs from the replaced pair if a transaction changes a key
/// twice (by a range delete and a put): etcd then returns the pair before the transaction, and none for a key
/// that the transaction created.
fn previous_revision(state: &State, event: &Event, replaced: KeyValue) -> Option<KeyValue> {
    if event.is_create() {
        return None;
    }
    if replaced.version.mod_revision < event.version.mod_revision {
        return Some(replaced);
    }
    state.pair_before(&event.key, event.version.mod_revision)
}

impl Actor for Applier {
    type Context = Context<Self>;
}

handlers!(Applier {
    Apply => |applier, apply, context| applier.apply(apply.batch, context),
    DiscardDecisions => |applier, discard, _| applier.shared.discard_decisions(discard.generation),
    ApplyReplicated => |applier, replicated, context| applier.apply_replicated(replicated, context),
    Reconcile => |applier, reconcile, context| applier.reconcile(reconcile, context),
    ReplaceState => |applier, replace, _| applier.replace_state(replace),
    SetTerm => |applier, set, _| applier.set_term(set.term),
    Replicate => |applier, replicate, _| {
        let Replicate { replicator, clock } = replicate;
        applier.replication = Some(Replication { replicator, clock, sequence: None });
    },
    CopyBatches => |applier, copy, _| {
        applier.copy = Some(copy.stream);
        let _gone = copy.reply.send(());
    },
    EndCopy => |applier, end, _| {
        let _gone = end.reply.send(applier.copy.take().is_some());
    },
    WaitApplied => |_, wait, _| {
        let _gone = wait.reply.send(());
    },
    GetLeaderState => |applier, get, _| drop(get.reply.send(applier.leader_state())),
});

/// Counters of applied batches and decided operations.
#[derive(Debug, Default)]
pub(crate) struct ApplierMeter {
    puts: AtomicU64,
    put_bytes: AtomicU64,
    ranges: AtomicU64,
    deletes: AtomicU64,
    transactions: AtomicU64,
    /// Operations counted here that the followers have yet to count.
    unreplicated: Mutex<OpCounts>,
}

impl ApplierMeter {
    fn record(&self, changes: &[Change]) {
        let (mut puts, mut bytes) = (0, 0);
        for event in changes.iter().map(|change| &change.event).filter(|event| !event.is_delete()) {
            puts += 1;
            bytes += (event.key.len() + event.value.len()) as u64;
        }
        self.puts.fetch_add(puts, Relaxed);
        self.put_bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts decided operations. Effects do not show them: an operation may have none, and a delete may have
    /// many.
    pub(crate) fn count_decided(&self, op_counts: OpCounts) {
        self.count(op_counts);
        *self.unreplicated.lock() += op_counts;
    }

    fn take_unreplicated(&self) -> OpCounts {
        std::mem::take(&mut *self.unreplicated.lock())
    }

    fn count(&self, op_counts: OpCounts) {
        self.ranges.fetch_add(op_counts.ranges, Relaxed);
        self.deletes.fetch_add(op_counts.deletes, Relaxed);
        self.transactions.fetch_add(op_counts.transactions, Relaxed);
    }

    pub(crate) fn report(&self, shared: &SharedState) -> ApplierReport {
        shared.read(|state| ApplierReport {
            keys: state.index().live_keys(),
            versions: state.index().versions(),
            resident_bytes: state.index().resident_bytes(),
            puts: self.puts.load(Relaxed),
            put_bytes: self.put_bytes.load(Relaxed),
            ranges: self.ranges.load(Relaxed) + shared.ranges(),
            deletes: self.deletes.load(Relaxed),
            transactions: self.transactions.load(Relaxed) + shared.transactions(),
        })
    }
}

/// The measurements of the applier.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ApplierReport {
    /// Existing keys.
    pub keys: usize,
    /// Readable versions of all keys.
    pub versions: usize,
    /// Bytes of values in memory.
    pub resident_bytes: usize,
    /// Puts since the start.
    pub puts: u64,
    /// Bytes of the keys and values of these puts.
    pub put_bytes: u64,
    /// Ranges read since the start, including compares and previous pairs in commands.
    pub ranges: u64,
    /// Delete requests since the start, regardless of how many keys each one deleted.
    pub deletes: u64,
    /// Transactions with several operations, as etcd counts them.
    pub transactions: u64,
}

#[cfg(test)]
mod tests {
    use model::{KeyRange, Lease, LeaseId, Position, RangeQuery, Scan, Version};

    use super::*;

    #[test]
    fn readers_between_the_steps_see_all_of_a_revision_or_nothing() {
        const KEYS: i64 = 3 * EFFECTS_PER_STEP as i64;
        const LEASE: LeaseId = LeaseId(7);
        let events = |revision: i64, version, lease| {
            (0..KEYS).map(move |key| {
                let (position, mod_revision) = (Position(revision * KEYS + key), Revision(revision));
                let version = Version { position, mod_revision, version, lease, ..Version::default() };
                Effect::Key(Event { key: key.to_string().into(), value: "".into(), version })
            })
        };
        let mut state = State::default();
        state.apply(&Effect::LeaseGranted(Lease { id: LEASE, ttl: 1, deadline_ms: 1 }));
        let effects = events(2, 1, LEASE).chain(events(3, 0, LeaseId::NONE));
        let mut effects = effects.chain([Effect::LeaseRevoked(LEASE)]).collect::<Vec<_>>().into_iter();
        let mut seen = Vec::new();
        while !effects.as_slice().is_empty() {
            apply_step(&mut state, &mut effects, &mut CommittedBatch::default());
            let count = RangeQuery { count_only: true, ..RangeQuery::new(KeyRange::From("0".into())) };
            let mut scan = Scan::begin(count, &state).unwrap();
            scan.step(&state, usize::MAX).unwrap();
            assert_eq!(state.has_staged(), seen.len() % 3 < 2);
            seen.push((state.revision().0, scan.finish().count, state.lease_count()));
        }
        assert_eq!(seen, [(1, 0, 1), (1, 0, 1), (2, KEYS, 1), (2, KEYS, 1), (2, KEYS, 1), (3, 0, 0)]);
    }
}
