//! One test per rule of `docs/internals/follow.md`. The F numbers are those of that page.

use outrider_proto::ids::VmRole;
use outrider_state::testing::{World, key, sighting};

use super::*;
use crate::events::CloneHints;

mod absence;
mod clones;
mod relocation;
mod replicas;
mod standalone;
mod succession;
mod superseded;

/// A world whose VMs are followed as by a leader.
struct Lead {
    w: World,
    follow: PlacementTracker,
}

impl Lead {
    fn new() -> Self {
        Self { w: World::new(), follow: PlacementTracker::default() }
    }

    fn hear(&mut self, event: FollowEvent) {
        let changes = self.follow.apply(event, &self.w.state);
        self.w.apply(Change::Many(changes));
    }

    fn inventory(&mut self, host: &str, vms: Vec<VmInstance>) {
        self.hear(FollowEvent::Inventory {
            host: host.into(),
            realm: "cluster".into(),
            vms,
            up: vec![],
            down: vec![],
        });
    }

    fn seen(&mut self, host: &str, instance: VmInstance) {
        self.hear(FollowEvent::Seen { host: host.into(), instance });
    }

    fn gone(&mut self, host: &str, vm: &VmKey) {
        self.hear(FollowEvent::Gone { host: host.into(), vm: vm.clone() });
    }

    fn owner(&mut self, vm: &VmKey, owner: &str) {
        self.hear(FollowEvent::Owner { vm: vm.clone(), owner: owner.into() });
    }

    fn node(&mut self, host: &str, up: bool) {
        self.hear(FollowEvent::Host { realm: "cluster".into(), host: host.into(), up });
    }

    fn silent(&mut self, host: &str, silent: bool) {
        self.hear(FollowEvent::Unreachable { host: host.into(), silent });
    }

    fn at(&self, vm: &VmKey) -> Option<(&str, u64)> {
        let vm = self.w.state.vms.get(vm)?;
        Some((vm.host.as_deref()?, vm.placement.0))
    }
}

fn clustered(vm: &VmKey, owner: &str) -> VmInstance {
    VmInstance {
        facts: sighting(vm, "vm"),
        realized: true,
        owner: Some(owner.into()),
        hints: CloneHints::default(),
    }
}

fn planned(vm: &VmKey, owner: &str) -> VmInstance {
    VmInstance { realized: false, ..clustered(vm, owner) }
}

fn alone(vm: &VmKey) -> VmInstance {
    let mut instance = VmInstance {
        facts: sighting(vm, "vm"),
        realized: true,
        owner: None,
        hints: CloneHints::default(),
    };
    instance.facts.clustered = false;
    instance
}

#[test]
fn f1_a_planned_vm_claims_nothing() {
    let mut l = Lead::new();
    let vm = key(1);
    l.seen("hv2", planned(&vm, "hv2"));
    assert_eq!(l.at(&vm), None);
    l.seen("hv1", clustered(&vm, "hv1"));
    l.seen("hv2", planned(&vm, "hv2"));
    l.owner(&vm, "hv2");
    assert_eq!(l.at(&vm), Some(("hv1", 1)));
}

#[test]
fn f1_a_test_failover_is_shown_and_never_placed() {
    let mut l = Lead::new();
    let vm = VmKey { role: VmRole::TestReplica, ..key(1) };
    l.seen("hv1", clustered(&vm, "hv1"));
    l.owner(&key(1), "hv1");
    assert!(l.w.state.vms.contains_key(&vm));
    assert_eq!(l.at(&vm), None);
}

fn replica(vm: &VmKey) -> VmKey {
    VmKey { role: VmRole::Replica, ..vm.clone() }
}

#[test]
fn f1_a_vm_that_is_defined_on_a_qemu_host_is_shown_as_off_until_it_runs() {
    let mut l = Lead::new();
    l.w.state.hosts.get_mut("hv1").expect("a host").hypervisor = "qemu".into();
    let vm = key(1);
    let mut defined = VmInstance { realized: false, ..alone(&vm) };
    defined.facts.state = "off".into();
    l.seen("hv2", defined.clone());
    assert_eq!(l.at(&vm), None, "a planned VM of Hyper-V");
    l.seen("hv1", defined);
    assert!(l.at(&vm).is_some_and(|(host, _)| host == "hv1"));
    assert!(l.w.state.is_off(&l.w.state.vms[&vm]));
    l.seen("hv1", alone(&vm));
    assert!(l.w.state.vms[&vm].is_workable());
}

