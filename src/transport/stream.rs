//! The byte stream between a connection's socket and the HTTP library: coalesces writes, disconnects clients that
//! send HTTP/2 PING frames too often, and accepts each `:authority`.
//!
//! **Writes.** The HTTP library flushes after every frame with a payload. The [`BufferedStream`] ignores these flushes.
//! Instead, the owner of the connection calls [`write_out`](BufferedStream::write_out) when all its requests are pending, so
//! that one system call sends many responses. Together with the driver in `connection.rs`, this raised small reads from
//! 59,000 to 103,000 a second. Memory stays limited: when the buffer is full, `poll_write` writes it out first, and so passes
//! on the flow control of TCP.
//!
//! **PINGs.** The HTTP library responds to every PING and cannot limit them. The [`FrameFilter`] therefore parses the frame
//! headers of both directions, and ends the connection with the GOAWAY frame that etcd would send. The limits protect the
//! server from clients that ping without need, and whose PINGs then cost more than their requests. The same rules are in
//! grpc-go (`handlePing` in `internal/transport/http2_server.go`), which etcd configures with `--grpc-keepalive-min-time`.
//! A client that works with etcd must not be disconnected here, so the exceptions are the same.
//!
//! **BDP PINGs.** grpc-go sends a PING after each response, to estimate the bandwidth-delay product (BDP) for its flow control
//! window (`internal/transport/bdp_estimator.go`). That doubles the packets and wakes of a quiet server. The client sends no
//! other BDP PING until it has the ACK, and has no timeout for it. So this ACK waits until the connection has sent enough for
//! the window to matter. All other PINGs get theirs at once, as RFC 9113 recommends in section 6.7.
//!
//! **`:authority`.** See `authority.rs`.

use std::collections::HashSet;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::authority;

/// Maximum size of the buffer. A longer write goes directly to the stream. Long responses come in frames of 16 KiB, and
/// a system call costs about as much as copying one of them.
const MAX_BUFFER: usize = 128 << 10;
/// Capacity of an empty buffer. Thousands of idle connections must not need more memory.
const IDLE_BUFFER: usize = 16 << 10;
/// Most bytes that [`BufferedStream::poll_half_closed`] reads.
const READ_AHEAD: usize = 1 << 10;
/// The first bytes of an HTTP/2 client (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The debug data of the GOAWAY frame. gRPC clients that receive it send fewer PINGs when they reconnect.
/// They double their interval each time.
const TOO_MANY_PINGS: &[u8] = b"too_many_pings";
/// Minimum interval between the PINGs of a client without open streams. A client without requests has no
/// reason to check its connection (`PermitWithoutStream` is false in etcd).
const MIN_TIME_WITHOUT_STREAMS: Duration = Duration::from_secs(2 * 60 * 60);
/// A client may send this many PINGs too early. The next one ends the connection.
const MAX_PING_STRIKES: u32 = 2;

/// The ACK frame for a BDP PING of grpc-go, whose payload is constant.
const BDP_ACK: [u8; 17] = [0, 0, 8, frame_type::PING, FLAG_ACK, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];
/// Bytes that a connection sends between two of these: half of the client's initial window. The window grows only if two
/// thirds of it arrive before an ACK.
const BYTES_PER_BDP_ACK: usize = 32 << 10;

/// Frame types (RFC 9113, section 6).
mod frame_type {
    pub(super) const DATA: u8 = 0;
    pub(super) const HEADERS: u8 = 1;
    pub(super) const RST_STREAM: u8 = 3;
    pub(super) const PING: u8 = 6;
    pub(super) const GOAWAY: u8 = 7;
}

