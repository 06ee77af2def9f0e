//! The KV service: reads and writes of keys.
//!
//! A write becomes a [`Command`] for the pipeline, whose reply arrives when the change is durable. A read does not enter
//! the pipeline: it waits until this member is up to date, and then reads the state in memory.
//!
//! The life of a write:
//!
//! 1. The service checks its size, converts it without a copy of keys and values, and submits it to the
//!    `Store`.
//! 2. The pipeline decides it against the newest state, which determines reply and revision, and adds its
//!    effects to a batch.
//! 3. When the batch is committed, its effects are applied, and then the reply arrives here. So a client that
//!    has a response finds its write with every later read of this member.
//!
//! The life of a read:
//!
//! 1. `linearize` confirms the leader with a majority of the members. On a single server it returns at once.
//! 2. Short ranges are read on the thread of the connection, and long ones on another
//!    (`offload_current_request`).
//! 3. The pairs are encoded while they are read, see `range_response.rs`.

use std::sync::Arc;
use std::time::Instant;

use actors::{Committed, INLINE_KEYS_MAX, RangeChunks, RangePart, TxnRanges};
use bytes::Bytes;
use futures_util::stream;
use model::{
    Access, Caller, Command, CommandError, KeyRange, Operation, PairSink as _, RangeBudget, RangeQuery,
    RangeReply, Reply, Revision, SortOrder, Txn,
};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::kv_server::Kv;
use proto::etcdserverpb::request_op::Request as Operand;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::auth::split;
use super::range_response::{EncodedBody, EncodedMessage, FRONT_BYTES, RangeEncoder, respond, txn_response};
use super::status;
use crate::api::context::Context;
use crate::etcd_messages::{self, check_size};
use crate::streaming::{ResponseStream, Shutdown, StreamingCall, on_shutdown};
use crate::transport::{is_inline, offload_current_request};

/// The most bytes of a chunk of a streamed range. The server holds each chunk three times: as pairs, encoded,
/// and in the buffers of the connection. With 0.5 instead of 1.5 MiB, each stream takes 2.9 instead of 6.9
/// MiB.
const CHUNK_BYTES_MAX: usize = 512 << 10;
/// The most pairs of a range that begins on the thread of its connection. A larger range would delay the
/// other requests of that thread, and so do large values: the range then moves while it is read. kube-apiserver reads pages of
/// 500. Counting and single keys are always short.
const SHORT_RANGE: i64 = 512;
/// The same while writes are in progress, because each of them needs the thread several times. This raised
/// mixed traffic from 14,450 to 18,640 requests a second.
const SHORT_RANGE_BESIDE_WRITES: i64 = 64;
/// Limits the short ranges that move because of writes. More would only wait for each other: the limit lowered the p99 latency
/// of mixed traffic from 24 to 18 ms.
static OFFLOADED_PAGES: Semaphore = Semaphore::const_new(4);

/// Limits the transactions that write and return a long range; others wait. Their pairs are in memory before they count as a
/// response.
static LONG_WRITES: Semaphore = Semaphore::const_new(4);

