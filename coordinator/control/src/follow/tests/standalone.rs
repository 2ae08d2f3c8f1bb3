//! Hosts without a cluster database.

use super::*;

#[test]
fn f5_outside_a_cluster_the_old_host_must_let_go_first() {
    let mut l = Lead::new();
    let vm = key(1);
    l.inventory("hv1", vec![alone(&vm)]);
    l.inventory("hv2", vec![alone(&vm)]);
    assert_eq!(l.at(&vm), Some(("hv1", 1)));
    l.gone("hv1", &vm);
    assert_eq!(l.at(&vm), Some(("hv2", 2)));
}

#[test]
fn f5_a_vm_that_two_hosts_run_stays_where_it_was_and_both_are_known() {
    let mut l = Lead::new();
    let vm = key(1);
    l.inventory("hv1", vec![alone(&vm)]);
    assert_eq!(l.follow.conflicts(), []);
    l.inventory("hv2", vec![alone(&vm)]);
    assert_eq!(l.at(&vm), Some(("hv1", 1)));
    assert_eq!(l.follow.conflicts(), [(vm.clone(), vec!["hv1".to_owned(), "hv2".to_owned()])]);
    l.gone("hv2", &vm);
    assert_eq!(l.follow.conflicts(), []);
}

#[test]
fn f5_a_copy_on_another_host_takes_the_place_of_no_vm_that_is_turned_off() {
    let mut l = Lead::new();
    let vm = key(1);
    l.inventory("hv1", vec![alone(&vm)]);
    l.inventory("hv2", vec![alone(&vm)]);
    l.w.apply(Change::VmCopied { vm: vm.clone(), host: "hv2".into(), runs: true });
    let mut renamed = alone(&vm);
    renamed.facts.name = "test".into();
    l.seen("hv2", renamed.clone());
    assert_eq!(l.w.state.vms[&vm].name, "vm", "the original speaks for itself");
    l.gone("hv1", &vm);
    l.inventory("hv2", vec![renamed.clone()]);
    l.silent("hv1", true);
    assert_eq!(l.at(&vm), Some(("hv1", 1)));
    assert!(l.w.state.vms[&vm].gone_since_ms.is_some(), "nothing is backed up into its history");
    l.silent("hv1", false);
    l.seen("hv1", alone(&vm));
    assert_eq!((l.at(&vm), l.w.state.vms[&vm].gone_since_ms), (Some(("hv1", 1)), None));
    // A copy that is started anew after the original was turned off is meant to take its place.
    l.gone("hv1", &vm);
    l.gone("hv2", &vm);
    l.seen("hv2", renamed);
    assert_eq!(l.at(&vm), Some(("hv2", 2)));
}

#[test]
fn f5_outside_a_cluster_a_dead_host_has_let_go() {
    let mut l = Lead::new();
    let vm = key(1);
    l.inventory("hv1", vec![alone(&vm)]);
    l.seen("hv2", alone(&vm));
    l.node("hv1", false);
    assert_eq!(l.at(&vm), Some(("hv2", 2)));
}

#[test]
fn f5_a_new_leader_does_not_take_silence_for_letting_go() {
    let mut l = Lead::new();
    let vm = key(1);
    l.inventory("hv1", vec![alone(&vm)]);
    l.follow = PlacementTracker::default();
    l.inventory("hv2", vec![alone(&vm)]);
    assert_eq!(l.at(&vm), Some(("hv1", 1)), "hv1 has not attached to this leader yet");
    l.inventory("hv1", vec![]);
    assert_eq!(l.at(&vm), Some(("hv2", 2)));
}

#[test]
fn f12_without_a_cluster_database_a_host_unreachable_beyond_any_lease_loses_what_another_claims() {
    for silent_first in [true, false] {
        let mut l = Lead::new();
        let (vm, other) = (key(1), key(2));
        l.inventory("hv1", vec![alone(&vm), alone(&other)]);
        let (job, epoch) = l.w.leased(&vm, "hv1");
        let outrider_state::Outcome::Committed(point) = l.w.commit(job, epoch) else {
            panic!("not committed")
        };
        l.w.bind(job, epoch, point);
        l.w.finish(job, epoch, true, None);
        if silent_first {
            l.silent("hv1", true);
            assert_eq!(l.at(&vm), Some(("hv1", 1)), "silence alone is not letting go");
        }
        l.seen("hv2", alone(&vm));
        if !silent_first {
            assert_eq!(l.at(&vm), Some(("hv1", 1)));
            l.silent("hv1", true);
        }
        assert_eq!(l.at(&vm), Some(("hv2", 2)), "silent first: {silent_first}");
        assert!(l.w.state.bases[&vm].binding.tracking_unproven);
        assert_eq!(l.at(&other), Some(("hv1", 1)), "no other host claims it");
        // The old host returns and its old instance claims the VM. The new host keeps it.
        l.inventory("hv1", vec![alone(&vm), alone(&other)]);
        assert_eq!(l.at(&vm), Some(("hv2", 2)));
    }
}

#[test]
fn f12_a_host_that_is_heard_again_has_not_let_go() {
    let mut l = Lead::new();
    let vm = key(1);
    l.inventory("hv1", vec![alone(&vm)]);
    l.silent("hv1", true);
    l.silent("hv1", false);
    l.seen("hv2", alone(&vm));
    assert_eq!(l.at(&vm), Some(("hv1", 1)));
}

#[test]
fn f12_where_there_is_a_cluster_database_only_that_calls_a_host_dead() {
    let mut l = Lead::new();
    let vm = key(1);
    l.inventory("hv1", vec![alone(&vm)]);
    l.node("hv2", true);
    l.seen("hv2", alone(&vm));
    l.silent("hv1", true);
    assert_eq!(l.at(&vm), Some(("hv1", 1)));
    l.node("hv1", false);
    assert_eq!(l.at(&vm), Some(("hv2", 2)));
}
