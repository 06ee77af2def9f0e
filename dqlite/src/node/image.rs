//! A database at one moment, which SQLite reads in memory.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::ops::Deref;
use std::{io, ptr};

use rusqlite::{Connection, MAIN_DB, OpenFlags, ffi};

use crate::client::{Client, Error};

/// Maximum size of a dump, bytes.
const MAX_DUMP: u64 = 16 << 30;
/// Bytes of the header that are 2 for a write-ahead log, which a database in memory cannot have, and otherwise 1.
const WAL_FLAGS: std::ops::Range<usize> = 18..20;
/// Bytes that are copied at a time.
const READ_BYTES: usize = 1 << 20;

/// A read-only connection to a database in memory that never changes. It may exceed the 2 GiB that SQLite can allocate.
pub struct Image {
    // Must be dropped before the bytes that it reads.
    connection: Connection,
    _bytes: Vec<u8>,
}

impl Image {
    /// The replica of a database, on any member. The node of `client` must be in this process.
    ///
    /// The image shares its pages with the node, so only those that change later take more memory. It holds no lock and
    /// may outlive the node. With the system's library, it is a [dump](Client::dump).
    pub async fn of_replica(client: &mut Client, name: &str) -> Result<Self, Error> {
        let image = if cfg!(dqlite_static) {
            let id = client.image(name).await?;
            let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
            Connection::open_with_flags_and_vfs(id.to_string(), flags, c"dqlite-image")
                .map(|connection| Self { connection, _bytes: Vec::new() })
        } else {
            let file = client.dump(name, MAX_DUMP).await?.into_iter().find(|file| file.name == name);
            let file = file.ok_or_else(|| Error::Protocol("a dump without a database".to_owned()))?;
            Self::from_bytes(file.content.into())
        };
        image.map_err(|error| Error::Io(io::Error::other(error)))
    }

    /// Opens the content of a database file without copying it. Only queries notice damage.
    pub fn from_bytes(mut bytes: Vec<u8>) -> rusqlite::Result<Self> {
        if let Some(flags) = bytes.get_mut(WAL_FLAGS) {
            flags.fill(1);
        }
        let mut connection = Connection::open_in_memory()?;
        // SAFETY: only the connection gets the slice, and only reads it. The bytes neither move nor change, and are
        // dropped after the connection, which no caller can move out of the image.
        let content = unsafe { std::slice::from_raw_parts(bytes.as_ptr(), bytes.len()) };
        connection.deserialize_bytes(MAIN_DB, content)?;
        Ok(Self { connection, _bytes: bytes })
    }

    /// Copies the content of the database file.
    pub fn to_bytes(&self) -> rusqlite::Result<Vec<u8>> {
        let check = |code| match code {
            ffi::SQLITE_OK => Ok(()),
            code => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)),
        };
        let (mut file, mut size) = (ptr::null_mut::<ffi::sqlite3_file>(), 0);
        // SAFETY: both constructors open the main file, which stays open as long as the connection. No other thread uses
        // it, because a connection is not `Sync`. Each read gets a buffer of the length that it names.
        unsafe {
            let operation = ffi::SQLITE_FCNTL_FILE_POINTER;
            check(ffi::sqlite3_file_control(self.handle(), ptr::null(), operation, (&raw mut file).cast()))?;
            let methods = &*(*file).pMethods;
            let (file_size, read) = methods.xFileSize.zip(methods.xRead).expect("methods of every file");
            check(file_size(file, &raw mut size))?;
            let mut bytes = vec![0_u8; size as usize];
            for (part, offset) in bytes.chunks_mut(READ_BYTES).zip((0..).step_by(READ_BYTES)) {
                check(read(file, part.as_mut_ptr().cast(), part.len() as c_int, offset))?;
            }
            Ok(bytes)
        }
    }
}

impl Deref for Image {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl std::fmt::Debug for Image {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Image").finish_non_exhaustive()
    }
}
