//! Decides which changes of the log a replay redoes, and which ones it undoes.
//!
//! A checkpoint lists the pages that were not written yet and the open transactions. Changes of these
//! pages and all later changes are redone. Then the transactions that never ended are undone, newest
//! change first.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use super::super::GuestError;
use super::super::bytes::{slice, u8_at, u16_at, u32_at, u64_at};
use super::log::{Log, LogRecord, damaged};
use super::operations::{Action, op};

/// Most bytes of records that are replayed.
const MAX_REPLAY_BYTES: usize = 128 << 20;
/// Marks an entry of a checkpoint's table that is in use.
const IN_USE: u32 = 0xffff_ffff;

/// One change of the volume.
pub(super) struct Change {
    pub(super) lsn: u64,
    transaction: u32,
    undo_next: u64,
    pub(super) redo: Action,
    pub(super) undo: Action,
    /// The clusters of the page that it changes, and the page's offset in them, in bytes.
    pub(super) clusters: Vec<u64>,
    pub(super) offset: u64,
}

impl Change {
    fn parse(record: &LogRecord) -> Result<Self, GuestError> {
        /// The record leaves out the bytes for a redo or an undo, because they are zeros.
        const NO_REDO: u16 = 2;
        const NO_UNDO: u16 = 4;
        let data = &record.data;
        let short = || damaged(format!("record {:#x} is shorter than its content", record.lsn));
        let action = |code: usize, place: usize, left_out: u16| {
            let (at, len) = (u16_at(data, place).into(), u16_at(data, place + 2).into());
            // The end of a transaction may claim bytes that it does not have.
            let ends = u16_at(data, 0) == op::FORGET;
            let bytes = match record.flags & left_out != 0 || len == 0 || ends {
                true => Vec::new(),
                false => slice(data, at, len).ok_or_else(short)?.to_vec(),
            };
            Ok::<_, GuestError>(Action {
                op: u16_at(data, code),
                bytes,
                len,
                resizes: u16_at(data, 6) != u16_at(data, 10),
                at: u16_at(data, 16).into(),
                within: u16_at(data, 18).into(),
            })
        };
        let clusters = slice(data, 32, usize::from(u16_at(data, 14)) * 8).ok_or_else(short)?;
        Ok(Self {
            lsn: record.lsn,
            transaction: record.transaction,
            undo_next: record.undo_next,
            redo: action(0, 4, NO_REDO)?,
            undo: action(2, 8, NO_UNDO)?,
            clusters: clusters.as_chunks::<8>().0.iter().map(|number| u64_at(number, 0)).collect(),
            offset: u64::from(u16_at(data, 20)) * 512,
        })
    }
}

/// The changes that a log holds.
pub(super) struct History {
    /// From the oldest change that the disk may lack.
    pub(super) changes: Vec<Change>,
    /// The first LSN that is not in the log.
    pub(super) end: u64,
    /// The LSN at which the checkpoint began.
    pub(super) start: u64,
    /// For each cluster that was not written at the checkpoint, its oldest missing change.
    unwritten: HashMap<u64, u64>,
    /// For each transaction that was open at the checkpoint, its last change.
    open: HashMap<u32, u64>,
}

impl History {
    pub(super) fn read(log: &Log<'_>) -> Result<Self, GuestError> {
        let checkpoint = needed(log, log.restart.checkpoint)?;
        if !checkpoint.is_checkpoint {
            return Err(damaged("its restart page does not lead to a checkpoint"));
        }
        let data = &checkpoint.data;
        let start = Some(u64_at(data, 8)).filter(|lsn| *lsn != 0).unwrap_or(checkpoint.lsn);
        let unwritten = unwritten(&table(log, u64_at(data, 32))?, u32_at(data, 0));
        let transactions = table(log, u64_at(data, 40))?;
        let active = entries(&transactions).filter(|(_, entry)| u8_at(entry, 4) == 1);
        let open = active.clone().map(|(id, entry)| (id as u32, u64_at(entry, 24))).collect();
        let begun = active.map(|(_, entry)| u64_at(entry, 8));
        let oldest = unwritten.values().copied().chain(begun).filter(|lsn| *lsn != 0);
        let (mut end, mut bytes, mut changes) = (oldest.fold(start, u64::min), 0, Vec::new());
        while let Some(record) = log.record(end)? {
            bytes += record.data.len() + size_of::<Change>();
            if bytes > MAX_REPLAY_BYTES {
                return Err(GuestError::Limit {
                    what: format!("{MAX_REPLAY_BYTES} bytes of its log"),
                });
            }
            if !record.is_checkpoint {
                changes.push(Change::parse(&record)?);
            }
            end = record.next;
        }
        if end <= log.restart.newest.max(checkpoint.lsn) {
            return Err(damaged(format!("record {end:#x} is missing")));
        }
        Ok(Self { changes, end, start, unwritten, open })
    }

