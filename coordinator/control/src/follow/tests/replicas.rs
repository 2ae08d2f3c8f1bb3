//! Hyper-V Replica, and VMs in several realms.

use outrider_state::groups::{BackupPolicy, Group};

use super::*;
use crate::testing::create_group;

#[test]
fn f13_a_replica_has_a_place_of_its_own_and_moves_in_its_cluster() {
    let mut l = Lead::new();
    l.w.attach("far", "other");
    let vm = key(1);
    let copy = replica(&elsewhere(&vm));
    l.seen("hv1", clustered(&vm, "hv1"));
    l.seen("far", alone(&copy));
    assert_eq!((l.at(&vm), l.at(&copy)), (Some(("hv1", 1)), Some(("far", 1))));
    assert!(l.w.state.vms.values().all(|vm| !vm.duplicate));
    // The cluster database does not know roles.
    let here = replica(&key(2));
    l.seen("hv1", clustered(&here, "hv1"));
    l.seen("hv2", clustered(&here, "hv1"));
    l.owner(&key(2), "hv2");
    assert_eq!(l.at(&here), Some(("hv2", 2)));
}

#[test]
fn f13_a_replica_that_goes_makes_no_duplicate_the_vm() {
    let mut l = Lead::new();
    l.w.attach("far", "other");
    l.w.attach("third", "third");
    let vm = key(1);
    let copy = replica(&elsewhere(&vm));
    let twin = VmKey { realm: "third".into(), ..vm.clone() };
    l.seen("hv1", clustered(&vm, "hv1"));
    l.seen("far", alone(&copy));
    l.seen("third", alone(&twin));
    assert!(l.w.state.vms[&twin].duplicate);
    l.gone("far", &copy);
    assert_eq!(l.at(&twin), None, "the VM itself still runs");
    assert!(!l.w.state.vms[&copy].is_workable());
}

#[test]
fn f13_patterns_take_in_no_replica() {
    let mut l = Lead::new();
    let vm = replica(&key(1));
    l.seen("hv1", clustered(&vm, "hv1"));
    let group = |name: &str| Group::new(name.into(), BackupPolicy::default(), 1);
    let all = create_group(&mut l.w, Group { patterns: vec!["*".into()], ..group("all") });
    let named = create_group(&mut l.w, Group { vms: [vm.clone()].into(), ..group("named") });
    assert_eq!((l.w.state.members(all), l.w.state.members(named)), (vec![], vec![vm]));
}

#[test]
fn f14_a_planned_failover_swaps_the_roles_and_neither_side_continues_from_its_old_base() {
    let mut l = Lead::new();
    l.w.attach("far", "other");
    let vm = key(1);
    let there = elsewhere(&vm);
    l.seen("hv1", clustered(&vm, "hv1"));
    l.seen("far", alone(&replica(&there)));
    let (job, epoch) = l.w.leased(&vm, "hv1");
    let outrider_state::Outcome::Committed(point) = l.w.commit(job, epoch) else {
        panic!("not committed")
    };
    l.w.bind(job, epoch, point);
    l.w.finish(job, epoch, true, None);
    let incarnation = l.w.state.vms[&vm].incarnation;
    // The result does not depend on the order of events, or on whether the agents report the end of
    // the earlier role.
    l.seen("far", alone(&there));
    l.seen("hv1", clustered(&replica(&vm), "hv1"));
    assert_eq!(l.at(&there), Some(("far", 1)), "the VM is there now");
    assert_eq!(l.at(&replica(&vm)), Some(("hv1", 1)), "and its replica here");
    assert!(!l.w.state.vms[&vm].is_workable() && !l.w.state.vms.contains_key(&replica(&there)));
    assert!(!l.w.state.bases.contains_key(&vm), "its disks change behind its change tracking");
    assert!(l.w.state.vms[&vm].incarnation > incarnation);
    assert!(l.w.state.points.contains_key(&point), "its history is its own");
    // A repeated report changes nothing.
    let before = l.w.state.clone();
    l.seen("hv1", clustered(&replica(&vm), "hv1"));
    assert_eq!(l.w.state.vms[&vm].incarnation, before.vms[&vm].incarnation);
    // The VM moves back.
    l.seen("far", alone(&replica(&there)));
    l.seen("hv1", clustered(&vm, "hv1"));
    assert!(l.w.state.vms[&vm].is_workable());
    assert_eq!(l.at(&vm).map(|(host, _)| host), Some("hv1"));
    assert!(!l.w.state.vms.contains_key(&replica(&vm)));
}

