//! A file of the write-ahead log.
//!
//! The log is a sequence of records, one for each batch, which continues from file to file. An offset counts the bytes of
//! all records since the log was created, so it identifies a place in the log forever, like PostgreSQL's LSN.
//!
//! | bytes | header of the file |
//! |---|---|
//! | 8 | magic number with the version of the format |
//! | 8 | member ID of the database that the log belongs to |
//! | 8 | offset of the first record |
//! | 8 | salt: a random number |
//! | 4 + 4 | CRC-32C of the above; zeros |
//!
//! | bytes | record |
//! |---|---|
//! | 4 | length of the payload; zero if the log continues in the next file |
//! | 4 | CRC-32C of the rest of the record |
//! | 8 | tag: the salt plus the offset at which the record before it ends |
//! | | payload: the effects of the batch; then zeros up to a multiple of 8 |
//!
//! An effect begins with a byte for its kind. An event is stored with the checksum of its row, so that it can be read and
//! checked without the rest of its record. Numbers are little-endian.
//!
//! A record follows the one before it, or begins with the next page if it would otherwise take a part of two. A disk writes
//! whole pages, so a small batch costs one of them. The tag tells such a gap from a damaged record.
//!
//! A file is used again when its records are in the database, so old bytes follow the last record. The tag tells them from
//! a record. Clients choose values, and could place a forged record there, but they do not know the salt.

use std::fs::File;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::io::{self, BufReader, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::iter::successors;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Buf, Bytes, TryGetError};
use crc32c::{crc32c, crc32c_append};
use model::{AlarmMember, Effect, Event, LeaseId, Position, Revision};

use crate::tables::{alarm, alarm_columns, checksum, lease, lease_columns, version, version_columns};
use crate::{OpenError, ReadError, decode_auth, encode_auth};

const MAGIC: &[u8; 8] = b"TfrlWAL\x01";
/// Bytes of the header of a file.
pub(super) const FILE_HEADER: u64 = 40;
/// Bytes of the header of a record.
pub(super) const RECORD_HEADER: usize = 16;
/// Records begin at multiples of this number of bytes, so that a search for them is fast.
const ALIGNMENT: usize = 8;
/// Bytes that the kernel writes at least.
pub(super) const PAGE: u64 = 4096;

/// The kinds of effects.
const EVENT: u8 = 1;
const LEASE_STORED: u8 = 2;
const LEASE_REVOKED: u8 = 3;
const COMPACTED: u8 = 4;
const PURGED: u8 = 5;
const ALARM_RAISED: u8 = 6;
const ALARM_CLEARED: u8 = 7;
const AUTH_CHANGED: u8 = 8;

/// Bytes of an encoded event besides its key and value: the kind, their lengths, the checksum, and five integers.
pub(super) const EVENT_OVERHEAD: usize = 1 + 3 * size_of::<u32>() + 5 * size_of::<i64>();

/// An open file of the log.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) path: PathBuf,
    pub(super) file: File,
    /// Offset of the first record.
    pub(super) start: u64,
    salt: u64,
}

impl Segment {
    /// Writes a new header, which ends the validity of all records in the file.
    pub(super) fn create(path: PathBuf, file: File, member_id: u64, start: u64) -> io::Result<Self> {
        // The keys of the standard hasher are random numbers of the operating system.
        let salt = RandomState::new().build_hasher().finish();
        file.write_all_at(&file_header(member_id, start, salt), 0)?;
        Ok(Self { path, file, start, salt })
    }

