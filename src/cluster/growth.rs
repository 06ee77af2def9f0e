//! Turns a server that is alone into the first member of a cluster, when a client adds another one. Clients continue.
//!
//! 1. A Dqlite node starts beside the log in SQLite, with the IDs of the server. It is the only member of its cluster.
//! 2. The pipeline copies the log to the node, and what clients write meanwhile.
//! 3. Writes wait, for about as long as a commit takes. The pipeline copies the rest, and this module renames the file
//!    `moving-log` to `moved-log`. From then on, the log in Dqlite counts.
//! 4. The pipeline becomes the leader of the new log, and the waiting writes continue. Everything in memory stays, so watches
//!    and leases notice nothing.
//! 5. The log in SQLite is deleted.
//!
//! A crash before the rename leaves a single server, and one after it a member. Both have all acknowledged writes. The next
//! start deletes the files of the other: see `config/data_directory.rs`.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use actors::{Pipeline, Store};
use anyhow::{Context as _, Result, bail, ensure};
use dqlite::store::{DataDirectory, INFO_FILE, Pending, StoreError};
use dqlite::wire::{Member, Role, Server};
use files::{atomic_write, sync_directory};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::disaster_recovery::{FORCED_FILE, LOCKS};
use super::disk_rollback::APPLIED_REVISION;
use super::identity::{CLUSTER_ID, store_cluster_id};
use super::{ClusterMember, MembershipAdmin, PROMISED_TERM};
use crate::config::{ClusterConfig, Config, MOVED_LOG, MOVING_LOG, PEER_URLS, SINGLE_LOG, peer_address};

/// Limit for a node to stop after a failure.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which that is checked.
const STOP_INTERVAL: Duration = Duration::from_millis(50);

/// A request to become a member of a cluster. The reply has the reason if that is not possible.
pub(crate) type GrowthRequest = oneshot::Sender<Result<(), String>>;

/// The members for the API. Clones share them.
#[derive(Clone)]
pub(crate) struct Members {
    /// Unset while this server is alone.
    admin: Arc<OnceLock<MembershipAdmin>>,
    requests: mpsc::Sender<GrowthRequest>,
}

impl Members {
    /// The members of a server. The receiver gets a request when a server that is alone must become a member.
    pub(crate) fn new(member: Option<&ClusterMember>) -> (Self, mpsc::Receiver<GrowthRequest>) {
        let (requests, receiver) = mpsc::channel(1);
        let members = Self { admin: Arc::default(), requests };
        member.into_iter().for_each(|member| members.set(member));
        (members, receiver)
    }

    /// Publishes the members after this server has become one.
    pub(crate) fn set(&self, member: &ClusterMember) {
        let _unset_before = self.admin.set(member.admin());
    }

    /// Lists and changes the members; none while this server is alone.
    pub(crate) fn get(&self) -> Option<&MembershipAdmin> {
        self.admin.get()
    }

    /// The same, after this server has become a member if it was alone.
    ///
    /// # Errors
    /// The reason why it cannot become one.
    pub(crate) async fn get_or_grow(&self) -> Result<&MembershipAdmin, String> {
        if self.get().is_none() {
            let (reply, replied) = oneshot::channel();
            // A request that arrives too late gets no reply: the server has become a member, or is stopping.
            let _too_late = self.requests.send(reply).await;
            replied.await.unwrap_or(Ok(()))?;
        }
        self.get().ok_or_else(|| "the server is stopping".to_owned())
    }
}

