//! Rule F18.

use outrider_proto::ids::ChunkId;
use outrider_state::inventory::images::ImageFile;
use outrider_state::jobs::{Restore, RestoreOptions, Work};

use super::*;

/// An instance of VM 1 whose backing chain has these inodes, top first.
fn with_images(inodes: &[u64], process: &str) -> VmInstance {
    let image =
        |&inode: &u64| ImageFile { path: format!("/images/{inode}"), inode, created_ns: inode };
    let mut instance = alone(&key(1));
    instance.facts.traits.images = VmImages {
        top: inodes[..1].iter().map(image).collect(),
        backing: inodes[1..].iter().map(image).collect(),
        process: process.into(),
        ..VmImages::default()
    };
    instance
}

/// A fabric in which VM 1 runs on hv1, with image 10 over the template 1.
fn production() -> Lead {
    let mut l = Lead::new();
    l.inventory("hv1", vec![with_images(&[10, 1], "first")]);
    l
}

fn clones(l: &Lead) -> Vec<VmKey> {
    l.w.state.vms.iter().filter(|(_, vm)| vm.is_clone).map(|(key, _)| key.clone()).collect()
}

#[test]
fn f18_a_clone_never_takes_the_place_of_the_original_in_any_order_of_events() {
    const STEPS: u32 = 5;
    let instances =
        [("hv1", with_images(&[10, 1], "again")), ("hv2", with_images(&[20, 1], "clone"))];
    for order in 0..7_u32.pow(STEPS) {
        let mut l = production();
        let mut runs = [true, false];
        let listed = |i: usize, runs: [bool; 2]| {
            runs[i].then(|| instances[i].1.clone()).into_iter().collect()
        };
        for step in (0..STEPS).map(|n| (order / 7_u32.pow(n) % 7) as usize) {
            let (i, (host, instance)) = (step % 2, &instances[step % 2]);
            match step {
                // The VM starts or stops.
                0 | 1 if runs[i] => l.gone(host, &key(1)),
                0 | 1 => l.seen(host, instance.clone()),
                // It does so while its agent is down.
                2 | 3 => {
                    l.silent(host, true);
                    l.inventory(host, listed(i, runs.map(|runs| !runs)));
                }
                // A new leader hears the hosts in either order.
                4 | 5 => {
                    l.follow = PlacementTracker::default();
                    l.inventory(host, listed(i, runs));
                    l.inventory(instances[1 - i].0, listed(1 - i, runs));
                }
                _ => l.hear(FollowEvent::Review),
            }
            runs[i] ^= step < 4;
            assert_eq!(l.at(&key(1)), Some(("hv1", 1)), "order {order}");
            assert_eq!(
                l.w.state.vms[&key(1)].traits.images.paths(),
                ["/images/10"],
                "order {order}"
            );
            assert_eq!(clones(&l).len(), usize::from(runs[1]), "order {order}");
        }
    }
}

#[test]
fn f18_a_vm_with_points_is_not_forgotten_while_its_clone_runs() {
    let (mut l, vm) = (production(), key(1));
    l.inventory("hv2", vec![with_images(&[20, 1], "clone")]);
    assert_eq!(l.w.state.check_no_clone_follows(&vm), Ok(()), "there is no history to continue");
    let (job, epoch) = l.w.leased(&vm, "hv1");
    l.w.commit(job, epoch);
    l.gone("hv1", &vm);
    let refusal = l.w.state.check_no_clone_follows(&vm).expect_err("the clone runs");
    assert!(refusal.to_string().contains("outrider vm inherit"), "{refusal}");
    l.gone("hv2", &vm);
    assert_eq!(l.w.state.check_no_clone_follows(&vm), Ok(()));
}

#[test]
fn f18_other_images_are_those_of_a_clone_unless_something_explains_them() {
    let changed = |inodes: &[u64], change: fn(&mut VmInstance)| {
        let mut instance = with_images(inodes, "second");
        change(&mut instance);
        instance
    };
    let same_path = changed(&[20], |i| i.facts.traits.images.top[0].path = "/images/10".into());
    let missing = changed(&[20], |i| i.hints.previous_missing = true);
    for (what, host, instance, is_clone) in [
        ("shared storage", "hv2", with_images(&[10, 1], "second"), false),
        (
            "renamed",
            "hv2",
            changed(&[10], |i| i.facts.traits.images.top[0].path = "/x".into()),
            false,
        ),
        ("snapshot while off", "hv1", with_images(&[11, 10, 1], "second"), false),
        ("commit while off", "hv1", with_images(&[1], "second"), false),
        ("block copy", "hv1", with_images(&[20], "first"), false),
        ("file replaced", "hv1", same_path.clone(), false),
        ("moved to another volume", "hv1", missing.clone(), false),
        ("copy on the same host", "hv1", with_images(&[20], "second"), true),
        ("copy at the same path of another host", "hv2", same_path, true),
        ("copy on a host that once had the VM", "hv2", missing, true),
        ("linked clone on another host", "hv2", with_images(&[11, 10, 1], "second"), true),
        ("linked clone", "hv1", changed(&[11, 10, 1], |i| i.facts.name = "test".into()), true),
        ("clone that was migrated", "hv2", changed(&[20], |i| i.hints.arrived = true), true),
    ] {
        let mut l = production();
        l.gone("hv1", &key(1));
        l.seen(host, instance);
        let workable = l.w.state.vms[&key(1)].is_workable();
        assert_eq!((clones(&l).len(), workable), (usize::from(is_clone), !is_clone), "{what}");
    }
}