    /// Opens a file that should begin at the offset `start` and belong to this database.
    pub(super) fn open(path: PathBuf, member_id: u64, start: u64) -> Result<Self, OpenError> {
        let file = File::options().read(true).write(true).open(&path);
        let file = file.map_err(|error| OpenError::io(&path, error))?;
        let mut header = [0; FILE_HEADER as usize];
        match file.read_exact_at(&mut header, 0) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                return Err(OpenError::corrupt(&path, "it is shorter than its header"));
            }
            read => read.map_err(|error| OpenError::io(&path, error))?,
        }
        let [owner, _, salt] = [8, 16, 24].map(|at| number(&header[at..]));
        if header == file_header(member_id, start, salt) {
            return Ok(Self { path, file, start, salt });
        }
        if header == file_header(owner, start, salt) {
            let reason = format!("it belongs to member {owner:x}, the database to member {member_id:x}");
            return Err(OpenError::foreign(&path, reason));
        }
        Err(OpenError::corrupt(&path, "its header is damaged"))
    }

    /// The place of a record in the file.
    pub(super) fn file_offset(&self, offset: u64) -> u64 {
        FILE_HEADER + (offset - self.start)
    }

    /// The offset of the next page in the file.
    pub(super) fn next_page(&self, offset: u64) -> u64 {
        offset + self.file_offset(offset).next_multiple_of(PAGE) - self.file_offset(offset)
    }

    /// The header of the record that comes after the offset `end`.
    pub(super) fn record_header(&self, end: u64, payload: &[u8]) -> [u8; RECORD_HEADER] {
        let mut header = [0; RECORD_HEADER];
        header[..4].copy_from_slice(&(payload.len() as u32).to_le_bytes());
        header[8..].copy_from_slice(&self.salt.wrapping_add(end).to_le_bytes());
        let checksum = crc32c_append(crc32c_append(crc32c(&header[..4]), &header[8..]), payload);
        header[4..8].copy_from_slice(&checksum.to_le_bytes());
        header
    }

    /// Reads the records from this offset on.
    pub(super) fn records(&self, from: u64) -> io::Result<Records<'_>> {
        let length = self.file.metadata()?.len();
        let mut file = BufReader::with_capacity(64 << 10, &self.file);
        let place = file.seek(SeekFrom::Start(self.file_offset(from)))?;
        Ok(Records { segment: self, file, place, length, end: from })
    }

    /// Finds a valid record after the end of the log. A record is written only after the one before it is durable, so
    /// a later record shows that the log does not end here but is damaged.
    pub(super) fn find_record(&self, end: u64) -> io::Result<Option<u64>> {
        let mut chunk = vec![0; 64 << 10];
        let mut offset = end;
        loop {
            let length = self.file.read_at(&mut chunk, self.file_offset(offset))?;
            for (index, word) in chunk[..length].chunks_exact(ALIGNMENT).enumerate() {
                // The second word of a record: the end of the one before it, which is at most a page away.
                let place = offset + (index * ALIGNMENT) as u64;
                let before = number(word).wrapping_sub(self.salt);
                if (end + 1..=place).contains(&before)
                    && place - before <= PAGE
                    && let Some((record, _)) = self.records(before)?.read()?
                {
                    return Ok(Some(record));
                }
            }
            offset += length as u64;
            if length == 0 || !length.is_multiple_of(ALIGNMENT) {
                return Ok(None);
            }
        }
    }

    /// Whether the record after the offset `end` is complete except for one wrong bit. A write that a power loss interrupted
    /// lacks whole sectors, so this is damage.
    ///
    /// Only for records of up to a page: with more bytes, more torn ones would have a checksum that fits by accident.
    pub(super) fn has_wrong_bit(&self, end: u64) -> io::Result<bool> {
        let mut bytes = [0; RECORD_HEADER + PAGE as usize];
        for offset in [end, self.next_page(end)] {
            let read = self.file.read_at(&mut bytes, self.file_offset(offset))?;
            let Some((header, rest)) = bytes[..read].split_at_checked(RECORD_HEADER) else { continue };
            let [length, checksum] = [0, 4].map(|at| number(&header[at..]) as u32);
            if (number(&header[8..]) ^ self.salt.wrapping_add(end)).count_ones() > 1 {
                continue;
            }
            let explains = |length: u32, is_covered: bool| {
                let Some(payload) = rest.get(..length as usize) else { return false };
                let difference = checksum ^ number(&self.record_header(end, payload)[4..]) as u32;
                difference == 0 || is_covered && is_one_wrong_bit(difference, RECORD_HEADER + payload.len())
            };
            if explains(length, true) || (0..u32::BITS).any(|bit| explains(length ^ (1 << bit), false)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads bytes of records.
    pub(super) fn read(&self, offset: u64, length: u64) -> Result<Vec<u8>, ReadError> {
        let (path, at) = (self.path.display(), self.file_offset(offset));
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, at).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => {
                ReadError::Corrupt(format!("{path} ends before byte {}", at + length))
            }
            _ => ReadError::Failed(format!("{path}: {error}")),
        })?;
        Ok(bytes)
    }

    /// Reads an event and compares its checksum.
    pub(super) fn read_event(&self, offset: u64, length: u32) -> Result<Event, ReadError> {
        self.event(offset, self.read(offset, length.into())?)
    }

    /// Decodes the event that was read at this offset, and compares its checksum.
    pub(super) fn event(&self, offset: u64, bytes: Vec<u8>) -> Result<Event, ReadError> {
        let (path, at) = (self.path.display(), self.file_offset(offset));
        match decode(&mut bytes.into()) {
            // The state keeps keys longer than values, and a slice would keep the value in memory, too.
            Ok(Effect::Key(event)) => Ok(Event { key: Bytes::copy_from_slice(&event.key), ..event }),
            Ok(_) => Err(ReadError::Corrupt(format!("{path}: no event at byte {at}"))),
            Err(reason) => Err(ReadError::Corrupt(format!("{path}: damage at byte {at}: {reason}"))),
        }
    }
}

