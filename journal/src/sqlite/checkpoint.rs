//! The checkpoint: stores in the database what the write-ahead log has, so that the files of the log can be used again.
//!
//! A thread with the only connection that writes the database does this in the background, when a file of the log is full.
//! It leaves the newest full file alone: most rows are superseded and purged within minutes, and by then their only copy
//! is in the log. Purged rows that the database has are deleted soon, because they count towards the space quota.
//!
//! The database has a rollback journal and no write-ahead log of its own. SQLite then writes a new page once and not twice,
//! and nearly all pages are new, because rows are stored in the order of their primary key. Its readers wait during a
//! commit, so each transaction is small.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, unbounded};
use model::{AlarmMember, Auth, Lease, LeaseId};
use parking_lot::RwLock;
use rusqlite::{Connection, Params, params};

use super::database_file::vacuum;
use super::errors::is_failed_sync;
use super::wal_index::{Transfer, TransferredState, WalIndex, read_rows};
use crate::ReadError;
use crate::tables::{
    CLEAR_ALARM, PAGE_SIZE, RAISE_ALARM, STORE_AUTH, alarm_columns, auth_columns, change_state, check_state,
    insert_event, lease_columns,
};

/// Bytes of rows in one transaction.
const TRANSACTION_BYTES: u64 = 1 << 20;
/// How long purged rows may stay in the database. A compaction purges many, a few at a time.
const PURGE_DELAY: Duration = Duration::from_secs(1);
/// Delay after a failed checkpoint, for example on a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Free pages returned to the file system in one transaction.
const VACUUM_PAGES: u32 = 512;

enum Request {
    /// Stores everything before this offset, and deletes purged rows.
    Checkpoint {
        before: u64,
        delay: Duration,
    },
    /// Copies the index and the state that the database has besides rows.
    Snapshot(Sender<Result<SnapshotState, ReadError>>),
    Stop,
}

/// The log at one moment: the index, all leases, all alarms, and users and roles.
pub(super) type SnapshotState = (WalIndex, Vec<Lease>, Vec<AlarmMember>, Arc<Auth>);

/// Sends requests to the thread. Clones send them to the same one.
#[derive(Clone, Debug)]
pub(super) struct CheckpointRequests(Sender<Request>);

impl CheckpointRequests {
    /// Requests that everything before this offset is stored.
    pub(super) fn checkpoint(&self, before: u64) {
        self.send(Request::Checkpoint { before, delay: Duration::ZERO });
    }

    /// Requests that purged rows are deleted.
    pub(super) fn purge(&self) {
        self.send(Request::Checkpoint { before: 0, delay: PURGE_DELAY });
    }

    /// Copies the index. The database deletes no row that the copy has until it is dropped.
    pub(super) fn snapshot(&self) -> Result<SnapshotState, ReadError> {
        let (done, finished) = bounded(1);
        self.send(Request::Snapshot(done));
        finished.recv().unwrap_or_else(|_| Err(ReadError::Failed("the log is closed".to_owned())))
    }

    fn send(&self, request: Request) {
        // Readers may outlive the thread, which ends with the writer of the log.
        let _ended = self.0.send(request);
    }
}

/// The thread that runs checkpoints. Dropping it waits for the current transaction.
#[derive(Debug)]
pub(super) struct CheckpointThread {
    pub(super) requests: CheckpointRequests,
    /// Set if a sync of the database failed. What is on disk is then unknown until the database is opened again.
    pub(super) failed_sync: Arc<OnceLock<String>>,
    is_stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl CheckpointThread {
    /// Starts the thread. `spare` is the free space that the database keeps, bytes.
    pub(super) fn start(
        database: Connection,
        index: Arc<RwLock<WalIndex>>,
        spare: u64,
    ) -> rusqlite::Result<Self> {
        let (requests, received) = unbounded();
        let checkpointer = Checkpointer::new(database, index, spare);
        let failed_sync = Arc::clone(&checkpointer.failed_sync);
        let is_stopping = Arc::clone(&checkpointer.is_stopping);
        let thread = std::thread::Builder::new()
            .name("checkpoint".to_owned())
            .spawn(move || checkpointer.run(&received))
            .map_err(|error| rusqlite::Error::ToSqlConversionFailure(Box::new(error)))?;
        Ok(Self { requests: CheckpointRequests(requests), failed_sync, is_stopping, thread: Some(thread) })
    }
}

impl Drop for CheckpointThread {
    fn drop(&mut self) {
        self.is_stopping.store(true, Relaxed);
        self.requests.send(Request::Stop);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the checkpoint thread panicked");
        }
    }
}

struct Checkpointer {
    database: Connection,
    index: Arc<RwLock<WalIndex>>,
    spare_pages: u32,
    failed_sync: Arc<OnceLock<String>>,
    /// Whether the last checkpoint failed.
    is_failing: bool,
    /// Ends a checkpoint after its current transaction.
    is_stopping: Arc<AtomicBool>,
}

impl Checkpointer {
    fn new(database: Connection, index: Arc<RwLock<WalIndex>>, spare: u64) -> Self {
        let spare_pages = u32::try_from(spare / u64::from(PAGE_SIZE)).unwrap_or(u32::MAX);
        Self {
            database,
            index,
            spare_pages,
            failed_sync: Arc::default(),
            is_failing: false,
            is_stopping: Arc::default(),
        }
    }

