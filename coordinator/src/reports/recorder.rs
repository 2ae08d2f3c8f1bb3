//! Records the verdicts of [`outrider_control::protection`] when they change.

use outrider_api::NO_COORDINATOR;
use outrider_control::Controllers;
use outrider_control::protection::obligation::missed_unobserved;
use outrider_control::protection::{Condition, Protection, ProtectionOverview};
use outrider_process::runtime::blocking;
use outrider_proto::ids::VmKey;
use outrider_state::conditions::{
    ConditionHistory, ConditionUpdate, Obligation, ProtectionClass, ProtectionVerdict,
};
use outrider_state::{Change, State};

use super::history::is_reported;
use crate::leader::Leader;

/// How often the leader records that it runs, while nothing changes.
const HEARTBEAT_INTERVAL_MS: u64 = 60_000;
/// A longer time without a record is an outage. A restart or an election takes less.
pub(super) const MAX_SILENCE_MS: u64 = 3 * HEARTBEAT_INTERVAL_MS;
/// A change within a step of the clock is dated to one of so many times.
const REPLAY_STEPS: u64 = 48;
const MAX_CHANGES_PER_ENTRY: usize = 1_000;

/// The term, the monotonic time and the state of the last successful round.
#[derive(Default)]
pub(super) struct ConditionRecorder(Option<(u64, std::time::Duration, State)>);

impl ConditionRecorder {
    pub(super) async fn observe(&mut self, leader: &Leader) {
        let previous = self.0.take();
        // The controllers start when the leader has applied all earlier entries.
        let Some(term) = leader.member().leads().filter(|_| leader.ask(|_, _| true)) else {
            return;
        };
        let (mut state, now) = (leader.member().replica().read(State::clone), leader.now());
        let last_ms = state.conditions.last_ms;
        if state.vms.is_empty() && last_ms == 0 {
            return;
        }
        let has_run = |(own, at, _): &(u64, _, State)| {
            *own == term && now.since(*at).as_millis() < u128::from(MAX_SILENCE_MS)
        };
        let overview = leader.protection();
        let mut updates = Vec::new();
        if now.unix_ms + MAX_SILENCE_MS < last_ms {
            // A clock that is behind must not erase the history.
            if !leader.ask(Controllers::is_settled) || !leader.ask(Controllers::has_reliable_date) {
                return;
            }
            updates.push(ConditionUpdate { at_ms: now.unix_ms, ..ConditionUpdate::default() });
        } else if let Some((.., mut before)) = previous.filter(has_run)
            && last_ms > 0
            && now.unix_ms > last_ms + MAX_SILENCE_MS
        {
            before.conditions = state.conditions.clone();
            updates =
                blocking::spawn(move || replay(before, now.unix_ms)).await.unwrap_or_default();
        }
        for update in &updates {
            state.conditions.record(update.clone(), 0);
        }
        let update = pending(&state, &overview, now.unix_ms);
        if has_news(&update) || now.unix_ms >= last_ms + HEARTBEAT_INTERVAL_MS {
            updates.push(update);
        }
        for update in updates.into_iter().flat_map(log_entries) {
            if let Err(error) = leader.propose(Change::RecordConditions(update)).await {
                return tracing::debug!(%error, "conditions were not recorded; will retry");
            }
        }
        self.0 = Some((term, now.monotonic, state));
    }
}

fn has_news(update: &ConditionUpdate) -> bool {
    !update.changed.is_empty() || !update.obligations.is_empty()
}

/// Bounds the size of each entry. The next round finds the changes that are left out, but could not
/// find what an outage has cost.
fn log_entries(mut update: ConditionUpdate) -> Vec<ConditionUpdate> {
    update.changed.truncate(MAX_CHANGES_PER_ENTRY);
    update.obligations.truncate(MAX_CHANGES_PER_ENTRY);

    let mut entries = Vec::new();
    for missed in std::mem::take(&mut update.missed_in_outage).chunks(MAX_CHANGES_PER_ENTRY) {
        entries.push(ConditionUpdate {
            at_ms: update.at_ms,
            follows_outage: std::mem::take(&mut update.follows_outage),
            missed_in_outage: missed.to_vec(),
            ..ConditionUpdate::default()
        });
    }
    entries.push(update);
    entries
}

/// The history up to this moment, so that a report never disagrees with the status.
pub fn until_now(state: &State, overview: &ProtectionOverview, now_ms: u64) -> ConditionHistory {
    let mut history = state.conditions.clone();
    history.record(pending(state, overview, now_ms), 0);
    history
}

