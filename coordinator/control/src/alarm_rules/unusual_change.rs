//! Alarms about VMs that have changed unusually. Pure.

use outrider_api::{Remedy, advice};
use outrider_process::config::ByteSize;
use outrider_state::State;
use outrider_state::inventory::arguments::VmArguments;
use outrider_state::retention::moment;

use crate::alarm::{Alarm, AlarmCode};
use crate::remedies::vm_by_name;

/// How long after its commit a point may be unchecked if an attempt has failed.
pub const MAX_FAILING_CHECK_MS: u64 = 5 * 60_000;
/// The same while its comparison waits for others, or makes progress.
const MAX_SLOW_CHECK_MS: u64 = 60 * 60_000;

pub fn alarms(state: &State) -> Vec<Alarm> {
    let arguments = VmArguments::of(state);
    let alarms = state.unusual_changes().map(|(held, change)| {
        let name = state.vms.get(&held.vm).map_or(&held.vm_name, |vm| &vm.name);
        let mut what = format!(
            "VM {name:?} has written {} more incompressible data than usual since {}, as encrypting files \
             does; recovery point {} is the last one before that, and is held",
            ByteSize(change.excess_bytes),
            moment(held.taken_ms),
            held.id
        );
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

        let clear = |expected| Remedy::ClearChange { vm: vm_by_name(&arguments, &held.vm), expected };
        let on_disks = state.change_on_disks(&held.vm);
        let next = if on_disks.is_some_and(|(last_clean, _)| last_clean.id == held.id) {
            advice!(
                "open some of its files. If they are encrypted, follow docs/guides/ransomware.md; \
                 if not, run {}", clear(true)
            )
        } else {
            advice!(
                "a restore or a failover has replaced that data. Once the VM is sound and backed \
                 up, run {}, which marks the changed points as suspect", clear(false)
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
    alarms
}
