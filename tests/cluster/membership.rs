//! Membership changes: add, remove, promote, move the leader, and recover a lost majority.

use etcd_client::{Client, MemberAddOptions};

use crate::support::calls::{DEADLINE, reason, within};
use crate::support::load::equal_hashes;
use crate::support::{Cluster, Load, Plan, eventually, get, peer_files, put};

/// The member stops with an error, now and at every later start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_stops() {
    let mut cluster = Cluster::start(Plan::default()).await;
    let (leader, removed) = (cluster.leader().await, cluster.follower().await);
    let id = cluster.id(removed).await;
    let mut client = cluster.client(leader).await;
    cluster.until_changeable(leader).await;
    within(client.member_remove(id)).await.expect("the member is removed");
    for _ in 0..2 {
        let status = cluster.nodes[removed].wait().await;
        assert!(!status.success());
        let log = cluster.nodes[removed].log_text();
        assert!(
            log.ends_with("empty data directory\n") && log.contains("has been removed from its cluster"),
            "{log}"
        );
        std::fs::write(&cluster.nodes[removed].log, "").expect("a log file");
        cluster.nodes[removed].start(&[]);
    }
    cluster.nodes[removed].wait().await;
    put(&mut client, "after", "x").await.expect("a majority of two");
    let gone = within(client.member_remove(id)).await.unwrap_err();
    assert_eq!(gone, "etcdserver: member not found");
}

/// A member that lost its data must not continue under its old ID. It names the command, and joins as a new
/// member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_its_data_must_join_again() {
    let mut cluster = Cluster::start(Plan { tls: true, ..Plan::default() }).await;
    let mut client = cluster.client(1).await;
    put(&mut client, "kept", "yes").await.expect("a response");
    for member in [2, 0] {
        let id = cluster.id(member).await;
        cluster.nodes[member].kill();
        cluster.nodes[member].wipe();
        cluster.nodes[member].start(&[]);
        let status = cluster.nodes[member].wait().await;
        assert!(!status.success());
        let log = cluster.nodes[member].log_tail();
        let expected = ["remove the member, then add it again", "join it instead of creating another"];
        assert!(expected.iter().any(|text| log.contains(text)), "{log}");

        let url = cluster.nodes[member].peer_url();
        within(client.member_remove(id)).await.expect("the member is removed");
        cluster.until_changeable(1).await;
        within(client.member_add([url], None)).await.expect("the member is added");
        cluster.nodes[member].wipe();
        cluster.nodes[member].start(&["--initial-cluster-state=existing"]);
        cluster.until_serving(member).await;
        assert_ne!(cluster.id(member).await, id, "a new ID");
        let found = get(&mut cluster.client(member).await, "kept").await.expect("a response");
        assert_eq!(found.value.expect("a value").0, "yes");
    }
}

