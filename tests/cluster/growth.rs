//! A server that began alone becomes a cluster without stopping.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use etcd_client::{Client, UserAddOptions, WatchOptions};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::membership::{add_learner, promote, start_existing};
use crate::support::calls::{DEADLINE, within};
use crate::support::load::equal_hashes;
use crate::support::{Cluster, Load, Plan, eventually, get, put};

/// A single server with its log in SQLite.
async fn start_single(tls: bool) -> Cluster {
    let mut cluster = Cluster::plan(Plan { members: 1, tls, ..Plan::default() });
    cluster.nodes[0].start(&[]);
    cluster.until_serving(0).await;
    assert!(cluster.nodes[0].data_dir.join("taffrail.db").exists());
    cluster
}

async fn add(client: &mut Client, url: String) -> Result<u64, String> {
    let added = within(client.member_add([url], None)).await?;
    Ok(added.member().expect("a member").id())
}

/// No request fails and no stream ends while one member becomes three. They have all data when the first one is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grows_from_one_to_three_under_load() {
    let mut cluster = start_single(true).await;
    let mut client = cluster.client(0).await;
    let before = cluster.status(0).await.expect("a server").header().expect("a header").clone();
    let lease = within(client.lease_grant(600, None)).await.expect("a lease").id();
    let (mut keeper, mut kept) = client.lease_keep_alive(lease).await.expect("a stream");
    let mut watch =
        client.watch("/watched", Some(WatchOptions::new().with_prev_key())).await.expect("a watch");
    put(&mut client, "/watched", "before").await.expect("a write");
    within(client.user_add("alice", "", Some(UserAddOptions::new().with_no_pwd()))).await.expect("a user");
    let load = Load::start(&cluster);
    load.writes(100).await;

    let second = cluster.add_node(None);
    let id = add(&mut client, cluster.nodes[second].peer_url()).await.expect("a second member");
    load.writes(100).await;
    assert_eq!(load.errors(), BTreeMap::new(), "writes wait while the log moves");
    put(&mut client, "/watched", "after").await.expect("a write");
    let mut values = Vec::new();
    while values.len() < 2 {
        let message = within(watch.message()).await.expect("the same stream").expect("no end");
        values.extend(
            message.events().iter().filter_map(|event| Some(event.kv()?.value_str().ok()?.to_owned())),
        );
    }
    assert_eq!(values, ["before", "after"]);
    keeper.keep_alive().await.expect("the same stream");
    assert_eq!(within(kept.message()).await.expect("no error").expect("no end").ttl(), 600);
    let after = cluster.status(0).await.expect("a member").header().expect("a header").clone();
    assert_eq!((after.cluster_id(), after.member_id()), (before.cluster_id(), before.member_id()));
    for file in ["taffrail.db", "wal", "moving-log", "moved-log"] {
        assert!(!cluster.nodes[0].data_dir.join(file).exists(), "{file}");
    }

    start_existing(&mut cluster, second).await;
    assert_eq!(cluster.id(second).await, id);
    cluster.until_changeable(0).await;
    let third = cluster.add_node(None);
    let id = add_learner(&mut client, &cluster.nodes[third].peer_url()).await.expect("a learner");
    start_existing(&mut cluster, third).await;
    promote(&mut client, id).await;
    let newest = get(&mut client, "/watched").await.expect("a read").revision;
    equal_hashes(&cluster, &[0, 1, 2], newest).await;
    load.check(&cluster, &[0]).await;

    cluster.nodes[0].kill();
    eventually(|| async { put(&mut cluster.client(1).await, "after", "the first").await }).await;
    // With the flags of the single server.
    cluster.restart(&[0]).await;
    let found = get(&mut cluster.client(0).await, "after").await.expect("a read");
    assert_eq!(found.value.expect("a value").0, "the first");
    for member in 0..3 {
        let list = eventually(|| async { within(cluster.client(member).await.user_list()).await }).await;
        assert_eq!(list.users(), ["alice"]);
    }
}

/// As in etcd, the peer port is open although there are no peers, and the log tells who has no valid certificate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_server_rejects_connections_to_its_peer_port() {
    let cluster = start_single(true).await;
    let node = &cluster.nodes[0];
    let mut stream = TcpStream::connect((&*node.host, 2380)).await.expect("an open port");
    stream.write_all(b"GET /members HTTP/1.1\r\n\r\n").await.expect("a connection");
    let mut response = Vec::new();
    let _closed = stream.read_to_end(&mut response).await;
    assert!(!response.starts_with(b"HTTP"), "{response:?}");
    eventually(|| async {
        let log = node.log_text();
        log.contains("rejected connection on peer endpoint").then_some(()).ok_or(log)
    })
    .await;
}

