//! Framing and primitive types: a message is a [`Header`] and a body of 8-byte words, all numbers
//! little-endian.
//!
//! ```text
//! byte    0       4      5        6        8
//!         | words | kind | schema | unused | body: 8 * words bytes
//! ```
//!
//! Texts end with a NUL and are padded with zeros to a whole word. Blobs have their length in front and are
//! padded in the same way.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use thiserror::Error;

/// The alignment of everything on the wire, in bytes.
pub const WORD: usize = 8;

/// The length of a header in bytes.
pub const HEADER_LENGTH: usize = WORD;

/// Why a message cannot be encoded: the protocol cannot represent it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum EncodeError {
    /// A text contains a NUL. The receiver would silently drop the rest of the text.
    #[error("a text contains a NUL character")]
    NulInText,
    /// The message is longer than the 4 GiB that a node accepts.
    #[error("message of {0} bytes is too long")]
    TooLong(usize),
    /// The statement has more parameters than the protocol can count.
    #[error("{0} parameters are too many")]
    TooManyParameters(usize),
    /// A row does not have one value for each column.
    #[error("row has {found} values for {expected} columns")]
    Ragged {
        /// The number of columns.
        expected: usize,
        /// The number of values.
        found: usize,
    },
}

/// Why bytes are not a valid message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The message ends too early.
    #[error("message is truncated")]
    Truncated,
    /// The message has bytes after its last field.
    #[error("message has {0} bytes too many")]
    TooLong(usize),
    /// The message type is unknown.
    #[error("unknown message type {0}")]
    UnknownMessage(u8),
    /// The schema version of the message is unknown.
    #[error("unknown schema {schema} of message type {kind}")]
    UnknownSchema {
        /// The message type.
        kind: u8,
        /// The schema version.
        schema: u8,
    },
    /// The type of a value is unknown.
    #[error("unknown value type {0}")]
    UnknownType(u8),
    /// The role of a member is unknown.
    #[error("unknown role {0}")]
    UnknownRole(u64),
    /// A text is not UTF-8.
    #[error("a text is not UTF-8")]
    NotUtf8,
    /// A number is out of the range of its field.
    #[error("number {0} is out of range")]
    OutOfRange(u64),
}

/// The header of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The length of the body in words of 8 bytes.
    pub words: u32,
    /// The message type. Requests and responses are numbered separately.
    pub kind: u8,
    /// The schema version of the body.
    pub schema: u8,
}

impl Header {
    /// Decodes a header. Its last two bytes are unused.
    #[must_use]
    pub fn decode(bytes: [u8; HEADER_LENGTH]) -> Self {
        let [w0, w1, w2, w3, kind, schema, _, _] = bytes;
        let words = u32::from_le_bytes([w0, w1, w2, w3]);
        Self { words, kind, schema }
    }

    /// The length of the body in bytes.
    #[must_use]
    pub fn body_length(self) -> u64 {
        u64::from(self.words) * WORD as u64
    }
}

