//! Reads `$LogFile`: two restart pages, copies of the newest pages, and a ring of record pages.
//!
//! A record's log sequence number (LSN) is its offset in the file and the number of the lap. Each
//! record repeats its LSN, so one of an earlier lap is never taken for a new one.

use std::cell::RefCell;
use std::rc::Rc;

use super::super::GuestError;
use super::super::bytes::{slice, u16_at, u32_at, u64_at};
use super::Ntfs;
use super::record::{Body, NonResident, fix_up, kind};
use super::runs::Run;

/// Record of `$LogFile`.
const LOG_FILE: u64 = 2;
/// Size of a record's header, in bytes.
const HEADER: usize = 48;
/// Largest record that is read, in bytes.
const MAX_RECORD_BYTES: usize = 16 << 20;
/// Number of pages after the last record that are checked for newer ones: the most that Windows
/// writes at once.
const LOOK_AHEAD: usize = 64;

pub(super) fn damaged(detail: impl Into<String>) -> GuestError {
    GuestError::damaged("the log ($LogFile)", detail.into())
}

/// The content of `$LogFile`.
pub(super) struct LogFile<'a> {
    ntfs: &'a Ntfs,
    body: NonResident,
    runs: Vec<Run>,
}

impl<'a> LogFile<'a> {
    pub(super) fn of(ntfs: &'a Ntfs) -> Result<Self, GuestError> {
        let file = ntfs.file(LOG_FILE)?;
        let Some(Body::NonResident(body)) = file.attribute(kind::DATA, &[]).map(|a| &a.body) else {
            return Err(damaged("it has no content"));
        };
        Ok(Self { ntfs, runs: ntfs.runs(body)?, body: body.clone() })
    }

    fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, GuestError> {
        let mut bytes = vec![0; len];
        self.ntfs.plain(&self.runs, &self.body, offset, &mut bytes, true)?;
        Ok(bytes)
    }

    /// What the newer one of the restart pages says.
    pub(super) fn state(&self) -> Result<State, GuestError> {
        let first = self.read(0, 4096)?;
        // The content after mkfs or a recovery.
        if first.iter().all(|b| *b == 0xff) {
            return Ok(State::Closed);
        }
        let size = Some(u32_at(&first, 16) as usize)
            .filter(|size| first.starts_with(b"RSTR") && is_page_size(*size))
            .unwrap_or(4096);
        let pages = [self.read(0, size)?, self.read(size as u64, size)?];
        Ok(match pages.into_iter().rev().filter_map(Restart::parse).max_by_key(|r| r.newest) {
            Some(restart) if restart.closed => State::Closed,
            Some(restart) => State::InUse(restart),
            None => State::Unknown,
        })
    }
}

fn is_page_size(size: usize) -> bool {
    (512..=65536).contains(&size) && size.is_power_of_two()
}

/// Whether a log needs a replay.
pub(super) enum State {
    Closed,
    InUse(Restart),
    /// No restart page can be read.
    Unknown,
}

/// A restart page.
pub(super) struct Restart {
    closed: bool,
    version: (u16, u16),
    /// The newest LSN when the page was written.
    pub(super) newest: u64,
    /// LSN of the checkpoint that a replay starts from.
    pub(super) checkpoint: u64,
    /// Number of an LSN's bits that count laps.
    lap_bits: u32,
    /// Sizes of the file and of a record page, and offset of the records in a page; in bytes.
    size: u64,
    page: usize,
    data: usize,
}

impl Restart {
    fn parse(mut page: Vec<u8>) -> Option<Self> {
        const NO_CLIENT: u16 = 0xffff;
        const VOLUME_IS_CLEAN: u16 = 2;
        if !page.starts_with(b"RSTR") {
            return None;
        }
        fix_up(&mut page).ok()?;
        let at = usize::from(u16_at(&page, 24));
        let area = slice(&page, at, 48)?;
        let client = at + usize::from(u16_at(area, 22));
        Some(Self {
            closed: u16_at(area, 12) == NO_CLIENT || u16_at(area, 14) & VOLUME_IS_CLEAN != 0,
            version: (u16_at(&page, 28), u16_at(&page, 26)),
            newest: u64_at(area, 0),
            checkpoint: u64_at(&page, client + 8),
            lap_bits: u32_at(area, 16),
            size: u64_at(area, 24),
            page: u32_at(&page, 20) as usize,
            data: u16_at(area, 38).into(),
        })
    }
}

/// A record of the log.
pub(super) struct LogRecord {
    pub(super) lsn: u64,
    /// The LSN that follows it.
    pub(super) next: u64,
    /// The record to undo after this one; zero at the start of a transaction.
    pub(super) undo_next: u64,
    pub(super) is_checkpoint: bool,
    pub(super) transaction: u32,
    pub(super) flags: u16,
    pub(super) data: Vec<u8>,
}

/// A record page with its fixups applied.
struct Page {
    /// Its offset in the ring.
    place: u64,
    /// The newest LSN that begins in it, or passes through it.
    newest: u64,
    /// The newest LSN that ends in it.
    ended: u64,
    bytes: Vec<u8>,
}

/// The records of a log that is in use.
pub(super) struct Log<'a> {
    file: LogFile<'a>,
    pub(super) restart: Restart,
    /// Offset of the ring's first page.
    first: u64,
    /// Windows writes the newest pages here before it writes them to their place.
    copies: Vec<Rc<Page>>,
    last: RefCell<Option<Rc<Page>>>,
}