#[test]
fn f1_a_vm_whose_settings_cannot_be_read_for_a_moment_stays_in_its_group() {
    let mut l = Lead::new();
    let vm = key(1);
    let mut whole = alone(&vm);
    whole.facts.traits.notes = "backup=gold".into();
    whole.facts.traits.folders = vec!["/srv/vms".into()];
    l.seen("hv1", whole);
    l.seen("hv1", alone(&vm));
    assert_eq!(l.w.state.vms[&vm].traits.notes, "backup=gold");
}

#[test]
fn f2_in_a_cluster_a_claim_counts_when_the_owner_agrees_in_both_orders() {
    let vm = key(1);
    for owner_first in [true, false] {
        let mut l = Lead::new();
        l.seen("hv1", clustered(&vm, "hv1"));
        if owner_first {
            l.owner(&vm, "hv2");
            assert_eq!(l.at(&vm), Some(("hv1", 1)), "the new host has not reported it yet");
            l.seen("hv2", clustered(&vm, "hv1"));
        } else {
            l.seen("hv2", clustered(&vm, "hv1"));
            assert_eq!(l.at(&vm), Some(("hv1", 1)), "the cluster has not agreed yet");
            l.owner(&vm, "hv2");
        }
        assert_eq!(l.at(&vm), Some(("hv2", 2)), "owner first: {owner_first}");
        l.gone("hv1", &vm);
        assert_eq!(l.at(&vm), Some(("hv2", 2)));
    }
}

#[test]
fn f2_the_new_hosts_own_reading_of_the_cluster_is_enough() {
    let mut l = Lead::new();
    let vm = key(1);
    l.seen("hv1", clustered(&vm, "hv1"));
    l.seen("hv2", clustered(&vm, "hv2"));
    assert_eq!(l.at(&vm), Some(("hv2", 2)));
}

#[test]
fn f3_every_order_of_a_migrations_events_moves_the_vm_exactly_once() {
    let vm = key(1);
    let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    for order in orders {
        let mut l = Lead::new();
        l.inventory("hv1", vec![clustered(&vm, "hv1")]);
        l.inventory("hv2", vec![planned(&vm, "hv1")]);
        for event in order {
            match event {
                0 => l.gone("hv1", &vm),
                1 => l.seen("hv2", clustered(&vm, "hv1")),
                _ => l.owner(&vm, "hv2"),
            }
        }
        assert_eq!(l.at(&vm), Some(("hv2", 2)), "order {order:?}");
        assert_eq!(l.w.state.vms[&vm].gone_since_ms, None, "order {order:?}");
    }
}

#[test]
fn f4_a_late_reading_of_the_old_host_does_not_pull_the_vm_back() {
    let mut l = Lead::new();
    let vm = key(1);
    l.seen("hv1", clustered(&vm, "hv1"));
    l.seen("hv2", clustered(&vm, "hv1"));
    l.owner(&vm, "hv2");
    for _ in 0..3 {
        l.seen("hv1", clustered(&vm, "hv1"));
        assert_eq!(l.at(&vm), Some(("hv2", 2)));
    }
}

#[test]
fn f4_a_vm_that_moves_back_is_followed_back() {
    let mut l = Lead::new();
    let vm = key(1);
    l.seen("hv1", clustered(&vm, "hv1"));
    for (round, (from, to)) in (2..).zip([("hv1", "hv2"), ("hv2", "hv1"), ("hv1", "hv3")]) {
        l.owner(&vm, to);
        l.gone(from, &vm);
        l.seen(to, clustered(&vm, to));
        assert_eq!(l.at(&vm), Some((to, round)));
    }
}

#[test]
fn f4_a_failed_migration_leaves_everything_as_it_was() {
    let mut l = Lead::new();
    let vm = key(1);
    l.seen("hv1", clustered(&vm, "hv1"));
    l.seen("hv2", planned(&vm, "hv1"));
    l.gone("hv2", &vm);
    assert_eq!(l.at(&vm), Some(("hv1", 1)));
    assert_eq!(l.w.state.vms[&vm].gone_since_ms, None);
}