/// Judges the time that the clock has skipped under a running leader, in which nothing was done.
pub(super) fn replay(mut state: State, to_ms: u64) -> Vec<ConditionUpdate> {
    let from_ms = state.conditions.last_ms;
    let time_of = |step| from_ms + (to_ms - from_ms) * step / REPLAY_STEPS;
    let earlier_times: Vec<u64> = (1..REPLAY_STEPS).map(time_of).collect();

    // Time alone undoes no change, so a binary search finds the next one.
    let mut open_times = &earlier_times[..];
    let mut updates = Vec::new();
    loop {
        let changes_at = |at_ms| changes(&state, &ProtectionOverview::of(&state, at_ms), at_ms);
        let at_end = changes_at(to_ms);
        let quiet_steps = if has_news(&at_end) {
            open_times.partition_point(|at_ms| !has_news(&changes_at(*at_ms)))
        } else {
            open_times.len()
        };
        let Some((at_ms, later_times)) = open_times[quiet_steps..].split_first() else {
            updates.push(at_end);
            return updates;
        };

        let update = changes_at(*at_ms);
        state.conditions.record(update.clone(), 0);
        updates.push(update);
        open_times = later_times;
    }
}

/// What the history lacks.
fn pending(state: &State, overview: &ProtectionOverview, now_ms: u64) -> ConditionUpdate {
    let mut update = changes(state, overview, now_ms);
    if now_ms > state.conditions.last_ms + MAX_SILENCE_MS {
        update.follows_outage = true;
        update.missed_in_outage = missed_in_outage(state, now_ms);
    }
    update
}

/// How the workloads differ from their records.
fn changes(state: &State, overview: &ProtectionOverview, now_ms: u64) -> ConditionUpdate {
    let (history, unlisted) = (&state.conditions, ProtectionVerdict::default());
    let listed = state.vms.iter().filter_map(|(key, vm)| match overview.vms.get(key) {
        Some(found) if is_reported(vm, found) => Some((key, verdict(found))),
        // The overview may be older than the state.
        None if state.listed_instance(key) == key => None,
        _ => Some((key, unlisted.clone())),
    });
    let forgotten = history.vms.keys().filter(|key| !state.vms.contains_key(*key));
    let all = listed.chain(forgotten.map(|key| (key, unlisted.clone())));
    let changed = all.filter(|(key, verdict)| {
        let last = history.vms.get(*key).and_then(|all| all.last());
        verdict != last.map_or(&unlisted, |(_, known)| known)
    });
    ConditionUpdate {
        at_ms: now_ms.max(history.last_ms),
        changed: changed.map(|(key, verdict)| (key.clone(), verdict)).collect(),
        obligations: changed_obligations(state, overview),
        ..ConditionUpdate::default()
    }
}

fn changed_obligations(
    state: &State,
    overview: &ProtectionOverview,
) -> Vec<(VmKey, Option<Obligation>)> {
    let recorded = &state.conditions.obligations;
    let mut changed = Vec::new();
    for (key, found) in &overview.vms {
        if recorded.get(key) != Some(&found.obligation) && state.vms.contains_key(key) {
            changed.push((key.clone(), Some(found.obligation)));
        }
    }
    for key in recorded.keys().filter(|key| !state.vms.contains_key(*key)) {
        changed.push((key.clone(), None));
    }
    changed
}

/// The workloads that were up to date when an outage began, and did not stay so.
fn missed_in_outage(state: &State, now_ms: u64) -> Vec<(VmKey, u64, ProtectionVerdict)> {
    let mut missed = Vec::new();
    for (key, verdicts) in &state.conditions.vms {
        let Some((_, last)) = verdicts.last().filter(|(_, last)| last.is_harmless()) else {
            continue;
        };
        let Some(since_ms) = missed_unobserved(state, key, now_ms) else { continue };

        // A VM that was deleted may still turn out to be retired.
        let cause = if last.is_absent() { last.condition.as_str() } else { NO_COORDINATOR };
        let verdict = ProtectionVerdict {
            class: ProtectionClass::AtRisk,
            condition: cause.to_owned(),
            missed: last.missed.clone(),
            ..ProtectionVerdict::default()
        };
        missed.push((key.clone(), since_ms, verdict));
    }
    missed
}

fn verdict(found: &Protection) -> ProtectionVerdict {
    let is_excused = found.is_up_to_date && found.condition != Condition::Protected;
    let class = match found.condition {
        Condition::Protected => ProtectionClass::Protected,
        _ if found.obligation.schedule.is_none() => ProtectionClass::Unscheduled,
        Condition::Never if found.alarm.is_none() => ProtectionClass::Pending,
        _ if is_excused && found.newest_ms.is_none() => ProtectionClass::Pending,
        _ => ProtectionClass::AtRisk,
    };
    let missed = found.recovery.missed.iter().map(|it| it.as_str().to_owned()).collect();
    let is_transient = found.condition == Condition::Unavailable
        || found.alarm.is_none()
            && (matches!(found.condition, Condition::Gone | Condition::Paused)
                || found.newest_ms.is_none());
    ProtectionVerdict {
        class,
        condition: found.condition.as_str().to_owned(),
        missed,
        is_transient,
        is_excused,
    }
}