/// As with etcd, the member is first added as a learner and then started. It votes after its promotion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adds_a_fourth_member() {
    let mut cluster = Cluster::start(Plan::default()).await;
    let load = Load::start(&cluster);
    load.writes(100).await;
    let fourth = cluster.add_node(None);
    let url = cluster.nodes[fourth].peer_url();
    for index in 0..3 {
        cluster.until_changeable(index).await;
    }
    let mut client = cluster.client(0).await;
    let id = add_learner(&mut client, &url).await.expect("the member is added");
    let again = within(client.member_add([url], None)).await.unwrap_err();
    assert_eq!(again, "etcdserver: Peer URLs already exists");
    check_learner_limit(&mut cluster, &mut client, id).await;
    check_learner_cannot_lead(&mut cluster, id).await;
    let partial = format!("--initial-cluster={}", cluster.list(&[0, 3]));
    cluster.nodes[fourth].start(&[&partial, "--initial-cluster-state=existing"]);
    assert!(!cluster.nodes[fourth].wait().await.success());
    let log = cluster.nodes[fourth].log_tail();
    assert!(log.contains("member count is unequal"), "{log}");
    let list = format!("--initial-cluster={}", cluster.list(&[0, 1, 2, 3]));
    cluster.nodes[fourth].start(&[&list, "--initial-cluster-state=existing"]);
    cluster.until_serving(fourth).await;
    assert_eq!(cluster.id(fourth).await, id, "the ID of the added member");
    let mut own = cluster.client(fourth).await;
    put(&mut own, "through", "the fourth").await.expect("a forwarded write");
    load.writes(50).await;
    load.check(&cluster, &[0, 1, 2]).await;
    let newest = get(&mut own, "/none").await.expect("a response").revision;
    equal_hashes(&cluster, &[0, 1, 2, fourth], newest).await;
    check_statuses(&cluster, &[id]).await;
    let second = add_learner(&mut client, "http://127.0.0.1:1").await.unwrap_err();
    assert_eq!(second, "etcdserver: too many learner members in cluster");
    promote(&mut client, id).await;
    check_statuses(&cluster, &[]).await;
    let error = within(client.member_promote(id)).await.unwrap_err();
    assert_eq!(error, "etcdserver: can only promote a learner member");
    // Two of four voters are no majority.
    cluster.nodes[1].kill();
    put(&mut client, "three", "of four").await.expect("a majority");
    cluster.nodes[2].kill();
    put(&mut client, "two", "of four").await.expect_err("the fourth has a vote, so there is no majority");
}

/// Adds a learner and returns its ID.
pub(crate) async fn add_learner(client: &mut Client, url: &str) -> Result<u64, String> {
    let options = MemberAddOptions::new().with_is_learner();
    let added = within(client.member_add([url], Some(options))).await?;
    Ok(added.member().expect("a member").id())
}

/// All members reject a second learner, but not a member that is added as a voter.
async fn check_learner_limit(cluster: &mut Cluster, client: &mut Client, first: u64) {
    for index in 0..3 {
        let error = add_learner(&mut cluster.client(index).await, "http://127.0.0.1:1").await.unwrap_err();
        assert_eq!(error, "etcdserver: too many learner members in cluster");
    }
    let added = within(client.member_add(["http://127.0.0.1:1"], None)).await.expect("the member is added");
    let added = added.member().expect("a member");
    assert!(!added.is_learner());
    assert_ne!(added.id(), first);
    within(client.member_remove(added.id())).await.expect("the member is removed");
}

/// The leader gives votes to members that were added as voters, but never to a learner, also after a restart and a
/// change of the leader. A promoted learner keeps its vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_votes_only_after_its_promotion() {
    let mut cluster = Cluster::plan(Plan { members: 1, ..Plan::default() });
    cluster.nodes[0].start(&["--backend=dqlite"]);
    cluster.until_serving(0).await;
    let mut client = cluster.client(0).await;
    let learner = cluster.add_node(None);
    let id = add_learner(&mut client, &cluster.nodes[learner].peer_url()).await.expect("a learner");
    start_existing(&mut cluster, learner).await;
    // The leader has considered all members when this one has its vote.
    let voter = cluster.add_node(None);
    let url = cluster.nodes[voter].peer_url();
    let added = within(client.member_add([url], None)).await.expect("a voter");
    assert!(!added.member().expect("a member").is_learner());
    start_existing(&mut cluster, voter).await;
    check_statuses(&cluster, &[id]).await;

    for index in 0..3 {
        cluster.nodes[index].kill();
    }
    cluster.restart(&[0, learner, voter]).await;
    let leader = cluster.leader().await;
    let other = cluster.id(if leader == 0 { voter } else { 0 }).await;
    within(cluster.client(leader).await.move_leader(other)).await.expect("a new leader");
    check_statuses(&cluster, &[id]).await;

    promote(&mut client, id).await;
    cluster.nodes[voter].kill();
    put(&mut client, "two", "of three").await.expect("a majority with the promoted member");
    cluster.restart(&[voter]).await;
    check_statuses(&cluster, &[]).await;
}

