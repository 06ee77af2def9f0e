//! Members whose flags or files do not fit their cluster.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::support::calls::{DEADLINE, within};
use crate::support::load::equal_hashes;
use crate::support::{Cluster, Plan, eventually, get, put};

/// Flags that fit a single server, and a lost file, must not make a member begin an empty log beside its data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_directory_of_a_member_never_comes_up_empty() {
    let flags = vec!["--backend=dqlite".to_owned()];
    let mut cluster = Cluster::start(Plan { members: 1, flags, ..Plan::default() }).await;
    put(&mut cluster.client(0).await, "kept", "yes").await.expect("a response");
    let node = &mut cluster.nodes[0];
    assert!(node.terminate().await.success());
    node.start(&["--backend=sqlite"]);
    assert_eq!(node.wait().await.code(), Some(2));
    assert!(node.log_text().contains("belongs to a member of a cluster"), "{}", node.log_tail());

    let (identity, saved) = (node.data_dir.join("info.yaml"), node.data_dir.with_extension("yaml"));
    fs::rename(&identity, &saved).expect("a file");
    node.flags.clear();
    node.start(&[]);
    assert!(!node.wait().await.success());
    assert!(node.log_text().contains("no info.yaml"), "{}", node.log_tail());

    fs::rename(&saved, &identity).expect("a file");
    cluster.restart(&[0]).await;
    let found = get(&mut cluster.client(0).await, "kept").await.expect("a response");
    assert_eq!(found.value.expect("a value").0, "yes");
}

/// As in etcd, the IDs of a new cluster follow from its flags.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equal_flags_make_equal_ids() {
    let mut cluster = Cluster::start(Plan::default()).await;
    let mut ids = Vec::new();
    for _ in 0..2 {
        for index in 0..3 {
            let status = cluster.status(index).await.expect("a member");
            let header = status.header().expect("a header");
            ids.push((header.cluster_id(), header.member_id()));
        }
        for index in 0..3 {
            cluster.nodes[index].kill();
            cluster.nodes[index].wipe();
        }
        cluster.restart(&[0, 1, 2]).await;
    }
    assert_eq!(ids[..3], ids[3..]);
    assert_eq!(ids.iter().collect::<HashSet<_>>().len(), 3, "{ids:?}");
}

/// A member that has joined nothing yet, of another cluster by its flags or by its files, gets no vote: it could never lead,
/// and the cluster would not survive the loss of another member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_of_another_cluster_stays_out() {
    let mut cluster = Cluster::plan(Plan::default());
    let flags = cluster.nodes[2].flags.clone();
    let token = "--initial-cluster-token=other".to_owned();
    let subset = format!("--initial-cluster={}", cluster.list(&[0, 2]));
    // Shortens the wait for the other cluster to stop.
    let short = "--election-timeout=50".to_owned();
    cluster.nodes[2].flags.extend([token, short.clone()]);
    for index in [2, 0, 1] {
        cluster.nodes[index].start(&[]);
    }
    for differs in ["--initial-cluster-token differs", "--initial-cluster differs"] {
        assert_eq!(cluster.nodes[2].wait().await.code(), Some(1));
        let log = cluster.nodes[2].log_tail();
        assert!(log.contains("cluster ID mismatch") && log.contains(differs), "{log}");
        cluster.nodes[2].flags = vec![subset.clone(), short.clone()];
        if differs.contains("token") {
            cluster.nodes[2].start(&[]);
        }
    }
    cluster.nodes[2].flags = flags;

    // A forged file stands for a release that does not compare the IDs.
    fs::write(cluster.nodes[2].data_dir.join("cluster-id"), "taffrail cluster 1\nabc\n").expect("a file");
    cluster.nodes[2].start(&[]);
    cluster.until_serving(0).await;
    eventually(|| async {
        let logs = [0, 1].map(|index| cluster.nodes[index].log_text()).concat();
        logs.contains("the member gets no vote").then_some(()).ok_or(logs)
    })
    .await;
    let members = within(cluster.client(0).await.member_list()).await.expect("a list");
    let url = cluster.nodes[2].peer_url();
    let foreign = members.members().iter().find(|member| member.peer_urls().contains(&url));
    let id = foreign.map(|member| format!("{:x}", member.id()));
    let logs = [0, 1].map(|index| cluster.nodes[index].log_text()).concat();
    let mut assigned = logs.lines().filter(|line| line.contains("assigned a new role to a member"));
    assert!(id.is_none_or(|id| !assigned.any(|line| line.contains(&id))), "{members:?}: {logs}");
    cluster.nodes[2].kill();
    put(&mut cluster.client(0).await, "k", "v").await.expect("a response");
}

/// As with etcd, a survivor continues alone with its data. The flag may stay in a manifest.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_applies_once() {
    let mut cluster = Cluster::start(Plan::default()).await;
    put(&mut cluster.client(0).await, "kept", "yes").await.expect("a response");
    until_stored(&cluster.nodes[2].data_dir, &cluster.nodes[1].host).await;
    cluster.nodes[2].kill();
    cluster.nodes[2].start(&["--force-new-cluster"]);
    assert_eq!(cluster.nodes[2].wait().await.code(), Some(1));
    let log = cluster.nodes[2].log_tail();
    assert!(log.contains("3 of 3 members are running"), "{log}");

    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    for members in [1, 2] {
        cluster.nodes[0].start(&["--force-new-cluster"]);
        cluster.until_serving(0).await;
        let mut client = cluster.client(0).await;
        let found = get(&mut client, "kept").await.expect("a response");
        assert_eq!(found.value.expect("a value").0, "yes");
        assert_eq!(within(client.member_list()).await.expect("a list").members().len(), members);
        if members == 1 {
            let url = cluster.nodes[1].peer_url();
            within(client.member_add([url], None)).await.expect("the member is added");
            until_stored(&cluster.nodes[0].data_dir, &cluster.nodes[1].host).await;
        }
        cluster.nodes[0].kill();
    }
}

