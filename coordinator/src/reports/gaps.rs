//! Sorts the recorded conditions of a workload into gaps and events.
//!
//! A gap is a time in which the workload lacked a backup that it owed. An event is a time in which
//! it was not `protected` for a routine reason, and lacked none.

use std::ops::Range;

use outrider_api::{NO_COORDINATOR, NOT_RECORDED, ProtectionGap, RETIRED, VmProtection};
use outrider_proto::ids::VmKey;
use outrider_state::conditions::ConditionHistory;
use outrider_state::conditions::ProtectionClass::{AtRisk, Pending, Protected, Unlisted};

/// Of each list of a workload.
const MAX_GAPS: usize = 20;

/// Adds what was recorded of the workload. It owes protection from its first backup or its first
/// missed run in the period, for as long as it is listed.
pub(super) fn with_verdict(
    mut record: VmProtection,
    history: &ConditionHistory,
    key: &VmKey,
    period: &Range<u64>,
) -> VmProtection {
    let mut owed = sort_conditions(&mut record, history, key, period);
    for time in history.retirements(key).iter().filter_map(|time| overlap(time, period)) {
        add_time(&mut record.events, &time, RETIRED);
    }
    if history.first_ms > period.end {
        add_time(&mut record.gaps, owed.insert(period.clone()), NOT_RECORDED);
    }

    if let Some(owed) = owed {
        // What an outage has cost is unknown if the runs were not recorded yet.
        let unjudged = owed.start..owed.end.min(history.obligations_since_ms.unwrap_or(u64::MAX));
        record.gaps.extend(outages(history, &unjudged));

        let is_whole = owed.start == period.start;
        record.throughout = Some(record.gaps.is_empty() && is_whole);
        record.protected_since_unix_ms =
            (record.gaps.is_empty() && !is_whole).then_some(owed.start);
        record.awaits_first_run = false;
    }
    record.had_gap = Some(!record.gaps.is_empty());
    // Points that were incomplete or damaged have shortened no gap.
    record.longest_gap_ms = record.longest_gap_ms.max(longest_stretch(&record.gaps));

    for list in [&mut record.gaps, &mut record.missed_objectives, &mut record.events] {
        list.sort_by_key(|gap| std::cmp::Reverse(gap.to_unix_ms - gap.from_unix_ms));
        list.truncate(MAX_GAPS);
        list.sort_by_key(|gap| gap.from_unix_ms);
    }
    record
}

/// Returns the time in which the workload owed protection.
fn sort_conditions(
    record: &mut VmProtection,
    history: &ConditionHistory,
    key: &VmKey,
    period: &Range<u64>,
) -> Option<Range<u64>> {
    let mut owed: Option<Range<u64>> = None;
    for (time, verdict) in history.spans(key) {
        let Some(time) = overlap(&time, period).filter(|_| verdict.class != Unlisted) else {
            continue;
        };
        for objective in &verdict.missed {
            add_time(&mut record.missed_objectives, &time, objective);
        }

        record.awaits_first_run = verdict.class == Pending;
        if owed.is_none() && !matches!(verdict.class, Protected | AtRisk) {
            if verdict.class == Pending {
                add_time(&mut record.events, &time, &verdict.condition);
            }
            continue;
        }

        owed.get_or_insert(time.clone()).end = time.end;
        if verdict.is_excused {
            add_time(&mut record.events, &time, &verdict.condition);
        } else if verdict.class != Protected {
            add_time(&mut record.gaps, &time, &verdict.condition);
        }
    }
    owed
}

/// The longest time in which one gap followed the other, milliseconds.
fn longest_stretch(gaps: &[ProtectionGap]) -> u64 {
    let mut recorded = Vec::from_iter(gaps.iter().filter(|gap| gap.cause != NOT_RECORDED));
    recorded.sort_by_key(|gap| gap.from_unix_ms);

    let mut stretch = 0..0;
    let mut longest_ms = 0;
    for gap in recorded {
        if gap.from_unix_ms > stretch.end {
            stretch.start = gap.from_unix_ms;
        }
        stretch.end = stretch.end.max(gap.to_unix_ms);
        longest_ms = longest_ms.max(stretch.end - stretch.start);
    }
    longest_ms
}

/// It is empty for a verdict that begins just now.
fn overlap(time: &Range<u64>, period: &Range<u64>) -> Option<Range<u64>> {
    let is_within = time.start <= period.end && time.end > period.start;
    is_within.then(|| time.start.max(period.start)..time.end.min(period.end))
}

/// Extends an entry of the same cause that ends where this one begins.
fn add_time(list: &mut Vec<ProtectionGap>, time: &Range<u64>, cause: &str) {
    let (from_unix_ms, to_unix_ms) = (time.start, time.end);
    match list.iter_mut().find(|gap| gap.to_unix_ms == from_unix_ms && gap.cause == cause) {
        Some(gap) => gap.to_unix_ms = to_unix_ms,
        None => list.push(ProtectionGap { from_unix_ms, to_unix_ms, cause: cause.to_owned() }),
    }
}

/// When no coordinator led.
pub(super) fn outages(history: &ConditionHistory, period: &Range<u64>) -> Vec<ProtectionGap> {
    let mut outages = Vec::new();
    for &(from_ms, to_ms) in &history.outages {
        let time = from_ms.max(period.start)..to_ms.min(period.end);
        if !time.is_empty() {
            add_time(&mut outages, &time, NO_COORDINATOR);
        }
    }
    outages
}
