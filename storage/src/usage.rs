//! Remembers how much space was free on each of the last days, to tell when the disk will be full.

mod pattern;

use std::path::{Path, PathBuf};

use outrider_process::io::fs;
use outrider_proto::time::DAY_MS;
use parking_lot::Mutex;
use pattern::{HISTORY_DAYS, WeeklyPattern};
use serde::{Deserialize, Serialize};

/// File in the data folder.
const FILE: &str = "usage";

/// Free space at a moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Sample {
    at_ms: u64,
    free_bytes: u64,
}

/// How the free space of a disk changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Trend {
    /// Bytes by which the data grows a day, over whole weeks; negative if it shrinks.
    pub(crate) bytes_per_day: i64,
    /// Days until the node takes no new data. `None` if it does not grow.
    pub(crate) full_in_days: Option<u32>,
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
    /// judge by. The node's quota allows `quota_left` more bytes.
    pub(crate) fn note(&self, at_ms: u64, free_bytes: u64, quota_left: u64) -> Option<Trend> {
        let now = Sample { at_ms, free_bytes };
        let mut samples = self.samples.lock();
        if add(&mut samples, now) {
            let bytes = postcard::to_vec(&*samples).expect("numbers always encode");
            if let Err(error) = fs::write_atomic(&self.path, &bytes) {
                tracing::debug!(%error, "the history of free space was not kept");
            }
        }

        let room = free_bytes.saturating_sub(self.reserve).min(quota_left);
        trend(&samples, now, room)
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
    let old = samples.len().saturating_sub(HISTORY_DAYS + 1);
    samples.drain(..old);
    true
}

fn trend(samples: &[Sample], now: Sample, room: u64) -> Option<Trend> {
    let used = |from: &Sample, to: &Sample| from.free_bytes as f64 - to.free_bytes as f64;

    // The days on which the node was off share what it has stored between two samples.
    let mut changes = Vec::new();
    for pair in samples.windows(2) {
        let days =
            (pair[1].at_ms.saturating_sub(pair[0].at_ms) as f64 / DAY_MS as f64).round().max(1.0);
        let change = used(&pair[0], &pair[1]) / days;
        changes.extend(std::iter::repeat_n(change, HISTORY_DAYS.min(days as usize)));
    }

    let pattern = WeeklyPattern::of(&changes[changes.len().saturating_sub(HISTORY_DAYS)..])?;
    let full_in_days = pattern.days_until_full(room as f64, used(samples.last()?, &now));
    Some(Trend { bytes_per_day: pattern.bytes_per_day() as i64, full_in_days })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const NO_QUOTA: u64 = u64::MAX;

    #[test]
    fn a_usual_day_tells_when_the_disk_is_full() {
        let dir = tempfile::tempdir().expect("a folder");
        let usage = UsageHistory::open(dir.path(), 20 * GIB);
        let hour = |n: u64| 1_700_000_000_000 + n * 3_600_000;
        assert_eq!(usage.note(hour(0), 1000 * GIB, NO_QUOTA), None);
        assert_eq!(usage.note(hour(23), 900 * GIB, NO_QUOTA), None, "not a day yet");
        // A first backup of 400 GiB, then 10 GiB a day.
        let frees = [600, 590, 580, 570, 560];
        let mut last = None;
        for (day, free) in (1..).zip(frees) {
            last = usage.note(hour(day * 24), free * GIB, NO_QUOTA);
        }
        let expected = Trend { bytes_per_day: 10 << 30, full_in_days: Some(54) };
        assert_eq!(last, Some(expected));
        let with_quota = usage.note(hour(5 * 24), 560 * GIB, 75 * GIB).expect("a trend");
        assert_eq!(with_quota.full_in_days, Some(7), "the quota ends first");
        // The history outlives a restart, and a clock that was set back.
        let usage = UsageHistory::open(dir.path(), 20 * GIB);
        assert_eq!(usage.note(hour(5 * 24 + 1), 560 * GIB, NO_QUOTA), Some(expected));
        let after_todays_backups = Trend { full_in_days: Some(55), ..expected };
        assert_eq!(usage.note(hour(3 * 24), 560 * GIB, NO_QUOTA), Some(after_todays_backups));
        assert_eq!(usage.note(hour(0), 560 * GIB, NO_QUOTA), None);
        for day in 0..4 {
            last = usage.note(hour(day * 24), (560 + day) * GIB, NO_QUOTA);
        }
        let last = last.expect("a trend");
        assert_eq!((last.bytes_per_day, last.full_in_days), (-(1 << 30), None));
    }

    #[test]
    fn days_on_which_the_node_was_off_do_not_shift_the_week() {
        let dir = tempfile::tempdir().expect("a folder");
        let usage = UsageHistory::open(dir.path(), 0);

        let mut last = None;
        for day in (0..=100).filter(|day| ![88, 89].contains(day)) {
            last = usage.note(day * DAY_MS, (1_100 - day / 7 * 70) * GIB, NO_QUOTA);
        }

        // The next dumps end on the days 105 and 112, and 120 GiB are left.
        assert_eq!(last, Some(Trend { bytes_per_day: 10 << 30, full_in_days: Some(11) }));
    }
}