/// Turns a single server into a member of a cluster.
///
/// `stopping` interrupts the copy of the log. The future must run to completion.
///
/// # Errors
/// If the peer port is in use, a certificate is invalid, or the log cannot be copied. The server is still alone then.
pub(crate) async fn become_member(
    config: &Config,
    cluster: &ClusterConfig,
    (pipeline, store): (&mut Pipeline, &Store),
    stopping: &CancellationToken,
) -> Result<ClusterMember> {
    let started = Instant::now();
    tracing::info!("moving the log to Dqlite, so that the cluster can get another member");
    let data_dir = config.data_dir.clone();
    let identity = store.identity();
    // A client may have changed it since the start.
    let [url] = &config.peer_urls.get()[..] else {
        bail!("a member of a cluster needs exactly one peer URL")
    };
    let address = peer_address(url)?;
    let prepare = move || {
        // What follows deletes an incomplete log in Dqlite. It must not be the only one.
        let has_log = SINGLE_LOG.iter().any(|name| data_dir.join(name).exists());
        ensure!(has_log, "the log in SQLite is missing; restart the server");
        atomic_write(&data_dir.join(MOVING_LOG), "")?;
        let directory = DataDirectory::open(&data_dir)?;
        remove_member(&directory)?;
        store_cluster_id(&data_dir, identity.cluster_id)?;
        let server = Server { id: identity.member_id, address: address.clone() };
        let only = Member { id: server.id, address, role: Role::Voter };
        anyhow::Ok(directory.initialize(&server, &[only], Pending::Bootstrap)?)
    };
    spawn_blocking(prepare).await?.context("cannot prepare the data directory")?;
    let clock = store.clone();
    let member = ClusterMember::start(
        config,
        cluster,
        move || clock.lease_clock_ms(),
        async |handles, description| {
            let copier = tokio::select! {
                copier = pipeline.copy_log(Arc::clone(&handles.log)) => copier?,
                () = stopping.cancelled() => bail!("the server is stopping"),
            };
            let data_dir = config.data_dir.clone();
            let joined = pipeline.join_cluster(copier, handles, description, move || replace_log(&data_dir));
            Ok(((), joined.await?))
        },
    );
    match member.await {
        Ok((member, (), _)) => {
            let data_dir = config.data_dir.clone();
            // The log has moved, so no later error may make this server believe that it is alone.
            let removed = spawn_blocking(move || remove_single_log(&data_dir)).await;
            if let Err(error) = removed.map_err(io::Error::other).flatten() {
                tracing::warn!(%error, "cannot remove the log in SQLite; the next start does that");
            }
            // A cluster accepts other members when it has stored the name of this one.
            if let Err(error) = member.until_voting(config, cluster).await {
                tracing::warn!("cannot finish the creation of the cluster: {error:#}");
            }
            let millis = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            tracing::info!(
                millis,
                "moved the log to Dqlite; this server is the first member of a cluster now"
            );
            Ok(member)
        }
        Err(error) => {
            if let Err(error) = undo(&config.data_dir).await {
                tracing::warn!(%error, "cannot remove the copy of the log; the next start does that");
            }
            Err(error)
        }
    }
}

/// Puts the log in Dqlite in the place of the one in SQLite.
fn replace_log(data_dir: &Path) -> io::Result<()> {
    fs::rename(data_dir.join(MOVING_LOG), data_dir.join(MOVED_LOG))?;
    if let Err(error) = sync_directory(data_dir) {
        // Only a restart can find out which log counts. Both are complete.
        tracing::error!(%error, "unknown outcome of the move of the log; aborting");
        std::process::abort();
    }
    Ok(())
}

/// Removes the incomplete log in Dqlite after its node has stopped.
async fn undo(data_dir: &Path) -> Result<()> {
    let started = Instant::now();
    loop {
        let path = data_dir.to_owned();
        match spawn_blocking(move || remove_incomplete_member(&path)).await? {
            Err(error) if started.elapsed() < STOP_TIMEOUT && is_in_use(&error) => sleep(STOP_INTERVAL).await,
            result => return result,
        }
    }
}

fn is_in_use(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StoreError::InUse { .. }))
}

/// Deletes what a single server has left of an attempt to become a member. The caller uses the log in SQLite.
///
/// # Errors
/// If a file cannot be deleted.
pub(crate) fn remove_incomplete_member(data_dir: &Path) -> Result<()> {
    if data_dir.join(MOVING_LOG).exists() {
        remove_member(&DataDirectory::open(data_dir)?)?;
        remove(data_dir, MOVING_LOG)?;
    }
    Ok(())
}

/// Deletes what a stopped member has written after its data directory was emptied. Returns whether it was.
///
/// `kubeadm reset` empties the directory before it stops the server, and `kubeadm join` requires an empty one.
///
/// # Errors
/// If a file cannot be deleted.
pub(crate) fn remove_deleted_member(data_dir: &Path) -> Result<bool> {
    // A member has these files from its start on. The loss of only some of them must not cost it its log.
    let is_missing = |file| matches!(data_dir.join(file).try_exists(), Ok(false));
    let was_emptied = data_dir.is_dir() && [INFO_FILE, CLUSTER_ID].into_iter().chain(LOCKS).all(is_missing);
    if was_emptied {
        remove_member(&DataDirectory::open(data_dir)?)?;
        LOCKS.into_iter().try_for_each(|file| remove(data_dir, file))?;
    }
    Ok(was_emptied)
}

/// Deletes all files of a member.
fn remove_member(directory: &DataDirectory) -> Result<()> {
    directory.clear()?;
    let files = [CLUSTER_ID, FORCED_FILE, APPLIED_REVISION, PROMISED_TERM];
    Ok(files.into_iter().try_for_each(|file| remove(directory.path(), file))?)
}

/// Deletes the log in SQLite of a member that was a single server before. The caller uses the log in Dqlite.
pub(super) fn remove_single_log(data_dir: &Path) -> io::Result<()> {
    if data_dir.join(MOVED_LOG).exists() {
        SINGLE_LOG.into_iter().chain([PEER_URLS]).try_for_each(|name| remove(data_dir, name))?;
        remove(data_dir, MOVED_LOG)?;
    }
    Ok(())
}

/// Durably removes a file or a directory, if it exists.
fn remove(data_dir: &Path, name: &str) -> io::Result<()> {
    let path = data_dir.join(name);
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => sync_directory(data_dir),
    }
}
