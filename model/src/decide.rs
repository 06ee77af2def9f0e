//! The rules of etcd: decides which effects a command has, or why it is rejected.
//!
//! [`validate`] checks what needs no state, before a command enters the write pipeline. [`decide`] does the rest.
//!
//! The order of the checks is etcd's, because a request that breaks two rules must get the same error.
//! Everything that can fail is checked before the first effect where possible; otherwise the overlay undoes
//! the effects, and the revision is not used.

#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::scan::resolve_revision;
use crate::space::{precedes_compaction, space_cost};
use crate::state::TxnOps;
use crate::{
    Alarm, AlarmAction, AuthChange, Command, CommandError, Compare, CompareResult, CompareTarget,
    DeleteRange, DeleteRangeReply, Effect, Event, KeyRange, KeyValue, Lease, LeaseGrant, LeaseGrantReply,
    LeaseId, Operation, OperationReply, Overlay, Position, Put, PutReply, RangeQuery, RangeReply, Reply,
    Revision, Scan, State, Txn, TxnReply, Value, Version,
};

/// The longest TTL that etcd grants, seconds. `MaxLeaseTTL` in `lease/lessor.go`.
const MAX_TTL: i64 = 9_000_000_000;

/// The most keys that a transaction visits in all its ranges but the longest: about five milliseconds, in which nothing
/// else is decided. A single range may have any length, as that of a delete.
///
/// etcd has no such limit, and serves no other request meanwhile. Transactions that only read do not come here.
const MAX_VISITS: usize = 100_000;
/// A value that a range reads from the log takes as long as so many visits.
const VISITS_PER_VALUE: usize = 500;
/// The most bytes that a transaction returns in all its ranges but the largest: more than 128 of the largest values.
///
/// etcd has no such limit, so a request of 1 kB can make it copy the whole store 128 times.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// Limits the cost of all ranges of a transaction but the most expensive one, which a request of its own could read as well.
#[derive(Debug)]
pub struct RangeBudget {
    left: usize,
    largest: usize,
}

impl RangeBudget {
    fn new(limit: usize) -> Self {
        Self { left: limit, largest: 0 }
    }

    /// The budget for the bytes of a response.
    #[must_use]
    pub fn for_response() -> Self {
        Self::new(MAX_RESPONSE_BYTES)
    }

    /// Adds the cost of a range.
    ///
    /// # Errors
    /// [`CommandError::TooManyOperations`] if it exceeds the budget.
    pub fn add(&mut self, cost: usize) -> Result<(), CommandError> {
        self.left = self.left.checked_sub(cost.min(self.largest)).ok_or(CommandError::TooManyOperations)?;
        self.largest = self.largest.max(cost);
        Ok(())
    }
}

/// Configured limits of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of operations in a transaction, including nested ones (`--max-txn-ops`).
    pub max_txn_ops: usize,
    /// The shortest granted TTL, seconds. Shorter requests get this TTL. etcd requires one and a half
    /// election timeouts, rounded up, so that a lease survives an election; the default is the result for its
    /// default timeout of one second.
    pub min_lease_ttl: i64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { max_txn_ops: 128, min_lease_ttl: 2 }
    }
}

/// Rejects a command that is invalid in every state, before it enters the write pipeline.
pub fn validate(command: &Command, limits: Limits) -> Result<(), CommandError> {
    match command {
        Command::Put(put) => validate_put(put),
        Command::DeleteRange(delete) => require_key(delete.range.start()),
        Command::Txn(txn) => txn.validate(limits),
        _ => Ok(()),
    }
}

impl RangeQuery {
    /// Rejects a query without a key.
    pub fn validate(&self) -> Result<(), CommandError> {
        require_key(self.range.start())
    }

    /// The revision that the query reads inside a transaction. Unlike in a range request, a negative revision is
    /// not the newest one there (etcd quirk).
    pub fn resolve_in_txn(&self, newest: Revision, compacted: Revision) -> Result<Revision, CommandError> {
        if self.revision.0 < 0 && self.revision < compacted {
            return Err(CommandError::Compacted);
        }
        resolve_revision(self.revision, newest, compacted)
    }
}

fn require_key(key: &[u8]) -> Result<(), CommandError> {
    if key.is_empty() { Err(CommandError::EmptyKey) } else { Ok(()) }
}

