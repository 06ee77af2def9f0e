//! Fuzz targets for everything that reads bytes from outside: each takes any bytes, and must neither panic nor hang.
//!
//! `make fuzz` runs them with cargo-fuzz, which looks for inputs that reach new code. `tests/corpus.rs` repeats the inputs in
//! `corpus/` with small changes, in seconds and without instrumentation.
//!
//! The targets for ports send their input to a server in the same process, through all layers. The others call the code that
//! reads a file or a message.

mod folders;
mod ports;

use std::ffi::OsStr;
use std::fs;
use std::process::{Command, ExitCode};
use std::sync::LazyLock;

use dqlite::wire::{HEADER_LENGTH, Header, Request, Response};
use journal::{Journal as _, RestoreOptions, SqliteJournal, SqliteOptions};
use model::{Effect, Event, LeaseId, Position, Revision, Version};

use folders::{Files, read_files, scratch, write_damaged};
pub use ports::{gateway, grpc, http2, peer};

/// Takes any input.
pub type Target = fn(&[u8]);

/// The targets by name. Each has a program in `fuzz_targets/` and a folder in `corpus/`.
pub const TARGETS: &[(&str, Target)] = &[
    ("data_directory", data_directory),
    ("dqlite_message", dqlite_message),
    ("gateway", gateway),
    ("grpc", grpc),
    ("http2", http2),
    ("import", import),
    ("peer", peer),
    ("snapshot", snapshot),
];

/// A message of Dqlite's wire protocol, as a request and as a response.
pub fn dqlite_message(input: &[u8]) {
    let Some((header, body)) = input.split_first_chunk::<HEADER_LENGTH>() else { return };
    let header = Header::decode(*header);
    let _invalid = Request::decode(header, body.to_vec().into());
    let _invalid = Response::decode(header, body.to_vec().into());
}

/// A file that an operator gives to `taffrail restore` and `taffrail verify`: a snapshot of etcd, or a database file.
pub fn snapshot(input: &[u8]) {
    let folder = scratch();
    let file = folder.path().join("snapshot.db");
    fs::write(&file, input).expect("the disk has space");
    let is_sound = journal::verify(&file).is_ok_and(|found| found.problems.is_empty());
    let restored = journal::restore(&file, &folder.path().join("restored"), RestoreOptions::default());
    assert!(is_sound || restored.is_err(), "a damaged snapshot was restored");
}

/// Damage in the files of a data directory. The input is that of `write_damaged`.
pub fn data_directory(input: &[u8]) {
    static FILES: LazyLock<Files> = LazyLock::new(sound_files);
    let folder = scratch();
    write_damaged(&FILES, input, folder.path());
    let _damage = journal::verify(folder.path());
    if let Ok((_journal, reader)) = SqliteJournal::open(folder.path(), SqliteOptions::default()) {
        let _damage = reader.replay(&mut |_| {});
    }
}

/// Damage in the files of another server, which an operator gives to `taffrail import`. The first byte selects the server, and
/// with its highest bit `--salvage`. The rest is the input of `write_damaged`.
pub fn import(input: &[u8]) {
    static SERVERS: LazyLock<[Files; 3]> =
        LazyLock::new(|| ["etcd-3.7.3-killed", "kine-0.17.6-killed", "dqlite-1.18.7-killed"].map(fixture));
    let Some((first, changes)) = input.split_first() else { return };
    let folder = scratch();
    let (source, data_dir) = (folder.path().join("source"), folder.path().join("data"));
    write_damaged(&SERVERS[usize::from(first & 0x7f) % SERVERS.len()], changes, &source);
    let mut arguments = ["taffrail", "import", "--data-dir"].map(OsStr::new).to_vec();
    arguments.extend([data_dir.as_os_str(), source.as_os_str()]);
    arguments.extend((first & 0x80 != 0).then_some(OsStr::new("--salvage")));
    let is_imported =
        taffrail::run(arguments.into_iter().map(Into::into), std::iter::empty()) == ExitCode::SUCCESS;
    assert!(is_imported || !changes.is_empty(), "sound files were rejected");
    assert_eq!(data_dir.exists(), is_imported, "an import creates the whole data directory or none of it");
}

/// The files of a datastore that the tests of imports use, too.
fn fixture(name: &str) -> Files {
    let folder = scratch();
    let packed = format!("{}/../tests/server/imports/{name}.tar.xz", env!("CARGO_MANIFEST_DIR"));
    let unpacked =
        Command::new("tar").args(["--no-same-owner", "-xJf", &packed, "-C"]).arg(folder.path()).status();
    assert!(unpacked.expect("tar can be started").success(), "{packed}");
    read_files(&folder.path().join(name))
}

/// The files of a small log: some in the database, some in the write-ahead log.
fn sound_files() -> Files {
    let folder = scratch();
    let (mut journal, _reader) =
        SqliteJournal::open(folder.path(), SqliteOptions::default()).expect("the folder is empty");
    for at in 1..40 {
        let version = Version {
            position: Position(at),
            mod_revision: Revision(at + 1),
            create_revision: Revision(at + 1),
            version: 1,
            lease: LeaseId(at % 3),
        };
        let (key, value) = (format!("key{at}").into(), vec![at as u8; 50 * at as usize].into());
        journal.append(&[Effect::Key(Event { key, value, version })]).expect("the disk has space");
    }
    drop(journal);
    read_files(folder.path())
}
