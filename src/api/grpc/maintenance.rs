//! The Maintenance service: alarms, status, hashes, snapshots and downgrades.
//!
//! Most calls concern only the member that receives them, so `etcdctl` sends them to each of its endpoints.

use std::io::{self, ErrorKind, Write};
use std::sync::Arc;
use std::time::Duration;

use actors::{RequestError, Store};
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use model::{Access, Alarm, AlarmAction, AlarmMember, Command, LeaseId, Reply, Revision};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::alarm_request::AlarmAction as RequestedAction;
use proto::etcdserverpb::downgrade_request::DowngradeAction;
use proto::etcdserverpb::maintenance_server::Maintenance;
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{Semaphore, mpsc};
use tonic::{Request, Response, Status};

use super::range_response::{EncodedBody, EncodedMessage, with_bytes_field};
use super::status;
use crate::api::context::Context;
use crate::etcd_messages::alarm_member;
use crate::streaming::{ResponseStream, Shutdown, StreamingCall, on_shutdown};
use crate::version::{CLUSTER_VERSION, ETCD_VERSION, STORAGE_VERSION};

/// Operations on this member.
pub(super) struct MaintenanceService {
    pub(super) context: Arc<Context>,
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        let reads = request.get_ref().action == RequestedAction::Get as i32;
        let caller = self.context.require(&request, if reads { Access::Any } else { Access::Admin }).await?;
        let request = request.into_inner();
        let store = &self.context.store;
        let (alarms, revision) = match requested_change(&request) {
            Some(action) => {
                let committed =
                    store.submit_for(caller, Command::Alarm(action)).await.map_err(status::status)?;
                match committed.reply {
                    Reply::Alarm(has_changed) => (changed_alarms(action, has_changed), committed.revision),
                    other => return Err(status::unexpected_reply(&other)),
                }
            }
            None if request.action == RequestedAction::Get as i32 => {
                (alarms_of_type(request.alarm, &store.alarms()), store.revision())
            }
            None => (Vec::new(), store.revision()),
        };
        Ok(Response::new(pb::AlarmResponse { header: self.context.header(revision), alarms }))
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        self.context.require(&request, Access::Any).await?;
        let store = &self.context.store;
        // Works without a leader, since operators call it to find out why there is none.
        let (revision, size) = (store.revision(), store.size().await.map_err(status::status)?);
        // There is no Raft index. The revision serves its purpose: it grows, and shows how far a member lags.
        let index = u64::try_from(revision.0).unwrap_or_default();
        let no_leader = store.leader_id().is_none().then(|| RequestError::NoLeader.to_string());
        let alarms = store.alarms().into_iter().map(alarm_text);
        Ok(Response::new(pb::StatusResponse {
            header: self.context.header(revision),
            version: ETCD_VERSION.into(),
            db_size: signed(size.allocated),
            leader: store.leader_id().unwrap_or(0),
            raft_index: index,
            raft_term: self.context.raft_term(),
            raft_applied_index: index,
            errors: no_leader.into_iter().chain(alarms).collect(),
            db_size_in_use: signed(size.in_use),
            is_learner: self.context.is_learner().await,
            storage_version: STORAGE_VERSION.into(),
            // etcd shows the configured value, which is negative without a quota.
            db_size_quota: self.context.limits.quota_bytes.map_or(-1, signed),
            downgrade_info: Some(pb::DowngradeInfo::default()),
        }))
    }

    /// etcd rewrites its database file and serves no requests meanwhile. Here compaction returns space all the time, and
    /// this waits until it has deleted what it still has to.
    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        self.context.require(&request, Access::Admin).await?;
        self.context.store.defragment().await.map_err(status::status)?;
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        self.context.require(&request, Access::Admin).await?;
        let store = &self.context.store;
        let keys = store.hash_kv(Revision(0)).await.map_err(status::status)?;
        let leases = store.leases().await.map_err(status::status)?;
        let hash = hash_of_all(&keys, leases, &store.alarms());
        Ok(Response::new(pb::HashResponse { header: self.context.header(keys.revision), hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        self.context.require(&request, Access::Admin).await?;
        let revision = Revision(request.into_inner().revision);
        let hashed = self.context.store.hash_kv(revision).await.map_err(status::status)?;
        Ok(Response::new(pb::HashKvResponse {
            header: self.context.header(hashed.revision),
            hash: hashed.hash,
            compact_revision: hashed.compact_revision.0,
            hash_revision: hashed.hash_revision.0,
        }))
    }

    type SnapshotStream = ResponseStream<pb::SnapshotResponse>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.context.require(&request, Access::Admin).await?;
        #[cfg(feature = "dqlite")]
        if let Some(cluster) = self.context.members.get()
            && cluster.is_spare().await
        {
            return Err(Status::failed_precondition(
                "etcdserver: this member is a spare and has no replica; save the snapshot from a voter",
            ));
        }
        let mut shutdown = on_shutdown(&self.context.shutdown);
        let permit = tokio::select! {
            biased;
            () = &mut shutdown => return Err(status::stopped()),
            permit = SNAPSHOTS.acquire() => permit,
        };
        let (sender, blobs) = mpsc::channel(READ_AHEAD);
        let store = self.context.store.clone();
        let runtime = Handle::current();
        // Not a thread of the runtime: a process may not raise a priority again.
        let thread = std::thread::Builder::new().name("snapshot".into()).spawn(move || {
            let _unchanged = rustix::process::nice(SNAPSHOT_NICENESS);
            let _entered = runtime.enter();
            send_snapshot(&store, &sender);
            drop(permit);
        });
        thread.map_err(|error| Status::resource_exhausted(format!("cannot start a thread: {error}")))?;
        let messages = SnapshotCall { blobs, part: Default::default(), shutdown }.into_stream();
        Ok(EncodedBody::streaming(&self.context.responses, messages).into_response(Box::pin(stream::empty())))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        self.context.require(&request, Access::Admin).await?;
        let target = request.into_inner().target_id;
        #[cfg(feature = "dqlite")]
        if let Some(cluster) = self.context.members.get() {
            cluster.transfer(target).await.map_err(status::membership)?;
            // After etcd's response, clients find the new leader by its status.
            if target != self.context.member_id() {
                self.context.store.wait_for_successor().await;
            }
            return Ok(Response::new(pb::MoveLeaderResponse { header: None }));
        }
        // A server on SQLite is always the leader, and etcd accepts a transfer to the leader itself.
        if target != self.context.member_id() {
            return Err(status::status(RequestError::BadTransferee));
        }
        Ok(Response::new(pb::MoveLeaderResponse { header: None }))
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        self.context.require(&request, Access::Admin).await?;
        check_downgrade(&request.into_inner(), CLUSTER_VERSION)?;
        let version = without_patch(CLUSTER_VERSION).into();
        Ok(Response::new(pb::DowngradeResponse { header: self.context.header_now(), version }))
    }
}