fn validate_put(put: &Put) -> Result<(), CommandError> {
    require_key(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return Err(CommandError::ValueProvided);
    }
    if put.ignore_lease && put.lease.0 != 0 {
        return Err(CommandError::LeaseProvided);
    }
    Ok(())
}

/// Limits the largest of conditions and branches. Nested transactions share the remainder, as in etcd.
fn validate_txn(txn: &Txn, max_ops: usize) -> Result<(), CommandError> {
    let ops = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let ops_left = max_ops.checked_sub(ops).ok_or(CommandError::TooManyOperations)?;
    txn.compare.iter().try_for_each(|condition| require_key(condition.range.start()))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|operation| validate_operation(operation, ops_left))
}

fn validate_operation(operation: &Operation, ops_left: usize) -> Result<(), CommandError> {
    match operation {
        Operation::Range(query) => query.validate(),
        Operation::Put(put) => validate_put(put),
        Operation::DeleteRange(delete) => require_key(delete.range.start()),
        Operation::Txn(inner) => validate_txn(inner, ops_left),
        Operation::Missing => Err(CommandError::KeyNotFound),
    }
}

/// The keys that a branch puts and the ranges that it deletes, including nested transactions.
///
/// A port of etcd's `checkIntervals` (`server/etcdserver/api/v3rpc/key.go`), quirks included.
#[derive(Default)]
struct WrittenKeys {
    puts: BTreeSet<Bytes>,
    deletes: Vec<KeyRange>,
}

impl WrittenKeys {
    /// Fails if the branch already puts or deletes the key.
    fn add_put(&mut self, key: &Bytes) -> Result<(), CommandError> {
        if self.deletes_key(key) || !self.puts.insert(key.clone()) {
            return Err(CommandError::DuplicateKey);
        }
        Ok(())
    }

    /// Whether an earlier delete conflicts with a put of this key. etcd ignores deletes of all keys from one on: their
    /// `range_end` is a zero byte, which its interval tree takes for an end before the start.
    fn deletes_key(&self, key: &Bytes) -> bool {
        self.deletes.iter().any(|range| !matches!(range, KeyRange::From(_)) && range.contains(key))
    }

    /// Adds a nested transaction. Only one of its branches runs, so both may put the same key.
    fn add_nested(&mut self, success: Self, failure: Self) -> Result<(), CommandError> {
        success.puts.iter().try_for_each(|key| self.add_put(key))?;
        for key in &failure.puts {
            if !success.puts.contains(key) {
                self.add_put(key)?;
            }
        }
        self.deletes.extend(success.deletes);
        self.deletes.extend(failure.deletes);
        Ok(())
    }
}

/// Rejects a branch that puts a key twice, or puts and deletes it.
fn check_duplicate_keys(branch: &[Operation]) -> Result<WrittenKeys, CommandError> {
    let mut written = WrittenKeys::default();
    for operation in branch {
        if let Operation::DeleteRange(delete) = operation {
            written.deletes.push(delete.range.clone());
        }
    }
    for operation in branch {
        if let Operation::Txn(inner) = operation {
            written
                .add_nested(check_duplicate_keys(&inner.success)?, check_duplicate_keys(&inner.failure)?)?;
        }
    }
    for operation in branch {
        if let Operation::Put(put) = operation {
            written.add_put(&put.key)?;
        }
    }
    Ok(written)
}

/// The result of a command: the effects to store, and the reply to send once they are durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The revision for the header of the response.
    pub revision: Revision,
    /// The effects, in order. They must be durable before the reply is sent or the state changes.
    pub effects: Vec<Effect>,
    /// The reply. Values in it may be [`Value::Stored`]; the caller loads them.
    pub reply: Reply,
}

/// The context in which one command is decided.
struct Decider<'a> {
    state: &'a State,
    overlay: &'a mut Overlay,
    values: &'a dyn ValueSource,
    limits: Limits,
    /// The newest revision before this command.
    base_revision: Revision,
    effects: Vec<Effect>,
    /// Operations of the current store transaction, for etcd's metrics.
    ops: TxnOps,
    visited: RangeBudget,
    returned: RangeBudget,
    /// The rows whose values the reply needs from the log, and how often.
    returned_rows: BTreeMap<Position, usize>,
}

