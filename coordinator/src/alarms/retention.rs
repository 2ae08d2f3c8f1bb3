//! Alarms about recovery points that keep the retention policy of a former group. Pure.

use std::collections::BTreeMap;

use outrider_process::shell::quote;
use outrider_proto::ids::GroupId;

use super::{Alarm, Code};
use crate::retention::Why;
use crate::state::State;

/// Number of VMs that an alarm names.
const MAX_NAMED: usize = 5;

/// One alarm for each group whose policy would expire points that its VMs brought along.
pub(crate) fn seen(state: &State, now_ms: u64) -> Vec<Alarm> {
    let mut groups: BTreeMap<GroupId, (usize, Vec<String>)> = BTreeMap::new();
    for (vm, policy) in state.limited_vms() {
        let Some(group) = policy.group.filter(|id| state.has_foreign_points(vm, *id)) else {
            continue;
        };
        let verdicts = state.verdicts(vm, &policy, false, now_ms);
        let spared = verdicts.iter().filter(|(_, v)| v.is_only(&Why::FormerPolicy)).count();
        if spared > 0 {
            let (points, names) = groups.entry(group).or_default();
            *points += spared;
            names.extend(state.vms.get(vm).map(|vm| format!("{:?}", vm.name)));
        }
    }
    let alarm = |(id, (points, mut names)): (GroupId, (usize, Vec<String>))| {
        let group = &state.groups.get(&id)?.name;
        names.sort();
        let others = names.len().saturating_sub(MAX_NAMED);
        names.truncate(MAX_NAMED);
        names.extend((others > 0).then(|| format!("{others} more")));
        let what = format!(
            "the retention policy of group {group:?} would expire {points} recovery points from before their VMs joined it ({}); \
             they keep their former policy for now",
            names.join(", ")
        );
        let next = format!(
            "to let them expire, run `outrider group retention accept {}`; to keep them, move the VMs back or hold the points first",
            quote(group)
        );
        Some(Alarm::new(Code::RetentionUnconfirmed, format!("group/{group}"), what, next))
    };
    groups.into_iter().filter_map(alarm).collect()
}
