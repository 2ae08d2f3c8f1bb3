//! Waits for temporary obstacles to reading a source: a volume whose I/O is paused (event 5120,
//! code 5979), or a file that another process holds open. It retries with the same handle first,
//! and then opens the disk again.
//!
//! The wait blocks the reading thread, like a read that the operating system itself stalls. It ends
//! at once when the job closes its sources.

use std::io;
use std::time::{Duration, Instant};

use outrider_disk::DiskError;
use outrider_process::runtime::backoff::Backoff;
use tokio_util::task::TaskTracker;

const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// How soon a waiting reader notices that the job closes its sources.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Failures on one handle before the disk is opened again.
const MAX_FAILURES_PER_HANDLE: u32 = 3;

/// How long a job waits for its sources.
#[derive(Clone)]
pub(super) struct ReadRetry {
    longest: Duration,
    sources: TaskTracker,
}

/// How the caller makes its next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextAttempt {
    /// With the same handle.
    Same,
    /// With a new handle.
    Anew,
}

impl ReadRetry {
    pub(super) fn new(longest: Duration, sources: TaskTracker) -> Self {
        Self { longest, sources }
    }

    /// Retries `attempt` until it succeeds, fails permanently, or has failed for too long. Blocks.
    pub(super) fn retry<T>(
        &self,
        mut attempt: impl FnMut(NextAttempt) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let begun = Instant::now();
        let mut pauses = Backoff::new(MIN_BACKOFF, MAX_BACKOFF, Backoff::any_seed());
        let mut failures = 0;
        loop {
            let how = if failures < MAX_FAILURES_PER_HANDLE {
                NextAttempt::Same
            } else {
                NextAttempt::Anew
            };
            let error = match attempt(how) {
                Err(error) if why(&error).is_some() => error,
                answer => return answer,
            };
            failures += 1;
            let waited = begun.elapsed();
            if waited >= self.longest || self.sources.is_closed() {
                return Err(describe(error, waited));
            }
            if failures == 1 {
                tracing::warn!(error = %error, "cannot read a source disk; will retry");
            }
            self.sleep(pauses.next_wait().min(self.longest - waited));
        }
    }

    fn sleep(&self, pause: Duration) {
        let until = Instant::now() + pause;
        while !self.sources.is_closed() {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            std::thread::sleep(left.min(CANCEL_POLL_INTERVAL));
        }
    }
}

/// The obstacle, if it is a temporary one.
fn why(error: &DiskError) -> Option<&'static str> {
    let DiskError::Io { source, .. } = error else { return None };
    match source.kind() {
        io::ErrorKind::TimedOut => Some(
            "the volume's I/O is paused or its storage is unreachable; look at event 5120 and at Get-ClusterSharedVolumeState",
        ),
        io::ErrorKind::ResourceBusy => Some(
            "another program has the file open; look for backup and antivirus programs on the host",
        ),
        _ => None,
    }
}

/// Adds the time waited to the error.
fn describe(error: DiskError, waited: Duration) -> DiskError {
    let Some(why) = why(&error) else { return error };
    match error {
        DiskError::Io { path, op, source } => {
            let text = format!("{source}; waited {} s: {why}", waited.as_secs());
            DiskError::Io { path, op, source: io::Error::new(source.kind(), text) }
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing(kind: io::ErrorKind) -> DiskError {
        DiskError::Io { path: "/csv/a.vhdx".into(), op: "read", source: kind.into() }
    }

    #[test]
    fn what_passes_is_waited_for_first_on_the_same_handle() {
        let timeout = ReadRetry::new(Duration::from_secs(60), TaskTracker::new());
        let mut tries = Vec::new();
        let answer = timeout.retry(|how| {
            tries.push(how);
            if tries.len() < 5 { Err(failing(io::ErrorKind::TimedOut)) } else { Ok(7) }
        });
        assert_eq!(answer.ok(), Some(7));
        assert_eq!(
            tries,
            [
                NextAttempt::Same,
                NextAttempt::Same,
                NextAttempt::Same,
                NextAttempt::Anew,
                NextAttempt::Anew
            ]
        );
    }

    #[test]
    fn what_does_not_pass_is_reported_at_once_and_what_takes_too_long_in_a_sentence() {
        let timeout = ReadRetry::new(Duration::from_millis(20), TaskTracker::new());
        let mut tries = 0;
        let answer: Result<(), _> = timeout.retry(|_| {
            tries += 1;
            Err(failing(io::ErrorKind::PermissionDenied))
        });
        assert!(answer.is_err() && tries == 1);
        let answer: Result<(), _> = timeout.retry(|_| Err(failing(io::ErrorKind::TimedOut)));
        let text = answer.expect_err("it lasts").to_string();
        assert!(text.contains("/csv/a.vhdx") && text.contains("5120"), "{text}");
    }

    #[test]
    fn a_job_that_closes_its_sources_is_not_kept() {
        let sources = TaskTracker::new();
        let timeout = ReadRetry::new(Duration::from_secs(3600), sources.clone());
        let waits = std::thread::spawn(move || {
            timeout.retry(|_| Err::<(), _>(failing(io::ErrorKind::ResourceBusy)))
        });
        sources.close();
        assert!(waits.join().expect("no panic").is_err());
    }
}
