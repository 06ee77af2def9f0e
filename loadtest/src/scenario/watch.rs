//! Watches: many watchers of one writer, watchers beside lists, idle watches, and watches that other scenarios
//! keep open.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::Result;
use bytes::Bytes;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{PutResponse, WatchCreateRequest, WatchProgressRequest, WatchRequest};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::dataset::{Dataset, KeyRange, put};
use super::name::ScenarioName;
use super::read::RangeReader;
use crate::client::wire::{WatchSummary, decode, event_revision, frame, watch_summary};
use crate::client::{CallError, Connection, Route, Stream};
use crate::load::{Outcome, Worker};

/// Number of keys that a writer writes in turn.
const KEYS: usize = 1000;

/// The revision of an event and the time at which a watcher received it.
type ReceivedEvent = Result<(u64, Instant), CallError>;

/// Writes keys that --watchers watchers watch. It writes the next key when every watcher has
/// received the event of the previous one, so events do not queue and their latency is the
/// server's. Every watcher must receive every event once, with the revision of the write.
pub(super) struct WatchedWriter {
    route: Route,
    data: Arc<Dataset>,
    /// Each client writes below a prefix of its own.
    kind: String,
    next: usize,
    /// The events of all watchers.
    events: UnboundedReceiver<ReceivedEvent>,
}

impl WatchedWriter {
    pub(super) async fn new(data: &Arc<Dataset>, client: usize, connections: &[Connection]) -> Result<Self> {
        let kind = format!("watched-{client}");
        let (sender, events) = unbounded_channel();
        // Skip the writer's connection first: with one connection per member, a single watcher is
        // then on another member.
        for connection in connections.iter().cycle().skip(1).take(data.load.watchers) {
            let stream = open_watch(connection, &data.range_of(&kind)).await?;
            // A task for each watcher, so that the time of an event is that of its arrival and does
            // not include the wait for other watchers.
            tokio::spawn(forward_events(stream, sender.clone()));
        }
        let route = connections[0].route("/etcdserverpb.KV/Put")?;
        Ok(Self { route, data: Arc::clone(data), kind, next: 0, events })
    }
}

impl Worker for WatchedWriter {
    async fn step(&mut self, due: Instant) -> Result<Outcome, CallError> {
        let request = put(&self.data.name(&self.kind, self.next % KEYS), &self.data.value);
        self.next += 1;
        let response: PutResponse = decode(self.route.call(frame(&request)).await?)?;
        let revision = response.header.map_or(0, |header| header.revision.unsigned_abs());
        let times = receive_all(&mut self.events, revision, self.data.load.watchers).await?;
        Ok(Outcome::Timed("event", times.into_iter().map(|time| (due, time)).collect()))
    }
}

/// A client of a connection on which events must overtake long responses, as on a connection of
/// kube-apiserver. Only events count as operations.
pub(super) enum BesideLists {
    /// The first client.
    Writer(WatchedWriter),
    /// All others read all keys again and again.
    Lister(RangeReader),
}

impl BesideLists {
    pub(super) async fn new(data: &Arc<Dataset>, client: usize, connections: &[Connection]) -> Result<Self> {
        Ok(match client {
            0 => Self::Writer(WatchedWriter::new(data, client, connections).await?),
            _ => Self::Lister(RangeReader::new(data, ScenarioName::List, &connections[0])?),
        })
    }
}

impl Worker for BesideLists {
    async fn step(&mut self, due: Instant) -> Result<Outcome, CallError> {
        match self {
            Self::Writer(writer) => writer.step(due).await,
            Self::Lister(lister) => lister.step(due).await.map(|_| Outcome::Timed("list", Vec::new())),
        }
    }

    fn is_paced(&self) -> bool {
        matches!(self, Self::Writer(_))
    }
}

/// Waits until every watcher has received the event of the write at this revision, and returns the
/// times.
async fn receive_all(
    events: &mut UnboundedReceiver<ReceivedEvent>,
    expected: u64,
    watchers: usize,
) -> Result<Vec<Instant>, CallError> {
    let mut times = Vec::with_capacity(watchers);
    while times.len() < watchers {
        let ended = || CallError::Wrong("all watches have ended".to_owned());
        let (revision, time) = events.recv().await.ok_or_else(ended)??;
        if revision != expected {
            let text = format!("received an event of revision {revision} instead of {expected}");
            return Err(CallError::Wrong(text));
        }
        times.push(time);
    }
    Ok(times)
}

/// Sends every event of one watcher to its writer, and the error that ends the watch.
async fn forward_events(mut stream: Stream, events: UnboundedSender<ReceivedEvent>) {
    let mut last = 0;
    loop {
        let event = next_event(&mut stream, last).await.map(|revision| (revision, Instant::now()));
        let has_failed = event.is_err();
        last = event.as_ref().map_or(0, |(revision, _)| *revision);
        if events.send(event).is_err() || has_failed {
            return;
        }
    }
}

