//! Each test fails without the patch that its comment names, unless the comment says more.

use std::ffi::{CStr, c_void};
use std::fs::File;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{BorrowedFd, RawFd};
use std::path::Path;
use std::ptr;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use dqlite_sys::*;
use rusqlite::{Connection, OpenFlags};
use rustix::fs::{SeekFrom, seek};
use socket2::SockRef;

use crate::hooks;
use crate::member::Member;
use crate::peers::{Followers, Pair, Peer, append_entries};
use crate::sqlite::{addresses_of, registered_vfs_within};
use crate::wire::{Client, Value};

/// Size of libuv's thread pool, unless the environment sets another.
const POOL_THREADS: usize = 4;

/// Without `map-skipped-wal-index-regions`, the process aborts when the third connection opens the database.
#[test]
fn opens_a_database_with_a_long_wal() {
    let folder = tempfile::tempdir().expect("a folder");
    let member = Member::first(folder.path());
    let mut writer = member.open();
    writer.execute("CREATE TABLE blobs (value BLOB)").expect("a table");
    writer.execute("INSERT INTO blobs VALUES (x'00')").expect("a row");
    let mut reader = member.open();
    reader.execute("BEGIN").expect("a transaction");
    assert_eq!(reader.integer("SELECT count(*) FROM blobs"), 1);
    // 120 MiB, or eight regions of the index. The read transaction prevents a checkpoint.
    for _ in 0..120 {
        writer.execute("INSERT INTO blobs VALUES (zeroblob(1048576))").expect("a row");
    }
    let mut opened = member.open();
    assert_eq!(opened.integer("SELECT sum(length(value)) FROM blobs"), 120 * 1024 * 1024 + 1);
    opened.execute("UPDATE blobs SET value = x'01' WHERE length(value) = 1").expect("a change");
    assert_eq!(reader.integer("SELECT count(*) FROM blobs"), 1);
    reader.execute("COMMIT").expect("the end");
    let mut after = member.open();
    assert_eq!(after.integer("SELECT count(*) FROM blobs WHERE value = x'01'"), 1);
    let found = after.query("PRAGMA integrity_check").expect("a check");
    assert_eq!(found.rows, [[Value::Bytes(b"ok".to_vec())]]);
}

/// Without `allow-messages-of-16-gib`, the node closes the connection before it has read the entry.
#[test]
fn reads_a_log_entry_of_501_mebibytes() {
    let folder = tempfile::tempdir().expect("a folder");
    let peer = Peer::listen();
    let mut member = Member::create(1, "1", folder.path());
    assert_eq!(member.bind("@"), DQLITE_OK);
    assert_eq!(member.connect_with(Peer::connect, peer.as_argument()), DQLITE_OK);
    assert_eq!(member.start(), DQLITE_OK, "{}", member.errmsg());
    let sent = append_entries(member.client(), 501);
    let _connection = sent.expect("the node reads the entry");
    assert!(peer.read_response().is_some());
}

/// Without `change-address-of-member`, the leader rejects the new address.
#[test]
fn a_member_with_a_new_address_keeps_its_connections() {
    let folder = tempfile::tempdir().expect("a folder");
    let pair = Pair::start(folder.path());
    let mut client = pair.leader.open();
    client.add(2, "@nowhere").expect("a new address");
    client.execute("CREATE TABLE numbers (number INTEGER)").expect("both voters confirm it");
    client.add(1, "@nowhere").expect_err("the address of another member");
    client.add(2, "@nowhere").expect_err("the same address");
    client.add(2, "").expect_err("no address");
}

/// Without `unregister-vfs-of-failed-node`, SQLite still has the VFS inside the freed node, and other tests may crash.
#[test]
fn a_failed_creation_has_a_message_and_unregisters_the_vfs() {
    let mut node = ptr::null_mut();
    // SAFETY: the strings and the pointer are valid for the call.
    let code = unsafe { dqlite_node_create(1, c"1".as_ptr(), c"/nowhere/at/all".as_ptr(), &raw mut node) };
    assert_ne!(code, DQLITE_OK);
    let found = registered_vfs_within(addresses_of(node));
    // SAFETY: no other code uses the node.
    let message = unsafe {
        let message = CStr::from_ptr(dqlite_node_errmsg(node)).to_owned();
        dqlite_node_destroy(node);
        message
    };
    assert!(message.to_string_lossy().contains("/nowhere/at/all"), "{message:?}");
    assert_eq!(found, Vec::<String>::new());
}

