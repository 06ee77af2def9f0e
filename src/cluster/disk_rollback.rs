//! Notices at the start of a member that a disk was rolled back, for example to a snapshot of a virtual machine.
//!
//! # The disk of this member
//!
//! An old copy of a data directory is consistent, but the member has forgotten entries of the Raft log that it had
//! acknowledged, and votes. With its vote, a leader could be elected that lacks committed writes. Its own files cannot show
//! that, so the members report to each other how much of the log their disks have, and remember it while they run.
//!
//! A member whose log ends earlier gives up its ID, and with it its vote. It joins again as a new member, which votes when it
//! has fetched all data from the others.
//!
//! Not noticed are the entries since the last report, about two seconds, and a rollback while all members are down that
//! knew of the entries.
//!
//! # The disks of the others
//!
//! If a majority votes without its newest entries, the cluster loses committed writes. Raft would then delete them on the
//! members that still have them. Each member therefore remembers the newest event that it has applied, and does not start
//! below a leader that lacks it. Its data directory may be the only one with these writes.
//!
//! Not noticed is a loss of only the last five seconds, or one at revisions that the leader has compacted since.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use actors::{MemberDescription, Peer as _, Progress, ReplicationMessage, Store};
use anyhow::{Context as _, Result, ensure};
use dqlite::dial::Dialer;
use dqlite::node::{generate_id, generate_learner_id, was_added_as_learner};
use dqlite::store::{DataDirectory, Pending, RaftFiles};
use dqlite::wire::{Role, Server};
use files::atomic_write;
use journal::Identity;
use model::{Effect, Event, KvHasher, Revision};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use super::members::connector;
use super::peers::{Handshake, PeerTimeouts, RemotePeer};

/// The file with the newest revision that this member has applied, and the checksum of an event of it.
pub(super) const APPLIED_REVISION: &str = "applied-revision";
/// Interval at which it is written.
const INTERVAL: Duration = Duration::from_secs(5);
/// Limit for the leader to send the events of that revision.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(5);

/// Compares the log of a member that is about to start with what it has reported to the others. Returns whether its disk was
/// rolled back; then it has a new ID.
///
/// # Errors
/// If the cluster has lost writes that this member has, or the data directory cannot be read or changed.
pub(super) async fn check(directory: &DataDirectory, cluster_id: u64, dialer: &Dialer) -> Result<bool> {
    let own = match directory.identity()? {
        Some(own) if !directory.is_pending(Pending::Join) => own,
        _ => return Ok(false),
    };
    let applied = Applied::read(directory.path())?;
    let mut requests = JoinSet::new();
    for other in directory.members()?.into_iter().filter(|member| member.id != own.id) {
        let handshake = Handshake { from: Identity { cluster_id, member_id: own.id }, to: other.id };
        let peer = RemotePeer::new(connector(dialer, &other.address), handshake, PeerTimeouts::default());
        requests.spawn(async move {
            let Ok(reported) = peer.reported_entry().await else { return (0, false) };
            (reported, applied.is_lost_on(&peer, own.id).await == Some(true))
        });
    }
    let responses = requests.join_all().await;
    ensure!(
        responses.iter().all(|(_, is_lost)| !is_lost),
        "the cluster has lost committed writes: this member has applied revision {}, which the leader lacks or has with other \
         content; to keep them, stop the other members and start this one with --force-new-cluster; to discard them, run \
         taffrail rejoin --data-dir {}",
        applied.revision.0,
        directory.path().display()
    );
    let reported = responses.iter().map(|(reported, _)| *reported).max().unwrap_or_default();
    let stored = RaftFiles::last_entry(directory.path()).context("cannot read the log")?.index;
    if stored >= reported {
        return Ok(false);
    }
    replace_member(directory, &own)?;
    tracing::error!(
        member_id = format!("{:x}", own.id),
        stored,
        reported,
        "the disk of this member was rolled back or has lost data: its log ends before entries that it had acknowledged; it gives \
         up its vote and joins again as a new member, which fetches all data from the others"
    );
    Ok(true)
}

/// Gives a member a new ID, with which it joins its cluster again and copies all data. A learner stays one. Returns the old ID.
///
/// # Errors
/// If the data directory cannot be read or changed.
pub(super) fn replace_member(directory: &DataDirectory, own: &Server) -> Result<u64> {
    let voted = directory.members()?.iter().any(|member| member.id == own.id && member.role == Role::Voter);
    let is_learner = was_added_as_learner(own.id) && !voted;
    let id = if is_learner { generate_learner_id(&own.address) } else { generate_id(&own.address) };
    Ok(directory.replace_member(id?)?)
}

