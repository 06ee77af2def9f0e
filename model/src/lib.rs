//! The rules of etcd as pure functions.
//!
//! [`decide`] checks a [`Command`] against the newest state and returns a [`Decision`]: the [`Effect`]s to store, and
//! the [`Reply`] to send once they are durable. [`State::apply`] then applies the effects; it checks no rules and
//! cannot fail, so replaying the log always rebuilds the same state. A [`Scan`] reads a range at one revision.
//!
//! This crate has no I/O, clock, random numbers or async code; callers pass in times and stored values.
//!
//! etcd first commits a request to Raft's log and then decides it: every member applies the request and must
//! come to the same result. Here the leader decides first, and the log has the outcome. So the rules run once
//! for each command, and a change of the rules cannot split a cluster.
//!
//! A command passes `validate`, which needs no state, then `decide`, which records its effects in the
//! `overlay`. When they are durable, `state` applies them and updates the `index` of keys, which `scan`
//! reads. The rules follow these files of etcd's server:
//!
//! | here | etcd 3.7 |
//! |---|---|
//! | `decide`: `validate` | `etcdserver/api/v3rpc/key.go` |
//! | `decide`: `decide` | `etcdserver/txn`, `etcdserver/apply`, `lease/lessor.go` |
//! | `space` | `storage/quota.go`, `etcdserver/apply/capped.go` |
//! | `auth`, `authorize` | `auth/store.go`, `etcdserver/apply/auth.go` |
//! | `scan` | `etcdserver/txn/range.go` |
//! | `index` | `storage/mvcc/index.go`, `storage/mvcc/key_index.go` |
//! | `hash` | `storage/mvcc/hash.go` |

mod auth;
mod authorize;
mod decide;
mod effect;
mod hash;
mod index;
mod reply;
mod request;
mod scan;
mod space;
mod state;
mod types;

pub use auth::{Auth, AuthChange, AuthInfo, Caller, Permission, PermissionKind, User};
pub use authorize::Access;
pub use decide::{Decision, Limits, RangeBudget, ValueSource, decide, validate};
pub use effect::{Alarm, AlarmMember, Effect, Event, Lease};
pub use hash::{Checksum, CompactionHash, HashKv, KvHasher, RecordEncoder};
pub use index::{CompactedVersions, Index};
pub use reply::{
    CommandError, DeleteRangeReply, KeyValue, LeaseGrantReply, OperationReply, PairRef, PutReply, RangeReply,
    Reply, TxnReply, Value,
};
pub use request::{
    AlarmAction, Command, Compare, CompareResult, CompareTarget, DeleteRange, LeaseGrant, Operation, Put,
    RangeQuery, SortOrder, SortTarget, Txn,
};
pub use scan::{PairSink, Scan, ScanStep};
pub use space::space_cost;
pub use state::{OpCounts, Overlay, State, StateMeta};
pub use types::{KeyRange, LeaseId, Position, Revision, Version, key_after};