/// Converts a size for a message. etcd's fields are signed.
fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// The change that a request asks for. Requests with an unknown type or action change nothing, and a request may name a
/// member that does not exist, as in etcd.
///
/// A change goes through the log, so every member has the same alarms after it.
fn requested_change(request: &pb::AlarmRequest) -> Option<AlarmAction> {
    let alarm = AlarmMember { alarm: Alarm::from_number(request.alarm)?, member_id: request.member_id };
    match RequestedAction::try_from(request.action) {
        Ok(RequestedAction::Activate) => Some(AlarmAction::Activate(alarm)),
        Ok(RequestedAction::Deactivate) => Some(AlarmAction::Deactivate(alarm)),
        Ok(RequestedAction::Get) | Err(_) => None,
    }
}

/// The alarms in the response to a change. As in etcd, an activated alarm is included even if it was active before, and a
/// deactivated one only if it was active.
fn changed_alarms(action: AlarmAction, has_changed: bool) -> Vec<pb::AlarmMember> {
    match action {
        AlarmAction::Activate(alarm) => vec![alarm_member(alarm)],
        AlarmAction::Deactivate(alarm) if has_changed => vec![alarm_member(alarm)],
        AlarmAction::Deactivate(_) => Vec::new(),
    }
}

/// The active alarms of a type, or all for the type `NONE`.
fn alarms_of_type(alarm_type: i32, active: &[AlarmMember]) -> Vec<pb::AlarmMember> {
    let all = alarm_type == pb::AlarmType::None as i32;
    let alarms = active.iter().copied().map(alarm_member);
    alarms.filter(|alarm| all || alarm.alarm == alarm_type).collect()
}

/// An alarm in the `errors` of `Status`: etcd uses the text format of protobuf, which omits zeros.
fn alarm_text(active: AlarmMember) -> String {
    let name = active.alarm.name();
    match active.member_id {
        0 => format!("alarm:{name}"),
        member_id => format!("memberID:{member_id} alarm:{name}"),
    }
}

