//! Reads the files of Dqlite's Raft without the node, to check them or to take over their databases.
//!
//! | File | Content |
//! |---|---|
//! | `metadata1`, `metadata2` | Raft term and vote; the one with the higher version counts |
//! | `snapshot-TERM-INDEX-TIME` | the databases after the entry with this index, compressed; `.meta` has the members |
//! | `FIRST-LAST` | the entries from one index to another: a closed segment |
//! | `open-N` | the newest entries, followed by zeros |
//!
//! An entry contains the pages that a transaction changed. The newest snapshot with the entries after it is the replica. If that
//! snapshot is damaged, the one before it often has all entries after it, too.
//!
//! The node itself cuts an open segment at the first unreadable batch, because a power loss may have interrupted its write.
//! That drops entries silently if a disk has damaged them. Here it is damage if there are readable ones behind.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Slot;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crc::{Algorithm, Crc, Table};
use files::SqliteWal;
use lz4_flex::frame::FrameDecoder;

/// The format version at the beginning of most files.
const FORMAT: u64 = 1;
/// The first bytes of a compressed snapshot: the magic number of an LZ4 frame.
const LZ4_MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
/// Bytes per page of a database.
const PAGE_SIZE: usize = 4096;
/// Where SQLite stores the number of pages in the first page.
const PAGE_COUNT: u64 = 28;
/// Limit for the name of a database, bytes. SQLite's own for a path is lower.
const MAX_NAME: usize = 4096;
/// Entries in a batch that is searched behind an unreadable one. The real limit is higher, but random bytes would then look
/// like a batch too often.
const MAX_SEARCHED_ENTRIES: usize = 4096;
/// Attempts to read files that seem damaged: those of a running node look like that for a moment.
const ATTEMPTS: u32 = 5;

/// The checksum of Dqlite (`byteCrc32` in its `byte.c`).
const CRC: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&Algorithm {
    width: 32,
    poly: 0x04c1_1db7,
    init: 0,
    refin: false,
    refout: false,
    xorout: 0,
    check: 0x89a1_897f,
    residue: 0,
});

/// Returns an empty file for a database.
type Create<'a> = &'a dyn Fn() -> io::Result<File>;

/// A place that cannot be read or does not fit the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The file.
    pub path: PathBuf,
    /// Where the damaged part begins, bytes.
    pub offset: usize,
    /// What is wrong.
    pub reason: String,
}

/// The content of the files.
#[derive(Debug, Default)]
pub struct RaftFiles {
    /// The databases by name, after the last entry before the first one that is lost.
    pub databases: BTreeMap<String, File>,
    /// Whether entries are lost.
    pub is_cut: bool,
    /// All damage that was found. A damaged snapshot costs no entries if an older one is intact.
    pub damage: Vec<Damage>,
}

/// The last entry of a Raft log. Of several members, the one with the greatest has all committed entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LastStored {
    /// The Raft term of the leader that appended it.
    pub term: u64,
    /// Its index; zero without entries.
    pub index: u64,
}

impl RaftFiles {
    /// Reads and checks all files in a data directory, also while a node uses it. Each database goes to an empty file that
    /// `create` returns.
    ///
    /// # Errors
    /// If a file cannot be read or written.
    pub fn read(directory: &Path, create: Create<'_>) -> io::Result<Self> {
        let mut attempts_left = ATTEMPTS;
        loop {
            attempts_left -= 1;
            match Scan::read(directory, create) {
                Ok(files) if files.damage.is_empty() || attempts_left == 0 => return Ok(files),
                Err(error) if error.kind() != ErrorKind::NotFound || attempts_left == 0 => {
                    return Err(error);
                }
                // A running node has changed a file or removed it.
                _ => {}
            }
        }
    }
}