/// The revision of the next event. It must be the only one of its response, as writes wait for each
/// other, and newer than `last`: a watcher that receives an event twice must not count for one that
/// does not receive it.
async fn next_event(stream: &mut Stream, last: u64) -> Result<u64, CallError> {
    loop {
        let (message, summary) = next_message(stream).await?;
        let revision = event_revision(&message)?.unwrap_or_default();
        return match summary.events {
            0 => continue,
            1 if revision > last => Ok(revision),
            1 => Err(CallError::Wrong(format!("an event of revision {revision} follows revision {last}"))),
            events => Err(CallError::Wrong(format!("one write caused {events} events"))),
        };
    }
}

/// Watches that stay open during a run. Their events are not checked, but none may be lost: a
/// server without watchers has less work.
#[derive(Clone, Default)]
pub(super) struct Watchers {
    /// Set when a watch ends.
    lost: Arc<AtomicBool>,
}

impl Watchers {
    /// Watches a range until the end of the run.
    pub(super) async fn add(&self, connection: &Connection, range: &KeyRange) -> Result<()> {
        let mut stream = open_watch(connection, range).await?;
        let lost = Arc::clone(&self.lost);
        tokio::spawn(async move {
            while next_response(&mut stream).await.is_ok() {}
            lost.store(true, Ordering::Relaxed);
        });
        Ok(())
    }

    /// An error once a watch has ended.
    pub(super) fn check(&self) -> Result<(), CallError> {
        match self.lost.load(Ordering::Relaxed) {
            true => Err(CallError::Wrong("a watch has ended".to_owned())),
            false => Ok(()),
        }
    }
}

/// Opens a watch of a range on a new stream and waits until it is created.
pub(super) async fn open_watch(connection: &Connection, range: &KeyRange) -> Result<Stream> {
    let mut stream = connection.route("/etcdserverpb.Watch/Watch")?.stream().await?;
    let create =
        WatchCreateRequest { key: range.start.clone(), range_end: range.end.clone(), ..Default::default() };
    stream.send(frame(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }))?;
    let response = next_response(&mut stream).await?;
    anyhow::ensure!(response.created, "the server did not create a watch: {response:?}");
    Ok(stream)
}

/// The next response of a watch; an error if the watch ends.
pub(super) async fn next_response(stream: &mut Stream) -> Result<WatchSummary, CallError> {
    Ok(next_message(stream).await?.1)
}

/// The next message of a watch stream, encoded and summarized.
async fn next_message(stream: &mut Stream) -> Result<(Bytes, WatchSummary), CallError> {
    let message = stream.next().await?;
    let message = message.ok_or_else(|| CallError::Wrong("the watch stream has ended".to_owned()))?;
    let summary = watch_summary(&message[..])?;
    if summary.canceled {
        return Err(CallError::Wrong("the server canceled the watch".to_owned()));
    }
    Ok((message, summary))
}

/// Holds --watchers watches without events, each on its own stream, and requests a progress
/// notification of one after the other.
pub(super) struct IdleWatcher {
    streams: Vec<Stream>,
    next: usize,
    request: Bytes,
}

impl IdleWatcher {
    pub(super) async fn new(data: &Dataset, client: usize, connections: &[Connection]) -> Result<Self> {
        anyhow::ensure!(data.load.watchers > 0, "--watchers must be at least 1");
        let mut streams = Vec::new();
        for (number, connection) in (0..data.load.watchers).zip(connections.iter().cycle()) {
            // No client writes below these prefixes.
            let range = data.range_of(&format!("idle-{client}-{number}"));
            streams.push(open_watch(connection, &range).await?);
        }
        let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
        Ok(Self { streams, next: 0, request: frame(&WatchRequest { request_union: Some(progress) }) })
    }
}