/// Without `send-rows-in-256-kib-batches`, the rows come in 250 messages.
#[test]
fn sends_many_rows_in_one_message() {
    let folder = tempfile::tempdir().expect("a folder");
    let member = Member::first(folder.path());
    let mut client = member.open();
    client.execute("CREATE TABLE rows (value BLOB)").expect("a table");
    let thousand = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
                    INSERT INTO rows SELECT randomblob(1024) FROM n";
    assert_eq!(client.execute(thousand), Ok(1000));
    let found = client.query("SELECT value FROM rows").expect("rows");
    assert_eq!(found.rows.len(), 1000);
    assert!(found.rows.iter().all(|row| matches!(&row[..], [Value::Bytes(value)] if value.len() == 1024)));
    // A row has 8 + 8 + 1,024 bytes, so 1,000 rows take four messages. An empty one may mark the end.
    assert!((4..=5).contains(&found.messages), "{} messages", found.messages);
}

/// Without `set-tcp-nodelay`, neither accepted connections nor those to peers have the option.
#[test]
fn connections_have_tcp_nodelay() {
    let folder = tempfile::tempdir().expect("a folder");
    let peer = Peer::listen();
    let (mut member, address) = bound_to_a_port(folder.path());
    assert_eq!(member.connect_with(Peer::connect, peer.as_argument()), DQLITE_OK);
    assert_eq!(member.start(), DQLITE_OK, "{}", member.errmsg());
    let stream = TcpStream::connect(address).expect("the node listens");
    let local = stream.local_addr().expect("it is connected");
    let mut client = Client::new(stream);
    client.open("test");
    let accepted = sockets_connected_to(local);
    assert_eq!(accepted.len(), 1);
    assert!(has_nodelay(accepted[0]), "accepted connection");

    let client = Client::new(TcpStream::connect(address).expect("the node listens"));
    let _connection = append_entries(client, 1).expect("the node reads the entry");
    let _response = peer.read_response().expect("the node responds");
    let to_peer = peer.sockets.lock().expect("no panic")[0];
    assert!(has_nodelay(to_peer), "connection to a peer");
}

/// Without `disable-sqlite-autocheckpoint`, the value is 1,000.
#[test]
fn sqlite_makes_no_checkpoints() {
    let folder = tempfile::tempdir().expect("a folder");
    let member = Member::first(folder.path());
    let mut client = member.open();
    client.execute("CREATE TABLE blobs (value BLOB)").expect("a table");
    assert_eq!(client.integer("PRAGMA wal_autocheckpoint"), 0);
}

/// Without `limit-dump-to-database-size`, the dump writes 2,500 pointers to an array for a few, and the process aborts.
#[test]
fn dumps_a_database_that_has_shrunk() {
    let folder = tempfile::tempdir().expect("a folder");
    let member = Member::first(folder.path());
    let mut client = member.open();
    client.execute("CREATE TABLE blobs (value BLOB)").expect("a table");
    // Long enough for a checkpoint.
    client.execute("INSERT INTO blobs VALUES (zeroblob(10485760))").expect("a row");
    let (full, _) = client.dump("test");
    assert!(full > 10_485_760, "{full}");
    client.execute("DELETE FROM blobs").expect("no rows");
    client.execute("VACUUM").expect("a smaller database");
    for _ in 0..10 {
        let (empty, message) = client.dump("test");
        assert!(empty < 65_536 && message < 70_000, "{empty} in {message}");
    }
    assert_eq!(client.integer("SELECT count(*) FROM blobs"), 0);
}

/// Without `keep-log-after-canceled-append`, the process aborts when the leader stops.
///
/// The other two members commit entries that the leader cannot write yet: it needs new log segments, and queries occupy
/// the thread pool that creates them.
#[test]
fn a_leader_stops_while_its_disk_is_behind() {
    let folder = tempfile::tempdir().expect("a folder");
    let followers = Followers::listen();
    let mut leader = Member::create(1, "1", folder.path());
    assert_eq!(leader.bind("@"), DQLITE_OK);
    assert_eq!(leader.connect_with(Followers::connect, followers.as_argument()), DQLITE_OK);
    assert_eq!(leader.start(), DQLITE_OK, "{}", leader.errmsg());
    followers.join(&leader);
    let mut busy: Vec<_> = (0..POOL_THREADS).map(|_| leader.open()).collect();
    for client in &mut busy {
        client.begin_query(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000000) \
             SELECT count(*) FROM n",
        );
    }
    let mut client = leader.client();
    // Each change of the members writes all addresses, together more than the prepared segments of 8 MiB can hold.
    for id in 4..10 {
        let address = format!("{id}{}", "a".repeat(2 << 20));
        client.add(id, &address).expect("the followers commit it");
    }
    assert_eq!(leader.stop(), DQLITE_OK);
    drop(leader);

    let mut restarted = Member::create(1, "1", folder.path());
    assert_eq!(restarted.bind("@"), DQLITE_OK);
    assert_eq!(restarted.start(), DQLITE_OK, "{}", restarted.errmsg());
}

