//! Where the disks go, and whether they fit.

use super::*;

#[test]
fn a_restore_is_refused_for_space_only_after_its_disks_were_measured() {
    let mut site = Site::new([8, 100]);
    let (_, point) = site.vm(1, &["V1"]);

    let draft = site.plan(point, &in_place());
    assert_eq!((draft.step, draft.question), (Step::Restore, Some(PointQuestion::Sizes)));

    site.measure(&draft, 6);
    let fitting = site.plan(point, &in_place());
    assert_eq!(fitting.step, Step::Restore);
    assert!(fitting.findings.warnings.iter().all(|warning| warning.contains("MAC addresses")));

    site.measure(&draft, 7);
    let refusal = site.plan(point, &in_place()).findings.refusal.expect("it needs the reserve");
    assert!(matches!(refusal, PlanRefusal::NoSpace { .. }), "{refusal}");
    assert!(refusal.to_string().contains("--to"), "{refusal}");
}

#[test]
fn copies_and_tests_go_to_a_volume_with_room_beside_the_restores_of_other_hosts() {
    let mut site = Site::new([15, 14]);
    let (_, point) = site.vm(1, &["V1"]);
    let on_second_host = |name| RestoreSpec { hosts: vec!["hv2".into()], ..copy_named(name) };
    let test =
        RestoreSpec { kind: RestoreKind::Test(TestRestore::default()), ..RestoreSpec::plain() };

    let first = site.plan(point, &copy_named("first"));
    assert_eq!(volumes_of(&first), ["V1"]);
    let first_job = site.start(&first, None);
    assert_eq!(volumes_of(&site.plan(point, &test)), ["V2"]);

    let second = site.plan(point, &on_second_host("second"));
    assert_eq!(volumes_of(&second), ["V2"]);
    let second_job = site.start(&second, None);

    let third = site.plan(point, &on_second_host("third"));
    site.measure(&third, 10);
    assert_eq!(site.plan(point, &on_second_host("third")).step, Step::Blocked);

    // What an agent reports replaces what was planned. Only the later job counts the other.
    site.world.lease(first_job, "hv1");
    site.world.lease(second_job, "hv2");
    let rest = vec![rpc::SpaceClaim { volume: "V1".into(), bytes: GIB }];
    site.live.space_claims.insert(first_job, rest.clone());
    assert_eq!(site.plan(point, &on_second_host("third")).step, Step::Restore);

    let state = &site.world.state;
    let claims = |job| claims_before(state, &site.live, state.jobs.get(job).expect("it runs"));
    assert_eq!((claims(first_job), claims(second_job)), (Vec::new(), rest));
}

#[test]
fn many_vms_are_spread_over_hosts_that_share_their_volumes() {
    let mut site = Site::new([15, 14]);
    let points = [1, 2, 3].map(|number| {
        let (vm, point) = site.vm(number, &["V1"]);
        site.world.apply(Change::VmGone { vm });
        point
    });
    let spec = RestoreSpec { selection: Selection::GroupMember, ..RestoreSpec::plain() };
    for draft in site.plan_all(&points, &spec).vms {
        site.measure(&draft, 10);
    }

    let plan = site.plan_all(&points, &spec);

    let outcomes = Vec::from_iter(plan.vms.iter().map(|vm| (vm.step, vm.host.as_str())));
    assert_eq!(outcomes[..2], [(Step::Restore, "hv1"), (Step::Restore, "hv2")]);
    assert_eq!(outcomes[2].0, Step::Blocked);
    let volumes = plan.volumes.iter().map(|volume| (volume.host.as_str(), volume.needed_bytes));
    assert_eq!(Vec::from_iter(volumes), [("cluster", 10 * GIB); 2]);
}

#[test]
fn a_single_disk_keeps_the_reserve_of_its_volume() {
    let mut site = Site::new([11, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let folder = rpc::Room { path: "V1/disk".into(), volume: "V1".into(), ..room("V1", 11) };
    site.facts.rooms.get_mut("hv1").expect("it answers").folders.push(folder);

    let state = &site.world.state;
    let point = state.points.get(&point).expect("committed");
    let scope = &BTreeSet::new();
    let inputs = PlanInputs { state, live: &site.live, facts: &site.facts, scope, now_ms: 0 };
    let mut restore = Restore::copy(point.id, point.manifest, "hv1".into(), "vm1".into());
    restore.folder = "V1/disk".into();

    let mut space_for = |measured_gib: Option<u64>| {
        let facts = measured_gib.map(|gib| PointFacts {
            disks: vec![rpc::DiskPlace {
                disk_id: "disk 0".into(),
                slot: "0".into(),
                needed_bytes: gib * GIB,
                ..rpc::DiskPlace::default()
            }],
            ..PointFacts::default()
        });
        place_single_disk(inputs, &mut restore, &point.disks[0], facts.as_ref())
    };
    assert_eq!(space_for(None), DiskSpace::NeedsMeasuring);
    assert_eq!(space_for(Some(9)), DiskSpace::Granted);
    assert!(matches!(space_for(Some(10)), DiskSpace::Refused(_)));
}

#[test]
fn a_lost_vm_that_fits_on_no_single_volume_is_spread_over_several() {
    let mut site = Site::new([15, 14]);
    let (vm, point) = site.vm(1, &["V1", "V2"]);
    site.world.apply(Change::VmGone { vm });
    let draft = site.plan(point, &RestoreSpec::plain());

    site.measure(&draft, 5);
    assert_eq!(volumes_of(&site.plan(point, &RestoreSpec::plain())), ["V1", "V1"]);

    site.measure(&draft, 10);
    let planned = site.plan(point, &RestoreSpec::plain());
    assert_eq!((planned.step, volumes_of(&planned)), (Step::Restore, vec!["V1", "V2"]));
}

#[test]
fn a_retry_asks_for_kept_disks_although_there_is_room() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let first = site.plan(point, &copy_named("copy"));
    assert_eq!(first.question, None);

    let job = site.start(&first, None);
    outrider_state::testing::attempt(&mut site.world, job, AttemptReport::default(), None);

    assert_eq!(site.plan(point, &copy_named("copy")).question, Some(PointQuestion::Sizes));
}