#[test]
fn f18_a_migration_with_storage_moves_the_vm_and_not_to_its_clone() {
    let arrived = |inode, process| {
        let hints = CloneHints { arrived: true, ..CloneHints::default() };
        VmInstance { hints, ..with_images(&[inode], process) }
    };
    let mut l = production();
    l.w.attach("hv3", "cluster");
    l.seen("hv3", arrived(30, "clone"));
    let hints = CloneHints { leaving: true, ..CloneHints::default() };
    l.seen("hv1", VmInstance { hints, ..with_images(&[10, 1], "first") });
    l.gone("hv1", &key(1));
    l.seen("hv2", arrived(20, "target"));
    l.hear(FollowEvent::Review);
    assert_eq!((l.at(&key(1)), clones(&l).len()), (Some(("hv2", 2)), 1));
}

#[test]
fn f18_an_operator_can_give_a_clone_the_place_of_the_original() {
    let mut l = production();
    l.seen("hv2", with_images(&[20], "clone"));
    l.gone("hv1", &key(1));
    l.hear(FollowEvent::Review);
    assert!(!l.follow.needs_review(&l.w.state));
    l.w.apply(Change::InheritVm { vm: clones(&l).remove(0), from: key(1) });
    assert!(l.follow.needs_review(&l.w.state));
    l.hear(FollowEvent::Review);
    assert_eq!((l.at(&key(1)), clones(&l).len()), (Some(("hv2", 2)), 0));
    l.seen("hv1", with_images(&[10, 1], "again"));
    assert_eq!((l.at(&key(1)), clones(&l).len()), (Some(("hv2", 2)), 1), "the former original");
}

#[test]
fn f18_a_failover_after_an_unreported_snapshot_moves_the_vm() {
    let mut l = production();
    l.seen("hv2", with_images(&[11, 10, 1], "second"));
    assert_eq!(clones(&l).len(), 1, "the VM runs on hv1");
    l.silent("hv1", true);
    l.hear(FollowEvent::Review);
    assert_eq!((l.at(&key(1)), clones(&l).len()), (Some(("hv2", 2)), 0));
}

#[test]
fn f18_a_clone_whose_images_are_reported_first_does_not_become_the_original() {
    let mut l = Lead::new();
    l.inventory("hv1", vec![alone(&key(1))]);
    l.inventory("hv2", vec![with_images(&[20], "clone")]);
    l.inventory("hv1", vec![with_images(&[10], "first")]);
    l.gone("hv1", &key(1));
    assert_eq!((l.at(&key(1)), clones(&l).len()), (Some(("hv1", 1)), 1));
}

#[test]
fn f18_a_vm_that_is_restored_with_its_uuid_is_not_a_clone() {
    let mut l = production();
    let (job, epoch) = l.w.leased(&key(1), "hv1");
    let outrider_state::Outcome::Committed(point) = l.w.commit(job, epoch) else {
        panic!("it commits")
    };
    l.w.finish(job, epoch, true, None);
    l.gone("hv1", &key(1));
    l.seen("hv2", with_images(&[30], "clone"));
    l.w.now += 1000;
    let copy = Restore::copy(point, ChunkId([3; 32]), "hv2".into(), "vm".into());
    let restore = Restore {
        options: RestoreOptions { keep_guid: true, ..RestoreOptions::default() },
        ..copy
    };
    let job = l.w.create(&key(1), Work::Restore(Box::new(restore))).expect("a job");
    l.w.lease(job, "hv2");
    l.hear(FollowEvent::Review);
    assert_eq!(clones(&l).len(), 1, "it ran there before the restore");
    l.gone("hv2", &key(1));
    l.seen("hv2", with_images(&[20], "restored"));
    assert_eq!((l.at(&key(1)), clones(&l).len()), (Some(("hv2", 2)), 0));
}

#[test]
fn f19_a_definition_that_is_off_gives_way_to_the_host_that_runs_the_vm() {
    let in_state = |state: &str| {
        let mut instance = with_images(&[10, 1], "libvirt");
        instance.facts.state = state.into();
        instance
    };
    let mut l = production();
    l.inventory("hv2", vec![in_state("off")]);
    assert_eq!((l.at(&key(1)), l.follow.conflicts()), (Some(("hv1", 1)), vec![]));
    l.seen("hv1", in_state("off"));
    assert_eq!((l.at(&key(1)), l.follow.conflicts()), (Some(("hv1", 1)), vec![]), "off on both");
    l.seen("hv2", in_state("running"));
    assert_eq!(l.at(&key(1)), Some(("hv2", 2)));
    l.seen("hv1", in_state("running"));
    assert_eq!(l.at(&key(1)), Some(("hv2", 2)), "the holder keeps it while it runs it");
    l.seen("hv2", in_state("saved"));
    assert_eq!(l.at(&key(1)), Some(("hv1", 3)));
}
