//! A limit on the transfers to and from a target.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// Unused time that counts for later transfers, to make up for timers that fire late.
const MAX_BURST: Duration = Duration::from_millis(100);

/// A limit that its clones share, and that can change during a transfer. Unlimited by default.
#[derive(Debug, Clone, Default)]
pub struct Bandwidth {
    paused: watch::Sender<bool>,
    pace: Arc<Mutex<Option<Pace>>>,
}

#[derive(Debug)]
struct Pace {
    bytes_per_second: u64,
    /// When all bytes so far are within the limit.
    due: Instant,
}

impl Bandwidth {
    /// Sets the limit in bytes per second; `None` lifts it. 0 pauses: no request starts, and those
    /// that have started end at the previous rate.
    pub fn set(&self, bytes_per_second: Option<u64>) {
        self.paused.send_replace(bytes_per_second == Some(0));
        let mut pace = self.pace.lock();
        let current = pace.as_ref().map(|pace| pace.bytes_per_second);
        if bytes_per_second != Some(0) && bytes_per_second != current {
            let due = Instant::now();
            *pace = bytes_per_second.map(|bytes_per_second| Pace { bytes_per_second, due });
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
        let rate = self.pace.lock().as_ref().map(|pace| pace.bytes_per_second);
        rate.map_or(MAX_PIECE, |rate| (rate / 16).clamp(1 << 10, MAX_PIECE)) as usize
    }

    /// Waits until `bytes` more are within the limit.
    pub(crate) async fn take(&self, bytes: usize) {
        let due = self.pace.lock().as_mut().map(|pace| {
            let now = Instant::now();
            let time = Duration::from_secs_f64(bytes as f64 / pace.bytes_per_second as f64);
            pace.due = pace.due.max(now.checked_sub(MAX_BURST).unwrap_or(now)) + time;
            pace.due
        });
        if let Some(due) = due {
            tokio::time::sleep_until(due).await;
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
