//! Rejected requests: too large, too many at once, or no disk space left.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::{
    Compare, MemberListRequest, MemberUpdateRequest, PutRequest, RangeRequest, RequestOp, SnapshotRequest,
    StatusRequest, TxnRequest, WatchCreateRequest, WatchRequest, request_op, watch_request,
};
use proto::v3electionpb::LeaderRequest;
use proto::v3electionpb::election_client::ElectionClient;
use tokio::task::JoinSet;
use tonic::Code;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::transport::Channel;

use crate::support::http2::{self, http2_connection};
use crate::support::{Server, ServerCommand, TIMEOUT, grpc_channel, http_get, http_request_with, kv_client};

fn put(key: &str, bytes: usize) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: vec![b'x'; bytes].into(), ..PutRequest::default() }
}

/// The number of keys below `k/`.
async fn count(client: &mut KvClient<Channel>) -> usize {
    let range = RangeRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    usize::try_from(client.range(range).await.expect("reads work").into_inner().count).unwrap()
}

#[tokio::test]
async fn rejects_large_requests_as_etcd_does() {
    let (server, _directory) = Server::start(&[]);
    let mut client = kv_client(&server).await;
    client.put(put("fits", 1_500_000)).await.unwrap();
    // etcd itself checks requests that are a little larger than the limit, its gRPC library the others.
    let error = client.put(put("large", 1_600_000)).await.unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::InvalidArgument, "etcdserver: request is too large"));
    let error = client.put(put("huge", 3_000_000)).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted, "{error}");
    let message = error.message();
    assert!(message.starts_with("grpc: received message larger than max (3000"), "{message}");
    assert!(message.ends_with(" vs. 2097152)"), "{message}");
    client.put(put("fits", 10)).await.unwrap();
}

#[tokio::test]
async fn flags_raise_the_limits_on_request_size_and_operations() {
    let (server, _directory) = Server::start(&["--max-request-bytes", "4194304", "--max-txn-ops", "10000"]);
    let mut client = kv_client(&server).await;
    client.put(put("large", 3_000_000)).await.unwrap();
    let range = RangeRequest { key: "large".into(), ..RangeRequest::default() };
    let response = client.range(range).await.unwrap().into_inner();
    assert_eq!(response.kvs[0].value.len(), 3_000_000);
    let response = client.txn(transaction_of(10_000)).await.unwrap().into_inner();
    assert_eq!((response.succeeded, response.responses.len()), (true, 10_000));
}

fn transaction_of(operations: usize) -> TxnRequest {
    let operation =
        |index| RequestOp { request: Some(request_op::Request::RequestPut(put(&format!("k/{index}"), 8))) };
    TxnRequest { success: (0..operations).map(operation).collect(), ..TxnRequest::default() }
}

#[tokio::test]
async fn rejects_long_transactions_as_etcd_does() {
    let (server, _directory) = Server::start(&[]);
    let mut client = kv_client(&server).await;
    client.txn(transaction_of(128)).await.unwrap();
    let compares = vec![Compare { key: "k".into(), ..Compare::default() }; 10_000];
    for request in [transaction_of(10_000), TxnRequest { compare: compares, ..TxnRequest::default() }] {
        let error = client.txn(request).await.unwrap_err();
        let expected = (Code::InvalidArgument, "etcdserver: too many operations in txn request");
        assert_eq!((error.code(), error.message()), expected);
    }
}

#[tokio::test]
async fn rejects_huge_transactions_before_they_take_memory() {
    let (server, _directory) = Server::start(&[]);
    let mut client = kv_client(&server).await;
    let before = server.peak_mib();
    let nested = |inner| vec![RequestOp { request: Some(request_op::Request::RequestTxn(inner)) }];
    let flat = TxnRequest { success: vec![RequestOp::default(); 1_000_000], ..TxnRequest::default() };
    // No list of it has more than one operation.
    let tree = (0..17).fold(TxnRequest::default(), |inner, _| TxnRequest {
        success: nested(inner.clone()),
        failure: nested(inner),
        ..TxnRequest::default()
    });
    let expected = "etcdserver: too many operations in txn request";
    for request in [flat, tree] {
        let error = client.txn(request).await.map(drop).unwrap_err();
        assert_eq!((error.code(), error.message()), (Code::InvalidArgument, expected));
    }
    let body = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(500_000));
    let headers = format!("host: localhost\r\ncontent-length: {}", body.len());
    let response = http_request_with(server.address(), "POST", "/v3/kv/txn", &headers, &body);
    assert!(response.status == 400 && response.body.contains(expected), "{response:?}");
    let peak = server.peak_mib().saturating_sub(before);
    assert!(peak < 60, "requests of 2 MB take {peak} MiB");
}