impl RaftFiles {
    /// The last entry that a node would find at its start. Reads only the open segments and the last closed one, of which
    /// entries may be damaged.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn last_entry(directory: &Path) -> io::Result<LastStored> {
        let scan = Scan::list(directory)?;
        let snapshots =
            scan.snapshots.keys().map(|[term, index, _]| LastStored { term: *term, index: *index });
        let snapshot = snapshots.max().unwrap_or_default();
        let mut last = snapshot;
        if let Some(([_, index], name)) = scan.closed.last_key_value() {
            let (_, term) = count_entries(&fs::read(directory.join(name))?);
            last = LastStored { term: term.max(snapshot.term), index: *index };
        }
        for name in scan.open.values() {
            let (entries, term) = count_entries(&fs::read(directory.join(name))?);
            last = LastStored { term: term.max(last.term), index: last.index + entries };
        }
        Ok(last.max(snapshot))
    }
}

/// The number of readable entries in a segment, and the Raft term of the last one.
fn count_entries(segment: &[u8]) -> (u64, u64) {
    let (mut count, mut term) = (0, 0);
    let mut rest = segment.get(8..).unwrap_or_default();
    while let Some((entries, length)) = read_batch(rest) {
        count += entries.len() as u64;
        term = entries.last().map_or(term, |entry| entry.term);
        rest = &rest[length..];
    }
    (count, term)
}

/// The files by kind, in the order of their entries.
#[derive(Default)]
struct Scan {
    directory: PathBuf,
    /// By term, index and time.
    snapshots: BTreeMap<[u64; 3], String>,
    /// By first and last index.
    closed: BTreeMap<[u64; 2], String>,
    /// By number.
    open: BTreeMap<[u64; 1], String>,
    /// The index of the last entry that the databases contain.
    applied: u64,
    /// Whether an unreadable batch ended the log.
    is_end_reached: bool,
    found: RaftFiles,
}

