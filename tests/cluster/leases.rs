//! Leases across changes of the leader: they expire neither early nor never.

use std::time::{Duration, Instant};

use etcd_client::{DeleteOptions, PutOptions, Txn, TxnOp};

use crate::support::calls::within;
use crate::support::{Cluster, Plan, eventually, get};

/// One lease is kept alive through all members in turn, the other is not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_survives_leader_changes_while_kept_alive() {
    let mut cluster = Cluster::start(Plan::default()).await;
    let mut client = cluster.client(0).await;
    let kept = within(client.lease_grant(6, None)).await.expect("a lease").id();
    let left = within(client.lease_grant(6, None)).await.expect("a lease").id();
    for (key, lease) in [("kept", kept), ("left", left)] {
        let options = PutOptions::new().with_lease(lease);
        within(client.put(key, "x", Some(options))).await.expect("a response");
    }
    let granted = Instant::now();
    for round in 0..6 {
        let leader = cluster.leader().await;
        if round % 3 == 0 {
            cluster.nodes[leader].kill();
            cluster.restart(&[leader]).await;
        }
        let mut through = cluster.client(round % 3).await;
        eventually(|| {
            let mut through = through.clone();
            async move {
                let (mut keeper, mut stream) = within(through.lease_keep_alive(kept)).await?;
                within(keeper.keep_alive()).await?;
                let response = within(stream.message()).await?.ok_or("the stream ends")?;
                (response.ttl() > 0).then_some(()).ok_or_else(|| format!("the lease expired: {response:?}"))
            }
        })
        .await;
        tokio::time::sleep(Duration::from_millis(1500)).await;
        let found = get(&mut through, "kept").await.expect("a response");
        assert!(found.value.is_some(), "a lease expired despite keep-alives in round {round}");
    }
    // As in etcd, each new leader extends all leases to their full TTL: twice here, and at most once more.
    eventually(|| {
        let mut client = client.clone();
        async move {
            let found = get(&mut client, "left").await?;
            found.value.is_none().then_some(()).ok_or_else(|| "the other lease still exists".to_owned())
        }
    })
    .await;
    println!("the other lease expired after {:?}", granted.elapsed());
    assert!(granted.elapsed() >= Duration::from_secs(6), "the lease expired early");
}

/// Both have more keys than the actors handle on their own threads. The election timeout is long enough for a slow machine,
/// so this does not show which thread deletes them: `actors/tests/threads.rs` does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_delete_and_a_large_lease_keep_the_term() {
    const KEYS: i64 = 5000;
    let flags = vec![format!("--max-txn-ops={KEYS}"), "--election-timeout=3000".into()];
    let mut cluster = Cluster::start(Plan { flags, ..Plan::default() }).await;
    let follower = cluster.follower().await;
    let mut client = cluster.client(follower).await;
    let fill = |lease| {
        let put = |key| TxnOp::put(format!("k{key}"), "x", Some(PutOptions::new().with_lease(lease)));
        Txn::new().and_then((0..KEYS).map(put).collect::<Vec<_>>())
    };
    let filled = within(client.txn(fill(0))).await.expect("keys");
    let deleted = within(client.delete("k", Some(DeleteOptions::new().with_prefix()))).await;
    assert_eq!(deleted.expect("a response").deleted(), KEYS);
    // The lease may expire before it has its keys.
    eventually(|| async {
        let lease = within(client.clone().lease_grant(1, None)).await?.id();
        within(client.clone().txn(fill(lease))).await
    })
    .await;
    eventually(|| async {
        let found = get(&mut client.clone(), "k0").await?;
        found.value.is_none().then_some(()).ok_or_else(|| "the lease still exists".to_owned())
    })
    .await;
    let term = cluster.status(follower).await.expect("a status").raft_term();
    assert_eq!(term, filled.header().expect("a header").raft_term());
}
