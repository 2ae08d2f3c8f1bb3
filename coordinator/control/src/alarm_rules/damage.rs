//! Alarms about damaged recovery points. Pure.

use outrider_state::State;
use outrider_state::inventory::arguments::VmArguments;

use crate::alarm::{Alarm, AlarmCode};
use crate::protection::damage::{advice_to_confirm, advice_to_repair};

/// If more VMs than this are affected, there is a single alarm.
const MAX_SEPARATE_ALARMS: usize = 50;

pub fn alarms(state: &State) -> Vec<Alarm> {
    let mut alarms = confirmed_damage(state);
    alarms.extend(unconfirmed_damage(state));
    alarms
}

fn unconfirmed_damage(state: &State) -> Option<Alarm> {
    let mut points = state.damaged_points();
    points.retain(|id| state.points.contains_key(id) && state.is_damage_unconfirmed(id));

    let example = state.points.get(points.first()?)?;
    let what = format!(
        "it is unknown whether {} recovery points are intact, such as {} of VM {:?}: a part of \
         their data can only be on a storage node that does not answer",
        points.len(),
        example.id,
        example.vm_name
    );
    Some(Alarm::new(AlarmCode::PointUnreadable, "fabric", what, advice_to_confirm(state)))
}

fn confirmed_damage(state: &State) -> Vec<Alarm> {
    let damaged = state.damaged_vms();
    if damaged.len() > MAX_SEPARATE_ALARMS {
        let points: usize = damaged.values().sum();
        let what = format!(
            "{points} recovery points of {} VMs cannot be restored completely: a part of their \
             data is lost on all storage nodes that answer",
            damaged.len()
        );
        let next = "back the VMs up: their next backups store again what is lost and still on their disks; `outrider point list` shows \
                    the points";
        return vec![Alarm::new(AlarmCode::PointDamaged, "fabric", what, next)];
    }
    let arguments = VmArguments::of(state);
    let alarm = damaged.into_iter().map(|(vm, points)| {
        let all: Vec<_> = state.points.of(vm).collect();
        let name = all.first().map_or("", |point| point.vm_name.as_str());
        let what = format!(
            "{points} of {} recovery points of VM {name:?} cannot be restored completely: a part \
             of their data is lost on all storage nodes that answer",
            all.len()
        );
        let next = advice_to_repair(state, vm, None, &arguments);
        Alarm::new(AlarmCode::PointDamaged, format!("vm/{vm}"), what, next)
    });
    alarm.collect()
}