/// Without `checkpoint-after-100-frames`, the WAL has more than 400 frames.
#[test]
fn checkpoints_keep_the_wal_short() {
    let folder = tempfile::tempdir().expect("a folder");
    let member = Member::first(folder.path());
    let mut client = member.open();
    client.execute("CREATE TABLE blobs (value BLOB)").expect("a table");
    for _ in 0..211 {
        client.execute("INSERT INTO blobs VALUES (randomblob(4000))").expect("a row");
    }
    let pages = client.integer("PRAGMA page_count");
    let frames = wal_frames_of_databases_with(pages);
    assert!(
        !frames.is_empty() && frames.iter().all(|frames| *frames < 110),
        "{frames:?} frames, {pages} pages"
    );
}

/// Without `snapshot-by-log-size`, the node writes a dozen snapshots of 40 MiB.
#[test]
fn snapshots_wait_for_enough_log_entries() {
    const SMALL: &str = "INSERT INTO blobs VALUES (x'00')";
    let folder = tempfile::tempdir().expect("a folder");
    let member = Member::with_snapshots(folder.path(), 16, 4096, DQLITE_SNAPSHOT_TRAILING_DYNAMIC);
    let mut client = member.open();
    let mut execute = |sql| client.execute(sql).expect("a change");
    execute("CREATE TABLE blobs (value BLOB)");
    execute("INSERT INTO blobs VALUES (zeroblob(41943040))");
    // The first snapshot is of the empty database.
    while newest_snapshot(folder.path()) < Some(16) {
        execute(SMALL);
    }
    let first = newest_snapshot(folder.path());
    execute("INSERT INTO blobs VALUES (zeroblob(16777216))");
    for _ in 0..200 {
        execute(SMALL);
    }
    assert_eq!(newest_snapshot(folder.path()), first, "after 201 transactions, but less than 32 MiB");
    execute("INSERT INTO blobs VALUES (zeroblob(16777216))");
    while newest_snapshot(folder.path()) == first {
        execute(SMALL);
    }
}

/// The index of the last log entry in the newest snapshot.
fn newest_snapshot(folder: &Path) -> Option<u64> {
    let names = std::fs::read_dir(folder).expect("the folder");
    let names = names.filter_map(|name| name.ok()?.file_name().into_string().ok());
    let index = |name: String| name.strip_suffix(".meta")?.split('-').nth(2)?.parse().ok();
    names.filter_map(index).max()
}

/// Without `apply-without-reading-schema`, each connection that applies a transaction has read the schema.
///
/// A node applies its log at the start as a follower does.
#[test]
fn applies_transactions_without_reading_the_schema() {
    const TRANSACTIONS: usize = 50;
    let folder = tempfile::tempdir().expect("a folder");
    let mut member = Member::first(folder.path());
    let _counting = hooks::count_connections();
    let mut client = member.client();
    client.open(hooks::COUNTED);
    client.execute("CREATE TABLE numbers (number INTEGER)").expect("a table");
    for _ in 0..TRANSACTIONS {
        client.execute("INSERT INTO numbers VALUES (1)").expect("a row");
    }
    assert_eq!(member.stop(), DQLITE_OK);
    drop((client, member));

    hooks::take_counts();
    let mut restarted = Member::create(1, "1", folder.path());
    assert_eq!(restarted.bind("@"), DQLITE_OK);
    assert_eq!(restarted.start(), DQLITE_OK, "{}", restarted.errmsg());
    let mut client = restarted.client();
    client.open(hooks::COUNTED);
    let rows = client.integer("SELECT count(*) FROM numbers");
    assert_eq!(usize::try_from(rows), Ok(TRANSACTIONS));
    let (opened, with_schema) = hooks::take_counts();
    // The first connection creates the database, and the client's reads it.
    assert!(opened > TRANSACTIONS && with_schema <= 2, "{with_schema} of {opened}");
}

