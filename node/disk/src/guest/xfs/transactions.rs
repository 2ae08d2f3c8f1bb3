//! Joins the operations of log records into transactions, and splits those into their items.
//!
//! An operation is a region of an item, or a part of one that continues in the next record. Only
//! transactions with a commit count.

use std::collections::HashMap;

use super::super::GuestError;
use super::super::bytes::{slice, u8_at, u16_at};
use super::be32;
use super::log::{Log, bad};

/// Length of an operation's header, in bytes.
const HEADER: usize = 12;

/// Flags of an operation.
mod flag {
    pub(super) const START: u8 = 0x1;
    pub(super) const COMMIT: u8 = 0x2;
    pub(super) const CONTINUED: u8 = 0x8;
}

/// A part of a log item. The first one of each item has its type and its number of regions.
pub(super) type Region = Vec<u8>;

/// Visits the items of all committed transactions, in the order of the commits.
pub(super) fn each_item(
    log: &Log,
    mut visit: impl FnMut(&[Region]) -> Result<(), GuestError>,
) -> Result<(), GuestError> {
    let mut open = HashMap::<u32, Vec<Region>>::new();
    log.each_record(|record| {
        if !record.little_endian {
            return Err(GuestError::unsupported("the log", "a big-endian machine wrote it"));
        }
        let mut rest = &record.body[..];
        for _ in 0..record.operations {
            let (id, len, flags) = (be32(rest, 0), be32(rest, 4) as usize, u8_at(rest, 9));
            let bytes = slice(rest, HEADER, len).ok_or_else(|| bad("an operation is cut off"))?;
            rest = &rest[HEADER + len..];
            if flags & flag::START != 0 {
                open.insert(id, Vec::new());
            } else if flags & flag::COMMIT != 0 {
                items(&open.remove(&id).unwrap_or_default(), &mut visit)?;
            } else if let Some(regions) = open.get_mut(&id) {
                match regions.last_mut().filter(|_| flags & flag::CONTINUED != 0) {
                    Some(begun) => begun.extend_from_slice(bytes),
                    None if len > 0 => regions.push(bytes.to_vec()),
                    None => {}
                }
            }
        }
        Ok(())
    })
}

fn items(
    transaction: &[Region],
    visit: &mut impl FnMut(&[Region]) -> Result<(), GuestError>,
) -> Result<(), GuestError> {
    // A transaction that began before the start of the log is in the file system already.
    let Some((header, mut rest)) = transaction.split_first() else { return Ok(()) };
    if !header.starts_with(b"NART") {
        return Err(bad("a transaction has no header"));
    }
    while let Some(first) = rest.first() {
        let regions = usize::from(u16_at(first, 2)).max(1);
        let (item, later) =
            rest.split_at_checked(regions).ok_or_else(|| bad("an item is cut off"))?;
        visit(item)?;
        rest = later;
    }
    Ok(())
}
