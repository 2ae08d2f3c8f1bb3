//! Remembers how much space was free on each of the last days, to tell when the disk will be full.

use std::path::{Path, PathBuf};

use outrider_process::io::fs;
use outrider_proto::time::DAY_MS;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// File in the data folder.
const FILE: &str = "usage";
/// Number of days that are remembered.
const HISTORY_DAYS: usize = 8;

/// Free space at a moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Sample {
    at_ms: u64,
    free_bytes: u64,
}

/// How the free space of a disk changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Trend {
    /// Bytes by which the data grows on a usual day; negative if it shrinks.
    pub(crate) bytes_per_day: i64,
    /// Days until the node takes no new data. `None` if it does not grow.
    pub(crate) full_in_days: Option<u32>,
}

impl Trend {
    /// The trend of a node that takes at most `left` more bytes, because it has a quota.
    pub(crate) fn within(self, left: u64) -> Self {
        let growth = self.bytes_per_day.unsigned_abs().max(1);
        let days = u32::try_from(left / growth).unwrap_or(u32::MAX);
        Self { full_in_days: self.full_in_days.map(|full| full.min(days)), ..self }
    }
}

/// The history of a disk's free space.
pub struct UsageHistory {
    path: PathBuf,
    /// The node takes no new data with less free space than this, bytes.
    reserve: u64,
    samples: Mutex<Vec<Sample>>,
}

impl UsageHistory {
    /// Loads the history from a data folder. It starts again if it cannot be read.
    pub(crate) fn open(dir: &Path, reserve: u64) -> Self {
        let path = dir.join(FILE);
        let read = std::fs::read(&path).ok();
        let samples = read.and_then(|bytes| postcard::from_bytes(&bytes).ok());
        Self { path, reserve, samples: Mutex::new(samples.unwrap_or_default()) }
    }

    /// Notes the free space once a day. Returns the trend, unless there was less than a day to
    /// judge by.
    pub(crate) fn note(&self, at_ms: u64, free_bytes: u64) -> Option<Trend> {
        let now = Sample { at_ms, free_bytes };
        let mut samples = self.samples.lock();
        if add(&mut samples, now) {
            let bytes = postcard::to_stdvec(&*samples).expect("numbers always encode");
            if let Err(error) = fs::write_atomic(&self.path, &bytes) {
                tracing::debug!(%error, "the history of free space was not kept");
            }
        }
        trend(&samples, now, self.reserve)
    }
}

/// Adds a sample if the last one is a day old.
fn add(samples: &mut Vec<Sample>, now: Sample) -> bool {
    // The clock was set back.
    samples.retain(|sample| sample.at_ms <= now.at_ms);
    if samples.last().is_some_and(|last| now.at_ms - last.at_ms < DAY_MS) {
        return false;
    }
    samples.push(now);
    let old = samples.len().saturating_sub(HISTORY_DAYS);
    samples.drain(..old);
    true
}

/// Judges by the median of the days, so that a first backup of many VMs on one of them does not
/// count.
fn trend(samples: &[Sample], now: Sample, reserve: u64) -> Option<Trend> {
    let used = |from: &Sample, to: &Sample| {
        let bytes = from.free_bytes as f64 - to.free_bytes as f64;
        bytes * DAY_MS as f64 / (to.at_ms - from.at_ms).max(1) as f64
    };
    let mut days: Vec<f64> = samples.windows(2).map(|pair| used(&pair[0], &pair[1])).collect();
    days.sort_by(f64::total_cmp);
    let usual = match days.len() {
        0 => return None,
        count => (days[(count - 1) / 2] + days[count / 2]) / 2.0,
    };
    let room = now.free_bytes.saturating_sub(reserve) as f64;
    let full_in_days = (usual >= 1.0).then(|| (room / usual) as u32);
    Some(Trend { bytes_per_day: usual as i64, full_in_days })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_usual_day_tells_when_the_disk_is_full() {
        let dir = tempfile::tempdir().expect("a folder");
        let usage = UsageHistory::open(dir.path(), 20 * GIB);
        let hour = |n: u64| 1_700_000_000_000 + n * 3_600_000;
        assert_eq!(usage.note(hour(0), 1000 * GIB), None);
        assert_eq!(usage.note(hour(23), 900 * GIB), None, "not a day yet");
        // A first backup of 400 GiB, then 10 GiB a day.
        let frees = [600, 590, 580, 570, 560];
        let mut last = None;
        for (day, free) in (1..).zip(frees) {
            last = usage.note(hour(day * 24), free * GIB);
        }
        let expected = Trend { bytes_per_day: 10 << 30, full_in_days: Some(54) };
        assert_eq!(last, Some(expected));
        assert_eq!(expected.within(u64::MAX), expected, "there is no quota");
        assert_eq!(expected.within(75 * GIB).full_in_days, Some(7), "the quota ends first");
        // The history outlives a restart, and a clock that was set back.
        let usage = UsageHistory::open(dir.path(), 20 * GIB);
        assert_eq!(usage.note(hour(5 * 24 + 1), 560 * GIB), Some(expected));
        assert_eq!(usage.note(hour(3 * 24), 560 * GIB), Some(expected));
        assert_eq!(usage.note(hour(0), 560 * GIB), None);
        for day in 0..4 {
            last = usage.note(hour(day * 24), (560 + day) * GIB);
        }
        let last = last.expect("a trend");
        assert_eq!((last.bytes_per_day, last.full_in_days), (-(1 << 30), None));
    }
}