    fn run(mut self, requests: &Receiver<Request>) {
        let (mut before, mut due) = (0, None);
        loop {
            let request = match due {
                None => requests.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(due) => requests.recv_deadline(due),
            };
            match request {
                Ok(Request::Checkpoint { before: requested, delay }) => {
                    before = requested.max(before);
                    let requested = Instant::now() + delay;
                    due = Some(due.map_or(requested, |due: Instant| due.min(requested)));
                }
                Err(RecvTimeoutError::Timeout) => {
                    let result = self.checkpoint(before, TRANSACTION_BYTES).and_then(|()| self.vacuum());
                    due = result.is_err().then(|| Instant::now() + RETRY_DELAY);
                    self.report(result);
                }
                // Between two transactions, so that the database does not change meanwhile.
                Ok(Request::Snapshot(done)) => {
                    let _caller_gone = done.send(self.snapshot());
                }
                Ok(Request::Stop) | Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Stores everything before this offset in the database, in transactions of about this size. While there is a snapshot,
    /// it may store only rows.
    fn checkpoint(&self, before: u64, transaction_bytes: u64) -> Result<(), ReadError> {
        while !self.is_stopping.load(Relaxed) {
            let transfer = self.index.read().next_transfer(before, transaction_bytes);
            if transfer.state.is_none() && transfer.rows.is_empty() && transfer.purged.is_empty() {
                return Ok(());
            }
            self.store(&transfer)?;
            self.index.write().transferred(&transfer);
            if transfer.state.is_some() {
                return Ok(());
            }
        }
        Ok(())
    }

    fn store(&self, transfer: &Transfer) -> Result<(), ReadError> {
        let events = read_rows(&transfer.rows)?;
        self.write(|database| {
            let transaction = database.unchecked_transaction()?;
            let mut delete = transaction.prepare_cached("DELETE FROM log WHERE position = ?")?;
            transfer.purged.iter().try_for_each(|position| delete.execute([position.0]).map(drop))?;
            drop(delete);
            events.iter().try_for_each(|event| insert_event(&transaction, event))?;
            if let Some(state) = &transfer.state {
                change_state(database, || store_state(database, state))?;
            }
            transaction.commit()
        })
    }

    /// Runs a write of the database. Remembers if a sync failed.
    fn write(&self, write: impl FnOnce(&Connection) -> rusqlite::Result<()>) -> Result<(), ReadError> {
        write(&self.database).map_err(|error| {
            if is_failed_sync(&error) {
                let _already_set = self.failed_sync.set(error.to_string());
            }
            error.into()
        })
    }

    /// Returns free pages to the file system, except some for new rows.
    fn vacuum(&self) -> Result<(), ReadError> {
        let free_pages = || self.database.query_row("PRAGMA freelist_count", (), |row| row.get::<_, u32>(0));
        while let surplus @ 1.. = free_pages()?.saturating_sub(self.spare_pages)
            && !self.is_stopping.load(Relaxed)
        {
            self.write(|database| vacuum(database, surplus.min(VACUUM_PAGES)))?;
        }
        // The connection may be idle for hours.
        Ok(self.database.execute_batch("PRAGMA shrink_memory")?)
    }

    fn snapshot(&self) -> Result<SnapshotState, ReadError> {
        check_state(&self.database)?;
        let index = self.index.read().clone();
        let (leases, alarms) = (index.leases(&self.database)?, index.alarms(&self.database)?);
        let auth = index.auth(&self.database)?;
        Ok((index, leases, alarms.into_iter().collect(), auth))
    }

    /// Logs the first error of several.
    fn report(&mut self, result: Result<(), ReadError>) {
        if let Err(error) = &result
            && !self.is_failing
        {
            tracing::warn!(%error, "cannot store the write-ahead log in the database; trying again every few seconds");
        }
        self.is_failing = result.is_err();
    }
}

pub(super) fn store_state(database: &Connection, state: &TransferredState) -> rusqlite::Result<()> {
    for (LeaseId(id), lease) in &state.leases {
        match lease {
            Some(lease) => {
                let upsert = "INSERT INTO lease VALUES (?, ?, ?)
                    ON CONFLICT (id) DO UPDATE SET ttl = excluded.ttl, deadline_ms = excluded.deadline_ms";
                execute(database, upsert, lease_columns(lease))?;
            }
            None => execute(database, "DELETE FROM lease WHERE id = ?", [id])?,
        }
    }
    for (alarm, is_raised) in &state.alarms {
        execute(database, if *is_raised { RAISE_ALARM } else { CLEAR_ALARM }, alarm_columns(*alarm))?;
    }
    if let Some(auth) = &state.auth {
        let (checksum, encoded) = auth_columns(auth);
        execute(database, STORE_AUTH, params![checksum, &encoded[..]])?;
    }
    let update = "UPDATE meta SET compact_revision = ?, newest_revision = ?, wal_offset = ?";
    let checkpoint = state.checkpoint.cast_signed();
    execute(database, update, [state.compact_revision.0, state.newest_revision.0, checkpoint])
}

/// Stores the write-ahead log in a copy of its database.
pub(super) fn complete(copy: Connection, index: WalIndex) -> Result<(), ReadError> {
    let index = Arc::new(RwLock::new(index));
    let checkpointer = Checkpointer::new(copy, index, 0);
    checkpointer.checkpoint(u64::MAX, TRANSACTION_BYTES)?;
    Ok(mark_complete(&checkpointer.database)?)
}

/// Records that a copy of the database needs no write-ahead log.
fn mark_complete(copy: &Connection) -> rusqlite::Result<()> {
    change_state(copy, || execute(copy, "UPDATE meta SET wal_offset = 0", ()))
}

fn execute(database: &Connection, sql: &str, values: impl Params) -> rusqlite::Result<()> {
    database.prepare_cached(sql)?.execute(values).map(drop)
}