impl Scan {
    fn list(directory: &Path) -> io::Result<Self> {
        let mut scan = Self { directory: directory.to_owned(), ..Self::default() };
        for entry in fs::read_dir(directory)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if let Some(key) = name.strip_prefix("snapshot-").and_then(numbers) {
                scan.snapshots.insert(key, name);
            } else if let Some(key) = name.strip_prefix("open-").and_then(numbers) {
                scan.open.insert(key, name);
            } else if let Some(key) = numbers(&name) {
                scan.closed.insert(key, name);
            } else if name == "metadata1" || name == "metadata2" {
                scan.check_metadata(&name)?;
            }
        }
        Ok(scan)
    }

    fn read(directory: &Path, create: Create<'_>) -> io::Result<RaftFiles> {
        let mut scan = Self::list(directory)?;
        let newest_snapshot = scan.snapshots.keys().map(|[_, index, _]| *index).max().unwrap_or_default();
        scan.read_snapshots(create)?;
        scan.read_segments(create)?;
        scan.found.is_cut |= scan.applied < newest_snapshot;
        Ok(scan.found)
    }

    fn damaged(&mut self, name: &str, offset: usize, reason: impl Into<String>) {
        let path = self.directory.join(name);
        self.found.damage.push(Damage { path, offset, reason: reason.into() });
    }

    fn check_metadata(&mut self, name: &str) -> io::Result<()> {
        let bytes = fs::read(self.directory.join(name))?;
        // A shorter file is one whose write was interrupted: the other one counts.
        if bytes.len() > 32 {
            self.damaged(name, 32, "the file is too long");
        } else if bytes.len() == 32 {
            let mut fields = Fields(&bytes);
            match (fields.u64(), fields.u64()) {
                (Some(FORMAT), Some(1..)) => {}
                _ => self.damaged(name, 0, "neither a format nor a version of the term and vote"),
            }
        }
        Ok(())
    }

    /// Checks all snapshots, and takes the databases of the newest one.
    fn read_snapshots(&mut self, create: Create<'_>) -> io::Result<()> {
        for ([_, index, _], name) in std::mem::take(&mut self.snapshots) {
            let meta = format!("{name}.meta");
            match fs::read(self.directory.join(&meta)) {
                // The node also ignores the remains of an interrupted snapshot.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
                Ok(bytes) => {
                    if let Err(reason) = check_snapshot_meta(&bytes) {
                        self.damaged(&meta, 0, reason);
                    }
                }
            }
            match read_snapshot(&File::open(self.directory.join(&name))?, create) {
                Ok(databases) => {
                    self.found.databases = databases;
                    self.applied = index;
                }
                Err(error) if is_damage(&error) => self.damaged(&name, 0, error.to_string()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Checks all segments, and applies the entries after the snapshot, up to the first one that is lost.
    fn read_segments(&mut self, create: Create<'_>) -> io::Result<()> {
        let mut next = self.applied + 1;
        for ([first, last], name) in std::mem::take(&mut self.closed) {
            let bytes = fs::read(self.directory.join(&name))?;
            if first > next {
                self.found.is_cut |= first > self.applied + 1;
                self.damaged(
                    &name,
                    0,
                    format!("the entries from {next} to {} before it are missing", first - 1),
                );
            }
            next = first;
            let end = self.read_entries(&name, &bytes, &mut next, create)?;
            if end < bytes.len() {
                self.damaged(&name, end, "the checksum or the length of a batch of entries is wrong");
            } else if next != last + 1 {
                self.damaged(&name, end, format!("the entries from {next} to {last} are missing"));
            }
            self.found.is_cut |= self.applied < last;
            next = last + 1;
        }
        // The last unreadable place, which is damage if there are entries behind it.
        let mut end_of_log: Option<(String, usize)> = None;
        for name in std::mem::take(&mut self.open).into_values() {
            let bytes = fs::read(self.directory.join(&name))?;
            let before = next;
            let end = self.read_entries(&name, &bytes, &mut next, create)?;
            if next > before
                && let Some((name, offset)) = end_of_log.take()
            {
                self.found.is_cut = true;
                self.damaged(&name, offset, "a batch of entries is unreadable, but there are later ones");
            }
            let rest = &bytes[end.min(bytes.len())..];
            if rest.iter().any(|byte| *byte != 0) {
                // Later entries do not follow those before.
                self.is_end_reached = true;
                match find_batch(rest) {
                    Some(later) => {
                        let later = end + later;
                        let reason = format!(
                            "a batch of entries is unreadable, but there is a later one at byte {later}"
                        );
                        self.found.is_cut = true;
                        self.damaged(&name, end, reason);
                    }
                    None => end_of_log = Some((name, end)),
                }
            }
        }
        Ok(())
    }

    /// Applies the entries of a segment, of which the first has the index `next`. Returns where the readable part ends.
    fn read_entries(
        &mut self,
        name: &str,
        bytes: &[u8],
        next: &mut u64,
        create: Create<'_>,
    ) -> io::Result<usize> {
        if Fields(bytes).u64() != Some(FORMAT) {
            return Ok(0);
        }
        let mut offset = 8;
        while let Some((entries, length)) = read_batch(&bytes[offset..]) {
            for entry in entries {
                if *next > self.applied && !self.found.is_cut && !self.is_end_reached {
                    match apply(entry.command, &mut self.found.databases, create) {
                        Ok(()) => self.applied = *next,
                        Err(error) if is_damage(&error) => {
                            self.found.is_cut = true;
                            self.damaged(name, offset, format!("entry {next}: {error}"));
                        }
                        Err(error) => return Err(error),
                    }
                }
                *next += 1;
            }
            offset += length;
        }
        Ok(offset)
    }
}

/// The numbers in the name of a file, separated by hyphens.
fn numbers<const N: usize>(name: &str) -> Option<[u64; N]> {
    let numbers: Option<Vec<u64>> = name.split('-').map(|part| part.parse().ok()).collect();
    numbers?.try_into().ok()
}

/// Reads numbers in little-endian order from the front.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take(8)?.try_into().ok().map(u64::from_le_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take(4)?.try_into().ok().map(u32::from_le_bytes)
    }

    /// A length or another number that must fit into the memory.
    fn size(&mut self) -> Option<usize> {
        self.u64().and_then(|size| usize::try_from(size).ok())
    }

    /// A text that ends with a zero and is padded to eight bytes.
    fn text(&mut self) -> Option<String> {
        let length = self.0.iter().position(|byte| *byte == 0)?;
        let padded = self.take((length + 1).next_multiple_of(8))?;
        Some(String::from_utf8_lossy(&padded[..length]).into_owned())
    }
}

/// An entry of the Raft log.
struct Entry<'a> {
    term: u64,
    /// Empty if the entry has no command.
    command: &'a [u8],
}

