//! Folders for the targets that read files, and damage in those files.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// The files of a folder that have content, sorted by path.
pub(crate) type Files = Vec<SoundFile>;

/// A file without damage.
pub(crate) struct SoundFile {
    /// The path within the folder.
    path: PathBuf,
    /// The bytes before the zeros at its end. Most of a preallocated file is not worth damaging.
    content: Vec<u8>,
    /// Bytes with those zeros.
    length: u64,
}

/// A folder in memory if there is one, since the targets write many files.
pub(crate) fn scratch() -> TempDir {
    let memory = Path::new("/dev/shm");
    let parent = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
    TempDir::with_prefix_in("taffrail-fuzz-", parent).expect("a folder for temporary files is writable")
}

/// Reads all files below a folder.
pub(crate) fn read_files(folder: &Path) -> Files {
    let (mut files, mut folders) = (Files::new(), vec![PathBuf::new()]);
    while let Some(within) = folders.pop() {
        for entry in fs::read_dir(folder.join(&within)).expect("it is readable") {
            let path = within.join(entry.expect("it is readable").file_name());
            if folder.join(&path).is_dir() {
                folders.push(path);
                continue;
            }
            let bytes = fs::read(folder.join(&path)).expect("it is readable");
            let zeros = bytes.rchunks(4096).take_while(|block| *block == [0; 4096]).count() * 4096;
            if zeros < bytes.len() {
                let content = bytes[..bytes.len() - zeros].to_vec();
                files.push(SoundFile { path, content, length: bytes.len() as u64 });
            }
        }
    }
    files.sort_by(|one, other| one.path.cmp(&other.path));
    files
}

/// Writes the files to a folder. Each change has seven bytes: a file, an offset, and what to write there.
pub(crate) fn write_damaged(files: &Files, changes: &[u8], folder: &Path) {
    for (number, SoundFile { path, content, length }) in files.iter().enumerate() {
        let path = folder.join(path);
        let write = || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            let file = File::create(&path)?;
            file.write_all_at(content, 0)?;
            for [which, a, b, c, d, bytes @ ..] in changes.as_chunks::<7>().0 {
                if usize::from(*which) % files.len() == number {
                    let offset = u64::from(u32::from_le_bytes([*a, *b, *c, *d])) % content.len() as u64;
                    file.write_all_at(bytes, offset)?;
                }
            }
            file.set_len(*length)
        };
        write().expect("the disk has space");
    }
}