/// Starts an added member, and waits until it serves.
pub(crate) async fn start_existing(cluster: &mut Cluster, index: usize) {
    let list = format!("--initial-cluster={}", cluster.list(&(0..=index).collect::<Vec<_>>()));
    cluster.nodes[index].start(&[&list, "--initial-cluster-state=existing"]);
    cluster.until_serving(index).await;
}

/// As in etcd, `--strict-reconfig-check` is on by default.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_changes_that_endanger_the_majority() {
    let mut cluster = Cluster::start(Plan::default()).await;
    let (leader, down) = (cluster.leader().await, cluster.follower().await);
    let healthy = 3 - leader - down;
    let (healthy_id, down_id) = (cluster.id(healthy).await, cluster.id(down).await);
    let mut client = cluster.client(leader).await;
    cluster.until_changeable(leader).await;
    cluster.nodes[down].kill();
    let unhealthy = "etcdserver: unhealthy cluster";
    let error = within(client.member_remove(healthy_id)).await.unwrap_err();
    assert_eq!(error, unhealthy);
    let error = within(client.member_add(["http://127.0.0.1:1"], None)).await.unwrap_err();
    assert_eq!(error, unhealthy);
    assert_eq!(add_learner(&mut client, "http://127.0.0.1:1").await.unwrap_err(), unhealthy);
    put(&mut client, "still", "works").await.expect("a majority of two");

    within(client.member_remove(down_id)).await.expect("the member that is down is removed");
    within(client.member_add(["http://127.0.0.1:1"], None)).await.expect("a member is added");
    let too_few = "etcdserver: re-configuration failed due to not enough started members";
    let error = within(client.member_add(["http://127.0.0.1:2"], None)).await.unwrap_err();
    assert_eq!(error, too_few, "the added member has not started");
    let error = within(client.member_remove(healthy_id)).await.unwrap_err();
    assert_eq!(error, too_few);
    put(&mut client, "still", "works").await.expect("a majority of two");
}

/// Each member lists one that is down by its name, also members that have started since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_remembers_a_member_that_is_down() {
    let mut cluster = Cluster::start(Plan::default()).await;
    let id = cluster.id(2).await;
    cluster.nodes[2].kill();
    for index in 0..2 {
        cluster.nodes[index].kill();
    }
    cluster.restart(&[0, 1]).await;
    for index in 0..2 {
        eventually(|| async {
            let list = within(cluster.client(index).await.member_list()).await?;
            let member = list.members().iter().find(|member| member.id() == id).expect("a listed member");
            let is_named = member.name() == "n3" && member.client_urls() == [cluster.nodes[2].client_url()];
            if is_named { Ok(()) } else { Err(format!("{index} lists {member:?}")) }
        })
        .await;
    }
}

/// All members have their votes when they report that they are ready.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_survives_the_loss_of_its_leader() {
    let mut cluster = Cluster::start(Plan::default()).await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    let (local, remote) = (cluster.id(other).await, cluster.id(leader).await);
    let active = format!("etcd_network_active_peers{{Local=\"{local:x}\",Remote=\"{remote:x}\"}}");
    let failures = format!("etcd_network_peer_sent_failures_total{{To=\"{remote:x}\"}}");
    eventually(|| async {
        let connected = cluster.metric(other, &active).await?;
        if connected == "1" { Ok(()) } else { Err(format!("not connected: {connected}")) }
    })
    .await;
    let known = active.replace("active_peers", "known_peers");
    assert_eq!(cluster.metric(other, &known).await.as_deref(), Ok("1"));
    let before = cluster.metric(other, &failures).await;
    cluster.nodes[leader].kill();
    eventually(|| async { put(&mut cluster.client(other).await, "after", "x").await }).await;
    // Alerts for members that are down read these.
    eventually(|| async {
        let after = (cluster.metric(other, &active).await?, cluster.metric(other, &failures).await);
        if after.0 == "0" && after.1 != before { Ok(()) } else { Err(format!("{before:?}, then {after:?}")) }
    })
    .await;
}

