//! Standbys with intact files that are not ready.

use outrider_api as api;
use outrider_proto::rpc;
use outrider_proto::standby::standby_name;
use outrider_state::points::Point;

use super::interference::assert_says;
use super::*;
use crate::standby::strays::IdleStandbys;

impl Sites {
    fn shown(&self) -> api::Standby {
        let live = &self.live;
        let mut rows = status::list(self.state(), live, self.leader.w.now);
        rows.retain(|row| row.vm == key(1).to_string());
        rows.remove(0)
    }
}

#[test]
fn a_standby_outside_the_hosts_of_its_policy_is_misplaced() {
    let mut sites = Sites::new(1);
    let (group, _) = sites.state().group_of(&key(1)).expect("a member");
    let policy = StandbyPolicy { hosts: vec!["hv2".into()], ..StandbyPolicy::default() };
    sites.change(StandbyChange::SetPolicy(group, Some(policy)));

    assert_eq!(sites.shown_state(), "misplaced");
    assert_says(&sites.shown().problem, "on host dr1, but its policy names hv2");
    assert_eq!(sites.alarms(), [AlarmCode::StandbyNotReady]);
}

#[test]
fn a_standby_on_the_volume_of_its_original_is_misplaced() {
    let cases = [
        ("cluster", r"C:\ClusterStorage\Volume1", r"c:\clusterstorage\volume1\s", "misplaced"),
        ("cluster", r"C:\ClusterStorage\Volume1", r"C:\ClusterStorage\Volume10\s", "ready"),
        ("cluster", r"C:\ClusterStorage\Volume1", "", "ready"),
        ("dr", r"C:\ClusterStorage\Volume1", r"C:\ClusterStorage\Volume1\s", "ready"),
        ("dr", r"\\filer\vms", r"\\filer\vms\s", "misplaced"),
    ];

    for (realm, volume, folder, expected) in cases {
        let mut sites = Sites::new(1);
        let state = &mut sites.leader.w.state;
        state.hosts.get_mut("dr1").expect("attached").realm = realm.into();
        state.vms[&key(1)].traits.volumes = vec![volume.into()];
        state.standbys.vms[&key(1)].report.folder = folder.into();

        assert_eq!(sites.shown_state(), expected, "{folder} in {realm}");
    }
}

#[test]
fn the_standby_of_a_deleted_vm_is_orphaned_but_not_that_of_a_lost_one() {
    for (is_rebuilt, is_dormant, expected) in
        [(false, false, "ready"), (false, true, "orphaned"), (true, false, "orphaned")]
    {
        let mut sites = Sites::new(1);
        sites.leader.w.apply(Change::VmGone { vm: key(1) });
        sites.leader.w.state.standbys.vms[&key(1)].report.is_dormant = is_dormant;
        if is_rebuilt {
            sites.set_power(&key(7), 1, "running");
        }
        assert_eq!(sites.shown().state, "ready", "it may be migrating");

        sites.leader.w.now += 2 * problems::ABSENCE_GRACE_MS;
        let shown = sites.shown();
        assert_eq!(shown.state, expected);
        assert_eq!(shown.remedy.contains(&key(1).to_string()), expected == "orphaned");
    }
}

#[test]
fn an_idle_standby_on_another_host_is_misplaced_until_that_host_reports_it_gone() {
    let mut sites = Sites::new(1);
    let id = JobId::random();
    sites.leader.w.state.standbys.vms[&key(1)].report.id = id.to_string();
    let facts = rpc::VmFacts {
        vm: Some((&standby_key(1)).into()),
        name: standby_name("vm1", id),
        realized: true,
        ..rpc::VmFacts::default()
    };
    let inventory = rpc::Inventory { vms: vec![facts], ..rpc::Inventory::default() };

    let mut idle = IdleStandbys::default();
    idle.listed("dr1", &inventory);
    assert_eq!(idle.review(sites.state()), []);

    idle.listed("hv2", &inventory);
    sites.change(idle.review(sites.state()).remove(0));
    assert_says(&sites.shown().problem, "moved to host hv2");
    assert_eq!(IdleStandbys::default().review(sites.state()), [], "a new leader knows nothing");

    let gone = rpc::vm_change::What::Gone((&standby_key(1)).into());
    idle.changed("hv2", &rpc::VmChange { what: Some(gone) });
    sites.change(idle.review(sites.state()).remove(0));
    assert_eq!(sites.shown_state(), "ready");
}

#[test]
fn what_an_undo_has_discarded_is_known_whatever_it_is_called() {
    let mut sites = Sites::failed_over(1);
    sites.begin(Kind::Undo, false);
    sites.run(succeed);

    let id = sites.standby(1).to_verify.expect("its last backup");
    let points = &mut sites.leader.w.state.points;
    let point = points.remove(&id).expect("listed");
    points.insert(id, Point { vm_name: "vm1".into(), ..point });
    assert!(sites.state().has_undone_data(&key(1), sites.standby(1)));
}

#[test]
fn a_return_to_the_group_is_known_by_its_field_or_else_by_the_warning_of_an_older_release() {
    let mut sites = Sites::failed_over(2);
    sites.begin(Kind::Failback, true);
    sites.run(only(2, Step::StartOriginal, Verdict::Fail));

    let mut current = sites.standby(1).clone();
    current.last_operation.as_mut().expect("it has returned").warnings.clear();
    assert!(current.follows_failed_failback());

    let without_occasion = Standby { last_occasion: None, ..sites.standby(1).clone() };
    assert!(without_occasion.follows_failed_failback());
    assert!(!Sites::failed_over(1).standby(1).follows_failed_failback());
}
