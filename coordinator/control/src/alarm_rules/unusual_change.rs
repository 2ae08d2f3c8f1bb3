//! Alarms about VMs that have changed unusually. Pure.

use outrider_api::{Remedy, advice};
use outrider_process::config::ByteSize;
use outrider_state::State;
use outrider_state::inventory::arguments::VmArguments;
use outrider_state::points::unusual_change::MassDeletion;
use outrider_state::retention::moment;

use crate::alarm::{Alarm, AlarmCode};
use crate::remedies::vm_by_name;
use crate::unusual_change::routine::oldest_waiting;

/// How long after its commit a point may be unchecked if an attempt has failed.
pub const MAX_FAILING_CHECK_MS: u64 = 5 * 60_000;
/// The same while its comparison waits for others, or makes progress.
const MAX_SLOW_CHECK_MS: u64 = 60 * 60_000;
/// The same for the comparison in the background, which blocks nothing.
const MAX_ROUTINE_DELAY_MS: u64 = 48 * 60 * 60_000;

pub fn alarms(state: &State) -> Vec<Alarm> {
    let arguments = VmArguments::of(state);
    let alarms = state.unusual_changes().map(|(held, change)| {
        let name = state.vms.get(&held.vm).map_or(&held.vm_name, |vm| &vm.name);
        let since = moment(held.taken_ms);
        let event = match change.deletion {
            Some(MassDeletion { deleted_files, folder_files }) => format!(
                "VM {name:?} has lost most of the files of a folder: {deleted_files} of \
                 {folder_files} were deleted since {since}"
            ),
            None => format!(
                "VM {name:?} has written {} more incompressible data than usual since {since}, as \
                 encrypting files does",
                ByteSize(change.excess_bytes)
            ),
        };
        let mut what =
            format!("{event}; recovery point {} is the last one before that, and is held", held.id);
        let intact = state.last_intact(held).id;
        if intact != held.id {
            let flaw = if held.tracking_unproven {
                "was taken after a crash of its host, and may lack some writes"
            } else {
                "is damaged or suspect"
            };
            what = format!(
                "{what}. It {flaw}, so recovery point {intact} is kept, too, and so are the \
                 off-site copies of both"
            );
        }
        if state.is_unassessed(held) {
            what =
                format!("{what}. Its own check has not finished, so open some of its files, too");
        }

        let clear =
            |expected| Remedy::ClearChange { vm: vm_by_name(&arguments, &held.vm), expected };
        let on_disks = state.change_on_disks(&held.vm);
        let is_on_disks = on_disks.is_some_and(|(last_clean, _)| last_clean.id == held.id);
        let next = if is_on_disks && change.deletion.is_some() {
            advice!(
                "`outrider files diff` lists them. If nobody meant to delete them, follow \
                 docs/guides/ransomware.md; otherwise run {}",
                clear(true)
            )
        } else if is_on_disks {
            advice!(
                "open some of its files. If they are encrypted, follow docs/guides/ransomware.md; \
                 if not, run {}",
                clear(true)
            )
        } else {
            advice!(
                "a restore or a failover has replaced that data. Once the VM is sound and backed \
                 up, run {}, which marks the changed points as suspect",
                clear(false)
            )
        };

        // The first alarm may be acknowledged, and must not hide the next one.
        let object = if change.is_repeated {
            format!("point/{}", held.id)
        } else {
            format!("vm/{}", held.vm)
        };
        Alarm::new(AlarmCode::UnusualChange, object, what, next)
    });
    alarms.collect()
}

pub fn unfinished_checks(state: &State, now_ms: u64) -> Vec<Alarm> {
    let arguments = VmArguments::of(state);
    let mut alarms = Vec::new();
    for (vm, (id, _)) in &state.changes.pending {
        let Some(point) = state.points.get(id) else { continue };
        let (limit_ms, reason) = match state.assessment_failure(vm) {
            Some(failure) => (MAX_FAILING_CHECK_MS, failure),
            None => (MAX_SLOW_CHECK_MS, "its comparison is slow, or waits for those of other VMs"),
        };
        if now_ms.saturating_sub(point.committed_ms) < limit_ms {
            continue;
        }

        let name = state.vms.get(vm).map_or(&point.vm_name, |vm| &vm.name);
        let what = format!(
            "much has changed in recovery point {id} of VM {name:?}, and its check for encrypted \
             files has not finished ({reason}); none of the VM's points expire, and its standby is \
             not updated"
        );
        let next = advice!(
            "the check is repeated by itself; see `outrider status` for faults of storage. To do \
             without it, open some of the VM's files. Only if they are intact, run {}; if not, \
             restore an earlier recovery point first",
            Remedy::ClearChange { vm: vm_by_name(&arguments, vm), expected: false }
        );
        alarms.push(Alarm::new(AlarmCode::ChangeUnchecked, format!("vm/{vm}"), what, next));
    }
    alarms.extend(overdue_routine_comparisons(state, now_ms));
    alarms
}

fn overdue_routine_comparisons(state: &State, now_ms: u64) -> impl Iterator<Item = Alarm> {
    let waiting = state.changes.routine.keys().filter_map(|vm| oldest_waiting(state, vm));
    let overdue = waiting
        .filter(move |point| now_ms.saturating_sub(point.committed_ms) >= MAX_ROUTINE_DELAY_MS);

    overdue.map(|point| {
        let name = state.vms.get(&point.vm).map_or(&point.vm_name, |vm| &vm.name);
        let what = format!(
            "the backups of VM {name:?} since {} have not been checked for deleted files",
            moment(point.taken_ms)
        );
        let next = advice!(
            "the check is repeated by itself, and the leader's log says why it fails; see \
             `outrider status` for faults of storage"
        );
        Alarm::new(AlarmCode::ChangeUnchecked, format!("vm/{}", point.vm), what, next)
    })
}