fn file_header(member_id: u64, start: u64, salt: u64) -> [u8; FILE_HEADER as usize] {
    let mut header = [0; FILE_HEADER as usize];
    header[..8].copy_from_slice(MAGIC);
    for (index, number) in [member_id, start, salt].into_iter().enumerate() {
        header[8 * (index + 1)..][..8].copy_from_slice(&number.to_le_bytes());
    }
    let checksum = crc32c(&header[..32]);
    header[32..36].copy_from_slice(&checksum.to_le_bytes());
    header
}

/// The number in the first eight bytes.
fn number(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Whether one wrong bit, in the checksum or in `length` bytes, causes this difference of two checksums. The difference
/// does not depend on the bytes, but only on the distance of the bit from their end, because a CRC is linear.
fn is_one_wrong_bit(difference: u32, length: usize) -> bool {
    /// The polynomial of CRC-32C, lowest power first (RFC 3720, section 12.1).
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let next = |difference: &u32| Some((difference >> 1) ^ (POLYNOMIAL * (difference & 1)));
    difference.is_power_of_two()
        || successors(Some(POLYNOMIAL), next).take(8 * length).any(|wrong| wrong == difference)
}

/// Bytes of a record with a payload of this length, with its header and the zeros at its end.
pub(super) fn record_length(payload: usize) -> usize {
    (RECORD_HEADER + payload).next_multiple_of(ALIGNMENT)
}

/// Reads the records of a file in their order.
pub(super) struct Records<'a> {
    segment: &'a Segment,
    file: BufReader<&'a File>,
    /// The next byte of the file that is read.
    place: u64,
    /// Bytes of the file.
    length: u64,
    /// The offset at which the last record that was read ends.
    pub(super) end: u64,
}

impl Records<'_> {
    /// The offset and the payload of the next record; none if there is no complete and undamaged record.
    ///
    /// # Errors
    /// [`ErrorKind::UnexpectedEof`] if the file was cut: the writer makes room before it writes a record.
    pub(super) fn read(&mut self) -> io::Result<Option<(u64, Bytes)>> {
        for offset in [self.end, self.segment.next_page(self.end)] {
            if let Some(payload) = self.read_at(offset)? {
                self.end = offset + record_length(payload.len()) as u64;
                return Ok(Some((offset, payload)));
            }
        }
        Ok(None)
    }

    fn read_at(&mut self, offset: u64) -> io::Result<Option<Bytes>> {
        let place = self.segment.file_offset(offset);
        if offset > self.end && place == self.length {
            return Ok(None);
        }
        self.file.seek_relative(place.cast_signed() - self.place.cast_signed())?;
        self.place = place;
        let mut header = [0; RECORD_HEADER];
        self.read_exact(&mut header)?;
        if number(&header[8..]) != self.segment.salt.wrapping_add(self.end) {
            return Ok(None);
        }
        let length = number(&header) as u32 as usize;
        if place + record_length(length) as u64 > self.length {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let mut payload = vec![0; record_length(length) - RECORD_HEADER];
        self.read_exact(&mut payload)?;
        payload.truncate(length);
        Ok((self.segment.record_header(self.end, &payload) == header).then(|| payload.into()))
    }

    fn read_exact(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        self.place += bytes.len() as u64;
        self.file.read_exact(bytes)
    }
}

