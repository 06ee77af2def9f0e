//! The data directory of k8s-dqlite, the datastore of MicroK8s and Canonical Kubernetes: kine's table in a database that
//! Dqlite replicates.
//!
//! There is no file with the database. It is the newest snapshot of Raft with the pages of all later entries, so it is put
//! together in a temporary file. That needs no running node, no majority and no certificates.

use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use dqlite::store::{DataDirectory, RaftFiles, StoreError};

use super::kine::Table;
use super::{Cluster, Findings, Member, in_use};
use crate::OpenError;
use crate::source::{EventSink, Source, SourceState};

/// The name of the database.
const DATABASE: &str = "k8s";
/// The file that Dqlite locks since release 1.16.5.
const LOCK_FILE: &str = "dqlite-lock";

/// The data directory of a stopped member.
struct DqliteDirectory {
    table: Table,
    /// Keeps the member from starting.
    _lock: Option<File>,
}

/// Opens the data directory of a stopped member.
pub(super) fn open(path: &Path, salvage: bool) -> Result<Member, OpenError> {
    let lock_file = path.join(LOCK_FILE);
    let lock = if lock_file.exists() { Some(in_use::lock(&lock_file)?) } else { None };
    in_use::require_unused(path)?;
    let mut findings = Findings::new(salvage);
    let (own, members) = match DataDirectory::peek(path) {
        Ok((own, members)) => (Some(own), members),
        Err(StoreError::Io { path, source }) if source.kind() == ErrorKind::PermissionDenied => {
            return Err(OpenError::io(&path, source));
        }
        Err(error) => {
            let consequence = "if the cluster has other members, they may have newer writes";
            findings.damage(OpenError::corrupt(path, error.to_string()), consequence)?;
            (None, Vec::new())
        }
    };
    let last = RaftFiles::last_entry(path).map_err(|error| OpenError::io(path, error))?;
    Ok(Member {
        id: own.as_ref().map(|own| own.id),
        cluster: own.map(|own| Cluster::KnownAs(own.id, own.address)),
        last: (last.term, last.index),
        members: members.into_iter().map(|member| (member.id, member.address)).collect(),
        warnings: findings.warnings,
        source: Box::new(DqliteDirectory { table: Table::new(path, salvage), _lock: lock }),
    })
}

impl Source for DqliteDirectory {
    fn path(&self) -> &Path {
        &self.table.path
    }

    fn count_events(&self) -> Option<u64> {
        self.table.rows.get()
    }

    fn read(&self, scratch: &Path, sink: EventSink<'_>) -> Result<SourceState, OpenError> {
        let create = || {
            tempfile::Builder::new()
                .tempfile_in(scratch)?
                .keep()
                .map(|(file, _)| file)
                .map_err(|error| error.error)
        };
        let mut files = RaftFiles::read(self.path(), &create).map_err(|error| {
            OpenError::io(if error.kind() == ErrorKind::StorageFull { scratch } else { self.path() }, error)
        })?;
        let mut findings = Findings::new(self.table.salvage);
        for damage in &files.damage {
            let error =
                OpenError::corrupt(&damage.path, format!("at byte {}: {}", damage.offset, damage.reason));
            match files.is_cut {
                true => findings.damage(error, "the newest writes are lost")?,
                false => findings.warnings.push(format!("{error}; the other files have all writes")),
            }
        }
        if files.is_cut && files.damage.is_empty() {
            let error = OpenError::corrupt(self.path(), "the newest snapshot is incomplete");
            findings.damage(error, "the newest writes are lost")?;
        }
        let Some(database) = files.databases.remove(DATABASE) else {
            return Err(OpenError::unsupported(
                self.path(),
                format!("a directory of Dqlite without the database `{DATABASE}`"),
            ));
        };
        // There may be files of damaged snapshots beside it, so the name comes from the open file.
        let name = std::fs::read_link(format!("/proc/self/fd/{}", database.as_raw_fd()));
        let name = name.map_err(|error| OpenError::io(scratch, error))?;
        self.table.read(&name, findings, sink)
    }
}
