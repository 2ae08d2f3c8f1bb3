//! Calculates when the runs of a group are due, from the interval of its policy or from its
//! calendar.

use std::time::Duration;

use outrider_proto::time::MINUTE_MS;
use outrider_state::facts::BackupKind;
use outrider_state::groups::calendar::{Calendar, PlannedRun};
use outrider_state::groups::{Group, NO_MORE_RUNS};

/// Longest time that a run may have waited for its backup window, minutes.
const MAX_WAIT_MINUTES: u64 = 60 * 24 * 60;

/// A run that starts now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DueRun {
    pub kind: BackupKind,
    /// Time of the next run, Unix milliseconds. Runs that were missed are merged into the one that
    /// starts now.
    pub next_run_ms: u64,
}

/// The run of a group that is due and may start now, if any.
pub fn due(group: &Group, now_ms: u64) -> Option<DueRun> {
    if group.paused.is_some() {
        return None;
    }
    let at = group.next_run_ms?;
    // A leader whose clock was ahead set this time. Without the correction, the group would
    // silently stop running.
    let at = if group.is_beyond_reason(at, now_ms) { now_ms } else { at };
    if at > now_ms {
        return None;
    }
    let every = group.policy.every_ms.max(1);
    let Some(schedule) = &group.schedule else {
        let missed = (now_ms - at) / every;
        let next_run_ms = at.saturating_add(every.saturating_mul(missed + 1));
        return Some(DueRun { kind: BackupKind::Incremental, next_run_ms });
    };
    let calendar = Calendar::new(schedule).ok().filter(|calendar| calendar.is_open(now_ms))?;
    let next = calendar.next(now_ms).map(|run| run.at_ms);
    let next = next.or((!calendar.repeats()).then_some(NO_MORE_RUNS));
    let from = waited_since(&calendar, at);
    Some(DueRun {
        kind: calendar.kind(from, now_ms),
        next_run_ms: next.unwrap_or(now_ms.saturating_add(every)),
    })
}

/// When the period without a backup window before the run at `at_ms` began.
fn waited_since(calendar: &Calendar, at_ms: u64) -> u64 {
    let before = (1..MAX_WAIT_MINUTES).map(|minutes| at_ms.saturating_sub(minutes * MINUTE_MS));
    let closed = before.take_while(|at| *at > 0 && !calendar.is_open(*at));
    closed.last().unwrap_or(at_ms)
}

/// The first run after `after_ms`, for a group that is created or changed at that time.
pub fn next_run(group: &Group, after_ms: u64) -> Option<u64> {
    match &group.schedule {
        Some(schedule) => Calendar::new(schedule).ok()?.next(after_ms).map(|run| run.at_ms),
        None if group.policy.every_ms == 0 => None,
        None => Some(after_ms.saturating_add(group.policy.every_ms)),
    }
}

/// The next run of a group that is resumed now. A pause skips runs and does not shift later ones.
pub fn resumed(group: &Group, now_ms: u64) -> Option<u64> {
    let every = group.policy.every_ms;
    match group.next_run_ms.filter(|next| !group.is_beyond_reason(*next, now_ms)) {
        Some(next) if next > now_ms => Some(next),
        Some(next) if group.schedule.is_none() && every > 0 => {
            Some(next_interval(next, every, now_ms))
        }
        _ => next_run(group, now_ms),
    }
}

/// The first time after `now_ms` that lies a multiple of `every_ms` after `from_ms`.
pub fn next_interval(from_ms: u64, every_ms: u64, now_ms: u64) -> u64 {
    let passed = now_ms.saturating_sub(from_ms) / every_ms.max(1);
    from_ms.saturating_add(every_ms.saturating_mul(passed.saturating_add(1)))
}

/// The first run after `after_ms`, if the group's present schedule applied then. That may be past.
pub fn first_run_after(group: &Group, after_ms: u64) -> Option<u64> {
    if group.schedule.is_some() {
        return next_run(group, after_ms);
    }

    let next_ms = group.next_run_ms?;
    let every_ms = group.policy.every_ms.max(1);
    if next_ms <= after_ms {
        return Some(next_interval(next_ms, every_ms, after_ms));
    }
    Some(next_ms - (next_ms - after_ms - 1) / every_ms * every_ms)
}

/// The runs of a group before `until_ms`, at most `most`.
pub fn planned(group: &Group, now_ms: u64, until_ms: u64, most: usize) -> Vec<PlannedRun> {
    let Some(first) = group.next_run_ms.filter(|_| group.paused.is_none()) else {
        return Vec::new();
    };
    if let Some(schedule) = &group.schedule {
        let calendar = Calendar::new(schedule);
        return calendar.map(|c| c.runs(now_ms, until_ms, most)).unwrap_or_default();
    }
    let every = group.policy.every_ms.max(1);
    let runs = std::iter::successors(Some(first.max(now_ms)), |at| at.checked_add(every));
    runs.take_while(|at| *at < until_ms)
        .take(most)
        .map(|at_ms| PlannedRun { at_ms, kind: BackupKind::Incremental })
        .collect()
}

/// Formats a duration in its largest units: `3days 4h`, `12m`.
pub fn span(ms: u64) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    let seconds = ms / 1000;
    if seconds >= 30 * DAY {
        // humantime would continue with months of 30.44 days.
        return format!("{}days", seconds / DAY);
    }
    let unit = match seconds {
        0..MINUTE => 1,
        MINUTE..HOUR => MINUTE,
        HOUR..DAY => 10 * MINUTE,
        _ => HOUR,
    };
    humantime::format_duration(Duration::from_secs(seconds / unit * unit)).to_string()
}

#[cfg(test)]
mod tests {
    use outrider_state::Change;
    use outrider_state::groups::BackupPolicy;
    use outrider_state::groups::calendar::Schedule;
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_group_with_a_single_run_waits_for_it_and_never_runs_again() {
        let (rule, at) = ("full once on 2040-01-06 at 22:00", 2_209_500_000_000);
        let mut w = World::new();
        let schedule =
            Schedule { rules: vec![rule.into()], zone: "UTC".into(), ..Schedule::default() };
        let every_ms = Calendar::new(&schedule).expect("a valid rule").longest_gap(w.now);
        let group = Group {
            schedule: Some(schedule),
            next_run_ms: Some(at),
            ..Group::new("once".into(), BackupPolicy { every_ms, ..BackupPolicy::default() }, w.now)
        };
        assert_eq!(due(&group, w.now), None);
        let run = due(&group, at + 24 * 60 * MINUTE_MS).expect("a missed run is made up for");
        assert_eq!(run.kind, BackupKind::Full);
        let id = outrider_proto::ids::GroupId::random();
        w.state.groups.insert(id, group);
        w.apply(Change::RunGroup {
            group: id,
            jobs: vec![],
            skipped: 0,
            next_run_ms: run.next_run_ms,
            roll_call: None,
        });
        assert_eq!(w.state.groups[&id].next_run_ms, None);
    }
}
