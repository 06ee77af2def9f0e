//! Snapshots in etcd's format: the file that `etcdctl snapshot save` writes, and that `etcdutl snapshot restore` and
//! etcd read.
//!
//! The file is a database of bbolt with these buckets (etcd's `server/storage/schema`). Numbers in keys are big-endian,
//! so that keys have the order of the numbers.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `alarm` | protobuf `AlarmMember` | |
//! | `auth` | `authEnabled` and `authRevision` | a byte, and a number |
//! | `authRoles`, `authUsers` | name | protobuf `Role`, `User` |
//! | `key` | main revision, `_`, sub revision, and `t` for a delete | protobuf `KeyValue` |
//! | `lease` | ID | protobuf `Lease` |
//! | `meta` | `finishedCompactRev` and `scheduledCompactRev` | a revision, as in the bucket `key` |
//!
//! etcd has more in `meta` and other buckets: the state of Raft, members and their versions. A restore replaces these,
//! so they are not written and not read.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use model::{
    Alarm, AlarmMember, Auth, Effect, Event, Lease, LeaseId, Position, RecordEncoder, Revision, Version,
};
use prost::Message;
use sha2::{Digest as _, Sha256};

use crate::auth::{StoredRole, StoredUser, replayed_auth, roles, users};
use crate::bbolt::{Database, Layout, Visit, Writer};
use crate::source::{EventSink, Omissions, Source, SourceState, new_lease};
use crate::{OpenError, ReadError};

const ALARMS: &str = "alarm";
const AUTH: &str = "auth";
const AUTH_ENABLED: &[u8] = b"authEnabled";
const AUTH_REVISION: &[u8] = b"authRevision";
const ROLES: &str = "authRoles";
const USERS: &str = "authUsers";
const KEYS: &str = "key";
const LEASES: &str = "lease";
const META: &str = "meta";
/// The keys of the compact revision in `meta`. The first one follows the second when all rows are purged.
const COMPACTED: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];

/// Bytes of events that are in memory at a time.
pub(crate) const PAGE_BYTES: usize = 1 << 20;

/// What to read of each event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// Everything, with its checksum.
    Complete,
    /// Keys and values have their lengths, but consist of zeros. This takes a fraction of the time.
    Lengths,
}

/// The log as it was at one moment. The writer of the log continues meanwhile.
pub struct Snapshot {
    pub(crate) compact_revision: Revision,
    pub(crate) leases: Vec<Lease>,
    pub(crate) alarms: Vec<AlarmMember>,
    pub(crate) auth: Arc<Auth>,
    /// Reads about [`PAGE_BYTES`] of events, whole revisions from this one on; none at the end of the log. Returns the
    /// same events each time. If only lengths are wanted, it may return the content as well.
    pub(crate) read_events: Box<dyn Fn(Revision, Content) -> Result<Vec<Event>, ReadError> + Send>,
}

impl Snapshot {
    /// Passes every effect to `sink`, in the order of [`Reader::replay`](crate::Reader::replay), until it returns an error.
    ///
    /// # Errors
    /// The log cannot be read, or the error of `sink`.
    pub fn replay<E: From<ReadError>>(&self, mut sink: impl FnMut(Effect) -> Result<(), E>) -> Result<(), E> {
        if self.compact_revision != Revision::NEVER_COMPACTED {
            sink(Effect::Compacted(self.compact_revision))?;
        }
        self.leases.iter().try_for_each(|lease| sink(Effect::LeaseGranted(*lease)))?;
        self.alarms.iter().try_for_each(|alarm| sink(Effect::AlarmRaised(*alarm)))?;
        replayed_auth(Arc::clone(&self.auth)).into_iter().try_for_each(&mut sink)?;
        let mut from = Revision::INITIAL;
        loop {
            let events = (self.read_events)(from, Content::Complete)?;
            let Some(last) = events.last() else { return Ok(()) };
            from = last.version.mod_revision.next();
            events.into_iter().try_for_each(|event| sink(Effect::Key(event)))?;
        }
    }

