//! A Dqlite node inside this process.
//!
//! [`Stopped`] describes a node that does not run. [`Stopped::start`] returns a [`Running`] node, and
//! [`Running::stop`] returns the [`Stopped`] one. Dropping a running node stops it on a separate thread; its
//! data directory stays locked until then. The C library blocks in all these calls, so each runs on a new
//! thread and never on one of the runtime.
//!
//! # Threads
//! libuv has one thread pool for all nodes of the process. It does their disk I/O, runs their queries and
//! dials their peers. With the default of four threads, a few slow queries stop all writes. Therefore this
//! crate sets `UV_THREADPOOL_SIZE` to 16 before `main` begins, unless it is already set.
//!
//! # Failed assertions
//! The C library aborts the process if one of its assertions fails. That happens for values that do not match
//! a column declared as `DATETIME`, `DATE`, `TIMESTAMP` or `BOOLEAN`, so do not declare such columns.

mod image;
#[cfg(all(target_feature = "crt-static", target_env = "gnu"))]
mod names;
mod options;
mod raft;
mod raw;
mod threads;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::dial::Dialer;
use crate::proxy::{NodeSocket, PeerDialer};
use crate::store::DataDirectory;
use crate::wire::{Member, Role, Server};

pub use image::Image;
pub use options::{Bind, NodeOptions, RoleTargets, SnapshotOptions, TrailingStrategy};
pub use raft::{Leadership, RaftState, RaftStatus, disable_sync};
pub use raw::NodeError;
use raw::RawNode;
use threads::on_thread;
pub use threads::{MIN_POOL_THREADS, pool_threads};

/// The ID of a node that creates a new cluster, as in go-dqlite: `raft_digest("1", 0)`.
pub const BOOTSTRAP_ID: u64 = 0x2dc1_7185_8c31_55be;

/// Whether a node with this ID creates a new cluster if its data directory is empty. Dqlite does that for 1
/// and [`BOOTSTRAP_ID`].
#[must_use]
pub fn bootstraps(id: u64) -> bool {
    id == 1 || id == BOOTSTRAP_ID
}

/// The IDs of nodes that were added as learners begin with these 16 bits. Those of other nodes do not, except perhaps one that is
/// derived from URLs, as in etcd.
const LEARNER_MARK: u64 = 0x1ea2 << 48;
const MARK_BITS: u64 = 0xffff << 48;

/// Generates a new, random ID for a node with this address. The node will not create a cluster.
///
/// # Errors
/// If the address contains a NUL.
pub fn generate_id(address: &str) -> Result<u64, NodeError> {
    loop {
        let id = raw::generate_id(address)?;
        if is_assignable(id) {
            return Ok(id);
        }
    }
}

/// Whether an ID has no special meaning.
#[must_use]
pub fn is_assignable(id: u64) -> bool {
    id != 0 && !bootstraps(id) && !was_added_as_learner(id)
}

/// Generates an ID like [`generate_id`] for a node that stays a learner until an operator gives it a vote.
///
/// # Errors
/// If the address contains a NUL.
pub fn generate_learner_id(address: &str) -> Result<u64, NodeError> {
    Ok(generate_id(address)? & !MARK_BITS | LEARNER_MARK)
}

/// Whether the node with this ID was added as a learner. With its role this tells whether it still is one: the
/// automatic roles never change whether such a node votes.
///
/// The ID carries this because Raft's configuration stores only ID, address and role of a node. So every leader
/// knows it from the same log entry that adds the node.
#[must_use]
pub fn was_added_as_learner(id: u64) -> bool {
    id & MARK_BITS == LEARNER_MARK
}

/// The position of the last log entry. To recover a cluster that lost its majority, compare the survivors:
/// the greatest entry is the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LastEntry {
    /// The Raft term of the entry.
    pub term: u64,
    /// The index of the entry.
    pub index: u64,
}

/// A node that does not run. It holds the lock of its data directory.
#[derive(Debug)]
pub struct Stopped {
    directory: Arc<DataDirectory>,
    server: Server,
    options: NodeOptions,
}

impl Stopped {
    /// Describes a node. The ID of `server` is not zero and was never used by another node; its address is
    /// the one that peers dial.
    #[must_use]
    pub fn new(directory: impl Into<Arc<DataDirectory>>, server: Server, options: NodeOptions) -> Self {
        Self { directory: directory.into(), server, options }
    }

    /// The ID and address of the node.
    #[must_use]
    pub fn server(&self) -> &Server {
        &self.server
    }

    /// The options of the node.
    #[must_use]
    pub fn options(&self) -> &NodeOptions {
        &self.options
    }

    /// Starts the node and waits until it has loaded its snapshot and log. The node connects to its peers
    /// with `dialer`, on a runtime of [their own](crate::proxy::runtime). Each failed start leaks a few file descriptors in the C
    /// library.
    ///
    /// # Errors
    /// If an option is invalid, the data directory is in use or damaged, or the socket name is in use.
    pub async fn start(self, dialer: Dialer) -> Result<Running, NodeError> {
        on_thread("dqlite-start", move || self.start_blocking(dialer)).await?
    }

