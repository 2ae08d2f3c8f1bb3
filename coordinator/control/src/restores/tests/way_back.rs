//! No plan discards the present state of a VM silently.

use outrider_state::jobs::{RollbackScope, WayBackChoice};

use super::rollback::rollback;
use super::*;

/// Each makes it impossible to store the state of the VM.
const OBSTACLES: [fn(&mut Site, &VmKey); 4] = [
    |site, _| site.world.state.members.level = outrider_state::levels::FLOOR,
    |site, _| {
        let host = site.world.state.hosts.get_mut("hv1").expect("known");
        let features = &mut host.capabilities.as_mut().expect("reported").features;
        features.retain(|name| name != HostFeature::WayBack.as_str());
    },
    |site, vm| site.world.state.vms.get_mut(vm).expect("listed").held_back = "it is broken".into(),
    |site, _| {
        site.live.write_outage = vec!["s1".into()];
        site.live.write_outage_ms = 60_000;
    },
];

fn discarding(mut spec: RestoreSpec) -> RestoreSpec {
    spec.options.way_back = WayBackChoice::Skip;
    spec
}

fn stores_state(site: &Site, planned: &PlannedVm) -> bool {
    let restore = planned.restore.as_ref().expect("planned");

    outline(&site.world.state, restore).expect("outlined").way_back.is_some()
}

#[test]
fn only_an_overwrite_without_discard_stores_the_present_state() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);

    for spec in [in_place(), rollback(RollbackScope::Everything)] {
        assert!(stores_state(&site, &site.plan(point, &spec)));
        assert!(!stores_state(&site, &site.plan(point, &discarding(spec))));
    }
    assert!(!stores_state(&site, &site.plan(point, &copy_named("copy"))));

    site.world.state.vms.get_mut(&vm).expect("listed").gone_since_ms = Some(1);
    let recovery = site.plan(point, &in_place());
    assert!(!stores_state(&site, &recovery));
    assert!(!recovery.restore.expect("planned").options.keep_replaced);
}

#[test]
fn without_a_way_back_a_replacement_keeps_the_files_and_a_rollback_needs_discard() {
    for obstruct in OBSTACLES {
        let mut site = Site::new([100, 100]);
        let (vm, point) = site.vm(1, &["V1"]);
        obstruct(&mut site, &vm);

        let replacement = site.plan(point, &in_place());
        assert_eq!(replacement.step, Step::Restore);
        assert!(replacement.findings.warnings.concat().contains("cannot be stored"));
        assert!(replacement.restore.expect("planned").options.keep_replaced);

        let spec = rollback(RollbackScope::Everything);
        let refused = site.plan(point, &spec);
        assert_eq!(refused.step, Step::Blocked);
        assert!(refused.findings.obstacles.concat().contains("--discard"));

        for spec in [spec, in_place()] {
            let planned = site.plan(point, &discarding(spec));
            assert_eq!(planned.step, Step::Restore);
            assert!(!planned.restore.expect("planned").options.keep_replaced);
        }
    }
}
