//! What a restore and an import read: the content of a datastore as events, leases, alarms and users.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use model::{AlarmMember, Auth, Event, Lease, LeaseId, Revision};

use crate::OpenError;

/// Receives events, in the order of the log. An error ends the read.
pub type EventSink<'a> = &'a mut dyn FnMut(Event) -> io::Result<()>;

/// The datastore of another server. It is never written.
pub trait Source {
    /// The file, directory or URL, for messages.
    fn path(&self) -> &Path;

    /// Passes every event to `sink`, and returns everything else. Temporary files go to the directory `scratch`, which
    /// the caller removes.
    ///
    /// # Errors
    /// The datastore is damaged or in use, or has something that Taffrail does not support, or `sink` fails.
    fn read(&self, scratch: &Path, sink: EventSink<'_>) -> Result<SourceState, OpenError>;

    /// About how many events there are, to show the progress. Some datastores know it only once `read` has passed the first.
    fn count_events(&self) -> Option<u64> {
        None
    }
}

/// Everything in a datastore but the events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceState {
    /// The oldest revision that can be read.
    pub compact_revision: Revision,
    /// The newest revision. It may have no event any more.
    pub newest_revision: Revision,
    /// The leases, made with [`new_lease`].
    pub leases: Vec<Lease>,
    /// The raised alarms.
    pub alarms: Vec<AlarmMember>,
    /// Users and roles.
    pub auth: Arc<Auth>,
    /// What was not passed on.
    pub omissions: Omissions,
}

/// What a datastore has, or had, beside its events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Omissions {
    /// The number of rows that the old server made for itself, by kind.
    pub own_rows: BTreeMap<&'static str, u64>,
    /// Damage that did not end the read, and what it has cost.
    pub warnings: Vec<String>,
}

/// A lease with its whole TTL from now on, as after a restore of etcd: its client could not keep it alive.
#[must_use]
pub fn new_lease(id: LeaseId, ttl: i64) -> Lease {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now_ms = i64::try_from(now.as_millis()).unwrap_or(i64::MAX);
    Lease { id, ttl, deadline_ms: now_ms.saturating_add(Lease::ttl_ms(ttl)) }
}
