//! Decides which groups run now, and for which of their VMs.

use std::collections::{BTreeSet, HashMap};

use outrider_proto::ids::{GroupId, VmKey};

use super::hours::Gates;
use super::timing::{self, Due};
use super::{Decision, crash_check};
use crate::state::State;
use crate::state::groups::roster::Roster;
use crate::state::jobs::{Stage, Work};
use crate::state::vms::Vm;

/// A tick starts no further group when its runs have this many VMs. The other groups stay due, and
/// the leader renews leases before it starts them.
const VMS_PER_TICK: usize = 8192;

/// The runs that start now. Groups that have been due longest come first.
pub(super) fn due(state: &State, now_ms: u64) -> Vec<Decision> {
    due_within(state, now_ms, VMS_PER_TICK)
}

fn due_within(state: &State, now_ms: u64, mut room: usize) -> Vec<Decision> {
    let due = state
        .groups
        .iter()
        .filter_map(|(id, group)| Some((group.next_run_ms, *id, timing::due(group, now_ms)?)));
    let mut due: Vec<_> = due.collect();
    if due.is_empty() {
        return Vec::new();
    }
    due.sort_by_key(|(since_ms, ..)| *since_ms);
    let (gates, mut members) = (Gates::new(state), workable_members(state));
    // A job that waits for its hours would keep a cleanup from its VM.
    let open = state.duties.values().filter(|duty| duty.is_open());
    let unclean: BTreeSet<&VmKey> = open.map(|duty| &duty.vm).collect();
    let waits =
        |vm: &VmKey| state.jobs.active(vm).is_some_and(|job| gates.holds(job, now_ms).is_some());
    let mut runs = Vec::new();
    for (_, group, Due { kind, next_run_ms }) in due {
        if room == 0 {
            break;
        }
        let members = members.remove(&group).unwrap_or_default();
        room = room.saturating_sub(members.len());
        let (vms, busy): (Vec<_>, Vec<_>) = members
            .into_iter()
            .filter(|vm| !waits(vm))
            .filter(|vm| !(unclean.contains(vm) && gates.defers(group, vm, now_ms)))
            .cloned()
            .partition(|vm| !is_busy(state, vm));
        let checks =
            vms.iter().filter(|vm| crash_check::is_due(state, vm, now_ms)).cloned().collect();
        let skipped = busy.len() as u64;
        runs.push(Decision::RunGroup { group, kind, vms, checks, skipped, next_run_ms });
    }
    runs
}

/// The VMs of each group that can be backed up. One pass serves all groups, which are often due together.
fn workable_members(state: &State) -> HashMap<GroupId, Vec<&VmKey>> {
    let (roster, mut members) = (Roster::of(state), HashMap::<_, Vec<_>>::new());
    // A host that is being drained would only cancel the VM's new job again.
    let leaving: Vec<&String> = state.hosts.keys().filter(|host| state.is_leaving(host)).collect();
    let stays = |vm: &Vm| !vm.host.as_ref().is_some_and(|host| leaving.contains(&host));
    for (key, vm) in state.vms.iter().filter(|(_, vm)| vm.is_workable() && stays(vm)) {
        if let Some((group, _)) = roster.group_of(key, vm) {
            members.entry(group).or_default().push(key);
        }
    }
    members
}

/// Whether an unfinished job blocks a new one for the VM. A pending cleanup does not.
fn is_busy(state: &State, vm: &VmKey) -> bool {
    state.jobs.active(vm).is_some_and(|job| {
        !matches!((&job.work, &job.stage), (Work::Cleanup { .. }, Stage::Pending { .. }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Change;
    use crate::state::groups::{NewGroup, Policy};
    use crate::state::tests::World;

    #[test]
    fn groups_that_do_not_fit_into_a_tick_start_in_the_next_ones_in_the_order_in_which_they_came_due()
     {
        const HOUR: u64 = 3_600_000;
        let mut w = World::new();
        let mut groups = Vec::new();
        for n in 0..4 {
            w.now += 1000;
            let group = NewGroup {
                id: GroupId::random(),
                name: format!("group-{n}"),
                vms: [w.vm(2 * n + 1, "hv1"), w.vm(2 * n + 2, "hv1")].into(),
                patterns: Vec::new(),
                policy: Policy { every_ms: HOUR, ..Policy::default() },
                created_ms: w.now,
            };
            groups.push((group.id, 2));
            w.apply(Change::CreateGroup(Box::new(group)));
        }
        w.now += HOUR;
        let mut tick = || {
            let runs = due_within(&w.state, w.now, 3).into_iter().map(|run| {
                let Decision::RunGroup { group, vms, skipped, next_run_ms, .. } = run else {
                    panic!("{run:?}")
                };
                w.apply(Change::RunGroup { group, jobs: Vec::new(), skipped, next_run_ms });
                (group, vms.len())
            });
            runs.collect::<Vec<_>>()
        };
        assert_eq!([tick(), tick(), tick()], [&groups[..2], &groups[2..], &[]]);
    }
}