/// As in etcd, the first members of a new cluster serve no clients before there is a majority, also after a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_serves_with_a_majority() {
    let mut cluster = Cluster::plan(Plan::default());
    for _ in 0..2 {
        cluster.nodes[0].start(&[]);
        eventually(|| async {
            let log = cluster.nodes[0].log_text();
            let waits = log.contains("waiting for a majority of the members");
            if waits { Ok(()) } else { Err(format!("the member does not wait: {log}")) }
        })
        .await;
        cluster.nodes[0].kill();
        let log = cluster.nodes[0].log_text();
        assert!(!log.contains("ready to serve"), "{log}");
        std::fs::write(&cluster.nodes[0].log, "").expect("a log file");
    }
    for index in 0..2 {
        cluster.nodes[index].start(&[]);
    }
    for index in 0..2 {
        cluster.until_serving(index).await;
    }
    cluster.nodes[0].kill();
    cluster.restart(&[0]).await;
}

/// The leadership cannot be moved to a learner.
async fn check_learner_cannot_lead(cluster: &mut Cluster, learner: u64) {
    let started = std::time::Instant::now();
    loop {
        let leader = cluster.leader().await;
        let mut client = cluster.client(leader).await;
        match within(client.move_leader(learner)).await.map(drop) {
            // The leader changed after the request for its ID.
            Err(error) if error == "etcdserver: not leader" => {
                assert!(started.elapsed() < DEADLINE, "{error}")
            }
            result => return assert_eq!(result, Err("etcdserver: bad leader transferee".to_owned())),
        }
    }
}

/// The status and the metrics of each member agree with the member list, which has these learners.
async fn check_statuses(cluster: &Cluster, learners: &[u64]) {
    eventually(|| async {
        let list = within(cluster.client(0).await.member_list()).await?;
        let listed = list.members().iter().filter(|member| member.is_learner());
        assert_eq!(listed.map(|member| member.id()).collect::<Vec<_>>(), learners);
        let mut leaders = Vec::new();
        for index in 0..cluster.nodes.len() {
            let status = cluster.status(index).await?;
            let learns = learners.contains(&status.header().expect("a header").member_id());
            let metric = cluster.metric(index, "etcd_server_is_learner").await?;
            if status.is_learner() != learns || metric != u8::from(learns).to_string() {
                return Err(format!("member {index} learns, {learns}: {metric}, {status:?}"));
            }
            assert!(status.db_size() > 0, "{status:?}");
            leaders.push((status.leader(), status.raft_term()));
        }
        leaders.dedup();
        match leaders[..] {
            [(1.., 1..)] => Ok(()),
            _ => Err(format!("the same leader and term: {leaders:?}")),
        }
    })
    .await;
}

/// A learner that has caught up is promoted.
pub(crate) async fn promote(client: &mut Client, id: u64) {
    match client.member_promote(id).await {
        Ok(response) => {
            let member = response.members().iter().find(|member| member.id() == id);
            assert!(!member.expect("it is listed").is_learner());
        }
        Err(error) => panic!("{}", reason(&error)),
    }
}