#[test]
fn f6_an_empty_or_shrunken_inventory_deletes_nothing() {
    let mut l = Lead::new();
    let (a, b) = (key(1), key(2));
    l.inventory("hv1", vec![clustered(&a, "hv1"), clustered(&b, "hv1")]);
    for vms in [vec![clustered(&a, "hv1")], vec![]] {
        l.inventory("hv1", vms);
        for vm in [&a, &b] {
            assert_eq!(l.at(vm), Some(("hv1", 1)));
            assert_eq!(l.w.state.vms[vm].gone_since_ms, None);
        }
    }
}

#[test]
fn f7_a_vm_that_its_host_calls_gone_is_kept_and_comes_back() {
    let mut l = Lead::new();
    let vm = key(1);
    l.seen("hv1", clustered(&vm, "hv1"));
    l.gone("hv1", &vm);
    let kept = &l.w.state.vms[&vm];
    assert!(kept.gone_since_ms.is_some() && !kept.is_workable());
    l.seen("hv1", clustered(&vm, "hv1"));
    assert_eq!(l.at(&vm), Some(("hv1", 1)), "no move");
    assert!(l.w.state.vms[&vm].is_workable());
}

fn elsewhere(vm: &VmKey) -> VmKey {
    VmKey { realm: "other".into(), ..vm.clone() }
}

#[test]
fn f9_a_crash_is_followed_in_both_orders_and_leaves_tracking_unproven() {
    let vm = key(1);
    for down_first in [true, false] {
        let mut l = Lead::new();
        l.inventory("hv1", vec![clustered(&vm, "hv1")]);
        let (job, epoch) = l.w.leased(&vm, "hv1");
        let outrider_state::Outcome::Committed(point) = l.w.commit(job, epoch) else {
            panic!("not committed")
        };
        l.w.bind(job, epoch, point);
        l.w.finish(job, epoch, true, None);
        if down_first {
            l.node("hv1", false);
        }
        l.owner(&vm, "hv2");
        l.seen("hv2", clustered(&vm, "hv2"));
        if !down_first {
            l.node("hv1", false);
        }
        assert_eq!(l.at(&vm), Some(("hv2", 2)));
        assert!(!l.w.state.hosts["hv1"].up);
        assert!(l.w.state.bases[&vm].binding.tracking_unproven, "down first: {down_first}");
    }
}

#[test]
fn f9_a_host_that_said_good_bye_before_it_went_down_leaves_tracking_proven() {
    let vm = key(1);
    let mut l = Lead::new();
    l.inventory("hv1", vec![clustered(&vm, "hv1")]);
    let (job, epoch) = l.w.leased(&vm, "hv1");
    let outrider_state::Outcome::Committed(point) = l.w.commit(job, epoch) else {
        panic!("not committed")
    };
    l.w.bind(job, epoch, point);
    l.w.finish(job, epoch, true, None);
    l.owner(&vm, "hv2");
    l.gone("hv1", &vm);
    l.seen("hv2", clustered(&vm, "hv2"));
    l.node("hv1", false);
    assert!(!l.w.state.bases[&vm].binding.tracking_unproven);
}

#[test]
fn f10_a_cluster_speaks_of_its_own_hosts_only() {
    let mut l = Lead::new();
    l.w.attach("far", "other");
    l.hear(FollowEvent::Host { realm: "cluster".into(), host: "far".into(), up: false });
    assert!(l.w.state.hosts["far"].up);
    l.hear(FollowEvent::Host { realm: "other".into(), host: "far".into(), up: false });
    assert!(!l.w.state.hosts["far"].up);
    l.hear(FollowEvent::Host { realm: "other".into(), host: "far".into(), up: true });
    assert!(l.w.state.hosts["far"].up);
}

#[test]
fn f11_facts_come_from_the_host_that_has_the_vm() {
    let mut l = Lead::new();
    let vm = key(1);
    l.seen("hv1", clustered(&vm, "hv1"));
    let mut late = clustered(&vm, "hv1");
    late.facts.name = "old name".into();
    l.seen("hv2", late.clone());
    assert_eq!(l.w.state.vms[&vm].name, "vm");
    late.facts.name = "new name".into();
    l.seen("hv1", late.clone());
    assert_eq!(l.w.state.vms[&vm].name, "new name");
    let same = FollowEvent::Seen { host: "hv1".into(), instance: late };
    assert!(l.follow.apply(same, &l.w.state).is_empty(), "nothing new is not replicated");
}
