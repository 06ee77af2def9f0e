//! The writing side of the log on SQLite: an append writes its batch to the write-ahead log (WAL), once, and returns when it
//! is durable.
//!
//! A commit of SQLite writes whole pages, and each of them twice. A server whose clients write one small value after the
//! other would wear out a flash disk with that. Here a record has the bytes of the batch and little more, and the
//! checkpoint stores in the database what is still there when the log has grown: see `checkpoint`.
//!
//! The files are in the directory `wal`, named by the offset of their first record. They are filled with zeros before
//! records are written: a write that makes a file longer has to wait for the journal of the file system as well.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use files::{make_directory, sync_all, sync_data, sync_directory};
use model::Effect;
use parking_lot::RwLock;

use super::checkpoint::CheckpointThread;
use super::database_file::{self, DATABASE_FILE, DirectoryLock};
use super::errors::open_error;
use super::reader::SqliteReader;
use super::recovery::{WalEnd, list_files, read_wal, wal_directory};
use super::segment::{PAGE, RECORD_HEADER, Segment, encode, record_length};
use super::wal_index::WalIndex;
use crate::{AppendError, Identity, Journal, OpenError, Reader, tables};

/// The offset of the first record of all. Zero stands for "no write-ahead log" in the database.
const FIRST_OFFSET: u64 = 8;

/// Options of a log on SQLite. Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub struct SqliteOptions {
    /// Size of a file of the write-ahead log. There are two or three. The larger they are, the more rows are purged before
    /// they would reach the database, and the longer takes a start.
    pub segment: u64,
    /// Free space that the database keeps for new rows instead of returning it to the file system.
    pub spare: u64,
    /// Number of idle connections kept for readers. More concurrent readers open their own.
    pub readers: usize,
    /// The IDs of a new log; random ones without. An existing log keeps its own.
    pub identity: Option<Identity>,
}

impl Default for SqliteOptions {
    fn default() -> Self {
        Self { segment: 32 << 20, spare: 8 << 20, readers: 8, identity: None }
    }
}

/// The writing side of a log on SQLite. Holds the lock of the data directory until it is dropped.
#[derive(Debug)]
pub struct SqliteJournal {
    // Fields are dropped in this order: the lock must be last.
    checkpoints: CheckpointThread,
    wal: Wal,
    index: Arc<RwLock<WalIndex>>,
    /// An append with unknown outcome, after which all others are rejected.
    unknown_outcome: Option<AppendError>,
    _lock: DirectoryLock,
}

impl SqliteJournal {
    /// Opens the log in a data directory; creates both if they are missing.
    ///
    /// # Errors
    /// The directory is in use, or its files are not a sound log of this or an older release. An existing log is
    /// unchanged then.
    pub fn open(data_dir: &Path, options: SqliteOptions) -> Result<(Self, Arc<dyn Reader>), OpenError> {
        let lock = DirectoryLock::acquire(data_dir)?;
        database_file::create_if_missing(data_dir, options.identity)?;
        let path = data_dir.join(DATABASE_FILE);
        let sqlite_error = |error| open_error(&path, error);
        let database = database_file::open_and_migrate(&path)?;
        let identity = tables::identity(&database).map_err(sqlite_error)?;
        let mut index = WalIndex::new(&database).map_err(sqlite_error)?;
        if index.checkpoint == 0 {
            create_wal(data_dir, identity.member_id, options.segment)?;
            let refer = "UPDATE meta SET wal_offset = ?1";
            tables::change_state(&database, || database.execute(refer, [FIRST_OFFSET.cast_signed()]))
                .map_err(sqlite_error)?;
            index = WalIndex::new(&database).map_err(sqlite_error)?;
        }
        let read = read_wal(data_dir, identity.member_id, &mut index)?;
        let index = Arc::new(RwLock::new(index));
        let wal = Wal::open(data_dir, identity.member_id, options.segment, &index, &read)?;
        let checkpoints =
            CheckpointThread::start(database, Arc::clone(&index), options.spare).map_err(sqlite_error)?;
        let requests = checkpoints.requests.clone();
        let reader =
            SqliteReader::open(&path, identity, options.readers, &index, requests).map_err(sqlite_error)?;
        let journal = Self { checkpoints, wal, index, unknown_outcome: None, _lock: lock };
        journal.request_checkpoint();
        journal.request_purge();
        Ok((journal, Arc::new(reader)))
    }

    /// Requests a checkpoint of all files that are older than the newest full one.
    fn request_checkpoint(&self) {
        let segments = &self.index.read().segments;
        if let Some(newest_full) = segments.len().checked_sub(2).filter(|newest_full| *newest_full > 0) {
            self.checkpoints.requests.checkpoint(segments[newest_full].start);
        }
    }

