//! Alarms about changes that change tracking missed. Pure.

use outrider_api::{Remedy, advice};
use outrider_state::State;
use outrider_state::inventory::arguments::VmArguments;

use crate::alarm::{Alarm, AlarmCode};
use crate::remedies::vm_by_name;

pub fn alarms(state: &State) -> Vec<Alarm> {
    let arguments = VmArguments::of(state);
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
        let next = advice!(
            "find out what writes to the disk outside the VM, then run {}; the alarm ends when a \
             full comparison finds no difference",
            Remedy::CheckConsistency { vm: vm_by_name(&arguments, key) }
        );
        Some(Alarm::new(AlarmCode::TrackingMismatch, format!("vm/{key}"), what, next))
    });
    alarms.collect()
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::{World, back_up_compared};

    use super::*;

    #[test]
    fn the_alarm_lasts_until_everything_was_compared_again_and_the_marks_stay() {
        let mut w = World::new();
        let vm = w.vm(1, "hv1");
        let full = back_up_compared(&mut w, &vm, None, (10, 10), None);
        let wrong = back_up_compared(&mut w, &vm, Some(full), (20, 10), None);
        let found = back_up_compared(&mut w, &vm, None, (30, 30), Some(10));
        let next = back_up_compared(&mut w, &vm, Some(found), (40, 30), None);
        let active = alarms(&w.state);
        assert!(active.len() == 1 && active[0].what.contains("1 earlier"), "{active:?}");
        back_up_compared(&mut w, &vm, Some(next), (50, 40), None);
        assert_eq!(alarms(&w.state), []);
        assert_eq!(w.state.comparisons.marked.keys().collect::<Vec<_>>(), [&wrong]);
    }
}
