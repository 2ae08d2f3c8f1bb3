//! Finds what an operator should know about a restore, although it does no harm.

use outrider_state::State;
use outrider_state::facts::Consistency;
use outrider_state::jobs::{Continuation, Restore, RestoreKind, RestorePurpose};
use outrider_state::points::Point;

use super::intent::{RestoreIntent, present_name};
use super::job::replaces_other_without_role;
use super::network::isolation_note;
use super::obstacles::{Conversion, conversion};
use super::{PlanInputs, PlannedVm, Planner};
use crate::instances::{Presence, is_down};
use crate::protection::flaws;

impl Planner<'_> {
    pub(super) fn find_notes(&self, intent: &RestoreIntent, restore: &Restore, vm: &mut PlannedVm) {
        let state = self.inputs.state;

        let remarks = &mut vm.findings.remarks;
        remarks.extend(flaws::warnings(state, &intent.point));
        remarks.extend(point_remarks(&intent.point));
        remarks.extend(conversion_remarks(state, intent, &restore.host));
        if !restore.options.checkpoint.is_empty() {
            remarks.push(format!(
                "The VM gets the earlier state of its checkpoint {:?}.",
                restore.options.checkpoint
            ));
        }
        if !self.inputs.scope.is_empty() {
            let remark = "The restore fails if a VM that is in none of your groups has this name \
                          on the host.";
            remarks.push(remark.to_owned());
        }
        if intent.purpose == RestorePurpose::Test {
            return;
        }

        remarks.extend(limited_start(state, intent, restore));
        if let Continuation::Workload(workload) = &restore.options.continues {
            let replaces_vm = intent.purpose == RestorePurpose::Replace(intent.instance.clone());
            let succession = state.preview_succession(workload, intent.point.id, replaces_vm);

            // The outline says enough about a replacement.
            if !replaces_vm {
                remarks.push(succession.to_string());
            }
        }

        let warnings = [
            isolation_note(state, intent, &restore.host),
            self.silent_host(intent, restore),
            self.namesake(intent, restore),
            self.duplicate(intent, restore),
            open_failover(state, intent),
            lost_role(state, intent, restore),
            role_of_copy(state, restore),
            changed_identity(intent, restore),
            regained_group(state, intent, restore),
            lasting_writes(state, intent, restore),
        ];
        vm.findings.warnings.extend(warnings.into_iter().flatten());
    }

    /// Naming another host accepts this, where no other node can tell.
    fn silent_host(&self, intent: &RestoreIntent, restore: &Restore) -> Option<String> {
        let PlanInputs { state, live, .. } = self.inputs;
        let Presence::Unreachable(host) = Presence::of(state, live, &intent.instance) else {
            return None;
        };

        let recovers = intent.purpose == RestorePurpose::Recover || intent.recovers_unreachable;
        let condition = if is_down(state, host) { "is down" } else { "does not answer" };
        (recovers && host != restore.host).then(|| {
            format!("Host {host} {condition}, so the restored VM takes the place of the one there.")
        })
    }

    fn duplicate(&self, intent: &RestoreIntent, restore: &Restore) -> Option<String> {
        let PlanInputs { state, live, .. } = self.inputs;
        let original = &intent.instance;
        let Presence::On(owner) = Presence::of(state, live, original) else { return None };

        let is_elsewhere = state.hosts.get(&restore.host)?.realm != original.realm;
        let has_its_guid = restore.options.keep_guid && original.guid == intent.point.origin().guid;
        (intent.purpose == RestorePurpose::Copy && is_elsewhere && has_its_guid).then(|| {
            format!(
                "The copy has the GUID of the VM on host {owner}, so it counts as a duplicate and \
                 is not backed up. Leave out --keep-guid to get a VM of its own."
            )
        })
    }

    fn namesake(&self, intent: &RestoreIntent, restore: &Restore) -> Option<String> {
        let is_new_name =
            restore.name != present_name(self.inputs.state, &intent.instance, &intent.point);
        let in_the_way = self.vm_in_the_way(intent, restore);
        if !is_new_name || in_the_way.is_some_and(|(_, vm)| vm.name == restore.name) {
            return None;
        }

        // Hyper-V and its clusters ignore letter case.
        let namesakes = self.vms_by_name.get(&restore.name.to_lowercase())?;
        let mut others = namesakes.iter().filter(|(key, _)| key.guid != intent.instance.guid);
        let (host, name) = others.find_map(|(_, vm)| Some((vm.host.as_ref()?, &vm.name)))?;
        Some(format!(
            "Host {host} has a VM named {name:?}, too. Choose another name, or commands may need \
             ids."
        ))
    }
}

fn lasting_writes(state: &State, intent: &RestoreIntent, restore: &Restore) -> Option<String> {
    let RestorePurpose::Replace(key) = &intent.purpose else { return None };
    let is_in_point = |id: &str| intent.point.disks.iter().any(|disk| disk.id == id);
    let reattaches_disk = state.excluded_disks(key).iter().any(|disk| !is_in_point(&disk.id));

    (restore.kind == RestoreKind::Instant && reattaches_disk).then(|| {
        "The VM writes to its excluded disks directly, and `outrider instant discard` does not \
         undo that. To leave them untouched, start a copy with --name."
            .to_owned()
    })
}