/// Marks a PING frame as a response.
const FLAG_ACK: u8 = 1;
/// Marks the last DATA or HEADERS frame of a stream.
const FLAG_END_STREAM: u8 = 1;
/// Marks a HEADERS frame that begins with the length of its padding.
const FLAG_PADDED: u8 = 8;
/// Marks a HEADERS frame whose fields follow five bytes for the priority.
const FLAG_PRIORITY: u8 = 0x20;
/// The error code `ENHANCE_YOUR_CALM` (RFC 9113, section 7). It means that the peer causes too much load.
const ENHANCE_YOUR_CALM: u32 = 11;
/// Three bytes for the length of the payload, one each for type and flags, and four for the stream.
const FRAME_HEADER_LENGTH: usize = 9;

/// A byte stream with a write buffer. The HTTP library and the owner of the connection each have a clone.
/// Both use it in the same task, so the lock is never contended.
pub(super) struct BufferedStream<S>(Arc<Mutex<Inner<S>>>);

struct Inner<S> {
    stream: S,
    /// Bytes that the HTTP library has written.
    buffer: Vec<u8>,
    /// Length of the part of the buffer that the stream has accepted.
    written: usize,
    /// Bytes of the client that the HTTP library has not read yet.
    ahead: Vec<u8>,
    frames: FrameFilter,
    /// Whether the client has sent too many PINGs, so that nothing follows the GOAWAY frame.
    is_closed: bool,
}

impl<S> Clone for BufferedStream<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> BufferedStream<S> {
    /// Requires an interval of `min_ping_time` between PINGs from `stream`.
    pub(super) fn new(stream: S, min_ping_time: Duration) -> Self {
        let frames = FrameFilter::new(min_ping_time);
        let (buffer, ahead) = (Vec::new(), Vec::new());
        Self(Arc::new(Mutex::new(Inner { stream, buffer, written: 0, ahead, frames, is_closed: false })))
    }

