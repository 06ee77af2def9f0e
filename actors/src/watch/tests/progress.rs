//! Progress responses, requested and regular.

use model::Revision;

use super::view::shorts;
use crate::watch::hub::{PROGRESS_SLOTS, STREAMS_PER_SLOT};
use crate::watch::messages::{WatchCreate, WatchRequest};
use crate::watch::testing::{Harness, watch};

fn ask(harness: &mut Harness, stream: usize) -> Vec<String> {
    harness.request(stream, WatchRequest::Progress);
    shorts(&harness.read(stream))
}

/// Ticks for one progress interval.
fn tick(harness: &mut Harness) {
    let mut slots = 0;
    while slots < PROGRESS_SLOTS {
        slots += harness.hub.tick();
        harness.settle();
    }
}

fn notifying(start: i64) -> WatchCreate {
    WatchCreate { progress_notify: true, start_revision: Revision(start), ..watch("a", "b") }
}

fn opened(creates: &[WatchCreate]) -> (Harness, usize) {
    let mut harness = Harness::new();
    let stream = harness.open();
    creates.iter().for_each(|create| harness.create(stream, create.clone()));
    harness.run();
    harness.read(stream);
    (harness, stream)
}

#[test]
fn responds_to_a_request_once_for_the_whole_stream() {
    let (mut harness, stream) = opened(&[watch("a", "b"), watch("c", "d")]);
    harness.put("z", "1");
    assert_eq!(ask(&mut harness, stream), ["-1: 2 progress"]);
}

#[test]
fn a_stream_without_watches_gets_no_progress() {
    let (mut harness, stream) = opened(&[]);
    assert_eq!(ask(&mut harness, stream), Vec::<String>::new());
}

#[test]
fn the_answer_comes_after_the_events() {
    let (mut harness, stream) = opened(&[watch("a", "b")]);
    harness.put("a", "1");
    assert_eq!(ask(&mut harness, stream), ["0: 2 put a=1", "-1: 2 progress"]);
}

#[test]
fn gives_no_answer_while_a_watch_catches_up() {
    let (mut harness, stream) = opened(&[watch("a", "b")]);
    harness.put("a", "1");
    harness.create(stream, WatchCreate { start_revision: Revision(2), ..watch("a", "b") });
    harness.read(stream);
    assert_eq!(ask(&mut harness, stream), Vec::<String>::new());
    harness.run();
    assert_eq!(ask(&mut harness, stream), ["1: 2 put a=1", "-1: 2 progress"]);
}

#[test]
fn gives_no_answer_while_a_watch_starts_in_the_future() {
    let (mut harness, stream) = opened(&[watch("a", "b"), notifying(3)]);
    harness.put("z", "1");
    assert_eq!(ask(&mut harness, stream), Vec::<String>::new());
    harness.put("z", "2");
    assert_eq!(ask(&mut harness, stream), ["-1: 3 progress"]);
}

#[test]
fn waits_for_the_revision_that_was_readable_at_the_request() {
    let (mut harness, stream) = opened(&[watch("a", "b")]);
    harness.commit(&[&[("a", Some("1"))]]);
    assert_eq!(ask(&mut harness, stream), Vec::<String>::new(), "not before the events");
    harness.deliver();
    assert_eq!(shorts(&harness.read(stream)), ["0: 2 put a=1", "-1: 2 progress"]);
    harness.put("z", "1");
    assert_eq!(shorts(&harness.read(stream)), Vec::<String>::new(), "only one response");
}

#[test]
fn drops_a_waiting_answer_if_the_stream_closes_or_a_watch_is_not_synced() {
    let (mut harness, stream) = opened(&[watch("a", "b")]);
    harness.commit(&[&[("a", Some("1"))]]);
    harness.undelivered.clear();
    assert_eq!(ask(&mut harness, stream), Vec::<String>::new());
    harness.put("b", "2");
    assert_eq!(shorts(&harness.read(stream)), Vec::<String>::new(), "the watch is not synced");
    assert_eq!(shorts(&harness.read_all(stream)), ["0: 3 put a=1"]);
    harness.commit(&[&[("a", Some("1"))]]);
    harness.request(stream, WatchRequest::Progress);
    harness.close(stream);
    harness.deliver();
}

