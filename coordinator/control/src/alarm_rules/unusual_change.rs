//! Alarms about VMs that have changed unusually. Pure.

use outrider_process::config::ByteSize;
use outrider_proto::shell::quote;
use outrider_state::State;
use outrider_state::retention::moment;

use crate::alarm::{Alarm, AlarmCode};

pub fn alarms(state: &State) -> Vec<Alarm> {
    let alarms = state.unusual_changes().map(|(held, change)| {
        let name = state.vms.get(&held.vm).map_or(&held.vm_name, |vm| &vm.name);
        let what = format!(
            "VM {name:?} has written {} more incompressible data than usual since {}, as encrypting files \
             does; recovery point {} is the last one before that, and is held",
            ByteSize(change.excess_bytes),
            moment(held.taken_ms),
            held.id
        );
        let next = format!(
            "open some of its files. If they are encrypted, follow docs/guides/ransomware.md; if not, run `outrider vm \
             clear-change {} --expected`",
            quote(name)
        );
        Alarm::new(AlarmCode::UnusualChange, format!("vm/{}", held.vm), what, next)
    });
    alarms.collect()
}
