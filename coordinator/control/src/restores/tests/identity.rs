//! Whether a restored VM is its original again, or a harmless copy.

use super::*;

fn options_of(vm: PlannedVm) -> RestoreOptions {
    vm.restore.expect("planned").options
}

#[test]
fn a_replaced_or_recovered_vm_keeps_its_guid_and_its_network_unless_told_otherwise() {
    for selection in SELECTIONS {
        let mut site = Site::new([100, 100]);
        let (vm, point) = site.vm(1, &["V1"]);
        let replaced = options_of(site.plan(point, &RestoreSpec { selection, ..in_place() }));

        site.world.apply(Change::VmGone { vm });
        let spec = RestoreSpec { selection, ..RestoreSpec::plain() };
        let recovered = options_of(site.plan(point, &spec));
        for options in [replaced, recovered] {
            assert!(options.keep_guid && !options.disconnect, "{options:?}");
        }

        let request = api::RestoreRequest { new_guid: true, ..Default::default() };
        let renewed = options_of(site.plan(point, &RestoreSpec { request, ..spec }));
        assert!(!renewed.keep_guid && !renewed.keep_addresses);
    }
}

#[test]
fn a_vm_whose_guid_a_replica_has_keeps_its_addresses() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let replica = VmKey { role: outrider_proto::ids::VmRole::Replica, ..vm.clone() };
    site.world.apply(Change::VmSeen(Box::new(sighting(&replica, "replica"))));
    site.world.apply(Change::VmGone { vm });

    let options = options_of(site.plan(point, &RestoreSpec::plain()));
    assert!(!options.keep_guid && options.keep_addresses, "{options:?}");
}

#[test]
fn a_clustered_vm_that_replaces_the_copy_from_a_drill_gets_a_role() {
    for (was_clustered, role) in [(true, "create"), (false, "none")] {
        let mut site = Site::new([100, 100]);
        let (vm, point) = site.vm(1, &["V1"]);
        let copy = site.world.vm(2, "hv2");
        site.world.apply(Change::VmSeen(Box::new(sighting(&copy, "vm1"))));
        site.world.apply(Change::VmGone { vm: vm.clone() });

        let state = &mut site.world.state;
        state.hosts.get_mut("hv2").expect("known").cluster_node = Some("hv2".into());
        state.vms.get_mut(&copy).expect("known").clustered = false;
        state.vms.get_mut(&vm).expect("known").clustered = was_clustered;

        let planned =
            site.plan(point, &RestoreSpec { replace: Some(copy), ..RestoreSpec::plain() });
        let shown = outline(&site.world.state, planned.restore.as_ref().expect("planned"));
        assert_eq!(shown.expect("an outline").cluster_role, role);
    }
}

#[test]
fn a_copy_is_disconnected_while_its_original_exists_whether_or_not_either_runs() {
    for (original_state, power_on) in [("running", true), ("running", false), ("off", true)] {
        let mut site = Site::new([100, 100]);
        let (vm, point) = site.vm(1, &["V1"]);
        site.world.state.vms.get_mut(&vm).expect("known").state = original_state.into();
        let mut spec = copy_named("twin");
        spec.options.power_on = power_on;

        let options = options_of(site.plan(point, &spec));
        assert!(options.disconnect && !options.keep_guid && !options.keep_addresses);

        let request = api::RestoreRequest { connect: true, ..Default::default() };
        let connected = site.plan(point, &RestoreSpec { request, ..spec.clone() });
        assert_eq!(connected.step, Step::Restore);
        assert!(!options_of(connected).disconnect);

        site.world.apply(Change::VmGone { vm });
        assert!(!options_of(site.plan(point, &spec)).disconnect);
    }
}

#[test]
fn a_choice_of_switches_must_take_every_adapter_of_a_copy_off_its_network() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let with_switch = |from: &str| {
        let mut spec = copy_named("twin");
        spec.options.switches = vec![(from.into(), "Test".into())];
        spec
    };
    assert_eq!(site.plan(point, &with_switch("*")).step, Step::Restore);

    let unanswered = site.plan(point, &with_switch("LAN"));
    assert_eq!(unanswered.question, Some(PointQuestion::Network));
    assert_eq!(risk_options(&unanswered), ["--connect"]);

    for (keeps_a_switch, step) in [(true, Step::Blocked), (false, Step::Restore)] {
        let facts = PointFacts { keeps_a_switch: Some(keeps_a_switch), ..PointFacts::default() };
        site.facts.points.insert((point, "twin".into()), facts);
        assert_eq!(site.plan(point, &with_switch("LAN")).step, step);
    }
}

#[test]
fn another_host_makes_no_twin_of_a_vm_that_may_be_healthy() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let elsewhere = |selection, spec| RestoreSpec { selection, hosts: vec!["hv2".into()], ..spec };

    let of_group = elsewhere(Selection::GroupMember, RestoreSpec::plain());
    assert_eq!(site.plan(point, &of_group).step, Step::There(None));
    for selection in SELECTIONS {
        assert_eq!(risk_options(&site.plan(point, &elsewhere(selection, in_place()))), ["--force"]);
    }

    // Only its agent has stopped.
    site.world.state.hosts.get_mut("hv1").expect("known").cluster_node = Some("hv1".into());
    site.live.attached.remove("hv1");
    assert_eq!(risk_options(&site.plan(point, &of_group)), ["--force"]);

    site.world.apply(Change::HostDown { host: "hv1".into() });
    assert_eq!(site.plan(point, &of_group).step, Step::Restore);
}
