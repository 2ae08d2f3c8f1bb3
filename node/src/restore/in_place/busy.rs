//! Waits for a file that another program, such as a virus scanner, has open for a moment.

use std::time::Duration;

use outrider_hypervisor::lease::Lease;
use outrider_process::runtime::backoff::Backoff;
use tokio::time::Instant;

use crate::job::JobError;
use crate::restore::RestoreError;

const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// The VM is off meanwhile, so a program that keeps its file for longer needs an operator.
const MAX_WAIT: Duration = Duration::from_mins(2);

/// Repeats `work` while it fails because a file is busy.
pub(crate) async fn when_free<T, F: Future<Output = Result<T, JobError>>>(
    lease: &Lease,
    mut work: impl FnMut() -> F,
) -> Result<T, JobError> {
    let deadline = Instant::now() + MAX_WAIT;
    let mut pauses = Backoff::new(MIN_PAUSE, MAX_PAUSE, Backoff::any_seed());

    loop {
        let error = match work().await {
            Err(error) if is_busy(&error) => error,
            result => {
                lease.report_wait("");
                return result;
            }
        };

        let message = format!(
            "{error}; another program has the file open: look for backup and antivirus programs \
             on the host"
        );
        if Instant::now() >= deadline {
            return Err(JobError::Restated { code: error.code(), message, retry: false });
        }

        lease.check()?;
        lease.report_wait(&message);
        tokio::time::sleep(pauses.next_wait()).await;
    }
}

fn is_busy(error: &JobError) -> bool {
    match error {
        JobError::File { source, .. } => outrider_disk::is_busy(source),
        JobError::Disk(error) | JobError::Restore(RestoreError::Disk(error)) => error.is_busy(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::sync::Arc;

    use outrider_process::runtime::clock::{Clock, SystemClock};

    use super::*;
    use crate::job::local_lease;

    /// Returns the result, and the number of tries.
    async fn rename_failing(times: u32, kind: ErrorKind) -> (Result<(), JobError>, u32) {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let mut tries = 0;

        let result = when_free(&local_lease(&clock), || {
            tries += 1;
            let failure = JobError::file("rename", "os.vhdx".as_ref())(kind.into());
            std::future::ready(if tries <= times { Err(failure) } else { Ok(()) })
        })
        .await;
        (result, tries)
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_file_is_waited_for_and_not_for_ever() {
        assert!(matches!(rename_failing(5, ErrorKind::ResourceBusy).await, (Ok(()), 6)));
        assert!(matches!(rename_failing(5, ErrorKind::NotFound).await, (Err(_), 1)));

        let (result, _) = rename_failing(u32::MAX, ErrorKind::ResourceBusy).await;
        let error = result.expect_err("it stays busy");
        assert!(!error.retry() && error.to_string().contains("antivirus"), "{error}");
    }
}