/// Hashes the content of the store. etcd hashes its database file, so no other server can return the same
/// value. It serves to compare the members of a cluster, so no part of it depends on the files of a member.
fn hash_of_all(keys: &model::HashKv, mut leases: Vec<LeaseId>, alarms: &[AlarmMember]) -> u32 {
    leases.sort_unstable();
    let mut digest = Sha256::new();
    digest.update(keys.hash.to_be_bytes());
    digest.update(keys.compact_revision.0.to_be_bytes());
    leases.iter().for_each(|lease| digest.update(lease.0.to_be_bytes()));
    alarms.iter().for_each(|alarm| digest.update(format!("{alarm:?}")));
    let digest: [u8; 32] = digest.finalize().into();
    let [a, b, c, d, ..] = digest;
    u32::from_be_bytes([a, b, c, d])
}

/// The bytes of the snapshot in one message: etcd's 32 KiB, which is the most that its clients expect.
const BLOB_BYTES: usize = 32 * 1024;
/// The field number of `SnapshotResponse.blob`.
const BLOB_FIELD: u32 = 3;
/// The bytes that the thread of a snapshot passes to the connection at once. Each time can cost two thread switches.
const PART_BYTES: usize = 8 * BLOB_BYTES;
/// Parts that are read before the client takes them, so that the disk and the network work at the same time.
const READ_AHEAD: usize = 2;

/// Limits the snapshots that are sent at the same time; others wait. Each occupies a thread as long as its client likes.
static SNAPSHOTS: Semaphore = Semaphore::const_new(4);
/// Requests get the CPU first. On a busy core, a snapshot still gets a share. Linux has a value for each thread.
const SNAPSHOT_NICENESS: i32 = 10;
/// A snapshot ends when its client has taken nothing for this time. It keeps others waiting, and old rows on the disk.
const STALLED_CLIENT: Duration = Duration::from_secs(60);

type Blob = Result<pb::SnapshotResponse, Status>;

/// Sends a snapshot until it ends, or the client goes away or stops reading. It blocks on the disk and on the client.
fn send_snapshot(store: &Store, blobs: &mpsc::Sender<Blob>) {
    let send = || {
        let snapshot = store.snapshot().map_err(io::Error::other)?;
        let layout = snapshot.measure()?;
        let mut sender =
            BlobSender { blobs, blob: BytesMut::new(), left: layout.length(), digest: Sha256::new() };
        snapshot.write(layout, &mut sender)?;
        sender.finish()
    };
    if let Err(error) = send() {
        let failed = Status::unknown(format!("etcdserver: snapshot failed: {error}"));
        // The client may read on much later, and must not take the part for the whole.
        let blobs = blobs.clone();
        Handle::current().spawn(async move { blobs.send(Err(failed)).await });
    }
}

/// Waits until there is room for a blob, and sends it.
fn send_blob(blobs: &mpsc::Sender<Blob>, blob: pb::SnapshotResponse) -> io::Result<()> {
    let sent = Handle::current().block_on(blobs.send_timeout(Ok(blob), STALLED_CLIENT));
    sent.map_err(|error| match error {
        SendTimeoutError::Timeout(_) => io::Error::new(ErrorKind::TimedOut, "the client does not read it"),
        SendTimeoutError::Closed(_) => ErrorKind::BrokenPipe.into(),
    })
}

/// Sends a file and then its SHA-256 digest, as etcd does. `etcdctl snapshot save` stores the digest behind the content,
/// where a restore checks it.
struct BlobSender<'a> {
    blobs: &'a mpsc::Sender<Blob>,
    /// The next part.
    blob: BytesMut,
    /// Bytes of the file that are not sent.
    left: u64,
    digest: Sha256,
}

impl BlobSender<'_> {
    fn send(&mut self) -> io::Result<()> {
        let blob = self.blob.split().freeze();
        self.digest.update(&blob);
        self.left = self.left.saturating_sub(blob.len() as u64);
        send_blob(self.blobs, snapshot_response(self.left, blob))
    }

    fn finish(mut self) -> io::Result<()> {
        if !self.blob.is_empty() {
            self.send()?;
        }
        let digest = Bytes::copy_from_slice(&self.digest.finalize());
        send_blob(self.blobs, snapshot_response(0, digest))
    }
}

impl Write for BlobSender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.blob.is_empty() {
            self.blob.reserve(PART_BYTES);
        }
        let accepted = bytes.len().min(PART_BYTES - self.blob.len());
        self.blob.extend_from_slice(&bytes[..accepted]);
        if self.blob.len() == PART_BYTES {
            self.send()?;
        }
        Ok(accepted)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn snapshot_response(remaining_bytes: u64, blob: Bytes) -> pb::SnapshotResponse {
    pb::SnapshotResponse { header: None, remaining_bytes, blob, version: STORAGE_VERSION.into() }
}

