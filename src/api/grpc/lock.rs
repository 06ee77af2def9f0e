//! The Lock service, and the queues that it shares with the Election service.
//!
//! A queue consists of the keys with one prefix. A client joins by putting the key `<name>/<lease ID in hex>`, attached to
//! its lease, and waits until no older key exists. The keys are those of etcd's client library, which uses the same
//! queues without these services (package `concurrency`).
//!
//! The lease makes a lock safe against clients that fail: its expiry deletes the key, and the next client
//! gets the lock. etcd implements both services with its own client library inside the server (`v3lock` and
//! `v3election`), so their errors are those of a client (`status::through_client`).

use std::mem;
use std::sync::Arc;

use actors::{
    CancelReason, INLINE_KEYS_MAX, Store, WatchCreate, WatchRequest, WatchResponse, WatchResponses,
};
use bytes::{BufMut, Bytes, BytesMut};
use model::{
    Access, Caller, Command, Compare, CompareResult, CompareTarget, DeleteRange, KeyRange, KeyValue, LeaseId,
    Operation, OperationReply, Put, RangeQuery, RangeReply, Reply, Revision, SortOrder, SortTarget, Txn,
    TxnReply,
};
use proto::v3lockpb as pb;
use proto::v3lockpb::lock_server::Lock;
use tokio::runtime::Handle;
use tonic::{Request, Response, Status};

use super::auth::credentials;
use super::lease::grant_command;
use super::status;
use crate::api::authentication::Credentials;
use crate::api::context::Context;
use crate::etcd_messages::value_bytes;
use crate::transport::offload_current_request;

/// The TTL of a lease that the server grants for a client without one, seconds. It is the default of the
/// client library. Nothing renews it, so a client without a lease of its own loses the lock after this time.
const DEFAULT_TTL: i64 = 60;

/// Locks. The holder of a lock is the first in its queue.
pub(super) struct LockService {
    pub(super) context: Arc<Context>,
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<pb::LockRequest>) -> Result<Response<pb::LockResponse>, Status> {
        let caller = self.context.caller(&request).await?;
        let credentials = credentials(&request);
        let request = request.into_inner();
        let lease = session_lease(&self.context, &caller, request.lease).await?;
        let queue = queue(&request.name);
        let entry = join(&self.context.store, &caller, &queue, lease, Bytes::new()).await?;
        // The transaction has already read the first key, so a free lock takes a single write.
        let revision = match entry.is_first {
            true => entry.revision,
            false => self.wait(&credentials, &queue, &entry).await?,
        };
        Ok(Response::new(pb::LockResponse { header: self.context.header(revision), key: entry.key }))
    }

    /// Deletes the key of a lock. As in etcd, the key is not checked: one that does not exist is no error.
    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        let caller = self.context.caller(&request).await?;
        let range = KeyRange::Single(request.into_inner().key);
        let command = Command::DeleteRange(DeleteRange { range, prev_kv: false });
        let committed =
            self.context.store.submit_for(caller, command).await.map_err(status::through_client)?;
        Ok(Response::new(pb::UnlockResponse { header: self.context.header(committed.revision) }))
    }
}

impl LockService {
    /// Waits until an entry is the first. Returns a revision at which its key still existed.
    async fn wait(
        &self,
        credentials: &Credentials,
        queue: &KeyRange,
        entry: &QueueEntry,
    ) -> Result<Revision, Status> {
        let leave = LeaveOnDrop::new(&self.context, credentials, entry);
        wait_until_first(&self.context, credentials, queue, entry.created).await?;
        // etcd's client library checks this too: a lock without a key protects nothing.
        let query = RangeQuery::new(KeyRange::Single(entry.key.clone()));
        let reply = read(&self.context, credentials, query).await?;
        leave.disarm();
        // The lease expired during the wait, and its key with it.
        if reply.kvs.is_empty() {
            return Err(Status::unknown("mutex: session is expired"));
        }
        Ok(reply.revision)
    }
}