/// Waits until the member has stored that `host` is a member. From this file, its next start knows the members.
async fn until_stored(data_dir: &Path, host: &str) {
    eventually(|| async {
        let list = fs::read_to_string(data_dir.join("cluster.yaml")).expect("a file");
        list.contains(host).then_some(()).ok_or(list)
    })
    .await;
}

fn copy_files(from: &Path, to: &Path) {
    let _is_new = fs::remove_dir_all(to);
    fs::create_dir(to).expect("a new directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_file() {
            fs::copy(&path, to.join(path.file_name().expect("a name"))).expect("a copy");
        }
    }
}

/// A member whose log is shorter than what it acknowledged must not vote on that basis. The others remember its last report,
/// which may be older than the newest entries; so this tries until one was there in time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_disk_costs_the_vote() {
    let mut cluster = Cluster::start(Plan::default()).await;
    let (leader, rolled_back) = (cluster.leader().await, cluster.follower().await);
    let id = cluster.id(rolled_back).await;
    cluster.nodes[rolled_back].kill();
    let data_dir = cluster.nodes[rolled_back].data_dir.clone();
    let old = data_dir.with_extension("old");
    copy_files(&data_dir, &old);
    let (started, mut newest) = (Instant::now(), 0);
    while !cluster.nodes[rolled_back].log_text().contains("the disk of this member was rolled back") {
        assert!(started.elapsed() < DEADLINE, "{}", cluster.nodes[rolled_back].log_tail());
        cluster.restart(&[rolled_back]).await;
        for count in 0..20 {
            newest =
                put(&mut cluster.client(leader).await, "k", &count.to_string()).await.expect("a response");
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster.nodes[rolled_back].kill();
        copy_files(&old, &data_dir);
        cluster.restart(&[rolled_back]).await;
        if cluster.id(rolled_back).await == id {
            cluster.nodes[rolled_back].kill();
        }
    }
    assert_ne!(cluster.id(rolled_back).await, id);
    assert_eq!(cluster.metric(rolled_back, "taffrail_disk_rolled_back").await.as_deref(), Ok("1"));
    equal_hashes(&cluster, &[0, 1, 2], newest).await;
    // The metric stays, but with its data and its new vote the member is ready again.
    eventually(|| async {
        let request = "GET /readyz?verbose HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
        let page = cluster.http(rolled_back, request).await.map_err(|error| error.to_string())?;
        (page.starts_with("HTTP/1.1 200") && page.contains("[+]non_learner ok")).then_some(()).ok_or(page)
    })
    .await;
}

/// Two of three members have lost the newest writes and work without the third, which still has them. Raft would delete them
/// there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_copy_of_lost_writes_is_kept() {
    let mut cluster = Cluster::start(Plan::default()).await;
    cluster.nodes[2].kill();
    cluster.nodes[1].kill();
    let data_dir = cluster.nodes[1].data_dir.clone();
    let old = data_dir.with_extension("old");
    copy_files(&data_dir, &old);
    cluster.restart(&[1]).await;
    let mut newest = 0;
    for count in 0..20 {
        // The leader may step down when it has lost both followers.
        newest =
            eventually(|| async { put(&mut cluster.client(0).await, "k", &count.to_string()).await }).await;
    }
    let remembered = cluster.nodes[0].data_dir.join("applied-revision");
    eventually(|| async {
        let revision = fs::read_to_string(&remembered).unwrap_or_default();
        revision.starts_with(&format!("{newest} ")).then_some(()).ok_or(revision)
    })
    .await;
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    copy_files(&old, &data_dir);
    cluster.restart(&[1, 2]).await;

    // First the others are behind. Then they have used the same revisions for other writes.
    for (refused, writes) in [(1, 0), (2, newest)] {
        for _ in 0..writes {
            eventually(|| async { put(&mut cluster.client(1).await, "k", "other").await }).await;
        }
        cluster.nodes[0].start(&[]);
        assert_eq!(cluster.nodes[0].wait().await.code(), Some(1));
        let log = cluster.nodes[0].log_text();
        assert_eq!(log.matches("the cluster has lost committed writes").count(), refused, "{log}");
    }
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    cluster.nodes[0].start(&["--force-new-cluster"]);
    cluster.until_serving(0).await;
    let found = get(&mut cluster.client(0).await, "k").await.expect("a response");
    assert_eq!(found.value, Some(("19".to_owned(), newest)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_replaces_a_running_one_member_by_member() {
    let mut cluster = Cluster::start(Plan::default()).await;
    put(&mut cluster.client(0).await, "old", "yes").await.expect("a response");
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        node.kill();
        node.wipe();
        node.start(&["--initial-cluster-token=new", "--election-timeout=2000"]);
        eventually(|| async {
            let waits = node.log_text().contains("waiting for the members of another cluster");
            (waits || index == 2).then_some(()).ok_or(node.log_tail())
        })
        .await;
    }
    for index in 0..3 {
        cluster.until_serving(index).await;
        assert_eq!(get(&mut cluster.client(index).await, "old").await.expect("a response").value, None);
    }
}