/// One snapshot on its way to a client.
struct SnapshotCall {
    blobs: mpsc::Receiver<Blob>,
    /// The rest of the last part, which has the bytes of several messages.
    part: pb::SnapshotResponse,
    shutdown: Shutdown,
}

impl StreamingCall for SnapshotCall {
    type Response = EncodedMessage;

    async fn next(&mut self) -> Option<Result<EncodedMessage, Status>> {
        if self.part.blob.is_empty() {
            let part = tokio::select! {
                biased;
                () = &mut self.shutdown => Err(status::stopped()),
                part = self.blobs.recv() => part?,
            };
            match part {
                Ok(part) => self.part = part,
                Err(status) => return Some(Err(status)),
            }
        }
        let blob = self.part.blob.split_to(self.part.blob.len().min(BLOB_BYTES));
        let remaining_bytes = self.part.remaining_bytes + self.part.blob.len() as u64;
        Some(with_bytes_field(&snapshot_response(remaining_bytes, Bytes::new()), BLOB_FIELD, blob))
    }
}

/// Rejects every downgrade, since the log has no older format. Cancelling one succeeds.
///
/// # Errors
/// Those of etcd for an invalid target version, and `Unimplemented` for a valid one.
///
/// etcd's downgrade prepares a cluster for members of the previous minor release.
fn check_downgrade(request: &pb::DowngradeRequest, cluster_version: &str) -> Result<(), Status> {
    match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
            check_target(&request.version, cluster_version)?;
            Err(Status::unimplemented("taffrail: the log has no older format of etcd to be taken back to"))
        }
        Ok(DowngradeAction::Cancel) => Ok(()),
        Err(_) => Err(Status::unknown("etcdserver: unknown method")),
    }
}

/// etcd permits a downgrade by one minor version, and ignores the patch version of the target. The error for
/// a wrong version comes before the one for downgrades in general, so that a typing error is reported as
/// such.
fn check_target(target: &str, cluster_version: &str) -> Result<(), Status> {
    let wrong = || Status::invalid_argument("etcdserver: wrong downgrade target version format");
    let wanted = minor(target).or_else(|| minor(&format!("{target}.0"))).ok_or_else(wrong)?;
    let allowed = minor(cluster_version).map(|(major, minor)| (major, minor - 1));
    if Some(wanted) == allowed {
        return Ok(());
    }
    Err(Status::invalid_argument("etcdserver: invalid downgrade target version"))
}

/// The major and minor number of a semantic version, which has three numbers and may have a suffix.
fn minor(version: &str) -> Option<(i64, i64)> {
    let core = version.split(['-', '+']).next()?;
    let numbers: Vec<i64> = core.split('.').map(|number| number.parse().ok()).collect::<Option<_>>()?;
    match numbers[..] {
        [major, minor, _] => Some((major, minor)),
        _ => None,
    }
}

