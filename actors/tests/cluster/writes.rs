//! Writes through every member.

use actors::{LeaderRequest, Peer as _, RequestError};
use model::Revision;

use crate::client::{put, submit, value};
use crate::cluster::{Cluster, within};
use crate::consistency::check_consistency;
use crate::members::MEMBERS;
use crate::watcher::Watcher;

#[tokio::test]
async fn all_members_have_all_writes() {
    let cluster = Cluster::led_by(1).await;
    let watchers = [
        Watcher::start(&cluster.store(1), Revision(2)).await,
        Watcher::start(&cluster.store(2), Revision(2)).await,
        Watcher::start(&cluster.store(3), Revision(2)).await,
    ];
    let requests: Vec<_> = (0..300)
        .map(|n: u64| {
            let store = cluster.store(n % 3 + 1);
            submit(&store, put(&format!("key-{:02}", n % 40), &n.to_string()))
        })
        .collect();
    let mut revisions = Vec::new();
    for request in requests {
        let committed = within("a reply", request).await.expect("no panic");
        revisions.push(committed.expect("stored").revision.0);
    }
    revisions.sort_unstable();
    assert_eq!(revisions, (2..302).collect::<Vec<i64>>(), "one revision each");
    check_consistency(&cluster).await;
    for watcher in &watchers {
        watcher.wait_for_all_events(&cluster).await;
    }
}

#[tokio::test]
async fn a_follower_can_read_its_own_write() {
    let cluster = Cluster::led_by(1).await;
    for n in 0..200 {
        for id in MEMBERS {
            let store = cluster.store(id);
            let committed = store.submit(put("key", &format!("{n} through {id}"))).await;
            let revision = committed.expect("stored").revision;
            assert!(store.revision() >= revision);
            assert_eq!(value(&store, "key").await, Some(format!("{n} through {id}")));
        }
    }
}

/// The peer port closes after the pipeline. A follower repeats a request only after this error.
#[tokio::test]
async fn a_leader_that_has_stopped_sends_followers_to_the_next_one() {
    let mut cluster = Cluster::led_by(1).await;
    let stopped = cluster.member(1);
    cluster.stop(1).await;
    for request in [LeaderRequest::Submit(put("key", "value")), LeaderRequest::ReadRevision] {
        assert_eq!(stopped.request(request).await.err(), Some(RequestError::NotLeader));
    }
}
