//! Every kind of workload meets every event that changes its instance.

mod evidence;
mod scene;

use outrider_proto::rpc::StandbyOperation;
use outrider_proto::workload::WorkloadKind as Kind;

use self::scene::Scene;
use super::Workloads;
use crate::jobs::RestoreOptions;
use crate::testing::{key, sighting};
use crate::{Change, levels};

type Event = (&'static str, &'static [Kind], fn(&mut Scene));

/// A WAL archive meets each event with its database.
const ALL: &[Kind] = &[Kind::Vm, Kind::Machine, Kind::Stream, Kind::Database];
/// Only a hypervisor replaces, moves or fails over an instance.
const VMS: &[Kind] = &[Kind::Vm];

const EVENTS: &[Event] = &[
    ("restore in place", VMS, Scene::replace),
    ("restore after a loss", VMS, Scene::restore_lost),
    ("restore after the loss of its host", VMS, Scene::restore_without_host),
    ("move to another cluster", VMS, Scene::relocate),
    ("failover and failback", VMS, |scene| scene.fail_over_and(StandbyOperation::Failback)),
    ("failover and undo", VMS, |scene| scene.fail_over_and(StandbyOperation::Undo)),
    ("commit and restore at home", VMS, Scene::restore_home),
    ("vm inherit", ALL, Scene::inherit),
    ("recovery from an old state", ALL, Scene::recover),
    ("merge into an old state", ALL, Scene::merge),
    ("import into a new fabric", ALL, Scene::import_elsewhere),
];

#[test]
fn every_kind_keeps_its_history_and_its_settings_through_every_pair_of_events() {
    for kind in ALL {
        let events = || EVENTS.iter().filter(|(_, kinds, _)| kinds.contains(kind));
        for pair in events().flat_map(|first| events().map(move |second| [first, second])) {
            let mut scene = Scene::new(*kind, levels::LEVEL);
            for (name, _, event) in pair {
                println!("{kind:?}: {name}");
                event(&mut scene);
                scene.assert_whole();
                scene.back_up();
                scene.assert_whole();
            }
        }
    }
}

#[test]
fn a_clone_and_a_namesake_are_other_workloads() {
    let mut scene = Scene::new(Kind::Vm, levels::LEVEL);
    let (vm, points) = (scene.vm.clone(), scene.points.len());
    let clone = scene.restore(RestoreOptions::default());
    scene.back_up();
    scene.w.apply(Change::VmSeen(sighting(&key(200), "web").into()));
    scene.w.place(&key(200), "hv1");
    scene.w.apply(Change::VmAbsent { vm: vm.clone() });
    let counts = [&vm, &clone, &key(200)].map(|vm| scene.w.state.history(vm).len());
    assert_eq!(counts, [points + 1, 0, 0]);
}

#[test]
fn a_lost_instance_that_returns_is_protected_with_a_history_of_its_own() {
    let mut scene = Scene::new(Kind::Vm, levels::LEVEL);
    let lost = scene.vm.clone();
    scene.restore_lost();
    scene.appear(&lost, "hv1");
    let id = scene.commit(&lost);
    assert_eq!(scene.w.state.members(scene.group).len(), 2);

    let point = scene.w.state.points.remove(&id).expect("listed");
    scene.w.state.take_in(point);
    scene.w.apply(Change::VmGone { vm: lost.clone() });
    assert_eq!(scene.w.state.history(&lost).len(), 1);
}

#[test]
fn what_an_operator_changes_during_a_failover_returns_with_the_failback() {
    let mut scene = Scene::new(Kind::Vm, levels::LEVEL);
    let original = scene.fail_over();
    let (vm, disk) = (scene.vm.clone(), scene.w.state.excluded_disks(&scene.vm)[0].clone());
    scene.w.apply(Change::ExcludeDisk { vm: vm.clone(), disk, excluded: false });
    scene.w.apply(Change::PauseVm { vm, by: Some("ann".into()) });
    scene.end_failover(original, StandbyOperation::Failback);
    assert_eq!(scene.w.state.excluded_disks(&scene.vm), []);
    assert_eq!(scene.w.state.vms[&scene.vm].paused.as_ref().expect("paused").by, "ann");
}

