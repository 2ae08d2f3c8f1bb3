//! Follows the records of WAL segments, for their links and the times of commits. The layouts are
//! those of `xlog_internal.h` and `xlogrecord.h`, which are the same from PostgreSQL 12 to 18.

#[cfg(test)]
mod tests;

use std::ops::Range;

use crate::entry::{INVALID_RECORD, fingerprint, joined, truncate};
use crate::files::is_label_of_replica;
use crate::{ClockStep, Promotion, SegmentRun, WalPosition};

/// The size of a page. A segment's link has a hash of the first one.
pub const HEAD_BYTES: usize = 8192;
/// `xlp_magic` of PostgreSQL 12 to 18. Any other version may lay its records out differently.
const KNOWN_MAGICS: [u16; 7] = [0xD101, 0xD106, 0xD10D, 0xD110, 0xD113, 0xD116, 0xD118];
const RECORD_HEADER: usize = 24;
/// Of `xl_crc`, which covers the data of its record, and then the header up to here.
const CHECKSUM_OFFSET: usize = 20;
/// Covers the time in each record that is looked at.
const KEPT_BYTES: usize = 128;
/// In one segment.
const MAX_PAUSES: usize = 8;
const CONTINUES_RECORD: u16 = 1;
const LONG_HEADER: u16 = 2;
const OVERWRITES_RECORD: u16 = 8;
const ALL_PAGE_FLAGS: u16 = 15;
/// A segment that follows this continues no other one, because no record has an odd LSN.
const NO_RECORD: u64 = 1;
/// Resource managers.
const XLOG: u8 = 0;
const TRANSACTION: u8 = 1;
const TABLESPACE: u8 = 5;
/// 2000-01-01 in Unix microseconds.
const EPOCH_US: u64 = 946_684_800_000_000;

/// Where the recovery of a base backup becomes consistent. PostgreSQL refuses to stop before that.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ConsistencyPoint {
    /// Before the next record.
    #[default]
    Reached,
    /// At this LSN, which the control file in a replica's backup names.
    At(u64),
    /// Behind the record that ends the backup with this start LSN.
    EndOfBackup(u64),
}

impl ConsistencyPoint {
    /// Takes the `backup_label` and the `global/pg_control` of a base backup.
    #[must_use]
    pub fn of_backup(label: &str, control: &[u8]) -> Option<Self> {
        if is_label_of_replica(label) {
            return Some(Self::At(min_recovery_point(control).lsn));
        }
        WalPosition::of_label(label).map(|start| Self::EndOfBackup(start.lsn))
    }
}

/// Reads consecutive segments, in pieces of any size.
#[derive(Debug, Default)]
pub struct WalScanner {
    /// The latest commit or abort, Unix microseconds; 0: none.
    pub last_commit_us: u64,
    /// LSN of the last complete record; 0: none.
    pub last_record: u64,
    /// A moment, Unix microseconds.
    pub target_us: u64,
    /// LSN of the first record behind the last transaction that has ended or was prepared by that
    /// moment, and behind the consistency point; 0: there is none yet.
    pub behind_target: u64,
    /// LSN of the record before that one.
    pub last_of_target: u64,
    /// Of the base backup that the log continues.
    pub consistency: ConsistencyPoint,
    /// The base backup needs a commit that is later than the moment.
    pub is_base_too_new: bool,
    /// The folders outside the data folder to which replaying the log writes, each with the LSN of
    /// the record that creates it.
    pub tablespaces: Vec<(u64, String)>,
    /// The highest `max_prepared_transactions` that a change of settings has logged.
    pub max_prepared_transactions: u32,
    /// No record of the current segment is read, because its version or page size is unknown.
    pub is_unknown_format: bool,
    /// The rest of the segment is unused.
    pub(crate) is_switched: bool,
    /// The rest of the segment is not a log.
    pub is_lost: bool,
    /// In one of the segments so far, the log goes on behind a place that PostgreSQL rejects.
    pub is_corrupt: bool,
    /// Of the current segment's first page.
    magic: u16,
    /// Of the last valid page.
    page_timeline: u32,
    /// The segment may hold only the end of a switch record that began in the one before it.
    may_end_switch: bool,
    /// LSN of the next page.
    position: u64,
    partial_page: Vec<u8>,
    /// The last record that has begun: its LSN, its first bytes, and how many are still to come.
    started: u64,
    kept: Vec<u8>,
    remaining: usize,
    /// Of that record's data so far.
    checksum: u32,
    /// What is still to come of a record that began before the first page.
    skipped_bytes: Option<usize>,
    /// `xl_prev` of the first record.
    previous: Option<u64>,
    was_shut_down: bool,
    promotion: Option<Promotion>,
    /// Of the current segment.
    run: SegmentRun,
    head: u32,
    hash: blake3::Hasher,
}

