//! Merges an operator's changes of a schedule with the group's current one.
//!
//! Configuration management applies the same settings again and again, so only a changed rule may
//! restart the count of an interval or drop a run that is due.

use std::time::Duration;

use outrider_control::schedule::timing::next_interval;
use outrider_settings::schedule::ScheduleChanges;
use outrider_state::groups::calendar::{
    Calendar, Schedule, ScheduleError, counts_from_start, interval, same_rule,
};
use outrider_state::groups::change::GroupTiming;
use outrider_state::groups::{BackupPolicy, Group};
use tonic::Status;

/// Shortest interval in a schedule with a backup window or blackout days, because each of its
/// runs is computed separately.
const MIN_INTERVAL_MS: u64 = 60_000;

/// The resulting policy and run times. `None` if they do not change. A plain interval is stored in
/// the policy only.
pub(crate) fn timing(
    group: &Group,
    policy: Option<BackupPolicy>,
    wishes: ScheduleChanges,
    now_ms: u64,
) -> Result<(Option<BackupPolicy>, Option<GroupTiming>), Status> {
    if wishes == ScheduleChanges::default() {
        return Ok((policy, None));
    }
    let ScheduleChanges { rules, zone, hours, blackouts, first_full_hours, stop_at_end } = wishes;
    let was = current(group, now_ms);
    let given = |wish: Option<Vec<String>>, was: &[String]| -> Vec<String> {
        match wish {
            Some(texts) => texts.into_iter().filter(|text| !text.trim().is_empty()).collect(),
            None => was.to_vec(),
        }
    };
    let rules = given(rules, &was.rules);
    let has = |rules: &[String], rule: &str| rules.iter().any(|other| same_rule(rule, other));
    let (kept, added): (Vec<String>, Vec<String>) =
        rules.iter().cloned().partition(|rule| has(&was.rules, rule));
    let keeps_all = was.rules.iter().all(|rule| has(&kept, rule));
    let keeps_start = keeps_all && added.is_empty() || kept.iter().any(|r| counts_from_start(r));
    let zone = zone.unwrap_or(was.zone);
    let schedule = Schedule {
        rules,
        zone: if zone.is_empty() { "UTC".to_owned() } else { zone },
        window: given(hours, &was.window),
        blackouts: given(blackouts, &was.blackouts),
        from_ms: if keeps_start && was.from_ms > 0 { was.from_ms } else { now_ms },
        first_full_window: given(first_full_hours, &was.first_full_window),
        stops: stop_at_end.unwrap_or(was.stops),
    };
    let calendar = Calendar::new(&schedule).map_err(invalid)?;
    let mut policy = policy.unwrap_or_else(|| group.policy.clone());
    if group.schedule.as_ref() == Some(&schedule) {
        policy.every_ms = group.policy.every_ms;
        return Ok((Some(policy), None));
    }
    let is_due = keeps_all && has_due_run(group, now_ms);
    let no_hours = schedule.window.is_empty() && schedule.first_full_window.is_empty();
    if schedule.stops && no_hours {
        return Err(Status::invalid_argument(
            "backups can stop when the backup window closes only if the group has one: add for example --backup-window 20:00-06:00, or turn this off \
             with --stop-at-end=false",
        ));
    }
    let bounded = !no_hours || !schedule.blackouts.is_empty();
    let plain = match schedule.rules.as_slice() {
        [] if bounded => {
            return Err(Status::invalid_argument(
                "the group runs only when asked, so a backup window and blackout days have no meaning: give it a schedule, for example `daily at 22:00`",
            ));
        }
        [] => Some(0),
        [rule] if !bounded => interval(rule),
        _ => None,
    };
    if let Some(every) = plain {
        policy.every_ms = every;
        if group.schedule.is_none() && every == group.policy.every_ms {
            return Ok((Some(policy), None));
        }
        let next = || if is_due { now_ms } else { next_interval(schedule.from_ms, every, now_ms) };
        let next_run_ms = (every > 0).then(next);
        return Ok((Some(policy), Some(GroupTiming { schedule: None, next_run_ms })));
    }
    if schedule.rules.iter().filter_map(|rule| interval(rule)).any(|every| every < MIN_INTERVAL_MS)
    {
        return Err(Status::invalid_argument(
            "together with a backup window, blackout days or other rules the shortest interval is one minute",
        ));
    }
    if !added.is_empty() {
        // A new single run must lie ahead, although the older rules count from an earlier start.
        let new = Schedule { rules: added, from_ms: now_ms, ..schedule.clone() };
        Calendar::new(&new).and_then(|new| new.check(now_ms)).map_err(invalid)?;
    }
    calendar.check(now_ms).map_err(invalid)?;
    policy.every_ms = calendar.longest_gap(now_ms);
    let due_ms = is_due.then(|| calendar.opens(now_ms, false)).flatten();
    let next_run_ms = due_ms.or_else(|| calendar.next(now_ms).map(|run| run.at_ms));
    Ok((Some(policy), Some(GroupTiming { schedule: Some(schedule), next_run_ms })))
}

/// The group's calendar, or its plain interval as a calendar with the same run times.
fn current(group: &Group, now_ms: u64) -> Schedule {
    if let Some(schedule) = &group.schedule {
        return schedule.clone();
    }
    let every_ms = group.policy.every_ms;
    let every = humantime::format_duration(Duration::from_millis(every_ms));
    Schedule {
        rules: Vec::from_iter((every_ms > 0).then(|| format!("every {every}"))),
        zone: group.zone.clone(),
        from_ms: group.next_run_ms.map_or(0, |next| next.saturating_sub(every_ms).min(now_ms)),
        ..Schedule::default()
    }
}

/// Whether a run has become due and has not started, such as one that waits for the backup window.
fn has_due_run(group: &Group, now_ms: u64) -> bool {
    let Some(next_ms) = group.next_run_ms.filter(|_| group.paused.is_none()) else { return false };
    let calendar = group.schedule.as_ref().and_then(|schedule| Calendar::new(schedule).ok());
    next_ms <= now_ms
        || calendar
            .is_some_and(|calendar| calendar.next(now_ms).is_none_or(|run| next_ms < run.at_ms))
}

fn invalid(error: ScheduleError) -> Status {
    Status::invalid_argument(error.to_string())
}

#[cfg(test)]
mod tests;