/// The major and minor number, which etcd reports as the version of a cluster.
fn without_patch(version: &str) -> &str {
    version.rsplit_once('.').map_or(version, |(minor, _)| minor)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use tokio::sync::oneshot;
    use tonic::Code;

    use super::*;

    const NOSPACE: AlarmMember = AlarmMember { alarm: Alarm::NoSpace, member_id: 7 };
    const CORRUPT: AlarmMember = AlarmMember { alarm: Alarm::Corrupt, member_id: 0 };

    fn change(action: i32, member_id: u64, alarm: i32) -> Option<AlarmAction> {
        requested_change(&pb::AlarmRequest { action, member_id, alarm })
    }

    #[test]
    fn lists_all_alarms_or_those_of_a_type() {
        assert_eq!(alarms_of_type(0, &[NOSPACE, CORRUPT]).len(), 2);
        assert_eq!(alarms_of_type(1, &[NOSPACE, CORRUPT]), [alarm_member(NOSPACE)]);
        assert_eq!(alarms_of_type(9, &[NOSPACE, CORRUPT]), []);
    }

    #[test]
    fn changes_the_alarm_of_the_named_member() {
        assert_eq!(change(1, 7, 1), Some(AlarmAction::Activate(NOSPACE)));
        assert_eq!(change(1, 0, 2), Some(AlarmAction::Activate(CORRUPT)));
        assert_eq!(change(2, 0, 2), Some(AlarmAction::Deactivate(CORRUPT)));
    }

    #[test]
    fn unknown_alarm_types_and_actions_change_nothing() {
        for (action, alarm) in [(0, 1), (1, 0), (1, 9), (2, 0), (2, 9), (9, 1)] {
            assert_eq!(change(action, 7, alarm), None);
        }
    }

    #[test]
    fn reports_a_deactivated_alarm_only_if_it_was_active() {
        assert_eq!(changed_alarms(AlarmAction::Deactivate(NOSPACE), true), [alarm_member(NOSPACE)]);
        assert_eq!(changed_alarms(AlarmAction::Deactivate(NOSPACE), false), []);
        assert_eq!(changed_alarms(AlarmAction::Activate(NOSPACE), false), [alarm_member(NOSPACE)]);
    }

    #[test]
    fn the_text_of_an_alarm_omits_a_member_id_of_zero() {
        assert_eq!(alarm_text(NOSPACE), "memberID:7 alarm:NOSPACE");
        assert_eq!(alarm_text(CORRUPT), "alarm:CORRUPT");
    }

    fn code(action: i32, version: &str) -> Code {
        let request = pb::DowngradeRequest { action, version: version.into() };
        check_downgrade(&request, "3.7.0").map_or_else(|status| status.code(), |()| Code::Ok)
    }

    #[test]
    fn rejects_invalid_downgrade_targets() {
        for version in ["", "x", "4", "3.6.0.1", "3.6.0.0"] {
            let request = pb::DowngradeRequest { action: 0, version: version.into() };
            let status = check_downgrade(&request, "3.7.0").expect_err("rejected");
            assert_eq!(status.message(), "etcdserver: wrong downgrade target version format", "{version}");
        }
        for version in ["3.5", "3.7", "3.7.1", "2.6"] {
            assert_eq!(code(1, version), Code::InvalidArgument, "{version}");
        }
    }

    #[test]
    fn valid_downgrades_are_not_implemented() {
        for version in ["3.6", "3.6.9", "3.6.0-rc.1"] {
            assert_eq!(code(0, version), Code::Unimplemented, "{version}");
        }
    }

    #[test]
    fn accepts_the_cancellation_of_a_downgrade() {
        assert_eq!((code(2, ""), code(7, "3.6")), (Code::Ok, Code::Unknown));
        assert_eq!(without_patch("3.7.0"), "3.7");
    }

    /// Sends a snapshot with this content, from a thread that may block.
    async fn send(content: Vec<u8>, blobs: mpsc::Sender<Blob>) -> io::Result<()> {
        let (runtime, (done, result)) = (Handle::current(), oneshot::channel());
        // Not `spawn_blocking`, which would stop the clock of the test.
        std::thread::spawn(move || {
            let _runtime = runtime.enter();
            let left = content.len() as u64;
            let mut sender = BlobSender { blobs: &blobs, blob: BytesMut::new(), left, digest: Sha256::new() };
            let sent = sender.write_all(&content).and_then(|()| sender.finish());
            done.send(sent).expect("the test waits");
        });
        result.await.expect("the thread ends")
    }

    #[tokio::test]
    async fn a_snapshot_ends_with_its_digest() {
        let content = vec![5; 2 * BLOB_BYTES + 10];
        let (blobs, received) = mpsc::channel(100);
        send(content.clone(), blobs).await.expect("sent");
        let shutdown = on_shutdown(&Default::default());
        let mut call = SnapshotCall { blobs: received, part: Default::default(), shutdown };
        let mut messages = Vec::new();
        while let Some(message) = call.next().await {
            let message = message.expect("a blob").concat();
            messages.push(pb::SnapshotResponse::decode(&message[5..]).expect("a message after the prefix"));
        }
        let sizes: Vec<(usize, u64)> = messages.iter().map(|m| (m.blob.len(), m.remaining_bytes)).collect();
        let first_left = (BLOB_BYTES + 10) as u64;
        assert_eq!(sizes, [(BLOB_BYTES, first_left), (BLOB_BYTES, 10), (10, 0), (32, 0)]);
        assert_eq!(messages[3].blob, Sha256::digest(&content).as_slice());
        assert!(messages.iter().all(|message| message.version == "3.7.0"));
    }

    #[tokio::test]
    async fn a_snapshot_ends_when_the_client_is_gone() {
        let (blobs, _) = mpsc::channel(1);
        let error = send(vec![0; BLOB_BYTES], blobs).await.expect_err("no receiver");
        assert_eq!(error.kind(), ErrorKind::BrokenPipe);
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_ends_when_the_client_stops_reading() {
        let (blobs, _unread) = mpsc::channel(1);
        let error = send(vec![0; 2 * PART_BYTES], blobs).await.expect_err("no room");
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    }
}
