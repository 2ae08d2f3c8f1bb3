//! Rule F17: a VM that moves to another cluster.

use outrider_proto::time::HOUR_MS;
use outrider_state::facts::DiskInfo;

use super::*;

const HOSTS: [&str; 3] = ["hv1", "hv2", "hv3"];

fn with_disk(vm: &VmKey, host: &str, disk: &str) -> VmInstance {
    let mut instance = clustered(vm, host);
    instance.facts.disks = vec![DiskInfo { id: disk.into(), size_bytes: 1, slot: "0".into() }];
    instance
}

/// A VM with six points, in a group that keeps three, and its key in another cluster.
fn protected() -> (Lead, VmKey, VmKey) {
    let mut l = Lead::new();
    l.follow = PlacementTracker::new(Duration::from_secs(60));
    l.w.attach("far", "other");
    let old = key(1);
    l.inventory("hv1", vec![with_disk(&old, "hv1", "a")]);
    let group = l.w.group_with("nightly", &old);
    l.w.state.retention.rules.entry(group).or_default().last = 3;
    for _ in 0..6 {
        let (job, epoch) = l.w.leased(&old, "hv1");
        l.w.commit(job, epoch);
        l.w.finish(job, epoch, true, None);
    }
    let new = VmKey { realm: "other".into(), ..old.clone() };
    (l, old, new)
}

fn confirm_absence(l: &mut Lead, vm: &VmKey) {
    l.searched(10, &HOSTS, vm, false);
    l.searched(70, &HOSTS, vm, false);
}

#[test]
fn f17_a_vm_that_moved_continues_its_workload_once_it_is_proven_absent() {
    let (mut l, old, new) = protected();
    l.w.apply(Change::PauseVm { vm: old.clone(), by: Some("ann".into()) });
    l.gone("hv1", &old);
    l.seen("far", with_disk(&new, "far", "a"));
    l.searched(5, &HOSTS, &old, false);
    assert!(l.w.state.group_of(&new).is_none(), "its absence is not proven");
    assert_eq!(l.w.state.history(&new).len(), 0);

    confirm_absence(&mut l, &old);
    assert_eq!(l.w.state.group_of(&new).expect("it stays").1.name, "nightly");
    assert!(l.w.state.vms[&new].paused.is_some());
    assert_eq!(l.follow.sought("cluster", &l.w.state), []);
    assert_eq!((l.w.state.history(&new).len(), l.w.state.vms.len()), (6, 1));
}

#[test]
fn f17_a_vm_with_other_disks_or_one_that_existed_beside_the_original_does_not_take_its_place() {
    for (disk, overlap_ms, joins) in
        [("b", 0, false), ("", 0, false), ("a", HOUR_MS, false), ("a", 100, true)]
    {
        let (mut l, old, new) = protected();
        l.seen("far", with_disk(&new, "far", disk));
        l.w.now += overlap_ms;
        l.gone("hv1", &old);
        confirm_absence(&mut l, &old);
        assert_eq!(l.w.state.group_of(&new).is_some(), joins, "{disk:?}, {overlap_ms} ms");
    }
}

#[test]
fn f17_a_vm_that_returns_is_retained_as_before() {
    let (mut l, old, new) = protected();
    l.gone("hv1", &old);
    l.seen("far", with_disk(&new, "far", "a"));
    confirm_absence(&mut l, &old);
    l.gone("far", &new);
    l.seen("hv2", with_disk(&old, "hv2", "a"));
    assert_eq!(l.w.state.expired(l.w.now).len(), 3);
}

#[test]
fn f17_a_vm_whose_files_went_first_is_known_by_the_disks_of_its_newest_point() {
    let (mut l, old, new) = protected();
    let (job, epoch) = l.w.leased(&old, "hv1");
    let mut proposal = l.w.proposal(job, epoch);
    proposal.disks = with_disk(&old, "hv1", "a").facts.disks;
    l.w.apply(Change::Commit(Box::new(proposal)));
    l.w.finish(job, epoch, true, None);
    l.seen("hv1", with_disk(&old, "hv1", ""));
    l.gone("hv1", &old);
    l.seen("far", with_disk(&new, "far", "a"));
    confirm_absence(&mut l, &old);
    assert!(l.w.state.group_of(&new).is_some());
}