/// The keys of a queue: all with the prefix `<name>/`. The end of the range is the next byte after the slash.
pub(super) fn queue(name: &[u8]) -> KeyRange {
    let with = |last: u8| {
        let mut key = BytesMut::with_capacity(name.len() + 1);
        key.put_slice(name);
        key.put_u8(last);
        key.freeze()
    };
    KeyRange::new(with(b'/'), with(b'/' + 1))
}

/// The key of a lease in a queue. Go prints a negative number in hexadecimal with a sign, and the keys must
/// be equal to share queues with Go clients.
fn key_of(queue: &KeyRange, lease: LeaseId) -> Bytes {
    let sign = if lease.0 < 0 { "-" } else { "" };
    let mut key = BytesMut::from(queue.start().as_ref());
    key.extend_from_slice(format!("{sign}{:x}", lease.0.unsigned_abs()).as_bytes());
    key.freeze()
}

/// The lease for an entry: the client's, or a new one if the client names none. The client's is renewed, because etcd's
/// client library does that when it begins a session.
pub(super) async fn session_lease(context: &Context, caller: &Caller, named: i64) -> Result<LeaseId, Status> {
    let lease = LeaseId(named);
    if lease != LeaseId::NONE {
        context.store.authorize(caller, Access::KeepAlive(lease)).map_err(status::through_client)?;
        context.store.lease_keep_alive(lease).await.map_err(status::through_client)?;
        return Ok(lease);
    }
    let command = grant_command(context, LeaseId::NONE, DEFAULT_TTL);
    match context.store.submit_for(caller.clone(), command).await.map_err(status::through_client)?.reply {
        Reply::LeaseGrant(granted) => Ok(granted.id),
        other => Err(status::unexpected_reply(&other)),
    }
}

/// The entry of a lease in a queue.
#[derive(Clone, Debug)]
pub(super) struct QueueEntry {
    /// The key. A client deletes it to release its lock.
    pub(super) key: Bytes,
    /// The create revision of the key. It determines the order of the queue.
    pub(super) created: Revision,
    /// The revision at which the key was created or found.
    pub(super) revision: Revision,
    /// The value of the key, if it existed before.
    pub(super) found: Option<Bytes>,
    /// Whether there is no older key.
    pub(super) is_first: bool,
}

/// Creates the entry of a lease in a queue, or finds the one that exists. Both happen in one transaction,
/// since a client may repeat a call whose response was lost.
pub(super) async fn join(
    store: &Store,
    caller: &Caller,
    queue: &KeyRange,
    lease: LeaseId,
    value: Bytes,
) -> Result<QueueEntry, Status> {
    let key = key_of(queue, lease);
    let put = Operation::Put(Put { key: key.clone(), value, lease, ..Put::default() });
    let get = Operation::Range(RangeQuery::new(KeyRange::Single(key.clone())));
    let first = Operation::Range(first(queue));
    let txn = Txn {
        compare: vec![created_at(&key, Revision(0))],
        success: vec![put, first.clone()],
        failure: vec![get, first],
    };
    let (revision, reply) = submit(store, caller, txn).await?;
    Ok(entry(key, revision, reply))
}

/// The entry that the transaction of [`join`] created or found.
fn entry(key: Bytes, revision: Revision, reply: TxnReply) -> QueueEntry {
    let mut replies = reply.responses.into_iter();
    let found = first_pair(replies.next());
    let created = found.as_ref().map_or(revision, |pair| pair.version.create_revision);
    let is_first = first_pair(replies.next()).is_none_or(|first| first.key == key);
    QueueEntry { key, created, revision, found: found.map(|pair| value_bytes(pair.value)), is_first }
}

/// The first pair of a range in a transaction; none for a put.
fn first_pair(reply: Option<OperationReply>) -> Option<KeyValue> {
    match reply {
        Some(OperationReply::Range(range)) => range.kvs.into_iter().next(),
        _ => None,
    }
}

/// Reads the first entry of a queue.
pub(super) fn first(queue: &KeyRange) -> RangeQuery {
    RangeQuery {
        limit: 1,
        sort_order: SortOrder::Ascending,
        sort_target: SortTarget::CreateRevision,
        ..RangeQuery::new(queue.clone())
    }
}

