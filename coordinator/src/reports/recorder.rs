//! Records the verdicts of [`outrider_control::protection`] when they change.

use outrider_control::Controllers;
use outrider_control::protection::{Condition, Protection, ProtectionOverview};
use outrider_process::runtime::blocking;
use outrider_state::conditions::{
    ConditionHistory, ConditionUpdate, ProtectionClass, ProtectionVerdict,
};
use outrider_state::{Change, State, levels};

use super::history::is_reported;
use crate::leader::Leader;

/// How often the leader records that it runs, while nothing changes.
const HEARTBEAT_INTERVAL_MS: u64 = 60_000;
/// A longer time without a record is an outage. A restart or an election takes less.
pub(super) const MAX_SILENCE_MS: u64 = 3 * HEARTBEAT_INTERVAL_MS;
/// At so many times within a step of the clock, the workloads are judged.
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
        if state.members.level < levels::CONDITIONS || state.vms.is_empty() && last_ms == 0 {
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
        if !update.changed.is_empty() || now.unix_ms >= last_ms + HEARTBEAT_INTERVAL_MS {
            updates.push(update);
        }
        for mut update in updates {
            // The next round finds the others.
            update.changed.truncate(MAX_CHANGES_PER_ENTRY);
            if let Err(error) = leader.propose(Change::RecordConditions(update)).await {
                return tracing::debug!(%error, "conditions were not recorded; will retry");
            }
        }
        self.0 = Some((term, now.monotonic, state));
    }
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
    let steps = (1..=REPLAY_STEPS).filter_map(|step| {
        let at_ms = from_ms + (to_ms - from_ms) * step / REPLAY_STEPS;
        let found = pending(&state, &ProtectionOverview::of(&state, at_ms), at_ms);
        let update = ConditionUpdate { follows_outage: false, ..found };
        state.conditions.record(update.clone(), 0);
        (step == REPLAY_STEPS || !update.changed.is_empty()).then_some(update)
    });
    steps.collect()
}

/// What the history lacks.
fn pending(state: &State, overview: &ProtectionOverview, now_ms: u64) -> ConditionUpdate {
    let (history, unlisted) = (&state.conditions, ProtectionVerdict::default());
    let listed = state.vms.iter().filter_map(|(key, vm)| match overview.vms.get(key) {
        Some(found) if is_reported(vm, found) => Some((key, verdict(state, found))),
        // The overview may be older than the state.
        None if state.workload_of(key) == key => None,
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
        follows_outage: now_ms > history.last_ms + MAX_SILENCE_MS,
        changed: changed.map(|(key, verdict)| (key.clone(), verdict)).collect(),
    }
}

fn verdict(state: &State, found: &Protection) -> ProtectionVerdict {
    let group = found.group.and_then(|id| state.groups.get(&id));
    let class = match found.condition {
        Condition::Protected => ProtectionClass::Protected,
        _ if group.is_none_or(|group| group.policy.every_ms == 0) => ProtectionClass::Unscheduled,
        Condition::Never if found.alarm.is_none() => ProtectionClass::Pending,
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
    }
}
