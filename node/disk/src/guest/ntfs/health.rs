//! Checks whether the volume is in the state that its driver would show.

use super::super::GuestError;
use super::super::bytes::u16_at;
use super::Ntfs;
use super::log::{LogFile, State};
use super::record::kind;

/// Record of `$Volume`.
pub(super) const VOLUME: u64 = 3;

impl Ntfs {
    pub(super) fn health(&self) -> Result<Option<String>, GuestError> {
        let volume = self.file(VOLUME)?;
        let information = volume
            .resident(kind::VOLUME_INFORMATION)
            .ok_or_else(|| GuestError::damaged("$Volume", "it has no volume information"))?;
        let flags = u16_at(information, 10);
        if flags & 1 != 0 {
            return Ok(Some("the volume is marked dirty: Windows would check it".into()));
        }
        // Flags: resize the log, upgrade on mount, chkdsk in progress.
        if flags & 0x8006 != 0 {
            return Ok(Some(format!("work on the volume is under way (flags {flags:#06x})")));
        }
        if let Some(doubt) = &self.replayed {
            return Ok(doubt.clone());
        }
        Ok(match LogFile::of(self)?.state()? {
            State::Closed => None,
            State::InUse(_) => Some(
                "its log ($LogFile) is in use: changes in it are not in the file system yet".into(),
            ),
            State::Unknown => Some("its log ($LogFile) cannot be understood".into()),
        })
    }
}
