//! A pipeline on the threads of its server.

use std::sync::{Arc, Mutex};

use actors::{Pipeline, PipelineConfig, RequestError, Store, Threads, serve_on};
use bytes::Bytes;
use journal::{AppendError, Journal, MemoryJournal};
use model::{
    Command, DeleteRange, Effect, KeyRange, LeaseGrant, LeaseId, Operation, Put, RangeQuery, Revision, Txn,
};

/// The most writes until one is committed inline. On a busy machine commits are slow.
const WRITES_MAX: usize = 20_000;

/// The names of the threads that appended.
type Names = Arc<Mutex<Vec<String>>>;

/// A log that records the names of its writing threads.
struct RecordingJournal {
    log: MemoryJournal,
    names: Names,
}

impl Journal for RecordingJournal {
    fn append(&mut self, effects: &[Effect]) -> Result<(), AppendError> {
        let name = std::thread::current().name().unwrap_or("none").to_owned();
        self.names.lock().expect("no panic").push(name);
        self.log.append(effects)
    }
}

fn start(log: &MemoryJournal, threads: Threads) -> (Pipeline, Store, Names) {
    let names = Names::default();
    let journal = RecordingJournal { log: log.clone(), names: Arc::clone(&names) };
    let config = PipelineConfig { threads, ..PipelineConfig::default() };
    let (pipeline, store) = Pipeline::start(journal, log.reader(), config).expect("a pipeline");
    (pipeline, store, names)
}

fn put(key: &str) -> Command {
    Command::Put(Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::from_static(b"value"),
        lease: LeaseId::NONE,
        prev_kv: false,
        ignore_value: false,
        ignore_lease: false,
    })
}

async fn stop(pipeline: Pipeline) {
    let stopped = tokio::task::spawn_blocking(move || pipeline.stop()).await;
    stopped.expect("no panic");
}

#[test]
fn works_with_one_and_with_several_threads() {
    for threads in [1, 2] {
        let log = MemoryJournal::new();
        let served = serve_on(threads, |place| async {
            assert_eq!(matches!(place, Threads::Shared(_)), threads == 1);
            let (pipeline, store, _) = start(&log, place);
            let writes = (0..50).map(|number| {
                let store = store.clone();
                tokio::spawn(async move { store.submit(put(&format!("key-{number}"))).await })
            });
            for write in writes.collect::<Vec<_>>() {
                write.await.expect("no panic").expect("stored");
            }
            stop(pipeline).await;
            store.submit(put("late")).await
        });
        assert_eq!(served.expect("threads"), Err(RequestError::Stopped), "{threads}");
        let events = log.reader().events(Revision(0), usize::MAX).expect("readable");
        assert_eq!(events.events.len(), 50);
    }
}

/// Inline commits run on the thread of the test. Which writes are committed so depends on the time; the tests of the policy
/// check that.
#[test]
fn commits_lone_writes_inline() {
    let log = MemoryJournal::new();
    serve_on(1, |place| async {
        let (pipeline, store, names) = start(&log, place);
        let last = || names.lock().expect("no panic").last().cloned().expect("a write");
        store.submit(put("first")).await.expect("stored");
        let mut writes = 0;
        while last() == "log-writer" {
            store.submit(put("alone")).await.expect("stored");
            writes += 1;
            assert!(writes < WRITES_MAX, "no write was committed inline");
        }
        let (left, right) = tokio::join!(store.submit(put("left")), store.submit(put("right")));
        left.and(right).expect("stored");
        stop(pipeline).await;
    })
    .expect("threads");
}

/// The lease of the keys that a large command deletes.
const LEASE: LeaseId = LeaseId(1);

#[test]
fn reads_continue_while_a_large_delete_is_decided_and_applied() {
    reads_continue_during(&Command::DeleteRange(DeleteRange {
        range: KeyRange::From("0".into()),
        prev_kv: false,
    }));
}

#[test]
fn reads_continue_while_a_large_lease_is_revoked() {
    reads_continue_during(&Command::LeaseRevoke(LEASE));
}

/// The test runs on the thread of the actors, so it can see a decision or an application in progress only if another thread
/// does it. The operating system may not run it at that moment, so it tries again.
fn reads_continue_during(delete: &Command) {
    const KEYS: usize = 20_000;
    serve_on(1, |place| async {
        let (pipeline, store, names) = start(&MemoryJournal::new(), place);
        let range = KeyRange::From("0".into());
        let taken = || {
            let mut mailboxes = store.report().mailboxes.into_iter();
            mailboxes.find(|mailbox| mailbox.actor.contains("allocator")).expect("an allocator").handled
        };
        let (mut saw_decision, mut saw_application, mut deletes) = (false, false, 0);
        while !(saw_decision && saw_application) {
            assert!(
                deletes < 20,
                "during the decision: {saw_decision}, during the application: {saw_application}"
            );
            if store.leases().await.expect("a list").is_empty() {
                let grant =
                    LeaseGrant { id: LEASE, chosen: LEASE, ttl: 3600, now_ms: store.lease_clock_ms() };
                store.submit(Command::LeaseGrant(grant)).await.expect("stored");
            }
            for first in (0..KEYS).step_by(100) {
                let put = |key: usize| {
                    Operation::Put(Put { key: key.to_string().into(), lease: LEASE, ..Put::default() })
                };
                let txn = Txn { success: (first..first + 100).map(put).collect(), ..Txn::default() };
                store.submit(Command::Txn(txn)).await.expect("stored");
            }
            let (revision, taken_before) = (store.revision(), taken());
            let counted = store.report().applier.deletes;
            let delete = store.submit(delete.clone());
            let read = async {
                while store.revision() == revision {
                    let applier = store.report().applier;
                    saw_decision |= taken() > taken_before && applier.deletes == counted;
                    saw_application |= (1..KEYS).contains(&applier.keys);
                    let count = RangeQuery { count_only: true, ..RangeQuery::new(range.clone()) };
                    let found = store.range(count).await.expect("a count");
                    assert_eq!(found.count, if found.revision == revision { KEYS as i64 } else { 0 });
                    tokio::task::yield_now().await;
                }
            };
            tokio::join!(delete, read).0.expect("stored");
            assert_eq!(names.lock().expect("no panic").last().expect("a write"), "log-writer");
            deletes += 1;
        }
        stop(pipeline).await;
    })
    .expect("threads");
}
