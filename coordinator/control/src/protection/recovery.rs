//! What could be recovered of each VM, and whether that meets the objectives of its group.

use std::collections::{BTreeMap, HashMap};

use outrider_api as api;
use outrider_api::{Advice, Remedy, RemedySetting, advice};
use outrider_postgres::RecoveryWindow;
use outrider_proto::ids::VmKey;
pub use outrider_proto::workload::Objective;
use outrider_state::State;
use outrider_state::groups::Group;

use super::{MAX_CLOCK_SKEW_MS, Protection};
use crate::schedule::timing::span;

/// Without an objective for the age of copies, a new VM has this long to get an immutable one.
const FIRST_COPY_GRACE_MS: u64 = 24 * 3_600_000;

/// The facts about one VM beside its newest recovery point. Times are Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveryStatus {
    /// When the newest point with an intact off-site copy was taken.
    pub copy_ms: Option<u64>,
    pub copy_target: String,
    /// The latest end among the locks of `locked`.
    pub immutable_until_ms: Option<u64>,
    /// The newest locked copy on each target: when it was taken, and the end of its lock.
    pub locked: Vec<(u64, u64)>,
    /// When a restore or a test restore last read all of a point.
    pub restored_ms: Option<u64>,
    pub missed: Vec<Objective>,
    pub windows: Vec<RecoveryWindow>,
}

pub(super) struct NewestCopies<'s> {
    /// The newest intact copy of each VM: when it was taken, the end of its lock, and its target.
    newest: HashMap<&'s VmKey, (u64, u64, &'s str)>,
    /// [`RecoveryStatus::locked`], by VM and target.
    locked: HashMap<&'s VmKey, BTreeMap<&'s str, (u64, u64)>>,
}

impl<'s> NewestCopies<'s> {
    pub(super) fn of(state: &'s State, now_ms: u64) -> Self {
        let (mut newest, mut locked) = (HashMap::new(), HashMap::<_, BTreeMap<_, _>>::new());
        for target in state.offsite.targets.values().filter(|target| !target.settings.pulls()) {
            for repository in target.repositories.values() {
                for (id, copy) in &repository.copies {
                    let point = state.points.get(id);
                    let is_suspect = state.verdict(id).is_suspect();
                    let is_misdated = copy.taken_ms > now_ms + MAX_CLOCK_SKEW_MS;
                    if copy.deleted || repository.damaged.contains(id) || is_suspect || is_misdated
                    {
                        continue;
                    }
                    let found =
                        (copy.taken_ms, copy.immutable_until_ms, target.settings.name.as_str());
                    let vm = point.map_or(&copy.vm, |point| &point.vm);

                    // A VM that lacks the disk in the fabric, too, is shown as incomplete instead.
                    if copy.partial
                        && state.latest(vm).is_some_and(|newest| !state.is_partial(newest))
                    {
                        continue;
                    }

                    let known = newest.entry(vm).or_insert(found);
                    *known = found.max(*known);
                    if copy.immutable_until_ms > now_ms {
                        let known = locked.entry(vm).or_default().entry(found.2).or_insert((0, 0));
                        *known = (copy.taken_ms, copy.immutable_until_ms).max(*known);
                    }
                }
            }
        }
        Self { newest, locked }
    }

    pub(super) fn status(&self, state: &State, vm: &VmKey, now_ms: u64) -> RecoveryStatus {
        let copy = self.newest.get(vm).copied();
        // The log keeps a locked base backup current.
        let log = state.log_key(vm).and_then(|log| self.locked.get(&log));
        let locked = self.locked.get(vm).into_iter().flatten();
        let locked = Vec::from_iter(
            locked
                .map(|(target, own)| *log.and_then(|log| log.get(target)).unwrap_or(own).max(own)),
        );
        RecoveryStatus {
            copy_ms: copy.map(|(taken_ms, ..)| taken_ms),
            copy_target: copy.map_or("", |(.., target)| target).to_owned(),
            immutable_until_ms: locked.iter().map(|(_, until_ms)| *until_ms).max(),
            locked,
            restored_ms: state.proven_restore_ms(vm, now_ms + MAX_CLOCK_SKEW_MS),
            missed: Vec::new(),
            windows: Vec::new(),
        }
    }
}

impl Protection {
    /// A database is as recent as the end of its last window.
    pub(super) fn add_windows(&mut self, windows: Vec<RecoveryWindow>, now_ms: u64) {
        for window in windows.iter().filter(|it| it.until_unix_ms <= now_ms + MAX_CLOCK_SKEW_MS) {
            let (until_ms, recovery) = (Some(window.until_unix_ms), &mut self.recovery);
            if window.target.is_empty() {
                self.newest_ms = self.newest_ms.max(until_ms);
            } else if until_ms > recovery.copy_ms {
                (recovery.copy_ms, recovery.copy_target) = (until_ms, window.target.clone());
            }
        }
        self.recovery.windows = windows;
    }

