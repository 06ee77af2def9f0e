//! The data directory of etcd: a database of bbolt, and the write-ahead log.
//!
//! etcd writes its database every 100 ms, so the newest requests are only in the log. `consistent_index` in the database tells
//! the last one that it has. The others are decided again by our own rules, which give them the same revisions.
//!
//! The log consists of files named `SEQUENCE-INDEX.wal`, the latter being the index of their first entry. A record is a length of
//! eight bytes, a protobuf message, and padding to a multiple of eight. The top byte of the length has the bytes of padding. The
//! checksum of a record is the CRC-32C of the data of all records so far (`storage/wal` in etcd 3.7).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use model::{
    Command, Compare, CompareTarget, Effect, KeyRange, Limits, Operation, Overlay, Position, Put, State, Txn,
    ValueSource, decide,
};
use prost::{DecodeError, Message};

use super::{Cluster, Findings, Member, Options, in_use, torn_write};
use crate::OpenError;
use crate::snapshot::SnapshotFile;
use crate::source::{EventSink, Source, SourceState};

/// Converts an entry of etcd's Raft log, an `InternalRaftRequest`, to a command; none if it does not change the store.
pub type ParseRequest = dyn Fn(Bytes) -> Option<Command>;

/// Where the database is in a data directory.
pub(super) const DATABASE: &str = "member/snap/db";

/// The data directory of a stopped etcd.
pub(super) struct EtcdDirectory {
    path: PathBuf,
    database: SnapshotFile,
    /// Requests that the database does not have.
    commands: Vec<Command>,
    /// Keeps etcd from starting.
    _lock: File,
}

/// Whether `etcdutl snapshot restore` has created a data directory, and no etcd has started there: its log has only the members.
/// The first leader adds an entry of its own, in the next term.
///
/// # Errors
/// If the log cannot be read.
pub fn is_restored(data_dir: &Path) -> Result<bool, OpenError> {
    let entries = ReadLog::read(&data_dir.join("member/wal"), 0, &mut Findings::new(false))?.entries;
    Ok(!entries.is_empty()
        && entries.values().all(|entry| entry.kind == CHANGE_OF_MEMBERS && entry.term == 1))
}

/// Opens the data directory of a stopped member.
pub(super) fn open(path: &Path, options: &Options<'_>) -> Result<Member, OpenError> {
    let file = path.join(DATABASE);
    let lock = in_use::lock(&file)?;
    let database = SnapshotFile::open_database(&file, options.salvage)?;
    let mut database = database.ok_or_else(|| OpenError::corrupt(&file, "it is not a database of bbolt"))?;
    options.check_database(&mut database)?;
    let (mut applied, mut term) = (0, 0);
    database.for_each_pair("meta", &mut |key, value| {
        let number = value.first_chunk().map_or(0, |number| u64::from_be_bytes(*number));
        match key {
            b"consistent_index" => applied = number,
            b"term" => term = number,
            _ => {}
        }
        Ok(())
    })?;
    let mut members = Vec::new();
    database.for_each_pair("members", &mut |id, attributes| {
        let id = std::str::from_utf8(id).ok().and_then(|id| u64::from_str_radix(id, 16).ok());
        let attributes: serde_json::Value = serde_json::from_slice(attributes)?;
        let name = attributes["name"].as_str().unwrap_or_default().to_owned();
        members.extend(id.map(|id| (id, name)));
        Ok(())
    })?;
    let mut findings = Findings::new(options.salvage);
    let log = ReadLog::read(&path.join("member/wal"), applied, &mut findings)?;
    let last = log.entries.last_key_value().map_or((term, applied), |(index, entry)| (entry.term, *index));
    let mut commands = Vec::new();
    for entry in log.entries.into_values().filter(|entry| entry.kind == 0 && !entry.data.is_empty()) {
        commands.extend((options.parse_request)(entry.data));
    }
    let source = EtcdDirectory { path: path.to_owned(), database, commands, _lock: lock };
    let id = log.metadata.as_ref().map(|metadata| metadata.member_id);
    let cluster = log.metadata.map(|metadata| Cluster::Id(metadata.cluster_id));
    Ok(Member { id, cluster, last, members, warnings: findings.warnings, source: Box::new(source) })
}

