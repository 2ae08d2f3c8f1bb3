//! Reads the log after any kind of shutdown. Read-only: the folder is not changed.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::mark::DurableMark;
use super::{LogIndex, Record, numbers, path};
use crate::frame;
use crate::store::{FORMAT, decode};

/// Data that was durable and is now missing or changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{path}, byte {offset}: {what}")]
pub struct LogCorruption {
    /// The damaged file.
    pub path: PathBuf,
    /// Offset of the damage in the file, bytes.
    pub offset: u64,
    /// What is wrong there.
    pub what: &'static str,
}

/// Why this program cannot read the log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplayError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The log is intact, but has this newer format, or records that only a later release knows.
    #[error("format {0}")]
    Newer(u32),
}

/// The contents of the log files.
#[derive(Debug)]
pub(crate) struct ReplayedLog {
    /// Everything up to the first damage.
    pub(crate) index: LogIndex,
    pub(crate) damage: Option<LogCorruption>,
    pub(super) mark: DurableMark,
    /// Per file, starting with the mark's: number, valid length, and length on disk.
    pub(super) ends: Vec<(u64, u64, u64)>,
    /// A file that was being created when the last process ended.
    pub(super) unborn: Option<u64>,
}

/// Reads the log in a folder.
///
/// # Errors
/// [`ReplayError`]. Damage is not an error; it is part of the result.
pub(crate) fn replay(dir: &Path) -> Result<ReplayedLog, ReplayError> {
    let numbers = numbers(dir)?;
    let mark = DurableMark::read(dir)?;
    let damage = mark.is_none().then(|| LogCorruption {
        path: dir.join("mark"),
        offset: 0,
        what: "nothing says how far the log must reach",
    });
    let first = numbers.first().copied().unwrap_or(1);
    let mark = mark.unwrap_or(DurableMark { first, file: first, ..DurableMark::default() });
    let mut replay =
        ReplayedLog { index: LogIndex::default(), damage, mark, ends: Vec::new(), unborn: None };
    replay.index.committed = mark.committed;
    let mut before = None;
    for number in mark.first.. {
        if !numbers.contains(&number) {
            if number <= mark.file {
                replay.damaged(path(dir, number), 0, "the file is missing");
            }
            break;
        }
        match replay.file(dir, number, before)? {
            Some(end) => before = Some(end),
            None => break,
        }
    }
    if replay.damage.is_none()
        && let Some(index) = replay.index.hole()
    {
        replay.damaged(dir.to_owned(), 0, "entries are missing between others");
        replay.index.entries.split_off(&index);
    }
    replay.index.heard.highest = replay.index.heard.highest.max(mark.heard.highest);
    let last = replay.index.last();
    replay.index.committed = replay.index.committed.min(last);
    Ok(replay)
}

impl ReplayedLog {
    fn damaged(&mut self, path: PathBuf, offset: u64, what: &'static str) {
        // Keep only the first damage, because it explains the others.
        self.damage.get_or_insert(LogCorruption { path, offset, what });
    }

    /// Reads one file. Returns its valid length, or `None` if the log ends before it.
    fn file(
        &mut self,
        dir: &Path,
        number: u64,
        before: Option<u64>,
    ) -> Result<Option<u64>, ReplayError> {
        let path = path(dir, number);
        let bytes = std::fs::read(&path)?;
        self.index.files.insert(number, Arc::new(File::open(&path)?));
        let len = bytes.len() as u64;
        // Everything below this length was durable. Files before the mark's are covered by the
        // length that the next file records.
        let durable = if number == self.mark.file { self.mark.len } else { 0 };
        let mut at = 0;
        while let Some(payload) = frame::unwrap((number, at), &bytes[offset(at)..]) {
            // The checksum is right, so an unreadable record was written by a later release.
            let record = decode(payload).map_err(|_| ReplayError::Newer(self.format(payload)))?;
            match &record {
                Record::Begin(begin) if at == 0 => {
                    if begin.format > FORMAT {
                        return Err(ReplayError::Newer(begin.format));
                    }
                    if before.is_some_and(|before| before != begin.before) {
                        self.damaged(path, 0, "the file before this one is shorter than it was");
                        return Ok(None);
                    }
                    if before.is_none() {
                        self.index.heard = begin.heard;
                    }
                }
                _ if at == 0 => break,
                _ => {}
            }
            let frame = frame::HEADER_LEN + payload.len();
            self.index.take(&record, (number, at), frame);
            at += frame as u64;
        }
        if at == 0 && number > self.mark.file {
            // Nothing is written after a file header that is not durable.
            self.unborn = Some(number);
            return Ok(None);
        }
        if at < durable || at == 0 {
            let what = if len < durable {
                "the file is shorter than it was"
            } else {
                "a record that was durable has a bad checksum"
            };
            self.damaged(path, at, what);
            return Ok(None);
        }
        if number >= self.mark.file {
            self.ends.push((number, at, len));
        }
        Ok(Some(at))
    }

    fn format(&self, payload: &[u8]) -> u32 {
        /// What every format keeps of its first record.
        #[derive(serde::Deserialize)]
        enum AnyRecord {
            Begin { format: u32 },
        }
        decode(payload).map_or(FORMAT + 1, |AnyRecord::Begin { format }| format)
    }
}

fn offset(at: u64) -> usize {
    usize::try_from(at).expect("the file was read into memory")
}
