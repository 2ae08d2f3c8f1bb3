//! Reads a segment from start to end, even if it is damaged.
//!
//! Below the watermark, an invalid record is *damage*: it is reported, and the scan continues at
//! the next valid record. Above the watermark, the first invalid byte ends the segment: the data
//! that follows was never acknowledged and may be cut off.
//!
//! A range that the disk cannot read is damage wherever it lies. Its content is unknown, so it does
//! not show where the segment ends.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use outrider_proto::record::Record;
use outrider_proto::wire::DecodeError;

use crate::entry::{EntryHead, MAX_ENTRY, NAME_LEN, PREFIX_LEN};
use crate::read_at::{ReadAt, UnreadableRange};
use crate::segment::{ALIGNMENT, HEADER_LEN};

/// A valid record found by a scan.
#[derive(Debug)]
pub struct ScannedEntry {
    /// Offset of its entry.
    pub offset: u64,
    /// Head of its entry.
    pub head: EntryHead,
    /// The record.
    pub record: Record,
}

/// A range below the watermark without a valid record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// Offset of the range.
    pub offset: u64,
    /// Its length, bytes.
    pub len: u64,
    /// The problem at its start.
    pub why: String,
    /// Whether the disk returned an error within it. The range may then hold intact records.
    pub is_unreadable: bool,
}

/// The result of a scan.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScanReport {
    /// Number of valid records.
    pub records: u64,
    /// Damaged ranges below the watermark.
    pub damage: Vec<Damage>,
    /// End of the valid data, which is the segment's length after recovery. Never below the
    /// watermark, unless the file is shorter.
    pub verified_len: u64,
}

impl ScanReport {
    /// Whether the scan may have missed records, because the disk returned errors.
    #[must_use]
    pub fn has_read_errors(&self) -> bool {
        self.damage.iter().any(|damage| damage.is_unreadable)
    }
}

/// The part of a segment to scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// End of the records: the length of the file, or the offset of the footer.
    pub len: u64,
    /// Data below this offset was durable. For a sealed segment, this is `len`.
    pub watermark: u64,
}

/// Scans the records of a segment in order. `visit` is called for each valid record.
///
/// # Errors
/// `UnexpectedEof` if the file is shorter than the extent. Read errors are in the report.
pub fn scan(
    file: &(impl ReadAt + ?Sized),
    extent: Extent,
    visit: impl FnMut(ScannedEntry),
) -> io::Result<ScanReport> {
    scan_part(file, extent, HEADER_LEN..u64::MAX, visit)
}

/// As [`scan`], for the entries that start within a part of the segment. The part starts at an
/// entry, and [`ScanReport::verified_len`] is the offset of the next one.
///
/// # Errors
/// As [`scan`].
pub fn scan_part(
    file: &(impl ReadAt + ?Sized),
    extent: Extent,
    part: Range<u64>,
    mut visit: impl FnMut(ScannedEntry),
) -> io::Result<ScanReport> {
    let mut report = ScanReport { verified_len: part.start.min(extent.len), ..Default::default() };
    let mut window = ScanBuffer::new(file, extent.len);
    let mut at = part.start;
    while at < extent.len.min(part.end) {
        match window.entry(at)? {
            Ok((head, record)) => {
                let next = at + head.padded_len();
                visit(ScannedEntry { offset: at, head, record });
                report.records += 1;
                at = next.min(extent.len);
                report.verified_len = at;
            }
            Err(_) if at >= window.search_end(extent, at) => break,
            Err(why) => {
                let begin = at;
                at += ALIGNMENT;
                while at < window.search_end(extent, begin) && window.entry(at)?.is_err() {
                    at += ALIGNMENT;
                }
                let end = at.min(extent.len);

                let read_error = window.read_error(begin..end);
                report.damage.push(Damage {
                    offset: begin,
                    len: end - begin,
                    why: read_error.map_or_else(
                        || why.to_string(),
                        |error| format!("the disk cannot read them: {error}"),
                    ),
                    is_unreadable: read_error.is_some(),
                });
                report.verified_len = end;
            }
        }
    }
    if extent.watermark > extent.len && report.verified_len >= extent.len {
        report.damage.push(Damage {
            offset: extent.len,
            len: extent.watermark - extent.len,
            why: "the file is shorter than what was durable".to_owned(),
            is_unreadable: false,
        });
    }
    Ok(report)
}