    /// Requests that purged rows are deleted, if the database has any.
    fn request_purge(&self) {
        if self.index.read().has_purged() {
            self.checkpoints.requests.purge();
        }
    }

    fn write(&mut self, effects: &[Effect]) -> Result<(), AppendError> {
        if let Some(reason) = self.checkpoints.failed_sync.get() {
            return Err(AppendError::Unknown(format!("a checkpoint failed: {reason}")));
        }
        self.index.read().check_order(effects).map_err(AppendError::Failed)?;
        if self.wal.append(effects)? {
            self.request_checkpoint();
        }
        if effects.iter().any(|effect| matches!(effect, Effect::Purged(_))) {
            self.request_purge();
        }
        Ok(())
    }
}

impl Journal for SqliteJournal {
    fn append(&mut self, effects: &[Effect]) -> Result<(), AppendError> {
        // Batches after one with unknown outcome could contradict it, since decisions build on earlier ones.
        if let Some(error) = &self.unknown_outcome {
            return Err(error.clone());
        }
        if effects.is_empty() {
            return Ok(());
        }
        let written = self.write(effects);
        if let Err(error @ AppendError::Unknown(_)) = &written {
            self.unknown_outcome = Some(error.clone());
        }
        written
    }
}

/// Creates a log without records in a data directory. The database must then refer to its [`FIRST_OFFSET`].
fn create_wal(data_dir: &Path, member_id: u64, segment_bytes: u64) -> Result<(), OpenError> {
    let directory = wal_directory(data_dir);
    // An earlier attempt may have left files. The database does not refer to them yet.
    let old_files = list_files(&directory)?;
    let create = || {
        make_directory(&directory)?;
        old_files.iter().try_for_each(|(_, path)| fs::remove_file(path))?;
        create_segment(&directory, member_id, FIRST_OFFSET, growth(segment_bytes), None)
    };
    create().map(drop).map_err(|error| OpenError::io(&directory, error))
}

/// Bytes by which a file becomes longer at a time. The append that needs them waits: with 4 MiB, the p99 latency of writes
/// was three times as high.
fn growth(segment_bytes: u64) -> u64 {
    (segment_bytes / 128).next_multiple_of(PAGE)
}

/// Creates a file that begins at the offset `start`, or uses one again. It gets its name when it is complete.
fn create_segment(
    directory: &Path,
    member_id: u64,
    start: u64,
    length: u64,
    reusable: Option<Segment>,
) -> io::Result<Arc<Segment>> {
    let path = directory.join(format!("{start:016x}.wal"));
    let (old_path, file) = match reusable {
        Some(segment) => (segment.path, segment.file),
        None => {
            let path = directory.join("new");
            let file =
                File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(&path)?;
            write_zeros(&file, 0, length)?;
            (path, file)
        }
    };
    let segment = Segment::create(path, file, member_id, start)?;
    sync_all(&segment.file)?;
    fs::rename(old_path, &segment.path)?;
    sync_directory(directory)?;
    Ok(Arc::new(segment))
}

/// Fills a part of a file with zeros. The kernel caches each write as one unit, and counts a whole unit as written when a
/// part of it changes, so each write is one page.
fn write_zeros(file: &File, from: u64, to: u64) -> io::Result<()> {
    (from..to).step_by(PAGE as usize).try_for_each(|at| file.write_all_at(&[0; PAGE as usize], at))
}

/// The file that is written.
#[derive(Debug)]
struct Wal {
    data_dir: PathBuf,
    member_id: u64,
    segment: Arc<Segment>,
    /// Bytes of the file.
    length: u64,
    /// The offset of the next record.
    end: u64,
    /// Bytes of a file after which the log continues in the next one.
    segment_bytes: u64,
    /// The record that is written, with its header.
    buffer: Vec<u8>,
    index: Arc<RwLock<WalIndex>>,
}

impl Wal {
    /// Continues a log that was read into the index.
    fn open(
        data_dir: &Path,
        member_id: u64,
        segment_bytes: u64,
        index: &Arc<RwLock<WalIndex>>,
        read: &WalEnd,
    ) -> Result<Self, OpenError> {
        let (segment, end) = {
            let index = index.read();
            (Arc::clone(&index.segments[index.segments.len() - 1]), index.end)
        };
        let open = || {
            read.unused.iter().try_for_each(fs::remove_file)?;
            if let Some(record) = read.last_record {
                // If the sync of an earlier process failed, its last record may exist only in the page cache. It is in the
                // file before the last one if it refers to that.
                let index = index.read();
                let segment = index.segments.iter().rfind(|segment| segment.start <= record);
                let segment = segment.ok_or(ErrorKind::NotFound)?;
                let mut bytes = vec![0; (end - record) as usize];
                segment.file.read_exact_at(&mut bytes, segment.file_offset(record))?;
                segment.file.write_all_at(&bytes, segment.file_offset(record))?;
                sync_data(&segment.file)?;
            }
            segment.file.metadata().map(|file| file.len())
        };
        let length = open().map_err(|error| OpenError::io(&segment.path, error))?;
        let (data_dir, index) = (data_dir.to_owned(), Arc::clone(index));
        Ok(Self { data_dir, member_id, segment, length, end, segment_bytes, buffer: Vec::new(), index })
    }