/// Decides a [valid](crate::validate) command on the newest state, and records the effects in the overlay, so that
/// the next decision builds on them.
///
/// # Errors
/// The reason why the command was rejected. State and overlay are unchanged.
pub fn decide(
    command: Command,
    state: &State,
    overlay: &mut Overlay,
    values: &dyn ValueSource,
    limits: Limits,
) -> Result<Decision, CommandError> {
    check_alarms(&command, state, overlay)?;
    let base_revision = overlay.revision();
    let position = overlay.position();
    let mut decider = Decider {
        state,
        overlay,
        values,
        limits,
        base_revision,
        effects: Vec::new(),
        ops: TxnOps::default(),
        visited: RangeBudget::new(MAX_VISITS),
        returned: RangeBudget::for_response(),
        returned_rows: BTreeMap::new(),
    };
    let result = decider.decide(command);
    decider.count_ops();
    match result {
        Ok(reply) => Ok(Decision { revision: decider.overlay.revision(), effects: decider.effects, reply }),
        Err(error) => {
            decider.overlay.undo(&decider.effects, base_revision, position);
            Err(error)
        }
    }
}

/// Rejects commands that an active alarm forbids: NOSPACE those that need space, CORRUPT all that change the store.
/// Purges and changes of alarms always pass, as the way out of an alarm, and so do those of users.
///
/// etcd replaces its applier while an alarm is active (`apply/capped.go`, `apply/corrupt.go`). Read-only
/// transactions and lease renewals pass a CORRUPT alarm because they do not reach etcd's applier.
fn check_alarms(command: &Command, state: &State, overlay: &Overlay) -> Result<(), CommandError> {
    if overlay.alarms().is_empty()
        || matches!(command, Command::Alarm(_) | Command::Purge(_) | Command::Auth(_))
    {
        return Ok(());
    }
    let reads_only = matches!(command, Command::Txn(txn) if txn.is_read_only());
    if overlay.is_raised(Alarm::Corrupt) && !reads_only && !matches!(command, Command::LeaseRenew { .. }) {
        return Err(CommandError::Corrupt);
    }
    if overlay.is_raised(Alarm::NoSpace) && space_cost(command) > 0 && !precedes_compaction(command, state) {
        return Err(CommandError::NoSpace);
    }
    Ok(())
}