/// A buffer that moves along the file.
struct ScanBuffer<'a, F: ?Sized> {
    file: &'a F,
    len: u64,
    start: u64,
    bytes: Bytes,
    /// What could not be read so far. The buffer has zeros there.
    gaps: Vec<UnreadableRange>,
}

/// Why there is no valid entry at an offset.
#[derive(Debug, thiserror::Error)]
enum NoEntry {
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error("the record is cut short")]
    CutShort,
}

/// Length of each read, bytes.
const READ_LEN: usize = 4 << 20;
/// Maximum length of an entry's head, bytes.
const MAX_HEAD_LEN: usize = PREFIX_LEN + NAME_LEN + outrider_proto::record::HEADER_LEN;

impl<'a, F: ReadAt + ?Sized> ScanBuffer<'a, F> {
    fn new(file: &'a F, len: u64) -> Self {
        Self { file, len, start: 0, bytes: Bytes::new(), gaps: Vec::new() }
    }

    /// How far the next record is searched after an invalid one at `from`.
    fn search_end(&self, extent: Extent, from: u64) -> u64 {
        if self.read_error(from..extent.len).is_some() { extent.len } else { extent.watermark }
    }

    fn read_error(&self, range: Range<u64>) -> Option<&io::Error> {
        let overlaps =
            |gap: &&UnreadableRange| gap.range.start < range.end && range.start < gap.range.end;
        self.gaps.iter().find(overlaps).map(|gap| &gap.error)
    }

    /// Reads up to `want` bytes at an offset.
    fn at(&mut self, offset: u64, want: usize) -> io::Result<Bytes> {
        let left = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let want = want.min(left);
        let end = offset + want as u64;
        if offset < self.start || end > self.start + self.bytes.len() as u64 {
            let mut buffer = vec![0; left.min(want.max(READ_LEN))];
            self.gaps.extend(self.file.read_around(&mut buffer, offset)?);
            self.start = offset;
            self.bytes = buffer.into();
        }
        let from = usize::try_from(offset - self.start).unwrap_or(usize::MAX);
        Ok(self.bytes.slice(from..from + want))
    }

    /// Reads the entry at an offset, or returns why there is none.
    fn entry(&mut self, offset: u64) -> io::Result<Result<(EntryHead, Record), NoEntry>> {
        let head = match EntryHead::decode(&self.at(offset, MAX_HEAD_LEN)?) {
            Ok(head) => head,
            Err(error) => return Ok(Err(error.into())),
        };
        debug_assert!(head.len() <= MAX_ENTRY);
        let bytes = self.at(offset, head.len())?;
        if bytes.len() < head.len() {
            return Ok(Err(NoEntry::CutShort));
        }
        match Record::decode(bytes.slice(head.record_offset()..)) {
            Ok(record) => Ok(Ok((head, record))),
            Err(error) => Ok(Err(error.into())),
        }
    }
}

/// Reads the head of the entry at a known position, and not its payload.
///
/// # Errors
/// The operating system's error; `InvalidData` if the bytes are not the head of an entry.
pub fn read_head(file: &(impl ReadAt + ?Sized), offset: u64, len: u32) -> io::Result<EntryHead> {
    let mut buffer = vec![0; MAX_HEAD_LEN.min(len as usize)];
    file.read_exact_at(&mut buffer, offset)?;
    let invalid = |e: DecodeError| io::Error::new(io::ErrorKind::InvalidData, e.to_string());
    EntryHead::decode(&buffer).map_err(invalid)
}

/// Reads and verifies one entry at a known position.
///
/// # Errors
/// The operating system's error; `InvalidData` if the bytes are not a valid entry.
pub fn read_entry(
    file: &(impl ReadAt + ?Sized),
    offset: u64,
    len: u32,
) -> io::Result<(EntryHead, Record)> {
    if len as usize > MAX_ENTRY {
        let why = "the entry is longer than any entry";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    let mut buffer = vec![0; len as usize];
    file.read_exact_at(&mut buffer, offset)?;
    decode_entry(&Bytes::from(buffer))
}

/// Decodes and verifies the bytes of one entry.
///
/// # Errors
/// `InvalidData` if the bytes are not a valid entry.
pub fn decode_entry(bytes: &Bytes) -> io::Result<(EntryHead, Record)> {
    let invalid =
        |e: &dyn std::fmt::Display| io::Error::new(io::ErrorKind::InvalidData, e.to_string());
    let head = EntryHead::decode(bytes).map_err(|e| invalid(&e))?;
    let record = Record::decode(bytes.slice(head.record_offset()..)).map_err(|e| invalid(&e))?;
    Ok((head, record))
}
