//! Offline recovery of a cluster, as in etcd's guide to disaster recovery: from a snapshot, or from a surviving
//! member.
//!
//! [`create_first_member`] first restores or imports the data to a temporary log on SQLite, which applies all checks of a
//! restore without a cluster. A temporary Dqlite node then receives the content through the same writer as from a leader,
//! and its files become the data directory.
//!
//! [`recover`] makes a surviving member the only one of its cluster. [`force_new_cluster`] does the same for etcd's flag
//! `--force-new-cluster`.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use dqlite::dial::Dialer;
use dqlite::node::{LastEntry, NodeOptions, Running, Stopped};
use dqlite::store::{DataDirectory, INFO_FILE, Pending};
use dqlite::wire::{Member, Role, Server};
use files::{atomic_write, sync_directory};
use journal::{
    DqliteLog, DqliteOptions, Identity, LogCopy, Reader, RestoreError, SqliteJournal, SqliteOptions,
    Verification,
};
use model::{AlarmMember, Effect, Lease};
use tokio::task::spawn_blocking;

use super::disk_rollback::{forget_revision, replace_member};
use super::identity::{compute_cluster_id, describe, store_cluster_id};
use crate::config::FirstMember;

/// Lock files, which stay in their directory. They are locked by this process, and an open lock cannot move.
pub(super) const LOCKS: [&str; 2] = ["store-lock", "dqlite-lock"];

/// The file that remembers `--force-new-cluster`.
pub(super) const FORCED_FILE: &str = "forced-new-cluster";

/// Creates the data directory of the first member of a new cluster. It must not exist, or be empty. `restore` creates the log
/// of a single server in the directory that it receives.
///
/// Returns a summary of the log.
///
/// # Errors
/// If `restore` fails, the directory is in use or not empty, or a file cannot be written. A server rejects the incomplete
/// directory.
pub(crate) fn create_first_member(
    data_dir: &Path,
    first: &FirstMember,
    restore: impl FnOnce(&Path) -> Result<Verification, RestoreError>,
) -> Result<Verification> {
    journal::fill_directory(data_dir, || {
        // No server starts while this exists, also after a crash.
        let scratch = journal::scratch_directory(data_dir)?;
        let sqlite_dir = scratch.path().join("sqlite");
        // All checks of the data happen here, before a file of the member exists.
        let restored = restore(&sqlite_dir)?;
        let node_dir = scratch.path().join("node");
        create_node(&node_dir, &sqlite_dir, first)?;
        // A member may have started just before the restore.
        let _lock = DataDirectory::open(data_dir)?;
        journal::require_empty(data_dir)?;
        move_files(&node_dir, data_dir).context("cannot move the log to the data directory")?;
        Ok(restored)
    })
}

/// Creates the directory of a node with the content of a log on SQLite.
fn create_node(node_dir: &Path, sqlite_dir: &Path, first: &FirstMember) -> Result<()> {
    let (journal, reader) = SqliteJournal::open(sqlite_dir, SqliteOptions::default())?;
    let cluster_id = compute_cluster_id(&first.initial);
    let server = Server { id: first.own.id, address: first.own.address.clone() };
    let directory = initialize_directory(node_dir, &server)?;
    // With a worker thread, the tasks of the node also run while this thread copies the log.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let node = Stopped::new(directory, server, NodeOptions::default());
    let started = runtime.block_on(async { node.bootstrap().await?.start(Dialer::plain()).await });
    let node = started.context("cannot start the node")?;
    // The node is stopped in any case, because its files must be closed before they are removed or moved.
    let copied = copy_log(&node, reader, Identity { cluster_id, member_id: first.own.id });
    let stopped = runtime.block_on(node.stop());
    drop(journal);
    copied?;
    stopped.context("the node did not stop cleanly")?;
    store_cluster_id(node_dir, cluster_id)
}

/// The node is the only member, so it bootstraps the cluster when it starts.
fn initialize_directory(path: &Path, server: &Server) -> Result<DataDirectory> {
    let directory = DataDirectory::open(path)?;
    let member = Member { id: server.id, address: server.address.clone(), role: Role::Voter };
    directory.initialize(server, &[member], Pending::Bootstrap)?;
    directory.clear_pending(Pending::Bootstrap)?;
    Ok(directory)
}

/// Writes the content to the node.
fn copy_log(node: &Running, from: Arc<dyn Reader>, to: Identity) -> Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now_ms = i64::try_from(now.as_millis()).unwrap_or(i64::MAX);
    let log = DqliteLog::new(DqliteOptions {
        cluster_id: to.cluster_id,
        // The log stores this time with the leases. Their new deadlines below refer to it.
        clock: Arc::new(move || now_ms),
        ..DqliteOptions::new(to.member_id, node.socket().address())
    });
    let mut copy = LogCopy::begin(&log).context("the node did not become leader")?;
    let old_member = from.identity().member_id;
    let convert = |effect| match effect {
        // As in etcd, leases get their full TTL again, because clients could not keep them alive.
        Effect::LeaseGranted(lease) => Effect::LeaseGranted(Lease {
            deadline_ms: now_ms.saturating_add(Lease::ttl_ms(lease.ttl)),
            ..lease
        }),
        // Alarms of the old member become alarms of the new one.
        Effect::AlarmRaised(AlarmMember { alarm, member_id }) if member_id == old_member => {
            Effect::AlarmRaised(AlarmMember { alarm, member_id: to.member_id })
        }
        other => other,
    };
    from.snapshot()?
        .replay(|effect| anyhow::Ok(copy.add(convert(effect))?))
        .context("cannot copy the log")?;
    copy.flush().context("cannot write the log")
}