impl Decider<'_> {
    /// Applies the rules of one command. May record effects before it fails; the caller undoes them.
    fn decide(&mut self, command: Command) -> Result<Reply, CommandError> {
        match command {
            Command::Put(put) => {
                self.check_put(&put)?;
                Ok(Reply::Put(self.put(put)?))
            }
            Command::DeleteRange(delete) => Ok(Reply::DeleteRange(self.delete_range(&delete)?)),
            Command::Txn(txn) => self.txn(txn),
            Command::Compact(revision) => self.compact(revision),
            Command::LeaseGrant(grant) => self.lease_grant(grant),
            Command::LeaseRenew { id, deadline_ms } => self.lease_renew(id, deadline_ms),
            Command::LeaseRevoke(id) => self.lease_revoke(id),
            Command::Purge(positions) => Ok(self.purge(positions)),
            Command::Alarm(action) => Ok(self.alarm(action)),
            Command::Auth(change) => self.change_auth(change),
        }
    }

    /// The newest pairs of a range, in key order.
    fn pairs(&mut self, range: &KeyRange) -> Result<Vec<KeyValue>, CommandError> {
        if let KeyRange::Single(key) = range {
            return Ok(self.view().latest(key).into_iter().collect());
        }
        let newest = self.overlay.revision();
        Ok(self.scan(RangeQuery::new(range.clone()), newest)?.into_pairs())
    }

    /// Runs a range query inside a transaction.
    fn range(&mut self, query: RangeQuery) -> Result<RangeReply, CommandError> {
        let at = if query.revision.0 > 0 { query.revision } else { self.overlay.revision() };
        let mut scan = self.scan(query, at)?;
        if scan.sorts_by_value() {
            scan.pairs_mut().iter_mut().try_for_each(|pair| self.load_value(pair))?;
        }
        let reply = scan.finish();
        let mut bytes = 0;
        for pair in &reply.kvs {
            bytes += pair.key.len();
            match &pair.value {
                Value::Resident(value) => bytes += value.len(),
                // Its length is unknown, but only repetitions make a response larger than the store.
                Value::Stored(row) => {
                    let times = self.returned_rows.entry(*row).or_default();
                    *times += 1;
                    // A client may read a range before and after its writes.
                    if *times > 2 {
                        self.visited.add(VISITS_PER_VALUE)?;
                    }
                }
            }
        }
        self.returned.add(bytes)?;
        Ok(reply)
    }

    /// Loads a value of a range into memory.
    fn load_value(&mut self, pair: &mut KeyValue) -> Result<(), CommandError> {
        if matches!(pair.value, Value::Stored(_)) {
            self.visited.add(VISITS_PER_VALUE)?;
        }
        self.view().load_value(pair)
    }

    /// Reads the pairs of a query at revision `at`, including effects that are not yet applied.
    fn scan(&mut self, query: RangeQuery, at: Revision) -> Result<Scan, CommandError> {
        let range = query.range.clone();
        let mut scan = Scan::new(query, at, self.overlay.revision(), Vec::new());
        for event in self.overlay.events_at(&range, at) {
            scan.replace(self.state, &event.key, pair_of(event).as_ref());
        }
        scan.complete(self.state);
        self.visited.add(scan.visited())?;
        Ok(scan)
    }

    /// Ends the current store transaction in the operation counts.
    fn count_ops(&mut self) {
        self.overlay.count(std::mem::take(&mut self.ops));
    }

    /// The newest state, including the effects of this command so far.
    fn view(&self) -> View<'_> {
        View { state: self.state, overlay: self.overlay, values: self.values }
    }

    /// The revision of this command's changes. All changes of a transaction have the same one, and a command
    /// without changes leaves it unused.
    fn new_revision(&self) -> Revision {
        self.base_revision.next()
    }

    /// Records an effect, so that later operations of the same transaction see it.
    fn emit(&mut self, effect: Effect) {
        self.overlay.record(&effect);
        self.effects.push(effect);
    }

    /// Checks a put before its transaction writes anything.
    fn check_put(&mut self, put: &Put) -> Result<(), CommandError> {
        if put.lease != LeaseId::NONE && self.view().lease(put.lease).is_none() {
            return Err(CommandError::LeaseNotFound);
        }
        self.ops.ranges += u64::from(put.reads_previous());
        if !put.ignore_value && !put.ignore_lease {
            return Ok(());
        }
        let mut existing = self.view().latest(&put.key).ok_or(CommandError::KeyNotFound)?;
        if put.ignore_value { self.view().load_value(&mut existing) } else { Ok(()) }
    }

    fn put(&mut self, put: Put) -> Result<PutReply, CommandError> {
        self.ops.puts += 1;
        let before = self.view().latest(&put.key);
        let event = self.put_event(&put, before.as_ref())?;
        self.emit(Effect::Key(event));
        Ok(PutReply { prev_kv: before.filter(|_| put.prev_kv) })
    }

    /// The new version of a key: it counts from 1 again if the key did not exist.
    fn put_event(&self, put: &Put, before: Option<&KeyValue>) -> Result<Event, CommandError> {
        let version = before.map(|pair| pair.version).unwrap_or_default();
        let create_revision =
            if version.is_tombstone() { self.new_revision() } else { version.create_revision };
        Ok(Event {
            key: before.map_or_else(|| self.shared_key(&put.key), |pair| pair.key.clone()),
            value: self.put_value(put, before)?,
            version: Version {
                position: self.overlay.position().next(),
                mod_revision: self.new_revision(),
                create_revision,
                version: version.version + 1,
                lease: if put.ignore_lease { version.lease } else { put.lease },
            },
        })
    }

    /// Copies the value: a slice of the request buffer would keep the whole request in memory.
    fn put_value(&self, put: &Put, before: Option<&KeyValue>) -> Result<Bytes, CommandError> {
        let Some(existing) = before.filter(|_| put.ignore_value) else {
            return Ok(Bytes::copy_from_slice(&put.value));
        };
        let mut existing = existing.clone();
        self.view().load_value(&mut existing)?;
        match existing.value {
            Value::Resident(value) => Ok(value),
            Value::Stored(_) => Err(CommandError::ValueUnavailable),
        }
    }

    /// Reuses the allocation of the indexed key, or copies a new one.
    fn shared_key(&self, key: &Bytes) -> Bytes {
        self.state.index().get(key).map_or_else(|| Bytes::copy_from_slice(key), |entry| entry.key.clone())
    }

    fn delete_range(&mut self, delete: &DeleteRange) -> Result<DeleteRangeReply, CommandError> {
        self.ops.ranges += u64::from(delete.prev_kv);
        self.ops.deletes += 1;
        let deleted_pairs = self.pairs(&delete.range)?;
        for pair in &deleted_pairs {
            self.emit_delete(pair.key.clone());
        }
        let deleted = i64::try_from(deleted_pairs.len()).unwrap_or(i64::MAX);
        Ok(DeleteRangeReply { deleted, prev_kvs: if delete.prev_kv { deleted_pairs } else { Vec::new() } })
    }

    /// Deletes a key by a tombstone, which watchers and reads of older revisions need.
    fn emit_delete(&mut self, key: Bytes) {
        let position = self.overlay.position().next();
        let version = Version { position, mod_revision: self.new_revision(), ..Version::default() };
        self.emit(Effect::Key(Event { key, value: Bytes::new(), version }));
    }

    /// The compact revision must grow and must not exceed the newest revision. Unreadable history is only
    /// marked here; the compactor purges its rows later.
    fn compact(&mut self, revision: Revision) -> Result<Reply, CommandError> {
        if revision <= self.overlay.compact_revision() {
            return Err(CommandError::Compacted);
        }
        if revision > self.overlay.revision() {
            return Err(CommandError::FutureRevision);
        }
        self.emit(Effect::Compacted(revision));
        Ok(Reply::Done)
    }

    fn purge(&mut self, positions: Vec<Position>) -> Reply {
        self.emit(Effect::Purged(positions));
        Reply::Done
    }

    /// Raising an active alarm or clearing an inactive one changes nothing, as in etcd.
    fn alarm(&mut self, action: AlarmAction) -> Reply {
        let (effect, changes) = match action {
            AlarmAction::Activate(alarm) => {
                (Effect::AlarmRaised(alarm), !self.overlay.alarms().contains(&alarm))
            }
            AlarmAction::Deactivate(alarm) => {
                (Effect::AlarmCleared(alarm), self.overlay.alarms().contains(&alarm))
            }
        };
        if changes {
            self.emit(effect);
        }
        Reply::Alarm(changes)
    }

    fn change_auth(&mut self, change: AuthChange) -> Result<Reply, CommandError> {
        if let Some(changed) = self.overlay.auth().changed(change)? {
            self.emit(Effect::AuthChanged(Arc::new(changed)));
        }
        Ok(Reply::Auth(self.overlay.auth().changes))
    }
}