/// Reads and writes of keys.
pub(super) struct KvService {
    pub(super) context: Arc<Context>,
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let (credentials, request) = split(request);
        let serializable = request.serializable;
        let query = etcd_messages::range_query(request).map_err(status::rejected)?;
        let store = &self.context.store;
        // A request can only change its thread while it waits, so this comes before the read.
        let is_page = store.has_writes_in_flight() && may_exceed(&query, SHORT_RANGE_BESIDE_WRITES);
        let permit = is_page.then(|| OFFLOADED_PAGES.try_acquire().ok()).flatten();
        if permit.is_some() || may_exceed(&query, SHORT_RANGE) {
            offload_current_request().await;
        }
        let (encoder, reply) = self.read_whole(&credentials, serializable, &query).await?;
        let message = encoder.finish(self.context.header(reply.revision), &reply)?;
        Ok(EncodedBody::unary(&self.context.responses, message).into_response(pb::RangeResponse::default()))
    }

    /// tonic requires a stream of messages, but the encoded body replaces it.
    type RangeStreamStream = ResponseStream<pb::RangeStreamResponse>;

    /// The method is new in etcd 3.7. Its client reads a large range in chunks of one revision, so neither
    /// side holds all of it.
    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (credentials, request) = split(request);
        let serializable = request.serializable;
        let query = etcd_messages::range_query(request).map_err(status::rejected)?;
        if query.sort_order != SortOrder::None && query.has_sort() {
            return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
        }
        if query.has_revision_filter() {
            return Err(Status::unimplemented("RangeStream does not support revision filters"));
        }
        // Clients use this method for ranges that are long.
        offload_current_request().await;
        let responses = &self.context.responses;
        if query.has_sort() {
            // etcd accepts a sort target without an order, and sorts each chunk by itself. Its next chunk begins after the
            // last key of the sorted one, so keys are missing or repeated if there are several. One chunk has all keys.
            let (encoder, reply) = self.read_whole(&credentials, serializable, &query).await?;
            let message = encoder.finish_chunk(self.context.header(reply.revision), &reply)?;
            return Ok(EncodedBody::unary(responses, message).into_response(Box::pin(stream::empty())));
        }
        self.linearize_unless(serializable).await?;
        let caller = self.context.require(&credentials, Access::Read(&query.range)).await?;
        let chunk_bytes = self.context.limits.max_request_bytes.min(CHUNK_BYTES_MAX);
        let chunks = self.context.store.range_stream(query, chunk_bytes);
        let shutdown = on_shutdown(&self.context.shutdown);
        let call = RangeStreamCall { context: Arc::clone(&self.context), caller, chunks, shutdown };
        Ok(EncodedBody::streaming(responses, call.into_stream()).into_response(Box::pin(stream::empty())))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let caller = self.context.caller(&request).await?;
        let request = request.into_inner();
        // Before the conversion, which moves the content out of the request.
        self.check_size(&request)?;
        let committed = self.submit(caller, Command::Put(etcd_messages::put(request))).await?;
        match committed.reply {
            Reply::Put(reply) => {
                let header = self.context.header(committed.revision);
                respond(&self.context.responses, etcd_messages::put_response(header, reply)).await
            }
            other => Err(status::unexpected_reply(&other)),
        }
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let caller = self.context.caller(&request).await?;
        let request = request.into_inner();
        self.check_size(&request)?;
        let command = Command::DeleteRange(etcd_messages::delete_range(request));
        let committed = self.submit(caller, command).await?;
        let header = self.context.header(committed.revision);
        match committed.reply {
            Reply::DeleteRange(reply) => {
                respond(&self.context.responses, etcd_messages::delete_range_response(header, reply)).await
            }
            other => Err(status::unexpected_reply(&other)),
        }
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        let (credentials, request) = split(request);
        // Before the conversion, which would take long. The store checks nested transactions.
        let operations = request.compare.len().max(request.success.len()).max(request.failure.len());
        if operations > self.context.limits.max_txn_ops {
            return Err(status::rejected(CommandError::TooManyOperations));
        }
        // The size must be taken from the message, but whether it matters is known only after the conversion.
        let (size, serializable) = (self.check_size(&request), is_serializable(&request));
        let txn = etcd_messages::txn(request).map_err(status::rejected)?;
        // etcd does not propose a transaction without writes, so no limit applies to it.
        if txn.is_read_only() {
            return self.read_txn(&credentials, txn, serializable).await;
        }
        size?;
        let caller = self.context.caller(&credentials).await?;
        let _permit = if returns_long_range(&txn) { LONG_WRITES.acquire().await.ok() } else { None };
        let committed = self.submit(caller, Command::Txn(txn)).await?;
        match committed.reply {
            Reply::Txn(reply) => {
                let header = self.context.header(committed.revision);
                respond(&self.context.responses, etcd_messages::txn_response(header, reply)).await
            }
            other => Err(status::unexpected_reply(&other)),
        }
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let caller = self.context.caller(&request).await?;
        let request = request.into_inner();
        let committed = self.submit(caller, Command::Compact(Revision(request.revision))).await?;
        // The reply arrives when the revisions are unreadable. Their rows are deleted later. `etcdctl compact
        // --physical` waits, to measure or defragment the database afterwards.
        if request.physical {
            self.context.store.compact_physically().await.map_err(status::status)?;
        }
        Ok(Response::new(pb::CompactionResponse { header: self.context.header(committed.revision) }))
    }
}