#[test]
fn a_point_or_its_last_copy_stays_on_its_side_of_a_failover_whatever_its_date() {
    let mut scene = Scene::new(Kind::Vm, levels::LEVEL);
    let commit = |scene: &mut Scene, vm: &_, taken_ms| {
        let (job, epoch) = scene.w.leased(vm, "hv1");
        let mut proposal = scene.w.proposal(job, epoch);
        proposal.taken_ms = taken_ms;
        let id = proposal.point;
        scene.w.apply(Change::Commit(Box::new(proposal)));
        scene.w.finish(job, epoch, true, None);
        id
    };
    let (vm, tomorrow) = (scene.vm.clone(), scene.w.now + 86_400_000);
    let shared = commit(&mut scene, &vm, tomorrow);
    let outlive = |scene: &mut Scene, taken_ms| {
        let id = commit(scene, &vm, taken_ms);
        crate::testing::store_copy(&mut scene.w, scene.target, id);
        scene.w.state.points.remove(&id).expect("listed")
    };
    let earlier = outlive(&mut scene, tomorrow + 1);
    scene.back_up();
    let later = outlive(&mut scene, 2);
    let original = scene.fail_over();
    for (mut point, side) in [(earlier, &scene.vm), (later, &original)] {
        let copy = &scene.w.state.offsite.targets[&scene.target].repositories[""].copies[&point.id];
        scene.w.state.workloads.place_point(&mut point);
        assert_eq!((&copy.vm, &point.vm, &copy.vm_name), (side, side, &point.vm_name));
    }
    let diverged = commit(&mut scene, &original, 1);
    for (id, side) in [(shared, &scene.vm), (diverged, &original)] {
        let mut point = scene.w.state.points.get(&id).expect("listed").clone();
        scene.w.state.workloads.place_point(&mut point);
        assert_eq!(point.vm, *side);
    }
}

#[test]
fn a_fabric_that_has_only_the_lineage_lists_a_failed_over_original_only_if_it_is_used() {
    let mut scene = Scene::new(Kind::Vm, levels::LEVEL);
    let original = scene.fail_over();
    scene.w.state.standbys.vms.clear();
    for (power, rows) in [("off", 1), ("running", 2)] {
        scene.w.state.vms[&original].state = power.into();
        assert_eq!(scene.w.state.members(scene.group).len(), rows);
    }

    // Once it is in use again, it stays listed, and copies show its points under its own name.
    scene.appear(&original, "hv1");
    let id = scene.commit(&original);
    let state = &mut scene.w.state;
    state.vms[&original].state = "off".into();
    let mut point = state.points.get(&id).expect("listed").clone();
    state.workloads.place_point(&mut point);
    assert_eq!((state.listed().count(), point.vm_name.as_str()), (2, "web"));
}

#[test]
fn the_original_of_a_committed_failover_can_continue_the_workload() {
    let mut scene = Scene::new(Kind::Vm, levels::LEVEL);
    let original = scene.fail_over();
    scene.w.state.standbys.vms[&original].failover.as_mut().expect("begun").is_permanent = true;
    let from = std::mem::replace(&mut scene.vm, original.clone());
    scene.w.apply(Change::VmGone { vm: from.clone() });
    scene.w.apply(Change::InheritVm { vm: original.clone(), from });
    assert_eq!(scene.w.state.failover_refusal(&original), None);
    scene.add_standby();
    scene.assert_whole();
}

#[test]
fn an_upgrade_in_a_failover_joins_the_instances_that_the_earlier_release_knew() {
    let mut scene = Scene::new(Kind::Vm, 10);
    scene.inherit();
    scene.w.state.standbys.vms.clear();
    scene.add_standby();
    let original = scene.fail_over();
    assert_eq!(
        (&scene.w.state.workloads, scene.w.state.listed().count()),
        (&Workloads::default(), 2)
    );
    scene.w.apply(Change::RaiseLevel { level: 11 });
    scene.assert_whole();
    scene.end_failover(original, StandbyOperation::Failback);
    scene.assert_whole();
}

#[test]
fn below_its_level_a_restore_in_place_leaves_the_history_with_the_old_instance() {
    let mut scene = Scene::new(Kind::Vm, 10);
    let old = scene.vm.clone();
    scene.replace();
    assert_eq!(scene.w.state.history(&old).len(), scene.points.len());
    assert!(scene.w.state.workloads.is_empty());
}

#[test]
fn what_a_failback_of_the_earlier_release_has_discarded_is_imported_as_a_branch() {
    let mut scene = Scene::new(Kind::Vm, 10);
    for _ in 0..2 {
        let original = scene.fail_over();
        scene.end_failover(original, StandbyOperation::Failback);
        scene.back_up();
    }
    scene.w.apply(Change::RaiseLevel { level: 11 });
    scene.back_up();
    scene.import_elsewhere();
    scene.recover();
    assert_eq!(scene.w.state.history(&scene.vm).len(), scene.points.len());
}
