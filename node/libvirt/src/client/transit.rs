//! Waits for the outcome of a domain's start, or of the switch-over of its migration.

use std::time::Duration;

use outrider_proto::ids::VmGuid;
use tokio::time::Instant;

use super::DomainState;
use crate::error::LibvirtError;

const TIMEOUT_MINUTES: u64 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the first state that is not [`DomainState::InTransit`].
pub(super) async fn wait_for_outcome<F>(
    vm: VmGuid,
    mut read_state: impl FnMut() -> F,
) -> Result<DomainState, LibvirtError>
where
    F: Future<Output = Result<DomainState, LibvirtError>>,
{
    let deadline = Instant::now() + Duration::from_secs(TIMEOUT_MINUTES * 60);
    loop {
        let state = read_state().await?;
        if state != DomainState::InTransit {
            return Ok(state);
        }
        if Instant::now() >= deadline {
            return Err(LibvirtError::StuckInTransit { vm, minutes: TIMEOUT_MINUTES });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_start_that_fails_late_leaves_the_domain_off() {
        let failure_time = Instant::now() + Duration::from_secs(200);
        let read_state = || {
            let is_starting = Instant::now() < failure_time;
            ready(Ok(if is_starting { DomainState::InTransit } else { DomainState::Off }))
        };

        let outcome = wait_for_outcome(VmGuid::random(), read_state).await;
        assert_eq!(outcome.expect("it has ended"), DomainState::Off);
    }

    #[tokio::test(start_paused = true)]
    async fn a_start_that_hangs_is_an_error() {
        let read_state = || ready(Ok(DomainState::InTransit));

        let outcome = wait_for_outcome(VmGuid::random(), read_state).await;
        assert!(matches!(outcome, Err(LibvirtError::StuckInTransit { .. })), "{outcome:?}");
    }
}