impl Source for EtcdDirectory {
    fn path(&self) -> &Path {
        &self.path
    }

    fn read(&self, scratch: &Path, sink: EventSink<'_>) -> Result<SourceState, OpenError> {
        if self.commands.is_empty() {
            return self.database.read(scratch, sink);
        }
        let needed: Vec<_> = self.commands.iter().flat_map(compared_values).collect();
        let mut state = State::default();
        state.apply(&Effect::Compacted(self.database.compact_revision));
        let leases = self.database.leases.iter().map(|lease| Effect::LeaseGranted(*lease));
        let alarms = self.database.alarms.iter().map(|alarm| Effect::AlarmRaised(*alarm));
        let auth = Effect::AuthChanged(Arc::clone(&self.database.auth));
        leases.chain(alarms).chain([auth]).for_each(|effect| drop(state.apply(&effect)));
        self.database.for_each_event(&mut |mut event| {
            sink(event.clone())?;
            // Values of all keys could exceed the memory.
            if !needed.iter().any(|range| range.contains(&event.key)) {
                event.value = Bytes::new();
            }
            state.apply(&Effect::Key(event));
            Ok(())
        })?;
        for command in &self.commands {
            let mut overlay = Overlay::new(&state);
            // etcd has rejected the same requests.
            let decided = decide(command.clone(), &state, &mut overlay, &InMemory, Limits::default());
            for effect in decided.map(|decision| decision.effects).unwrap_or_default() {
                state.apply(&effect);
                if let Effect::Key(event) = effect {
                    sink(event).map_err(|error| OpenError::io(&self.path, error))?;
                }
            }
        }
        Ok(SourceState {
            compact_revision: state.compact_revision(),
            newest_revision: state.revision(),
            leases: state.leases().into_values().collect(),
            alarms: state.alarms().iter().copied().collect(),
            auth: Arc::clone(state.auth()),
            omissions: self.database.omissions(),
        })
    }

    fn count_events(&self) -> Option<u64> {
        Some(self.database.count_events()? + self.commands.len() as u64)
    }
}

/// The state has all values that a command compares.
struct InMemory;

impl ValueSource for InMemory {
    fn value(&self, _: Position) -> Option<Bytes> {
        None
    }
}

/// The keys whose values decide what a command does.
fn compared_values(command: &Command) -> Vec<KeyRange> {
    match command {
        Command::Put(put) => kept_value(put).into_iter().collect(),
        Command::Txn(txn) => compared_in_txn(txn),
        _ => Vec::new(),
    }
}

fn kept_value(put: &Put) -> Option<KeyRange> {
    put.ignore_value.then(|| KeyRange::Single(put.key.clone()))
}

fn compared_in_txn(txn: &Txn) -> Vec<KeyRange> {
    let compares_value = |compare: &&Compare| matches!(compare.target, CompareTarget::Value(_));
    let compared = txn.compare.iter().filter(compares_value).map(|compare| compare.range.clone());
    let operations = txn.success.iter().chain(&txn.failure).flat_map(|operation| match operation {
        Operation::Put(put) => kept_value(put).into_iter().collect(),
        Operation::Txn(inner) => compared_in_txn(inner),
        _ => Vec::new(),
    });
    compared.chain(operations).collect()
}

/// `walpb.Record`.
#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

/// Kinds of records that matter here.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// What damage to the log means.
const MAY_BE_LOST: &str = "the newest writes may be lost";

/// The kind of an entry that changes the members.
const CHANGE_OF_MEMBERS: i32 = 1;