    /// Reads the lengths of everything, to find out the length of the file and what its first pages contain.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn measure(&self) -> io::Result<Layout> {
        self.write_buckets(Writer::new(io::sink(), Layout::default())?, Content::Lengths)
    }

    /// Writes the file from its first to its last byte. The layout must come from [`measure`](Self::measure).
    ///
    /// # Errors
    /// The log cannot be read, or the output fails.
    pub fn write(&self, layout: Layout, output: impl Write) -> io::Result<()> {
        match self.write_buckets(Writer::new(output, layout)?, Content::Complete)? == layout {
            true => Ok(()),
            false => Err(io::Error::other("the log has changed since it was measured")),
        }
    }

    fn write_buckets(&self, mut file: Writer<impl Write>, content: Content) -> io::Result<Layout> {
        let mut alarms: Vec<_> = self.alarms.iter().map(|alarm| encode_alarm(*alarm)).collect();
        alarms.sort();
        alarms.iter().try_for_each(|alarm| file.put(alarm, &[]))?;
        file.end_bucket(ALARMS)?;

        file.put(AUTH_ENABLED, &[self.auth.enabled.into()])?;
        file.put(AUTH_REVISION, &self.auth.revision.to_be_bytes())?;
        file.end_bucket(AUTH)?;
        roles(&self.auth).try_for_each(|(name, role)| file.put(name.as_bytes(), &role.encode_to_vec()))?;
        file.end_bucket(ROLES)?;
        users(&self.auth).try_for_each(|(name, user)| file.put(name.as_bytes(), &user.encode_to_vec()))?;
        file.end_bucket(USERS)?;

        let (mut records, mut from) = (RecordEncoder::default(), Revision::INITIAL);
        loop {
            let events = (self.read_events)(from, content).map_err(io::Error::other)?;
            let Some(last) = events.last() else { break };
            from = Revision(last.version.mod_revision.0 + 1);
            for event in &events {
                let (key, value) = records.encode(event);
                file.put_parts(key, &value)?;
            }
        }
        file.end_bucket(KEYS)?;

        let mut leases: Vec<_> = self.leases.iter().collect();
        leases.sort_by_key(|lease| lease.id.0.cast_unsigned());
        for lease in leases {
            let value = StoredLease { id: lease.id.0, ttl: lease.ttl };
            file.put(&lease.id.0.to_be_bytes(), &value.encode_to_vec())?;
        }
        file.end_bucket(LEASES)?;

        if self.compact_revision != Revision::NEVER_COMPACTED {
            let revision = [&self.compact_revision.0.to_be_bytes()[..], b"_", &[0; 8]].concat();
            COMPACTED.iter().try_for_each(|name| file.put(name.as_bytes(), &revision))?;
        }
        file.end_bucket(META)?;
        file.finish()
    }
}

fn encode_alarm(alarm: AlarmMember) -> Vec<u8> {
    StoredAlarm { member_id: alarm.member_id, alarm: alarm.alarm.number() }.encode_to_vec()
}

/// etcd's `mvccpb.KeyValue`.
#[derive(Message)]
struct StoredPair {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(int64, tag = "2")]
    create_revision: i64,
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(int64, tag = "4")]
    version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
    #[prost(int64, tag = "6")]
    lease: i64,
}

/// etcd's `leasepb.Lease`, without the remaining TTL.
#[derive(Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

/// etcd's `etcdserverpb.AlarmMember`.
#[derive(Message)]
struct StoredAlarm {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(int32, tag = "2")]
    alarm: i32,
}

/// A snapshot file, of etcd or of Taffrail.
pub(crate) struct SnapshotFile {
    path: PathBuf,
    database: Database,
    pub(crate) compact_revision: Revision,
    /// With their whole TTL from now on, as after a restore of etcd: their clients could not keep them alive.
    pub(crate) leases: Vec<Lease>,
    pub(crate) alarms: Vec<AlarmMember>,
    pub(crate) auth: Arc<Auth>,
}