/// `XLogPageHeaderData`.
struct PageHeader {
    magic: u16,
    flags: u16,
    timeline: u32,
    address: u64,
    /// What is still to come of a record that began on an earlier page.
    continued_bytes: usize,
}

impl PageHeader {
    fn of(page: &[u8]) -> Self {
        let flags = u16::from_ne_bytes(bytes(page, 2));
        let continues_record = flags & CONTINUES_RECORD != 0;
        Self {
            magic: u16::from_ne_bytes(bytes(page, 0)),
            flags,
            timeline: u32_at(page, 4),
            address: u64_at(page, 8),
            continued_bytes: if continues_record { u32_at(page, 16) as usize } else { 0 },
        }
    }

    fn size(&self) -> usize {
        if self.flags & LONG_HEADER == 0 { 24 } else { 40 }
    }

    /// It lies beyond the page if no record begins there.
    fn first_record_offset(&self) -> usize {
        self.size() + self.continued_bytes.next_multiple_of(8)
    }
}

fn bytes<const N: usize>(data: &[u8], at: usize) -> [u8; N] {
    data.get(at..).and_then(<[u8]>::first_chunk).copied().unwrap_or([0; N])
}

/// How far the replica with this control file has replayed, as far as its data files show.
pub(crate) fn min_recovery_point(control: &[u8]) -> WalPosition {
    /// The offset of `minRecoveryPoint` in `ControlFileData`. Its timeline follows it.
    const OFFSET: usize = 136;

    WalPosition { lsn: u64_at(control, OFFSET), timeline: u32_at(control, OFFSET + 8) }
}

fn u32_at(data: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes(bytes(data, at))
}

pub(crate) fn u64_at(data: &[u8], at: usize) -> u64 {
    u64::from_ne_bytes(bytes(data, at))
}

impl WalScanner {
    /// Takes the next bytes.
    pub fn feed(&mut self, mut data: &[u8]) {
        self.hash.update(data);
        while !data.is_empty() {
            let page;
            (page, data) = data.split_at(data.len().min(HEAD_BYTES - self.partial_page.len()));
            if page.len() == HEAD_BYTES {
                self.page(page);
            } else {
                self.partial_page.extend_from_slice(page);
                if self.partial_page.len() == HEAD_BYTES {
                    let page = std::mem::take(&mut self.partial_page);
                    self.page(&page);
                }
            }
        }
    }

    /// The hash of the current segment so far.
    #[must_use]
    pub fn hash(&self) -> blake3::Hash {
        self.hash.finalize()
    }

    /// The time of the first commit or abort in the current segment, Unix milliseconds.
    #[must_use]
    pub fn first_commit_ms(&self) -> Option<u64> {
        self.run.commits.map(|(first_ms, _)| first_ms)
    }