/// Of two clients that ask at the same time, one adds the only learner that `--max-learners` allows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_requests_make_one_cluster() {
    let cluster = start_single(false).await;
    let [mut one, mut two] = [cluster.client(0).await, cluster.client(0).await];
    let added = tokio::join!(
        add_learner(&mut one, "http://127.0.0.1:1"),
        add_learner(&mut two, "http://127.0.0.1:2")
    );
    let too_many = Err("etcdserver: too many learner members in cluster".to_owned());
    assert!(added.0.is_ok() != added.1.is_ok() && (added.0 == too_many || added.1 == too_many), "{added:?}");
    let members = within(one.member_list()).await.expect("a list");
    assert_eq!(members.members().len(), 2);
}

/// A server that is killed at any moment of the move has all acknowledged writes, and can get another member later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_a_crash_while_it_moves_its_log() {
    // The files appear in this order.
    for file in ["moving-log", "info.yaml", "metadata1", "open-1", "promised-term", "moved-log"] {
        let mut cluster = start_single(false).await;
        let load = Load::start(&cluster);
        load.writes(50).await;
        let mut client = cluster.client(0).await;
        let url = format!("http://{}:1", cluster.nodes[0].host);
        let adding = tokio::spawn(async move { add(&mut client, url).await });
        let (path, started) = (cluster.nodes[0].data_dir.join(file), Instant::now());
        while !path.exists() && !adding.is_finished() {
            assert!(started.elapsed() < DEADLINE, "no {file}:\n{}", cluster.nodes[0].log_tail());
            tokio::time::sleep(Duration::from_micros(100)).await;
        }
        cluster.nodes[0].kill();
        adding.abort();
        cluster.restart(&[0]).await;
        load.writes(50).await;
        let second = cluster.add_node(None);
        let url = cluster.nodes[second].peer_url();
        match add(&mut cluster.client(0).await, url).await {
            // The first request was carried out before the crash, and its member has not started.
            Err(error) if error.contains("not enough started members") => {}
            added => drop(added.unwrap_or_else(|error| panic!("after {file}: {error}"))),
        }
        load.writes(50).await;
        load.check(&cluster, &[0]).await;
    }
}

/// Users of etcd start a server with the default URLs, and change its peer URL before they add others. The flag then has no effect
/// any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_server_gets_a_new_peer_url_before_it_grows() {
    let mut cluster = start_single(false).await;
    let id = cluster.id(0).await;
    let url = format!("http://{}:12380", cluster.nodes[0].host);
    let mut client = cluster.client(0).await;
    let unknown = within(client.member_update(id + 1, [url.clone()])).await.unwrap_err();
    assert_eq!(unknown, "etcdserver: member not found");
    let invalid = within(client.member_update(id, ["x".to_owned()])).await.unwrap_err();
    assert_eq!(invalid, "etcdserver: given member URLs are invalid");
    let updated = within(client.member_update(id, [url.clone()])).await.expect("a new URL");
    assert_eq!(updated.members()[0].peer_urls(), std::slice::from_ref(&url));
    cluster.nodes[0].kill();
    cluster.nodes[0].listen_peer = Some(url.clone());
    cluster.restart(&[0]).await;
    let mut client = cluster.client(0).await;
    let listed = within(client.member_list()).await.expect("a list");
    assert_eq!(listed.members()[0].peer_urls(), std::slice::from_ref(&url));

    let second = cluster.add_node(None);
    add(&mut client, cluster.nodes[second].peer_url()).await.expect("a second member");
    let list = format!("--initial-cluster=n1={url},{}", cluster.list(&[second]));
    cluster.nodes[second].start(&[&list, "--initial-cluster-state=existing"]);
    cluster.until_serving(second).await;
    put(&mut cluster.client(second).await, "through", "the second").await.expect("a forwarded write");
    assert!(!cluster.nodes[0].data_dir.join("peer-urls").exists());
}

/// `kubeadm reset` empties the data directory before it stops the server, and `kubeadm join` requires an empty one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_that_was_emptied_stays_empty() {
    let mut cluster = Cluster::start(Plan::default()).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let data_dir = cluster.nodes[follower].data_dir.clone();
    let files = || fs::read_dir(&data_dir).expect("a directory").flatten().map(|file| file.path());
    // The member may rename a file meanwhile.
    files().for_each(|file| drop(fs::remove_file(file)));
    eventually(|| async {
        put(&mut cluster.client(leader).await, "key", "value").await?;
        fs::metadata(data_dir.join("applied-revision")).map_err(|error| error.to_string())
    })
    .await;
    cluster.nodes[follower].terminate().await;
    assert_eq!(files().next(), None);
}
