//! Records how far the log was durable. Two slots are written in turn, so one of them is always
//! whole.

use std::io;
use std::path::Path;

use outrider_process::io::disk::{Disk, DiskFile};
use serde::{Deserialize, Serialize};

use super::HardState;
use crate::store::{decode, encode};
use crate::{LogId, frame};

const FILE_NAME: &str = "mark";
/// Size of a slot, bytes. A mark takes about 600 bytes.
const SLOT_LEN: u64 = 4096;
/// File number in the frames of marks. No log file has this number.
const FILE_NUMBER: u64 = 0;

/// What the log must hold at least. New fields need defaults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct DurableMark {
    /// Grows with each mark.
    pub(super) generation: u64,
    /// The first log file that is needed. Older ones may be removed.
    pub(super) first: u64,
    /// The last log file, and its durable length in bytes.
    pub(super) file: u64,
    pub(super) len: u64,
    pub(super) heard: HardState,
    /// Id of the last entry.
    pub(super) last: Option<LogId>,
    /// An entry that is known to be committed. Later ones may be committed too.
    #[serde(default)]
    pub(super) committed: Option<LogId>,
}

impl DurableMark {
    /// The newest mark in a folder. `None` if no mark is intact.
    ///
    /// # Errors
    /// The I/O error.
    pub(super) fn read(dir: &Path) -> io::Result<Option<Self>> {
        let bytes = match std::fs::read(dir.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let slot = |offset: u64| {
            let bytes = bytes.get(usize::try_from(offset).ok()?..)?;
            decode::<Self>(frame::unwrap((FILE_NUMBER, offset), bytes)?).ok()
        };
        Ok([slot(0), slot(SLOT_LEN)].into_iter().flatten().max_by_key(|mark| mark.generation))
    }
}

/// The file that marks are written to.
pub(super) struct MarkFile(Box<dyn DiskFile>);

impl MarkFile {
    /// Opens or creates the file. Its name is durable once the folder is synced.
    ///
    /// # Errors
    /// The I/O error.
    pub(super) fn open(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let mut file = disk.open(&dir.join(FILE_NAME))?;
        file.set_len(2 * SLOT_LEN)?;
        Ok(Self(file))
    }

    /// Overwrites the older of the two marks. Durable when it returns.
    ///
    /// # Errors
    /// The I/O error. The write must not be retried.
    pub(super) fn write(&mut self, mark: &DurableMark) -> io::Result<()> {
        let offset = mark.generation % 2 * SLOT_LEN;
        self.0.write_at(offset, &[&frame::wrap((FILE_NUMBER, offset), &encode(mark))])?;
        self.0.sync()
    }
}