/// As with k8s-dqlite, a member with `--join` adds itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_join_add_themselves() {
    let mut cluster = Cluster::plan(Plan { members: 1, ..Plan::default() });
    cluster.nodes[0].start(&["--backend=dqlite"]);
    cluster.until_serving(0).await;
    let mut client = cluster.client(0).await;
    put(&mut client, "kept", "yes").await.expect("a majority of one");
    let join = format!("--join={}:2380", cluster.nodes[0].host);
    for index in 1..3 {
        cluster.add_node(None);
        cluster.nodes[index].start(&[&join]);
        cluster.until_serving(index).await;
    }
    cluster.nodes[0].kill();
    let found = get(&mut cluster.client(2).await, "kept").await.expect("a majority of two");
    assert_eq!(found.value.expect("a value").0, "yes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_the_leadership() {
    let mut cluster = Cluster::start(Plan::default()).await;
    let (leader, other) = (cluster.leader().await, cluster.follower().await);
    let target = cluster.id(other).await;
    let error = within(cluster.client(other).await.move_leader(target)).await.unwrap_err();
    assert_eq!(error, "etcdserver: not leader");
    let mut successor = cluster.client(other).await;
    within(cluster.client(leader).await.move_leader(target)).await.expect("a new leader");
    assert_eq!(within(successor.status()).await.expect("a status").leader(), target, "at once");
    put(&mut cluster.client(leader).await, "after", "x").await.expect("a forwarded write");
}

/// The others connect to a new address after the next start of the member. Until then, it continues at the old one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_get_new_addresses() {
    let mut cluster = Cluster::start(Plan::default()).await;
    let ids = [cluster.id(0).await, cluster.id(1).await, cluster.id(2).await];
    for (index, id) in ids.into_iter().enumerate() {
        let other = (index + 1) % 3;
        let (block, _) = cluster.nodes[index].host.rsplit_once('.').expect("an IP address");
        let host = format!("{block}.{}", 100 + index);
        let url = format!("http://{host}:2380");
        // The last member is down while its address changes.
        if index == 2 {
            cluster.nodes[index].kill();
        }
        let mut client = cluster.client(other).await;
        let taken = cluster.nodes[other].peer_url();
        let error = within(client.member_update(id, [taken])).await.unwrap_err();
        assert_eq!(error, "etcdserver: Peer URLs already exists");
        let updated = within(client.member_update(id, [url.clone()])).await.expect("a new address");
        let member = updated.members().iter().find(|member| member.id() == id).expect("it is listed");
        assert_eq!(member.peer_urls(), [url]);
        if index != 2 {
            put(&mut cluster.client(index).await, "before", "its start").await.expect("a connection");
            cluster.nodes[index].terminate().await;
        }
        cluster.nodes[index].host = host;
        cluster.restart(&[index]).await;
        assert_eq!(cluster.id(index).await, id);
    }
    // Each one is needed for a majority, and the leader changes.
    for index in 0..3 {
        cluster.nodes[index].kill();
        let others = cluster.others(index);
        let leader = cluster.leader_of(&others).await;
        eventually(|| async { put(&mut cluster.client(leader).await, "two", "of three").await }).await;
        cluster.restart(&[index]).await;
    }
}

/// Members on one machine need no ports for each other. Relative paths begin at the directory of the process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_connect_through_unix_sockets() {
    let mut cluster = Cluster::plan(Plan::default());
    let directory = cluster.home().display().to_string();
    for node in &mut cluster.nodes {
        node.scheme = "unix";
        node.launcher = ["env", "-C", &directory].map(str::to_owned).to_vec();
    }
    let initial = format!("--initial-cluster={}", cluster.list(&[0, 1, 2]));
    for node in &mut cluster.nodes {
        node.flags = vec![initial.clone()];
    }
    cluster.restart(&[0, 1, 2]).await;
    let listed = within(cluster.client(0).await.member_list()).await.expect("a list");
    for node in &cluster.nodes {
        assert!(listed.members().iter().any(|member| member.peer_urls() == [node.peer_url()]), "{listed:?}");
    }
    // The killed member leaves its socket behind.
    cluster.nodes[0].kill();
    eventually(|| async { put(&mut cluster.client(1).await, "two", "of three").await }).await;
    cluster.restart(&[0]).await;
    put(&mut cluster.client(0).await, "three", "of three").await.expect("a forwarded write");
}