impl SnapshotFile {
    /// Opens a snapshot; none if the file is not one of bbolt.
    ///
    /// # Errors
    /// [`OpenError::Corrupt`] if the file is damaged. [`OpenError::Unsupported`] if it has something that Taffrail
    /// cannot restore.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>, OpenError> {
        let Some(snapshot) = Self::open_database(path, false)? else { return Ok(None) };
        snapshot.check_trailer()?;
        Ok(Some(snapshot))
    }

    /// Fails unless the file ends with its checksum.
    pub(crate) fn check_trailer(&self) -> Result<(), OpenError> {
        let path = &self.path;
        match File::open(path).and_then(check_trailer).map_err(|error| read_error(path, error))? {
            Some(true) => Ok(()),
            Some(false) => Err(OpenError::corrupt(path, "the SHA-256 at its end does not match the content")),
            // The newest writes of etcd are only in its write-ahead log.
            None => {
                let reason = "a database of etcd without the SHA-256 that ends a snapshot: use `etcdctl snapshot save`, or import the \
                              data directory";
                Err(OpenError::unsupported(path, reason))
            }
        }
    }

    /// Opens a snapshot, or the database of a stopped etcd; none if the file is not one of bbolt. Skips damaged pages of
    /// keys on request.
    pub(crate) fn open_database(path: &Path, skips_damage: bool) -> Result<Option<Self>, OpenError> {
        let read_error = |error| read_error(path, error);
        let Some(database) = File::open(path).and_then(Database::open).map_err(read_error)? else {
            return Ok(None);
        };
        let mut snapshot = Self {
            path: path.to_owned(),
            database,
            compact_revision: Revision::NEVER_COMPACTED,
            leases: Vec::new(),
            alarms: Vec::new(),
            auth: Arc::default(),
        };
        snapshot.check_storage_version()?;
        snapshot.read_state().map_err(read_error)?;
        snapshot.auth = Arc::new(snapshot.read_auth().map_err(read_error)?);
        // Only keys may be missing: without a user or a permission, clients could read what these protect.
        snapshot.database.skips_damage = skips_damage;
        Ok(Some(snapshot))
    }

    /// Passes every pair of a bucket to `visit`. A missing bucket is empty.
    pub(crate) fn for_each_pair(&self, bucket: &str, visit: Visit<'_>) -> Result<(), OpenError> {
        self.database.for_each(bucket, visit).map(drop).map_err(|error| read_error(&self.path, error))
    }

    /// The damage that was skipped so far.
    pub(crate) fn omissions(&self) -> Omissions {
        let describe =
            |reason| format!("{}; the keys there are lost", OpenError::corrupt(&self.path, reason));
        Omissions {
            warnings: self.database.skipped.take().into_iter().map(describe).collect(),
            ..Omissions::default()
        }
    }

    /// Rejects the data of a newer etcd, of which unknown parts would be lost. Releases before 3.6 store no version.
    fn check_storage_version(&self) -> Result<(), OpenError> {
        let mut version = None;
        self.for_each_pair(META, &mut |key, value| {
            if key == b"storageVersion" {
                version = Some(value.escape_ascii().to_string());
            }
            Ok(())
        })?;
        let Some(version) = version else { return Ok(()) };
        let mut numbers = version.split('.').map(str::parse::<u32>);
        if let (Some(Ok(3)), Some(Ok(..=7))) = (numbers.next(), numbers.next()) {
            return Ok(());
        }
        let reason = format!(
            "a database of etcd with storage version {version}, and this release knows versions up to 3.7"
        );
        Err(OpenError::unsupported(&self.path, reason))
    }

    /// Reads everything but the events.
    fn read_state(&mut self) -> io::Result<()> {
        let Self { database, compact_revision, leases, alarms, .. } = self;
        database.for_each(META, &mut |key, value| {
            if COMPACTED.iter().any(|name| name.as_bytes() == key) {
                *compact_revision = (*compact_revision).max(parse_revision(value)?.0);
            }
            Ok(())
        })?;
        database.for_each(LEASES, &mut |_, value| {
            let StoredLease { id, ttl } = StoredLease::decode(value)?;
            leases.push(new_lease(LeaseId(id), ttl));
            Ok(())
        })?;
        database.for_each(ALARMS, &mut |key, _| {
            let StoredAlarm { member_id, alarm } = StoredAlarm::decode(key)?;
            let alarm = Alarm::from_number(alarm).ok_or_else(|| invalid(format!("unknown alarm {alarm}")))?;
            alarms.push(AlarmMember { alarm, member_id });
            Ok(())
        })?;
        Ok(())
    }

    fn read_auth(&self) -> io::Result<Auth> {
        let mut auth = Auth::default();
        self.database.for_each(AUTH, &mut |key, value| {
            match (key, value) {
                (AUTH_ENABLED, value) => auth.enabled = value == [1],
                (AUTH_REVISION, value) => {
                    let revision = value.try_into().map(u64::from_be_bytes);
                    auth.revision = revision.map_err(|_| invalid("no auth revision".to_owned()))?;
                }
                _ => {}
            }
            Ok(())
        })?;
        self.database.for_each(ROLES, &mut |_, value| {
            auth.roles.extend([StoredRole::decode(value)?.into_role()]);
            Ok(())
        })?;
        self.database.for_each(USERS, &mut |_, value| {
            auth.users.extend([StoredUser::decode(value)?.into_user()]);
            Ok(())
        })?;
        Ok(auth)
    }

    /// Passes every event to `sink`, in the order of the log. Returns the newest revision.
    ///
    /// # Errors
    /// The file is damaged, or `sink` fails.
    pub(crate) fn for_each_event(&self, sink: EventSink<'_>) -> Result<Revision, OpenError> {
        let (mut position, mut newest) = (0, self.compact_revision.max(Revision::INITIAL));
        let has_keys = self.database.for_each(KEYS, &mut |key, value| {
            let (revision, is_delete) = parse_revision(key)?;
            newest = newest.max(revision);
            let pair = StoredPair::decode(value)?;
            // `etcdutl snapshot restore --bump-revision` leaves such a row to store the newest revision.
            if pair.key.is_empty() {
                return Ok(());
            }
            if !is_delete && pair.mod_revision != revision.0 {
                let changed = pair.mod_revision;
                return Err(invalid(format!(
                    "the key at revision {} has mod revision {changed}",
                    revision.0
                )));
            }
            position += 1;
            let mut version =
                Version { position: Position(position), mod_revision: revision, ..Version::default() };
            if !is_delete {
                version.create_revision = Revision(pair.create_revision);
                version.version = pair.version;
                version.lease = LeaseId(pair.lease);
            }
            sink(Event { key: pair.key, value: pair.value, version })
        });
        match has_keys.map_err(|error| read_error(&self.path, error))? {
            true => Ok(newest),
            false => Err(OpenError::foreign(&self.path, "a bbolt database without keys of etcd")),
        }
    }
}

