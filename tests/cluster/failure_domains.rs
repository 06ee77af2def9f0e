//! Failure domains: the voters are spread over them.

use std::time::Duration;

use crate::support::calls::within;
use crate::support::load::equal_hashes;
use crate::support::{Cluster, Load, Plan, eventually, get, put};

/// Three voters share a failure domain. A fourth member in another one replaces one of them, whose clients notice nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_in_another_domain_becomes_voter() {
    let flags = vec!["--voters=3".into(), "--election-timeout=2000".into(), "--corrupt-check-time=1s".into()];
    let mut cluster = Cluster::start(Plan { flags, ..Plan::default() }).await;
    put(&mut cluster.client(0).await, "kept", "yes").await.expect("a response");
    let losses = |cluster: &Cluster| {
        [0, 1, 2].map(|index| cluster.nodes[index].log_text().matches("has no leader").count())
    };
    let (before, load) = (losses(&cluster), Load::start(&cluster));
    let term = cluster.status(0).await.expect("a status").raft_term();
    let join = format!("--join={}:2380", cluster.nodes[0].host);
    let fourth = cluster.add_node(None);
    cluster.nodes[fourth].start(&[&join, "--voters=3", "--election-timeout=2000", "--failure-domain=7"]);
    cluster.until_serving(fourth).await;
    let id = cluster.id(fourth).await;
    eventually(|| async {
        match voters(&cluster).await? {
            voters if voters.len() == 3 && voters.contains(&id) => Ok(()),
            voters => Err(format!("{id:x} has no vote, or the voters are not three: {voters:x?}")),
        }
    })
    .await;
    let found = get(&mut cluster.client(fourth).await, "kept").await.expect("a response");
    assert_eq!(found.value.expect("a value").0, "yes");
    // A member that still considered itself a voter would begin an election within two timeouts.
    tokio::time::sleep(Duration::from_secs(5)).await;
    for member in 0..3 {
        load.writes_through(member, 5).await;
    }
    // A machine that stalls causes a real election.
    if cluster.status(0).await.expect("a status").raft_term() == term {
        assert_eq!((losses(&cluster), load.errors()), (before, [].into()));
    }
    // The replica of the spare ends at its demotion.
    eventually(|| async {
        for member in 0..3 {
            let snapshot = within(cluster.client(member).await.snapshot()).await;
            if snapshot.is_err_and(|error| error.contains("is a spare")) {
                return Ok(());
            }
        }
        Err("no member rejects snapshots".to_owned())
    })
    .await;
    let newest = eventually(|| async { put(&mut cluster.client(fourth).await, "after", "x").await }).await;
    equal_hashes(&cluster, &[0, 1, 2, fourth], newest).await;
    // The leader has compared the hashes meanwhile, without a false alarm.
    eventually(|| async {
        let logs: String = cluster.nodes.iter().map(|node| node.log_text()).collect();
        assert!(!logs.contains("found hash mismatch"), "{logs}");
        logs.contains(r#"checked":2"#).then_some(()).ok_or(logs)
    })
    .await;
}

async fn voters(cluster: &Cluster) -> Result<Vec<u64>, String> {
    let list = within(cluster.client(0).await.member_list()).await?;
    let voting = list.members().iter().filter(|member| !member.is_learner());
    Ok(voting.map(|member| member.id()).collect())
}
