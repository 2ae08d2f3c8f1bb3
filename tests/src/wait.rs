//! Waits for states. A missed deadline means that the test is stuck, not that the machine is slow.

use std::time::Duration;

use tokio::time::Instant;

/// Timeout for every state that a test waits for, long enough for a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(90);

/// Polling interval for states without events.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// A probe often starts a process, so a long wait polls less often.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Calls `probe` until it succeeds. Panics with its last error after [`DEADLINE`].
pub async fn eventually<T>(what: &str, probe: impl AsyncFnMut() -> Result<T, String>) -> T {
    within(DEADLINE, what, probe).await
}

/// Like [`eventually`], with another deadline.
pub async fn within<T>(
    deadline: Duration,
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let began = Instant::now();
    loop {
        let pause = (began.elapsed() / 4).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL);
        match probe().await {
            Ok(answer) => return answer,
            Err(reason) if began.elapsed() >= deadline => {
                panic!("timed out after {deadline:?} waiting until {what}: {reason}")
            }
            Err(_) => tokio::time::sleep(pause).await,
        }
    }
}
