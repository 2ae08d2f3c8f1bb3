//! What a part of the work cost this process.

use std::fs;
use std::ops::AddAssign;
use std::time::{Duration, Instant};

/// Time, and bytes read and written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ResourceUse {
    pub(super) time: Duration,
    /// Zero on systems that do not count them (all but Linux).
    pub(super) bytes: u64,
}

impl AddAssign for ResourceUse {
    fn add_assign(&mut self, other: Self) {
        self.time += other.time;
        self.bytes += other.bytes;
    }
}

impl ResourceUse {
    /// What was spent after `before`.
    pub(super) fn since(self, before: Self) -> Self {
        Self { time: self.time - before.time, bytes: self.bytes - before.bytes }
    }
}

/// Measures from its creation on.
pub(super) struct Meter {
    began: Instant,
    bytes: u64,
}

impl Meter {
    pub(super) fn start() -> Self {
        Self { bytes: moved(), began: Instant::now() }
    }

    pub(super) fn read(&self) -> ResourceUse {
        ResourceUse { time: self.began.elapsed(), bytes: moved().saturating_sub(self.bytes) }
    }
}

/// Bytes that this process has read and written so far, from the page cache or the disk.
fn moved() -> u64 {
    let counters = fs::read_to_string("/proc/self/io").unwrap_or_default();
    let counted = counters.lines().filter_map(|line| {
        let number = line.strip_prefix("rchar: ").or_else(|| line.strip_prefix("wchar: "))?;
        number.parse::<u64>().ok()
    });
    counted.sum()
}
