//! Limits the memory of responses that clients have not read, over all connections.
//!
//! A response is encoded at once and waits in memory until its client takes it. Clients that ask for large lists and read
//! slowly would otherwise fill the memory with a few small requests. When the limit is reached, new large reads wait until
//! others have been taken, and are rejected if that takes too long. Small responses have a reserve of their own.
//!
//! After a rejection, the server closes the connections of clients that read nothing: they could keep the memory forever.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use actors::RequestError;
use bytes::Bytes;
use tokio::sync::Notify;

/// The limit for a server without a space quota, bytes.
const DEFAULT_CAPACITY: u64 = 512 << 20;
/// The lowest limit, bytes.
const MIN_CAPACITY: u64 = 64 << 20;
/// The share of the space quota.
const QUOTA_SHARE: u64 = 4;
/// Responses below this size are not counted: the stream that carries them takes as much.
pub(crate) const MIN_COUNTED: usize = 4 << 10;
/// Responses up to this size may use a reserve of an eighth of the limit. They go on while large ones wait.
const SMALL_RESPONSE: usize = 64 << 10;
/// How long a read waits for memory. Clients cancel their requests after some seconds.
const ROOM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client may read nothing while the reads of others are rejected.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The memory of all unread responses.
#[derive(Debug)]
pub(crate) struct ResponseMemory {
    capacity: u64,
    in_use: AtomicU64,
    /// The share of small responses in that.
    small_in_use: AtomicU64,
    /// Requests that were rejected because of the limit.
    rejected: AtomicU64,
    /// Notified when the memory in use falls below half of the limit.
    freed: Notify,
    /// Notified when a request is rejected.
    exhausted: Notify,
}

/// The figures of a [`ResponseMemory`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResponseMemoryReport {
    pub(crate) capacity: u64,
    pub(crate) in_use: u64,
    pub(crate) rejected: u64,
}

impl ResponseMemory {
    /// The memory of a server with this space quota, bytes.
    pub(crate) fn new(quota_bytes: Option<u64>) -> Arc<Self> {
        let capacity = quota_bytes.map_or(DEFAULT_CAPACITY, |quota| MIN_CAPACITY.max(quota / QUOTA_SHARE));
        Arc::new(Self {
            capacity,
            in_use: AtomicU64::new(0),
            small_in_use: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            freed: Notify::new(),
            exhausted: Notify::new(),
        })
    }

    /// Counts so many bytes until the result is dropped.
    pub(crate) fn reserve(self: &Arc<Self>, length: usize) -> Reservation {
        self.in_use.fetch_add(length as u64, Relaxed);
        if length <= SMALL_RESPONSE {
            self.small_in_use.fetch_add(length as u64, Relaxed);
        }
        Reservation { length: length as u64, memory: Arc::clone(self) }
    }

    /// Counts a part of a response until it is dropped.
    pub(crate) fn count(self: &Arc<Self>, bytes: Vec<u8>) -> CountedBytes {
        CountedBytes { _reservation: self.reserve(bytes.len()), bytes }
    }

    /// As [`count`](Self::count), but skips tiny parts.
    pub(crate) fn share(self: &Arc<Self>, bytes: Vec<u8>) -> Bytes {
        if bytes.len() < MIN_COUNTED { bytes.into() } else { self.count(bytes).into() }
    }

    /// Whether a response of this length, of which `counted` bytes are counted already, may stay in memory. A response
    /// that is alone always may, however large it is.
    pub(crate) fn has_room(&self, length: usize, counted: usize) -> bool {
        length < MIN_COUNTED
            || self.in_use.load(Relaxed) <= self.capacity.max(counted as u64)
            || length <= SMALL_RESPONSE && self.small_in_use.load(Relaxed) <= self.capacity / 8
    }

