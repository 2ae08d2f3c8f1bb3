//! Alarms about VMs that are not protected. Pure.

use std::collections::BTreeMap;

use outrider_api::{Remedy, advice};
use outrider_proto::ids::GroupId;
use outrider_state::State;

use crate::alarm::{Alarm, AlarmCode};
use crate::protection::{Condition, ProtectionOverview};

/// If more VMs than this have an alarm of one code, there is one alarm per group instead.
pub(super) const MAX_SEPARATE_ALARMS: usize = 50;
/// Number of VMs that such an alarm names.
const MAX_NAMED: usize = 5;

pub fn alarms(state: &State, overview: &ProtectionOverview) -> Vec<Alarm> {
    let mut counts: BTreeMap<AlarmCode, usize> = BTreeMap::new();
    for (code, ..) in overview.vms.values().flat_map(crate::protection::Protection::alarms) {
        *counts.entry(code).or_default() += 1;
    }
    let mut alarms = Vec::new();
    let mut groups: BTreeMap<(AlarmCode, Option<GroupId>), Vec<&str>> = BTreeMap::new();
    for (key, vm) in &overview.vms {
        for (code, why, next) in vm.alarms() {
            let name = state.vms.get(key).map_or("", |vm| vm.name.as_str());
            // A group's pause has one cause and one remedy for all members.
            let is_pause = code == AlarmCode::BackupStopped
                && vm.condition == Condition::Paused
                && vm
                    .group
                    .and_then(|id| state.groups.get(&id))
                    .is_some_and(|group| group.paused.is_some());
            if is_pause || counts[&code] > MAX_SEPARATE_ALARMS {
                groups.entry((code, vm.group)).or_default().push(name);
            } else {
                alarms.push(Alarm::new(
                    code,
                    format!("vm/{key}"),
                    format!("VM {name:?} {why}"),
                    next.clone(),
                ));
            }
        }
    }
    alarms.extend(groups.into_iter().map(|((code, id), names)| of_group(state, code, id, &names)));
    alarms
}

fn of_group(state: &State, code: AlarmCode, id: Option<GroupId>, names: &[&str]) -> Alarm {
    let group = id.and_then(|id| state.groups.get(&id));
    let name = group.map_or("", |group| group.name.as_str());
    let listed = some_names(names);
    let object = format!("group/{name}");
    let paused = group.and_then(|group| group.paused.as_ref());
    if let Some(paused) = paused.filter(|_| code == AlarmCode::BackupStopped) {
        let what = format!(
            "protection group {name:?} is still paused by {}, and {} of its VMs are long overdue for a backup: {listed}",
            paused.by,
            names.len()
        );
        let next = advice!("resume it: {}", Remedy::ResumeGroup { group: name.to_owned() });
        return Alarm::new(code, object, what, next);
    }
    let what = match code {
        AlarmCode::BackupFailing => "failed to be backed up",
        AlarmCode::BackupLate => "have recovery points that are older than their schedule allows",
        AlarmCode::BackupStopped => "are paused, off or gone, and long overdue for a backup",
        AlarmCode::VmMoved => "have moved to another cluster, and wait for `outrider vm inherit`",
        AlarmCode::BackupIncomplete => {
            "have recovery points that lack a disk or restore as disks only"
        }
        AlarmCode::SplitBrain => "run again beside the VMs that have taken their places",
        AlarmCode::WalGap => "are databases with a gap in their log",
        AlarmCode::WalFork => "are databases with a fork in their log",
        AlarmCode::WalStopped => "are databases that are not archived completely",
        AlarmCode::ObjectiveMissed => "miss a recovery objective",
        AlarmCode::ProofFailed => "failed their last test restore or verification",
        _ if group.is_none_or(|group| group.policy.every_ms == 0) => {
            "have left the group that backed them up"
        }
        _ => "have no recovery point, though a run was due",
    };
    let of = match group {
        None => "in no protection group".to_owned(),
        Some(_) => format!("of protection group {name:?}"),
    };
    let what = format!("{} VMs {of} {what}: {listed}", names.len());
    Alarm::new(code, object, what, "`outrider vm list` shows why for each")
}

pub(super) fn some_names(names: &[&str]) -> String {
    let first: Vec<_> = names.iter().take(MAX_NAMED).map(|name| format!("{name:?}")).collect();
    format!("{}{}", first.join(", "), if names.len() > MAX_NAMED { ", ..." } else { "" })
}