/// Appends a message whose body is written by `body`. On an error `out` is unchanged.
pub(super) fn encode_message(
    out: &mut BytesMut,
    (kind, schema): (u8, u8),
    body: impl FnOnce(&mut Encoder<'_>) -> Result<(), EncodeError>,
) -> Result<(), EncodeError> {
    let start = out.len();
    out.put_bytes(0, HEADER_LENGTH);
    let mut encoder = Encoder::new(out);
    let written = body(&mut encoder).and_then(|()| {
        let length = encoder.length();
        u32::try_from(length).map_err(|_| EncodeError::TooLong(length))
    });
    match written {
        Ok(length) => {
            let words = length / WORD as u32;
            out[start..start + 4].copy_from_slice(&words.to_le_bytes());
            out[start + 4..start + 6].copy_from_slice(&[kind, schema]);
            Ok(())
        }
        Err(error) => {
            out.truncate(start);
            Err(error)
        }
    }
}

/// Rounds a length up to whole words.
fn padded(length: usize) -> Option<usize> {
    length.checked_next_multiple_of(WORD)
}

/// Appends fields to the body of a message. The body must begin at a word boundary.
pub(super) struct Encoder<'a> {
    out: &'a mut BytesMut,
    start: usize,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(out: &'a mut BytesMut) -> Self {
        let start = out.len();
        Self { out, start }
    }

    pub(super) fn u8(&mut self, number: u8) {
        self.out.put_u8(number);
    }

    pub(super) fn u32(&mut self, number: u32) {
        self.out.put_u32_le(number);
    }

    pub(super) fn u64(&mut self, number: u64) {
        self.out.put_u64_le(number);
    }

    pub(super) fn text(&mut self, text: &str) -> Result<(), EncodeError> {
        if text.as_bytes().contains(&0) {
            return Err(EncodeError::NulInText);
        }
        self.out.put_slice(text.as_bytes());
        self.out.put_u8(0);
        self.pad();
        Ok(())
    }

    pub(super) fn blob(&mut self, blob: &[u8]) {
        self.u64(blob.len() as u64);
        self.out.put_slice(blob);
        self.pad();
    }

    /// Appends words that are already encoded.
    pub(super) fn raw(&mut self, words: &[u8]) {
        self.out.put_slice(words);
    }

    /// Appends zeros up to the next word boundary.
    pub(super) fn pad(&mut self) {
        let length = self.length();
        let missing = length.next_multiple_of(WORD) - length;
        self.out.put_bytes(0, missing);
    }

    fn length(&self) -> usize {
        self.out.len() - self.start
    }
}

/// Reads the fields of a body in order. Blobs share the memory of the body.
pub(super) struct Decoder {
    rest: Bytes,
}

impl Decoder {
    pub(super) fn new(body: Bytes) -> Self {
        Self { rest: body }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn u8(&mut self) -> Result<u8, DecodeError> {
        self.rest.try_get_u8().map_err(|_| DecodeError::Truncated)
    }

    pub(super) fn u32(&mut self) -> Result<u32, DecodeError> {
        self.rest.try_get_u32_le().map_err(|_| DecodeError::Truncated)
    }

    pub(super) fn u64(&mut self) -> Result<u64, DecodeError> {
        self.rest.try_get_u64_le().map_err(|_| DecodeError::Truncated)
    }

    pub(super) fn i64(&mut self) -> Result<i64, DecodeError> {
        self.u64().map(u64::cast_signed)
    }

    /// Returns the next word without consuming it.
    pub(super) fn peek(&self) -> Result<u64, DecodeError> {
        self.rest.first_chunk().map(|word| u64::from_le_bytes(*word)).ok_or(DecodeError::Truncated)
    }

    /// Reads `length` bytes and skips their padding. `offset` is the distance of the first byte from a word
    /// boundary.
    pub(super) fn bytes(&mut self, offset: usize, length: usize) -> Result<Bytes, DecodeError> {
        let end = offset.checked_add(length).and_then(padded).ok_or(DecodeError::Truncated)? - offset;
        if end > self.rest.len() {
            return Err(DecodeError::Truncated);
        }
        let bytes = self.rest.slice(..length);
        self.rest.advance(end);
        Ok(bytes)
    }

    pub(super) fn text(&mut self) -> Result<String, DecodeError> {
        String::from_utf8(self.until_nul()?).map_err(|_| DecodeError::NotUtf8)
    }

    /// The address of a node. Raft accepts any bytes, and one invalid address must not hide the other members.
    pub(super) fn address(&mut self) -> Result<String, DecodeError> {
        Ok(String::from_utf8_lossy(&self.until_nul()?).into_owned())
    }

    fn until_nul(&mut self) -> Result<Vec<u8>, DecodeError> {
        let length = self.rest.iter().position(|byte| *byte == 0).ok_or(DecodeError::Truncated)?;
        Ok(self.bytes(0, length + 1)?[..length].to_vec())
    }

    pub(super) fn blob(&mut self) -> Result<Bytes, DecodeError> {
        let length = usize::try_from(self.u64()?).map_err(|_| DecodeError::Truncated)?;
        self.bytes(0, length)
    }

    /// Takes all bytes that are left.
    pub(super) fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.rest)
    }

    /// Checks that nothing is left.
    pub(super) fn finish(self) -> Result<(), DecodeError> {
        match self.rest.len() {
            0 => Ok(()),
            more => Err(DecodeError::TooLong(more)),
        }
    }
}