/// `raftpb.Entry`.
#[derive(Message)]
struct Entry {
    /// Zero for a request.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// `etcdserverpb.Metadata`.
#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(uint64, tag = "2")]
    cluster_id: u64,
}

/// `walpb.Snapshot`.
#[derive(Message)]
struct SnapshotMark {
    #[prost(uint64, tag = "1")]
    index: u64,
}

/// What a member has in its write-ahead log.
#[derive(Default)]
struct ReadLog {
    metadata: Option<Metadata>,
    /// By index.
    entries: BTreeMap<u64, Entry>,
    /// The index of the last entry, or of a later snapshot that the leader has sent.
    last_index: u64,
}

impl ReadLog {
    /// Reads the entries after `applied`, up to the first one that is lost.
    fn read(directory: &Path, applied: u64, findings: &mut Findings) -> Result<Self, OpenError> {
        let files = list_files(directory).map_err(|error| OpenError::io(directory, error))?;
        let mut log = Self { last_index: applied, ..Self::default() };
        if files.is_empty() {
            let reason =
                "it has no files of the write-ahead log (if etcd had --wal-dir, link that directory here)";
            findings.damage(OpenError::corrupt(directory, reason), MAY_BE_LOST)?;
        }
        // Files are sorted by sequence. Those before the one with the first wanted entry are not needed.
        let first = files.values().rposition(|index| *index <= applied + 1).unwrap_or_default();
        for (number, (path, index)) in files.iter().enumerate().skip(first) {
            let before = index.saturating_sub(1);
            if before > log.last_index {
                let reason =
                    format!("the entries from {} to {before} before it are missing", log.last_index + 1);
                findings.damage(OpenError::corrupt(path, reason), MAY_BE_LOST)?;
            }
            log.last_index = before;
            log.read_file(path, number + 1 == files.len(), findings)?;
        }
        if log.last_index < applied {
            let reason =
                format!("it ends with entry {}, but the database has entry {applied}", log.last_index);
            findings.damage(OpenError::corrupt(directory, reason), MAY_BE_LOST)?;
        }
        log.entries = log.entries.split_off(&(applied + 1));
        let gap = (applied + 1..).zip(log.entries.keys().copied()).find(|(wanted, found)| wanted != found);
        if let Some((wanted, found)) = gap {
            let reason = format!("the entries from {wanted} to {} are missing", found - 1);
            let later = log.entries.split_off(&wanted).len();
            findings.damage(
                OpenError::corrupt(directory, reason),
                &format!("the {later} after them are lost, too"),
            )?;
        }
        Ok(log)
    }

    /// Reads a file. Only the last one may end with an interrupted write.
    fn read_file(&mut self, path: &Path, is_last: bool, findings: &mut Findings) -> Result<(), OpenError> {
        let bytes = Bytes::from(fs::read(path).map_err(|error| OpenError::io(path, error))?);
        let mut records = Records { bytes: &bytes, offset: 0, checksum: Some(0) };
        let mut add = |record| self.add(record).map_err(|error| OpenError::corrupt(path, error.to_string()));
        records.try_for_each(&mut add)?;
        let end = records.offset;
        let later = records.after_gaps();
        // The rest of a file is preallocated.
        let is_at_zeros = record_length(&bytes, end).is_none();
        // etcd writes entries, then its state, and syncs. A disk stores the sectors of that write in any order, so only a record
        // of the next write proves that the gap had been on the disk.
        let was_synced = later.windows(3).any(|three| three[0].kind == ENTRY && three[1].kind != ENTRY);
        if is_at_zeros && later.is_empty() {
            return Ok(());
        }
        if is_last && !was_synced && (is_at_zeros || is_torn(&bytes, end)) {
            findings.warnings.push(torn_write(path, end as u64));
            return Ok(());
        }
        let damage = OpenError::corrupt(path, format!("the record at byte {end} is unreadable"));
        findings.damage(damage, "it is skipped")?;
        // They follow without a gap if the database has the entries that were skipped.
        later.into_iter().try_for_each(add)
    }