/// Moves the files of a node, the one with its identity last: without it, a server rejects the directory.
fn move_files(node_dir: &Path, data_dir: &Path) -> io::Result<()> {
    let entries = fs::read_dir(node_dir)?.collect::<io::Result<Vec<_>>>()?;
    for name in entries.iter().map(fs::DirEntry::file_name) {
        if name != INFO_FILE && !LOCKS.iter().any(|lock| name == *lock) {
            fs::rename(node_dir.join(&name), data_dir.join(&name))?;
        }
    }
    sync_directory(data_dir)?;
    fs::rename(node_dir.join(INFO_FILE), data_dir.join(INFO_FILE))?;
    sync_directory(data_dir)
}

/// Lets a stopped member with damaged data join its cluster again as a new one, which copies everything from the others.
/// Returns the ID of the old member.
///
/// # Errors
/// If the directory does not belong to a member of a cluster with others, or is in use.
pub(crate) fn rejoin(data_dir: &Path) -> Result<u64> {
    let directory = DataDirectory::open(data_dir)?;
    let own = directory.identity()?.context("the member has no ID")?;
    let others = directory.members()?.into_iter().filter(|member| member.address != own.address).count();
    ensure!(others > 0, "the cluster has no other member with the data; restore a snapshot instead");
    forget_revision(data_dir)?;
    replace_member(&directory, &own)
}

/// The result of [`recover`].
pub(crate) struct Recovered {
    /// ID and address of the member.
    pub(crate) server: Server,
    /// The last entry of its Raft log. Of several survivors, the one with the greatest should be recovered.
    pub(crate) last_entry: LastEntry,
}

/// Makes a stopped member the only member of its cluster, after a majority is lost for good. It keeps its log;
/// entries that only the lost members had are lost.
///
/// # Errors
/// If the directory does not belong to a member, is in use, or has no log.
pub(crate) fn recover(data_dir: &Path) -> Result<Recovered> {
    ensure!(data_dir.is_dir(), "directory {} does not exist", data_dir.display());
    let directory = DataDirectory::open(data_dir)?;
    let server = directory.identity()?;
    let server =
        server.with_context(|| format!("{} is not the data directory of a member", data_dir.display()))?;
    let joined = directory.has_log()? && !directory.is_pending(Pending::Join);
    // A member without a log would begin with an empty database, and the survivors would copy that.
    ensure!(joined, "the member in {} has no log", data_dir.display());
    let members = vec![Member { id: server.id, address: server.address.clone(), role: Role::Voter }];
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let directory = Arc::new(directory);
    let node = Stopped::new(Arc::clone(&directory), server.clone(), NodeOptions::default());
    let (node, last_entry) = runtime.block_on(node.last_entry()).context("cannot read the log")?;
    runtime.block_on(node.recover(members.clone())).context("cannot replace the list of members")?;
    directory.set_members(&members)?;
    Ok(Recovered { server, last_entry })
}

/// Applies `--force-new-cluster`, with which a server continues as the only member of its cluster.
///
/// The flag often stays in a manifest, and must not separate the member again from those that were added later. So it applies
/// at the first start with it. A file remembers that until a start without the flag.
///
/// # Errors
/// If a majority of the members is running, or as [`recover`].
pub(super) async fn force_new_cluster(data_dir: &Path, is_set: bool, dialer: &Dialer) -> Result<()> {
    let applied = data_dir.join(FORCED_FILE);
    let is_applied = applied.try_exists().with_context(|| format!("cannot read {}", applied.display()))?;
    match (is_set, is_applied) {
        (false, false) => return Ok(()),
        (false, true) => {
            return fs::remove_file(&applied).with_context(|| format!("cannot remove {}", applied.display()));
        }
        (true, true) => {
            tracing::warn!(
                "--force-new-cluster has no effect: it was applied at an earlier start; remove the flag"
            );
            return Ok(());
        }
        (true, false) => {}
    }
    let others = other_members(data_dir)?;
    if !others.is_empty() {
        let mut running = 1;
        for address in &others {
            running += usize::from(describe(address, dialer).await.is_ok());
        }
        let members = others.len() + 1;
        ensure!(
            running <= members / 2,
            "--force-new-cluster would split a cluster that works: {running} of {members} members are running; stop the \
             others, or remove the flag"
        );
        let path = data_dir.to_owned();
        let recovered = spawn_blocking(move || recover(&path)).await??;
        let (member_id, last) = (format!("{:x}", recovered.server.id), recovered.last_entry);
        tracing::warn!(
            member_id,
            raft_term = last.term,
            raft_index = last.index,
            removed = others.join(","),
            "applied --force-new-cluster: this is now the only member of its cluster; the others can join again with empty \
             data directories"
        );
    }
    atomic_write(&applied, "").with_context(|| format!("cannot write {}", applied.display()))
}

/// The addresses of the other members in a data directory; none if it was not used.
fn other_members(data_dir: &Path) -> Result<Vec<String>> {
    let directory = DataDirectory::open(data_dir)?;
    let Some(own) = directory.identity()? else {
        return Ok(Vec::new());
    };
    let others = directory.members()?.into_iter().filter(|member| member.id != own.id);
    Ok(others.map(|member| member.address).collect())
}