#[test]
fn an_idle_watch_gets_progress_on_every_tick() {
    let (mut harness, stream) = opened(&[notifying(0), watch("a", "b")]);
    harness.put("z", "1");
    tick(&mut harness);
    assert_eq!(shorts(&harness.read(stream)), ["0: 2 progress"]);
    tick(&mut harness);
    assert_eq!(shorts(&harness.read(stream)), ["0: 2 progress"]);
}

#[test]
fn a_watch_with_events_gets_progress_on_the_next_tick() {
    let (mut harness, stream) = opened(&[notifying(0)]);
    harness.put("a", "1");
    tick(&mut harness);
    assert_eq!(shorts(&harness.read(stream)), ["0: 2 put a=1"]);
    tick(&mut harness);
    assert_eq!(shorts(&harness.read(stream)), ["0: 2 progress"]);
}

#[test]
fn a_watch_that_starts_in_the_future_gets_no_progress() {
    let (mut harness, stream) = opened(&[notifying(3)]);
    harness.put("z", "1");
    tick(&mut harness);
    assert_eq!(shorts(&harness.read(stream)), Vec::<String>::new());
    harness.put("z", "2");
    tick(&mut harness);
    assert_eq!(shorts(&harness.read(stream)), ["0: 3 progress"]);
}

#[test]
fn a_watch_with_id_minus_one_waits_until_the_whole_stream_is_synced() {
    let (mut harness, stream) = opened(&[WatchCreate { watch_id: -1, ..notifying(0) }, notifying(3)]);
    harness.put("z", "1");
    tick(&mut harness);
    assert_eq!(shorts(&harness.read(stream)), Vec::<String>::new());
    harness.put("z", "2");
    tick(&mut harness);
    assert_eq!(shorts(&harness.read(stream)).len(), 2);
}

#[test]
fn a_watch_that_catches_up_gets_no_progress() {
    let (mut harness, stream) = opened(&[]);
    harness.put("z", "1");
    harness.create(stream, notifying(1));
    harness.read(stream);
    tick(&mut harness);
    assert_eq!(shorts(&harness.read(stream)), Vec::<String>::new());
    harness.run();
    tick(&mut harness);
    assert_eq!(shorts(&harness.read(stream)), ["0: 2 progress"]);
}

#[test]
fn a_full_stream_gets_no_progress() {
    let (mut harness, stream) = opened(&[notifying(0), watch("c", "")]);
    (0..3_000).for_each(|_| harness.put("c", "1"));
    let pending = harness.report().pending_bytes;
    (0..100).for_each(|_| tick(&mut harness));
    (0..100).for_each(|_| harness.request(stream, WatchRequest::Progress));
    assert_eq!(harness.report().pending_bytes, pending);
    let responses = shorts(&harness.read_all(stream));
    assert!(!responses.iter().any(|line| line.contains("progress")), "{responses:?}");
}

#[test]
fn only_many_streams_need_several_ticks() {
    let (mut harness, first) = opened(&[notifying(0)]);
    (1..STREAMS_PER_SLOT).for_each(|_| _ = harness.open());
    assert_eq!(harness.hub.tick(), PROGRESS_SLOTS);
    let last = harness.open();
    harness.create(last, notifying(0));
    harness.read(first);
    harness.read(last);
    for expected in [(1, [1, 0]), (PROGRESS_SLOTS - 1, [0, 1]), (1, [1, 0])] {
        let slots = harness.hub.tick();
        harness.settle();
        assert_eq!((slots, [first, last].map(|stream| harness.read(stream).len())), expected);
    }
}
