//! Reads the bytes of one volume. Checks bounds and limits the work spent on file system
//! structures.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::GuestError;
use crate::{ByteRange, ReadDisk};

/// Size of the cached blocks, in bytes.
const BLOCK: u64 = 64 << 10;
/// Maximum number of cached blocks.
const KEPT: usize = 32;
/// Minimum charge for reading a structure, in bytes, so that loops over tiny reads also reach the
/// limit.
const MIN_CHARGE_BYTES: u64 = 64;

/// Limits the work of reading a guest's file system structures. File content does not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of structures, including repeated reads from the cache.
    pub bytes: u64,
    /// Maximum time since the disk was opened; `None` for no limit.
    pub time: Option<Duration>,
}

impl Default for Limits {
    /// 1 GiB of structures and no time limit: an operator waits for the result and can cancel.
    fn default() -> Self {
        Self { bytes: 1 << 30, time: None }
    }
}

struct Meter {
    limits: Limits,
    left: AtomicU64,
    end: Option<Instant>,
    cache: Mutex<VecDeque<(u64, Arc<Vec<u8>>)>>,
}

/// A range of a disk.
#[derive(Clone)]
pub(crate) struct Window {
    disk: Arc<dyn ReadDisk>,
    range: ByteRange,
    meter: Arc<Meter>,
}

impl Window {
    /// A window over the whole disk.
    pub(crate) fn new(disk: Arc<dyn ReadDisk>, limits: Limits) -> Self {
        let range = ByteRange::new(0, disk.info().size);
        let end = limits.time.map(|time| Instant::now() + time);
        let left = AtomicU64::new(limits.bytes);
        let meter = Arc::new(Meter { limits, left, end, cache: Mutex::default() });
        Self { disk, range, meter }
    }

    /// The same range of `disk`, a modified version of this disk. The new window has its own
    /// limits.
    pub(crate) fn of(&self, disk: Arc<dyn ReadDisk>) -> Self {
        Self { range: self.range, ..Self::new(disk, self.meter.limits) }
    }

    pub(crate) fn disk(&self) -> &Arc<dyn ReadDisk> {
        &self.disk
    }

    /// A part of this window, cut at the window's end. Both share one budget.
    pub(crate) fn part(&self, range: ByteRange) -> Self {
        let start = range.start.min(self.range.len);
        let len = range.len.min(self.range.len - start);
        Self { range: ByteRange::new(self.range.start + start, len), ..self.clone() }
    }

    pub(crate) fn len(&self) -> u64 {
        self.range.len
    }

    /// Converts an offset in this window to a disk offset.
    pub(crate) fn on_disk(&self, offset: u64) -> u64 {
        self.range.start.saturating_add(offset)
    }

    /// Converts a range in this window to one of the disk. Fails if it is not within the window.
    pub(crate) fn range_on_disk(&self, offset: u64, len: u64) -> Result<ByteRange, GuestError> {
        Ok(ByteRange::new(self.check(offset, len as usize)?, len))
    }

    pub(crate) fn logical_sector(&self) -> u32 {
        self.disk.info().logical_sector
    }

    /// Fills `buf` with bytes of a structure. Counts toward the limits.
    pub(crate) fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), GuestError> {
        let at = self.check(offset, buf.len())?;
        self.charge(buf.len() as u64)?;
        if buf.len() as u64 > BLOCK {
            return Ok(self.disk.read_at(at, buf)?);
        }
        let mut done = 0;
        while done < buf.len() {
            let position = at + done as u64;
            let (block, within) = (position / BLOCK, (position % BLOCK) as usize);
            let bytes = self.block(block)?;
            let part = bytes.get(within..).unwrap_or_default();
            let len = part.len().min(buf.len() - done);
            if len == 0 {
                return Err(GuestError::damaged("the disk", "it ends within a structure"));
            }
            buf[done..done + len].copy_from_slice(&part[..len]);
            done += len;
        }
        Ok(())
    }

    /// As [`Window::read`], into a new buffer. The caller has checked `len` against the format's
    /// limits.
    pub(crate) fn bytes(&self, offset: u64, len: usize) -> Result<Vec<u8>, GuestError> {
        self.check(offset, len)?;
        let mut buf = vec![0; len];
        self.read(offset, &mut buf)?;
        Ok(buf)
    }

    /// Fills `buf` with file content, which is neither counted nor cached.
    pub(crate) fn content(&self, offset: u64, buf: &mut [u8]) -> Result<(), GuestError> {
        let at = self.check(offset, buf.len())?;
        self.in_time()?;
        Ok(self.disk.read_at(at, buf)?)
    }

    fn check(&self, offset: u64, len: usize) -> Result<u64, GuestError> {
        match offset.checked_add(len as u64) {
            Some(end) if end <= self.range.len => Ok(self.range.start + offset),
            _ => Err(GuestError::damaged(
                "the file system",
                format!(
                    "it refers to byte {offset} (and {len} more), but the volume has {} bytes",
                    self.range.len
                ),
            )),
        }
    }

    /// Resets the budget to its initial size.
    pub(crate) fn renew(&self) {
        self.meter.left.store(self.meter.limits.bytes, Ordering::Relaxed);
    }

    /// Charges work to the budget, also for work without a disk read.
    pub(crate) fn charge(&self, bytes: u64) -> Result<(), GuestError> {
        self.in_time()?;
        let cost = bytes.max(MIN_CHARGE_BYTES);
        let taken = self
            .meter
            .left
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(cost));
        match taken {
            Ok(_) => Ok(()),
            Err(_) => Err(GuestError::Limit {
                what: format!("{} bytes of its structures", self.meter.limits.bytes),
            }),
        }
    }

    fn in_time(&self) -> Result<(), GuestError> {
        match (self.meter.end, self.meter.limits.time) {
            (Some(end), Some(time)) if Instant::now() > end => {
                Err(GuestError::Limit { what: format!("{} seconds", time.as_secs()) })
            }
            _ => Ok(()),
        }
    }

    fn block(&self, number: u64) -> Result<Arc<Vec<u8>>, GuestError> {
        let lock = || self.meter.cache.lock();
        if let Some((_, bytes)) = lock().iter().rfind(|(n, _)| *n == number) {
            return Ok(bytes.clone());
        }
        let start = number * BLOCK;
        let len = BLOCK.min(self.disk.info().size.saturating_sub(start));
        let mut bytes = vec![0; len as usize];
        self.disk.read_at(start, &mut bytes)?;
        let bytes = Arc::new(bytes);
        let mut cache = lock();
        if cache.len() >= KEPT {
            cache.pop_front();
        }
        cache.push_back((number, bytes.clone()));
        Ok(bytes)
    }
}
