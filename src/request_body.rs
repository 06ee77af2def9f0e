//! The body of a gRPC request on its way to tonic, whose memory follows the bytes that arrived.
//!
//! A message begins with its length, and tonic reserves so much as soon as it has read that. So a client that only
//! announces messages would fill the memory of the server with a few bytes for each. [`RequestBody`] therefore holds
//! the beginning of a large message back until a good part of it has arrived. Small messages, and the rest of large
//! ones, pass without a copy.
//!
//! tonic also keeps the buffer of a decompressed message while its stream is open, and a watch or a lock can wait forever.
//! Their messages may therefore be only a few times larger than what arrived. Reads and writes may have larger ones, but only
//! a few of them run at the same time.
//!
//! In a call with a single request, tonic keeps the decoded message until the client ends its stream. So the end of that
//! message passes only then.

use std::error::Error;
use std::io::{self, Read as _};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use flate2::read::GzDecoder;
use futures_util::future::BoxFuture;
use http_body::{Body as HttpBody, Frame};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Status;

use crate::transport::offload_current_request;

/// The length of the prefix of a gRPC message: a flag for compression and four bytes for the length.
const PREFIX_BYTES: usize = 5;
/// Messages of up to this length pass at once. Every request has a buffer of about this size.
const SMALL_MESSAGE: usize = 4 << 10;
/// A larger message passes when one byte of so many has arrived.
const RESERVED_PER_BYTE: usize = 8;
/// A longer single request is decoded on another thread: if it consists of tiny fields, each MB takes 20 ms or more.
const INLINE_MESSAGE: usize = 256 << 10;

/// The same for a message that is decompressed, in calls that may wait forever.
const INFLATED_PER_BYTE: usize = 8;
/// Such a message may have this length in any case.
const SMALL_INFLATED: usize = 64 << 10;
/// Limits the reads and writes whose message grows by more; others wait.
static INFLATED_CALLS: Semaphore = Semaphore::const_new(8);

/// Takes the permit of a call whose message grows a lot. The call keeps a clone until it responds, because tonic drops the body.
pub(crate) type InflatedPermit = Arc<OnceLock<SemaphorePermit<'static>>>;

/// The messages that a body still has for tonic.
enum Messages {
    /// Any number.
    Stream,
    /// A single one.
    Single,
    /// The end of the single one, which passes when the body ends. As in grpc-go, further messages have no effect.
    Arrived(Bytes),
    /// The same after the end of the body, until the call has its permit and its thread.
    Waiting(BoxFuture<'static, Bytes>),
    /// None.
    Ended,
}

/// The body of a gRPC request. A message that is cut off is an error, with grpc-go's code and text.
pub(crate) struct RequestBody<B> {
    body: B,
    /// tonic rejects a larger message by its prefix, so that passes at once.
    max_message_bytes: usize,
    /// Whether the call may wait forever, so that its compressed messages are checked.
    is_long: bool,
    /// The part of the current message that has not arrived yet, if its beginning has passed.
    remaining: usize,
    /// The beginning of a message that is held back.
    held: BytesMut,
    /// The length of the last message whose beginning has passed.
    length: usize,
    messages: Messages,
    /// For a single request that may be compressed, in a call that is not long.
    permit: Option<InflatedPermit>,
}

impl<B> RequestBody<B> {
    pub(crate) fn new(body: B, max_message_bytes: usize) -> Self {
        let (held, messages) = (BytesMut::new(), Messages::Stream);
        Self {
            body,
            max_message_bytes,
            is_long: false,
            remaining: 0,
            held,
            length: 0,
            messages,
            permit: None,
        }
    }

    /// The body of a call that may wait forever.
    pub(crate) fn of_long_call(body: B, max_message_bytes: usize) -> Self {
        Self { is_long: true, ..Self::new(body, max_message_bytes) }
    }

    /// The same for a method with a single request.
    pub(crate) fn single(self, permit: Option<InflatedPermit>) -> Self {
        Self { messages: Messages::Single, permit, ..self }
    }

    /// Takes the next bytes. Returns those that may pass.
    fn receive(&mut self, data: Bytes) -> Result<Option<Bytes>, Status> {
        if matches!(self.messages, Messages::Arrived(_)) {
            return Ok(None);
        }
        if self.held.is_empty() {
            return self.pass(data);
        }
        self.held.extend_from_slice(&data);
        if self.passing_length(&self.held)?.is_none() {
            return Ok(None);
        }
        let held = std::mem::take(&mut self.held).freeze();
        self.pass(held)
    }

