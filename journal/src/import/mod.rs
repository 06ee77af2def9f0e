//! Imports: the datastores of other servers for Kubernetes, read from their files.
//!
//! | module | datastore |
//! |---|---|
//! | `kine` | the table of kine, k3s and k8s-dqlite in SQLite |
//! | `dqlite` | the data directory of k8s-dqlite, which has the same table |
//! | `etcd` | the data directory of etcd |
//! | `in_use` | finds the server that still uses a datastore |
//!
//! All of them are read without their servers, so an import also rescues a server that no longer starts. A datastore is
//! never written.

#[cfg(feature = "dqlite")]
mod dqlite;
mod etcd;
mod in_use;
mod kine;

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::Alarm;

pub use self::etcd::{ParseRequest, is_restored};
use self::kine::{KineDatabase, Table};
use crate::OpenError;
use crate::snapshot::SnapshotFile;
use crate::source::Source;

/// The server that wrote a datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Product {
    /// etcd, also as a part of k3s.
    Etcd,
    /// kine on SQLite, also as a part of k3s.
    Kine,
    /// k8s-dqlite, a part of MicroK8s and Canonical Kubernetes.
    K8sDqlite,
}

impl fmt::Display for Product {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Etcd => "etcd",
            Self::Kine => "kine",
            Self::K8sDqlite => "k8s-dqlite",
        })
    }
}

/// A datastore that was recognized.
pub struct Found {
    /// The server that wrote it.
    pub product: Product,
    /// Its content.
    pub source: Box<dyn Source>,
    /// The Raft term and the index of the last entry in the log of a member.
    pub last_entry: Option<(u64, u64)>,
    /// What an operator should check before the import.
    pub warnings: Vec<String>,
}

/// How to import.
pub struct Options<'a> {
    /// Reads damaged data up to the damage, or skips that.
    pub salvage: bool,
    /// Leaves out users and roles.
    pub without_auth: bool,
    /// Reads the requests in the write-ahead log of etcd.
    pub parse_request: &'a ParseRequest,
}

impl Options<'_> {
    /// Rejects a database that etcd itself has found to be damaged, and leaves out its users if they are not wanted.
    fn check_database(&self, database: &mut SnapshotFile) -> Result<(), OpenError> {
        if self.without_auth {
            database.auth = Arc::default();
        }
        if database.alarms.iter().any(|active| active.alarm == Alarm::Corrupt) {
            let reason = "the data of an etcd with the alarm CORRUPT: import those of another member";
            return Err(OpenError::unsupported(database.path(), reason));
        }
        Ok(())
    }
}

/// Decides what damage means: it ends an import, unless that salvages.
struct Findings {
    salvage: bool,
    warnings: Vec<String>,
}

impl Findings {
    fn new(salvage: bool) -> Self {
        Self { salvage, warnings: Vec::new() }
    }

    /// Fails with `damage`, or remembers it and its consequence.
    fn damage(&mut self, damage: OpenError, consequence: &str) -> Result<(), OpenError> {
        if !self.salvage {
            return Err(damage);
        }
        self.warnings.push(format!("{damage}; {consequence}"));
        Ok(())
    }
}

/// The warning for a log whose last write is incomplete. Nothing tells whether it was interrupted, or damaged later.
fn torn_write(log: &Path, offset: u64) -> String {
    format!(
        "the last write to {} is incomplete at byte {offset}, as after a crash; it is left out, as the old server would do",
        log.display()
    )
}

/// A stopped member of a cluster.
struct Member {
    /// None if damage has destroyed it.
    id: Option<u64>,
    cluster: Option<Cluster>,
    /// The Raft term and the index of the last entry in its log. The member with the greatest has every write that was
    /// acknowledged. Nothing in the directory of another one tells that it lacks some.
    last: (u64, u64),
    /// The ID and the name or address of all members that it knows.
    members: Vec<(u64, String)>,
    warnings: Vec<String>,
    source: Box<dyn Source>,
}

/// What tells the cluster of a member.
enum Cluster {
    /// The cluster ID of etcd.
    Id(u64),
    /// Dqlite has none, and the first members of all clusters have the same ID. The others list a member with this ID and address.
    #[cfg_attr(not(feature = "dqlite"), expect(dead_code, reason = "only k8s-dqlite has no cluster ID"))]
    KnownAs(u64, String),
}

impl Member {
    /// Fails unless this is another member of the same cluster. The newest log of unrelated ones would replace the right data.
    fn require_peer_of(&self, other: &Self) -> Result<(), OpenError> {
        let lists =
            |member: &Self, id: &u64, address: &String| member.members.contains(&(*id, address.clone()));
        let is_same_cluster = match (&self.cluster, &other.cluster) {
            (Some(Cluster::Id(own)), Some(Cluster::Id(others))) => own == others,
            // The list of one may be older than the other member.
            (Some(Cluster::KnownAs(id, address)), Some(Cluster::KnownAs(other_id, other_address))) => {
                lists(other, id, address) || lists(self, other_id, other_address)
            }
            _ => true,
        };
        let path = other.source.path().display();
        let reason = match self.id {
            _ if !is_same_cluster => format!("a member of another cluster than {path}"),
            Some(id) if self.id == other.id => {
                format!("member {id:x}, and so is {path}: give each member of one cluster once")
            }
            _ => return Ok(()),
        };
        Err(OpenError::unsupported(self.source.path(), reason))
    }
}

