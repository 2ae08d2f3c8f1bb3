//! Measures how long a recurring operation takes, including one that never ends.

use std::time::{Duration, Instant};

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LatencyMeter {
    /// The last durations, newest first.
    samples: [Duration; 3],
    running_since: Option<Instant>,
    pub(super) last_end: Option<Instant>,
}

impl LatencyMeter {
    pub(super) fn begin(&mut self, now: Instant) {
        self.running_since.get_or_insert(now);
    }

    pub(super) fn end(&mut self, now: Instant) {
        if let Some(began) = self.running_since.take() {
            self.samples = [now - began, self.samples[0], self.samples[1]];
            self.last_end = Some(now);
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.running_since.is_some()
    }

    /// The age of the running operation; zero if there is none.
    pub(super) fn running_for(&self, now: Instant) -> Duration {
        self.running_since.map_or(Duration::ZERO, |began| now - began)
    }

    pub(super) fn newest(&self) -> Duration {
        self.samples[0]
    }

    /// The median of the last durations, or the age of the running operation if that is more.
    pub(super) fn latency(&self, now: Instant) -> Duration {
        let mut sorted = self.samples;
        sorted.sort();
        sorted[1].max(self.running_for(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outlier_counts_only_while_it_lasts_or_when_it_recurs() {
        let (mut meter, start) = (LatencyMeter::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        meter.begin(at(0));
        assert_eq!(meter.latency(at(9)).as_secs(), 9);
        meter.end(at(9));
        assert_eq!(meter.latency(at(9)).as_secs(), 0);
        meter.begin(at(10));
        meter.end(at(12));
        assert_eq!(meter.latency(at(60)).as_secs(), 2);
    }
}