/// The last member of a lost majority continues alone after `taffrail recover`, and new members join it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_from_a_lost_majority() {
    let mut cluster = Cluster::start(Plan { tls: true, ..Plan::default() }).await;
    let mut client = cluster.client(2).await;
    put(&mut client, "kept", "yes").await.expect("a response");
    let newest = get(&mut client, "kept").await.expect("a response").revision;
    for index in 0..3 {
        cluster.nodes[index].kill();
    }
    for index in 0..2 {
        cluster.nodes[index].wipe();
    }
    let recovered = peer_files::run(&["recover", "--data-dir"], &cluster.nodes[2].data_dir);
    assert!(recovered.contains("is now the only member of its cluster"), "{recovered}");
    cluster.nodes[2].start(&[]);
    cluster.until_serving(2).await;
    put(&mut client, "alone", "yes").await.expect("a majority of one");
    let join = format!("--join={}:2380", cluster.nodes[2].host);
    for index in 0..2 {
        cluster.nodes[index].start(&["--initial-cluster=", &join]);
        cluster.until_serving(index).await;
    }
    let found = get(&mut cluster.client(0).await, "kept").await.expect("a response");
    assert_eq!(found.value.expect("a value"), ("yes".to_owned(), newest));
    equal_hashes(&cluster, &[0, 1, 2], newest + 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_one_survives_a_crash() {
    let mut cluster =
        Cluster::plan(Plan { members: 1, flags: vec!["--backend=dqlite".into()], ..Plan::default() });
    cluster.nodes[0].start(&[]);
    cluster.until_serving(0).await;
    let load = Load::start(&cluster);
    load.writes(50).await;
    cluster.nodes[0].kill();
    cluster.restart(&[0]).await;
    load.writes(50).await;
    eventually(|| async { cluster.status(0).await.map(drop) }).await;
    load.check(&cluster, &[0]).await;
}

/// A follower receives each value twice: in pages from Raft, and in effects from the pipeline of the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_the_bytes_between_members() {
    const VALUE: usize = 1 << 20;
    let cluster = Cluster::start(Plan::default()).await;
    eventually(|| async { put(&mut cluster.client(0).await, "k", &"v".repeat(VALUE)).await }).await;
    eventually(|| async {
        let (mut sent, mut received) = (0, 0);
        for index in 0..3 {
            for (total, direction) in [(&mut sent, "sent"), (&mut received, "received")] {
                let name = format!("etcd_network_peer_{direction}_bytes_total");
                *total += cluster.metric(index, &name).await?.parse::<usize>().expect("a number");
            }
        }
        let is_complete = sent > 4 * VALUE && sent.abs_diff(received) < VALUE;
        is_complete.then_some(()).ok_or(format!("sent {sent}, received {received}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adds_a_member_while_another_is_down_without_the_strict_check() {
    let flags = vec!["--strict-reconfig-check=false".to_owned()];
    let mut cluster = Cluster::start(Plan { flags, ..Plan::default() }).await;
    let down = cluster.follower().await;
    cluster.nodes[down].kill();
    let mut client = cluster.client((down + 1) % 3).await;
    within(client.member_add(["http://127.0.0.1:1"], None)).await.expect("a member is added");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_the_gateway_can_require_a_leader() {
    let mut cluster = Cluster::start(Plan::default()).await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let body = r#"{"key":"YQ==","serializable":true}"#;
    for (required, expected) in [(true, "etcdserver: no leader"), (false, "200 OK")] {
        let headers = format!("Grpc-Metadata-hasleader: {required}\r\ncontent-length: {}", body.len());
        let request = format!("POST /v3/kv/range HTTP/1.0\r\n{headers}\r\n\r\n{body}");
        eventually(|| async {
            let response = cluster.http(0, &request).await.expect("a response");
            response.contains(expected).then_some(()).ok_or(response)
        })
        .await;
    }
}
