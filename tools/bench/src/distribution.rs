//! Durations and their percentiles.

use std::time::Duration;

use crate::facts::Facts;

/// Durations of one kind of operation.
#[derive(Debug, Default)]
pub(super) struct Distribution {
    times: Vec<Duration>,
    lost: usize,
}

impl Distribution {
    pub(super) fn add(&mut self, time: Duration) {
        self.times.push(time);
    }

    /// Adds a duration, or `None` for an operation that never finished.
    pub(super) fn note(&mut self, time: Option<Duration>) {
        match time {
            Some(time) => self.add(time),
            None => self.lost += 1,
        }
    }

    pub(super) fn lost(&self) -> usize {
        self.lost
    }

    /// The duration within which this share of the operations finished; zero if there were none.
    pub(super) fn share(&self, share: f64) -> Duration {
        let mut sorted = self.times.clone();
        sorted.sort_unstable();
        let place = (sorted.len() as f64 * share).ceil() as usize;
        sorted.get(place.saturating_sub(1)).copied().unwrap_or_default()
    }

    pub(super) fn text(&self) -> String {
        let ms = |share| self.share(share).as_secs_f64() * 1e3;
        let lost = if self.lost == 0 { String::new() } else { format!(", {} LOST", self.lost) };
        format!("half in {:.1} ms, 99% in {:.1} ms{lost}", ms(0.5), ms(0.99))
    }

    pub(super) fn facts(&self) -> Facts {
        let ms = |share| self.share(share).as_secs_f64() * 1e3;
        Facts::Latency { p50: ms(0.5), p99: ms(0.99), count: self.times.len() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_those_of_the_sorted_times() {
        let mut times = Distribution::default();
        assert_eq!(times.share(0.5), Duration::ZERO);
        for ms in (1..=100).rev() {
            times.add(Duration::from_millis(ms));
        }
        assert_eq!(times.share(0.5), Duration::from_millis(50));
        assert_eq!(times.share(0.99), Duration::from_millis(99));
        assert_eq!(times.share(1.0), Duration::from_millis(100));
    }
}
