//! Counts delays in the running time of leaders, so that no step of a wall clock uses them up.
//!
//! The date of an event, such as a deletion, only names its timer. A new leader continues from the last
//! saved count: time without a leader extends a delay.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::PointId;
use outrider_state::State;
use outrider_state::offsite::CopyPolicy;
use outrider_state::retention::RetentionChange;
use outrider_state::retention::dates::SavedTimers;

use crate::action::Action;
use crate::context::Context;
use crate::retention::keep;
use crate::time::{Now, millis};

/// The most that a change of the leader loses of a count.
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(600);
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// A short `delete_delay` is saved this many times.
const SAVES_PER_DELAY: u32 = 20;
/// A wall clock that keeps this close to the monotonic one between two readings has not stepped.
const MAX_DRIFT_MS: u64 = 100;
/// The shortest period of a retention policy.
const MIN_JUMP_MS: i64 = 3_600_000;

/// The leader's timers.
#[derive(Debug, Clone, Default)]
pub struct Timers {
    /// The last reading of the clocks.
    read: Option<Now>,
    /// As [`SavedTimers::elapsed`], at that reading.
    elapsed: BTreeMap<u64, u64>,
    jumps: BTreeSet<u64>,
    saved: Option<Duration>,
}

impl Timers {
    /// Advances all timers, and starts those of new events.
    pub(crate) fn advance(&mut self, cx: &Context<'_>) {
        let now = cx.now;
        let last = self.read.replace(now).unwrap_or_else(|| {
            let SavedTimers { at_ms, elapsed, jumps } = cx.state.retention.dates.timers.clone();
            (self.elapsed, self.jumps) = (elapsed, jumps);
            Now { unix_ms: if at_ms == 0 { now.unix_ms } else { at_ms }, ..now }
        });
        let passed_ms = millis(now.monotonic).saturating_sub(millis(last.monotonic));
        let step_ms = now.step_ms(last);
        if step_ms > MIN_JUMP_MS {
            tracing::info!(
                step_ms,
                "the clock has jumped ahead, or no coordinator has led; delays do not count this time"
            );
            self.jumps.insert(now.unix_ms);
        }
        let is_steady = step_ms.unsigned_abs() <= MAX_DRIFT_MS;
        let elapsed = |date_ms: u64| match self.elapsed.get(&date_ms) {
            Some(elapsed_ms) => elapsed_ms.saturating_add(passed_ms),
            None if is_steady && date_ms.saturating_add(MAX_DRIFT_MS) >= last.unix_ms => {
                now.unix_ms.saturating_sub(date_ms).min(passed_ms)
            }
            None => 0,
        };
        let dates = event_dates(cx.state).chain(self.jumps.iter().copied());
        self.elapsed = dates.map(|date_ms| (date_ms, elapsed(date_ms))).collect();
        let delay_ms = millis(cx.settings.retention.delete_delay);
        self.jumps.retain(|date_ms| self.elapsed[date_ms] < delay_ms);
    }

    /// Replicates the counts at intervals, and a jump at once.
    pub(crate) fn save(&mut self, cx: &Context<'_>) -> Vec<Action> {
        self.advance(cx);
        let delay = cx.settings.retention.delete_delay;
        let interval = match self.elapsed.values().all(|elapsed_ms| *elapsed_ms >= millis(delay)) {
            true => MAX_SAVE_INTERVAL,
            false => (delay / SAVES_PER_DELAY).clamp(MIN_SAVE_INTERVAL, MAX_SAVE_INTERVAL),
        };
        let is_due =
            self.saved.is_none_or(|at| cx.now.since(at) >= interval) && !cx.state.is_blank();
        if !is_due && self.are_jumps_saved(cx.state) {
            return Vec::new();
        }
        self.saved = Some(cx.now.monotonic);
        let (elapsed, jumps) = (self.elapsed.clone(), self.jumps.clone());
        let timers = SavedTimers { at_ms: cx.now.unix_ms, elapsed, jumps };
        vec![Action::propose(keep(RetentionChange::SaveTimers(timers)))]
    }

    pub(crate) fn are_jumps_saved(&self, state: &State) -> bool {
        self.jumps == state.retention.dates.timers.jumps
    }

    /// Whether `delay_ms` have passed since the event with this date.
    pub(crate) fn has_passed(&self, date_ms: u64, delay_ms: u64) -> bool {
        self.elapsed.get(&date_ms).copied().unwrap_or(0) >= delay_ms
    }

    /// A time by the present clock before which the delay does not end, Unix milliseconds. The date that
    /// operators were first told stands until it has passed, or the delay would end sooner.
    pub fn end_ms(&self, date_ms: u64, delay_ms: u64) -> u64 {
        let announced_ms = date_ms.saturating_add(delay_ms);
        let Some((read, elapsed_ms)) = self.read.zip(self.elapsed.get(&date_ms)) else {
            return announced_ms;
        };
        let counted_ms = read.unix_ms.saturating_sub(*elapsed_ms).saturating_add(delay_ms);
        let valid = read.unix_ms..=counted_ms.saturating_add(MAX_DRIFT_MS);
        if valid.contains(&announced_ms) { announced_ms } else { counted_ms }
    }

    /// The points that have been due for an off-site copy for less than its policy holds them.
    pub(crate) fn awaiting_copies(&self, state: &State) -> BTreeSet<PointId> {
        let held = copy_policies(state).flat_map(|policy| {
            policy
                .due()
                .filter(|(_, due_ms)| !self.has_passed(*due_ms, policy.settings.hold_for_ms))
        });
        held.map(|(point, _)| point).collect()
    }
}

fn event_dates(state: &State) -> impl Iterator<Item = u64> {
    let of_copies = copy_policies(state)
        .flat_map(|policy| policy.due().map(|(_, due_ms)| due_ms).chain(policy.weakened_ms));
    let of_ways_back = state.points.ways_back().filter_map(|point| Some(point.way_back?.since_ms));

    let of_deletions = state.retention.deleted.values().map(|deleted| deleted.at_ms);
    of_deletions.chain(of_ways_back).chain(of_copies)
}

fn copy_policies(state: &State) -> impl Iterator<Item = &CopyPolicy> {
    state.offsite.targets.values().flat_map(|target| target.policies.values())
}
