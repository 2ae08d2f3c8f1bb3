//! A VM gets the same host and the same checks, however the request names it.

use super::*;

#[test]
fn a_silent_host_blocks_its_vm_unless_only_other_hosts_are_named() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    site.live.attached.remove("hv1");

    for selection in SELECTIONS {
        for options in [RestoreOptions::default(), in_place().options] {
            let step = |hosts: &[&str]| {
                let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
                let options = options.clone();
                site.plan(point, &RestoreSpec { selection, hosts, options, ..in_place() }).step
            };

            let steps = [step(&[]), step(&["hv1", "hv2"]), step(&["hv2"])];
            assert_eq!(steps, [Step::Blocked, Step::Blocked, Step::Restore], "{selection:?}");
        }
    }
}

#[test]
fn the_vm_of_a_host_that_its_cluster_calls_down_is_recovered_on_another_node() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    site.world.apply(Change::HostDown { host: "hv1".into() });

    for selection in SELECTIONS {
        for spec in [RestoreSpec::plain(), in_place()] {
            let planned = site.plan(point, &RestoreSpec { selection, ..spec });

            assert_eq!((planned.step, planned.host.as_str()), (Step::Restore, "hv2"));
            assert!(planned.restore.expect("planned").options.keep_guid);
        }
    }
}

#[test]
fn a_lost_vm_goes_to_a_paused_node_only_if_that_is_named() {
    for selection in SELECTIONS {
        let mut site = Site::new([100, 100]);
        let (vm, point) = site.vm(1, &["V1"]);
        site.world.apply(Change::VmGone { vm });
        let spec = RestoreSpec { selection, ..RestoreSpec::plain() };

        site.facts.rooms.get_mut("hv1").expect("it answers").is_paused = true;
        assert_eq!(site.plan(point, &spec).host, "hv2");

        site.facts.rooms.get_mut("hv2").expect("it answers").is_paused = true;
        assert!(site.plan(point, &spec).findings.obstacles.concat().contains("paused"));

        let named = RestoreSpec { hosts: vec!["hv1".into()], ..spec };
        assert_eq!(site.plan(point, &named).step, Step::Restore);
    }
}
