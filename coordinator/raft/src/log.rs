//! The log on disk: numbered files of checksummed records, and a mark that records how far they
//! must reach.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`mark`] | how far the log was durable, in a file of its own |
//! | [`replay`] | reads the files into an [`LogIndex`], and finds torn or damaged parts; changes nothing |
//! | [`writer`] | the only module that writes; a change is on disk when it answers |
//!
//! `docs/internals/formats/coordinator.md` describes every byte and the rules.

pub(super) mod mark;
pub(super) mod replay;
pub(super) mod writer;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::{RaftLogId, Vote};
use outrider_format::ReadAt;
use serde::{Deserialize, Serialize};

use crate::store::decode;
use crate::{Entry, LogId, frame};

/// A change of the log. Records are in the order in which openraft requested them.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Record {
    /// The first record of each file.
    Begin(FileHeader),
    Entry(Entry),
    Vote(Vote<u64>),
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries up to this one. A snapshot holds their effect.
    Purge(LogId),
}

/// The start of a file. Repeats what records of earlier files contain besides entries.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct FileHeader {
    /// Format version of the folder.
    pub(super) format: u32,
    /// Length of the previous file; 0 for the first.
    pub(super) before: u64,
    pub(super) heard: HardState,
}

/// What this member must remember besides its entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct HardState {
    pub(super) vote: Option<Vote<u64>>,
    pub(super) purged: Option<LogId>,
    /// The latest entry that was ever acknowledged, whether or not it was truncated afterwards.
    pub(super) highest: Option<LogId>,
}

/// Position of an entry.
#[derive(Debug, Clone, Copy)]
struct EntryLocation {
    id: LogId,
    file: u64,
    offset: u64,
    len: usize,
}

/// The in-memory index of the log: the position of each entry, and what is recorded besides
/// entries.
#[derive(Debug, Default)]
pub(super) struct LogIndex {
    entries: BTreeMap<u64, EntryLocation>,
    /// Kept open, so that an entry can be read while its file is removed.
    files: BTreeMap<u64, Arc<File>>,
    pub(super) heard: HardState,
    /// The last committed entry that openraft reported. Written with the next mark.
    pub(super) committed: Option<LogId>,
}

impl LogIndex {
    /// Adds a record at this position.
    fn take(&mut self, record: &Record, (file, offset): frame::Place, len: usize) {
        match record {
            Record::Begin(_) => {}
            Record::Entry(entry) => {
                let id = *entry.get_log_id();
                self.entries.insert(id.index, EntryLocation { id, file, offset, len });
                self.heard.highest = self.heard.highest.max(Some(id));
            }
            Record::Vote(vote) => self.heard.vote = Some(*vote),
            Record::Truncate(since) => drop(self.entries.split_off(since)),
            Record::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.heard.purged = Some(*upto);
                self.heard.highest = self.heard.highest.max(Some(*upto));
            }
        }
    }

    /// The last entry, or the last purged one if there are no entries.
    pub(super) fn last(&self) -> Option<LogId> {
        self.entries.last_key_value().map(|(_, entry)| entry.id).or(self.heard.purged)
    }

    /// Id of the entry at this index. Also works for the last purged entry.
    pub(super) fn id_at(&self, index: u64) -> Option<LogId> {
        let purged = self.heard.purged.filter(|purged| purged.index == index);
        self.entries.get(&index).map(|entry| entry.id).or(purged)
    }

    /// Whether the log has never held anything.
    pub(super) fn is_new(&self) -> bool {
        self.last().is_none() && self.heard.vote.is_none() && self.heard.highest.is_none()
    }

    /// The first missing index between the purged entries and the last one.
    fn hole(&self) -> Option<u64> {
        let first = self.entries.first_key_value().map(|(index, _)| *index)?;
        let from = self.heard.purged.map_or(first, |purged| purged.index + 1);
        (from..)
            .zip(self.entries.keys())
            .find(|(expected, index)| expected != *index)
            .map(|(e, _)| e)
    }

    /// The file of the oldest entry.
    fn oldest_file(&self) -> Option<u64> {
        self.entries.first_key_value().map(|(_, entry)| entry.file)
    }

    /// Finds these entries. Reading them then needs no lock.
    pub(super) fn find(&self, range: impl RangeBounds<u64>) -> Vec<OpenEntry> {
        let found = self.entries.range(range).map(|(_, entry)| {
            Some(OpenEntry { file: Arc::clone(self.files.get(&entry.file)?), entry: *entry })
        });
        found.flatten().collect()
    }
}

/// The position of an entry, with its open file.
#[derive(Debug)]
pub(super) struct OpenEntry {
    file: Arc<File>,
    entry: EntryLocation,
}

impl OpenEntry {
    /// Reads and verifies the entry. Blocks.
    ///
    /// # Errors
    /// The I/O error; `InvalidData` if the bytes have changed since they were written.
    pub(super) fn read(&self) -> io::Result<Entry> {
        let mut bytes = vec![0; self.entry.len];
        self.file.read_exact_at(&mut bytes, self.entry.offset)?;
        let payload = frame::unwrap((self.entry.file, self.entry.offset), &bytes);
        match payload.map(decode) {
            Some(Ok(Record::Entry(entry))) => Ok(entry),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("entry {} of the log does not read back as it was written", self.entry.id),
            )),
        }
    }
}

const FILE_PREFIX: &str = "log-";

/// Path of a file of the log.
pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{FILE_PREFIX}{number:012}"))
}

/// Numbers of the files in a folder, in order.
fn numbers(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        numbers
            .extend(name.to_str().and_then(|n| n.strip_prefix(FILE_PREFIX)?.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}