/// The entries of a batch, and the length of the batch. None if it is not complete or its checksums are wrong.
fn read_batch(bytes: &[u8]) -> Option<(Vec<Entry<'_>>, usize)> {
    const COMMAND: u32 = 1;
    let mut fields = Fields(bytes);
    let (header_checksum, data_checksum) = (fields.u32()?, fields.u32()?);
    let header_start = fields.0;
    let count = fields.size().filter(|count| (1..=bytes.len() / 16).contains(count))?;
    let mut headers = Fields(fields.take(16 * count)?);
    if CRC.checksum(&header_start[..8 + 16 * count]) != header_checksum {
        return None;
    }
    let data_start = fields.0;
    let mut entries = Vec::with_capacity(count);
    while let (Some(term), Some(kind), Some(length)) = (headers.u64(), headers.u32(), headers.u32()) {
        let data = fields.take(length as usize)?;
        entries.push(Entry { term, command: if kind & 0xff == COMMAND { data } else { &[] } });
    }
    let length = data_start.len() - fields.0.len();
    (CRC.checksum(&data_start[..length]) == data_checksum).then(|| (entries, bytes.len() - fields.0.len()))
}

/// Finds a readable batch behind an unreadable one. All batches begin at a multiple of eight bytes.
fn find_batch(bytes: &[u8]) -> Option<usize> {
    (8..bytes.len()).step_by(8).find(|offset| {
        let rest = &bytes[*offset..];
        let count = rest.get(8..16).and_then(|count| Fields(count).size());
        count.is_some_and(|count| (1..=MAX_SEARCHED_ENTRIES).contains(&count)) && read_batch(rest).is_some()
    })
}

/// Applies a command to the databases. Only those with pages have an effect.
fn apply(command: &[u8], databases: &mut BTreeMap<String, File>, create: Create<'_>) -> io::Result<()> {
    const FRAMES: u8 = 2;
    let is_frames = command.get(..2).is_some_and(|header| header == [1, FRAMES]);
    if !is_frames {
        return Ok(());
    }
    let decode = || {
        let mut fields = Fields(command);
        fields.take(8)?;
        let name = fields.text()?;
        // The number of the transaction, and flags of older releases.
        fields.take(16)?;
        let (count, page_size) = (fields.u32()? as usize, fields.u32()? as usize & 0xffff);
        let numbers = fields.take(8 * count)?;
        let pages = fields.take(PAGE_SIZE * count)?;
        (page_size == PAGE_SIZE || count == 0).then_some((name, numbers, pages))
    };
    let (name, numbers, pages) = decode().ok_or_else(|| damage("it is malformed"))?;
    let database = match databases.entry(name) {
        Slot::Occupied(database) => database.into_mut(),
        Slot::Vacant(new) => new.insert(create()?),
    };
    let end = database.metadata()?.len() + pages.len() as u64;
    let mut numbers = Fields(numbers);
    for page in pages.chunks_exact(PAGE_SIZE) {
        let start = page_start(numbers.u64().unwrap_or_default())?;
        if start >= end {
            return Err(damage("it changes a page far behind the end of the database"));
        }
        database.write_all_at(page, start)?;
    }
    cut(database)
}

fn page_start(number: u64) -> io::Result<u64> {
    let start = number.checked_sub(1).and_then(|number| number.checked_mul(PAGE_SIZE as u64));
    start.ok_or_else(|| damage("it changes page 0"))
}

/// Cuts a database to the length that its first page tells, since a transaction can make it shorter.
fn cut(database: &File) -> io::Result<()> {
    let mut count = [0; 4];
    match database.read_exact_at(&mut count, PAGE_COUNT) {
        Ok(()) => database.set_len(u64::from(u32::from_be_bytes(count)) * PAGE_SIZE as u64),
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
        Err(error) => Err(error),
    }
}

/// Checks the file with the members at the time of a snapshot.
fn check_snapshot_meta(bytes: &[u8]) -> Result<(), &'static str> {
    let mut fields = Fields(bytes);
    let (format, checksum) = (fields.u64(), fields.u64());
    match format == Some(FORMAT) && checksum == Some(CRC.checksum(fields.0).into()) {
        true => Ok(()),
        false => Err("the checksum is wrong"),
    }
}