impl Decider<'_> {
    /// Grants a lease. Its stored deadline includes slack for keep-alives: see [`Lease::slack_ms`].
    fn lease_grant(&mut self, grant: LeaseGrant) -> Result<Reply, CommandError> {
        let id = if grant.id == LeaseId::NONE { grant.chosen } else { grant.id };
        if grant.ttl > MAX_TTL {
            return Err(CommandError::LeaseTtlTooLarge);
        }
        if self.view().lease(id).is_some() {
            return Err(CommandError::LeaseExists);
        }
        let ttl = grant.ttl.max(self.limits.min_lease_ttl);
        let deadline_ms =
            grant.now_ms.saturating_add(Lease::ttl_ms(ttl)).saturating_add(Lease::slack_ms(ttl));
        self.emit(Effect::LeaseGranted(Lease { id, ttl, deadline_ms }));
        Ok(Reply::LeaseGrant(LeaseGrantReply { id, ttl }))
    }

    /// Moves the stored deadline. The lease actor sends this only when a keep-alive exceeds the slack.
    fn lease_renew(&mut self, id: LeaseId, deadline_ms: i64) -> Result<Reply, CommandError> {
        let lease = self.view().lease(id).ok_or(CommandError::LeaseNotFound)?;
        self.emit(Effect::LeaseRenewed(Lease { deadline_ms, ..lease }));
        Ok(Reply::Done)
    }

    /// Deletes all keys of the lease in one revision, in key order. A lease without keys takes no revision.
    /// The deletes and the end of the lease are in one batch, so a crash cannot leave keys without their
    /// lease.
    fn lease_revoke(&mut self, id: LeaseId) -> Result<Reply, CommandError> {
        self.view().lease(id).ok_or(CommandError::LeaseNotFound)?;
        for key in self.overlay.lease_keys(self.state, id) {
            self.ops.deletes += 1;
            self.emit_delete(key);
        }
        self.emit(Effect::LeaseRevoked(id));
        Ok(Reply::Done)
    }
}