fn open_failover(state: &State, intent: &RestoreIntent) -> Option<String> {
    let is_in_failover = state.failover_refusal(&intent.instance).is_some();

    (intent.purpose == RestorePurpose::Recover && is_in_failover).then(|| {
        "The lost VM is in a failover, so the restored VM gets neither its history nor its place \
         in its group. Protect it with `outrider group edit GROUP --vm NAME`, and end the \
         failover, which `outrider standby list` shows."
            .to_owned()
    })
}

/// A role is deleted before its VM, so the inventory cannot tell whether a lost VM had one.
fn lost_role(state: &State, intent: &RestoreIntent, restore: &Restore) -> Option<String> {
    let is_in_cluster = state.hosts.get(&restore.host)?.cluster_node.is_some();
    let options = &restore.options;
    let gets_role = options.keep_guid || options.keep_addresses || options.highly_available;

    (intent.purpose == RestorePurpose::Recover && is_in_cluster && !gets_role).then(|| {
        "Without --highly-available, the restored VM gets no cluster role and does not fail \
         over; Add-ClusterVirtualMachineRole adds one later."
            .to_owned()
    })
}

fn role_of_copy(state: &State, restore: &Restore) -> Option<String> {
    let is_in_cluster = state.hosts.get(&restore.host)?.cluster_node.is_some();
    let recovers = matches!(restore.options.continues, Continuation::Workload(_));
    let gets_role =
        restore.options.highly_available || !replaces_other_without_role(state, restore);

    (is_in_cluster && recovers && !gets_role).then(|| {
        "The VM that is replaced has no cluster role, so the restored VM gets none and does not \
         fail over. Add --highly-available to give it one."
            .to_owned()
    })
}

fn changed_identity(intent: &RestoreIntent, restore: &Restore) -> Option<String> {
    let takes_a_place =
        matches!(intent.purpose, RestorePurpose::Recover | RestorePurpose::Replace(_));
    if !takes_a_place || !intent.instance.profile().has_definition || restore.options.keep_guid {
        return None;
    }

    let note = if restore.options.keep_addresses {
        "The VM had another GUID when this point was taken, or another VM has its GUID now, so it \
         gets a new one. It keeps its MAC addresses, its history and its policy."
    } else {
        "Under its new GUID, the VM gets new MAC addresses, except for static ones on Hyper-V."
    };
    Some(note.to_owned())
}

/// A VM gets the notes of its point, and a lost one its former folders, which may match a group that it
/// has left since.
fn regained_group(state: &State, intent: &RestoreIntent, restore: &Restore) -> Option<String> {
    let group = state.groups.get(&intent.point.group?)?;
    let may_match = !group.only.labels.is_empty()
        || intent.purpose == RestorePurpose::Recover && !group.only.folders.is_empty();
    let continues = matches!(restore.options.continues, Continuation::Workload(_));

    (may_match && continues && state.group_of(&intent.instance).is_none()).then(|| {
        format!(
            "The VM is in no protection group. With the labels and folders of the recovery point, \
             it may return to its group {:?}.",
            group.name
        )
    })
}

/// Only the VM's definition has its start action, and no host reads that for a plan.
fn limited_start(state: &State, intent: &RestoreIntent, restore: &Restore) -> Option<String> {
    let is_on_hyperv = state.hosts.get(&restore.host)?.hypervisor == "hyperv";
    let is_connected_copy = intent.purpose == RestorePurpose::Copy && !restore.options.disconnect;

    (is_on_hyperv && is_connected_copy && intent.instance.profile().has_definition).then(|| {
        "If the original always starts with its host, the copy gets another start action: it \
         starts only if it was running."
            .to_owned()
    })
}

fn conversion_remarks(state: &State, intent: &RestoreIntent, host: &str) -> Vec<String> {
    let Some(Conversion { from, to, is_possible: true }) = conversion(state, intent, host) else {
        return Vec::new();
    };

    vec![
        format!(
            "The VM is converted from {from} to {to}. It keeps its firmware type, memory and \
             processors, and gets emulated disks and adapters, for which its guest needs drivers."
        ),
        "Lost, if it has them: its virtual TPM, Secure Boot, UEFI boot entries, checkpoints, saved \
         state, dynamic memory, VLAN settings and DVD drives."
            .to_owned(),
    ]
}

pub(super) fn point_remarks(point: &Point) -> Vec<String> {
    let mut remarks = Vec::new();

    match point.consistency {
        Consistency::Crash => {
            remarks.push("The VM starts as after a power cut: the point is crash-consistent.");
        }
        Consistency::SavedState => {
            remarks.push("The VM was saved while it ran, and resumes from there.");
        }
        Consistency::FileSystem | Consistency::Application | Consistency::Off => {}
    }
    if point.stats.excluded_bytes > 0 {
        remarks.push("Page and swap files come back empty: the group leaves them out.");
    }
    if point.tracking_unproven {
        remarks.push(
            "The point was made after a crash of the host and has not been compared with all data \
             yet.",
        );
    }

    remarks.into_iter().map(str::to_owned).collect()
}