    /// Waits until a response of this length may be encoded.
    ///
    /// # Errors
    /// As [`wait_for_room`](Self::wait_for_room).
    pub(crate) async fn admit(&self, length: usize) -> Result<(), RequestError> {
        // Boxed, because each idle watch stream would have room for this future.
        if self.has_room(length, 0) { Ok(()) } else { Box::pin(self.wait_for_room(Instant::now())).await }
    }

    /// Waits until half of the memory is free.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] if that takes too long for a request that was first refused at `refused`.
    pub(crate) async fn wait_for_room(&self, refused: Instant) -> Result<(), RequestError> {
        let freed = async {
            loop {
                let freed = self.freed.notified();
                if self.in_use.load(Relaxed) <= self.capacity / 2 {
                    return;
                }
                freed.await;
            }
        };
        let remaining = ROOM_TIMEOUT.saturating_sub(refused.elapsed());
        tokio::time::timeout(remaining, freed).await.map_err(|_| {
            self.rejected.fetch_add(1, Relaxed);
            self.exhausted.notify_waiters();
            RequestError::Overloaded
        })
    }

    /// The current figures.
    pub(crate) fn report(&self) -> ResponseMemoryReport {
        ResponseMemoryReport {
            capacity: self.capacity,
            in_use: self.in_use.load(Relaxed),
            rejected: self.rejected.load(Relaxed),
        }
    }
}

/// A counted part of a response.
#[derive(Debug)]
pub(crate) struct CountedBytes {
    pub(crate) bytes: Vec<u8>,
    _reservation: Reservation,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl From<CountedBytes> for Bytes {
    fn from(part: CountedBytes) -> Self {
        Self::from_owner(part)
    }
}

/// Bytes that count as unread.
#[derive(Debug)]
pub(crate) struct Reservation {
    length: u64,
    memory: Arc<ResponseMemory>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.length <= SMALL_RESPONSE as u64 {
            self.memory.small_in_use.fetch_sub(self.length, Relaxed);
        }
        let before = self.memory.in_use.fetch_sub(self.length, Relaxed);
        let half = self.memory.capacity / 2;
        if before > half && before - self.length <= half {
            self.memory.freed.notify_waiters();
        }
    }
}

/// The frames that the HTTP library has taken for one connection. It drops a frame when it has sent it.
#[derive(Debug)]
pub(crate) struct SendProgress {
    pub(crate) memory: Arc<ResponseMemory>,
    /// Bytes of the frames that are not sent.
    queued: AtomicU64,
    /// The number of the others.
    sent: AtomicU64,
    /// Notified when all are sent.
    drained: Notify,
}

impl SendProgress {
    pub(crate) fn new(memory: &Arc<ResponseMemory>) -> Arc<Self> {
        Arc::new(Self {
            memory: Arc::clone(memory),
            queued: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            drained: Notify::new(),
        })
    }

    /// Follows a frame until it is sent. Counts it as unread, unless it `is_counted` already.
    pub(crate) fn track(self: &Arc<Self>, bytes: Bytes, is_counted: bool) -> Bytes {
        if bytes.len() < MIN_COUNTED {
            return bytes;
        }
        self.queued.fetch_add(bytes.len() as u64, Relaxed);
        let reservation = (!is_counted).then(|| self.memory.reserve(bytes.len()));
        Bytes::from_owner(QueuedFrame { bytes, progress: Arc::clone(self), _reservation: reservation })
    }

    /// Waits until the client has taken all frames.
    pub(crate) async fn drained(&self) {
        loop {
            let drained = self.drained.notified();
            if self.queued.load(Relaxed) == 0 {
                return;
            }
            drained.await;
        }
    }

    /// Completes if a read was rejected, and this client then takes none of its frames while the memory stays scarce.
    pub(crate) async fn stalled(&self) {
        loop {
            self.memory.exhausted.notified().await;
            let sent = self.sent.load(Relaxed);
            if self.queued.load(Relaxed) > SMALL_RESPONSE as u64 {
                tokio::time::sleep(STALL_TIMEOUT).await;
                if self.sent.load(Relaxed) == sent
                    && self.memory.in_use.load(Relaxed) > self.memory.capacity / 2
                {
                    return;
                }
            }
        }
    }
}

