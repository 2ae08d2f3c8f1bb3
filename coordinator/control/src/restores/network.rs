//! Keeps a restored VM off the network of another VM with its computer name and static IP addresses.

use outrider_proto::ids::VmKey;
use outrider_proto::risk::Risk;
use outrider_proto::workload::PointContent;
use outrider_state::State;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{Job, Restore, RestorePurpose, Work};

use super::intent::RestoreIntent;
use super::job::{starts_vm, wants_its_place};
use super::{PlannedVm, Planner, PointQuestion};
use crate::instances::was_last_seen_running;

const CONNECT: &str = "--connect";
/// In a choice of switches: every one that is not named.
const ANY_SWITCH: &str = "*";

/// Whether the VM is disconnected because the request says nothing about its network.
pub(super) fn is_isolated(state: &State, intent: &RestoreIntent, host: &str) -> bool {
    let spec = &intent.spec;
    let chooses_network =
        spec.options.disconnect || spec.request.connect || !spec.options.switches.is_empty();

    !chooses_network && twin(state, intent, host).is_some()
}

/// The original, if it stays beside the restored VM. It may be started at any time.
fn twin<'s>(state: &'s State, intent: &RestoreIntent, host: &str) -> Option<&'s Vm> {
    // The points of a closed branch have a key of their own, which no VM has.
    let original = Some(state.current_instance(&intent.workload))
        .filter(|current| state.vms.contains_key(*current))
        .unwrap_or_else(|| state.workloads.current(intent.point.origin()));

    let takes_a_place = match &intent.purpose {
        RestorePurpose::Replace(vm) => vm == original || *vm == intent.instance,
        RestorePurpose::Recover => *original == intent.instance,
        RestorePurpose::Copy => wants_its_place(state, intent, host),
        RestorePurpose::Test => true,
    };
    if takes_a_place || intent.recovers_unreachable || intent.spec.options.is_failback() {
        return None;
    }

    state.vms.get(original).filter(|vm| vm.gone_since_ms.is_none() || state.is_off(vm))
}

/// Says that the VM is disconnected although nobody has asked for that.
pub(super) fn isolation_note(state: &State, intent: &RestoreIntent, host: &str) -> Option<String> {
    let original = twin(state, intent, host).filter(|_| is_isolated(state, intent, host))?;

    Some(format!(
        "The copy is disconnected, because {:?} has its computer name and static IP addresses. \
         --switch gives it another network, and --connect that of its original.",
        original.name
    ))
}

impl Planner<'_> {
    /// `--switch` may leave some adapters of a copy on the switches of its original.
    pub(super) fn twin_risk(
        &self,
        intent: &RestoreIntent,
        restore: &Restore,
        vm: &mut PlannedVm,
    ) -> Option<Risk> {
        let maps_all = restore.options.switches.iter().any(|(from, _)| from == ANY_SWITCH);
        if restore.options.disconnect || maps_all {
            return None;
        }
        let original = twin(self.inputs.state, intent, &restore.host)?;

        self.may_keep_a_switch(intent, vm).then(|| {
            let harm = format!(
                "an adapter that --switch does not name would return to the network of {:?}, \
                 which has the same computer name and static IP addresses: add `--switch *=NEW`",
                original.name
            );
            Risk::new(harm, CONNECT)
        })
    }

    pub(super) fn stand_in_risk(
        &self,
        intent: &RestoreIntent,
        restore: &Restore,
        vm: &mut PlannedVm,
    ) -> Option<Risk> {
        if !starts_vm(restore) || restore.options.disconnect || restore.is_rollback() {
            return None;
        }

        let jobs = self.earlier.jobs_of(intent).iter();
        let mut stand_ins = jobs.filter_map(|(job, earlier)| {
            Some((running_stand_in(self.inputs.state, job, restore)?, earlier))
        });
        let stays = |key: &VmKey| intent.purpose != RestorePurpose::Replace(key.clone());
        let ((key, stand_in), earlier) = stand_ins.find(|((key, _), _)| stays(key))?;

        if !self.may_keep_a_switch(intent, vm) && !share_a_switch(earlier, restore) {
            return None;
        }

        let subject = if self.inputs.may_mention(key) {
            format!("VM {:?}", stand_in.name)
        } else {
            "another VM".to_owned()
        };
        let harm = format!(
            "{subject} was restored from the same VM and is running, so both may be on one network \
             with the same computer name and static IP addresses: turn that VM off first, or add \
             --disconnect"
        );
        Some(Risk::new(harm, CONNECT))
    }

    /// Only the point tells, so its host is asked. No answer counts as yes.
    fn may_keep_a_switch(&self, intent: &RestoreIntent, vm: &mut PlannedVm) -> bool {
        // The VM that is made of a machine has only the adapters that are asked for.
        if intent.point.content == PointContent::Machine {
            return false;
        }
        if !intent.spec.request.connect {
            vm.question.get_or_insert(PointQuestion::Network);
        }

        self.inputs.facts.of_point(intent).is_none_or(|point| point.keeps_a_switch != Some(false))
    }
}

/// The running VM that a job has connected to the network of its workload or of a `later` restore,
/// unless that VM is the workload's current instance. It is a copy, or the VM of an unfinished
/// instant recovery.
pub fn running_stand_in<'s>(
    state: &'s State,
    job: &Job,
    later: &Restore,
) -> Option<(&'s VmKey, &'s Vm)> {
    let Work::Restore(restore) = &job.work else { return None };
    let instant_vm = job.registered_vm.as_ref().filter(|_| !job.has_ended());
    let restored_workload = state.workload_id(job.restored_vm.as_ref().or(instant_vm)?);
    let (key, vm) = state.vms.get_key_value(state.current_instance(&restored_workload))?;

    let is_connected = !restore.options.disconnect
        && (restore.options.switches.is_empty() || share_a_switch(restore, later));
    let runs = was_last_seen_running(vm);
    (is_connected && runs && restored_workload != state.workload_id(&job.vm)).then_some((key, vm))
}

/// Whether `--switch` sends both VMs to one switch.
fn share_a_switch(first: &Restore, second: &Restore) -> bool {
    let is_shared = |switch: &String| {
        second.options.switches.iter().any(|(_, other)| other.eq_ignore_ascii_case(switch))
    };

    first.options.switches.iter().any(|(_, switch)| !switch.is_empty() && is_shared(switch))
}
