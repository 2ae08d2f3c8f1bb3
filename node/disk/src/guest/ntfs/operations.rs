//! Applies one operation of the log to the bytes of a file record or an index block (pure).
//!
//! The functions return `None` if the operation does not fit these bytes.

use std::borrow::Cow;

use super::super::bytes::{slice, u8_at, u16_at, u32_at, u64_at};
use super::runs;

/// Codes of operations.
pub(super) mod op {
    macro_rules! codes {
        ($($name:ident = $code:literal,)*) => { $(pub(in super::super) const $name: u16 = $code;)* };
    }
    codes! {
        NOTHING = 0x00,
        COMPENSATION = 0x01,
        INITIALIZE_RECORD = 0x02,
        FREE_RECORD = 0x03,
        WRITE_END_OF_RECORD = 0x04,
        CREATE_ATTRIBUTE = 0x05,
        DELETE_ATTRIBUTE = 0x06,
        UPDATE_RESIDENT = 0x07,
        UPDATE_NON_RESIDENT = 0x08,
        UPDATE_RUNS = 0x09,
        DELETE_DIRTY_CLUSTERS = 0x0a,
        SET_SIZES = 0x0b,
        ADD_TO_ROOT = 0x0c,
        DELETE_FROM_ROOT = 0x0d,
        ADD_TO_BLOCK = 0x0e,
        DELETE_FROM_BLOCK = 0x0f,
        WRITE_END_OF_BLOCK = 0x10,
        SET_CHILD_IN_ROOT = 0x11,
        SET_CHILD_IN_BLOCK = 0x12,
        UPDATE_NAME_IN_ROOT = 0x13,
        UPDATE_NAME_IN_BLOCK = 0x14,
        SET_BITS = 0x15,
        CLEAR_BITS = 0x16,
        END_TOP_LEVEL_ACTION = 0x18,
        PREPARE = 0x19,
        FORGET = 0x1b,
        TRANSACTION_TABLE = 0x20,
        UPDATE_DATA_IN_ROOT = 0x21,
        UPDATE_DATA_IN_BLOCK = 0x22,
        COUNT_IN_ROOT = 0x23,
        COUNT_IN_BLOCK = 0x24,
        ZERO_END_OF_RECORD = 0x25,
    }
}

/// Offsets in a file record.
const SEQUENCE: usize = 16;
const LINKS: usize = 18;
const FLAGS: usize = 22;
const USED: usize = 24;
const NEXT_ATTRIBUTE: usize = 40;
/// Offset of the header of the entries in an index block.
const ENTRIES: usize = 24;

/// What an operation changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Nothing,
    Record,
    Block,
    Bytes,
    Bits,
}

/// The redo half or the undo half of a change.
pub(super) struct Action {
    pub(super) op: u16,
    /// Its data, of `len` bytes. Empty if they are zeros.
    pub(super) bytes: Vec<u8>,
    pub(super) len: usize,
    /// Whether the other half has another length.
    pub(super) resizes: bool,
    /// Offset of the attribute in its record, or of the bytes in their page.
    pub(super) at: usize,
    /// Offset in the attribute or the index block.
    pub(super) within: usize,
}

impl Action {
    /// `None` if the operation is unknown.
    pub(super) fn target(&self) -> Option<Target> {
        use op::*;
        Some(match self.op {
            // Counters belong to the index of quotas, which is never read.
            NOTHING | COMPENSATION | DELETE_DIRTY_CLUSTERS | COUNT_IN_ROOT | COUNT_IN_BLOCK => {
                Target::Nothing
            }
            END_TOP_LEVEL_ACTION..=TRANSACTION_TABLE => Target::Nothing,
            UPDATE_NON_RESIDENT if self.creates() => Target::Block,
            UPDATE_NON_RESIDENT => Target::Bytes,
            SET_BITS | CLEAR_BITS => Target::Bits,
            ADD_TO_BLOCK..=WRITE_END_OF_BLOCK => Target::Block,
            SET_CHILD_IN_BLOCK | UPDATE_NAME_IN_BLOCK | UPDATE_DATA_IN_BLOCK => Target::Block,
            INITIALIZE_RECORD..=DELETE_FROM_ROOT | ZERO_END_OF_RECORD => Target::Record,
            SET_CHILD_IN_ROOT | UPDATE_NAME_IN_ROOT | UPDATE_DATA_IN_ROOT => Target::Record,
            _ => return None,
        })
    }