impl KvService {
    /// Submits a command and waits until it is committed and applied. With a long reply, the request continues on another thread.
    async fn submit(&self, caller: Caller, command: Command) -> Result<Committed, Status> {
        let mut committed = self.context.store.submit_for(caller, command).await.map_err(status::status)?;
        let mut pairs = 0;
        committed.reply.for_each_pair(&mut |_| pairs += 1);
        if pairs > INLINE_KEYS_MAX {
            offload_current_request().await;
        }
        Ok(committed)
    }

    /// Waits until this member has all writes that were acknowledged before. A serializable read does without, and
    /// works without a leader.
    async fn linearize_unless(&self, serializable: bool) -> Result<(), Status> {
        if serializable {
            return Ok(());
        }
        self.context.store.linearize().await.map_err(status::status)
    }

    /// Reads and encodes a range for a response with a single message.
    async fn read_whole(
        &self,
        credentials: &Request<()>,
        serializable: bool,
        query: &RangeQuery,
    ) -> Result<(RangeEncoder<'_>, RangeReply), Status> {
        // The default of etcd's clients. It confirms the leader, and waits until this member has applied its
        // revision.
        self.linearize_unless(serializable).await?;
        let caller = self.context.require(credentials, Access::Read(&query.range)).await?;
        let read = self.read(query).await?;
        self.context.check_unchanged(&caller)?;
        Ok(read)
    }

    /// Reads and encodes a range. If that takes long, it continues on another thread, and if clients have not read too many
    /// other responses, it waits for them.
    async fn read(&self, query: &RangeQuery) -> Result<(RangeEncoder<'_>, RangeReply), Status> {
        let mut refused = None;
        loop {
            match self.read_if_room(query, 0).await? {
                Some(read) => return Ok(read),
                None => self.wait_for_room(&mut refused).await?,
            }
        }
    }

    /// Reads and encodes a range for a response that has so many bytes already. Returns `None` if it must
    /// [wait](Self::wait_for_room).
    async fn read_if_room(
        &self,
        query: &RangeQuery,
        other_bytes: usize,
    ) -> Result<Option<(RangeEncoder<'_>, RangeReply)>, Status> {
        let encoder = || RangeEncoder::new(&self.context.responses, query.limit).after(other_bytes);
        let (encoder, reply) = self.context.store.range_into(query, encoder).await.map_err(status::status)?;
        Ok((!encoder.is_refused()).then_some((encoder, reply)))
    }

    /// Moves the request to a thread where it may encode long responses. If it is there, waits until clients have read
    /// other responses; `refused` is the time at which this was first necessary.
    async fn wait_for_room(&self, refused: &mut Option<Instant>) -> Result<(), Status> {
        if is_inline() {
            offload_current_request().await;
            return Ok(());
        }
        let refused = *refused.get_or_insert_with(Instant::now);
        self.context.responses.wait_for_room(refused).await.map_err(status::status)
    }

    /// Executes a transaction without writes. It does not enter the pipeline, where it would delay the writes.
    async fn read_txn(
        &self,
        credentials: &Request<()>,
        txn: Txn,
        serializable: bool,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let single = |range: &KeyRange| matches!(range, KeyRange::Single(_));
        let reads_single_keys = |operation: &Operation| match operation {
            Operation::Range(query) => single(&query.range),
            _ => false,
        };
        let mut operations = txn.success.iter().chain(&txn.failure);
        if !operations.all(reads_single_keys) || !txn.compare.iter().all(|compare| single(&compare.range)) {
            offload_current_request().await;
        }
        self.linearize_unless(serializable).await?;
        let caller = &self.context.caller(credentials).await?;
        let store = &self.context.store;
        loop {
            let compacted = store.compact_revision();
            match self.read_txn_once(caller, txn.clone()).await {
                // A compaction has overtaken it. A new attempt reads a newer revision.
                Err(_) if store.compact_revision() > compacted => {}
                read => {
                    self.context.check_unchanged(caller)?;
                    let body = EncodedBody::unary(&self.context.responses, read?);
                    return Ok(body.into_response(pb::TxnResponse::default()));
                }
            }
        }
    }

    async fn read_txn_once(&self, caller: &Caller, txn: Txn) -> Result<EncodedMessage, Status> {
        let txn = self.context.store.evaluate_txn(caller, txn).await.map_err(status::status)?;
        let mut refused = None;
        let operations = loop {
            // While it waits, it must not keep memory itself.
            match self.read_operations(&txn).await? {
                Some(operations) => break operations,
                None => self.wait_for_room(&mut refused).await?,
            }
        };
        let header = self.context.header(txn.revision);
        txn_response(&self.context.responses, header, txn.succeeded, &operations)
    }