/// The selected branch of a transaction.
///
/// Like etcd, evaluates the conditions of all nested transactions before anything is written.
///
/// This is `compareToPath` in etcd's `txn/txn.go`. A nested condition therefore does not see the writes of
/// the operations before it.
struct Plan {
    succeeded: bool,
    steps: Vec<Step>,
}

enum Step {
    Operation(Operation),
    Txn(Plan),
}

impl Decider<'_> {
    /// Etcd evaluates conditions and checks in a first store transaction and writes in a second one, which matters
    /// only for its operation counts.
    fn txn(&mut self, txn: Txn) -> Result<Reply, CommandError> {
        let read_only = txn.is_read_only();
        let plan = self.plan(txn)?;
        self.check(&plan)?;
        if !read_only {
            self.count_ops();
        }
        Ok(Reply::Txn(self.run(plan)?))
    }

    /// Selects the branches of a transaction and its nested ones. Conditions after the first failed one are skipped,
    /// since their values may have to be read from disk.
    fn plan(&mut self, txn: Txn) -> Result<Plan, CommandError> {
        let mut succeeded = true;
        for condition in &txn.compare {
            succeeded = succeeded && self.evaluate(condition)?;
        }
        let branch = if succeeded { txn.success } else { txn.failure };
        let step = |operation| match operation {
            Operation::Txn(inner) => self.plan(inner).map(Step::Txn),
            other => Ok(Step::Operation(other)),
        };
        Ok(Plan { succeeded, steps: branch.into_iter().map(step).collect::<Result<_, _>>()? })
    }

    /// Whether a condition holds for all keys of its range.
    fn evaluate(&mut self, condition: &Compare) -> Result<bool, CommandError> {
        self.ops.ranges += 1;
        let mut pairs = self.pairs(&condition.range)?;
        if pairs.is_empty() {
            return Ok(holds_when_missing(condition));
        }
        let is_single = pairs.len() == 1;
        for pair in &mut pairs {
            if matches!(condition.target, CompareTarget::Value(_)) {
                if is_single { self.view().load_value(pair)? } else { self.load_value(pair)? }
            }
            if !holds_for(condition, pair) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Checks all operations before the first write, so that a transaction is all or nothing.
    fn check(&mut self, plan: &Plan) -> Result<(), CommandError> {
        plan.steps.iter().try_for_each(|step| match step {
            Step::Txn(inner) => self.check(inner),
            Step::Operation(Operation::Range(query)) => {
                query.resolve_in_txn(self.overlay.revision(), self.overlay.compact_revision()).map(drop)
            }
            Step::Operation(Operation::Put(put)) => self.check_put(put),
            Step::Operation(_) => Ok(()),
        })
    }

    /// Executes a checked plan. Each operation sees the effects of the earlier ones.
    fn run(&mut self, plan: Plan) -> Result<TxnReply, CommandError> {
        let succeeded = plan.succeeded;
        let responses = plan.steps.into_iter().map(|step| self.run_step(step)).collect::<Result<_, _>>()?;
        Ok(TxnReply { succeeded, responses })
    }

    fn run_step(&mut self, step: Step) -> Result<OperationReply, CommandError> {
        match step {
            Step::Txn(inner) => Ok(OperationReply::Txn(self.run(inner)?)),
            Step::Operation(Operation::Range(query)) => {
                self.ops.ranges += 1;
                Ok(OperationReply::Range(self.range(query)?))
            }
            Step::Operation(Operation::Put(put)) => {
                self.ops.ranges += u64::from(put.reads_previous());
                Ok(OperationReply::Put(self.new_revision(), self.put(put)?))
            }
            Step::Operation(Operation::DeleteRange(delete)) => {
                let reply = self.delete_range(&delete)?;
                Ok(OperationReply::DeleteRange(self.overlay.revision(), reply))
            }
            Step::Operation(Operation::Txn(_) | Operation::Missing) => Err(CommandError::KeyNotFound),
        }
    }
}

impl Compare {
    /// Whether the condition holds for all pairs of its range, whose values are in memory.
    #[must_use]
    pub fn holds(&self, pairs: &[KeyValue]) -> bool {
        match pairs {
            [] => holds_when_missing(self),
            pairs => pairs.iter().all(|pair| holds_for(self, pair)),
        }
    }
}

/// A missing key compares as if all its numbers were zero. A comparison of its value never holds.
fn holds_when_missing(condition: &Compare) -> bool {
    let missing =
        KeyValue { key: Bytes::new(), value: Value::Resident(Bytes::new()), version: Version::default() };
    !matches!(condition.target, CompareTarget::Value(_)) && holds_for(condition, &missing)
}

/// Compares one pair. A stored value never matches: the caller loads values before it compares them.
fn holds_for(condition: &Compare, pair: &KeyValue) -> bool {
    let version = &pair.version;
    let revision = |actual: Revision, wanted: &i64| actual.0.cmp(wanted);
    let ordering = match &condition.target {
        CompareTarget::Version(wanted) => version.version.cmp(wanted),
        CompareTarget::CreateRevision(wanted) => revision(version.create_revision, wanted),
        CompareTarget::ModRevision(wanted) => revision(version.mod_revision, wanted),
        CompareTarget::Lease(wanted) => version.lease.0.cmp(wanted),
        CompareTarget::Value(wanted) => match &pair.value {
            Value::Resident(value) => value.cmp(wanted),
            Value::Stored(_) => return false,
        },
        CompareTarget::Unknown => Ordering::Equal,
    };
    match condition.result {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::NotEqual => ordering.is_ne(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
        CompareResult::Unknown => true,
    }
}

impl Put {
    /// Whether etcd reads the previous pair, which it counts as a range operation.
    fn reads_previous(&self) -> bool {
        self.prev_kv || self.ignore_value || self.ignore_lease
    }
}

impl Txn {
    /// Rejects a transaction that is invalid in every state.
    pub fn validate(&self, limits: Limits) -> Result<(), CommandError> {
        validate_txn(self, limits.max_txn_ops)?;
        check_duplicate_keys(&self.success)?;
        check_duplicate_keys(&self.failure).map(drop)
    }

    /// Whether etcd treats the transaction as read-only. Nested transactions always count as writes.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|operation| matches!(operation, Operation::Range(_)))
    }
}

/// Reads values that are not in memory.
pub trait ValueSource {
    /// The value of a log row; none if it cannot be read.
    fn value(&self, position: Position) -> Option<Bytes>;
}

/// Reads the newest state, including effects that are not yet durable.
#[derive(Clone, Copy)]
struct View<'a> {
    /// The applied state.
    state: &'a State,
    /// Effects that are decided but not yet applied.
    overlay: &'a Overlay,
    /// Reads values that are not in memory.
    values: &'a dyn ValueSource,
}

impl View<'_> {
    /// The newest revision.
    fn revision(&self) -> Revision {
        self.overlay.revision()
    }

    /// The newest pair of `key`, if it exists.
    fn latest(&self, key: &[u8]) -> Option<KeyValue> {
        match self.overlay.event_at(key, self.revision()) {
            Some(event) => pair_of(event),
            None => self.state.pair_at(key, self.revision()),
        }
    }

    /// Loads the value of a pair into memory.
    fn load_value(&self, pair: &mut KeyValue) -> Result<(), CommandError> {
        if let Value::Stored(position) = pair.value {
            pair.value = Value::Resident(self.values.value(position).ok_or(CommandError::ValueUnavailable)?);
        }
        Ok(())
    }

    /// The lease with this ID.
    fn lease(&self, id: LeaseId) -> Option<Lease> {
        self.overlay.lease(id).unwrap_or_else(|| self.state.lease(id))
    }
}

/// The pair after an event; none after a delete.
fn pair_of(event: &Event) -> Option<KeyValue> {
    (!event.is_delete()).then(|| KeyValue {
        key: event.key.clone(),
        value: Value::Resident(event.value.clone()),
        version: event.version,
    })
}
