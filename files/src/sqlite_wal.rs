//! Reads the write-ahead log of SQLite with its checksums (section 4 of <https://sqlite.org/fileformat2.html>).
//!
//! SQLite itself ends the log at the first invalid frame, and does not tell what follows.

use std::io::{self, Read};

/// Bytes before the first frame.
const HEADER: usize = 32;
/// Bytes before the page of a frame.
const FRAME_HEADER: usize = 24;
/// The first number of the header. Its lowest bit is set if checksums read numbers in big-endian order.
const MAGIC: u32 = 0x377f_0682;

/// A page that a transaction has written.
#[derive(Debug)]
pub struct Frame<'a> {
    /// Where it begins in the log, bytes.
    pub offset: u64,
    /// The number of the page, from one.
    pub number: u32,
    /// The content of the page.
    pub page: &'a [u8],
    /// Whether it ends a transaction. False in what remains of an earlier use of the file.
    pub is_commit: bool,
    /// Whether it belongs to this use of the file, and its checksum continues the one that is stored before it.
    pub is_valid: bool,
}

/// The frames of a log.
#[derive(Debug)]
pub struct SqliteWal<R> {
    input: R,
    header: [u8; HEADER],
    frame: Vec<u8>,
    offset: u64,
    checksum: [u32; 2],
}

impl<R: Read> SqliteWal<R> {
    /// Reads the header; none if it is invalid.
    ///
    /// # Errors
    /// The input fails, or ends within the header.
    pub fn new(mut input: R) -> io::Result<Option<Self>> {
        let mut header = [0; HEADER];
        input.read_exact(&mut header)?;
        let (page_size, checksum) = (number(&header, 8), [24, 28].map(|at| number(&header, at)));
        let is_valid = number(&header, 0) & !1 == MAGIC
            && page_size.is_power_of_two()
            && (512..=65_536).contains(&page_size)
            && add(&header, [0, 0], &header[..24]) == checksum;
        Ok(is_valid.then(|| {
            let frame = vec![0; FRAME_HEADER + page_size as usize];
            Self { input, header, frame, offset: HEADER as u64, checksum }
        }))
    }

    /// Reads the next frame; none at the end.
    ///
    /// # Errors
    /// The input fails, or ends within the frame.
    pub fn next_frame(&mut self) -> io::Result<Option<Frame<'_>>> {
        let Self { input, header, frame, .. } = self;
        if input.read(&mut frame[..1])? == 0 {
            return Ok(None);
        }
        input.read_exact(&mut frame[1..])?;
        let (offset, page) = (self.offset, &frame[FRAME_HEADER..]);
        self.offset += frame.len() as u64;
        let computed = add(header, add(header, self.checksum, &frame[..8]), page);
        self.checksum = [16, 20].map(|at| number(frame, at));
        let has_salt = frame[8..16] == header[16..24];
        let (is_commit, is_valid) =
            (has_salt && number(frame, 4) != 0, has_salt && computed == self.checksum);
        Ok(Some(Frame { offset, number: number(frame, 0), page, is_commit, is_valid }))
    }
}

fn number(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// Continues a checksum of the log with this header.
fn add(header: &[u8; HEADER], sums: [u32; 2], bytes: &[u8]) -> [u32; 2] {
    let is_big_endian = number(header, 0) & 1 == 1;
    bytes.chunks_exact(8).fold(sums, |[first, second], pair| {
        let word = |at| if is_big_endian { number(pair, at) } else { number(pair, at).swap_bytes() };
        let first = first.wrapping_add(word(0)).wrapping_add(second);
        [first, second.wrapping_add(word(4)).wrapping_add(first)]
    })
}