    /// Passes bytes up to a message that must be held back.
    fn pass(&mut self, mut data: Bytes) -> Result<Option<Bytes>, Status> {
        let mut passed = 0;
        loop {
            let part = self.remaining.min(data.len() - passed);
            self.remaining -= part;
            passed += part;
            if part > 0 && self.remaining == 0 && matches!(self.messages, Messages::Single) {
                data.truncate(passed);
                self.messages = Messages::Arrived(data);
                return Ok(None);
            }
            if passed == data.len() {
                return Ok(Some(data));
            }
            let Some(length) = self.passing_length(&data[passed..])? else {
                self.held.extend_from_slice(&data[passed..]);
                data.truncate(passed);
                return Ok((passed > 0).then_some(data));
            };
            if data[passed] != 1 {
                self.permit = None;
            }
            (self.remaining, self.length) = (length, length);
        }
    }

    /// The length of the message that begins with these bytes, with its prefix. None if it must be held back.
    fn passing_length(&self, beginning: &[u8]) -> Result<Option<usize>, Status> {
        let Some([flag, length @ ..]) = beginning.first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        let message = &beginning[PREFIX_BYTES..];
        let may_pass = if length > self.max_message_bytes {
            true
        } else if *flag == 1 && self.is_long {
            message.get(..length).map(check_inflated).transpose()?.is_some()
        } else if *flag == 1 && self.permit.is_some() {
            message.len() >= length
        } else {
            length <= SMALL_MESSAGE.max(beginning.len().saturating_mul(RESERVED_PER_BYTE))
        };
        Ok(may_pass.then_some(PREFIX_BYTES + length))
    }

    /// Passes the end of a single message at the end of the body, unless it must wait for a permit or move.
    fn release(&mut self, message: Bytes) -> Option<Bytes> {
        let grows = || message.get(PREFIX_BYTES..).is_some_and(|content| check_inflated(content).is_err());
        let permit = self.permit.take().filter(|_| grows());
        if permit.is_none() && self.length <= INLINE_MESSAGE {
            self.messages = Messages::Ended;
            return Some(message);
        }
        self.messages = Messages::Waiting(Box::pin(async move {
            offload_current_request().await;
            if let Some(permit) = permit {
                let _never_closed = INFLATED_CALLS.acquire().await.map(|acquired| permit.set(acquired));
            }
            message
        }));
        None
    }

    /// Checks that the body does not end within a message.
    fn end(&mut self) -> Result<(), Status> {
        let held = std::mem::take(&mut self.held).len();
        match std::mem::take(&mut self.remaining) {
            0 if held == 0 => Ok(()),
            0 if held < PREFIX_BYTES => Err(Status::unknown("EOF")),
            _ => Err(Status::unknown("unexpected EOF")),
        }
    }
}

/// Rejects a compressed message that is much larger than its bytes. tonic reports invalid ones.
fn check_inflated(message: &[u8]) -> Result<(), Status> {
    let limit = SMALL_INFLATED.max(message.len().saturating_mul(INFLATED_PER_BYTE)) as u64;
    let inflated = io::copy(&mut GzDecoder::new(message).take(limit + 1), &mut io::sink());
    if inflated.is_ok_and(|length| length > limit) {
        let text = format!("grpc: received message after decompression larger than max {limit}");
        return Err(Status::resource_exhausted(text));
    }
    Ok(())
}

impl<B> HttpBody for RequestBody<B>
where
    B: HttpBody<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin,
{
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        loop {
            match &mut this.messages {
                Messages::Waiting(waiting) => {
                    let message = ready!(waiting.as_mut().poll(context));
                    this.messages = Messages::Ended;
                    return Poll::Ready(Some(Ok(Frame::data(message))));
                }
                Messages::Ended => return Poll::Ready(None),
                _ => {}
            }
            let frame =
                ready!(Pin::new(&mut this.body).poll_frame(context)).transpose().map_err(Into::into)?;
            return Poll::Ready(match frame.map(Frame::into_data) {
                Some(Ok(data)) => match this.receive(data)? {
                    Some(data) => Some(Ok(Frame::data(data))),
                    None => continue,
                },
                _ if let Messages::Arrived(message) = &mut this.messages => {
                    let message = std::mem::take(message);
                    let Some(message) = this.release(message) else { continue };
                    Some(Ok(Frame::data(message)))
                }
                Some(Err(trailers)) => Some(this.end().map(|()| trailers).map_err(Into::into)),
                None => this.end().err().map(|cut_off| Err(cut_off.into())),
            });
        }
    }