    /// Whether it writes a whole record or block, whatever was there.
    pub(super) fn creates(&self) -> bool {
        match self.op {
            op::INITIALIZE_RECORD => {
                // The undo of freeing a record has only the start of its header.
                let used = u32_at(&self.bytes, USED) as usize;
                self.bytes.starts_with(b"FILE") && (1..=self.len).contains(&used)
            }
            op::UPDATE_NON_RESIDENT => self.at == 0 && self.bytes.starts_with(b"INDX"),
            _ => false,
        }
    }

    pub(super) fn data(&self) -> Cow<'_, [u8]> {
        match self.bytes.is_empty() {
            true => vec![0; self.len].into(),
            false => self.bytes.as_slice().into(),
        }
    }

    /// Changes a file record whose fixups are applied.
    pub(super) fn change_record(&self, record: &mut [u8]) -> Option<()> {
        let (data, at) = (&*self.data(), self.at);
        let inner = at + self.within;
        match self.op {
            op::INITIALIZE_RECORD => put(record, at, data),
            op::ZERO_END_OF_RECORD => put(record, inner, data),
            op::FREE_RECORD => {
                put(record, FLAGS, &(u16_at(record, FLAGS) & !1).to_le_bytes())?;
                put(record, SEQUENCE, &u16_at(record, SEQUENCE).wrapping_add(1).to_le_bytes())
            }
            op::WRITE_END_OF_RECORD => {
                put(record, inner, data)?;
                put_u32(record, USED, (inner + data.len()).next_multiple_of(8))
            }
            _ if !is_attribute(record, at) => None,
            op::CREATE_ATTRIBUTE => {
                let attribute = data.get(..u32_at(data, 4) as usize)?;
                splice_record(record, at, 0, attribute)?;
                let next = u16_at(record, NEXT_ATTRIBUTE).max(u16_at(data, 14).wrapping_add(1));
                put(record, NEXT_ATTRIBUTE, &next.to_le_bytes())?;
                count_link(record, at, 1)
            }
            op::DELETE_ATTRIBUTE => {
                count_link(record, at, -1)?;
                splice_record(record, at, u32_at(record, at + 4) as usize, &[])
            }
            op::UPDATE_RESIDENT if !self.resizes => put(record, inner, data),
            op::UPDATE_RESIDENT => {
                self.replace_end(record, data)?;
                let value = (self.within + data.len()).checked_sub(u16_at(record, at + 20).into());
                put_u32(record, at + 16, value?)
            }
            op::UPDATE_RUNS => {
                self.replace_end(record, data)?;
                let attribute = slice(record, at, u32_at(record, at + 4) as usize)?;
                let clusters = runs::clusters(attribute.get(u16_at(attribute, 32).into()..)?)?;
                let highest = u64_at(attribute, 16).wrapping_add(clusters).wrapping_sub(1);
                put(record, at + 24, &highest.to_le_bytes())
            }
            op::SET_SIZES => {
                // Allocated, initialized, size, and what a compressed or sparse one really takes.
                let mut sizes = data.as_chunks::<8>().0.iter().zip([40, 56, 48, 64]);
                sizes.try_for_each(|(size, field)| put(record, at + field, size))
            }
            op::ADD_TO_ROOT => splice_root(record, at, inner, 0, entry(data, 0)?),
            op::DELETE_FROM_ROOT => {
                splice_root(record, at, inner, entry(record, inner)?.len(), &[])
            }
            _ => self.change_entry(record, inner),
        }
    }

    /// Changes an index block whose fixups are applied.
    pub(super) fn change_block(&self, block: &mut [u8]) -> Option<()> {
        let (data, at) = (&*self.data(), self.within);
        let used = ENTRIES + u32_at(block, ENTRIES + 4) as usize;
        let used = match self.op {
            op::UPDATE_NON_RESIDENT => return put(block, 0, data),
            op::ADD_TO_BLOCK => splice(block, used, at, 0, entry(data, 0)?)?,
            op::DELETE_FROM_BLOCK => splice(block, used, at, entry(block, at)?.len(), &[])?,
            op::WRITE_END_OF_BLOCK => put(block, at, data).map(|()| at + data.len())?,
            _ => return self.change_entry(block, at),
        };
        put_u32(block, ENTRIES + 4, used.checked_sub(ENTRIES)?)
    }

    /// Changes the index entry at `at` in place.
    fn change_entry(&self, bytes: &mut [u8], at: usize) -> Option<()> {
        let len = entry(bytes, at)?.len();
        let within = match self.op {
            op::SET_CHILD_IN_ROOT | op::SET_CHILD_IN_BLOCK => len - 8,
            // Times and sizes follow the entry's header and the reference to the parent.
            op::UPDATE_NAME_IN_ROOT | op::UPDATE_NAME_IN_BLOCK => 24,
            _ => u16_at(bytes, at).into(),
        };
        put(&mut bytes[at..at + len], within, &self.data())
    }

    /// Replaces the attribute from `within` to its end.
    fn replace_end(&self, record: &mut [u8], data: &[u8]) -> Option<()> {
        let old = u32_at(record, self.at + 4) as usize;
        let mut attribute = slice(record, self.at, old)?.to_vec();
        attribute.resize(self.within, 0);
        attribute.extend_from_slice(data);
        attribute.resize(attribute.len().next_multiple_of(8), 0);
        splice_record(record, self.at, old, &attribute)?;
        put_u32(record, self.at + 4, attribute.len())
    }
}

