//! The interfaces of a log: [`Journal`] writes and [`Reader`] reads it. [`SharedLog`] is a log that the members of a
//! cluster have in common.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use model::{AlarmMember, Auth, Effect, Event, Lease, Position, Revision};

use crate::{AppendError, ReadError, Snapshot};

/// The writing side of a log. There is one, owned by one thread.
pub trait Journal: Send + 'static {
    /// Stores the effects durably, all or none of them: after `Ok` they survive a power loss. Positions must be new
    /// and grow with each event, and revisions must not decrease with them: readers find a revision by binary search.
    ///
    /// # Errors
    /// After [`AppendError::Full`] and [`AppendError::Failed`] the writer can be used again; after the others it
    /// rejects all appends.
    fn append(&mut self, effects: &[Effect]) -> Result<(), AppendError>;
}

impl Journal for Box<dyn Journal> {
    fn append(&mut self, effects: &[Effect]) -> Result<(), AppendError> {
        self.as_mut().append(effects)
    }
}

/// The reading side of a log, shared by all threads. Reads never delay the writer, but may block on the disk.
pub trait Reader: Send + Sync + 'static {
    /// Passes every stored effect to `sink`, in an order that rebuilds the state: the compact revision, leases,
    /// alarms, users, and then the events by position.
    ///
    /// Leases come before events because a state attaches a key only to a lease that it knows.
    fn replay(&self, sink: &mut dyn FnMut(Effect)) -> Result<(), ReadError>;

    /// The values at these positions, in the given order; none for a purged row. A row that was written and is missing
    /// now was compacted, so the caller reports that or reads again at a newer revision.
    fn values(&self, positions: &[Position]) -> Result<Vec<Option<Bytes>>, ReadError>;

    /// Reads events of whole revisions, starting at `from`, until they exceed about `budget` bytes. Returns at least
    /// one revision, however large; the page is empty if the log has no such revision.
    fn events(&self, from: Revision, budget: usize) -> Result<EventPage, ReadError>;

    /// Like [`events`](Self::events), but reads only this member's own copy of the log, to compare the copies of
    /// different members. Waits some seconds for the copy to reach revision `up_to`.
    fn local_events(&self, from: Revision, up_to: Revision, budget: usize) -> Result<EventPage, ReadError> {
        let _already_reached = up_to;
        self.events(from, budget)
    }

    /// Records that this process has seen the log up to this row. Later reads reject copies of the log that lack it.
    fn advance_high_water_mark(&self, _: Position) {}

    /// The disk space of the log.
    fn size(&self) -> Result<Size, ReadError>;

    /// The I/O counters of the log's files; zeros if it has none.
    fn io_stats(&self) -> IoStats {
        IoStats::default()
    }

    /// The log as it is now, for a backup. On SQLite, it takes little memory and no disk space, but while it exists, a
    /// compaction frees no space. On Dqlite, it is a copy of the database in memory.
    fn snapshot(self: Arc<Self>) -> Result<Snapshot, ReadError>;

    /// The cluster and member that the log belongs to.
    fn identity(&self) -> Identity;
}

/// Consecutive events of the log.
///
/// A revision is never split: clients of a watch get all changes of a transaction at once, and a reader continues at
/// the revision after the last one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventPage {
    /// The events, in order.
    pub events: Vec<Event>,
    /// The compact revision after the events were read. Rows up to this revision may have been purged, so the page
    /// is incomplete for a reader that started below it.
    pub compact_revision: Revision,
}

/// Limits the size of an [`EventPage`] without splitting a revision.
pub(crate) struct PageBudget {
    bytes_left: usize,
    last: Option<Revision>,
}

impl PageBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self { bytes_left: bytes, last: None }
    }

    /// Whether the page must end before an event of this revision.
    pub(crate) fn ends_before(&self, revision: Revision) -> bool {
        self.bytes_left == 0 && self.last.is_some_and(|last| last != revision)
    }

    /// Counts an event of this revision and size.
    pub(crate) fn add(&mut self, revision: Revision, size: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(size);
        self.last = Some(revision);
    }
}

/// The disk space of a log, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Allocated space, without the unused part of the write-ahead log. etcd's `dbSize`.
    pub allocated: u64,
    /// The part of it that holds data. Maintenance returns the rest to the file system. etcd's `dbSizeInUse`. The
    /// space quota applies to it, and not to the size of the file as in etcd.
    pub in_use: u64,
}

