//! Asks of each expired point whether the operator's rule, by true time, gives it up.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use outrider_proto::ids::PointId;
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::retention::DeletedPoint;

use super::{CLOCK_TOLERANCE_MS, Claims, Ledger};
use crate::oracle::retention::KeepRule;

const INVARIANT: &str = "only points that the rules give up by true time expire";

#[derive(Default)]
pub(super) struct ExpiryLedger {
    /// All that operators have set, with their groups. A state that is set back has an earlier one.
    rules: Vec<(String, KeepRule)>,
    /// True time from the first checkpoint of each backup until its point was listed.
    backups: BTreeMap<PointId, RangeInclusive<u64>>,
    /// Points that an operator has declared misdated, with the losses of the state until then.
    declared: BTreeMap<PointId, u32>,
    /// Points that expired because of a wrong date that nothing contradicted, with the date of the expiry.
    premature: BTreeMap<PointId, u64>,
    pub(super) has_wrong_clock: bool,
}

impl ExpiryLedger {
    pub(super) fn backup_seen(&mut self, point: PointId, now_ms: u64) {
        let start_ms = self.backups.get(&point).map_or(now_ms, |time| *time.start());
        self.backups.insert(point, start_ms..=now_ms);
    }

    /// When a point was really taken, if its date is wrong.
    fn corrected_ms(&self, point: &Point) -> Option<u64> {
        let time = self.backups.get(&point.id)?;
        let nearest_ms = point.taken_ms.clamp(*time.start(), *time.end());
        (nearest_ms.abs_diff(point.taken_ms) > CLOCK_TOLERANCE_MS).then_some(*time.start())
    }
}

impl Claims {
    pub(in crate::world) fn retention_rule_set(&self, group: String, rule: KeepRule) {
        self.ledger.lock().expiry.rules.push((group, rule));
    }

    /// An operator has confirmed the right time to a leader with this state.
    pub(in crate::world) fn clock_confirmed(&self, state: &State) {
        let (ledger, now_ms) = (&mut *self.ledger.lock(), self.clocks.true_ms());
        let future = state.points.values().filter(|point| is_later(point.taken_ms, now_ms));
        ledger.expiry.declared.extend(future.map(|point| (point.id, ledger.losses.state)));
    }

    pub(super) fn check_expiry(&self, ledger: &mut Ledger, expired: &DeletedPoint, before: &State) {
        let (point, known) = (&expired.point, &ledger.expiry);
        let label = ledger.label(point.id);
        let Some((_, rule)) = rule_of(point, before).filter(|set| known.rules.contains(set)) else {
            return self
                .recorder
                .fail(INVARIANT, format!("no operator has set a rule for {label}"));
        };
        let mut history = Vec::from_iter(before.points.of(&point.vm));
        if history.iter().all(|point| point.number > 0) {
            history.sort_by_key(|point| ledger.committed.iter().position(|id| *id == point.id));
        } else if known.has_wrong_clock {
            // The order of the commits was lost with the state, and only the dates are left.
            return;
        } else {
            history.sort_by_key(|point| point.taken_ms);
        }
        let at = history.iter().position(|other| other.id == point.id).expect("it was listed");
        let true_ms = |point: &&Point| known.corrected_ms(point).unwrap_or(point.taken_ms);
        let times = Vec::from_iter(history.iter().map(true_ms));
        let is_wrong = |at: usize| times[at] != history[at].taken_ms;
        let Some(option) = rule.keeps(times[at], &times[at + 1..]) else {
            return;
        };
        let is_marked = |at: usize| before.retention.dates.misdated.contains(&history[at].id);
        let is_contradicted = |at: usize| {
            let Point { id, taken_ms, .. } = history[at];
            is_later(*taken_ms, expired.at_ms)
                || known.declared.get(id) == Some(&ledger.losses.state)
                || (0..at).any(|n| !is_wrong(n) && !is_marked(n) && is_later(times[n], *taken_ms))
        };
        // A wrong date that nothing contradicts looks right. And between two points in a row whose
        // dates are in doubt, nothing shows where a true day ended.
        let is_excused = option != "--keep-last"
            && ((at..history.len()).any(|n| is_wrong(n) && !is_contradicted(n))
                || is_marked(at) && is_marked(at + 1) && (is_wrong(at) || is_wrong(at + 1)));
        if is_excused {
            ledger.expiry.premature.insert(point.id, expired.at_ms);
        } else {
            self.recorder.fail(INVARIANT, format!("{option} of {rule:?} keeps {label}"));
        }
    }

    /// A correction of the clock within `delete_delay` saves a point that has expired too early.
    pub(super) fn check_removal_date(&self, ledger: &Ledger, deleted: &DeletedPoint, at_ms: u64) {
        let id = deleted.point.id;
        if ledger.expiry.premature.get(&id) == Some(&deleted.at_ms)
            && is_later(deleted.at_ms, at_ms)
        {
            let text = format!(
                "{} expired by a clock that was ahead, and is removed after its correction",
                ledger.label(id)
            );
            self.recorder.fail(INVARIANT, text);
        }
    }
}

/// Another group's rule may expire a point only if it keeps at least as much as this one.
fn rule_of(point: &Point, state: &State) -> Option<(String, KeepRule)> {
    let (group, rule) =
        (state.groups.get(&point.group?)?, state.retention.rules.get(&point.group?)?);
    Some((
        group.name.clone(),
        KeepRule { last: rule.last, daily: rule.daily, monthly: rule.monthly },
    ))
}

fn is_later(date_ms: u64, other_ms: u64) -> bool {
    date_ms > other_ms + CLOCK_TOLERANCE_MS
}
