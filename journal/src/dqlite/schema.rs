//! The schema of the shared log, and the policy by which a rolling upgrade migrates it.
//!
//! As with etcd's cluster version, the oldest member decides: a new leader migrates the log only to a version that all
//! members support. A member that does not support the version of the log neither reads nor writes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use dqlite::client::Client;

use super::client::{QueryError, integers};
use crate::tables::{APPLICATION_ID, TABLES};
use crate::{AppendError, SchemaVersions};

/// Stands in for the migration of the next release, to test rolling upgrades.
const NEXT_MIGRATION: &str = "CREATE TABLE rehearsal (id INTEGER PRIMARY KEY) STRICT;";

/// Migration n, in parts, upgrades the log from schema version n to n + 1. Released migrations never change.
///
/// There is no `meta.checksum` as on SQLite: the database is in memory, and Raft's segments and snapshots have checksums.
const MIGRATIONS: &[&[&str]] = &[&[TABLES, CLUSTER_TABLES]];

/// The newest schema version that this release supports.
const SCHEMA_VERSION: u32 = MIGRATIONS.len() as u32;

/// The tables that a log on SQLite does not have.
///
/// `fence.term` is the term that may append. `fence.lease_clock_ms` is the time of the lease clock when leases were
/// last stored. `member` has a row for each member that has started; its URLs are separated by commas.
const CLUSTER_TABLES: &str = "CREATE TABLE fence (
        id INTEGER PRIMARY KEY CHECK (id = 1),
        term INTEGER NOT NULL,
        lease_clock_ms INTEGER NOT NULL
     ) STRICT;
     INSERT INTO fence VALUES (1, 0, 0);
     CREATE TABLE member (
        id INTEGER PRIMARY KEY,
        name TEXT NOT NULL,
        client_urls TEXT NOT NULL
     ) STRICT;";

/// Decides which schema version the log gets. Clones share what they have observed.
///
/// During a rolling upgrade, old and new releases run side by side, and any of them may become leader. So a new
/// release first writes the old schema, and migrates it when the last member is upgraded.
#[derive(Clone, Debug)]
pub struct SchemaPolicy(Arc<Versions>);

#[derive(Debug)]
struct Versions {
    /// The newest version that this member supports.
    known: u32,
    /// The newest version that all members support; zero if that is not known yet.
    allowed: AtomicU32,
    /// The version of the log; zero if this member has not read it yet.
    in_use: AtomicU32,
}

impl SchemaPolicy {
    /// The policy of a cluster member: migrates the log only after [`allow_upgrade`](Self::allow_upgrade).
    #[must_use]
    pub fn for_cluster_member() -> Self {
        Self::new(SCHEMA_VERSION, 0)
    }

    /// The policy of a cluster member that supports one more version than this release, to test rolling upgrades.
    #[must_use]
    pub fn for_next_release() -> Self {
        Self::new(SCHEMA_VERSION + 1, 0)
    }

    /// The policy of a single member: migrates the log to the newest version.
    #[must_use]
    pub fn for_single_member() -> Self {
        Self::new(SCHEMA_VERSION, SCHEMA_VERSION)
    }

    fn new(known: u32, allowed: u32) -> Self {
        let (allowed, in_use) = (AtomicU32::new(allowed), AtomicU32::new(0));
        Self(Arc::new(Versions { known, allowed, in_use }))
    }

    /// Records that all members support this version, so the next term may migrate the log to it. Returns whether that
    /// is a change.
    pub fn allow_upgrade(&self, version: u32) -> bool {
        self.0.allowed.swap(version, Relaxed) != version
    }

    /// The versions that this member supports and has observed.
    #[must_use]
    pub fn schemas(&self) -> SchemaVersions {
        SchemaVersions { known: self.0.known, in_use: self.0.in_use.load(Relaxed) }
    }

