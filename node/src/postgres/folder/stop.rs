//! Decides at which record a recovery stops and whether the log leads there, and ends the log there.

use std::io;
use std::path::Path;

use outrider_postgres::{RecoveryPlan, WalFile, WalScanner, segment_start};
use tokio::fs;

use super::{FolderError, RecoveryTarget};

/// Where PostgreSQL ends its recovery. With a target time, it would need a later commit, and replay all
/// that comes before that: the whole of a `DROP DATABASE`, for example. So a record is named instead.
#[derive(Debug, Clone, Copy)]
pub(super) enum StopPoint {
    EndOfLog,
    /// The LSNs of the last record that is replayed, and of the first one that is not.
    Between(u64, u64),
    After(u64),
    Consistency,
}

impl StopPoint {
    pub(super) fn choose(log: &WalScanner, target: RecoveryTarget, plan: &RecoveryPlan) -> Self {
        // The last file of a crashed server is replayed as far as it goes.
        let is_end_unknown = log.is_lost && log.last_commit_us <= log.target_us;
        if plan.is_log_behind || is_end_unknown {
            Self::EndOfLog
        } else if target.time.is_some() && log.behind_target != 0 {
            Self::Between(log.last_of_target, log.behind_target)
        } else if log.last_record != 0 {
            Self::After(log.last_record)
        } else {
            Self::Consistency
        }
    }

    pub(super) fn replays(self, lsn: u64) -> bool {
        !matches!(self, Self::Between(_, stop) if stop <= lsn)
    }

    /// Zeroes the log that is not replayed. PostgreSQL forgets its target just before its recovery
    /// ends, so after a crash at that moment, it replays all that it finds.
    pub(super) async fn cut_log(self, wal_folder: &Path) -> io::Result<()> {
        let Self::Between(_, stop) = self else { return Ok(()) };

        let mut entries = fs::read_dir(wal_folder).await?;
        while let Some(entry) = entries.next_entry().await? {
            let name = entry.file_name();
            let Ok(WalFile::Segment(_, high, low)) = name.to_string_lossy().parse() else {
                continue;
            };

            let size = entry.metadata().await?.len();
            let kept_bytes = stop.saturating_sub(segment_start(high, low, size));
            if kept_bytes < size {
                let file = fs::File::options().write(true).open(entry.path()).await?;
                file.set_len(kept_bytes).await?;
                file.set_len(size).await?;
            }
        }
        Ok(())
    }

    pub(super) fn setting(self) -> String {
        match self {
            Self::EndOfLog => String::new(),
            Self::Between(lsn, _) | Self::After(lsn) => {
                format!("recovery_target_lsn = '{:X}/{:X}'", lsn >> 32, lsn as u32)
            }
            Self::Consistency => "recovery_target = 'immediate'".to_owned(),
        }
    }
}

/// Whether a recovery gets through the file that `log` has read last, or stops in it.
pub(super) fn check_log(
    log: &WalScanner,
    file: &str,
    is_last_file: bool,
) -> Result<(), FolderError> {
    if log.is_unknown_format {
        return Err(FolderError::UnknownFormat(file.to_owned()));
    }
    if log.is_base_too_new {
        return Err(FolderError::BaseTooNew);
    }
    let is_interrupted = log.is_corrupt || log.is_lost && !is_last_file;
    if is_interrupted && log.last_commit_us <= log.target_us {
        return Err(FolderError::InvalidRecord(file.to_owned()));
    }
    Ok(())
}