    /// Reads and encodes all ranges of a transaction, or returns `None` as [`read_if_room`](Self::read_if_room).
    async fn read_operations(&self, txn: &TxnRanges) -> Result<Option<Vec<EncodedMessage>>, Status> {
        let mut operations = Vec::with_capacity(txn.ranges.len());
        let (mut bytes, mut budget) = (0, RangeBudget::for_response());
        for query in &txn.ranges {
            let Some((encoder, reply)) = self.read_if_room(query, bytes).await? else { return Ok(None) };
            let operation = encoder.finish_operation(etcd_messages::revision_only(txn.revision), &reply)?;
            let length = operation.iter().map(Bytes::len).sum();
            budget.add(length).map_err(status::rejected)?;
            // The first piece was counted before its unused front was cut off.
            bytes += FRONT_BYTES + length;
            operations.push(operation);
        }
        Ok(Some(operations))
    }

    /// Rejects a write above `--max-request-bytes`. Only the limit for messages applies to reads. The error
    /// is "etcdserver: request is too large".
    fn check_size(&self, request: &impl Message) -> Result<(), Status> {
        check_size(request, self.context.limits.max_request_bytes).map_err(status::rejected)
    }
}

/// Whether all reads of a transaction may return older data.
fn is_serializable(request: &pb::TxnRequest) -> bool {
    let is_serializable = |operation: &pb::RequestOp| match &operation.request {
        Some(Operand::RequestRange(range)) => range.serializable,
        _ => false,
    };
    request.success.iter().chain(&request.failure).all(is_serializable)
}

/// Whether a transaction may return many pairs. Those of kube-apiserver, of locks and of elections return single ones.
fn returns_long_range(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match operation {
        Operation::Range(query) => {
            let limited = (1..=SHORT_RANGE_BESIDE_WRITES).contains(&query.limit);
            !(limited || query.count_only || matches!(query.range, KeyRange::Single(_)))
        }
        Operation::Txn(nested) => returns_long_range(nested),
        _ => false,
    })
}

/// Whether a read could visit more than so many pairs. It must be fast itself, so it does not look at keys: a range without a
/// limit may, even if it is empty. With an order or a filter, the limit applies only after all pairs were visited.
fn may_exceed(query: &RangeQuery, pairs: i64) -> bool {
    let limited = (1..=pairs).contains(&query.limit)
        && query.sort_order == SortOrder::None
        && !query.has_revision_filter();
    !(limited || query.count_only || matches!(query.range, KeyRange::Single(_)))
}

/// One streamed range.
struct RangeStreamCall {
    context: Arc<Context>,
    caller: Caller,
    /// The range. All chunks have the same revision, and the call fails if that is compacted meanwhile.
    chunks: RangeChunks,
    shutdown: Shutdown,
}

impl StreamingCall for RangeStreamCall {
    type Response = EncodedMessage;

    async fn next(&mut self) -> Option<Result<EncodedMessage, Status>> {
        if let Err(error) = self.context.check_unchanged(&self.caller) {
            return Some(Err(error));
        }
        let responses = &self.context.responses;
        if let Err(error) = responses.admit(CHUNK_BYTES_MAX).await {
            return Some(Err(status::status(error)));
        }
        let part = tokio::select! {
            biased;
            () = &mut self.shutdown => return Some(Err(status::stopped())),
            part = self.chunks.next_into(RangeEncoder::for_chunk(responses)) => part?,
        };
        let (encoder, last) = match part {
            Ok(RangePart::Written(encoder, last)) => (encoder, last),
            Ok(RangePart::Pairs(chunk)) => {
                let mut encoder = RangeEncoder::for_chunk(responses);
                chunk.kvs.iter().for_each(|pair| encoder.add(pair.into()));
                (encoder, chunk.last)
            }
            Err(error) => return Some(Err(status::status(error))),
        };
        // Only the last message has a header, and it contains the last pairs: kube-apiserver takes the revision from
        // the messages that it has read, and stops reading when it has as many pairs as its limit.
        let header = last.as_ref().and_then(|reply| self.context.header(reply.revision));
        Some(encoder.finish_chunk(header, &last.unwrap_or_default()))
    }
}
