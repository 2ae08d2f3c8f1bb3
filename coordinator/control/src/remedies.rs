//! How remedies name VMs, and the advice that several alarms and answers share.

use outrider_api::{Advice, Remedy, RemedySetting, RemedyVm, advice};
use outrider_proto::error_code;
use outrider_proto::ids::{JobId, VmKey};
use outrider_state::State;
use outrider_state::inventory::arguments::VmArguments;
use outrider_state::jobs::Job;

/// A VM that the command names by its id.
pub fn vm_by_id(state: &State, key: &VmKey) -> RemedyVm {
    RemedyVm { id: key.to_string(), name: name(&VmArguments::of(state), key), by_name: false }
}

/// A VM that the command names by its name, if that can mean nothing else.
pub fn vm_by_name(arguments: &VmArguments<'_>, key: &VmKey) -> RemedyVm {
    RemedyVm { id: key.to_string(), name: name(arguments, key), by_name: arguments.is_by_name(key) }
}

fn name(arguments: &VmArguments<'_>, key: &VmKey) -> String {
    arguments.name(key).map_or_else(|| key.to_string(), str::to_owned)
}

pub fn show_job(job: JobId) -> Remedy {
    Remedy::ShowJob { job: job.to_string() }
}

pub fn cancel_job(job: JobId) -> Remedy {
    Remedy::CancelJob { job: job.to_string() }
}

/// Lets `heir` continue the history of another VM.
pub fn inherit(state: &State, heir: &VmKey, from: &VmKey) -> Remedy {
    Remedy::InheritHistory { vm: vm_by_id(state, heir), from: vm_by_id(state, from) }
}

/// The setting of its group that can avoid the error of a job. An agent reports only a text and a code.
pub fn for_failed_job(state: &State, job: &Job) -> Option<Remedy> {
    let settings = [
        (error_code::BACKUP_WINDOW_CLOSED, RemedySetting::StopAtEnd),
        (error_code::CONSISTENCY_UNREACHABLE, RemedySetting::Minimum),
        (error_code::HOOK_FAILED, RemedySetting::PreHookMustSucceed),
    ];
    let (_, setting) = settings.into_iter().find(|(error, _)| error.code == job.error_code)?;

    let (_, group) = state.group_of(&job.vm)?;
    let has_own_policy =
        setting != RemedySetting::StopAtEnd && group.own_policies.contains_key(&job.vm);
    let only_for = has_own_policy.then(|| vm_by_id(state, &job.vm));
    Some(Remedy::EditGroup { group: group.name.clone(), only_for, setting })
}

/// The question to the operator of a storage node that has found its data folder empty.
pub fn mount_disk(node: &str) -> Advice {
    advice!(
        "is the disk of {node} mounted? Mount it, and the node continues by itself; only if the \
         disk was replaced or is gone for good, run {}",
        Remedy::AcceptEmptyNode { node: node.to_owned() }
    )
}

/// What to do while a disk is missing. It replaces any advice to give data up, because that disk may
/// hold what seems lost.
pub(crate) fn missing_disk(state: &State) -> Option<Advice> {
    state.storage.node_without_disk().map(mount_disk)
}

/// What to do about a VM that was deleted while it had the checkpoint of a backup.
pub fn settle_deleted(state: &State, key: &VmKey) -> Advice {
    advice!(
        "if it was deleted on purpose, remove its files from the volume; to keep its disks, merge \
         the .avhdx into its parent first (Edit Disk). Then confirm with {}. If it was exported, \
         its cleanup task is open again when it is imported",
        Remedy::SettleCleanup { vm: vm_by_id(state, key) }
    )
}
