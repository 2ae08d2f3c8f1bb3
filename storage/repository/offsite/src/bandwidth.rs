//! A limit on the transfers to and from a target.

use std::sync::Arc;
use std::time::Duration;

use outrider_process::runtime::rate::RateLimiter;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Unused time that counts for later transfers, to make up for timers that fire late.
const MAX_BURST: Duration = Duration::from_millis(100);

/// A limit that its clones share, and that can change during a transfer. Unlimited by default.
#[derive(Debug, Clone, Default)]
pub struct Bandwidth {
    paused: watch::Sender<bool>,
    limiter: Arc<Mutex<Option<RateLimiter>>>,
}

impl Bandwidth {
    /// Sets the limit in bytes per second; `None` lifts it. 0 pauses: no request starts, and those
    /// that have started end at the previous rate.
    pub fn set(&self, bytes_per_second: Option<u64>) {
        self.paused.send_replace(bytes_per_second == Some(0));

        let mut limiter = self.limiter.lock();
        let current_rate = limiter.as_ref().map(RateLimiter::bytes_per_second);
        if bytes_per_second != Some(0) && bytes_per_second != current_rate {
            *limiter = bytes_per_second.map(|rate| RateLimiter::new(rate, MAX_BURST));
        }
    }

    /// Waits until a request may start.
    pub(crate) async fn unpaused(&self) {
        // The sender is in `self`, so this cannot fail.
        let _ = self.paused.subscribe().wait_for(|paused| !paused).await;
    }

    /// Size of the pieces of an upload: small under a limit, so that servers see steady progress.
    pub(crate) fn piece_bytes(&self) -> usize {
        const MAX_PIECE: u64 = 256 << 10;
        let rate = self.limiter.lock().as_ref().map(RateLimiter::bytes_per_second);
        rate.map_or(MAX_PIECE, |rate| (rate / 16).clamp(1 << 10, MAX_PIECE)) as usize
    }

    /// Waits until `bytes` more are within the limit.
    pub(crate) async fn take(&self, bytes: usize) {
        let wait = self.limiter.lock().as_ref().map(|limiter| limiter.reserve(bytes as u64).end);
        if let Some(wait) = wait {
            tokio::time::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_limit_delays_transfers_and_a_pause_delays_requests() {
        let bandwidth = Bandwidth::default();
        assert!(bandwidth.take(1 << 30).now_or_never().is_some());
        bandwidth.set(Some(1000));
        assert!(bandwidth.take(1 << 30).now_or_never().is_none());
        bandwidth.set(Some(0));
        assert!(bandwidth.unpaused().now_or_never().is_none());
        bandwidth.set(None);
        assert!(bandwidth.unpaused().now_or_never().is_some());
        assert!(bandwidth.take(1 << 30).now_or_never().is_some());
    }
}
