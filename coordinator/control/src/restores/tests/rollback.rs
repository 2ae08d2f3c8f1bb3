//! A rollback is a restore in place that makes no VM.

use outrider_state::jobs::RollbackScope;

use super::*;

pub(super) fn rollback(scope: RollbackScope) -> RestoreSpec {
    RestoreSpec { kind: RestoreKind::Rollback(scope), ..in_place() }
}

/// The volume has no room for a second copy of the VM's disk.
fn crowded_site() -> (Site, VmKey, PointId) {
    let mut site = Site::new([3, 3]);
    let (vm, point) = site.vm(1, &["V1"]);
    (site, vm, point)
}

fn refusal_of(site: &Site, point: PointId) -> String {
    let planned = site.plan(point, &rollback(RollbackScope::Everything));

    assert!(planned.restore.is_none());
    planned.findings.refusal.expect("refused").to_string()
}

#[test]
fn a_rollback_places_no_disks_keeps_the_guid_and_cancels_the_backup() {
    for selection in SELECTIONS {
        let (mut site, vm, point) = crowded_site();
        let backup = site.world.backup(&vm).expect("queued");

        let spec = RestoreSpec { selection, ..rollback(RollbackScope::Everything) };
        let planned = site.plan(point, &spec);
        assert_eq!((planned.step, planned.needed_bytes), (Step::Restore, 0));
        assert_eq!(planned.findings.warnings, ["This cancels the VM's queued backup."]);

        let restore = planned.restore.as_ref().expect("planned");
        let outline = outline(&site.world.state, restore).expect("outlined");
        assert_eq!((outline.intent.as_str(), outline.guid), ("rollback", vm.guid.to_string()));
        assert!(outline.replaces.is_empty() && outline.disks.is_empty());

        site.start(&planned, None);
        assert!(site.world.state.jobs.get(backup).expect("kept").is_cancelled());
    }
}

#[test]
fn each_refusal_names_the_way_out() {
    let (mut site, _, point) = crowded_site();
    site.live.attached.remove("hv1");
    assert!(refusal_of(&site, point).contains("does not answer"));

    let (mut site, vm, point) = crowded_site();
    site.world.state.vms.get_mut(&vm).expect("listed").gone_since_ms = Some(1);
    assert!(refusal_of(&site, point).contains("`outrider restore --vm vm1`"));

    let (mut site, _, point) = crowded_site();
    let host = site.world.state.hosts.get_mut("hv1").expect("known");
    host.capabilities.as_mut().expect("reported").features.clear();
    assert!(refusal_of(&site, point).contains("`outrider restore --overwrite`"));
}

#[test]
fn a_quick_rollback_without_a_base_says_that_it_compares_everything() {
    let (site, _, point) = crowded_site();

    let planned = site.plan(point, &rollback(RollbackScope::TrackedChanges));

    assert_eq!(planned.step, Step::Restore);
    assert!(planned.findings.warnings.concat().contains("in spite of --quick"));
}

#[test]
fn a_running_rollback_stands_only_for_a_request_that_wants_no_more() {
    let (mut site, _, point) = crowded_site();
    let quick = rollback(RollbackScope::TrackedChanges);
    site.start(&site.plan(point, &quick), None);

    assert!(matches!(site.plan(point, &quick).step, Step::UnderWay(_)));
    assert_eq!(site.plan(point, &rollback(RollbackScope::Everything)).step, Step::Blocked);
    assert_eq!(site.plan(point, &in_place()).step, Step::Blocked);
}

#[test]
fn the_downtime_follows_the_bytes() {
    let (site, vm, _) = crowded_site();
    let downtime_ms = |read, write| expected_downtime_ms(&site.world.state, &vm, read, write);

    assert_eq!(downtime_ms(0, 0), 5_000);
    assert_eq!(downtime_ms(1400 << 20, 200 << 20), 15_000);
}
