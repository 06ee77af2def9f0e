//! Members of other releases, which send unknown messages or lack methods.

use std::sync::Arc;

use actors::{
    LeaderReply, LeaderRequest, Peer, PeerError, Prepare, Progress, ReplicationMessage, RequestError, Term,
};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use proto::peer as pb;
use proto::peer::peer_client::PeerClient;
use proto::peer::peer_server::{self, PeerServer};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::connection::Channel;
use super::errors::from_status;
use super::network::{CLIENT, SERVER, TIMEOUTS};
use super::requests::{request_to_wire, result_from_wire};
use super::server::REPORTS_MAX;
use super::*;
use crate::streaming::ResponseStream;

fn is_unknown_message<T>(result: &Result<T, PeerError>) -> bool {
    matches!(result, Err(PeerError::NotUnderstood(_)))
}

/// The server of another release.
struct OtherRelease;

#[tonic::async_trait]
impl peer_server::Peer for OtherRelease {
    type ForwardStream = ResponseStream<pb::ForwardResponse>;
    type FollowStream = ResponseStream<pb::FollowResponse>;
    type SnapshotStream = ResponseStream<pb::SnapshotChunk>;

    async fn forward(
        &self,
        request: Request<Streaming<pb::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let responses = request.into_inner().map(|request| {
            let unknown = |call: pb::Call| pb::CallResult { id: call.id, revision: 1, result: None };
            Ok(pb::ForwardResponse { results: request?.calls.into_iter().map(unknown).collect() })
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn follow(
        &self,
        _: Request<Streaming<pb::FollowRequest>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let known = pb::replication_message::Message::Continued(pb::Continued {});
        let messages = [Some(known), None].map(|message| pb::ReplicationMessage { message });
        let responses = stream::iter([Ok(pb::FollowResponse { messages: messages.into() })]);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn prepare(&self, _: Request<pb::PrepareRequest>) -> Result<Response<pb::PrepareResponse>, Status> {
        Err(Status::unimplemented("no promises"))
    }

    async fn snapshot(
        &self,
        _: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let chunk = pb::SnapshotChunk { data: Bytes::from_static(b"a part"), last: false };
        Ok(Response::new(Box::pin(stream::iter([Ok(chunk)]))))
    }

    async fn describe(
        &self,
        _: Request<pb::DescribeRequest>,
    ) -> Result<Response<pb::DescribeResponse>, Status> {
        Ok(Response::new(pb::DescribeResponse::default()))
    }

    async fn hash(&self, _: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        Err(Status::unimplemented("no hashes"))
    }
}

fn other_release() -> RemotePeer {
    let connector: Connector = Arc::new(|| {
        Box::pin(async {
            let (near, far) = tokio::io::duplex(64 << 10);
            let service = TowerToHyperService::new(PeerServer::new(OtherRelease));
            let server = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(far), service));
            Ok(Box::new(near) as Box<dyn PeerStream>)
        })
    });
    RemotePeer::new(connector, Handshake { from: CLIENT, to: 0 }, TIMEOUTS)
}

#[tokio::test]
async fn an_unknown_result_is_an_error() {
    let result = soon(other_release().request(LeaderRequest::Leases)).await;
    assert!(matches!(result, Err(RequestError::NotUnderstood(_))), "{result:?}");
}

#[tokio::test]
async fn replication_ends_at_an_unknown_message() {
    let mut replication = other_release().follow(2, Progress::default());
    assert_eq!(soon(replication.next()).await, Ok(ReplicationMessage::Continued));
    assert!(is_unknown_message(&soon(replication.next()).await));
}

#[tokio::test]
async fn a_snapshot_without_a_last_chunk_is_incomplete() {
    let snapshot = soon(other_release().snapshot().collect()).await;
    assert!(matches!(snapshot, Err(PeerError::Lost(_))), "{snapshot:?}");
}

#[tokio::test]
async fn missing_methods_and_fields_are_errors() {
    let prepare = Prepare { term: Term(1), leader: 2, confirm: false };
    assert!(is_unknown_message(&soon(other_release().prepare(prepare)).await));
    assert!(is_unknown_message(&soon(other_release().describe()).await));
}

fn handshake() -> pb::Handshake {
    Handshake { from: CLIENT, to: SERVER.member_id }.to_message()
}

/// The generated client, with which tests send the messages of another release.
async fn client(network: &TestNetwork) -> PeerClient<Channel> {
    Channel::open(&network.connector(), TIMEOUTS).await.expect("a connection").client()
}

#[tokio::test]
async fn rejects_an_unknown_request_and_keeps_the_stream() {
    let (member, _streams) = FakeMember::new(1);
    let member = Arc::new(member);
    let network = TestNetwork::in_memory(Arc::clone(&member) as Arc<dyn Peer>);
    let (requests, receiver) = mpsc::channel(1);
    let unknown = pb::Call { id: 41, request: None };
    let first = pb::ForwardRequest { handshake: Some(handshake()), calls: vec![unknown] };
    requests.send(first).await.expect("room");
    let responses = client(&network).await.forward(ReceiverStream::new(receiver)).await;
    let mut responses = responses.expect("a stream").into_inner();
    let mut next_result = async || {
        let response = soon(responses.message()).await.expect("a stream");
        let result = response.expect("a response").results.remove(0);
        (result.id, result_from_wire(result))
    };
    assert_eq!(next_result().await, (41, Err(RequestError::NotCapable)));
    assert_eq!(member.requests(), []);
    let known = pb::Call { id: 42, request: Some(request_to_wire(LeaderRequest::Leases)) };
    requests.send(pb::ForwardRequest { handshake: None, calls: vec![known] }).await.expect("room");
    assert_eq!(next_result().await, (42, Ok(LeaderReply::Done)));
}

#[tokio::test]
async fn rejects_a_release_without_a_common_protocol_version() {
    let (member, _streams) = FakeMember::new(1);
    let network = TestNetwork::in_memory(Arc::new(member));
    let newer = pb::Handshake { protocol: PROTOCOL + 7, oldest_protocol: PROTOCOL + 3, ..handshake() };
    let request = pb::DescribeRequest { handshake: Some(newer), stored_entry: 0 };
    let rejected = client(&network).await.describe(request).await;
    let error = from_status(&rejected.expect_err("a rejection"));
    assert!(matches!(error, PeerError::Mismatch(_)), "{error}");
}

/// The IDs in handshakes are those that the peer claims.
#[tokio::test]
async fn remembers_the_logs_of_a_limited_number_of_peers() {
    let (member, _streams) = FakeMember::new(1);
    let network = TestNetwork::in_memory(Arc::new(member));
    let mut client = client(&network).await;
    let mut report = async |sender, stored_entry| {
        let handshake = Some(pb::Handshake { from_member_id: sender, ..handshake() });
        let response = client.describe(pb::DescribeRequest { handshake, stored_entry }).await;
        response.expect("a description").into_inner().stored_entry_of_sender
    };
    let last = REPORTS_MAX as u64 + 1;
    for sender in 1..=last {
        assert_eq!(report(sender, 7).await, 7);
    }
    assert_eq!([report(1, 0).await, report(last, 0).await], [7, 0]);
    assert_eq!(report(1, 9).await, 9);
}

#[tokio::test]
async fn rejects_a_follower_without_progress() {
    let (member, mut streams) = FakeMember::new(1);
    let network = TestNetwork::in_memory(Arc::new(member));
    let request = pb::FollowRequest { handshake: Some(handshake()), progress: None };
    let rejected = client(&network).await.follow(tokio_stream::once(request)).await;
    let error = from_status(&rejected.expect_err("a rejection"));
    assert!(matches!(error, PeerError::NotUnderstood(_)), "{error}");
    assert!(!streams.has_follower());
}
