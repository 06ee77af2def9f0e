//! etcd's checks for corruption: the leader compares the hashes of all replicas, and raises the alarm CORRUPT if they differ.
//!
//! The alarm stops the cluster, so only hashes of the same revision and compact revision count. The messages are etcd's.

use std::sync::Arc;
use std::time::Duration;

use actors::{ClusterMembers as _, RequestError, Store};
use dqlite::wire::Role;
use model::{Alarm, AlarmAction, AlarmMember, Command, Revision};

use super::members::MemberDirectory;

/// Compares the hashes at every interval, forever (`--corrupt-check-time`).
pub(super) async fn periodically(interval: Duration, store: Store, directory: Arc<MemberDirectory>) {
    tracing::info!(?interval, "enabled corruption checking");
    loop {
        until_due(interval, &store).await;
        match compare(&store, &directory).await {
            Ok(peers_checked) => tracing::info!(peers_checked, "finished peer corruption check"),
            Err(error) => tracing::warn!(%error, "failed to check hash KV"),
        }
    }
}

/// Compares the hashes after each interval with a compaction, forever (`CompactHashCheck`).
pub(super) async fn after_compactions(interval: Duration, store: Store, directory: Arc<MemberDirectory>) {
    let mut checked = Revision::NEVER_COMPACTED;
    loop {
        until_due(interval, &store).await;
        let compacted = store.compact_revision();
        if compacted == checked {
            continue;
        }
        tracing::info!("starting compact hash check");
        match compare(&store, &directory).await {
            Ok(peers_checked) => {
                checked = compacted;
                tracing::info!(peers_checked, "finished compaction hash check");
            }
            Err(error) => tracing::warn!(%error, "failed to check hash KV"),
        }
    }
}

/// Waits until this member is the leader at the end of an interval.
async fn until_due(interval: Duration, store: &Store) {
    loop {
        tokio::time::sleep(interval).await;
        if store.leader_id() == Some(store.identity().member_id) {
            return;
        }
    }
}

/// Compares the hashes at the newest revision, and raises the alarms. Returns the number of peers that were compared.
async fn compare(store: &Store, directory: &MemberDirectory) -> Result<usize, RequestError> {
    let revision = store.revision();
    let own = store.hash_own_copy(revision).await?;
    let mut hashes = vec![(directory.me(), own.hash)];
    let mut peers = directory.all();
    // A spare would hash the log of the leader, and so vote for its hash.
    peers.retain(|peer| peer.id != directory.me() && peer.role != Role::Spare);
    // One after another, so that a majority has its CPU for writes.
    for peer in &peers {
        let reason = match directory.connect(peer.id, &peer.address).hash(revision).await {
            Ok(hashed) if hashed.compact_revision == own.compact_revision.0 => {
                hashes.push((peer.id, hashed.hash));
                continue;
            }
            Ok(_) => "another compact revision".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(peer_id = format!("{:x}", peer.id), reason, "Skipped peer's hash");
    }
    for member_id in corrupt_members(&hashes, peers.len() + 1) {
        tracing::error!(revision = revision.0, hashes = format!("{hashes:x?}"), "found hash mismatch");
        let alarm = AlarmMember { alarm: Alarm::Corrupt, member_id };
        store.submit(Command::Alarm(AlarmAction::Activate(alarm))).await?;
    }
    Ok(hashes.len() - 1)
}

/// The IDs whose hash differs from that of a majority of all replicas. If hashes differ and none has a majority, the ID is zero,
/// which in etcd means the whole cluster.
fn corrupt_members(hashes: &[(u64, u32)], replicas: usize) -> Vec<u64> {
    let differing = |from: u32| hashes.iter().filter(move |(_, hash)| *hash != from).map(|(id, _)| *id);
    let mut candidates = hashes.iter().map(|(_, hash)| differing(*hash).collect::<Vec<_>>());
    candidates
        .find(|others| others.is_empty() || hashes.len() - others.len() > replicas / 2)
        .unwrap_or(vec![0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_majority_decides_which_members_are_corrupt() {
        assert!(corrupt_members(&[(1, 7), (2, 7)], 5).is_empty());
        assert_eq!(corrupt_members(&[(1, 7), (2, 7), (3, 8)], 3), [3]);
        assert_eq!(corrupt_members(&[(1, 8), (2, 7), (3, 7)], 3), [1]);
        assert_eq!(corrupt_members(&[(1, 7), (2, 7), (3, 8)], 4), [0]);
    }
}
