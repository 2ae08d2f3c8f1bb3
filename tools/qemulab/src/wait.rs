//! Waits for states, with a deadline.

use std::time::{Duration, Instant};

use crate::error::Error;

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `look` until its inner result is `Ok`. An inner `Err` describes the current state.
pub(crate) async fn until<T>(
    what: &str,
    timeout: Duration,
    mut look: impl AsyncFnMut() -> Result<Result<T, String>, Error>,
) -> Result<T, Error> {
    let give_up = Instant::now() + timeout;
    loop {
        match look().await? {
            Ok(found) => return Ok(found),
            Err(seen) if Instant::now() > give_up => {
                return Err(Error::Late { what: what.to_owned(), after: timeout, seen });
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
