//! Time as an argument: code reads time from a [`Clock`], which tests can control.
//!
//! Leases and fences use [`Clock::monotonic`], which operators and time servers cannot set back. It
//! continues while the machine sleeps, so that a lease that expired during sleep does not seem
//! valid afterwards. Wall time is only for display and for records.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

/// For the demo, which plays past days: a file with the milliseconds by which the wall time of
/// every [`SystemClock`] is behind. No clock can be set ahead in this way.
pub static LAG_FILE: OnceLock<PathBuf> = OnceLock::new();

/// A source of time.
pub trait Clock: Send + Sync + 'static {
    /// Time since a fixed moment of this process; never decreases.
    fn monotonic(&self) -> Duration;

    /// Wall-clock milliseconds since 1970-01-01 UTC; may jump.
    fn unix_millis(&self) -> u64;
}

/// The machine's clocks.
#[derive(Debug, Clone, Copy)]
pub struct SystemClock {
    start: Duration,
}

impl SystemClock {
    /// A clock whose monotonic time starts now.
    pub fn new() -> Self {
        Self { start: awake_or_asleep() }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    fn monotonic(&self) -> Duration {
        awake_or_asleep().saturating_sub(self.start)
    }

    fn unix_millis(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let lag = LAG_FILE.get().and_then(|file| std::fs::read_to_string(file).ok()?.parse().ok());
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX).saturating_sub(lag.unwrap_or(0))
    }
}

/// Time since the machine was started, including sleep (`clock_gettime(2)`, CLOCK_BOOTTIME).
#[cfg(target_os = "linux")]
fn awake_or_asleep() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::try_from(now).unwrap_or_default()
}

/// Time since the first call. The clock that Rust uses on Windows, the performance counter, also
/// continues during sleep.
#[cfg(not(target_os = "linux"))]
fn awake_or_asleep() -> Duration {
    static FIRST: OnceLock<std::time::Instant> = OnceLock::new();
    FIRST.get_or_init(std::time::Instant::now).elapsed()
}

/// A clock that moves only when a test advances it.
#[derive(Debug)]
pub struct ManualClock {
    now: Mutex<(Duration, u64)>,
}

impl ManualClock {
    /// A clock at monotonic zero and the given wall time in milliseconds.
    pub fn at(unix_millis: u64) -> Self {
        Self { now: Mutex::new((Duration::ZERO, unix_millis)) }
    }

    /// Moves both clocks forward.
    pub fn advance(&self, by: Duration) {
        let mut now = self.lock();
        now.0 += by;
        now.1 = now.1.saturating_add(u64::try_from(by.as_millis()).unwrap_or(u64::MAX));
    }

    /// Sets only the wall clock, as an operator or a time server would.
    pub fn set_unix_millis(&self, unix_millis: u64) {
        self.lock().1 = unix_millis;
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, (Duration, u64)> {
        self.now.lock()
    }
}

impl Clock for ManualClock {
    fn monotonic(&self) -> Duration {
        self.lock().0
    }

    fn unix_millis(&self) -> u64 {
        self.lock().1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn monotonic_time_is_the_one_that_continues_in_sleep() {
        let uptime = std::fs::read_to_string("/proc/uptime").expect("Linux");
        let uptime: f64 = uptime.split(' ').next().and_then(|s| s.parse().ok()).expect("seconds");
        // The uptime includes sleep. It was read slightly earlier than the clock.
        assert!(awake_or_asleep().as_secs_f64() >= uptime - 0.01);
        let clock = SystemClock::new();
        let first = clock.monotonic();
        assert!(clock.monotonic() >= first);
    }

    #[test]
    fn a_jump_of_the_wall_clock_leaves_monotonic_time_alone() {
        let clock = ManualClock::at(1_000);
        clock.advance(Duration::from_secs(2));
        clock.set_unix_millis(10);
        assert_eq!(clock.monotonic(), Duration::from_secs(2));
        assert_eq!(clock.unix_millis(), 10);
    }
}