/// I/O counters of a log's files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoStats {
    /// Bytes written to the write-ahead log since the log was opened.
    pub written: u64,
    /// Open read transactions of the database. A checkpoint waits for them.
    pub open_reads: u64,
}

/// The IDs that clients see in response headers. They never change.
///
/// Restoring a snapshot creates new ones, as in etcd: a restored server is another cluster, and members of the old one
/// must not take it for theirs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The cluster ID, not zero.
    pub cluster_id: u64,
    /// The member ID, not zero.
    pub member_id: u64,
}

/// What a member publishes about itself when it starts. etcd has the same attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberAttributes {
    /// The member ID.
    pub id: u64,
    /// The value of `--name`.
    pub name: String,
    /// The URLs for clients.
    pub client_urls: Vec<String>,
}

/// One member's access to the log of its cluster. Calls may block.
///
/// The log itself ensures that there is one writer: each leader first starts a new term, and the log rejects appends
/// of earlier terms from then on.
///
/// Raft elects the leader, but that alone does not protect the log. A member that was the leader, lost the election
/// and won the next one may still have decisions in memory that do not fit the rows written in between. They belong to
/// an older term, so the log rejects them.
pub trait SharedLog: Send + Sync + 'static {
    /// Acquires the log for this member by starting a new term. No earlier leader can append any more.
    ///
    /// # Errors
    /// [`AppendError::NotLeader`] if this member is not the leader. After [`AppendError::Lost`] the term may have
    /// started all the same; another call then starts the next one.
    fn begin_term(&self) -> Result<TermStart, AppendError>;

    /// The writing side for a term. It stops working when another term starts.
    ///
    /// # Errors
    /// Like [`begin_term`](Self::begin_term).
    fn writer(&self, term: &TermStart) -> Result<Box<dyn SharedJournal>, AppendError>;

    /// The reading side. On the leader it returns everything appended; on followers it may lag behind.
    fn reader(&self) -> Arc<dyn Reader>;

    /// The schema versions of the log; zeros if it has no schema.
    fn schemas(&self) -> SchemaVersions {
        SchemaVersions::default()
    }

    /// The attributes of all members that have started, as this member read them when it was last the leader. Does
    /// not block.
    fn members(&self) -> Vec<MemberAttributes> {
        Vec::new()
    }

    /// This member's replica of the log as bytes, for a member without data.
    ///
    /// # Errors
    /// If this member has no replica.
    fn snapshot(&self) -> Result<Bytes, ReadError>;

    /// Passes every effect in another member's [`snapshot`](Self::snapshot) to `sink`, like [`Reader::replay`].
    ///
    /// # Errors
    /// If the bytes are not a replica.
    fn replay_snapshot(&self, snapshot: Vec<Bytes>, sink: &mut dyn FnMut(Effect)) -> Result<(), ReadError>;
}

/// The writing side of a shared log. Most of the time of an append is spent waiting for other members.
///
/// The write batcher awaits it on its own thread. A log on one disk blocks, so that one is written on a separate
/// thread.
pub trait SharedJournal: Journal {
    /// Like [`append`](Journal::append), but asynchronous. The future must run to completion on the runtime that
    /// first polls it: the outcome of a dropped append is unknown, and the writer is unusable after it.
    fn append_shared<'a>(&'a mut self, effects: &'a [Effect]) -> AppendFuture<'a>;
}

/// An append in progress.
pub type AppendFuture<'a> = Pin<Box<dyn Future<Output = Result<(), AppendError>> + 'a>>;

/// The schema versions of a shared log, as one member sees them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SchemaVersions {
    /// The newest version that the member supports.
    pub known: u32,
    /// The version of the log; zero if the member has not read it yet.
    pub in_use: u32,
}

/// A new term, with everything in the log at its start except events.
///
/// These tables are changed in place, unlike the rows of events. They are read in the transaction that starts the
/// term, so they fit together even if the next leader follows at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TermStart {
    /// The number of the term. It grows with each term and is never zero.
    pub term: i64,
    /// The compact revision.
    pub compact_revision: Revision,
    /// All leases.
    pub leases: Vec<Lease>,
    /// The raised alarms.
    pub alarms: Vec<AlarmMember>,
    /// Users and roles.
    pub auth: Arc<Auth>,
    /// The lease clock of the earlier leader when it last stored a lease, milliseconds; zero if there was none. A new
    /// leader whose own clock is behind continues from there, so that no stored deadline moves further away.
    pub lease_clock_ms: i64,
}