impl<'a> Log<'a> {
    pub(super) fn open(file: LogFile<'a>, restart: Restart) -> Result<Self, GuestError> {
        let copies = match restart.version {
            (1, 1) => 2,
            (2, 0) => 32,
            (major, minor) => {
                let reason = format!("it has version {major}.{minor}");
                return Err(GuestError::unsupported("the log ($LogFile)", reason));
            }
        };
        let page = restart.page as u64;
        let first = (2 + copies) * page;
        let fits = is_page_size(restart.page)
            && (64..restart.page / 2).contains(&restart.data)
            && (8..=56).contains(&restart.lap_bits)
            && (first + page..=file.body.size).contains(&restart.size)
            && restart.size.is_multiple_of(page)
            && restart.size >> 3 <= 1 << (64 - restart.lap_bits);
        if !fits {
            return Err(damaged("its restart page has impossible sizes"));
        }
        let mut log = Self { file, restart, first, copies: Vec::new(), last: RefCell::default() };
        for at in 2..2 + copies {
            let Some(mut copy) = log.page_at(at * page)? else { continue };
            (copy.place, copy.newest) = match log.restart.version {
                (1, 1) => (copy.newest, copy.ended),
                _ => (u32_at(&copy.bytes, 60).into(), copy.newest),
            };
            log.copies.push(Rc::new(copy));
        }
        Ok(log)
    }

    /// The record with this LSN. `None` if it is not in the log, or not all of it.
    pub(super) fn record(&self, lsn: u64) -> Result<Option<LogRecord>, GuestError> {
        let (mut lap, mut place, mut at) = self.locate(lsn);
        let Some(mut page) = self.page(place)? else { return Ok(None) };
        let Some(header) = slice(&page.bytes, at, HEADER).filter(|h| u64_at(h, 0) == lsn) else {
            return Ok(None);
        };
        let len = u32_at(header, 24) as usize;
        if len > MAX_RECORD_BYTES {
            return Err(damaged(format!("record {lsn:#x} has {len} bytes")));
        }
        let mut record = LogRecord {
            lsn,
            next: 0,
            undo_next: u64_at(header, 16),
            is_checkpoint: u32_at(header, 32) == 2,
            transaction: u32_at(header, 36),
            flags: u16_at(header, 40),
            data: Vec::new(),
        };
        at += HEADER;
        loop {
            let part = (len - record.data.len()).min(self.restart.page - at);
            record.data.extend_from_slice(&page.bytes[at..at + part]);
            at = (at + part).next_multiple_of(8);
            if record.data.len() == len {
                break;
            }
            (lap, place) = self.after(lap, place);
            match self.page(place)? {
                Some(next) if next.newest >= lsn => (page, at) = (next, self.restart.data),
                _ => return Ok(None),
            }
        }
        if page.ended < lsn {
            return Ok(None);
        }
        if at + HEADER > self.restart.page {
            ((lap, place), at) = (self.after(lap, place), self.restart.data);
        }
        record.next = lap << (64 - self.restart.lap_bits) | (place + at as u64) >> 3;
        Ok(Some(record))
    }

    /// Whether a record after `missing` ends in a page that follows, or in a copy. A checkpoint of a
    /// VM can catch a write of several pages in the middle.
    pub(super) fn continues_after(&self, missing: u64) -> Result<bool, GuestError> {
        let (mut lap, mut place, _) = self.locate(missing);
        for _ in 0..LOOK_AHEAD {
            if self.page(place)?.is_some_and(|page| page.ended >= missing) {
                return Ok(true);
            }
            (lap, place) = self.after(lap, place);
        }
        Ok(self.copies.iter().any(|copy| copy.ended >= missing))
    }

    /// Splits an LSN into its lap, the offset of its page, and its offset in that page.
    fn locate(&self, lsn: u64) -> (u64, u64, usize) {
        let (bits, page) = (self.restart.lap_bits, self.restart.page as u64);
        let offset = (lsn << bits) >> (bits - 3);
        (lsn >> (64 - bits), offset / page * page, (offset % page) as usize)
    }

    fn after(&self, lap: u64, place: u64) -> (u64, u64) {
        match place + self.restart.page as u64 {
            next if next >= self.restart.size => (lap + 1, self.first),
            next => (lap, next),
        }
    }

    /// The newest version of a page of the ring.
    fn page(&self, place: u64) -> Result<Option<Rc<Page>>, GuestError> {
        if let Some(last) = self.last.borrow().as_ref().filter(|page| page.place == place) {
            return Ok(Some(last.clone()));
        }
        if !(self.first..self.restart.size).contains(&place) {
            return Ok(None);
        }
        let copies = self.copies.iter().filter(|copy| copy.place == place).cloned();
        let versions = copies.chain(self.page_at(place)?.map(Rc::new));
        let newest = versions.max_by_key(|page| (page.ended, page.newest));
        self.last.borrow_mut().clone_from(&newest);
        Ok(newest)
    }

    /// `None` if the page was never written, or only in part.
    fn page_at(&self, place: u64) -> Result<Option<Page>, GuestError> {
        let mut bytes = self.file.read(place, self.restart.page)?;
        let whole = bytes.starts_with(b"RCRD") && fix_up(&mut bytes).is_ok();
        let (newest, ended) = (u64_at(&bytes, 8), u64_at(&bytes, 32));
        Ok(whole.then_some(Page { place, newest, ended, bytes }))
    }
}