    fn is_end_stream(&self) -> bool {
        let is_holding = matches!(self.messages, Messages::Arrived(_) | Messages::Waiting(_));
        self.body.is_end_stream() && !is_holding && self.held.is_empty() && self.remaining == 0
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use futures_util::stream;
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;

    const MAX: usize = 1 << 20;

    /// A message of this length.
    fn message(length: usize) -> Vec<u8> {
        let mut message = vec![0];
        message.extend(u32::try_from(length).expect("a short message").to_be_bytes());
        message.extend((0..length).map(|index| index.to_le_bytes()[0]));
        message
    }

    /// What passes of a body that arrives in pieces of a size.
    async fn passed(bytes: &[u8], size: usize) -> Result<Bytes, Status> {
        let pieces: Vec<_> = bytes.chunks(size).map(Bytes::copy_from_slice).collect();
        let pieces = pieces.into_iter().map(|piece| Ok::<_, Status>(Frame::data(piece)));
        let body = RequestBody::new(StreamBody::new(stream::iter(pieces)), MAX);
        let collected =
            body.collect().await.map_err(|error| *error.downcast::<Status>().expect("a status"))?;
        Ok(collected.to_bytes())
    }

    #[tokio::test]
    async fn all_bytes_pass_in_order() {
        let bytes =
            [message(3), message(100_000), message(0), message(SMALL_MESSAGE + 1), message(9)].concat();
        for size in [1, 4, 6, 1000, 16_384, bytes.len()] {
            assert!(passed(&bytes, size).await.expect("whole messages") == bytes, "pieces of {size}");
        }
    }

    #[test]
    fn tonic_learns_of_a_large_message_when_a_part_of_it_has_arrived() {
        let mut body = RequestBody::new((), MAX);
        let message = Bytes::from(message(100_000));
        let enough = message.len() / RESERVED_PER_BYTE;
        let mut receive = |from: usize, to: usize| body.receive(message.slice(from..to)).expect("valid");
        assert_eq!(receive(0, 6), None);
        assert_eq!(receive(6, enough - 1), None);
        assert_eq!(receive(enough - 1, enough + 1), Some(message.slice(..enough + 1)));
        assert_eq!(receive(enough + 1, message.len()), Some(message.slice(enough + 1..)));
    }

    #[tokio::test]
    async fn a_single_request_is_complete_only_at_the_end_of_the_body() {
        for first in [message(0), message(3), message(100_000)] {
            for size in [1, 6, 16_384] {
                let end = stream::empty::<Result<Frame<Bytes>, Status>>();
                let mut body = RequestBody::new(StreamBody::new(end), MAX).single(None);
                let mut passed = Vec::new();
                for piece in [first.clone(), message(9)].concat().chunks(size) {
                    passed.extend(
                        body.receive(Bytes::copy_from_slice(piece)).expect("valid").unwrap_or_default(),
                    );
                }
                assert!(passed.len() < first.len(), "pieces of {size}");
                passed.extend(body.collect().await.expect("a whole message").to_bytes());
                assert!(passed == first, "pieces of {size}");
            }
        }
    }

    #[test]
    fn a_message_above_the_limit_passes_at_once() {
        let beginning = Bytes::from(message(MAX + 1)).slice(..6);
        assert_eq!(RequestBody::new((), MAX).receive(beginning.clone()).expect("valid"), Some(beginning));
    }

    #[test]
    fn a_call_that_may_wait_forever_takes_no_message_that_grows_a_lot() {
        let compressed = |length: usize| {
            let mut encoder = GzEncoder::new(vec![1, 0, 0, 0, 0], Compression::new(6));
            encoder.write_all(&vec![7; length]).expect("a vector grows");
            let mut message = encoder.finish().expect("a vector grows");
            let length = u32::try_from(message.len() - PREFIX_BYTES).expect("a short message");
            message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
            Bytes::from(message)
        };
        let (small, large) = (compressed(SMALL_INFLATED), compressed(SMALL_INFLATED + 1));
        let mut body = RequestBody::of_long_call((), MAX);
        assert_eq!(body.receive(small.slice(..9)).expect("valid"), None, "it is checked as a whole");
        assert_eq!(body.receive(small.slice(9..)).expect("valid"), Some(small));
        assert_eq!(
            body.receive(large.clone()).expect_err("too large").code(),
            tonic::Code::ResourceExhausted
        );
        assert_eq!(RequestBody::new((), MAX).receive(large.clone()).expect("valid"), Some(large));
    }

    #[tokio::test]
    async fn a_message_that_is_cut_off_has_grpc_gos_error() {
        for (length, arrived, text) in
            [(9, 3, "EOF"), (9, 13, "unexpected EOF"), (100_000, 100, "unexpected EOF")]
        {
            let failed = passed(&message(length)[..arrived], 8).await.expect_err("cut off");
            assert_eq!((failed.code(), failed.message()), (tonic::Code::Unknown, text));
        }
    }
}
