//! Damaged datastores are rejected or salvaged. Those whose last write was interrupted are imported.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use tempfile::TempDir;

use super::{import, unpack};

/// The write-ahead log of `kine-0.17.6-killed`, and where its valid frames end.
const KINE_WAL: &str = "server/db/state.db-wal";
const KINE_WAL_END: usize = 32 + 727 * 4120;

/// The write-ahead log of `etcd-3.7.3-killed`, and where its records end. Its database has revision 473 of 557.
const ETCD_WAL: &str = "member/wal/0000000000000000-0000000000000000.wal";
const ETCD_WAL_END: usize = 590_856;

/// Overwrites a part of a file with zeros.
fn erase(path: &Path, part: Range<usize>) {
    let file = File::options().write(true).open(path).expect("the file exists");
    file.write_all_at(&vec![0; part.len()], part.start as u64).expect("written");
}

#[test]
fn names_damage_in_the_write_ahead_log_of_etcd() {
    let check = |change: &dyn Fn(&Path), place: &str, revision| {
        let home = TempDir::new().expect("a directory");
        let source = unpack("etcd-3.7.3-killed", home.path());
        change(&source.join(ETCD_WAL));
        require_damage(&source, place, revision);
    };
    let record = format!("{ETCD_WAL} is corrupt: the record at byte ");
    // The database has these entries, so a salvage loses nothing.
    check(&|wal| damage(wal, 350_000), &format!("{record}3"), 557);
    for block in [0, 10, 85] {
        check(&|wal| erase(wal, block * 4096..(block + 1) * 4096), &record, 557);
    }
    check(&|wal| erase(wal, 140 * 4096..141 * 4096), &record, 516);
    check(&|wal| erase(wal, 4096..ETCD_WAL_END), "but the database has entry", 473);
    check(&|wal| std::fs::remove_file(wal).expect("removed"), "no files of the write-ahead log", 473);
    let add_third = |wal: &Path| {
        std::fs::write(wal.with_file_name("0000000000000002-0000000000001000.wal"), "").expect("written");
    };
    check(&add_third, "to 4095 before it are missing", 557);
}

#[test]
fn imports_etcd_after_an_interrupted_write() {
    // The last write has a state and an entry. Without its first sector, the end of the entry remains.
    for lost in [590_424..590_848, 590_848..ETCD_WAL_END] {
        let home = TempDir::new().expect("a directory");
        let source = unpack("etcd-3.7.3-killed", home.path());
        erase(&source.join(ETCD_WAL), lost);
        let (succeeded, output) = import(&source, &home.path().join("data"), &[]);
        assert!(succeeded && output.contains("newest revision: 556\n"), "{output}");
    }
}

#[test]
fn skips_damaged_pages_of_etcd_on_request() {
    let home = TempDir::new().expect("a directory");
    let source = unpack("etcd-3.7.3-clean", home.path());
    let import = |to: &str, flags: &[&str]| import(&source, &home.path().join(to), flags);
    let database = source.join("member/snap/db");
    let content = std::fs::read(&database).expect("readable");
    // A leaf of the keys, by its flags and a key. Old copies of pages are free, so the last one is taken.
    let is_leaf =
        |page: &[u8]| page[8..10] == [2, 0] && page.windows(18).any(|text| text == b"/registry/configma");
    let page = content.chunks(4096).rposition(is_leaf).expect("a page with keys");
    damage(&database, page * 4096 + 8);
    let (succeeded, output) = import("damaged", &[]);
    let place = format!("page {page} at byte {}: ", page * 4096);
    assert!(!succeeded && output.contains(&place) && output.contains("--salvage"), "{output}");
    let (succeeded, output) = import("salvaged", &["--salvage"]);
    assert!(succeeded && output.contains("newest revision: 1000000474"), "{output}");
    assert!(output.contains(&place) && output.contains("the keys there are lost"), "{output}");
}

