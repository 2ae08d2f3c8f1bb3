//! Rules F15 and F21: when a VM that no host lists counts as absent or gone.

use outrider_proto::rpc::StandbyPhase;
use outrider_state::standby::{StandbyChange, StandbyReport};

use super::*;

const GRACE: Duration = Duration::from_secs(60);

/// A VM whose backup was interrupted on hv1, and which hv1 then reported as gone.
fn deleted() -> (Lead, VmKey) {
    let mut l = Lead::new();
    l.follow = PlacementTracker::new(GRACE);
    for host in ["hv2", "hv3"] {
        l.inventory(host, vec![]);
    }
    let vm = key(1);
    l.inventory("hv1", vec![clustered(&vm, "hv1")]);
    let (job, epoch) = l.w.leased(&vm, "hv1");
    l.w.cleanup_task(job, epoch, "cp");
    l.w.finish(job, epoch, false, Some(0));
    assert_eq!(l.follow.sought("cluster", &l.w.state), vec![], "it is shown");
    l.gone("hv1", &vm);
    assert_eq!(l.follow.sought("cluster", &l.w.state), vec![vm.clone()]);
    (l, vm)
}

impl Lead {
    /// Lets hosts answer a search for the VM at this second, with the same result on each.
    pub(super) fn searched(&mut self, second: u64, hosts: &[&str], vm: &VmKey, found: bool) {
        for host in hosts {
            self.hear(FollowEvent::Searched(SearchResult {
                host: (*host).to_owned(),
                realm: vm.realm.clone(),
                asked: Duration::from_secs(second),
                sought: vec![vm.guid],
                found: found.then_some(vm.guid).into_iter().collect(),
                cluster: ["HV1", "hv2", "hv3"].map(str::to_owned).to_vec(),
            }));
        }
    }

    fn rests(&self) -> bool {
        self.w.state.suspended_cleanup_tasks().next().is_some()
    }
}

const ALL: [&str; 3] = ["hv1", "hv2", "hv3"];

#[test]
fn f15_a_vm_is_absent_when_all_hosts_have_said_so_twice_and_not_before() {
    let (mut l, vm) = deleted();
    l.searched(10, &ALL, &vm, false);
    l.searched(60, &ALL, &vm, false);
    assert!(!l.rests(), "the second look was too soon");
    l.searched(71, &["hv1", "hv3"], &vm, false);
    assert!(!l.rests(), "one has not looked again");
    l.searched(72, &["hv2"], &vm, false);
    assert!(l.rests(), "all have");
    assert!(l.follow.sought("cluster", &l.w.state).is_empty());
    // The VM returns, imported under its GUID, so its cleanup task is open again.
    l.seen("hv2", clustered(&vm, "hv2"));
    assert_eq!(l.w.state.open_cleanup_tasks(&vm).count(), 1);
    assert!(!l.rests());
}

#[test]
fn f15_silence_of_a_host_that_is_down_or_cut_off_proves_nothing() {
    for down in [false, true] {
        let (mut l, vm) = deleted();
        if down {
            l.node("hv3", false);
        } else {
            l.silent("hv3", true);
        }
        for second in [10, 100, 1000] {
            l.searched(second, &["hv1", "hv2"], &vm, false);
        }
        assert!(!l.rests(), "down: {down}");
        // hv3 was removed from the fabric but is still in the cluster, so its VMs may be there.
        l.w.apply(Change::ForgetHost { host: "hv3".into(), by: "op".into(), force: true });
        l.hear(FollowEvent::Forgotten { host: "hv3".into() });
        l.searched(2000, &["hv1", "hv2"], &vm, false);
        assert!(!l.rests(), "a member of the cluster without an agent");
    }
}