    /// Records the version of the log, which never decreases.
    ///
    /// # Errors
    /// A message for operators if this member does not support the version.
    pub fn observe(&self, version: u32) -> Result<(), String> {
        self.0.in_use.fetch_max(version, Relaxed);
        let known = self.0.known;
        if version > known {
            return Err(format!(
                "the log has schema version {version}, this program knows versions up to {known}"
            ));
        }
        Ok(())
    }

    /// The version to which a new term migrates the log. A new log gets the newest version.
    fn target(&self, found: u32) -> u32 {
        let Versions { known, allowed, .. } = &*self.0;
        match found {
            0 => *known,
            found => found.max(allowed.load(Relaxed).min(*known)),
        }
    }
}

/// Creates or migrates the tables in the open transaction, as far as the policy allows. Returns their new version.
pub(super) async fn migrate(
    client: &mut Client,
    cluster_id: u64,
    policy: &SchemaPolicy,
) -> Result<u32, AppendError> {
    let [version] = select_integers(client, "PRAGMA user_version").await?;
    let found = u32::try_from(version)
        .map_err(|_| AppendError::Failed(format!("the log has schema version {version}")))?;
    if found == 0 {
        let [tables] = select_integers(client, "SELECT count(*) FROM sqlite_schema").await?;
        if tables != 0 {
            return Err(AppendError::Failed(format!("the database has {tables} tables of another program")));
        }
    } else {
        policy.observe(found).map_err(AppendError::Failed)?;
    }
    let target = policy.target(found);
    if found < target {
        let mut sql: String = (found..target).map(migration).collect();
        sql += &format!("PRAGMA user_version = {target}; PRAGMA application_id = {APPLICATION_ID};");
        if found == 0 {
            sql += &match cluster_id {
                // Zero means "no ID", and random() may return it, so the lowest bit is set.
                0 => "UPDATE meta SET cluster_id = random() | 1;".to_owned(),
                known => format!("UPDATE meta SET cluster_id = {};", known.cast_signed()),
            };
        }
        client.execute_sql(&sql, &[]).await?;
        match found {
            0 => tracing::info!(schema = target, "creating the tables of the log"),
            _ => tracing::info!(from = found, to = target, "migrating the tables of the log"),
        }
    }
    Ok(target)
}

/// The SQL that migrates the log from this version to the next one.
fn migration(from: u32) -> String {
    let from = usize::try_from(from).unwrap_or(usize::MAX);
    MIGRATIONS.get(from).map_or_else(|| NEXT_MIGRATION.to_owned(), |parts| parts.concat())
}

/// Runs a query that returns one row of integers, without preparing it.
pub(super) async fn select_integers<const N: usize>(
    client: &mut Client,
    sql: &str,
) -> Result<[i64; N], QueryError> {
    integers(client.query_sql(sql, &[]).await?.first().await?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_member_decides() {
        let policy = SchemaPolicy::for_next_release();
        let next = SCHEMA_VERSION + 1;
        assert_eq!(policy.target(0), next, "a new log");
        assert_eq!(policy.target(SCHEMA_VERSION), SCHEMA_VERSION, "other members are unknown");
        assert!(policy.allow_upgrade(SCHEMA_VERSION));
        assert_eq!(policy.target(SCHEMA_VERSION), SCHEMA_VERSION);
        assert!(policy.allow_upgrade(next) && !policy.allow_upgrade(next));
        assert_eq!(policy.target(SCHEMA_VERSION), next);
        policy.allow_upgrade(next + 5);
        assert_eq!(policy.target(SCHEMA_VERSION), next, "at most the own version");
        policy.allow_upgrade(SCHEMA_VERSION);
        assert_eq!(policy.target(next), next, "never an older version");
    }

    #[test]
    fn rejects_an_unknown_version() {
        let policy = SchemaPolicy::for_cluster_member();
        assert!(policy.observe(SCHEMA_VERSION).is_ok());
        let error = policy.observe(SCHEMA_VERSION + 1).unwrap_err();
        assert_eq!(error, "the log has schema version 2, this program knows versions up to 1");
        assert_eq!(policy.schemas().in_use, SCHEMA_VERSION + 1);
    }
}
