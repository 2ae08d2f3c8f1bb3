//! Finds the run that a workload owes (docs/internals/reports.md).
//!
//! The leader records that run before it is due. Until then it follows the schedule. From then on
//! only a recovery point settles it, so a change of the schedule neither adds a missed run nor hides
//! one.

use outrider_proto::ids::{GroupId, VmKey};
use outrider_state::State;
use outrider_state::conditions::{Obligation, OwedRun};
use outrider_state::groups::Group;
use outrider_state::inventory::vms::Vm;

use super::{Condition, grace_ms};
use crate::schedule::timing;

/// A verdict that is recorded so soon after a point may have been made before it.
const MAX_VERDICT_DELAY_MS: u64 = 60_000;

/// A workload, and what decides about the run that it owes.
pub(super) struct ScheduledWorkload<'s> {
    pub(super) state: &'s State,
    pub(super) key: &'s VmKey,
    pub(super) vm: &'s Vm,
    pub(super) group: Option<(GroupId, &'s Group)>,
    /// When its newest usable point was taken and committed; 0 without one.
    pub(super) newest_ms: u64,
    pub(super) committed_ms: u64,
}

impl ScheduledWorkload<'_> {
    pub(super) fn obligation(&self, now_ms: u64) -> Obligation {
        let group = self.group.filter(|(_, group)| group.policy.every_ms > 0);
        let schedule = group.map(|(id, group)| (id, group.policy.every_ms));
        let group = group.map(|(_, group)| group);

        let run = match self.state.conditions.obligations.get(self.key) {
            Some(recorded) if recorded.newest_ms <= self.newest_ms => {
                let has_come_due = |run: &OwedRun| {
                    (self.newest_ms + 1..=now_ms).contains(&run.due_ms)
                        && (run.is_scheduled || group.is_none())
                };
                recorded.run.filter(has_come_due).or_else(|| match group {
                    Some(group) => self.coming_run(group, recorded, recorded.schedule == schedule),
                    None => self.run_of_removed_schedule(recorded),
                })
            }
            // Nothing is recorded yet, or the point that had settled a run is damaged or deleted.
            recorded => {
                let open = recorded.and_then(|recorded| recorded.run);
                let open = open.filter(|run| run.is_scheduled && run.due_ms <= now_ms);
                let reconstructed = group.and_then(|group| self.reconstructed_run(group));
                open.into_iter().chain(reconstructed).min_by_key(|run| run.late_ms)
            }
        };
        Obligation { schedule, newest_ms: self.newest_ms, run }
    }

    /// The run that the present schedule asks for, while no recorded one is due.
    fn coming_run(
        &self,
        group: &Group,
        recorded: &Obligation,
        is_same_schedule: bool,
    ) -> Option<OwedRun> {
        let has_new_point = recorded.newest_ms < self.newest_ms;
        let former = recorded.run.filter(|run| run.is_scheduled && !has_new_point);
        if is_same_schedule && former.is_some_and(|run| Some(run.due_ms) == group.next_run_ms) {
            return former;
        }

        // After a backup, the next run may have begun before the leader has looked.
        let after_ms = self.earliest_ms(group).max(self.state.conditions.last_ms);
        let announced =
            group.next_run_ms.filter(|at| *at > after_ms && !(has_new_point && is_same_schedule));
        let due_ms = announced.or_else(|| timing::first_run_after(group, after_ms))?;
        let Some(former) = former else { return Some(run_at(group, due_ms)) };

        // Otherwise a schedule that is changed again and again would never have a run due.
        let interval_ms = former.interval_ms.max(group.policy.every_ms);
        let due_ms = due_ms.min(former.first_due_ms.saturating_add(interval_ms));
        Some(OwedRun { first_due_ms: former.first_due_ms, interval_ms, ..run_at(group, due_ms) })
    }

    /// A workload that has lost its schedule is unprotected once it would have needed a backup.
    fn run_of_removed_schedule(&self, recorded: &Obligation) -> Option<OwedRun> {
        let former = OwedRun { is_scheduled: false, ..recorded.run? };
        if recorded.newest_ms == self.newest_ms {
            return Some(former);
        }

        let due_ms = self.newest_ms.saturating_add(former.interval_ms);
        let late_ms = due_ms.saturating_add(grace_ms(former.interval_ms));
        Some(OwedRun { due_ms, late_ms, first_due_ms: due_ms, ..former })
    }

    /// Without a record, the present schedule counts as far back as it can have applied.
    fn reconstructed_run(&self, group: &Group) -> Option<OwedRun> {
        let verdicts = self.state.conditions.vms.get(self.key).into_iter().flatten();
        let late_since_ms = verdicts
            .filter(|(_, verdict)| verdict.condition == Condition::Late.as_str())
            .map(|(at_ms, _)| *at_ms)
            .find(|at_ms| self.newest_ms > 0 && *at_ms >= self.committed_ms + MAX_VERDICT_DELAY_MS);
        let recorded = late_since_ms.map(|late_ms| OwedRun { late_ms, ..run_at(group, late_ms) });

        let due_ms = timing::first_run_after(group, self.earliest_ms(group));
        let scheduled = due_ms.map(|due_ms| run_at(group, due_ms));
        scheduled.into_iter().chain(recorded).min_by_key(|run| run.late_ms)
    }

    /// The workload owes no run of the group's present schedule up to this time.
    fn earliest_ms(&self, group: &Group) -> u64 {
        let rules_since_ms = group.schedule.as_ref().map_or(0, |schedule| schedule.from_ms);
        self.newest_ms.max(self.vm.first_seen_ms).max(group.created_ms).max(rules_since_ms)
    }
}