    /// Whether a recovery would end within the segment, given that its server has finished it.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.is_corrupt || self.is_lost && !self.is_unknown_format && !self.may_end_switch
    }

    /// Whether PostgreSQL would reject the record that leads into a segment. `read_page` gives the
    /// page with an LSN, also of earlier segments. `None`: they do not have the whole record.
    pub fn rejects_record_into(
        segment: Range<u64>,
        read_page: impl Fn(u64) -> Option<Vec<u8>>,
    ) -> Option<bool> {
        let PageHeader { magic, continued_bytes, .. } = PageHeader::of(&read_page(segment.start)?);
        if continued_bytes as u64 > segment.end - segment.start {
            return None;
        }

        let mut scanner = Self { position: segment.start, magic, ..Self::default() };
        loop {
            scanner.position = scanner.position.checked_sub(HEAD_BYTES as u64)?;
            let header = PageHeader::of(&read_page(scanner.position)?);
            if header.address != scanner.position {
                return None;
            }
            if header.first_record_offset() < HEAD_BYTES {
                break;
            }
        }

        while scanner.position < segment.start {
            scanner.follow_page(&read_page(scanner.position)?);
        }
        if scanner.is_lost || scanner.is_switched {
            return None;
        }

        while scanner.started < segment.start && scanner.position < segment.end {
            scanner.follow_page(&read_page(scanner.position)?);
            if scanner.is_lost {
                return Some(scanner.started < segment.start);
            }
        }
        Some(false)
    }

    /// Whether a page names a later timeline than that of its file.
    #[must_use]
    pub fn exceeds_timeline(&self, timeline: u32) -> bool {
        self.page_timeline > timeline
    }

    /// Describes the segment that was fed since the last call.
    pub fn end_segment(&mut self, timeline: u32) -> SegmentRun {
        let hash = truncate(std::mem::take(&mut self.hash).finalize());
        let run = std::mem::take(&mut self.run);
        let commit_ms = run.commits.map_or(self.last_commit_us.div_ceil(1000), |it| it.1);
        let last = if self.is_damaged() {
            INVALID_RECORD
        } else if self.is_lost {
            0
        } else {
            self.started as u32
        };
        SegmentRun {
            start: WalPosition { timeline, ..run.start },
            segments: vec![(hash, (self.head, last))],
            follows: (0, self.previous.take().unwrap_or(0) as u32),
            promotion: self.promotion.take(),
            first_ms: commit_ms,
            until_ms: commit_ms,
            ..run
        }
    }

    fn page(&mut self, page: &[u8]) {
        if self.run.segment_bytes == 0 {
            let PageHeader { magic, address, continued_bytes, .. } = PageHeader::of(page);
            self.magic = magic;
            (self.run.system, self.run.start.lsn) = (u64_at(page, 24), address);
            self.run.segment_bytes = u32_at(page, 32).into();
            (self.position, self.head) = (address, fingerprint(page) as u32);
            self.is_unknown_format =
                !KNOWN_MAGICS.contains(&magic) || u32_at(page, 36) as usize != HEAD_BYTES;
            (self.is_switched, self.is_lost) = (false, self.is_unknown_format);
            self.may_end_switch = matches!(continued_bytes, 8 | 16)
                && page[40 + continued_bytes..].iter().all(|byte| *byte == 0);
        }

        self.follow_page(page);
    }

    fn follow_page(&mut self, page: &[u8]) {
        let header = PageHeader::of(page);
        let address = self.position;
        self.position = address.wrapping_add(HEAD_BYTES as u64);
        if self.is_switched || self.is_unknown_format {
            return;
        }

        if header.flags & OVERWRITES_RECORD != 0 {
            // A crash has cut the record off, and the next one does not point to it.
            self.previous.get_or_insert(0);
            self.skipped_bytes = None;
            self.remaining = 0;
        }

        let is_written = header.address == address;
        self.is_lost |= !is_written || !self.accepts(&header);
        if self.is_lost {
            self.is_corrupt |= is_written;
            return;
        }
        self.page_timeline = header.timeline;
        self.skipped_bytes =
            Some(header.continued_bytes.saturating_sub(HEAD_BYTES - header.size()));

        let mut at = if self.remaining == 0 { header.first_record_offset() } else { header.size() };
        while at < HEAD_BYTES && !self.is_switched && !self.is_lost {
            if self.remaining == 0 {
                self.remaining = u32_at(page, at) as usize;
                self.is_lost = self.remaining < RECORD_HEADER;
                self.started = address.wrapping_add(at as u64);
                self.kept.clear();
                self.checksum = 0;
            }
            let part = &page[at..HEAD_BYTES.min(at + self.remaining)];
            let header_bytes = RECORD_HEADER.saturating_sub(self.kept.len()).min(part.len());
            self.checksum = crc32c::crc32c_append(self.checksum, &part[header_bytes..]);
            self.kept.extend_from_slice(&part[..part.len().min(KEPT_BYTES - self.kept.len())]);
            self.remaining -= part.len();
            at += part.len().next_multiple_of(8);
            if self.remaining == 0 && !self.is_lost {
                self.record();
            }
        }

        // No record points back to one that a crash has left unfinished.
        self.is_corrupt |= self.is_lost
            && (at..HEAD_BYTES).step_by(8).any(|offset| u64_at(page, offset) == self.started);
    }

    fn accepts(&self, header: &PageHeader) -> bool {
        let expected_bytes =
            if self.started == 0 { self.skipped_bytes } else { Some(self.remaining) };
        header.magic == self.magic
            && header.flags & !ALL_PAGE_FLAGS == 0
            && header.timeline >= self.page_timeline.max(1)
            && expected_bytes.is_none_or(|expected| expected == header.continued_bytes)
    }

    fn record(&mut self) {
        let previous = u64_at(&self.kept, 8);
        let checksum = crc32c::crc32c_append(self.checksum, &self.kept[..CHECKSUM_OFFSET]);
        let is_linked = self.last_record == 0 || previous == self.last_record;
        if !is_linked || checksum != u32_at(&self.kept, CHECKSUM_OFFSET) {
            self.is_lost = true;
            return;
        }
        self.previous.get_or_insert(previous);
        self.last_record = self.started;

        if matches!(self.consistency, ConsistencyPoint::At(lsn) if lsn <= self.started) {
            self.consistency = ConsistencyPoint::Reached;
        }
        let is_consistent = self.consistency == ConsistencyPoint::Reached;
        if self.behind_target == 0 && is_consistent {
            self.behind_target = self.started;
            self.last_of_target = previous;
        }

        let was_shut_down = std::mem::take(&mut self.was_shut_down);
        let data = main_data(&self.kept);
        let time_us = || u64_at(data, 0).wrapping_add(EPOCH_US);
        let mut promoted_ms = None;
        match (self.kept[17], self.kept[16] >> 4) {
            // Commit and abort, also of prepared transactions.
            (TRANSACTION, kind) if matches!(kind & 7, 0 | 2 | 3 | 4) => {
                self.last_commit_us = self.last_commit_us.max(time_us());
                if self.last_commit_us <= self.target_us {
                    self.behind_target = 0;
                } else if !is_consistent {
                    self.is_base_too_new = true;
                }
                let (at_ms, lsn) = (time_us().div_ceil(1000), self.run.start.lsn);
                let last_ms = self.run.commits.map_or(0, |it| it.1);
                if let Some(new) = ClockStep::between(lsn, last_ms, at_ms) {
                    let old = self.run.steps.pop().unwrap_or(new);
                    let (high_ms, low_ms) = (old.high_ms.max(last_ms), old.low_ms.min(at_ms));
                    self.run.steps.push(ClockStep { lsn, high_ms, low_ms });
                }
                self.run.commits = joined(self.run.commits, Some((at_ms, at_ms)));
                if let Some(pause) = self.run.pauses.last_mut() {
                    pause.1 = pause.1.min(at_ms);
                }
                if let Some(promotion) = &mut self.promotion {
                    promotion.at_ms = promotion.at_ms.min(time_us() / 1000);
                }
            }
            (TRANSACTION, 1) => {
                let prepared_us = u64_at(data, 16).wrapping_add(EPOCH_US);
                if self.last_commit_us.max(prepared_us) <= self.target_us {
                    self.behind_target = 0;
                }
            }
            // A shutdown checkpoint has this timeline, the one before, and a time in seconds.
            (XLOG, 0) if u32_at(data, 8) == u32_at(data, 12) => {
                // `pg_resetwal` begins a new log, which may have the next name of the old one.
                if previous == 0 {
                    self.previous = Some(NO_RECORD);
                }
                // It is also written at the start after a crash.
                self.was_shut_down = true;
                let pauses = &mut self.run.pauses;
                if pauses.len() < MAX_PAUSES && pauses.last().is_none_or(|it| it.1 < u64::MAX) {
                    pauses.push((self.last_commit_us.div_ceil(1000), u64::MAX));
                }
            }
            (XLOG, 0) => {
                promoted_ms = Some(u64_at(data, 64).saturating_add(1).saturating_mul(1000));
            }
            (XLOG, 4) => self.is_switched = true,
            (XLOG, 5) if self.consistency == ConsistencyPoint::EndOfBackup(u64_at(data, 0)) => {
                self.consistency = ConsistencyPoint::Reached;
            }
            // The end of a recovery.
            (XLOG, 9) => promoted_ms = Some(time_us().div_ceil(1000)),
            // A change of settings.
            (XLOG, 6) => {
                self.max_prepared_transactions =
                    self.max_prepared_transactions.max(u32_at(data, 12));
                // No recovery gets past `wal_level = minimal`.
                if u32_at(data, 20) == 0 {
                    self.previous = Some(NO_RECORD);
                }
            }
            (TABLESPACE, 0) => {
                // A path that is longer than what is kept may be anywhere.
                let path = std::ffi::CStr::from_bytes_until_nul(data.get(4..).unwrap_or_default());
                let path = path.unwrap_or(c"/").to_string_lossy().into_owned();
                self.tablespaces.push((self.started, path));
            }
            _ => {}
        }
        if let Some(at_ms) = promoted_ms {
            let own = if was_shut_down { u64::MAX } else { self.last_commit_us.div_ceil(1000) };
            let before_ms = self.promotion.map_or(own, |earlier| earlier.before_ms.min(own));
            self.promotion = Some(Promotion { before_ms, at_ms });
            (self.run.commits, self.run.pauses) = (None, Vec::new());
        }
    }
}

/// Of a record that refers to no block.
fn main_data(record: &[u8]) -> &[u8] {
    let mut rest = &record[RECORD_HEADER..];
    loop {
        match rest {
            // The replication origin, and the top-level transaction.
            [253, _, _, more @ ..] | [252, _, _, _, _, more @ ..] => rest = more,
            [255, _, data @ ..] | [254, _, _, _, _, data @ ..] => return data,
            _ => return &[],
        }
    }
}