/// Without `reply-to-append-before-apply`, the follower confirms the second transaction only after it has applied the
/// first one, which this test blocks.
#[test]
fn a_follower_confirms_entries_before_it_applies_others() {
    let folder = tempfile::tempdir().expect("a folder");
    let pair = Pair::start(folder.path());
    let _counting = hooks::count_connections();
    let mut client = pair.leader.client();
    client.open(hooks::COUNTED);
    hooks::take_counts();
    client.execute("CREATE TABLE numbers (number INTEGER)").expect("a table");
    let mut insert = || client.execute("INSERT INTO numbers VALUES (1)").expect("a row");
    // A heartbeat between the two transactions makes the follower apply the first one too early. Then try again.
    let confirmed = (0..50).any(|attempt| {
        // A follower opens a connection for each transaction that it applies: wait until it has applied all so far.
        while hooks::opened() < 1 + 2 * attempt {
            thread::sleep(Duration::from_millis(1));
        }
        hooks::block();
        let (done, committed) = mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(|| {
                insert();
                insert();
                done.send(())
            });
            let confirmed = committed.recv_timeout(Duration::from_millis(200)).is_ok();
            hooks::unblock();
            confirmed
        })
    });
    assert!(confirmed);
}

/// Without `compute-crc32-by-16-bytes`, this does not link, because there are no such tables.
#[test]
fn checksums_match_the_definition_of_crc32() {
    unsafe extern "C" {
        static byteCrcTables: [[u32; 256]; 16];
        fn byteCrc32(buf: *const c_void, size: usize, init: u32) -> u32;
    }
    fn add_byte(crc: u32, byte: u8) -> u32 {
        let add_bit = |crc: u32, _| (crc << 1) ^ (0x04c1_1db7 & 0_u32.wrapping_sub(crc >> 31));
        (0..8).fold(crc ^ u32::from(byte) << 24, add_bit)
    }
    // SAFETY: a constructor fills the tables before main(), and nothing changes them later.
    let tables = unsafe { byteCrcTables };
    for (byte, found) in (0..=u8::MAX).zip(tables[15]) {
        assert_eq!((0..15).fold(add_byte(0, byte), |crc, _| add_byte(crc, 0)), found);
    }
    let bytes: Vec<u8> = (0..5000_u32).map(|number| ((number * number) >> 5) as u8).collect();
    for (begin, end) in [(0, 0), (1, 2), (3, 19), (5, 20), (2, 35), (7, 4999), (0, 4096)] {
        let part = &bytes[begin..end];
        // SAFETY: the pointer and the length are of one slice.
        let found = unsafe { byteCrc32(part.as_ptr().cast(), part.len(), 0x1234_5678) };
        let expected = part.iter().fold(0x1234_5678, |crc, byte| add_byte(crc, *byte));
        assert_eq!(found, expected, "{begin} to {end}");
    }
}

/// Without `fill-segments-with-zeros`, the blocks of the segments are allocated but not written.
///
/// A file system that does not tell the two apart passes without the patch.
#[test]
fn log_segments_are_written_in_advance() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    let member = Member::first(folder.path());
    let mut client = member.open();
    client.execute("CREATE TABLE numbers (number INTEGER)").expect("a table");
    let deadline = Instant::now() + Duration::from_secs(60);
    while !open_segments(folder.path()).any(|segment| is_written(&segment)) {
        assert!(Instant::now() < deadline, "no segment is written to its end");
        thread::sleep(Duration::from_millis(20));
    }
}

fn open_segments(folder: &Path) -> impl Iterator<Item = File> {
    let files = std::fs::read_dir(folder).expect("the folder");
    let open = files.filter_map(Result::ok).filter(|file| {
        let name = file.file_name();
        name.to_str().is_some_and(|name| name.starts_with("open-"))
    });
    open.filter_map(|file| File::open(file.path()).ok())
}

/// Whether the file has data from its begin to its end. Allocated blocks count as holes.
fn is_written(segment: &File) -> bool {
    let length = segment.metadata().expect("its length").len();
    let data = seek(segment, SeekFrom::Data(0));
    let hole = seek(segment, SeekFrom::Hole(0));
    length > 0 && data == Ok(0) && hole == Ok(length)
}