fn run_at(group: &Group, due_ms: u64) -> OwedRun {
    let interval_ms = group.policy.every_ms;
    let gap_ms = timing::next_run(group, due_ms).map(|next_ms| next_ms.saturating_sub(due_ms));
    let late_ms = due_ms.saturating_add(grace_ms(gap_ms.unwrap_or(interval_ms)));
    OwedRun { due_ms, late_ms, first_due_ms: due_ms, interval_ms, is_scheduled: true }
}

/// When a workload first missed a run or its objective for points, since the leader last looked.
///
/// The present condition cannot tell: a backup may have caught up as soon as a coordinator was back.
pub fn missed_unobserved(state: &State, key: &VmKey, now_ms: u64) -> Option<u64> {
    let recorded = state.conditions.obligations.get(key)?;
    let group = state.groups.get(&recorded.schedule?.0)?;
    // The log of a database is more recent than its points.
    let max_age_ms = group.objectives.max_point_age_ms;
    let has_objective = max_age_ms > 0 && state.log_key(key).is_none();
    let deadline_ms = |run: Option<OwedRun>, newest_ms: u64| {
        let too_old_ms =
            (has_objective && newest_ms > 0).then(|| newest_ms.saturating_add(max_age_ms));
        run.map(|run| run.late_ms).into_iter().chain(too_old_ms).min().unwrap_or(u64::MAX)
    };

    // After a recovery of the coordinators, the time since their state backup has points, too.
    let mut run = recorded.run;
    let mut newest_ms = recorded.newest_ms;
    for point in state.history(key).into_iter().filter(|point| point.taken_ms > recorded.newest_ms)
    {
        if point.committed_ms >= deadline_ms(run, newest_ms) {
            break;
        }
        newest_ms = point.taken_ms;
        if run.is_some_and(|run| run.due_ms <= newest_ms) {
            run = timing::first_run_after(group, newest_ms).map(|due_ms| run_at(group, due_ms));
        }
    }
    Some(deadline_ms(run, newest_ms)).filter(|missed_ms| *missed_ms < now_ms)
}