#[cfg(feature = "dqlite")]
#[test]
fn reports_damage_and_takes_what_is_left() {
    let home = TempDir::new().expect("a directory");
    let source = unpack("dqlite-1.18.7-killed", home.path());
    let import = |to: &str, flags: &[&str]| import(&source, &home.path().join(to), flags);
    // An older snapshot and the entries after it have the same content.
    damage(&source.join("snapshot-1-400-1783938"), 1000);
    let (succeeded, output) = import("complete", &[]);
    assert!(succeeded && output.contains("newest revision: 479"), "{output}");

    damage(&source.join("open-3"), 100_000);
    let (succeeded, output) = import("damaged", &[]);
    let place = "open-3 is corrupt: at byte 94760: a batch of entries is unreadable, but there is a later one at byte ";
    assert!(!succeeded && output.contains(place) && output.contains("--salvage"), "{output}");
    let (succeeded, output) = import("salvaged", &["--salvage"]);
    assert!(succeeded && output.contains("newest revision: 1000000"), "{output}");
    assert!(output.contains(place) && output.contains("salvaged up to revision 4"), "{output}");
}

#[cfg(feature = "dqlite")]
#[test]
fn salvages_k8s_dqlite_without_its_identity() {
    let home = TempDir::new().expect("a directory");
    let source = unpack("dqlite-1.18.7-killed", home.path());
    std::fs::remove_file(source.join("info.yaml")).expect("removed");
    require_damage(&source, "info.yaml", 479);
}

/// Requires that an import names the damage, and that `--salvage` names it, too, and reaches this revision.
fn require_damage(source: &Path, place: &str, revision: i64) {
    let home = TempDir::new().expect("a directory");
    let data_dir = home.path().join("data");
    let (succeeded, output) = import(source, &data_dir, &[]);
    assert!(!succeeded && output.contains(place) && output.contains("--salvage"), "{place}: {output}");
    assert!(!data_dir.exists());
    let (succeeded, output) = import(source, &data_dir, &["--salvage"]);
    let salvaged = format!("salvaged up to revision {revision},");
    assert!(succeeded && output.contains(place) && output.contains(&salvaged), "{place}: {output}");
}

#[test]
fn salvages_a_damaged_database() {
    let home = TempDir::new().expect("a directory");
    let source = unpack("kine-0.17.6-clean", home.path());
    let import = |to: &str, flags: &[&str]| import(&source, &home.path().join(to), flags);
    // The header of a page in the middle.
    damage(&source.join("server/db/state.db"), 50 * 4096);
    let (succeeded, output) = import("damaged", &[]);
    assert!(!succeeded && output.contains("page 51") && output.contains("--salvage"), "{output}");
    assert!(output.contains("at byte 204800 "), "{output}");
    let (succeeded, output) = import("salvaged", &["--salvage"]);
    assert!(output.contains("page 51") && output.contains("the revisions from "), "{output}");
    assert!(succeeded && output.contains("newest revision: 1000000474"), "{output}");
}

#[test]
fn names_damage_in_the_write_ahead_log_of_kine() {
    // A page, the header, the checksum of a frame, and the commit before the last one.
    let before_last = KINE_WAL_END - 11 * 4120;
    for (at, frame, revision) in
        [(100_000, 98_912, 476), (17, 0, 473), (50, 32, 473), (before_last + 99, before_last, 555)]
    {
        let home = TempDir::new().expect("a directory");
        let source = unpack("kine-0.17.6-killed", home.path());
        damage(&source.join(KINE_WAL), at);
        let part = if frame == 0 { "header" } else { "frame" };
        require_damage(&source, &format!("{KINE_WAL} is corrupt: the {part} at byte {frame} "), revision);
    }
}

#[test]
fn imports_kine_after_an_interrupted_write() {
    let home = TempDir::new().expect("a directory");
    let source = unpack("kine-0.17.6-killed", home.path());
    let wal = std::fs::read(source.join(KINE_WAL)).expect("readable");
    let mut with_hole = wal.clone();
    with_hole[KINE_WAL_END - 20_000..][..4096].fill(0);
    let cut = wal[..KINE_WAL_END - 100].to_vec();
    for (wal, revision, is_torn) in
        [(with_hole, 556, true), (cut, 556, false), (vec![0; 9000], 473, false), (Vec::new(), 473, false)]
    {
        std::fs::write(source.join(KINE_WAL), wal).expect("written");
        let (succeeded, output) = import(&source, &home.path().join("data"), &["--dry-run"]);
        assert!(succeeded && output.contains(&format!("newest revision: {revision}\n")), "{output}");
        assert_eq!(output.contains("is incomplete at byte"), is_torn, "{output}");
    }
}

/// Changes a byte.
fn damage(path: &Path, at: usize) {
    let mut content = std::fs::read(path).expect("the file exists");
    content[at] ^= 1;
    std::fs::write(path, content).expect("written");
}