/// An event that this member has applied, and that is therefore committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Applied {
    revision: Revision,
    checksum: Option<u32>,
}

impl Applied {
    fn of(event: &Event) -> Self {
        let mut hasher = KvHasher::new(Revision::NEVER_COMPACTED);
        hasher.add(event);
        Self { revision: event.version.mod_revision, checksum: Some(hasher.finish().crc) }
    }

    fn read(data_dir: &Path) -> Result<Self> {
        let path = data_dir.join(APPLIED_REVISION);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            text => text?,
        };
        let mut numbers = text.split_whitespace();
        let invalid = || format!("{} has no revision", path.display());
        Ok(Self {
            revision: Revision(numbers.next().unwrap_or_default().parse().with_context(invalid)?),
            checksum: numbers.next().map(str::parse).transpose().with_context(invalid)?,
        })
    }

    fn write(self, data_dir: &Path) -> io::Result<()> {
        let checksum = self.checksum.map(|checksum| format!(" {checksum}")).unwrap_or_default();
        atomic_write(&data_dir.join(APPLIED_REVISION), &format!("{}{checksum}", self.revision.0))
    }

    /// Whether a peer is the leader and lacks this event; none if the peer cannot tell.
    async fn is_lost_on(self, peer: &RemotePeer, own_id: u64) -> Option<bool> {
        peer.describe().await.ok().filter(MemberDescription::is_leader)?;
        // A leader has applied the whole log, so the second response has its end.
        if peer.describe().await.ok()?.progress.revision < self.revision {
            return Some(true);
        }
        self.checksum?;
        // The leader may have given the revision to another write since. Its history tells, unless it is compacted.
        let before = Progress { revision: Revision(self.revision.0 - 1), ..Progress::default() };
        let mut history = peer.follow(own_id, before);
        loop {
            match timeout(HISTORY_TIMEOUT, history.next()).await.ok()?.ok()? {
                ReplicationMessage::Reconciled(_) => {}
                // A batch has whole revisions.
                ReplicationMessage::Batch { effects, .. } => {
                    let is_same =
                        |effect: &Effect| matches!(effect, Effect::Key(event) if Self::of(event) == self);
                    return Some(!effects.iter().any(is_same));
                }
                ReplicationMessage::Continued | ReplicationMessage::TooFarBehind => return None,
            }
        }
    }
}

/// Forgets the writes that only this member has.
pub(super) fn forget_revision(data_dir: &Path) -> io::Result<()> {
    match fs::remove_file(data_dir.join(APPLIED_REVISION)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Stores the newest applied revision at every interval, forever.
pub(super) async fn remember_revision(data_dir: PathBuf, store: Store) {
    let mut stored = Applied::read(&data_dir).unwrap_or_default().revision;
    loop {
        tokio::time::sleep(INTERVAL).await;
        // A member that has loaded a snapshot has applied no event of its revision.
        let revision = store.revision();
        let event = store.newest_event().filter(|event| event.version.mod_revision >= revision);
        if revision > stored {
            let applied = event.as_ref().map_or(Applied { revision, checksum: None }, Applied::of);
            let data_dir = data_dir.clone();
            match spawn_blocking(move || applied.write(&data_dir)).await {
                Ok(Ok(())) => stored = applied.revision,
                error => tracing::debug!(?error, "cannot store the applied revision"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use dqlite::wire::Member;

    use super::*;

    #[test]
    fn a_replaced_learner_stays_a_learner() {
        for (role, stays) in [(Role::Spare, true), (Role::Voter, false)] {
            let folder = tempfile::tempdir().unwrap();
            let directory = DataDirectory::open(folder.path()).unwrap();
            let address = "127.0.0.1:1".to_owned();
            let own = Server { id: generate_learner_id(&address).unwrap(), address: address.clone() };
            let other = Member { id: 5, address: "127.0.0.1:2".to_owned(), role: Role::Voter };
            let members = [Member { id: own.id, address, role }, other];
            directory.initialize(&own, &members, Pending::Join).unwrap();
            assert_eq!(replace_member(&directory, &own).unwrap(), own.id);
            let new = directory.identity().unwrap().unwrap();
            assert_ne!(new.id, own.id);
            assert_eq!(was_added_as_learner(new.id), stays, "{role}");
        }
    }
}