/// Appends an effect to `out`.
pub(super) fn encode(effect: &Effect, out: &mut Vec<u8>) {
    let mut integers = |kind: u8, integers: &[i64]| {
        out.push(kind);
        integers.iter().for_each(|integer| out.extend_from_slice(&integer.to_le_bytes()));
    };
    match effect {
        Effect::Key(event) => {
            out.push(EVENT);
            for number in [event.key.len() as u32, event.value.len() as u32, checksum(event)] {
                out.extend_from_slice(&number.to_le_bytes());
            }
            for column in version_columns(&event.version) {
                out.extend_from_slice(&column.to_le_bytes());
            }
            out.extend_from_slice(&event.key);
            out.extend_from_slice(&event.value);
        }
        // A stored lease replaces an earlier one with the same ID, so both have the same effect.
        Effect::LeaseGranted(lease) | Effect::LeaseRenewed(lease) => {
            integers(LEASE_STORED, &lease_columns(lease));
        }
        Effect::LeaseRevoked(LeaseId(id)) => integers(LEASE_REVOKED, &[*id]),
        Effect::Compacted(Revision(revision)) => integers(COMPACTED, &[*revision]),
        Effect::Purged(positions) => {
            integers(PURGED, &[positions.len() as i64]);
            for Position(position) in positions {
                out.extend_from_slice(&position.to_le_bytes());
            }
        }
        Effect::AlarmRaised(alarm) => integers(ALARM_RAISED, &alarm_columns(*alarm)),
        Effect::AlarmCleared(alarm) => integers(ALARM_CLEARED, &alarm_columns(*alarm)),
        Effect::AuthChanged(auth) => {
            let encoded = encode_auth(auth);
            integers(AUTH_CHANGED, &[encoded.len() as i64]);
            out.extend_from_slice(&encoded);
        }
    }
}

/// Takes the next effect from the start of `bytes`. Keys and values are slices of `bytes`.
///
/// # Errors
/// A description if the bytes are not an effect.
pub(super) fn decode(bytes: &mut Bytes) -> Result<Effect, String> {
    let truncated = |error: TryGetError| error.to_string();
    Ok(match bytes.try_get_u8().map_err(truncated)? {
        EVENT => Effect::Key(decode_event(bytes)?),
        LEASE_STORED => Effect::LeaseGranted(lease(integers(bytes)?)),
        LEASE_REVOKED => Effect::LeaseRevoked(LeaseId(integers::<1>(bytes)?[0])),
        COMPACTED => Effect::Compacted(Revision(integers::<1>(bytes)?[0])),
        PURGED => {
            let [count] = integers(bytes)?;
            let position = |_| integers::<1>(bytes).map(|[position]| Position(position));
            Effect::Purged((0..count).map(position).collect::<Result<_, _>>()?)
        }
        ALARM_RAISED => Effect::AlarmRaised(decode_alarm(bytes)?),
        ALARM_CLEARED => Effect::AlarmCleared(decode_alarm(bytes)?),
        AUTH_CHANGED => {
            let length = usize::try_from(integers::<1>(bytes)?[0]).unwrap_or(usize::MAX);
            if length > bytes.len() {
                return Err(format!("users of {length} bytes, of which {} are there", bytes.len()));
            }
            let auth = decode_auth(&bytes.split_to(length)).map_err(|error| error.to_string())?;
            Effect::AuthChanged(Arc::new(auth))
        }
        kind => return Err(format!("an effect of unknown kind {kind}")),
    })
}

fn decode_event(bytes: &mut Bytes) -> Result<Event, String> {
    let mut number = || bytes.try_get_u32_le().map_err(|error| error.to_string());
    let (key, value, stored) = (number()? as usize, number()? as usize, number()?);
    let version = version(integers(bytes)?);
    if bytes.len() < key + value {
        return Err(format!("an event of {} bytes, of which {} are there", key + value, bytes.len()));
    }
    let event = Event { key: bytes.split_to(key), value: bytes.split_to(value), version };
    match stored == checksum(&event) {
        true => Ok(event),
        false => Err(format!("the checksum of the row at position {} is wrong", version.position.0)),
    }
}

fn decode_alarm(bytes: &mut Bytes) -> Result<AlarmMember, String> {
    let columns = integers(bytes)?;
    alarm(columns).ok_or_else(|| format!("an alarm of unknown kind {}", columns[0]))
}

fn integers<const N: usize>(bytes: &mut Bytes) -> Result<[i64; N], String> {
    let mut integers = [0; N];
    for integer in &mut integers {
        *integer = bytes.try_get_i64_le().map_err(|error| error.to_string())?;
    }
    Ok(integers)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After the end of the log are old bytes, which can look like an offset close to the largest number.
    #[test]
    fn no_record_begins_behind_its_own_place() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
        let segment = Segment::create(path, file, 1, 0).unwrap();
        let word = segment.salt.wrapping_sub(ALIGNMENT as u64);
        segment.file.write_all_at(&word.to_le_bytes(), segment.file_offset(0)).unwrap();
        assert_eq!(segment.find_record(0).unwrap(), None);
    }
}