    /// The time of one fact, Unix milliseconds.
    pub fn time_of(&self, fact: Objective) -> Option<u64> {
        match fact {
            Objective::Point => self.newest_ms,
            Objective::Copy => self.recovery.copy_ms,
            Objective::Immutability => self.recovery.immutable_until_ms,
            Objective::Restore => self.recovery.restored_ms,
        }
    }

    /// Why the VM misses an objective, and what to do. What it never had is awaited from `since_ms`.
    pub(super) fn shortfall(
        &self,
        fact: Objective,
        group: &Group,
        since_ms: u64,
        now_ms: u64,
    ) -> Option<(String, Advice)> {
        let (goals, time) = (group.objectives, self.time_of(fact));
        let age = now_ms.saturating_sub(time.unwrap_or(since_ms));
        let too_old = |what: &str, limit: u64| {
            (limit > 0 && age > limit).then(|| match time {
                Some(_) => format!(
                    "its newest {what} is {} old, and the objective is {}",
                    span(age),
                    span(limit)
                ),
                None => format!("it has no {what}"),
            })
        };
        let edit =
            |setting| Remedy::EditGroup { group: group.name.clone(), only_for: None, setting };
        match fact {
            Objective::Point => too_old("recovery point", goals.max_point_age_ms).map(|why| {
                if self.recovery.windows.is_empty() {
                    (why, advice!("back it up more often with {}", edit(RemedySetting::Schedule)))
                } else {
                    let next = "set `archive_timeout` below the objective, and run `outrider \
                                postgres check` on its server";
                    (why, next.into())
                }
            }),
            Objective::Copy => too_old("off-site copy", goals.max_copy_age_ms).map(|why| {
                (why, advice!("check the copy policies of its group with {}", Remedy::ListTargets))
            }),
            Objective::Restore => too_old("proven restore", goals.max_restore_age_ms).map(|why| {
                let schedule = edit(RemedySetting::TestRestoreEvery);
                (why, advice!("schedule test restores with {}", schedule))
            }),
            Objective::Immutability => {
                let period = goals.min_immutability_ms;
                let grace =
                    Some(goals.max_copy_age_ms).filter(|ms| *ms > 0).unwrap_or(FIRST_COPY_GRACE_MS);
                // Locks are renewed, so a target that no longer gets copies must stop counting.
                let max_age = Some(goals.max_copy_age_ms).filter(|ms| *ms > 0).unwrap_or(period);
                let counts = |&(taken, until): &(u64, u64)| {
                    let is_current = Some(taken) >= self.recovery.copy_ms
                        || now_ms.saturating_sub(taken) <= max_age;
                    is_current && until >= taken.saturating_add(period)
                };
                let is_short = self
                    .recovery
                    .copy_ms
                    .map_or(age > grace, |_| !self.recovery.locked.iter().any(counts));
                (period > 0 && is_short).then(|| {
                    let why =
                        format!("it has no current copy that is immutable for {}", span(period));
                    (
                        why,
                        "lock its copies with `outrider target edit NAME --immutable-for TIME`"
                            .into(),
                    )
                })
            }
        }
    }
}

impl From<&Protection> for api::RecoveryStatus {
    fn from(vm: &Protection) -> Self {
        let [point_unix_ms, copy_unix_ms, immutable_until_unix_ms, restored_unix_ms] =
            Objective::ALL.map(|fact| vm.time_of(fact).unwrap_or(0));
        Self {
            point_unix_ms,
            copy_unix_ms,
            copy_target: vm.recovery.copy_target.clone(),
            immutable_until_unix_ms,
            restored_unix_ms,
            windows: Vec::from_iter(vm.recovery.windows.iter().map(|it| api::RecoveryWindow {
                target: it.target.clone(),
                from_unix_ms: it.from_unix_ms,
                until_unix_ms: it.until_unix_ms,
            })),
            missed: vm.recovery.missed.iter().map(|fact| fact.as_str().to_owned()).collect(),
            objectives: vm.kind.profile().objectives.iter().map(|it| it.as_str().into()).collect(),
        }
    }
}