#[tokio::test]
async fn accepts_long_headers() {
    let (server, _directory) = Server::start(&[]);
    let mut request = tonic::Request::new(put("k", 10));
    request.metadata_mut().insert("token", "t".repeat(100_000).parse().unwrap());
    kv_client(&server).await.put(request).await.unwrap();
}

#[tokio::test]
async fn rejects_requests_over_the_limit_in_flight() {
    let (server, _directory) = Server::start(&["--max-in-flight", "4"]);
    let mut client = kv_client(&server).await;
    let mut puts = JoinSet::new();
    for index in 0..400 {
        let mut client = client.clone();
        puts.spawn(async move { client.put(put(&format!("k/{index}"), 1000)).await.map(|_| ()) });
    }
    let results = puts.join_all().await;
    let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
    println!("{} of 400 puts were rejected", errors.len());
    assert!(errors.len() < 400 && !errors.is_empty(), "{} errors", errors.len());
    assert!(errors.iter().all(|error| error.message() == "etcdserver: too many requests"), "{errors:?}");
    assert_eq!(count(&mut client).await, 400 - errors.len(), "a rejected put was stored");
}

/// A client that asks for a list by the JSON gateway and does not read the response.
fn unread_list(server: &Server) -> TcpStream {
    let mut client = TcpStream::connect(server.address()).unwrap();
    let body = r#"{"key":"ay8=","range_end":"azA="}"#;
    write!(client, "POST /v3/kv/range HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len())
        .unwrap();
    client
}

/// The value of a metric without labels.
fn metric(server: &Server, name: &str) -> u64 {
    let page = http_get(server.address(), "/metrics").body;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("{name} is missing")).parse::<f64>().unwrap() as u64
}

