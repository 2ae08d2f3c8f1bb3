//! How far a running job is, over all its attempts.

use std::time::Duration;

use outrider_api as api;

/// A longer estimate is given in whole minutes.
const MAX_EXACT_SECONDS: u64 = 600;

/// What an earlier host has stored counts as done, so a migration does not set the progress back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobProgress {
    /// At most `total_bytes`.
    pub done_bytes: u64,
    /// What the whole job reads.
    pub total_bytes: u64,
    /// At the average rate of the current attempt. `None` before its first read and after its last.
    pub time_left: Option<Duration>,
}

impl JobProgress {
    /// `None` if the job has ended, or does not know yet how much it has to read.
    pub fn of(job: &api::Job, now_unix_ms: u64) -> Option<Self> {
        if job.has_ended() || job.total_bytes == 0 {
            return None;
        }
        let read_bytes = job.stats.unwrap_or_default().read_bytes.min(job.total_bytes);

        let began_ms = job.attempts.last().map_or(now_unix_ms, |attempt| attempt.started_unix_ms);
        let passed_ms = u128::from(now_unix_ms.saturating_sub(began_ms));
        let unread_bytes = u128::from(job.total_bytes - read_bytes);
        let left_ms = (passed_ms * unread_bytes).checked_div(read_bytes.into()).unwrap_or(0);
        let mut seconds = u64::try_from(left_ms / 1000).unwrap_or(u64::MAX);
        if seconds > MAX_EXACT_SECONDS {
            seconds -= seconds % 60;
        }

        Some(Self {
            done_bytes: job.adopted_bytes + read_bytes,
            total_bytes: job.adopted_bytes + job.total_bytes,
            time_left: (seconds > 0).then(|| Duration::from_secs(seconds)),
        })
    }
}
