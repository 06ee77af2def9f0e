//! WatchHub: sends every watcher the events of its keys. Gets batches from the applier, and watches from the
//! watch streams.
//!
//! Synced watchers get their events from memory, in revision order. Each stream has a bounded queue. When it
//! is full, its watchers stop, and when the client reads again, they catch up, from recent batches in memory
//! or from the log, until they are synced. No event is lost or repeated, and a slow client costs the others
//! nothing. The log is read on blocking threads, never on the hub's own.
//!
//! ```text
//! applier -> committed batches -> synced watchers -----> outbox -> client
//!                  |                ^        | full         |
//!                  v                |        v              | read
//!              ring, log -> unsynced watchers <- parked <---'
//! ```

use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, AsyncContext, Context};
use parking_lot::Mutex;

use super::history::ReadDone;
use super::hub::{Hub, PROGRESS_SLOTS};
use super::hub_meter::HubMeter;
use super::stream::StreamMessage;
use crate::runtime::mailbox::{Mailbox, Meter, handlers};
use crate::runtime::threads::{INLINE_KEYS_MAX, offload};
use crate::shared_state::SharedState;
use crate::write::messages::CommittedBatch;

/// Delay after a failed read of the log.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The shortest slot of the progress interval.
const SLOT_MIN: Duration = Duration::from_millis(1);

/// A message of the hub to itself, so that batches and requests are handled in between.
enum SelfMessage {
    /// Deliver the next page from memory.
    CatchUp,
    /// A read of the log has ended.
    ReadDone(ReadDone),
    /// Read the log again after a failure.
    Retry,
    /// Send progress notifications.
    Tick,
}

/// The actor.
pub(crate) struct WatchHub {
    /// Locked by the actor, or by the thread that it waits for.
    hub: Arc<Mutex<Hub>>,
    shared: Arc<SharedState>,
    progress_interval: Duration,
    meter: Arc<Meter>,
    catch_up_queued: bool,
    retry_queued: bool,
}

impl WatchHub {
    /// A hub that continues from the current revision of `shared`. In each `progress_interval`, idle watches
    /// that want it get a progress notification.
    pub(crate) fn new(
        shared: Arc<SharedState>,
        progress_interval: Duration,
        hub_meter: Arc<HubMeter>,
        meter: Arc<Meter>,
    ) -> Self {
        let hub = Arc::new(Mutex::new(Hub::new(Arc::clone(&shared), hub_meter)));
        Self { hub, shared, progress_interval, meter, catch_up_queued: false, retry_queued: false }
    }

    /// Changes the hub, on another thread if that may involve so many events that it takes long.
    fn update(
        &mut self,
        events: usize,
        context: &mut Context<Self>,
        update: impl FnOnce(&mut Hub) + Send + 'static,
    ) {
        if events <= INLINE_KEYS_MAX {
            update(&mut self.hub.lock());
            return self.settle(context);
        }
        let hub = Arc::clone(&self.hub);
        offload(context, move || update(&mut hub.lock()), |actor, (), context| actor.settle(context));
    }

    /// Ends the handling of every message: flushes responses and starts the reads and steps that are due.
    fn settle(&mut self, context: &mut Context<Self>) {
        let mut hub = self.hub.lock();
        for job in hub.settle() {
            let (shared, itself) = (Arc::clone(&self.shared), Mailbox::of(context, &self.meter));
            let read = move || itself.tell(SelfMessage::ReadDone(job.run(&shared)));
            drop(tokio::task::spawn_blocking(read));
        }
        if hub.can_catch_up() && !std::mem::replace(&mut self.catch_up_queued, true) {
            Mailbox::of(context, &self.meter).tell(SelfMessage::CatchUp);
        }
        if hub.needs_retry() && !std::mem::replace(&mut self.retry_queued, true) {
            let itself = Mailbox::of(context, &self.meter);
            context.run_later(RETRY_DELAY, move |_, _| itself.tell(SelfMessage::Retry));
        }
    }

    fn handle_own(&mut self, message: SelfMessage, context: &mut Context<Self>) {
        match message {
            SelfMessage::CatchUp => {
                self.catch_up_queued = false;
                // A page has whole revisions, and any of them can be large.
                self.update(usize::MAX, context, Hub::catch_up);
            }
            SelfMessage::ReadDone(done) => self.update(usize::MAX, context, |hub| hub.read_done(done)),
            SelfMessage::Retry => {
                self.retry_queued = false;
                self.update(0, context, Hub::retry);
            }
            SelfMessage::Tick => {
                let slots = self.hub.lock().tick();
                let delay = (self.progress_interval / PROGRESS_SLOTS).max(SLOT_MIN) * slots;
                let itself = Mailbox::of(context, &self.meter);
                context.run_later(delay, move |_, _| itself.tell(SelfMessage::Tick));
                self.settle(context);
            }
        }
    }
}

impl Actor for WatchHub {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        self.handle_own(SelfMessage::Tick, context);
    }
}

handlers!(WatchHub {
    Arc<CommittedBatch> => |actor, batch, context| actor.update(batch.changes.len(), context, |hub| hub.committed(batch)),
    StreamMessage => |actor, message, context| actor.update(0, context, |hub| match message {
        StreamMessage::Opened(id, outbox) => hub.open_stream(id, outbox),
        StreamMessage::Request(id, request) => hub.request(id, request),
        StreamMessage::Drained(id) => hub.drained(id),
        StreamMessage::Closed(id) => hub.close_stream(id),
    }),
    SelfMessage => |actor, message, context| actor.handle_own(message, context),
});
