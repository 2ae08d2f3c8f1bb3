//! The words for changes of recovery points and their retention.

use outrider_control::approvals;
use outrider_state::State;
use outrider_state::coordinators::recovery::RecoveryChange;
use outrider_state::points::imports::ImportChange;
use outrider_state::retention::{DeleteMode, RetentionChange};

use super::{Wording, names};

pub(super) fn retention(state: &State, change: &RetentionChange) -> Wording {
    use RetentionChange::*;
    let name = |id| names::point(state, id);

    match change {
        Delete { points, mode, .. } => {
            let listed = names::list(points.iter().map(|(point, _)| name(point)));
            let remark =
                if *mode == DeleteMode::EvenLast { ", even if it is the last" } else { "" };
            ("delete recovery point", listed + remark)
        }
        Undelete { points, .. } => {
            ("undelete recovery point", names::list(points.iter().map(name)))
        }
        Hold { points, .. } => ("hold recovery point", names::list(points.iter().map(name))),
        Release { points } => ("release recovery point", names::list(points.iter().map(name))),
        Lock { points, .. } => ("lock recovery point", names::list(points.iter().map(name))),
        MarkMisdated { points } => {
            ("mark recovery point as misdated", names::list(points.iter().map(name)))
        }
        Remove { points } | Removed { points } => {
            ("remove recovery point", names::list(points.iter().map(name)))
        }
        RemoveLost { point, vm } => {
            let of_vm = state.vms.get(vm).map(|vm| format!(" of {}", vm.name)).unwrap_or_default();
            ("remove lost recovery point", format!("{point}{of_vm}"))
        }
        Read { point, .. } => ("open recovery point", name(point)),
        AdoptLocks { locks } => {
            ("recover lock", names::list(locks.iter().map(|it| name(&it.point))))
        }
        EndLocks { locks } => ("end lock", names::list(locks.iter().map(|(point, _)| name(point)))),
        Supersede { .. } => ("merge WAL files", String::new()),
        IntactFiles { point, .. } => ("check WAL files", name(point)),
        SaveTimers(_) => ("save timers", String::new()),
        SetRule { group, .. } => ("change retention", names::group(state, group)),
        AcceptPolicy { group, vms } => {
            let group = names::group(state, group);
            match names::list(vms.iter().map(|vm| names::vm(state, vm))).as_str() {
                "" => ("accept retention", group),
                vms => ("accept retention", format!("{group} for {vms}")),
            }
        }
        Ask { what, .. } => ("ask a second operator", approvals::description(what).to_owned()),
        Settle { what } => ("approve", approvals::description(what).to_owned()),
    }
}

pub(super) fn import(state: &State, change: &ImportChange) -> Wording {
    match change {
        ImportChange::Begin { source, .. } => ("begin import", names::point(state, source)),
        ImportChange::Commit { point, .. } => {
            ("import recovery point", format!("{} of {}", point.id, point.vm_name))
        }
        ImportChange::Suspect { point, .. } => {
            ("import marks and holds", names::point(state, point))
        }
        ImportChange::ReplaceFabric { fabric } => ("record former fabric", fabric.to_string()),
        ImportChange::Fence => ("supersede imports", String::new()),
    }
}

pub(super) fn recovery(change: &RecoveryChange) -> Wording {
    match change {
        RecoveryChange::TakeIn(points) => {
            let listed = points.iter().map(|point| format!("{} of {}", point.id, point.vm_name));
            ("list lost recovery point again", names::list(listed))
        }
        RecoveryChange::Confirm { .. } => ("confirm recovery", String::new()),
    }
}
