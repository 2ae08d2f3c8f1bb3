//! Decides which groups run now, and for which of their VMs.
//!
//! One pass over all VMs finds the members of all groups that are due. In a large fabric, the pass and
//! the runs take several ticks, and the leader renews leases between them.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::ops::Bound;

use outrider_proto::ids::{GroupId, VmKey};
use outrider_state::State;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::groups::runs::OmissionReason;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{JobStage, Work};

use super::backup_window::BackupWindows;
use super::timing::{self, DueRun};
use super::{MAX_JOBS_PER_TICK, ScheduleDecision, crash_check};
use crate::runs::members::{obstacle, without_replaced};

/// Finding the group of a VM costs this many times less than starting its job.
const JOB_COST_FACTOR: usize = 4;

/// The groups that were due when the pass began, and have not started yet.
#[derive(Debug, Default)]
pub(super) struct Runs {
    /// Each with the time of its run. Those that have been due longest come first.
    due: VecDeque<(Option<u64>, GroupId)>,
    members: HashMap<GroupId, Vec<VmKey>>,
    /// Where the pass continues. `None`: it is complete.
    next: Option<Bound<VmKey>>,
}

impl Runs {
    /// Whether further ticks will start groups that are due already.
    pub(super) fn is_under_way(&self) -> bool {
        !self.due.is_empty()
    }

    /// The runs that start now.
    pub(super) fn tick(&mut self, state: &State, now_ms: u64) -> Vec<ScheduleDecision> {
        self.tick_within(state, now_ms, MAX_JOBS_PER_TICK)
    }

    fn tick_within(&mut self, state: &State, now_ms: u64, room: usize) -> Vec<ScheduleDecision> {
        if !self.is_under_way() {
            let due = state.groups.iter().filter(|(_, group)| timing::due(group, now_ms).is_some());
            self.due = due.map(|(id, group)| (group.next_run_ms, *id)).collect();
            self.due.make_contiguous().sort();
            self.members = self.due.iter().map(|(_, group)| (*group, Vec::new())).collect();
            self.next = Some(Bound::Unbounded);
        }
        if !self.is_under_way() {
            return Vec::new();
        }
        let roster = MembershipIndex::of(state);
        if let Some(from) = self.next.take() {
            let mut vms = state.vms.range((from, Bound::Unbounded));
            for (key, vm) in vms.by_ref().take(room * JOB_COST_FACTOR) {
                let group = roster.group_of(key, vm).filter(|_| state.listed_instance(key) == key);
                if let Some(members) = group.and_then(|(id, _)| self.members.get_mut(&id)) {
                    members.push(key.clone());
                }
            }
            self.next = vms.next().map(|(key, _)| Bound::Included(key.clone()));
        }
        match self.next {
            Some(_) => Vec::new(),
            None => self.start(state, &roster, now_ms, room),
        }
    }

    /// Starts groups until their runs have `room` VMs. The state may have changed since the pass.
    fn start(
        &mut self,
        state: &State,
        roster: &MembershipIndex<'_>,
        now_ms: u64,
        mut room: usize,
    ) -> Vec<ScheduleDecision> {
        let gates = BackupWindows::new(state);
        // A host that is being drained would only cancel the VM's new job again.
        let leaving: Vec<&String> =
            state.hosts.keys().filter(|host| state.is_draining(host)).collect();
        // A job that waits for its backup window would keep a cleanup from its VM.
        let open = state.cleanup_tasks.values().filter(|duty| duty.is_open());
        let unclean: BTreeSet<&VmKey> = open.map(|duty| &duty.vm).collect();
        let waits = |vm: &VmKey| {
            state.jobs.active(vm).is_some_and(|job| gates.holds(job, now_ms).is_some())
        };
        let omission = |group: GroupId, key: &VmKey, vm: &Vm| {
            if vm.paused.is_some() {
                Some(OmissionReason::Paused)
            } else if let Some(reason) = obstacle(state, vm) {
                Some(reason)
            } else if vm.host.as_ref().is_some_and(|host| leaving.contains(&host)) {
                Some(OmissionReason::HostLeaving)
            } else if waits(key) || unclean.contains(key) && gates.defers(group, key, now_ms) {
                Some(OmissionReason::AwaitsWindow)
            } else {
                is_busy(state, key).then_some(OmissionReason::Busy)
            }
        };

        let mut runs = Vec::new();
        while room > 0
            && let Some((run_ms, group)) = self.due.pop_front()
        {
            let members = self.members.remove(&group).unwrap_or_default();
            let same_run = state.groups.get(&group).filter(|it| it.next_run_ms == run_ms);
            let Some(DueRun { kind, next_run_ms }) =
                same_run.and_then(|it| timing::due(it, now_ms))
            else {
                continue;
            };
            room = room.saturating_sub(members.len());

            let mut vms = Vec::new();
            let mut left_out = Vec::new();
            for key in without_replaced(state, members) {
                // What programs send is not part of a run.
                let Some(vm) = state.vms.get(&key).filter(|vm| !vm.traits.is_pushed) else {
                    continue;
                };
                if roster.group_of(&key, vm).is_none_or(|(current, _)| current != group) {
                    continue;
                }
                match omission(group, &key, vm) {
                    Some(reason) => left_out.push((key, reason)),
                    None => vms.push(key),
                }
            }

            let checks =
                vms.iter().filter(|vm| crash_check::is_due(state, vm, now_ms)).cloned().collect();
            runs.push(ScheduleDecision::RunGroup {
                group,
                kind,
                vms,
                checks,
                left_out,
                next_run_ms,
            });
        }
        runs
    }
}

