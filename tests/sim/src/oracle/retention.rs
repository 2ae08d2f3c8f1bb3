//! Which points an operator's retention rule gives up, by true time. Written from the manual.

use std::collections::BTreeSet;

const DAY_MS: u64 = 86_400_000;
const ALWAYS_KEPT: usize = 3;

/// The options of `group retention set` that stories use. Days begin at midnight UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeepRule {
    pub(crate) last: u32,
    pub(crate) daily: u32,
    pub(crate) monthly: u32,
}

impl KeepRule {
    /// The option that keeps a point, given its time and those of the later points of its VM.
    pub(crate) fn keeps(self, taken_ms: u64, later_ms: &[u64]) -> Option<&'static str> {
        let is_newest_of = |period: fn(u64) -> u64, count: u32| {
            let later: BTreeSet<u64> = later_ms.iter().map(|ms| period(*ms)).collect();
            !later.contains(&period(taken_ms)) && later.len() < count as usize
        };
        let options = [
            ("--keep-last", later_ms.len() < ALWAYS_KEPT.max(self.last as usize)),
            ("--keep-daily", is_newest_of(day, self.daily)),
            ("--keep-monthly", is_newest_of(month, self.monthly)),
        ];
        options.into_iter().find_map(|(name, keeps)| keeps.then_some(name))
    }
}

fn day(unix_ms: u64) -> u64 {
    unix_ms / DAY_MS
}

/// The first day after the month.
fn month(unix_ms: u64) -> u64 {
    let (mut year, mut end) = (1970, 0);
    loop {
        let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
        for length in [31, 28 + u64::from(is_leap), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31] {
            end += length;
            if day(unix_ms) < end {
                return end;
            }
        }
        year += 1;
    }
}