#[test]
fn f8_a_second_realm_with_the_same_vm_is_a_duplicate_until_the_first_is_gone() {
    for crash in [true, false] {
        let mut l = Lead::new();
        l.w.attach("far", "other");
        let vm = key(1);
        let copy = elsewhere(&vm);
        l.seen("hv1", clustered(&vm, "hv1"));
        l.seen("far", alone(&copy));
        assert_eq!(l.at(&copy), None);
        assert!(l.w.state.vms[&copy].duplicate);
        if crash {
            l.node("hv1", false);
        } else {
            l.gone("hv1", &vm);
        }
        assert_eq!(l.at(&copy), Some(("far", 1)), "crash: {crash}");
        assert!(!l.w.state.vms[&copy].duplicate);
    }
}

#[test]
fn f8_a_vm_whose_host_was_removed_does_not_become_the_duplicate_of_its_copy() {
    let mut l = Lead::new();
    l.w.attach("far", "other");
    let (vm, copy) = (key(1), elsewhere(&key(1)));
    l.seen("hv1", clustered(&vm, "hv1"));
    l.w.apply(Change::ForgetHost { host: "hv1".into(), by: "ann".into(), force: true });
    l.hear(FollowEvent::Forgotten { host: "hv1".into() });
    l.seen("far", alone(&copy));
    l.seen("hv2", clustered(&vm, "hv2"));
    assert_eq!((l.at(&vm), l.at(&copy)), (Some(("hv2", 2)), Some(("far", 1))));
}

#[test]
fn f17_a_vm_in_another_realm_is_a_new_one_until_an_operator_joins_the_histories() {
    let mut l = Lead::new();
    l.w.attach("far", "other");
    let vm = key(1);
    l.seen("hv1", clustered(&vm, "hv1"));
    let (job, epoch) = l.w.leased(&vm, "hv1");
    l.w.commit(job, epoch);
    l.w.finish(job, epoch, true, None);
    l.w.apply(Change::SourcesClosed { job, epoch });
    let moved = elsewhere(&vm);
    l.seen("far", alone(&moved));
    let inherit = Change::InheritVm { vm: moved.clone(), from: vm.clone() };
    let outcome = l.w.apply(inherit.clone());
    assert!(matches!(outcome, outrider_state::Outcome::Refused(_)), "a duplicate: {outcome:?}");
    l.gone("hv1", &vm);
    assert_eq!((l.at(&moved), l.w.state.history(&moved).len()), (Some(("far", 1)), 0));
    assert_eq!(l.w.apply(inherit), outrider_state::Outcome::Done);
    assert_eq!(l.w.state.history(&moved).len(), 1);
    // The old cluster has it again: another VM, without a history.
    l.seen("hv1", clustered(&vm, "hv1"));
    assert!(l.w.state.vms[&vm].duplicate && l.w.state.history(&vm).is_empty());
}

#[test]
fn f8_a_replica_elsewhere_is_not_a_duplicate() {
    let mut l = Lead::new();
    l.w.attach("far", "other");
    let vm = key(1);
    l.seen("far", alone(&VmKey { role: VmRole::Replica, ..elsewhere(&vm) }));
    l.seen("hv1", clustered(&vm, "hv1"));
    assert_eq!(l.at(&vm), Some(("hv1", 1)));
    assert!(l.w.state.vms.values().all(|vm| !vm.duplicate));
}
