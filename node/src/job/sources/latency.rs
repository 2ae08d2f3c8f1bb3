//! Slows the reads of a backup down while its volume answers slowly, so that the VMs on that volume
//! keep their share of it.

use std::time::Duration;

use parking_lot::Mutex;

/// Longest pause before a read. Reads go on, so that the job notices when the volume recovers.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// Part of the average that each read replaces, as a divisor.
const SMOOTHING_DIVISOR: u32 = 8;

/// The pace of the reads of one disk.
#[derive(Debug)]
pub(super) struct ReadThrottle {
    /// How long reads may take on average. `None`: as long as they do.
    limit: Option<Duration>,
    now: Mutex<ThrottleState>,
}

#[derive(Debug, Default)]
struct ThrottleState {
    average: Option<Duration>,
    pause: Duration,
}

impl ReadThrottle {
    pub(super) fn new(limit: Option<Duration>) -> Self {
        Self { limit, now: Mutex::default() }
    }

    /// Records how long a read took. While the average is above the limit, each read doubles the
    /// pause, which begins with the time of a read; below the limit, each read halves it.
    pub(super) fn note(&self, took: Duration) {
        let Some(limit) = self.limit else { return };
        let mut now = self.now.lock();
        let before = now.average.unwrap_or(took);
        let average = before - before / SMOOTHING_DIVISOR + took / SMOOTHING_DIVISOR;
        now.average = Some(average);
        now.pause = match average > limit {
            true => (now.pause * 2).max(took).min(MAX_PAUSE),
            false if now.pause < limit / SMOOTHING_DIVISOR => Duration::ZERO,
            false => now.pause / 2,
        };
    }

    /// The pause before the next read.
    pub(super) fn pause(&self) -> Duration {
        self.now.lock().pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn reads_pause_longer_and_longer_while_the_volume_is_slow_and_not_at_all_when_it_is_fast() {
        let latency = ReadThrottle::new(Some(50 * MS));
        latency.note(20 * MS);
        assert_eq!(latency.pause(), Duration::ZERO);
        latency.note(400 * MS);
        assert_eq!(latency.pause(), 400 * MS, "no more than half of the time is spent reading");
        latency.note(400 * MS);
        assert_eq!(latency.pause(), 800 * MS);
        (0..20).for_each(|_| latency.note(400 * MS));
        assert_eq!(latency.pause(), MAX_PAUSE);
        (0..40).for_each(|_| latency.note(5 * MS));
        assert_eq!(latency.pause(), Duration::ZERO);
        let unlimited = ReadThrottle::new(None);
        unlimited.note(Duration::from_secs(9));
        assert_eq!(unlimited.pause(), Duration::ZERO);
    }
}