/// Where a directory may have a datastore, so that the directories of k3s, MicroK8s and Canonical Kubernetes can be given.
const SUBDIRECTORIES: [&str; 8] = [
    "",
    "db",
    "server/db",
    "etcd",
    "db/etcd",
    "server/db/etcd",
    "var/kubernetes/backend",
    "var/lib/k8s-dqlite",
];

/// Recognizes a datastore by its content. Several paths must be the members of one cluster, of which the one with the newest log is
/// taken.
///
/// # Errors
/// There is no datastore or more than one, or it cannot be imported.
pub fn find(paths: &[PathBuf], options: &Options<'_>) -> Result<Found, OpenError> {
    let located = paths.iter().map(|path| locate(path)).collect::<Result<Vec<_>, _>>()?;
    if let [(Product::Kine, path)] = &located[..] {
        let source = KineDatabase(Table::new(path, options.salvage));
        return Ok(Found {
            product: Product::Kine,
            source: Box::new(source),
            last_entry: None,
            warnings: Vec::new(),
        });
    }
    if let [(Product::Etcd, path)] = &located[..]
        && path.is_file()
    {
        return open_snapshot(path, options);
    }
    let mut members = Vec::new();
    for (product, path) in &located {
        let member = match product {
            _ if *product != located[0].0 || path.is_file() => {
                let reason =
                    "no member of the same cluster as the others: only members can be given together";
                return Err(OpenError::unsupported(path, reason));
            }
            Product::K8sDqlite => open_dqlite(path, options.salvage)?,
            _ => etcd::open(path, options)?,
        };
        members.iter().try_for_each(|other| member.require_peer_of(other))?;
        members.push(member);
    }
    let given: Vec<_> = members.iter().filter_map(|member| member.id).collect();
    let mut warnings: Vec<_> = members.iter().flat_map(|member| member.warnings.clone()).collect();
    let newest = members.into_iter().max_by_key(|member| member.last);
    let newest = newest.ok_or_else(|| OpenError::unsupported(Path::new(""), "no path"))?;
    let missing = newest.members.iter().filter(|(id, _)| !given.contains(id)).map(|(_, name)| &**name);
    let missing = missing.collect::<Vec<_>>().join(", ");
    if !missing.is_empty() {
        let (term, index) = newest.last;
        warnings.push(format!(
            "the log of this member ends with entry {index} of term {term}; other members may have newer writes, so give their \
             directories, too: {missing}"
        ));
    }
    Ok(Found { product: located[0].0, source: newest.source, last_entry: Some(newest.last), warnings })
}

/// Finds the datastore at or below a path: a file, or the directory of a member.
fn locate(path: &Path) -> Result<(Product, PathBuf), OpenError> {
    if std::fs::metadata(path).map_err(|error| OpenError::io(path, error))?.is_file() {
        return recognize(path).map(|product| (product, path.to_owned()));
    }
    let has = |directory: &Path, file: &str| directory.join(file).is_file();
    // Without the slash that joining an empty name adds.
    let directories = SUBDIRECTORIES.iter().map(|name| path.join(name).components().collect::<PathBuf>());
    let mut found = directories.filter_map(|directory| match () {
        () if has(&directory, "state.db") => Some((Product::Kine, directory.join("state.db"))),
        () if has(&directory, etcd::DATABASE) => Some((Product::Etcd, directory)),
        () if ["metadata1", "metadata2", "info.yaml"].iter().any(|file| has(&directory, file)) => {
            Some((Product::K8sDqlite, directory))
        }
        () => None,
    });
    match (found.next(), found.next()) {
        (Some(found), None) => Ok(found),
        (Some((_, first)), Some((_, second))) => {
            let (first, second) = (first.display(), second.display());
            let reason = format!("a directory with two datastores: give either {first} or {second}");
            Err(OpenError::unsupported(path, reason))
        }
        (None, _) => {
            Err(OpenError::unsupported(path, "a directory without data of etcd, kine or k8s-dqlite"))
        }
    }
}

fn recognize(path: &Path) -> Result<Product, OpenError> {
    let mut header = Vec::new();
    let read = File::open(path).and_then(|file| file.take(16).read_to_end(&mut header));
    read.map_err(|error| OpenError::io(path, error))?;
    Ok(if header == *b"SQLite format 3\0" { Product::Kine } else { Product::Etcd })
}

fn open_snapshot(path: &Path, options: &Options<'_>) -> Result<Found, OpenError> {
    let Some(mut snapshot) = SnapshotFile::open_database(path, options.salvage)? else {
        return Err(OpenError::unsupported(path, "neither an SQLite database nor a snapshot of etcd"));
    };
    let mut findings = Findings::new(options.salvage);
    snapshot.check_trailer().or_else(|error| findings.damage(error, "keys may be wrong or missing"))?;
    options.check_database(&mut snapshot)?;
    Ok(Found {
        product: Product::Etcd,
        source: Box::new(snapshot),
        last_entry: None,
        warnings: findings.warnings,
    })
}

#[cfg(feature = "dqlite")]
use self::dqlite::open as open_dqlite;

#[cfg(not(feature = "dqlite"))]
fn open_dqlite(path: &Path, _: bool) -> Result<Member, OpenError> {
    Err(OpenError::unsupported(
        path,
        "a directory of k8s-dqlite, for which this build lacks the feature `dqlite`",
    ))
}