/// Whether an attribute, or the mark after the last one, begins at `at`.
fn is_attribute(record: &[u8], at: usize) -> bool {
    let mut next = usize::from(u16_at(record, 20));
    while next < at && u32_at(record, next) != u32::MAX && u32_at(record, next + 4) >= 24 {
        next += u32_at(record, next + 4) as usize;
    }
    next == at && at < record.len()
}

/// A record counts its attributes that are in an index: its names.
fn count_link(record: &mut [u8], attribute: usize, by: i16) -> Option<()> {
    let indexed = u8_at(record, attribute + 8) == 0 && u8_at(record, attribute + 22) & 1 != 0;
    let links = u16_at(record, LINKS).wrapping_add_signed(if indexed { by } else { 0 });
    put(record, LINKS, &links.to_le_bytes())
}

fn entry(bytes: &[u8], at: usize) -> Option<&[u8]> {
    slice(bytes, at, u16_at(bytes, at + 8).into()).filter(|entry| entry.len() >= 16)
}

/// Replaces entries of the index root at `root`.
fn splice_root(record: &mut [u8], root: usize, at: usize, old: usize, new: &[u8]) -> Option<()> {
    splice_record(record, at, old, new)?;
    let entries = root + usize::from(u16_at(record, root + 20)) + 16;
    // The lengths of the attribute and of its value, and the used and allocated bytes of the entries.
    [root + 4, root + 16, entries + 4, entries + 8].into_iter().try_for_each(|field| {
        put_u32(record, field, (u32_at(record, field) as usize + new.len()).checked_sub(old)?)
    })
}

fn splice_record(record: &mut [u8], at: usize, old: usize, new: &[u8]) -> Option<()> {
    let used = splice(record, u32_at(record, USED) as usize, at, old, new)?;
    put_u32(record, USED, used)
}

/// Replaces `old` bytes at `at`, and moves the used bytes after them. Returns how many are used then.
fn splice(bytes: &mut [u8], used: usize, at: usize, old: usize, new: &[u8]) -> Option<usize> {
    let rest = bytes.get(at.checked_add(old)?..used)?.to_vec();
    put(bytes, at, new)?;
    put(bytes, at + new.len(), &rest)?;
    Some(at + new.len() + rest.len())
}

pub(super) fn put(bytes: &mut [u8], at: usize, new: &[u8]) -> Option<()> {
    bytes.get_mut(at..at.checked_add(new.len())?)?.copy_from_slice(new);
    Some(())
}

fn put_u32(bytes: &mut [u8], at: usize, number: usize) -> Option<()> {
    put(bytes, at, &u32::try_from(number).ok()?.to_le_bytes())
}
