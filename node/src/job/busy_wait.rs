//! Paces a job that waits for a busy VM or hypervisor.

use std::time::Duration;

use outrider_hypervisor::config::JobTimes;
use outrider_process::runtime::backoff::Backoff;
use tokio::time::Instant;

/// Pauses of growing length between the checks of one wait.
pub(crate) struct BusyWait {
    started: Instant,
    backoff: Backoff,
}

impl BusyWait {
    pub(crate) fn start(times: &JobTimes) -> Self {
        let backoff = Backoff::new(times.busy_first, times.busy_ceiling, Backoff::any_seed());
        Self { started: Instant::now(), backoff }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// The pause before the next check, or `None` if the whole wait would then reach `timeout`.
    pub(crate) fn next_pause(&mut self, timeout: Duration) -> Option<Duration> {
        let pause = self.backoff.next_wait();
        (self.elapsed() + pause < timeout).then_some(pause)
    }
}
