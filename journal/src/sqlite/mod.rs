//! The log on SQLite: a write-ahead log for what is new, and a database for everything older.
//!
//! The division is that of etcd, whose write-ahead log comes before bbolt. The path of a batch:
//!
//! 1. `journal` checks it, and writes it to the end of the write-ahead log, in the format of `segment`. It is durable now.
//! 2. `wal_index` records where its rows are. `reader` finds them there.
//! 3. `checkpoint` stores what is left of it in the database, when two files of the log are full.
//!
//! `recovery` reads the write-ahead log when a server starts. `database_file` creates, locks, checks and opens the data
//! directory. `offline` reads a whole log without its server. `verify` and `restore` are commands of operators.
//!
//! | file in the data directory | content |
//! |---|---|
//! | `taffrail.db` | the database: the log without its newest part |
//! | `taffrail.db-journal` | SQLite's rollback journal, which undoes a transaction that a crash interrupted |
//! | `wal/*.wal` | the write-ahead log: the newest part |
//! | `LOCK` | locked by the process that uses the directory |

mod checkpoint;
mod database_file;
mod errors;
mod journal;
mod offline;
mod reader;
mod recovery;
mod restore;
mod segment;
mod verify;
mod wal_index;

pub(crate) use self::errors::open_error;
pub use self::journal::{SqliteJournal, SqliteOptions};
pub use self::offline::read_events;
pub use self::restore::{
    RestoreOptions, fill_directory, import_from, require_empty, restore, scratch_directory,
};
#[cfg(feature = "dqlite")]
pub(crate) use self::verify::verify_replica;
pub use self::verify::{Problem, Verification, verify};