struct QueuedFrame {
    bytes: Bytes,
    progress: Arc<SendProgress>,
    _reservation: Option<Reservation>,
}

impl AsRef<[u8]> for QueuedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for QueuedFrame {
    fn drop(&mut self) {
        let length = self.bytes.len() as u64;
        self.progress.sent.fetch_add(1, Relaxed);
        if self.progress.queued.fetch_sub(length, Relaxed) == length {
            self.progress.drained.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn large_responses_wait_until_others_are_read() {
        let memory = ResponseMemory::new(Some(0));
        let large = MIN_CAPACITY as usize;
        assert!(memory.has_room(large, 0));
        let unread: Vec<Bytes> = (0..3).map(|_| memory.share(vec![0; large / 2])).collect();
        assert_eq!(memory.report().in_use, 3 * MIN_CAPACITY / 2);
        assert!(!memory.has_room(large, 0));
        assert!(memory.has_room(2 * large, 3 * large / 2), "all of it belongs to the same response");
        let mut waiting = Box::pin(memory.wait_for_room(Instant::now()));
        assert_eq!((&mut waiting).now_or_never(), None);
        drop(unread);
        assert_eq!(waiting.await, Ok(()));
        assert_eq!(memory.report().in_use, 0);
    }

    #[tokio::test]
    async fn small_responses_have_a_reserve() {
        let memory = ResponseMemory::new(Some(0));
        let _unread = memory.reserve(2 * MIN_CAPACITY as usize);
        assert!(!memory.has_room(SMALL_RESPONSE + 1, 0) && memory.has_room(SMALL_RESPONSE, 0));
        let small: Vec<_> = (0..129).map(|_| memory.reserve(SMALL_RESPONSE)).collect();
        assert!(!memory.has_room(MIN_COUNTED, 0));
        assert!(memory.has_room(MIN_COUNTED - 1, 0), "a tiny response needs no room");
        drop(small);
        assert!(memory.has_room(SMALL_RESPONSE, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_reads_nothing_after_a_rejection_is_stalled() {
        let memory = ResponseMemory::new(Some(0));
        let clients = [(); 3].map(|()| SendProgress::new(&memory));
        let [stalled, slow, _idle] = &clients;
        let frame = Bytes::from(vec![0; MIN_CAPACITY as usize]);
        let mut unread = Vec::from([stalled, slow, slow].map(|client| client.track(frame.clone(), false)));
        let tasks = clients.map(|client| tokio::spawn(async move { client.stalled().await }));
        let closed = || tasks.each_ref().map(|task| task.is_finished());
        tokio::time::sleep(2 * STALL_TIMEOUT).await;
        assert_eq!(closed(), [false; 3]);
        assert_eq!(memory.admit(frame.len()).await, Err(RequestError::Overloaded));
        tokio::time::sleep(STALL_TIMEOUT / 2).await;
        unread.pop();
        tokio::time::sleep(STALL_TIMEOUT).await;
        assert_eq!(closed(), [true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn rejects_a_read_that_has_waited_too_long() {
        let memory = ResponseMemory::new(Some(0));
        let _unread = memory.share(vec![0; MIN_CAPACITY as usize]);
        assert_eq!(memory.wait_for_room(Instant::now()).await, Err(RequestError::Overloaded));
        assert_eq!(memory.report().rejected, 1);
    }

    #[test]
    fn the_limit_follows_the_quota() {
        let capacity = |quota| ResponseMemory::new(quota).report().capacity;
        assert_eq!(
            [capacity(Some(8 << 30)), capacity(Some(1)), capacity(None)],
            [2 << 30, 64 << 20, 512 << 20]
        );
    }
}