#[test]
fn f15_whatever_shows_the_vm_begins_the_proof_anew() {
    type Show = fn(&mut Lead, &VmKey);
    let shows: [(&str, Show); 3] = [
        ("a host finds it, or the cluster's database names it", |l, vm| {
            l.searched(50, &["hv2"], vm, true);
        }),
        ("it is on its way to a host, and the migration fails", |l, vm| {
            l.seen("hv2", planned(vm, "hv1"));
            assert_eq!(l.follow.sought("cluster", &l.w.state), vec![], "it is in transit");
            l.gone("hv2", vm);
        }),
        ("it was there for a moment", |l, vm| {
            l.seen("hv3", clustered(vm, "hv3"));
            l.gone("hv3", vm);
        }),
    ];
    for (what, show) in shows {
        let (mut l, vm) = deleted();
        l.searched(10, &ALL, &vm, false);
        show(&mut l, &vm);
        l.searched(80, &ALL, &vm, false);
        assert!(!l.rests(), "{what}");
        l.searched(150, &ALL, &vm, false);
        assert!(l.rests(), "{what}: it is gone now");
    }
}

#[test]
fn f15_a_clustered_vm_is_not_absent_while_no_cluster_database_is_read() {
    let (mut l, vm) = deleted();
    for second in [10, 100] {
        for host in ALL {
            l.hear(FollowEvent::Searched(SearchResult {
                host: host.to_owned(),
                realm: vm.realm.clone(),
                asked: Duration::from_secs(second),
                sought: vec![vm.guid],
                found: vec![],
                cluster: vec![],
            }));
        }
    }
    assert!(!l.rests());
}

#[test]
fn f15_a_vm_in_another_role_or_with_nothing_owed_is_not_looked_for() {
    let (mut l, vm) = deleted();
    l.seen("hv2", clustered(&replica(&vm), "hv2"));
    assert_eq!(l.follow.sought("cluster", &l.w.state), vec![], "its GUID is there");
    let idle = key(2);
    l.seen("hv1", clustered(&idle, "hv1"));
    l.gone("hv1", &idle);
    assert_eq!(l.follow.sought("cluster", &l.w.state), vec![], "nothing refers to it");
}

#[test]
fn f15_a_vm_that_was_deleted_between_two_leaders_is_found_absent() {
    let (mut l, vm) = (Lead::new(), key(1));
    l.inventory("hv1", vec![clustered(&vm, "hv1")]);
    l.follow = PlacementTracker::new(GRACE);
    assert_eq!(l.follow.sought("cluster", &l.w.state), vec![], "its host has not reported");
    l.inventory("hv1", vec![]);
    l.searched(10, &ALL, &vm, false);
    l.searched(70, &ALL, &vm, false);
    assert!(l.w.state.vms[&vm].gone_since_ms.is_some());
}

#[test]
fn f21_a_side_of_a_failover_that_no_host_has_is_gone_long_before_it_is_absent() {
    let mut l = Lead::new();
    l.follow = PlacementTracker::new(GRACE);
    let [original, standby, other] = [1, 2, 3].map(key);
    l.inventory("hv1", vec![clustered(&original, "hv1"), clustered(&other, "hv1")]);
    l.inventory("hv2", vec![clustered(&standby, "hv2")]);
    let report = StandbyReport {
        phase: StandbyPhase::FailedOver.into(),
        guid: standby.guid.to_string(),
        revision: 1,
        ..StandbyReport::default()
    };
    for change in [
        StandbyChange::Add { vm: original.clone(), host: "hv2".into() },
        StandbyChange::Report { vm: original.clone(), host: "hv2".into(), report },
    ] {
        l.w.apply(Change::Standby(Box::new(change)));
    }
    for host in ALL {
        l.inventory(host, vec![]);
    }

    for (second, is_gone) in [(1, false), (5, false), (20, true)] {
        for vm in [&original, &standby, &other] {
            l.searched(second, &ALL, vm, false);
            let is_marked = l.w.state.vms[vm].gone_since_ms.is_some();
            assert_eq!(is_marked, is_gone && *vm != other, "{vm} after {second} s");
        }
    }
}
