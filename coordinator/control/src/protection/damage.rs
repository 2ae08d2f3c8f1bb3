//! What a damaged recovery point has lost, and how to repair it.

use outrider_api::{Advice, Remedy, advice};
use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::inventory::arguments::VmArguments;
use outrider_state::points::Point;

use crate::remedies::{missing_disk, vm_by_name};

/// What is wrong with a point, and what to do about it. `None` if the point is good.
pub fn harm(state: &State, point: &Point) -> Option<(String, Advice)> {
    let missing = state.missing(&point.id);
    if missing == 0 {
        return None;
    }
    if state.is_damage_unconfirmed(&point.id) {
        let what = format!(
            "it is unknown whether it is intact: at {missing} places its data can only be on a \
             storage node that does not answer"
        );
        return Some((what, advice_to_confirm(state)));
    }

    let what = format!(
        "it cannot be restored completely: at {missing} places its data is lost on all storage \
         nodes that answer"
    );
    let mut advice = advice_to_repair(state, &point.vm, Some(point), &VmArguments::of(state));
    if !state.storage.drained().is_empty() {
        advice = advice!(
            "start any drained storage node that is stopped, because it may still have the data; \
             otherwise {}",
            advice
        );
    }
    Some((what, advice))
}

/// How to learn whether a point with unconfirmed damage is intact.
pub(crate) fn advice_to_confirm(state: &State) -> Advice {
    missing_disk(state).unwrap_or_else(|| {
        advice!(
            "start the storage nodes that {} shows as offline, and check the network between the \
             nodes; they are asked again by themselves",
            Remedy::ListStorageNodes
        )
    })
}

/// How to repair this point, or all damaged points of the VM.
pub(crate) fn advice_to_repair(
    state: &State,
    vm: &VmKey,
    point: Option<&Point>,
    arguments: &VmArguments<'_>,
) -> Advice {
    if let Some(advice) = missing_disk(state) {
        return advice;
    }

    let mut advice = without_other_copies(state, vm, point, arguments);
    if state.storage.layout.replicas > 1 {
        advice = advice!(
            "a storage node that is offline may have it, so start them all; then {}",
            advice
        );
    }
    if state.offsite.targets.is_empty() {
        return advice;
    }

    let ids = state.history(vm).into_iter().map(|it| it.id);
    let damaged = ids.filter(|id| point.map_or(state.missing(id) > 0, |point| point.id == *id));
    let disks = state.offsite.disks_with(&Vec::from_iter(damaged)).join(", ");
    let first = if disks.is_empty() { disks } else { format!(" (first {disks})") };
    advice!(
        "connected targets are searched for the lost data, as {} shows; connect each rotated \
         disk{first}, and import from other copies with `outrider point import`. If none has \
         it: {}",
        Remedy::ListJobs,
        advice
    )
}

fn without_other_copies(
    state: &State,
    vm: &VmKey,
    point: Option<&Point>,
    arguments: &VmArguments<'_>,
) -> Advice {
    let whole = state.latest(vm).filter(|point| state.missing(&point.id) == 0);
    let newest_is_whole = state.history(vm).last().is_some_and(|it| state.missing(&it.id) == 0);
    let here = state.vms.get(vm).filter(|vm| vm.gone_since_ms.is_none());
    let which = point.map_or_else(|| "ID".to_owned(), |point| point.id.to_string());
    let salvage = format!("`outrider export --point {which} --zero-lost --to DIR`");

    let text = match (here, whole) {
        _ if vm.is_log() => "archive the file that `outrider postgres status` names again while \
                             the server has it, or make a base backup"
            .to_owned(),
        _ if newest_is_whole && state.unusual_change_of(vm).is_some() => format!(
            "later backups may hold encrypted files, as the alarm `unusual-change` says: \
             `outrider restore --before-change` takes the last intact point before them. Keep the \
             damaged one, whose other data {salvage} saves"
        ),
        (_, Some(whole)) if newest_is_whole && state.is_unassessed(whole) => format!(
            "later backups are complete, but have not been checked for encrypted files: open some \
             of the files of recovery point {} before you rely on it. Keep the damaged one, whose \
             other data {salvage} saves",
            whole.id
        ),
        (Some(_), Some(whole)) if newest_is_whole => format!(
            "later backups are intact, and what is lost is not on the VM's disks any more: restore \
             recovery point {}, or save the rest of the damaged one with {salvage} before \
             `outrider point delete {which}`",
            whole.id
        ),
        (Some(_), _) => {
            return advice!(
                "back the VM up: {} reads what is lost from its disks and stores it again",
                Remedy::BackUp { vm: vm_by_name(arguments, vm) }
            );
        }
        (None, Some(whole)) => {
            format!("the VM is gone: restore recovery point {}, which is intact", whole.id)
        }
        (None, None) => format!(
            "the VM is gone: bring back a storage node that had the data, or save the rest with \
             {salvage}"
        ),
    };
    text.into()
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::PointId;
    use outrider_state::storage::disks::DiskEvent;
    use outrider_state::testing::World;
    use outrider_state::{Change, Outcome};

    use super::*;
    use crate::remedies::mount_disk;

    #[test]
    fn a_backup_repairs_a_point_until_a_later_one_is_intact_or_a_disk_is_missing() {
        let mut world = World::new();
        let vm = world.vm(1, "hv1");
        let points = [(); 2].map(|()| {
            let (job, epoch) = world.leased(&vm, "hv1");
            let Outcome::Committed(point) = world.commit(job, epoch) else { panic!("it commits") };
            world.finish(job, epoch, true, None);
            point
        });
        let node = world.state.storage.layout.nodes[0].clone();
        let advice_after = |world: &mut World, damaged: &[PointId]| {
            let damaged = damaged.iter().map(|point| (*point, 3)).collect();
            world.apply(Change::Damage { node: node.clone(), points: damaged });
            harm(&world.state, world.state.points.get(&points[0]).unwrap()).unwrap().1
        };

        let advice = advice_after(&mut world, &points);
        assert!(advice.text.contains("`outrider backup run --vm vm1`"), "{advice:?}");
        assert!(matches!(&advice.remedies[..], [Remedy::BackUp { vm }] if vm.name == "vm1"));

        let advice = advice_after(&mut world, &points[..1]);
        assert!(advice.text.contains(&format!("restore recovery point {}", points[1])));
        assert_eq!(advice.remedies, []);

        for event in [DiskEvent::FoundData, DiskEvent::FoundEmpty] {
            world.apply(Change::StorageDisk { node: node.clone(), event });
        }
        let advice = advice_to_repair(&world.state, &vm, None, &VmArguments::of(&world.state));
        assert_eq!(advice, mount_disk(&node));
    }
}
