//! Alarms about changes that change tracking missed. Pure.

use outrider_process::shell::quote;

use super::{Alarm, Code};
use crate::state::State;

pub(crate) fn seen(state: &State) -> Vec<Alarm> {
    let alarms = state.comparisons.findings.iter().filter_map(|(key, finding)| {
        let name = &state.vms.get(key)?.name;
        let marked = state.points.of(key).filter(|p| state.comparisons.marked.contains_key(&p.id));
        let what = format!(
            "change tracking missed a write to disk {} of VM {name:?}: {} earlier recovery points are marked as suspect, and \
             point {} was read in full and is correct",
            finding.mismatch.slot,
            marked.count(),
            finding.point
        );
        let next = format!(
            "find out what writes to the disk outside the VM, then run `outrider backup run --vm {} --kind check`; the alarm ends \
             when a full comparison finds no difference",
            quote(name)
        );
        Some(Alarm::new(Code::TrackingMismatch, format!("vm/{key}"), what, next))
    });
    alarms.collect()
}