impl Source for SnapshotFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn read(&self, _: &Path, sink: EventSink<'_>) -> Result<SourceState, OpenError> {
        Ok(SourceState {
            newest_revision: self.for_each_event(sink)?,
            compact_revision: self.compact_revision,
            leases: self.leases.clone(),
            alarms: self.alarms.clone(),
            auth: Arc::clone(&self.auth),
            omissions: self.omissions(),
        })
    }

    fn count_events(&self) -> Option<u64> {
        let mut count = 0;
        let counted = self.for_each_pair(KEYS, &mut |_, _| {
            count += 1;
            Ok(())
        });
        counted.ok().map(|()| count)
    }
}

/// Parses a main revision, an underscore, a sub revision, and a mark for deletes.
fn parse_revision(key: &[u8]) -> io::Result<(Revision, bool)> {
    let main = key.first_chunk().map(|main| Revision(i64::from_be_bytes(*main)));
    match (main, key.get(17..)) {
        (Some(main), Some([])) => Ok((main, false)),
        (Some(main), Some([b't'])) => Ok((main, true)),
        _ => Err(invalid(format!("{} is not a revision", key.escape_ascii()))),
    }
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

fn read_error(path: &Path, error: io::Error) -> OpenError {
    match error.kind() {
        ErrorKind::InvalidData => OpenError::corrupt(path, error.to_string()),
        ErrorKind::UnexpectedEof => OpenError::corrupt(path, "the file was cut"),
        _ => OpenError::io(path, error),
    }
}

/// Bytes of the SHA-256 that ends the stream of etcd's `Maintenance.Snapshot`. `etcdctl snapshot save` writes it to the
/// file like the content before it.
const TRAILER: u64 = 32;

/// Whether a file ends with the SHA-256 of the content before it; none if it has no such trailer. The length of a database
/// is a multiple of 512 bytes.
fn check_trailer(mut file: File) -> io::Result<Option<bool>> {
    let length = file.metadata()?.len();
    if length % 512 != TRAILER {
        return Ok(None);
    }
    let (mut hash, mut trailer) = (Sha256::new(), Vec::new());
    file.seek(SeekFrom::Start(0))?;
    io::copy(&mut (&file).take(length - TRAILER), &mut hash)?;
    file.read_to_end(&mut trailer)?;
    Ok(Some(hash.finalize()[..] == trailer[..]))
}