impl Worker for IdleWatcher {
    async fn step(&mut self, _due: Instant) -> Result<Outcome, CallError> {
        let number = self.next % self.streams.len();
        self.next += 1;
        let stream = &mut self.streams[number];
        // A progress request shows that the watch still exists, and costs the server almost
        // nothing.
        stream.send(self.request.clone())?;
        match next_response(stream).await?.events {
            0 => Ok(Outcome::Done("progress")),
            events => Err(CallError::Wrong(format!("{events} events without a write"))),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use http::Response;
    use proto::etcdserverpb::WatchResponse;
    use proto::mvccpb::{Event, KeyValue};
    use tokio::io::DuplexStream;

    use super::*;
    use crate::client::WINDOW;

    /// A connection to a server that sends these messages on every watch stream and then keeps it
    /// open.
    pub(in crate::scenario) async fn connection(responses: Vec<WatchResponse>) -> Connection {
        let (client, server) = tokio::io::duplex(1 << 20);
        tokio::spawn(serve(server, responses));
        let endpoint = "http://server".parse().expect("an address");
        Connection::over(client, &endpoint, WINDOW).await.expect("HTTP/2")
    }

    async fn serve(socket: DuplexStream, responses: Vec<WatchResponse>) {
        let mut connection = h2::server::handshake(socket).await.expect("HTTP/2");
        let mut open = Vec::new();
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            let head = Response::builder().body(()).expect("headers");
            let mut body = respond.send_response(head, false).expect("a response");
            for response in &responses {
                body.send_data(frame(response), false).expect("data");
            }
            open.push(body);
        }
    }

    pub(in crate::scenario) fn created() -> WatchResponse {
        WatchResponse { created: true, ..Default::default() }
    }

    pub(in crate::scenario) fn canceled() -> WatchResponse {
        WatchResponse { canceled: true, ..Default::default() }
    }

    /// A response with one event for each revision.
    pub(in crate::scenario) fn events(revisions: &[i64]) -> WatchResponse {
        let event = |revision: &i64| Event {
            kv: Some(KeyValue { mod_revision: *revision, ..Default::default() }),
            ..Default::default()
        };
        WatchResponse { events: revisions.iter().map(event).collect(), ..Default::default() }
    }

    pub(in crate::scenario) fn full_range() -> KeyRange {
        KeyRange::of_prefix("/test/".to_owned())
    }

    /// A created watch that receives these responses.
    async fn watch(responses: &[WatchResponse]) -> Stream {
        let responses = [&[created()], responses].concat();
        open_watch(&connection(responses).await, &full_range()).await.expect("a watch")
    }

    #[tokio::test(flavor = "current_thread")]
    async fn events_must_arrive_one_by_one_and_in_order() {
        let mut stream = watch(&[events(&[]), events(&[5]), events(&[]), events(&[6]), events(&[6])]).await;
        assert_eq!(next_event(&mut stream, 0).await.expect("an event"), 5);
        assert_eq!(next_event(&mut stream, 5).await.expect("an event"), 6);
        assert!(next_event(&mut stream, 6).await.is_err());
        assert!(next_event(&mut watch(&[events(&[5, 6])]).await, 0).await.is_err());
        assert!(next_event(&mut watch(&[canceled()]).await, 0).await.is_err());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_duplicate_event_does_not_replace_a_missing_one() {
        let (sender, mut received) = unbounded_channel();
        for responses in [&[events(&[5]), events(&[5])][..], &[]] {
            tokio::spawn(forward_events(watch(responses).await, sender.clone()));
        }
        let result = tokio::time::timeout(Duration::from_secs(60), receive_all(&mut received, 5, 2)).await;
        assert!(result.expect("an immediate result").is_err());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn detects_a_lost_watch() {
        let watchers = Watchers::default();
        let lasting = connection(vec![created(), events(&[5])]).await;
        watchers.add(&lasting, &full_range()).await.expect("a watch");
        assert!(watchers.check().is_ok());
        let ending = connection(vec![created(), events(&[5]), canceled()]).await;
        watchers.add(&ending, &full_range()).await.expect("a watch");
        let lost = tokio::time::timeout(Duration::from_secs(60), async {
            while watchers.check().is_ok() {
                tokio::task::yield_now().await;
            }
        });
        lost.await.expect("an error after the watch has ended");
    }

    #[tokio::test(flavor = "current_thread")]
    async fn every_watcher_must_receive_the_event_of_the_write() {
        let (sender, mut received) = unbounded_channel();
        let send = |revision| sender.send(Ok((revision, Instant::now()))).expect("a receiver");
        [7, 7, 7, 8, 9].into_iter().for_each(send);
        assert_eq!(receive_all(&mut received, 7, 3).await.expect("three events").len(), 3);
        assert!(receive_all(&mut received, 8, 2).await.is_err(), "the second event has another revision");
        assert!(receive_all(&mut received, 7, 0).await.expect("no failure").is_empty());
        // Without another event the writer still waits.
        send(10);
        let waiting = tokio::time::timeout(Duration::from_millis(5), receive_all(&mut received, 10, 2));
        assert!(waiting.await.is_err());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_failed_watcher_ends_the_wait() {
        let (sender, mut received) = unbounded_channel();
        sender.send(Ok((7, Instant::now()))).expect("a receiver");
        tokio::spawn(forward_events(watch(&[canceled()]).await, sender));
        assert!(receive_all(&mut received, 7, 2).await.is_err());
    }
}