/// Copies the databases of a snapshot to files, by name. LZ4 has a checksum for a compressed one.
fn read_snapshot(stored: &File, create: Create<'_>) -> io::Result<BTreeMap<String, File>> {
    let mut magic = [0; LZ4_MAGIC.len()];
    stored.read_exact_at(&mut magic, 0)?;
    match magic {
        LZ4_MAGIC => copy_databases(FrameDecoder::new(BufReader::new(stored)), create),
        _ => copy_databases(BufReader::new(stored), create),
    }
}

fn copy_databases(mut content: impl Read, create: Create<'_>) -> io::Result<BTreeMap<String, File>> {
    let mut databases = BTreeMap::new();
    if read_u64(&mut content)? != FORMAT {
        return Err(damage("it is not a snapshot of databases"));
    }
    for _ in 0..read_u64(&mut content)? {
        let mut name = Vec::new();
        while !name.ends_with(&[0]) {
            if name.len() > MAX_NAME {
                return Err(damage("it is not a snapshot of databases"));
            }
            name.extend(read_u64(&mut content)?.to_le_bytes());
        }
        let name = Fields(&name).text().unwrap_or_default();
        let (length, wal_length) = (read_u64(&mut content)?, read_u64(&mut content)?);
        let mut database = create()?;
        if io::copy(&mut content.by_ref().take(length), &mut database)? != length {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let mut wal = content.by_ref().take(wal_length);
        if wal_length > 0 {
            copy_wal(&mut wal, &database)?;
        }
        if wal.limit() > 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        databases.insert(name, database);
    }
    match content.read(&mut [0])? {
        0 => Ok(databases),
        _ => Err(damage("it is not a snapshot of databases")),
    }
}

/// Applies the write-ahead log of SQLite, which releases before 1.17 of Dqlite stored with each database. It has only complete
/// transactions. In a snapshot that is not compressed, its checksums are the only ones.
fn copy_wal(wal: impl Read, database: &File) -> io::Result<()> {
    let mut wal =
        SqliteWal::new(wal)?.ok_or_else(|| damage("the header of its write-ahead log is invalid"))?;
    while let Some(frame) = wal.next_frame()? {
        if !frame.is_valid {
            return Err(damage(&format!(
                "the frame at byte {} of its write-ahead log is invalid",
                frame.offset
            )));
        }
        database.write_all_at(frame.page, page_start(frame.number.into())?)?;
    }
    cut(database)
}

fn read_u64(content: &mut impl Read) -> io::Result<u64> {
    let mut number = [0; 8];
    content.read_exact(&mut number)?;
    Ok(u64::from_le_bytes(number))
}

fn damage(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

/// Whether the content of a file is wrong, as opposed to an error of the disk. The decoder of LZ4 reports the former as
/// [`ErrorKind::Other`].
fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof | ErrorKind::Other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_the_write_ahead_log_of_a_snapshot_that_is_not_compressed() {
        // The header is from Dqlite 1.11.1. The frame commits page 1, which has only zeros.
        let header =
            [0x377f_0682, 0x002d_e218, 4096, 0, 0x0bd0_8386, 0x098c_2075, 0x5b6a_d31e, 0x8873_36cc_u32];
        let frame = [1, 1, header[4], header[5], 0xa66d_e286, 0x31d9_178c];
        let mut snapshot = [FORMAT, 1, u64::from(b'a'), 0, 32 + 24 + 4096].map(u64::to_le_bytes).concat();
        snapshot.extend(header.into_iter().chain(frame).flat_map(u32::to_be_bytes).chain([0; PAGE_SIZE]));
        let read = |bytes: &[u8]| copy_databases(bytes, &tempfile::tempfile);
        read(&snapshot).unwrap();
        assert!(is_damage(&read(&snapshot[..40 + 32]).unwrap_err()));
        for at in [40 + 17, 40 + 32 + 3, 4000] {
            let mut damaged = snapshot.clone();
            damaged[at] ^= 2;
            assert!(is_damage(&read(&damaged).unwrap_err()), "{at}");
        }
    }
}