/// Reads the key before the entry with this create revision. Its value is not needed.
fn predecessor(queue: &KeyRange, created: Revision) -> RangeQuery {
    RangeQuery {
        sort_order: SortOrder::Descending,
        keys_only: true,
        max_create_revision: Revision(created.0 - 1),
        ..first(queue)
    }
}

/// The condition that a key has this create revision. Zero means that it does not exist.
pub(super) fn created_at(key: &Bytes, created: Revision) -> Compare {
    Compare {
        range: KeyRange::Single(key.clone()),
        target: CompareTarget::CreateRevision(created.0),
        result: CompareResult::Equal,
    }
}

/// Deletes an entry, but not one that was created later with the same key. The comparison protects a new
/// entry of the same lease, which could exist by the time of this request.
pub(super) fn leave(key: &Bytes, created: Revision) -> Txn {
    let range = KeyRange::Single(key.clone());
    let delete = Operation::DeleteRange(DeleteRange { range, prev_kv: false });
    Txn { compare: vec![created_at(key, created)], success: vec![delete], failure: Vec::new() }
}

/// Executes a linearizable read, as etcd's client does: a follower that lags may lack the entries ahead. Each read authenticates
/// the client anew, because users and roles may change while it waits.
pub(super) async fn read(
    context: &Context,
    credentials: &Credentials,
    query: RangeQuery,
) -> Result<RangeReply, Status> {
    let store = &context.store;
    // The order of a queue is not that of its keys, so the read visits them all.
    if store.estimate_keys(&query.range) > INLINE_KEYS_MAX {
        offload_current_request().await;
    }
    store.linearize().await.map_err(status::through_client)?;
    let caller = context.authenticate(credentials).await?;
    store.authorize(&caller, Access::Read(&query.range)).map_err(status::through_client)?;
    store.range(query).await.map_err(status::through_client)
}

/// Executes a transaction.
pub(super) async fn submit(store: &Store, caller: &Caller, txn: Txn) -> Result<(Revision, TxnReply), Status> {
    let committed =
        store.submit_for(caller.clone(), Command::Txn(txn)).await.map_err(status::through_client)?;
    match committed.reply {
        Reply::Txn(reply) => Ok((committed.revision, reply)),
        other => Err(status::unexpected_reply(&other)),
    }
}

/// Waits until a queue has no entry older than the one with this create revision.
///
/// Each client watches only the entry before its own. So the end of an entry wakes one client, and not all that wait.
pub(super) async fn wait_until_first(
    context: &Context,
    credentials: &Credentials,
    queue: &KeyRange,
    created: Revision,
) -> Result<(), Status> {
    loop {
        let reply = read(context, credentials, predecessor(queue, created)).await?;
        let Some(predecessor) = reply.kvs.into_iter().next() else {
            return Ok(());
        };
        // The loop reads the queue again: the deleted key may have belonged to a client that gave up, with
        // others before it.
        tokio::select! {
            () = context.shutdown.cancelled() => return Err(status::stopped()),
            deleted = until_deleted(&context.store, predecessor.key, reply.revision) => deleted?,
        }
    }
}

/// Waits until a key is deleted. Also returns if compaction ended the watch; the caller reads the queue again anyway.
async fn until_deleted(store: &Store, key: Bytes, since: Revision) -> Result<(), Status> {
    // From the revision of the read on, so that a delete right after it is not missed.
    let create = WatchCreate { no_put: true, ..watch_from(KeyRange::Single(key), since) };
    let mut responses = watch(store, create);
    loop {
        match responses.next().await {
            Some(WatchResponse::Created { .. } | WatchResponse::Progress { .. }) => {}
            Some(WatchResponse::Canceled { reason: CancelReason::Rejected(reason), .. }) => {
                return Err(Status::unknown(reason));
            }
            Some(WatchResponse::Events { .. } | WatchResponse::Canceled { .. }) => return Ok(()),
            None => return Err(status::stopped()),
        }
    }
}

/// A watch of a range from a revision, without options.
pub(super) fn watch_from(range: KeyRange, start_revision: Revision) -> WatchCreate {
    WatchCreate {
        watch_id: 0,
        range,
        start_revision,
        prev_kv: false,
        progress_notify: false,
        fragment: false,
        no_put: false,
        no_delete: false,
    }
}