/// The totals of those VMs that need backups.
pub fn summary<'p>(vms: impl IntoIterator<Item = &'p Protection>) -> api::RecoverySummary {
    let (mut count, mut totals) = (0, [api::RecoveryCoverage::default(); 4]);
    for vm in vms.into_iter().filter(|vm| vm.condition.needs_backups()) {
        count += 1;
        for (fact, total) in Objective::ALL.into_iter().zip(&mut totals) {
            total.missed += u32::from(vm.recovery.missed.contains(&fact));
            if !vm.kind.profile().objectives.contains(&fact) {
                total.exempt += 1;
            } else if let Some(time) = vm.time_of(fact) {
                total.earliest_unix_ms =
                    if total.vms == 0 { time } else { time.min(total.earliest_unix_ms) };
                total.vms += 1;
            }
        }
    }
    let [point, copy, immutability, restore] = totals.map(Some);
    api::RecoverySummary { vms: count, point, copy, immutability, restore }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::{ChunkId, PointId, TargetId};
    use outrider_proto::time::DAY_MS;
    use outrider_settings::objectives::RecoveryObjectives;
    use outrider_state::offsite::{OffsiteCopy, Repository, Target};
    use outrider_state::testing::World;

    use super::*;
    use crate::alarm::AlarmCode;
    use crate::protection::{ProtectionOverview, Severity};

    /// A VM with a point of day 100, and objectives of 1, 2, 3 and 4 days.
    fn world() -> (World, VmKey) {
        let mut w = World::new();
        w.now = 100 * DAY_MS;
        let vm = w.vm(1, "hv1");
        let group = w.group_with("gold", &vm);
        w.state.groups.get_mut(&group).unwrap().objectives = RecoveryObjectives {
            max_point_age_ms: DAY_MS,
            max_copy_age_ms: 2 * DAY_MS,
            min_immutability_ms: 3 * DAY_MS,
            max_restore_age_ms: 4 * DAY_MS,
        };
        let (job, epoch) = w.leased(&vm, "hv1");
        w.commit(job, epoch);
        w.finish(job, epoch, true, None);
        (w, vm)
    }

    fn add_copy(w: &mut World, copy: OffsiteCopy, is_damaged: bool) {
        let (id, mut repository) = (PointId::random(), Repository::default());
        repository.copies.insert(id, copy);
        repository.damaged.extend(is_damaged.then_some(id));
        let target =
            Target { repositories: [(String::new(), repository)].into(), ..Target::default() };
        w.state.offsite.targets.insert(TargetId::random(), target);
    }

    fn copy(vm: &VmKey, taken_day: u64, locked_until_day: u64) -> OffsiteCopy {
        let copy = OffsiteCopy::new(vm.clone(), ChunkId::HOLE, taken_day * DAY_MS);
        OffsiteCopy { immutable_until_ms: locked_until_day * DAY_MS, ..copy }
    }

    fn at_noon(w: &World, vm: &VmKey, day: u64) -> Protection {
        ProtectionOverview::of(&w.state, day * DAY_MS + DAY_MS / 2).vms[vm].clone()
    }

    #[test]
    fn each_objective_is_missed_after_its_own_time_and_raises_one_alarm() {
        let (mut w, vm) = world();
        assert_eq!(at_noon(&w, &vm, 100).recovery.missed, []);
        assert_eq!(at_noon(&w, &vm, 102).recovery.missed, Objective::ALL[..3]);
        add_copy(&mut w, copy(&vm, 100, 103), false);
        for (count, day) in (100..=104).enumerate() {
            let found = at_noon(&w, &vm, day);
            assert_eq!(found.recovery.missed, Objective::ALL[..count]);
            let alarms = found.alarms().filter(|(code, ..)| *code == AlarmCode::ObjectiveMissed);
            assert_eq!(
                (alarms.count(), found.severity() >= Severity::Warning),
                (count.min(1), count > 0)
            );
        }
    }

    #[test]
    fn only_intact_copies_count_and_a_locked_one_while_it_is_current() {
        let (mut w, vm) = world();
        add_copy(&mut w, copy(&vm, 98, 200), false);
        add_copy(&mut w, copy(&vm, 99, 0), false);
        add_copy(&mut w, copy(&vm, 100, 200), true);
        add_copy(&mut w, OffsiteCopy { deleted: true, ..copy(&vm, 100, 200) }, false);
        add_copy(&mut w, OffsiteCopy { partial: true, ..copy(&vm, 100, 200) }, false);
        add_copy(&mut w, copy(&vm, 150, 200), false);
        let found = at_noon(&w, &vm, 100).recovery;
        assert_eq!(
            (found.copy_ms, found.immutable_until_ms),
            (Some(99 * DAY_MS), Some(200 * DAY_MS))
        );
        assert_eq!(found.missed, [Objective::Immutability]);
        add_copy(&mut w, copy(&vm, 99, 200), false);
        add_copy(&mut w, copy(&vm, 100, 0), false);
        assert_eq!(at_noon(&w, &vm, 100).recovery.missed, []);
    }
}