/// Whether an unfinished job blocks a new one for the VM. A pending cleanup does not.
fn is_busy(state: &State, vm: &VmKey) -> bool {
    state.jobs.active(vm).is_some_and(|job| {
        !matches!((&job.work, &job.stage), (Work::Cleanup { .. }, JobStage::Pending { .. }))
    })
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::HOUR_MS;
    use outrider_state::Change;
    use outrider_state::groups::{BackupPolicy, Group};
    use outrider_state::testing::World;

    use super::*;
    use crate::testing::create_group;

    #[test]
    fn groups_that_do_not_fit_into_a_tick_start_in_the_next_ones_in_the_order_in_which_they_came_due()
     {
        let mut w = World::new();
        let mut groups = Vec::new();
        for n in 0..4 {
            w.now += 1000;
            let vms = [w.vm(2 * n + 1, "hv1"), w.vm(2 * n + 2, "hv1")].into();
            let policy = BackupPolicy { every_ms: HOUR_MS, ..BackupPolicy::default() };
            let group = Group::new(format!("group-{n}"), policy, w.now);
            groups.push(create_group(&mut w, Group { vms, ..group }));
        }
        w.now += HOUR_MS;
        let mut runs = Runs::default();
        let mut tick = |w: &mut World| {
            let started = runs.tick_within(&w.state, w.now, 1).into_iter().map(|run| {
                let ScheduleDecision::RunGroup { group, vms, next_run_ms, .. } = run else {
                    panic!("{run:?}")
                };
                w.apply(Change::RunGroup {
                    group,
                    jobs: Vec::new(),
                    skipped: 0,
                    next_run_ms,
                    roll_call: None,
                });
                (group, vms.len())
            });
            started.collect::<Vec<_>>()
        };
        assert_eq!([tick(&mut w), tick(&mut w)], [vec![], vec![(groups[0], 2)]]);
        w.state.groups.remove(&groups[1]);
        w.state.groups.get_mut(&groups[2]).expect("there").vms.pop_first();
        assert_eq!(tick(&mut w), [(groups[2], 1)], "what has changed since the pass counts");
        assert_eq!([tick(&mut w), tick(&mut w)], [vec![(groups[3], 2)], vec![]]);
    }

    #[test]
    fn a_paused_vm_is_left_out_of_the_runs_of_its_group_until_it_is_resumed() {
        let mut w = World::new();
        let (web, db) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
        let id = w.group_with("nightly", &web);
        let group = w.state.groups.get_mut(&id).expect("created");
        group.vms.insert(db.clone());
        (group.policy.every_ms, group.next_run_ms) = (3_600_000, Some(w.now));
        for (by, expected) in
            [(Some("ann".to_owned()), vec![db.clone()]), (None, vec![web.clone(), db])]
        {
            w.apply(Change::PauseVm { vm: web.clone(), by });
            let runs = Runs::default().tick(&w.state, w.now);
            assert!(
                matches!(&runs[..], [ScheduleDecision::RunGroup { vms, .. }] if *vms == expected),
                "{runs:?}"
            );
        }
    }
}