    /// Writes the effects in one record. Returns whether a file is full, so that a checkpoint is due.
    fn append(&mut self, effects: &[Effect]) -> Result<bool, AppendError> {
        let is_full = self.segment.file_offset(self.end) >= self.segment_bytes;
        if is_full {
            self.continue_in_next_file()?;
        }
        self.buffer.clear();
        self.buffer.resize(RECORD_HEADER, 0);
        let mut encoded = Vec::with_capacity(effects.len());
        for effect in effects {
            let start = self.buffer.len();
            encode(effect, &mut self.buffer);
            encoded.push((effect, start as u64, (self.buffer.len() - start) as u32));
        }
        let record = self.write_record()?;
        let mut index = self.index.write();
        encoded.into_iter().for_each(|(effect, start, length)| index.add(effect, record + start, length));
        index.end = self.end;
        Ok(is_full)
    }

    /// Writes the record in the buffer durably. Returns its offset.
    fn write_record(&mut self) -> Result<u64, AppendError> {
        let payload = self.buffer.len() - RECORD_HEADER;
        let header = self.segment.record_header(self.end, &self.buffer[RECORD_HEADER..]);
        self.buffer[..RECORD_HEADER].copy_from_slice(&header);
        let (length, next_page) = (record_length(payload) as u64, self.segment.next_page(self.end));
        let spans_pages = payload > 0 && length <= PAGE && self.end + length > next_page;
        let offset = if spans_pages { next_page } else { self.end };
        let at = self.segment.file_offset(offset);
        // There is always room for the record that refers to the next file.
        let needed = at + length + RECORD_HEADER as u64;
        if payload > 0 && needed > self.length {
            self.grow(needed).map_err(|error| write_error(&error))?;
        }
        let file = &self.segment.file;
        // The kernel would have to read a page before a part of it is written.
        self.buffer.resize(((at + length).next_multiple_of(PAGE) - at) as usize, 0);
        if let Err(error) = file.write_all_at(&self.buffer, at) {
            // The record may be complete, and only the zeros after it are missing. It must not count after a restart.
            let erased = file.write_all_at(&[0; RECORD_HEADER], at).and_then(|()| sync_data(file));
            return Err(match erased {
                Ok(()) => write_error(&error),
                Err(second) => AppendError::Unknown(format!("{error}; cannot erase the record: {second}")),
            });
        }
        sync_data(file).map_err(|error| AppendError::Unknown(error.to_string()))?;
        self.end = offset + length;
        Ok(offset)
    }

    /// Makes the file longer. That must be durable before a record is written there: a record beyond the end of the file
    /// means that the file was cut.
    fn grow(&mut self, needed: u64) -> io::Result<()> {
        let length = needed.next_multiple_of(growth(self.segment_bytes));
        let file = &self.segment.file;
        let grown = write_zeros(file, self.length, length).and_then(|()| sync_all(file));
        // On a full disk the space is more useful to others than a part of the zeros.
        grown.inspect_err(|_| drop(file.set_len(self.length)))?;
        self.length = length;
        Ok(())
    }

    fn continue_in_next_file(&mut self) -> Result<(), AppendError> {
        let start = self.end + record_length(0) as u64;
        let directory = wal_directory(&self.data_dir);
        let mut reusable = None;
        let released = std::mem::take(&mut self.index.write().released);
        for segment in released {
            let path = segment.path.clone();
            // A file that readers still use is only removed, and exists until they close it.
            match Arc::into_inner(segment).filter(|_| reusable.is_none()) {
                Some(segment) => reusable = Some(segment),
                None => fs::remove_file(path).map_err(|error| write_error(&error))?,
            }
        }
        let next = create_segment(&directory, self.member_id, start, growth(self.segment_bytes), reusable)
            .and_then(|segment| Ok((segment.file.metadata()?.len(), segment)));
        let (length, next) = next.map_err(|error| write_error(&error))?;
        self.buffer.clear();
        self.buffer.resize(RECORD_HEADER, 0);
        self.write_record()?;
        self.index.write().segments.push_back(Arc::clone(&next));
        (self.length, self.segment) = (length, next);
        Ok(())
    }
}

/// The error of a write after which the log is unchanged.
fn write_error(error: &io::Error) -> AppendError {
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => AppendError::Full,
        _ => AppendError::Failed(error.to_string()),
    }
}