    fn start_blocking(self, dialer: Dialer) -> Result<Running, NodeError> {
        threads::warn_if_pool_is_small();
        let mut raw = RawNode::create(&self.server, self.directory.path())?;
        raw.configure(&self.options)?;
        let socket = NodeSocket::new(&raw.bind(&self.options.bind.address())?);
        raw.connect_with(PeerDialer::new(dialer, &socket))?;
        raw.start()?;
        Ok(Running { inner: Some(Inner { raw: Arc::new(raw), node: self }), socket })
    }

    /// Creates a cluster with only this node, whatever its ID. Dqlite itself does that for [`BOOTSTRAP_ID`], which then gives way
    /// to the ID of this node. May be repeated until the node has been started.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub async fn bootstrap(self) -> Result<Self, NodeError> {
        if bootstraps(self.server.id) {
            return Ok(self);
        }
        let first = Server { id: BOOTSTRAP_ID, address: self.server.address.clone() };
        let first = Self::new(Arc::clone(&self.directory), first, self.options.clone());
        first.start(Dialer::plain()).await?.stop().await?;
        let own = Member { id: self.server.id, address: self.server.address.clone(), role: Role::Voter };
        self.recover(vec![own]).await
    }

    /// Replaces the Raft configuration of a cluster that has lost its majority forever. Call this on the
    /// survivor with the newest [`LastEntry`], then copy its data directory to the other members. After an
    /// error the data directory stays locked until the process ends.
    ///
    /// # Errors
    /// If the log cannot be read or written.
    pub async fn recover(self, members: Vec<Member>) -> Result<Self, NodeError> {
        on_thread("dqlite-recover", move || {
            let raw = RawNode::create(&self.server, self.directory.path())?;
            raw.recover(&members)?;
            Ok(self)
        })
        .await?
    }

    /// Reads the position of the last log entry.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub async fn last_entry(self) -> Result<(Self, LastEntry), NodeError> {
        on_thread("dqlite-describe", move || {
            let raw = RawNode::create(&self.server, self.directory.path())?;
            let (index, term) = raw.last_entry()?;
            Ok((self, LastEntry { term, index }))
        })
        .await?
    }
}

/// A running node.
#[derive(Debug)]
pub struct Running {
    /// `None` after the node was stopped or dropped.
    inner: Option<Inner>,
    socket: NodeSocket,
}

#[derive(Debug)]
struct Inner {
    raw: Arc<RawNode>,
    node: Stopped,
}

impl Inner {
    fn stop(self) -> Result<Stopped, NodeError> {
        self.raw.stop()?;
        Ok(self.node)
    }
}

impl Running {
    /// The socket of the node, for clients in this process and for [`attach`](crate::proxy::attach).
    #[must_use]
    pub fn socket(&self) -> &NodeSocket {
        &self.socket
    }

    /// The ID and address of the node.
    #[must_use]
    pub fn server(&self) -> Option<&Server> {
        self.inner.as_ref().map(|inner| &inner.node.server)
    }

    /// The current Raft state. `None` if Dqlite was not built from the patched sources.
    #[must_use]
    pub fn raft(&self) -> Option<RaftStatus> {
        self.inner.as_ref()?.raw.raft_status()
    }

    /// Notifies of every change of the leadership as this node sees it. A standby learns of a new leader, but
    /// not that a leader is gone. `None` if Dqlite was not built from the patched sources.
    #[must_use]
    pub fn leadership(&self) -> Option<watch::Receiver<Leadership>> {
        self.inner.as_ref()?.raw.leadership()
    }

    /// Transfers leadership to another voter, and then the vote to a member without one, with the
    /// implementation of the C library. Returns `false` if no member could take them, or on a failure, which
    /// the library does not distinguish. The node may be stopped after a timeout, too.
    ///
    /// # Errors
    /// If the handover takes longer than `timeout`.
    pub async fn handover(&mut self, timeout: Duration) -> Result<bool, NodeError> {
        let Some(inner) = &self.inner else {
            return Ok(false);
        };
        let raw = Arc::clone(&inner.raw);
        let handover = on_thread("dqlite-handover", move || raw.handover());
        match tokio::time::timeout(timeout, handover).await {
            Ok(result) => result?,
            Err(_) => Err(NodeError::HandoverTimeout(timeout)),
        }
    }

    /// Closes all connections, stops the node and waits until its log is closed.
    ///
    /// # Errors
    /// If the C library fails to stop the node. The node does not exist after that, either.
    pub async fn stop(mut self) -> Result<Stopped, NodeError> {
        self.socket.close();
        match self.inner.take() {
            Some(inner) => on_thread("dqlite-stop", move || inner.stop()).await?,
            None => Err(NodeError::misuse("the node is already stopped")),
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let Some(inner) = self.inner.take() else {
            return;
        };
        self.socket.close();
        let stop = move || {
            if let Err(error) = inner.stop() {
                tracing::error!(%error, "the Dqlite node did not stop");
            }
        };
        if let Err(error) = std::thread::Builder::new().name("dqlite-stop".to_owned()).spawn(stop) {
            tracing::error!(%error, "cannot create a thread to stop a dropped Dqlite node, it keeps running");
        }
    }
}
