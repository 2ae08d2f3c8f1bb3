//! Decides at which record a recovery stops, and whether the log leads there.

use outrider_postgres::{RecoveryPlan, WalScanner};

use super::{FolderError, RecoveryTarget};

/// Where PostgreSQL ends its recovery. With a target time, it would need a later commit, and replay all
/// that comes before that: the whole of a `DROP DATABASE`, for example. So a record is named instead.
#[derive(Debug, Clone, Copy)]
pub(super) enum StopPoint {
    EndOfLog,
    Before(u64),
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
            Self::Before(log.behind_target)
        } else if log.last_record != 0 {
            Self::After(log.last_record)
        } else {
            Self::Consistency
        }
    }

    pub(super) fn replays(self, lsn: u64) -> bool {
        !matches!(self, Self::Before(stop) if stop <= lsn)
    }

    pub(super) fn setting(self) -> String {
        let at = |lsn: u64| format!("recovery_target_lsn = '{:X}/{:X}'", lsn >> 32, lsn as u32);
        match self {
            Self::EndOfLog => String::new(),
            Self::Before(lsn) => at(lsn) + "\nrecovery_target_inclusive = off",
            Self::After(lsn) => at(lsn),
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