    fn add(&mut self, record: Record) -> Result<(), DecodeError> {
        match record.kind {
            METADATA => self.metadata = Some(Metadata::decode(record.data)?),
            ENTRY => {
                let entry = Entry::decode(record.data)?;
                self.last_index = entry.index;
                // A new leader replaces the entries that its predecessor could not replicate.
                self.entries.split_off(&entry.index);
                self.entries.insert(entry.index, entry);
            }
            SNAPSHOT => self.last_index = self.last_index.max(SnapshotMark::decode(record.data)?.index),
            _ => {}
        }
        Ok(())
    }
}

/// The files of a log, each with the index of its first entry.
fn list_files(directory: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    let mut files = BTreeMap::new();
    if !directory.try_exists()? {
        return Ok(files);
    }
    for file in fs::read_dir(directory)? {
        let path = file?.path();
        let index = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".wal")?.split_once('-'));
        if let Some(index) = index.and_then(|(_, index)| u64::from_str_radix(index, 16).ok()) {
            files.insert(path, index);
        }
    }
    Ok(files)
}

/// The records of a file from an offset on, up to the first one that is unreadable.
#[derive(Clone)]
struct Records<'a> {
    bytes: &'a Bytes,
    offset: usize,
    /// That of the record before; unknown after a gap.
    checksum: Option<u32>,
}

impl Iterator for Records<'_> {
    type Item = Record;

    fn next(&mut self) -> Option<Record> {
        let (length, padding) = record_length(self.bytes, self.offset)?;
        let start = self.offset + 8;
        let end = start.checked_add(length).filter(|end| *end <= self.bytes.len())?;
        let record = Record::decode(self.bytes.slice(start..end)).ok()?;
        let is_valid = match record.kind {
            CRC => self.offset == 0,
            METADATA..=SNAPSHOT => {
                self.checksum.is_none_or(|before| crc32c::crc32c_append(before, &record.data) == record.crc)
            }
            _ => false,
        };
        is_valid.then(|| {
            (self.offset, self.checksum) = (end + padding, Some(record.crc));
            record
        })
    }
}

impl Records<'_> {
    /// Searches the rest of the file for records. The first one after a gap cannot be checked, and only tells the checksum that
    /// the next one continues.
    fn after_gaps(mut self) -> Vec<Record> {
        const ZEROS: [u8; 4096] = [0; 4096];
        let last_used = self.bytes.chunks(ZEROS.len()).rposition(|block| block != &ZEROS[..block.len()]);
        let used = last_used.map_or(0, |block| (block + 1) * ZEROS.len());
        let mut found = Vec::new();
        while self.offset < used {
            (self.offset, self.checksum) = (self.offset + 8, None);
            if self.clone().nth(1).is_some() {
                found.extend(self.by_ref().skip(1));
            }
        }
        found
    }
}

/// The lengths of a record and of its padding; none at the end of the log.
fn record_length(bytes: &[u8], offset: usize) -> Option<(usize, usize)> {
    let field = u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?);
    let padding = if field >> 63 == 1 { field >> 56 & 7 } else { 0 };
    (field != 0).then_some(((field & ((1 << 56) - 1)) as usize, padding as usize))
}

/// Whether a power loss has interrupted the write of a record: one of its sectors is empty (`isTornEntry` in `decoder.go`).
fn is_torn(bytes: &[u8], offset: usize) -> bool {
    const SECTOR: usize = 512;
    let (length, _) = record_length(bytes, offset).unwrap_or_default();
    let end = bytes.len().min((offset + 8).saturating_add(length));
    let mut start = offset + 8;
    while start < end {
        let next = end.min((start / SECTOR + 1) * SECTOR);
        if bytes[start..next].iter().all(|byte| *byte == 0) {
            return true;
        }
        start = next;
    }
    // The file ends within the record.
    (offset + 8).saturating_add(length) > bytes.len()
}
