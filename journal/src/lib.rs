//! The log: stores effects durably and in order, and reads them back.
//!
//! One writer appends batches of effects, each of them all or nothing. Any number of readers work beside it. The log
//! is the only persistent state of the store; everything in memory is rebuilt from it.
//!
//! This crate contains all SQL of the project, and none of etcd's rules.
//!
//! etcd's write-ahead log holds requests, and its bbolt database their results. Here both hold effects: a row is the
//! outcome of a decision and not the request, so a replay needs no rules and cannot come to another result.
//!
//! | module | content |
//! |---|---|
//! | `log` | the traits: `Journal` appends, `Reader` reads, `SharedLog` is a log with several members |
//! | `log_copy` | copies a log to one with several members |
//! | `auth` | how users and roles are stored |
//! | `tables` | the schema and the queries that SQLite and Dqlite have in common |
//! | `sqlite` | the log of a single member: a write-ahead log and a database |
//! | `dqlite` | the log of a cluster: the same tables, replicated by Raft |
//! | `snapshot` | snapshots in etcd's format, on `bbolt`, the format of its database |
//! | `import` | the datastores of other servers, as a [`Source`] |
//! | `testing` | both of them in memory, for tests, with errors on request |
//!
//! The write batcher in the crate `actors` calls `append` for each batch. [`AppendError`] tells it whether it may
//! continue.

mod auth;
mod bbolt;
#[cfg(feature = "dqlite")]
mod dqlite;
mod errors;
pub mod import;
mod log;
mod log_copy;
mod snapshot;
mod source;
mod sqlite;
mod tables;
#[cfg(feature = "testing")]
mod testing;

#[cfg(feature = "dqlite")]
pub use crate::dqlite::{
    DqliteLog, DqliteOptions, HighWaterMark, ReplicaSnapshot, SchemaPolicy, peer_requests,
    read_member_events, verify_member,
};
pub use auth::{decode_auth, encode_auth};
pub use bbolt::Layout;
pub use errors::{AppendError, OpenError, ReadError, RestoreError};
pub use log::{
    AppendFuture, EventPage, Identity, IoStats, Journal, MemberAttributes, Reader, SchemaVersions,
    SharedJournal, SharedLog, Size, TermStart,
};
pub use log_copy::LogCopy;
pub use snapshot::Snapshot;
pub use source::{EventSink, Omissions, Source, SourceState, new_lease};
pub use sqlite::{
    Problem, RestoreOptions, SqliteJournal, SqliteOptions, Verification, fill_directory, import_from,
    read_events, require_empty, restore, scratch_directory, verify,
};
#[cfg(feature = "testing")]
pub use testing::{MemoryCluster, MemoryJournal, MemorySharedLog};