#[tokio::test(flavor = "multi_thread")]
async fn large_reads_wait_for_clients_that_do_not_read() {
    // The limit is 64 MiB.
    let (server, _directory) = Server::start(&["--quota-backend-bytes", "100000000"]);
    let mut client = kv_client(&server).await;
    for index in 0..20 {
        client.put(put(&format!("k/{index:02}"), 1_000_000)).await.unwrap();
    }
    let list = RangeRequest { key: "k/".into(), range_end: "k0".into(), ..RangeRequest::default() };
    // A response that is alone may exceed the limit, in one range or in several.
    let operation = RequestOp { request: Some(request_op::Request::RequestRange(list.clone())) };
    let txn = TxnRequest { success: vec![operation; 4], ..TxnRequest::default() };
    assert_eq!(client.txn(txn).await.unwrap().into_inner().responses.len(), 4);
    let mut unread: Vec<_> = (0..30).map(|_| unread_list(&server)).collect();
    let error = loop {
        match client.range(list.clone()).await {
            Ok(response) => assert_eq!(response.into_inner().kvs.len(), 20),
            Err(error) => break error,
        }
        // The server closes these connections after a while.
        unread.push(unread_list(&server));
    };
    assert_eq!((error.code(), error.message()), (Code::ResourceExhausted, "etcdserver: too many requests"));
    let (unread_bytes, resident) =
        (metric(&server, "taffrail_responses_unread_bytes"), server.resident_mib());
    println!("{unread_bytes} bytes are unread, {resident} MiB are resident");
    assert!(resident < 600, "30 lists of 27 MB take {resident} MiB");
    assert!(metric(&server, "taffrail_responses_rejected_total") > 0);
    // Small requests go on.
    client.put(put("k/20", 10_000)).await.unwrap();
    let one = RangeRequest { key: "k/20".into(), ..RangeRequest::default() };
    assert_eq!(client.range(one).await.unwrap().into_inner().kvs.len(), 1);
    drop(unread);
    let dropped = Instant::now();
    while let Err(error) = client.range(list.clone()).await {
        assert!(dropped.elapsed() < TIMEOUT, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_watches_have_the_same_limit_and_lose_their_connection() {
    let (server, _directory) = Server::start(&["--quota-backend-bytes", "100000000"]);
    let mut client = kv_client(&server).await;
    client.put(put("k", 1_000_000)).await.unwrap();
    let create = WatchCreateRequest { key: "k".into(), start_revision: 1, ..WatchCreateRequest::default() };
    let watch = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let mut unread = http2_connection(&server);
    unread.write_all(&http2::WINDOW_UPDATE).unwrap();
    // The client never opens the window of a stream, so this reads only the first 64 KiB of each event.
    let mut received = unread.try_clone().unwrap();
    let closed = std::thread::spawn(move || received.read_to_end(&mut Vec::new()));
    let calls = (0..1000).flat_map(|number| http2::call(2 * number + 1, "/etcdserverpb.Watch/Watch", &watch));
    unread.write_all(&calls.collect::<Vec<_>>()).unwrap();
    let plain = WatchClient::new(grpc_channel(server.address()).await);
    let mut others = [plain.clone().send_compressed(Gzip).accept_compressed(Gzip), plain];
    while !closed.is_finished() {
        // The watches of other clients go on.
        for other in &mut others {
            let mut responses =
                other.watch(tokio_stream::iter(vec![watch.clone(); 2])).await.unwrap().into_inner();
            let mut events = 0;
            for _ in 0..4 {
                events += responses.message().await.unwrap().unwrap().events.len();
            }
            assert_eq!(events, 2);
        }
        let resident = server.resident_mib();
        assert!(resident < 400, "1,000 events of 1 MB take {resident} MiB");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    if let Err(error) = closed.join().unwrap() {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "the server closes the connection");
    }
    client.range(RangeRequest { key: "k".into(), ..RangeRequest::default() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_leaders_and_members_have_the_same_limit() {
    let calls = |path: &'static str| async move {
        let (server, _directory) = Server::start(&["--quota-backend-bytes", "100000000"]);
        kv_client(&server).await.put(put("e/1", 1_000_000)).await.unwrap();
        let mut cluster = ClusterClient::new(grpc_channel(server.address()).await);
        let id = cluster.member_list(MemberListRequest::default()).await.unwrap().into_inner().members[0].id;
        let peer_ur_ls = vec![format!("http://{}:1", "h".repeat(200_000))];
        cluster.member_update(MemberUpdateRequest { id, peer_ur_ls }).await.unwrap();
        let name = if path.ends_with("MemberList") { "" } else { "e" };
        let mut unread = http2_connection(&server);
        unread.write_all(&http2::NO_WINDOW).unwrap();
        for number in 0..400 {
            unread
                .write_all(&http2::call(2 * number + 1, path, &LeaderRequest { name: name.into() }))
                .unwrap();
        }
        let sent = Instant::now();
        while metric(&server, "taffrail_responses_rejected_total") == 0 {
            assert!(sent.elapsed() < TIMEOUT, "no call of {path} is rejected");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let peak = server.peak_mib();
        assert!(peak < 300, "400 calls of {path} take {peak} MiB");
    };
    tokio::join!(
        calls("/v3electionpb.Election/Leader"),
        calls("/v3electionpb.Election/Observe"),
        calls("/etcdserverpb.Cluster/MemberList"),
    );
}

#[tokio::test]
async fn rejects_transactions_that_return_the_store_many_times() {
    let (server, _directory) = Server::start(&[]);
    let mut client = kv_client(&server).await;
    for index in 0..4 {
        client.put(put(&format!("k/large{index}"), 1_000_000)).await.unwrap();
    }
    let list = RangeRequest { key: "k/".into(), range_end: "k0".into(), ..RangeRequest::default() };
    for puts in [0, 1] {
        let mut txn = transaction_of(puts);
        txn.success.resize(100, RequestOp { request: Some(request_op::Request::RequestRange(list.clone())) });
        let error = client.txn(txn).await.map(drop).unwrap_err();
        assert_eq!(error.message(), "etcdserver: too many operations in txn request");
    }
    assert_eq!(count(&mut client).await, 4);
}

#[tokio::test]
async fn announced_requests_take_no_memory() {
    let (server, _directory) = Server::start(&[]);
    let before = server.allocated_mib();
    let mut announcing = http2_connection(&server);
    for number in 0..600 {
        let call = http2::announced_call(2 * number + 1, "/etcdserverpb.KV/Put", 2 << 20);
        announcing.write_all(&call).unwrap();
    }
    announcing.write_all(&http2::PING).unwrap();
    http2::read_until(&mut announcing, http2::PING_FRAME);
    kv_client(&server).await.put(put("k", 10)).await.unwrap();
    let (resident, allocated) = (server.resident_mib(), server.allocated_mib().saturating_sub(before));
    assert!(resident < 200 && allocated < 200, "41 kB of requests take {resident} MiB of {allocated}");
}

#[test]
fn compressed_requests_take_little_memory() {
    let (server, _directory) = Server::start(&[]);
    let before = server.peak_mib();
    let key = vec![b'a'; 2_000_000].into();
    let message = http2::compressed(&RangeRequest { key, range_end: "b".into(), ..RangeRequest::default() });
    let mut client = http2_connection(&server);
    client.write_all(&http2::NO_WINDOW).unwrap();
    // The requests exceed the initial window of a connection.
    http2::read_until(&mut client, http2::WINDOW_UPDATE_FRAME);
    let streams = || (0..100).map(|number| 2 * number + 1);
    for stream in streams() {
        client.write_all(&http2::open_gzip_call(stream, "/etcdserverpb.KV/Range", &message)).unwrap();
    }
    let received = r#"grpc_server_msg_received_total{grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
    let sent = Instant::now();
    while metric(&server, received) < 100 {
        assert!(sent.elapsed() < TIMEOUT, "the server does not take the calls");
    }
    client.write_all(&streams().flat_map(http2::end_stream).collect::<Vec<_>>()).unwrap();
    streams().for_each(|_| http2::read_until(&mut client, http2::HEADERS_FRAME));
    let peak = server.peak_mib().saturating_sub(before);
    assert!(peak < 120, "200 kB of requests take {peak} MiB");
}

#[tokio::test]
async fn unread_short_lists_take_little_memory() {
    let (server, _directory) = Server::start(&[]);
    kv_client(&server).await.txn(transaction_of(2)).await.unwrap();
    let before = server.allocated_mib();
    let mut unread = http2_connection(&server);
    unread.set_nodelay(true).unwrap();
    unread.write_all(&http2::NO_WINDOW).unwrap();
    let list =
        RangeRequest { key: "k/".into(), range_end: "k0".into(), limit: 1 << 20, ..RangeRequest::default() };
    for number in 0..600 {
        unread.write_all(&http2::call(2 * number + 1, "/etcdserverpb.KV/Range", &list)).unwrap();
        http2::read_until(&mut unread, http2::HEADERS_FRAME);
    }
    let (resident, allocated) = (server.resident_mib(), server.allocated_mib().saturating_sub(before));
    assert!(resident < 200 && allocated < 200, "600 lists of two keys take {resident} MiB of {allocated}");
    let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "huge pages make unused buffers resident");
}

#[tokio::test]
async fn limits_the_depth_of_transactions() {
    let nested = |levels: usize| {
        (0..levels).fold(transaction_of(1), |inner, _| TxnRequest {
            success: vec![RequestOp { request: Some(request_op::Request::RequestTxn(inner)) }],
            ..TxnRequest::default()
        })
    };
    let (server, _directory) = Server::start(&[]);
    let mut client = kv_client(&server).await;
    let error = client.txn(nested(50)).await.unwrap_err();
    assert!(error.message().contains("recursion limit reached"), "{error}");
    assert_eq!(count(&mut client).await, 0);
    // With 49 levels, this client cannot decode the header of the innermost response.
    client.txn(nested(48)).await.unwrap();
    assert_eq!(count(&mut client).await, 1);
}

/// Counts the small puts of a client while another one waits for the beginning of a response.
async fn puts_during(server: &Server, request: Vec<u8>) -> usize {
    let mut client = kv_client(server).await;
    let mut connection = match request.starts_with(b"POST") {
        true => TcpStream::connect(server.address()).unwrap(),
        false => http2_connection(server),
    };
    let response = tokio::task::spawn_blocking(move || {
        connection.write_all(&request).unwrap();
        match request.starts_with(b"POST") {
            true => connection.read_exact(&mut [0]).unwrap(),
            false => http2::read_until(&mut connection, http2::DATA_FRAME),
        }
    });
    let mut count = 0;
    while !response.is_finished() {
        client.put(put("small", 10)).await.unwrap();
        count += 1;
    }
    response.await.unwrap();
    count
}

#[tokio::test(flavor = "multi_thread")]
async fn long_responses_do_not_delay_puts() {
    let flags = ["--unsafe-no-fsync", "--max-txn-ops", "1000"];
    let (server, _directory) = Server::start(&flags);
    let mut client = kv_client(&server).await;
    for first in (0..5000).step_by(1000) {
        let operation = |index| {
            let put = put(&format!("k/{index:05}"), 10);
            RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        };
        let success = (first..first + 1000).map(operation).collect();
        client.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
    }
    // Gzip finds no repetitions in it.
    let value: Vec<u8> = (0..1_000_000_u32).map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()[0]).collect();
    client.put(PutRequest { value: value.into(), ..put("large", 0) }).await.unwrap();

    let all = RangeRequest { key: "k/".into(), range_end: "k0".into(), ..RangeRequest::default() };
    let large = RangeRequest { key: "large".into(), ..RangeRequest::default() };
    let txn = |range: &RangeRequest| TxnRequest {
        success: vec![RequestOp { request: Some(request_op::Request::RequestRange(range.clone())) }; 128],
        ..TxnRequest::default()
    };
    let (range_path, txn_path) = ("/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn");
    let body = r#"{"key":"ay8=","range_end":"azA="}"#;
    let length = body.len();
    let list = format!("POST /v3/kv/range HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n{body}");
    for (name, request) in [
        ("a transaction of long ranges", http2::call(1, txn_path, &txn(&all))),
        ("a transaction of large values", http2::call(1, txn_path, &txn(&large))),
        ("a compressed value", http2::gzip_call(1, range_path, &large)),
        ("a list by the gateway", list.into_bytes()),
    ] {
        let puts = puts_during(&server, request).await;
        println!("{puts} puts during {name}");
        assert!(puts > 4, "{name} delays other requests: only {puts} puts came before it");
    }
}

/// How often the threads for long requests have gone to sleep. Waits until they all do, and until that is more than `before`.
async fn sleeps_of_long_requests(server: &Server, before: u64) -> u64 {
    let started = Instant::now();
    loop {
        let threads = fs::read_dir(format!("/proc/{}/task", server.pid())).unwrap();
        let statuses =
            threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok());
        let pool: Vec<_> = statuses.filter(|status| status.starts_with("Name:\tserve-long")).collect();
        let lines = pool.iter().flat_map(|status| status.lines());
        let sleeps = lines.filter_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        let sleeps = sleeps.map(|sleeps| sleeps.trim().parse::<u64>().unwrap()).sum();
        if sleeps > before && pool.iter().all(|status| status.contains("State:\tS")) {
            return sleeps;
        }
        assert!(started.elapsed() < TIMEOUT, "the request has stayed on the serving thread");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn reads_that_visit_many_keys_for_one_leave_the_serving_thread() {
    let (server, _directory) = Server::start(&["--max-txn-ops", "5000"]);
    let mut client = kv_client(&server).await;
    client.txn(transaction_of(5000)).await.unwrap();
    let before = sleeps_of_long_requests(&server, 0).await;
    let all = RangeRequest { key: "k/".into(), range_end: "k0".into(), ..RangeRequest::default() };
    let found =
        client.range(RangeRequest { limit: 1, min_mod_revision: 1, ..all }).await.unwrap().into_inner();
    assert_eq!((found.kvs.len(), found.count, found.more), (1, 5000, true));
    let between = sleeps_of_long_requests(&server, before).await;
    let mut election = ElectionClient::new(grpc_channel(server.address()).await);
    let leader = election.leader(LeaderRequest { name: "k".into() }).await.unwrap().into_inner();
    assert_eq!(leader.kv.unwrap().key, "k/0");
    sleeps_of_long_requests(&server, between).await;
}

#[tokio::test]
async fn long_requests_are_not_decoded_on_the_serving_thread() {
    let (server, _directory) = Server::start(&[]);
    let before = sleeps_of_long_requests(&server, 0).await;
    let request = MemberUpdateRequest { id: 0, peer_ur_ls: vec![String::new(); 200_000] };
    let error =
        ClusterClient::new(grpc_channel(server.address()).await).member_update(request).await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    sleeps_of_long_requests(&server, before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_snapshots_do_not_stop_the_server() {
    let (server, _directory) = Server::start(&[]);
    // More than the server sends to a client that does not read.
    kv_client(&server).await.put(put("k", 1_500_000)).await.unwrap();
    let mut unread = http2_connection(&server);
    for number in 0..600 {
        let call = http2::call(2 * number + 1, "/etcdserverpb.Maintenance/Snapshot", &SnapshotRequest {});
        unread.write_all(&call).unwrap();
    }
    let started = r#"grpc_server_started_total{grpc_method="Snapshot",grpc_service="etcdserverpb.Maintenance",grpc_type="server_stream"}"#;
    let opened = Instant::now();
    while metric(&server, started) < 600 {
        assert!(opened.elapsed() < TIMEOUT, "the server does not take the calls");
    }
    let mut client = MaintenanceClient::new(grpc_channel(server.address()).await);
    client.status(StatusRequest {}).await.unwrap();
    drop(unread);
    let mut snapshot = client.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    while snapshot.message().await.unwrap().is_some_and(|blob| blob.remaining_bytes > 0) {}
}

/// Mounts a small file system, writes a file that can be deleted later, and becomes the server. The mount is in a
/// namespace of the server's own and ends with the process.
const SMALL_DISK: &str =
    r#"mount -t tmpfs -o size=24m taffrail-test "$0" && head -c 8M /dev/zero > "$0/ballast" && exec "$@""#;

fn server_on_small_disk(directory: &Path) -> Server {
    let namespace: &[&str] = if rustix::process::getuid().is_root() {
        &["unshare", "--mount"]
    } else {
        &["unshare", "--user", "--map-root-user", "--mount"]
    };
    let wrapper = [namespace, &["sh", "-c", SMALL_DISK, directory.to_str().unwrap()]].concat();
    ServerCommand::with_wrapper(&wrapper, &directory.join("data"))
        .flags(&["--quota-backend-bytes", "-1"])
        .start()
}

#[tokio::test]
async fn rejects_only_writes_while_the_disk_is_full() {
    let directory = tempfile::tempdir().unwrap();
    let server = server_on_small_disk(directory.path());
    let mut client = kv_client(&server).await;
    let mut stored = 0;
    let error = loop {
        match client.put(put(&format!("k/{stored:04}"), 100_000)).await {
            Ok(_) => stored += 1,
            Err(error) => break error,
        }
        assert!(stored < 1000, "the disk does not fill up");
    };
    println!("after {stored} writes: {error}");
    let expected = (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
    assert_eq!((error.code(), error.message()), expected);
    assert_eq!(count(&mut client).await, stored);
    assert_eq!(http_get(server.address(), "/livez").status, 200, "a restart would not help");
    let health = http_get(server.address(), "/health");
    assert_eq!(
        (health.status, health.body.trim_end()),
        (503, r#"{"health":"false","reason":"ALARM NOSPACE"}"#)
    );

    // The file system is visible only through the server's own root.
    let ballast = format!("/proc/{}/root{}/ballast", server.pid(), directory.path().display());
    fs::remove_file(ballast).unwrap();
    let freed = Instant::now();
    while let Err(error) = client.put(put(&format!("k/{stored:04}"), 100_000)).await {
        assert!(freed.elapsed() < TIMEOUT, "{error}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    println!("writes work {:?} after space was freed", freed.elapsed());
    assert_eq!(count(&mut client).await, stored + 1);
    assert_eq!(http_get(server.address(), "/health").body, r#"{"health":"true","reason":""}"#);
}