/// Without `execute-short-statements-on-loop`, several threads of the pool execute them.
#[test]
fn the_loop_thread_executes_short_statements() {
    let folder = tempfile::tempdir().expect("a folder");
    let member = Member::first(folder.path());
    hooks::define_functions();
    let mut client = member.client();
    client.open(hooks::FUNCTIONS);
    client.execute("CREATE TABLE short (thread INTEGER)").expect("a table");
    client.execute("CREATE TABLE long (thread INTEGER)").expect("a table");
    let short = client.prepare("INSERT INTO short VALUES (thread())");
    let long = client.prepare(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10000) \
         INSERT INTO long SELECT thread() FROM n WHERE i = 10000",
    );
    for _ in 0..20 {
        client.execute_prepared(short).expect("a row");
        // The threads of the pool take turns: after an odd number of statements, another one would get the short one.
        client.execute_prepared(long).expect("a row");
        client.execute_prepared(long).expect("a row");
    }
    // The pool executes each statement for the first time.
    assert_eq!(client.integer("SELECT count(DISTINCT thread) FROM short WHERE rowid > 1"), 1);
    let on_loop = "SELECT count(*) FROM long WHERE thread = (SELECT max(thread) FROM short WHERE rowid > 1)";
    assert_eq!(client.integer(on_loop), 0, "long statements on the loop thread");
}

/// Without `reply-before-checkpoint`, the WAL is already empty for the second statement.
#[test]
fn a_leader_replies_before_the_checkpoint() {
    let folder = tempfile::tempdir().expect("a folder");
    let member = Member::first(folder.path());
    hooks::define_functions();
    let mut client = member.client();
    client.open(hooks::FUNCTIONS);
    client.execute("CREATE TABLE blobs (value)").expect("a table");
    // 110 pages. A checkpoint is due after 100 frames.
    let both = "INSERT INTO blobs VALUES (randomblob(450560)); INSERT INTO blobs VALUES (wal_bytes())";
    client.execute(both).expect("two rows");
    let bytes = client.integer("SELECT value FROM blobs WHERE rowid = 2");
    assert!(bytes > 450_560, "{bytes}");
    assert_eq!(client.integer("SELECT wal_bytes()"), 0, "after the reply");
}

/// Without `share-pages-with-images`, the node rejects the request.
#[test]
fn an_image_keeps_its_content() {
    let folder = tempfile::tempdir().expect("a folder");
    let member = Member::first(folder.path());
    let mut client = member.open();
    client.execute("CREATE TABLE rows (number, value)").expect("a table");
    // The large changes cause a checkpoint, the small one stays in the WAL.
    let images = [
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000) \
         INSERT INTO rows SELECT i, randomblob(3000) FROM n",
        "UPDATE rows SET number = 0 WHERE rowid = 7",
        "UPDATE rows SET number = number + 1",
        "DELETE FROM rows WHERE rowid > 300",
        "VACUUM",
    ]
    .map(|sql| {
        client.execute(sql).expect(sql);
        (open_image(client.image("test")).expect("it opens"), client.integer("SELECT sum(number) FROM rows"))
    });
    assert!(client.integer("PRAGMA page_count") < 400);
    let (replaced, unopened) = (client.image("test"), client.image("test"));
    open_image(replaced).expect_err("the next image has freed it");
    drop(member);
    open_image(unopened).expect_err("the end of the connection has freed it");
    for (image, sum) in images {
        image.execute("DELETE FROM rows", []).expect_err("it is read-only");
        assert_intact(&image);
        // The groups need a temporary file.
        let sorted = "SELECT sum(number) FROM (SELECT number FROM rows GROUP BY value)";
        assert_eq!(image.query_row(sorted, [], |row| row.get(0)), Ok(sum));
    }
}

/// Without `handle-pending-byte-page`, the node reads through an uninitialized pointer.
#[test]
fn takes_an_image_while_the_wal_crosses_one_gibibyte() {
    const INSERT: &str = "INSERT INTO blobs VALUES (zeroblob(16777216))";
    let folder = tempfile::tempdir().expect("a folder");
    let member = Member::first(folder.path());
    let (mut writer, mut reader) = (member.open(), member.open());
    writer.execute("CREATE TABLE blobs (value BLOB)").expect("a table");
    for _ in 0..63 {
        writer.execute(INSERT).expect("a row");
    }
    // The read transaction prevents a checkpoint.
    reader.execute("BEGIN").expect("a transaction");
    assert_eq!(reader.integer("SELECT count(*) FROM blobs"), 63);
    writer.execute(INSERT).expect("a row");
    assert_intact(&open_image(writer.image("test")).expect("it opens"));
}

