//! Measures how long a recurring operation takes, including one that never ends.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

/// The slowest operations are remembered for one to two periods of this length.
const PEAK_PERIOD: Duration = Duration::from_secs(150);
/// Writes with a shorter pause between them count as one wait.
const MAX_WRITE_PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LatencyMeter {
    /// The last durations, newest first.
    samples: [Duration; 3],
    running_since: Option<Instant>,
    pub(super) last_end: Option<Instant>,
    /// Those of the current period, and of the one before.
    peaks: [Option<PeriodPeaks>; 2],
}

#[derive(Debug, Clone, Copy)]
struct PeriodPeaks {
    began: Instant,
    /// Slowest first.
    durations: [Duration; 3],
}

impl LatencyMeter {
    pub(super) fn begin(&mut self, now: Instant) {
        self.running_since.get_or_insert(now);
    }

    pub(super) fn end(&mut self, now: Instant) {
        if let Some(began) = self.running_since.take() {
            self.samples = [now - began, self.samples[0], self.samples[1]];
            self.last_end = Some(now);
            self.record_peak(now - began, now);
        }
    }

    fn record_peak(&mut self, took: Duration, now: Instant) {
        if self.peaks[0].is_none_or(|period| now - period.began >= PEAK_PERIOD) {
            self.peaks[1] = self.peaks[0].take();
        }

        let empty = PeriodPeaks { began: now, durations: [Duration::ZERO; 3] };
        let durations = &mut self.peaks[0].get_or_insert(empty).durations;
        durations[2] = durations[2].max(took);
        durations.sort_by_key(|duration| Reverse(*duration));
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

    /// The time that each of the last operations has taken at least.
    pub(super) fn steady(&self) -> Duration {
        self.samples.into_iter().min().unwrap_or_default()
    }

    /// The three slowest operations of the last minutes, including a running one. Slowest first.
    pub(super) fn slowest(&self, now: Instant) -> [Duration; 3] {
        let periods = self.peaks.iter().flatten();
        let recent_periods = periods.filter(|period| now - period.began < PEAK_PERIOD * 2);
        let mut durations: Vec<_> = recent_periods.flat_map(|period| period.durations).collect();
        durations.push(self.running_for(now));
        durations.sort_by_key(|duration| Reverse(*duration));

        [0, 1, 2].map(|rank| durations.get(rank).copied().unwrap_or_default())
    }
}

/// Writes that follow each other. Raft sends no heartbeat until it has worked off all of them.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WriteStreak {
    began: Option<Instant>,
    /// `None` while a write is running.
    ended: Option<Instant>,
}

impl WriteStreak {
    pub(super) fn begin_write(&mut self, now: Instant) {
        if self.began.is_none() || self.is_over(now) {
            self.began = Some(now);
        }
        self.ended = None;
    }

    pub(super) fn end_write(&mut self, now: Instant) {
        self.ended = Some(now);
    }

    /// How long the current streak has lasted; zero if there is none.
    pub(super) fn length(&self, now: Instant) -> Duration {
        match self.began {
            Some(began) if !self.is_over(now) => self.ended.unwrap_or(now) - began,
            _ => Duration::ZERO,
        }
    }

    fn is_over(&self, now: Instant) -> bool {
        self.ended.is_some_and(|ended| now - ended > MAX_WRITE_PAUSE)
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

    #[test]
    fn the_slowest_operations_outlast_many_fast_ones_but_are_forgotten_in_the_end() {
        let mut meter = LatencyMeter::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (began, ended) in [(0, 2), (2, 7), (7, 8), (8, 11)] {
            meter.begin(at(began));
            meter.end(at(ended));
        }
        assert_eq!(meter.steady().as_secs(), 1);

        for second in 11..200 {
            meter.begin(at(second));
            meter.end(at(second));
        }
        assert_eq!(meter.slowest(at(200)).map(|took| took.as_secs()), [5, 3, 2]);

        meter.begin(at(400));
        assert_eq!(meter.slowest(at(404)).map(|took| took.as_secs()), [4, 0, 0]);
    }

    #[test]
    fn a_streak_spans_short_pauses_only() {
        let mut streak = WriteStreak::default();
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        streak.begin_write(at(0));
        streak.end_write(at(100));
        streak.begin_write(at(110));
        assert_eq!(streak.length(at(900)).as_millis(), 900);

        streak.end_write(at(1000));
        assert_eq!(streak.length(at(1100)).as_millis(), 1000);
        assert_eq!(streak.length(at(2000)).as_millis(), 0);

        streak.begin_write(at(2000));
        assert_eq!(streak.length(at(2005)).as_millis(), 5);
    }
}
