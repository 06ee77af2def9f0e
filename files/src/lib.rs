//! Files that survive a power loss, and values that are read again when their files change.
//!
//! The log, the Dqlite node and the TLS configurations use the same functions, so the order of syncs and renames is
//! decided in one place. Imports of kine and of Dqlite share the reader of SQLite's write-ahead log.

mod reload;
mod sqlite_wal;

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

pub use reload::{Reloader, outdated};
pub use sqlite_wal::{Frame, SqliteWal};

/// Whether this process syncs files.
static SYNC: AtomicBool = AtomicBool::new(true);

/// Lets this process sync no files any more. Then a power loss can destroy everything that it writes.
pub fn disable_sync() {
    SYNC.store(false, Ordering::Relaxed);
}

/// Whether this process syncs files: always, except after [`disable_sync`].
#[must_use]
pub fn is_sync_enabled() -> bool {
    SYNC.load(Ordering::Relaxed)
}

/// Makes the content and the metadata of a file durable.
///
/// # Errors
/// I/O errors of the operating system.
pub fn sync_all(file: &File) -> io::Result<()> {
    if is_sync_enabled() { file.sync_all() } else { Ok(()) }
}

/// Makes the content of a file durable.
///
/// # Errors
/// I/O errors of the operating system.
pub fn sync_data(file: &File) -> io::Result<()> {
    if is_sync_enabled() { file.sync_data() } else { Ok(()) }
}

/// Creates a directory and its missing parents durably: a file survives a power loss only if the name of its directory
/// does. Only the owner gets access, because a log contains secrets.
///
/// # Errors
/// I/O errors of the operating system.
pub fn make_directory(path: &Path) -> io::Result<()> {
    let parent = parent(path);
    if path.is_dir() {
        // A killed process may have left the name unsynced. If this process may not open the parent, an administrator
        // or a container runtime created the directory and must have made it durable.
        return match sync_directory(parent) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            synced => synced,
        };
    }
    if !parent.is_dir() {
        make_directory(parent)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    sync_directory(parent)
}

/// Replaces the content of a file atomically and durably. After a crash the file has either the old or the new
/// content, and after this function returns the new one.
///
/// # Errors
/// I/O errors of the operating system.
///
/// The order matters. If the rename came before the first sync, a crash could leave the final name with an empty file.
/// The sync of the directory makes the rename itself durable.
///
/// Only the owner can read the file, because some contain addresses and certificates of the cluster.
pub fn atomic_write(path: &Path, content: &str) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let new = path.with_file_name(format!(".{name}.new"));
    let mut file = File::options().create(true).write(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(content.as_bytes())?;
    sync_all(&file)?;
    fs::rename(&new, path)?;
    sync_directory(parent(path))
}

/// Makes the names in a directory durable.
///
/// # Errors
/// I/O errors of the operating system.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    sync_all(&File::open(path)?)
}

/// The directory that contains a path.
#[must_use]
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn makes_a_directory_with_its_parents() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a/b/c");
        for _ in 0..2 {
            make_directory(&path).unwrap();
            let mode = path.metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o700);
        }
        std::fs::write(folder.path().join("file"), "").unwrap();
        assert!(make_directory(&folder.path().join("file/below")).is_err());
    }

    #[test]
    fn atomic_write_replaces_the_file_and_leaves_no_other() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("promise");
        for content in ["first", "second"] {
            atomic_write(&path, content).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
        }
        assert_eq!(folder.path().read_dir().unwrap().count(), 1);
    }
}