    pub(super) fn change(&self, lsn: u64) -> Option<&Change> {
        self.changes.get(self.changes.binary_search_by_key(&lsn, |change| change.lsn).ok()?)
    }

    /// The changes to redo, oldest first. The disk may have some of them already.
    pub(super) fn to_redo(&self) -> Vec<&Change> {
        // Clusters that were freed later may hold a file's content by now.
        let mut freed: BTreeMap<u64, u64> = BTreeMap::new();
        let mut redone = Vec::new();
        for change in self.changes.iter().rev() {
            if change.redo.op == op::DELETE_DIRTY_CLUSTERS {
                for range in change.redo.bytes.as_chunks::<16>().0 {
                    let first = u64_at(range, 0);
                    add(&mut freed, first..first.saturating_add(u64_at(range, 8)));
                }
            }
            let is_freed = |cluster: &u64| {
                freed.range(..=cluster).next_back().is_some_and(|(_, end)| cluster < end)
            };
            let is_missing = |cluster: &u64| {
                change.lsn >= self.start
                    || self.unwritten.get(cluster).is_some_and(|oldest| change.lsn >= *oldest)
            };
            if change.clusters.iter().any(is_missing) && !change.clusters.iter().any(is_freed) {
                redone.push(change);
            }
        }
        redone.reverse();
        redone
    }

    /// The changes to undo, newest first.
    pub(super) fn to_undo(&self) -> Result<Vec<&Change>, GuestError> {
        let mut open = self.open.clone();
        for change in self.changes.iter().filter(|change| change.lsn >= self.start) {
            match (change.redo.op, change.undo.op) {
                (op::PREPARE..=op::FORGET, _) => open.remove(&change.transaction),
                // What came before these stays, or is undone already.
                (op::END_TOP_LEVEL_ACTION, _) | (_, op::COMPENSATION) => {
                    open.insert(change.transaction, change.undo_next)
                }
                _ => open.insert(change.transaction, change.lsn),
            };
        }
        let mut undone = BTreeMap::new();
        for mut lsn in open.into_values() {
            while lsn != 0 && !undone.contains_key(&lsn) {
                let missing = || damaged(format!("record {lsn:#x} of a transaction is missing"));
                let change = self.change(lsn).ok_or_else(missing)?;
                undone.insert(lsn, change);
                lsn = change.undo_next;
            }
        }
        Ok(undone.into_values().rev().collect())
    }
}

/// Adds a range to ranges that do not overlap, given as start and end.
fn add(ranges: &mut BTreeMap<u64, u64>, mut new: Range<u64>) {
    while let Some((&start, &end)) =
        ranges.range(..=new.end).next_back().filter(|(_, end)| **end >= new.start)
    {
        ranges.remove(&start);
        new = new.start.min(start)..new.end.max(end);
    }
    ranges.insert(new.start, new.end);
}

fn needed(log: &Log<'_>, lsn: u64) -> Result<LogRecord, GuestError> {
    log.record(lsn)?.ok_or_else(|| damaged(format!("record {lsn:#x} of its checkpoint is missing")))
}

/// A table of a checkpoint. It may be longer than the length field of its record can say.
fn table(log: &Log<'_>, lsn: u64) -> Result<Vec<u8>, GuestError> {
    if lsn == 0 {
        return Ok(Vec::new());
    }
    let data = needed(log, lsn)?.data;
    Ok(data.get(u16_at(&data, 4).into()..).unwrap_or_default().to_vec())
}

/// The entries of a table that are in use, with their offsets.
fn entries(table: &[u8]) -> impl Iterator<Item = (usize, &[u8])> + Clone {
    const HEADER: usize = 24;
    let (size, count) = (usize::from(u16_at(table, 0)), usize::from(u16_at(table, 2)));
    let all = (0..count).map(move |i| HEADER + i * size);
    all.map_while(move |at| Some((at, slice(table, at, size)?)))
        .filter(|(_, entry)| u32_at(entry, 0) == IN_USE)
}

/// Parses the table of dirty pages. Version 0 has four more bytes before the LSN.
fn unwritten(table: &[u8], version: u32) -> HashMap<u64, u64> {
    let at = if version == 0 { 28 } else { 24 };
    let mut oldest: HashMap<u64, u64> = HashMap::new();
    for (_, entry) in entries(table) {
        let lsn = u64_at(entry, at);
        let clusters = entry.get(at + 8..).unwrap_or_default().as_chunks::<8>().0.iter();
        for cluster in clusters.take(u32_at(entry, 12) as usize).map(|c| u64_at(c, 0)) {
            oldest.entry(cluster).and_modify(|known| *known = lsn.min(*known)).or_insert(lsn);
        }
    }
    oldest
}