fn open_image(id: u64) -> rusqlite::Result<Connection> {
    Connection::open_with_flags_and_vfs(id.to_string(), OpenFlags::SQLITE_OPEN_READ_ONLY, c"dqlite-image")
}

fn assert_intact(image: &Connection) {
    assert_eq!(image.query_row("PRAGMA integrity_check", [], |row| row.get(0)), Ok("ok".to_owned()));
}

/// Without `read-snapshot-checksum`, the node starts.
#[test]
fn rejects_a_snapshot_without_its_checksum() {
    let folder = tempfile::tempdir().expect("a folder");
    let member = Member::with_snapshots(folder.path(), 16, 4096, DQLITE_SNAPSHOT_TRAILING_DYNAMIC);
    let mut client = member.open();
    client.execute("CREATE TABLE blobs (value BLOB)").expect("a table");
    while newest_snapshot(folder.path()) < Some(16) {
        client.execute("INSERT INTO blobs VALUES (zeroblob(2097152))").expect("a row");
    }
    drop(member);
    for entry in std::fs::read_dir(folder.path()).expect("the folder") {
        let path = entry.expect("a file").path();
        if path.extension().is_some_and(|extension| extension == "meta")
            && let Ok(file) = File::options().write(true).open(path.with_extension(""))
        {
            file.set_len(file.metadata().expect("a length").len() - 4).expect("it is cut");
        }
    }
    let mut member = Member::create(1, "1", folder.path());
    assert_eq!(member.bind("@"), DQLITE_OK);
    assert_ne!(member.start(), DQLITE_OK);
}

/// Binds a node to a free port. Another process may take the port first, so this tries several.
fn bound_to_a_port(folder: &Path) -> (Member, SocketAddr) {
    for _ in 0..10 {
        let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
        let free = free.expect("a port");
        let mut member = Member::create(1, &free.to_string(), folder);
        if member.bind(&free.to_string()) == DQLITE_OK {
            return (member, free);
        }
    }
    panic!("no port is free");
}

/// The sockets of this process whose peer has this address.
fn sockets_connected_to(address: SocketAddr) -> Vec<RawFd> {
    let names = std::fs::read_dir("/proc/self/fd").expect("the files of this process");
    let open: Vec<RawFd> = names.filter_map(|name| name.ok()?.file_name().to_str()?.parse().ok()).collect();
    let peer = |file| with_socket(file, |socket| socket.peer_addr().ok()?.as_socket());
    open.into_iter().filter(|file| peer(*file) == Some(address)).collect()
}

fn has_nodelay(file: RawFd) -> bool {
    with_socket(file, |socket| socket.tcp_nodelay().expect("a TCP socket"))
}

fn with_socket<T>(file: RawFd, read: impl FnOnce(SockRef<'_>) -> T) -> T {
    // SAFETY: only borrowed for the call. If another thread closes the file meanwhile, the call returns an error.
    let borrowed = unsafe { BorrowedFd::borrow_raw(file) };
    read(SockRef::from(&borrowed))
}

/// The numbers of WAL frames of this process's databases with so many pages. The header of SQLite's WAL index has both,
/// as its 32-bit numbers 4 and 5.
fn wal_frames_of_databases_with(pages: i64) -> Vec<u32> {
    let files = std::fs::read_dir("/proc/self/fd").expect("the files of this process");
    let index = |file: std::io::Result<std::fs::DirEntry>| {
        let path = file.ok()?.path();
        let name = std::fs::read_link(&path).ok()?;
        name.to_str()?.contains("dqlite-shm").then_some(())?;
        std::fs::read(path).ok()
    };
    let frames_and_pages = |index: Vec<u8>| {
        let number = |at: usize| Some(u32::from_ne_bytes(index.get(at..at + 4)?.try_into().ok()?));
        Some((number(16)?, number(20)?))
    };
    files
        .filter_map(index)
        .filter_map(frames_and_pages)
        .filter(|(_, size)| i64::from(*size) == pages)
        .map(|(frames, _)| frames)
        .collect()
}
