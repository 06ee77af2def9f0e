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
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use model::{
    Command, Compare, CompareTarget, Effect, KeyRange, Limits, Operation, Overlay, Position, Put, State, Txn,
    ValueSource, decide,
};
use prost::Message;

use super::{Member, Options, in_use};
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
    let entries = ReadLog::read(&data_dir.join("member/wal"), 0, false)?.entries;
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
    let log = ReadLog::read(&path.join("member/wal"), applied, options.salvage)?;
    let last = log.entries.last_key_value().map_or((term, applied), |(index, entry)| (entry.term, *index));
    let mut commands = Vec::new();
    for entry in log.entries.into_values().filter(|entry| entry.kind == 0 && !entry.data.is_empty()) {
        commands.extend((options.parse_request)(entry.data));
    }
    let source = EtcdDirectory { path: path.to_owned(), database, commands, _lock: lock };
    Ok(Member { id: Some(log.member_id), last, members, warnings: Vec::new(), source: Box::new(source) })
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
}

/// What a member has in its write-ahead log.
#[derive(Default)]
struct ReadLog {
    member_id: u64,
    /// By index.
    entries: BTreeMap<u64, Entry>,
}

impl ReadLog {
    /// Reads the entries after `applied`. With `salvage`, takes only those before a damaged record.
    fn read(directory: &Path, applied: u64, salvage: bool) -> Result<Self, OpenError> {
        let mut files = BTreeMap::new();
        for file in fs::read_dir(directory).map_err(|error| OpenError::io(directory, error))? {
            let path = file.map_err(|error| OpenError::io(directory, error))?.path();
            let index =
                path.file_name().and_then(|name| name.to_str()?.strip_suffix(".wal")?.split_once('-'));
            if let Some(index) = index.and_then(|(_, index)| u64::from_str_radix(index, 16).ok()) {
                files.insert(path, index);
            }
        }
        // Files are sorted by sequence. Those before the one with the first wanted entry are not needed.
        let first = files.values().rposition(|index| *index <= applied + 1).unwrap_or_default();
        let count = files.len();
        let mut log = Self::default();
        for (number, path) in files.into_keys().enumerate().skip(first) {
            let bytes = Bytes::from(fs::read(&path).map_err(|error| OpenError::io(&path, error))?);
            let end = log.read_file(&bytes);
            match end {
                Err(offset) if !(number + 1 == count && is_torn(&bytes, offset)) => {
                    if salvage {
                        break;
                    }
                    return Err(OpenError::corrupt(
                        &path,
                        format!("the record at byte {offset} is unreadable"),
                    ));
                }
                _ => {}
            }
        }
        log.entries = log.entries.split_off(&(applied + 1));
        match (applied + 1..).zip(log.entries.keys()).find(|(wanted, found)| wanted != *found) {
            None => Ok(log),
            Some((wanted, found)) => {
                let reason = format!("the entries from {wanted} to {} are missing", found - 1);
                Err(OpenError::corrupt(directory, reason))
            }
        }
    }

    /// Reads a file up to its end, or to the record at the returned offset, which is unreadable.
    fn read_file(&mut self, bytes: &Bytes) -> Result<(), usize> {
        let (mut offset, mut checksum) = (0, 0);
        // The rest of a file is preallocated.
        while let Some((length, padding)) = record_length(bytes, offset) {
            let start = offset + 8;
            let end = start.checked_add(length).filter(|end| *end <= bytes.len()).ok_or(offset)?;
            let record = Record::decode(bytes.slice(start..end)).map_err(|_| offset)?;
            if record.kind == CRC {
                checksum = record.crc;
            } else {
                checksum = crc32c::crc32c_append(checksum, &record.data);
                if checksum != record.crc {
                    return Err(offset);
                }
            }
            match record.kind {
                METADATA => self.member_id = Metadata::decode(record.data).map_err(|_| offset)?.member_id,
                ENTRY => {
                    let entry = Entry::decode(record.data).map_err(|_| offset)?;
                    // A new leader replaces the entries that its predecessor could not replicate.
                    self.entries.split_off(&entry.index);
                    self.entries.insert(entry.index, entry);
                }
                _ => {}
            }
            offset = end + padding;
        }
        Ok(())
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
