//! Reads the records of the log.
//!
//! The log is a ring of 512-byte blocks. A position counts blocks from the start of cycle 0, so it
//! grows for ever. Each block stores its cycle in its first four bytes, and the record's header keeps the
//! bytes that belong there; the header itself has its cycle in the second four. The log ends where the
//! cycle decreases.

use super::super::GuestError;
use super::super::bytes::{u8_at, u32_at};
use super::super::window::Window;
use super::be32;

const BLOCK: usize = 512;
const MAGIC: u32 = 0xfeed_babe;
/// Maximum length of a record without its headers, in bytes.
const MAX_RECORD_BYTES: usize = 256 << 10;
/// Number of blocks that may be on their way to the disk at once, and arrive in any order: eight
/// records.
const IN_FLIGHT: u64 = 8 * (MAX_RECORD_BYTES / BLOCK + 8) as u64;
/// Maximum number of blocks that are replayed. Their changes are kept in memory.
const MAX_REPLAY_BLOCKS: u64 = (128 << 20) / BLOCK as u64;
/// Number of blocks whose first bytes one header block keeps.
const PER_HEADER: usize = 64;
/// Operation flag: the file system was unmounted.
const UNMOUNT: u8 = 0x20;

pub(super) fn bad(detail: &str) -> GuestError {
    GuestError::damaged("the log", detail)
}

/// The log of a volume.
pub(super) struct Log {
    window: Window,
    blocks: u64,
}

/// A complete record.
pub(super) struct Record {
    /// Its operations, one after the other.
    pub(super) body: Vec<u8>,
    pub(super) operations: u32,
    /// Whether the guest writes the numbers of log items little-endian.
    pub(super) little_endian: bool,
    /// Position of the next record.
    next: u64,
}

/// The newest header in the log.
struct NewestHeader {
    position: u64,
    header: Vec<u8>,
    /// Position after the last block that was written.
    end: u64,
}

impl Log {
    pub(super) fn new(window: Window) -> Self {
        Self { blocks: window.len() / BLOCK as u64, window }
    }

    /// Whether the last record says that the file system was unmounted.
    pub(super) fn is_empty(&self) -> Result<bool, GuestError> {
        let Some(NewestHeader { position, end, .. }) = self.newest()? else { return Ok(false) };
        Ok(self.record(position)?.is_some_and(|last| {
            last.operations == 1 && u8_at(&last.body, 9) & UNMOUNT != 0 && last.next == end
        }))
    }

    /// Visits the records whose changes may be missing from the file system, oldest first. They end
    /// before the first one that was not written completely.
    pub(super) fn each_record(
        &self,
        mut visit: impl FnMut(&Record) -> Result<(), GuestError>,
    ) -> Result<(), GuestError> {
        let newest = self.newest()?.ok_or_else(|| bad("it has no record at its end"))?;
        let mut position = self.position(&newest.header, 24);
        if newest.position.checked_sub(position).is_none_or(|used| used >= self.blocks) {
            return Err(bad("its start is not within one cycle before its end"));
        }
        let first = position;
        while let Some(record) = self.record(position)? {
            if record.next - first > MAX_REPLAY_BLOCKS {
                return Err(GuestError::unsupported("the log", "it has over 128 MiB of changes"));
            }
            visit(&record)?;
            position = record.next;
        }
        match position + IN_FLIGHT >= newest.end {
            true => Ok(()),
            false => Err(bad("a record in its middle is incomplete or has a wrong checksum")),
        }
    }

    fn newest(&self) -> Result<Option<NewestHeader>, GuestError> {
        if self.blocks < 2 {
            return Ok(None);
        }
        let cycle = |block: u64| -> Result<u32, GuestError> {
            let bytes = self.read(block, 1)?;
            Ok(be32(&bytes, if be32(&bytes, 0) == MAGIC { 4 } else { 0 }))
        };
        // Search for the first block of an older cycle, or the end of the ring.
        let (first, mut low, mut high) = (cycle(0)?, 0, self.blocks);
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            let part = if cycle(middle)? == first { &mut low } else { &mut high };
            *part = middle;
        }
        let end = u64::from(first).saturating_mul(self.blocks).min(1 << 62) + high;
        for position in (end.saturating_sub(IN_FLIGHT)..end).rev() {
            if let Some(header) = self.header(position)? {
                return Ok(Some(NewestHeader { position, header, end }));
            }
        }
        Ok(None)
    }

    /// The header at a position, if it was written for that position.
    fn header(&self, position: u64) -> Result<Option<Vec<u8>>, GuestError> {
        let block = self.read(position, 1)?;
        Ok((be32(&block, 0) == MAGIC && self.position(&block, 16) == position).then_some(block))
    }

    /// Decodes a log sequence number: a cycle and a block.
    fn position(&self, header: &[u8], at: usize) -> u64 {
        let cycle = u64::from(be32(header, at));
        cycle.saturating_mul(self.blocks).saturating_add(be32(header, at + 4).into())
    }

    fn record(&self, position: u64) -> Result<Option<Record>, GuestError> {
        let Some(header) = self.header(position)? else { return Ok(None) };
        let (len, size) = (be32(&header, 12) as usize, be32(&header, 320) as usize);
        if len == 0 || len > MAX_RECORD_BYTES || size > MAX_RECORD_BYTES {
            return Ok(None);
        }
        let (headers, blocks) = (size.div_ceil(PER_HEADER * BLOCK).max(1), len.div_ceil(BLOCK));
        if blocks > headers * PER_HEADER {
            return Ok(None);
        }
        let mut head = self.read(position, headers + blocks)?;
        let mut body = head.split_off(headers * BLOCK);
        if !has_its_checksum(&head, &body[..len]) {
            return Ok(None);
        }
        for (n, block) in body.as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
            if u64::from(be32(block, 0)) != (position + (headers + n) as u64) / self.blocks {
                return Ok(None);
            }
            let table = if n < PER_HEADER { 44 } else { n / PER_HEADER * BLOCK + 4 };
            block[..4].copy_from_slice(&head[table + n % PER_HEADER * 4..][..4]);
        }
        body.truncate(len);
        Ok(Some(Record {
            body,
            operations: be32(&header, 40),
            little_endian: be32(&header, 300) == 1,
            next: position + (headers + blocks) as u64,
        }))
    }

    /// Blocks from a position on, around the end of the ring if need be.
    fn read(&self, position: u64, blocks: usize) -> Result<Vec<u8>, GuestError> {
        let (first, mut bytes) = (position % self.blocks, vec![0; blocks * BLOCK]);
        let fitting = (self.blocks - first).min(blocks as u64) as usize;
        let (before, behind) = bytes.split_at_mut(fitting * BLOCK);
        self.window.read(first * BLOCK as u64, before)?;
        if !behind.is_empty() {
            self.window.read(0, behind)?;
        }
        Ok(bytes)
    }
}

/// Records of `mkfs.xfs` and of old kernels have no checksum.
fn has_its_checksum(head: &[u8], body: &[u8]) -> bool {
    let stored = u32_at(head, 32);
    let further =
        head.as_chunks::<BLOCK>().0.iter().take(body.len().div_ceil(PER_HEADER * BLOCK)).skip(1);
    let sum = |header_len: usize| {
        let first = [&head[..32], &[0; 4], &head[36..header_len]];
        let parts = first.into_iter().chain(further.clone().map(|block| &block[..260]));
        parts.chain([body]).fold(0, crc32c::crc32c_append)
    };
    // 32-bit guests do not pad the header.
    stored == 0 || stored == sum(328) || stored == sum(324)
}