    /// Completes when an HTTP/1.1 client has closed its side of the connection, or all of it.
    ///
    /// The HTTP library does not read while it responds, so this function reads ahead.
    pub(super) fn poll_half_closed(&self, context: &mut Context<'_>) -> Poll<()> {
        let inner = &mut *self.0.lock();
        if !matches!(inner.frames.protocol, Protocol::Other) || !inner.ahead.is_empty() {
            return Poll::Pending;
        }
        let mut bytes = [0; READ_AHEAD];
        let mut buffer = ReadBuf::new(&mut bytes);
        let _the_library_gets_it_too = ready!(Pin::new(&mut inner.stream).poll_read(context, &mut buffer));
        inner.ahead.extend_from_slice(buffer.filled());
        // The HTTP library may be waiting for these bytes, or for the end.
        context.waker().wake_by_ref();
        if inner.ahead.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Writes the buffer to the stream. Then releases the memory that a long response needed.
    pub(super) fn write_out(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.lock();
        ready!(inner.write_out(context))?;
        inner.buffer.shrink_to(IDLE_BUFFER);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> Inner<S> {
    /// A stream that accepts only a part keeps the task waiting. `written` then remembers the position.
    fn write_out(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.buffer[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                accepted => self.written += accepted,
            }
        }
        self.buffer.clear();
        self.written = 0;
        Pin::new(&mut self.stream).poll_flush(context)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for BufferedStream<S> {
    /// Reports the end of the stream once the client has sent too many PINGs, so that the HTTP library closes the
    /// connection.
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.lock();
        if inner.is_closed {
            return Poll::Ready(Ok(()));
        }
        if !inner.ahead.is_empty() {
            let length = inner.ahead.len().min(buffer.remaining());
            buffer.put_slice(&inner.ahead[..length]);
            inner.ahead.drain(..length);
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut inner.stream).poll_read(context, buffer))?;
        if let Err(goaway) = inner.frames.received(&mut buffer.filled_mut()[before..]) {
            inner.buffer.extend_from_slice(&goaway);
            inner.is_closed = true;
            // The bytes of this read are discarded, because the connection ends now.
            buffer.set_filled(before);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for BufferedStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let inner = &mut *self.0.lock();
        if inner.is_closed {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let mut accepted: usize = slices.iter().map(|slice| slice.len()).sum();
        if inner.frames.withholds(slices, accepted) {
            return Poll::Ready(Ok(accepted));
        }
        if inner.buffer.len() + accepted > MAX_BUFFER {
            ready!(inner.write_out(context))?;
        }
        if accepted > MAX_BUFFER {
            // The buffer is empty here. The stream may accept only a part, and the library then writes the rest.
            accepted = ready!(Pin::new(&mut inner.stream).poll_write_vectored(context, slices))?;
        } else {
            if inner.buffer.len() + accepted > inner.buffer.capacity().max(IDLE_BUFFER) {
                // Grows once to the full size, because a vector that doubles would copy its content several
                // times.
                inner.buffer.reserve_exact(MAX_BUFFER - inner.buffer.len());
            }
            slices.iter().for_each(|slice| inner.buffer.extend_from_slice(slice));
        }
        let mut remaining = accepted;
        for slice in slices {
            let length = slice.len().min(remaining);
            inner.frames.sent(&slice[..length]);
            remaining -= length;
        }
        if inner.frames.releases_bdp_ack() {
            inner.buffer.extend_from_slice(&BDP_ACK);
        }
        Poll::Ready(Ok(accepted))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing: the owner decides when to write, see [`write_out`](Self::write_out).
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.lock();
        ready!(inner.write_out(context))?;
        Pin::new(&mut inner.stream).poll_shutdown(context)
    }
}

/// Inspects the frames of one connection.
struct FrameFilter {
    /// Decides whether there are frames to parse.
    protocol: Protocol,
    incoming: FrameParser,
    outgoing: FrameParser,
    enforcement: KeepaliveEnforcement,
    /// Whether the requests have an invalid `:authority`; none before the first one. Later requests may refer to that of the first,
    /// or send it again.
    replaces_authority: Option<bool>,
    /// Whether the client waits for a [`BDP_ACK`].
    owes_bdp_ack: bool,
    /// Bytes that were sent since the last one.
    since_bdp_ack: usize,
}

/// The protocol of the client. On a connection without TLS, only its first bytes show it.
enum Protocol {
    /// The client has sent only a part of the HTTP/2 preface, with this many bytes.
    Unknown(usize),
    /// The preface is complete, and frames follow.
    Http2,
    /// HTTP/1.1, which has no PINGs.
    Other,
}

impl FrameFilter {
    fn new(min_time: Duration) -> Self {
        Self {
            protocol: Protocol::Unknown(0),
            incoming: FrameParser::default(),
            outgoing: FrameParser::default(),
            enforcement: KeepaliveEnforcement::new(min_time),
            replaces_authority: None,
            owes_bdp_ack: false,
            since_bdp_ack: 0,
        }
    }

    /// Parses bytes from the client, and replaces an invalid `:authority` in them. A client sends its first request at once,
    /// so the value is not distributed over several reads.
    ///
    /// # Errors
    /// The GOAWAY frame for a client that has exceeded the limit.
    fn received(&mut self, mut bytes: &mut [u8]) -> Result<(), Vec<u8>> {
        if let Protocol::Unknown(matched) = self.protocol {
            let length = (PREFACE.len() - matched).min(bytes.len());
            self.protocol = match &PREFACE[matched..matched + length] {
                expected if *expected != bytes[..length] => Protocol::Other,
                _ if matched + length == PREFACE.len() => Protocol::Http2,
                _ => Protocol::Unknown(matched + length),
            };
            bytes = &mut bytes[length..];
        }
        if !matches!(self.protocol, Protocol::Http2) {
            return Ok(());
        }
        let mut allowed = true;
        let enforcement = &mut self.enforcement;
        let mut requests = Vec::new();
        self.incoming.parse(bytes, |frame, payload| {
            allowed &= enforcement.received(frame, Instant::now);
            if self.replaces_authority != Some(false) && frame.kind == frame_type::HEADERS {
                requests.push((frame.flags, payload));
            }
        });
        for (flags, payload) in requests {
            let before_fields =
                usize::from(flags & FLAG_PADDED != 0) + if flags & FLAG_PRIORITY == 0 { 0 } else { 5 };
            let fields = bytes[payload].get_mut(before_fields..).unwrap_or_default();
            let is_replaced = authority::make_valid(fields);
            self.replaces_authority = Some(is_replaced || self.replaces_authority == Some(true));
        }
        if allowed {
            return Ok(());
        }
        // Within another frame there is no place for a GOAWAY. The client does not read then anyway.
        Err(match self.outgoing.is_between_frames() {
            true => goaway_enhance_your_calm(enforcement.last_stream, TOO_MANY_PINGS),
            false => Vec::new(),
        })
    }

    /// Parses bytes to the client.
    fn sent(&mut self, bytes: &[u8]) {
        if matches!(self.protocol, Protocol::Http2) {
            let enforcement = &mut self.enforcement;
            self.outgoing.parse(bytes, |frame, _| enforcement.sent(frame));
            self.since_bdp_ack = self.since_bdp_ack.saturating_add(bytes.len());
        }
    }

    /// Whether a write of this length is only a [`BDP_ACK`], which must wait.
    fn withholds(&mut self, slices: &[IoSlice<'_>], length: usize) -> bool {
        let is_ack = length == BDP_ACK.len()
            && *slices[0] == BDP_ACK
            && matches!(self.protocol, Protocol::Http2)
            && self.outgoing.is_between_frames();
        if !is_ack || self.owes_bdp_ack {
            return false;
        }
        self.owes_bdp_ack = self.since_bdp_ack < BYTES_PER_BDP_ACK;
        self.since_bdp_ack = 0;
        self.owes_bdp_ack
    }

    /// Whether the [`BDP_ACK`] that was withheld must be sent now.
    fn releases_bdp_ack(&mut self) -> bool {
        // No frame may come between HEADERS and CONTINUATION.
        let is_due = self.since_bdp_ack >= BYTES_PER_BDP_ACK && self.outgoing.is_after(frame_type::DATA);
        is_due && std::mem::take(&mut self.owes_bdp_ack)
    }
}

/// gRPC's keepalive enforcement policy for one connection: counts a strike for each PING that comes too early.
#[derive(Debug)]
struct KeepaliveEnforcement {
    /// Minimum interval between PINGs while a stream is open.
    min_time: Duration,
    /// When the last PING arrived, whether it was allowed or not.
    last_ping: Option<Instant>,
    /// PINGs that came too early since the last response.
    strikes: u32,
    /// Whether the server has sent a response since the last PING.
    responded: bool,
    /// Streams whose response is not complete. `--max-concurrent-streams` limits their number.
    open_streams: HashSet<u32>,
    /// The highest stream of the client. In a GOAWAY frame it tells which requests may have been executed.
    last_stream: u32,
}

impl KeepaliveEnforcement {
    fn new(min_time: Duration) -> Self {
        Self {
            min_time,
            last_ping: None,
            strikes: 0,
            responded: false,
            open_streams: HashSet::new(),
            last_stream: 0,
        }
    }

    /// Processes a frame from the client. Returns `false` if it is one PING too many.
    fn received(&mut self, frame: Frame, now: impl FnOnce() -> Instant) -> bool {
        match frame.kind {
            // A second HEADERS frame of a stream contains trailers. New streams always have a higher number.
            frame_type::HEADERS if frame.stream > self.last_stream => {
                self.last_stream = frame.stream;
                self.open_streams.insert(frame.stream);
            }
            frame_type::RST_STREAM => {
                self.open_streams.remove(&frame.stream);
            }
            frame_type::PING if frame.flags & FLAG_ACK == 0 => return self.pinged(now()),
            _ => {}
        }
        true
    }

    /// Processes a frame to the client. A response resets the strikes at the next PING, because clients also use PINGs to
    /// measure the bandwidth of responses.
    fn sent(&mut self, frame: Frame) {
        let is_response = matches!(frame.kind, frame_type::HEADERS | frame_type::DATA);
        self.responded |= is_response;
        if frame.kind == frame_type::RST_STREAM || is_response && frame.flags & FLAG_END_STREAM != 0 {
            self.open_streams.remove(&frame.stream);
        }
    }

    /// Counts a strike if the PING came too early. Returns `false` at the third strike.
    fn pinged(&mut self, now: Instant) -> bool {
        let min_time = if self.open_streams.is_empty() { MIN_TIME_WITHOUT_STREAMS } else { self.min_time };
        let too_early = self.last_ping.is_some_and(|last| now.saturating_duration_since(last) < min_time);
        self.last_ping = Some(now);
        if std::mem::take(&mut self.responded) {
            self.strikes = 0;
        } else if too_early {
            self.strikes += 1;
        }
        self.strikes <= MAX_PING_STRIKES
    }
}

/// The header of an HTTP/2 frame without its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
}

/// Parses the frame headers in one direction of a connection and skips the payloads.
#[derive(Debug, Default)]
struct FrameParser {
    header: [u8; FRAME_HEADER_LENGTH],
    /// Bytes of the header that were received.
    received: usize,
    /// Remaining bytes of the payload.
    payload: usize,
}

impl FrameParser {
    /// Whether the next byte begins a frame.
    fn is_between_frames(&self) -> bool {
        self.received == 0 && self.payload == 0
    }

    /// Whether the last byte completed a frame of this type.
    fn is_after(&self, kind: u8) -> bool {
        self.is_between_frames() && self.header[3] == kind
    }

    /// Parses the next bytes and calls `on_frame` for each header that they complete, with the place of its payload as far as
    /// they have it.
    fn parse(&mut self, bytes: &[u8], mut on_frame: impl FnMut(Frame, Range<usize>)) {
        let mut at = 0;
        while at < bytes.len() {
            let skipped = self.payload.min(bytes.len() - at);
            self.payload -= skipped;
            at += skipped;
            let copied = (FRAME_HEADER_LENGTH - self.received).min(bytes.len() - at);
            self.header[self.received..self.received + copied].copy_from_slice(&bytes[at..at + copied]);
            self.received += copied;
            at += copied;
            if self.received == FRAME_HEADER_LENGTH {
                self.received = 0;
                let [a, b, c, kind, flags, s @ ..] = self.header;
                self.payload = u32::from_be_bytes([0, a, b, c]) as usize;
                let frame = Frame { kind, flags, stream: u32::from_be_bytes(s) & 0x7fff_ffff };
                on_frame(frame, at..bytes.len().min(at + self.payload));
            }
        }
    }
}

/// Encodes a GOAWAY frame with the error code `ENHANCE_YOUR_CALM`.
fn goaway_enhance_your_calm(last_stream: u32, debug_data: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(FRAME_HEADER_LENGTH + 8 + debug_data.len());
    let length = u32::try_from(8 + debug_data.len()).unwrap_or(u32::MAX);
    frame.extend_from_slice(&length.to_be_bytes()[1..]);
    frame.extend_from_slice(&[frame_type::GOAWAY, 0, 0, 0, 0, 0]);
    frame.extend_from_slice(&last_stream.to_be_bytes());
    frame.extend_from_slice(&ENHANCE_YOUR_CALM.to_be_bytes());
    frame.extend_from_slice(debug_data);
    frame
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    const MIN_TIME: Duration = Duration::from_secs(5);
    const PING: Frame = Frame { kind: frame_type::PING, flags: 0, stream: 0 };
    const REQUEST: Frame = Frame { kind: frame_type::HEADERS, flags: 0, stream: 1 };
    const RESPONSE: Frame = Frame { kind: frame_type::DATA, flags: 0, stream: 1 };
    const END: Frame = Frame { kind: frame_type::HEADERS, flags: FLAG_END_STREAM, stream: 1 };

    fn encode(frame: Frame, payload: &[u8]) -> Vec<u8> {
        let mut bytes = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
        bytes.extend([frame.kind, frame.flags]);
        bytes.extend(frame.stream.to_be_bytes());
        bytes.extend(payload);
        bytes
    }

    #[tokio::test]
    async fn sends_nothing_before_write_out() {
        let (mut client, server) = duplex(1 << 20);
        let owner = BufferedStream::new(server, MIN_TIME);
        let mut library = owner.clone();
        for word in ["one ", "two ", "three"] {
            library.write_all(word.as_bytes()).await.unwrap();
            library.flush().await.unwrap();
        }
        let mut received = [0; 64];
        assert!(futures_util::poll!(std::pin::pin!(client.read(&mut received))).is_pending());
        poll_fn(|context| owner.write_out(context)).await.unwrap();
        let length = client.read(&mut received).await.unwrap();
        assert_eq!(&received[..length], b"one two three");
    }

    #[tokio::test]
    async fn keeps_all_bytes_in_order_with_any_sizes() {
        for pipe in [7, 1000, 20_000, 1 << 20] {
            let (mut client, server) = duplex(pipe);
            let owner = BufferedStream::new(server, MIN_TIME);
            let mut library = owner.clone();
            let half = MAX_BUFFER / 2;
            let sizes =
                [1, 300, IDLE_BUFFER, 9, 3 * MAX_BUFFER, MAX_BUFFER - 1, 2, MAX_BUFFER, half, half, 1, 40];
            let expected: Vec<u8> =
                sizes.iter().zip(0_u8..).flat_map(|(size, byte)| vec![byte; *size]).collect();
            let (mut received, content) = (Vec::new(), expected.clone());
            let write = async move {
                let mut rest = &content[..];
                for size in sizes {
                    library.write_all(&rest[..size]).await.unwrap();
                    rest = &rest[size..];
                }
                library.shutdown().await.unwrap();
                drop((library, owner));
            };
            let (read, ()) = tokio::join!(client.read_to_end(&mut received), write);
            read.unwrap();
            assert!(received == expected, "through a pipe of {pipe} bytes");
        }
    }

    #[tokio::test]
    async fn disconnects_a_client_that_sends_too_many_pings() {
        let (mut client, server) = duplex(4096);
        let mut server = BufferedStream::new(server, MIN_TIME);
        client.write_all(PREFACE).await.unwrap();
        for _ in 0..4 {
            client.write_all(&encode(PING, &[0; 8])).await.unwrap();
        }
        let mut seen = Vec::new();
        server.read_to_end(&mut seen).await.unwrap();
        assert!(server.write_all(b"a response").await.is_err());
        poll_fn(|context| server.write_out(context)).await.unwrap();
        drop(server);
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert!(received.ends_with(b"\0\0\0\x0btoo_many_pings"), "{received:?}");
    }

    /// The bytes that an HTTP/2 client receives if the library makes these writes.
    async fn received_after(writes: &[&[u8]]) -> Vec<u8> {
        let (mut client, server) = duplex(1 << 20);
        let mut server = BufferedStream::new(server, MIN_TIME);
        client.write_all(PREFACE).await.unwrap();
        server.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        for bytes in writes {
            server.write_all(bytes).await.unwrap();
        }
        server.shutdown().await.unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        received
    }

    #[tokio::test]
    async fn acknowledges_a_bdp_ping_only_after_many_bytes() {
        let (ack, small) = (&BDP_ACK[..], &encode(RESPONSE, &[1])[..]);
        let large = &encode(RESPONSE, &[1; BYTES_PER_BDP_ACK + 1])[..];
        assert_eq!(received_after(&[small, ack, small]).await, [small, small].concat());
        assert!(received_after(&[large, ack]).await == [large, ack].concat());
        let (most, rest) = large.split_at(large.len() - 1);
        assert!(received_after(&[ack, most, rest, large]).await == [large, ack, large].concat());
    }

    #[tokio::test]
    async fn withholds_neither_other_acks_nor_values_that_look_like_one() {
        let keepalive = encode(Frame { flags: FLAG_ACK, ..PING }, &[0; 8]);
        assert_eq!(received_after(&[&BDP_ACK, &keepalive]).await, keepalive);
        let data = encode(RESPONSE, &BDP_ACK);
        assert_eq!(received_after(&[&data[..FRAME_HEADER_LENGTH], &BDP_ACK]).await, data);
    }

    #[tokio::test]
    async fn does_not_change_other_protocols() {
        let (mut client, server) = duplex(4096);
        let mut server = BufferedStream::new(server, MIN_TIME);
        let request = b"PRINT / HTTP/1.1\r\nhost: a\r\n\r\n";
        client.write_all(request).await.unwrap();
        client.shutdown().await.unwrap();
        let mut seen = Vec::new();
        server.read_to_end(&mut seen).await.unwrap();
        assert_eq!(seen, request);
    }

    /// A client with one open stream.
    struct Client {
        enforcement: KeepaliveEnforcement,
        now: Instant,
    }

    impl Client {
        fn new() -> Self {
            let mut enforcement = KeepaliveEnforcement::new(MIN_TIME);
            enforcement.received(REQUEST, Instant::now);
            Self { enforcement, now: Instant::now() }
        }

        fn ping_after(&mut self, seconds: u64) -> bool {
            self.now += Duration::from_secs(seconds);
            let now = self.now;
            self.enforcement.received(PING, || now)
        }
    }

    #[test]
    fn allows_a_ping_every_min_time_with_an_open_stream() {
        let mut client = Client::new();
        assert!((0..100).all(|_| client.ping_after(5)));
    }

    #[test]
    fn rejects_the_third_early_ping() {
        let mut client = Client::new();
        let allowed: Vec<bool> = (0..4).map(|_| client.ping_after(1)).collect();
        assert_eq!(allowed, [true, true, true, false]);
    }

    #[test]
    fn a_response_resets_the_strikes() {
        let mut client = Client::new();
        for _ in 0..100 {
            client.enforcement.sent(RESPONSE);
            assert!(client.ping_after(0));
        }
    }

    #[test]
    fn allows_few_pings_without_streams() {
        let mut client = Client::new();
        client.enforcement.sent(END);
        let allowed: Vec<bool> = (0..4).map(|_| client.ping_after(60)).collect();
        assert_eq!(allowed, [true, true, true, false]);
    }

    #[test]
    fn does_not_count_responses_to_pings_of_the_server() {
        let mut client = Client::new();
        let ack = Frame { flags: FLAG_ACK, ..PING };
        assert!((0..100).all(|_| client.enforcement.received(ack, Instant::now)));
    }

    #[test]
    fn parses_frames_in_pieces_of_any_size() {
        let mut bytes = encode(REQUEST, &[7; 300]);
        bytes.extend(encode(PING, &[0; 8]));
        bytes.extend(encode(RESPONSE, &[]));
        bytes.extend(goaway_enhance_your_calm(5, TOO_MANY_PINGS));
        for size in [1, 2, 8, 9, 10, 100, 1000] {
            let (mut parser, mut seen) = (FrameParser::default(), Vec::new());
            bytes.chunks(size).for_each(|piece| parser.parse(piece, |frame, _| seen.push(frame.kind)));
            let expected = [frame_type::HEADERS, frame_type::PING, frame_type::DATA, frame_type::GOAWAY];
            assert_eq!(seen, expected, "pieces of {size}");
            assert!(parser.is_between_frames());
        }
    }

    #[test]
    fn knows_whether_a_frame_is_complete() {
        let mut parser = FrameParser::default();
        let bytes = encode(RESPONSE, &[1, 2, 3]);
        for (piece, complete) in [(&bytes[..5], false), (&bytes[5..10], false), (&bytes[10..], true)] {
            parser.parse(piece, |_, _| {});
            assert_eq!(parser.is_between_frames(), complete);
        }
    }
}