/// Opens a stream with one watch. Dropping the responses closes it.
pub(super) fn watch(store: &Store, create: WatchCreate) -> WatchResponses {
    let (requests, responses) = store.open_watch_stream();
    requests.send(WatchRequest::Create(create));
    responses
}

/// Deletes an entry when it is dropped: tonic drops the call of a client that goes away, whose entry must not block the
/// queue until its lease expires.
pub(super) struct LeaveOnDrop {
    /// To delete the entry.
    context: Arc<Context>,
    credentials: Credentials,
    /// The key and its create revision; none if it is to be kept.
    entry: Option<(Bytes, Revision)>,
}

impl LeaveOnDrop {
    pub(super) fn new(context: &Arc<Context>, credentials: &Credentials, entry: &QueueEntry) -> Self {
        let entry = Some((entry.key.clone(), entry.created));
        Self { context: Arc::clone(context), credentials: credentials.clone(), entry }
    }

    /// Keeps the entry.
    pub(super) fn disarm(mut self) {
        self.entry = None;
    }
}

impl Drop for LeaveOnDrop {
    fn drop(&mut self) {
        let (Some((key, created)), Ok(runtime)) = (self.entry.take(), Handle::try_current()) else {
            return;
        };
        let (context, credentials) = (Arc::clone(&self.context), mem::take(&mut self.credentials));
        runtime.spawn(async move {
            let left = async {
                let caller = context.authenticate(&credentials).await?;
                submit(&context.store, &caller, leave(&key, created)).await
            };
            if let Err(error) = left.await {
                tracing::debug!(%error, "cannot delete the key of a client that left a queue; it is deleted when its lease expires");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use model::{Value, Version};

    use super::*;

    fn pair(key: &'static str, created: i64) -> KeyValue {
        let version = Version { create_revision: Revision(created), ..Version::default() };
        let value = Value::Resident(Bytes::from_static(b"v"));
        KeyValue { key: Bytes::from_static(key.as_bytes()), value, version }
    }

    fn range(pairs: Vec<KeyValue>) -> OperationReply {
        OperationReply::Range(RangeReply { kvs: pairs, ..RangeReply::default() })
    }

    #[test]
    fn a_queue_has_the_keys_with_its_name_and_a_slash() {
        let queue = queue(b"q");
        assert!(queue.contains(b"q/1") && queue.contains(b"q/") && queue.contains(b"q/\xff"));
        assert!(!queue.contains(b"q") && !queue.contains(b"q0") && !queue.contains(b"qq/1"));
    }

    #[test]
    fn keys_end_with_the_lease_id_in_hex() {
        assert_eq!(key_of(&queue(b"q"), LeaseId(0x694d_a202)), "q/694da202");
        assert_eq!(key_of(&queue(b""), LeaseId(-31)), "/-1f");
    }

    #[test]
    fn a_new_entry_has_the_revision_of_its_creation() {
        let reply = TxnReply {
            succeeded: true,
            responses: vec![
                OperationReply::Put(Revision(9), model::PutReply::default()),
                range(vec![pair("q/1", 4)]),
            ],
        };
        let entry = entry(Bytes::from_static(b"q/2"), Revision(9), reply);
        assert_eq!((entry.created, entry.found, entry.is_first), (Revision(9), None, false));
    }

    #[test]
    fn an_existing_entry_keeps_its_create_revision() {
        let reply = TxnReply { succeeded: false, responses: vec![range(vec![pair("q/1", 4)]); 2] };
        let entry = entry(Bytes::from_static(b"q/1"), Revision(9), reply);
        assert_eq!((entry.created, entry.is_first), (Revision(4), true));
        assert_eq!(entry.found, Some(Bytes::from_static(b"v")));
    }

    #[test]
    fn the_predecessor_is_the_newest_of_the_older_keys() {
        let query = predecessor(&queue(b"q"), Revision(9));
        assert_eq!(
            (query.max_create_revision, query.sort_order, query.limit),
            (Revision(8), SortOrder::Descending, 1)
        );
    }
}
