//! Which VMs a repeated request skips.

use outrider_proto::error_code;
use outrider_state::inventory::vms::VmReport;

use super::*;
use crate::restores::skips::{LISTING_DELAY_MS, RESUME_WINDOW_MS};

fn group_in_place() -> RestoreSpec {
    let mut spec = RestoreSpec { selection: Selection::GroupMember, ..in_place() };
    spec.options.keep_guid = true;
    spec
}

#[test]
fn a_repeated_replacement_skips_a_vm_only_until_the_request_is_finished() {
    let mut site = Site::new([100, 100]);
    let (first_vm, first_point) = site.vm(1, &["V1"]);
    let (second_vm, second_point) = site.vm(2, &["V1"]);
    let points = [first_point, second_point];
    let mut spec = RestoreSpec { selection: Selection::GroupMember, ..in_place() };
    spec.options.keep_guid = true;
    let steps =
        |site: &Site| Vec::from_iter(site.plan_all(&points, &spec).vms.iter().map(|vm| vm.step));

    let interrupted = site.plan_all(&points, &spec);
    let first_job = site.complete(&interrupted.vms[0], None, &first_vm);
    assert_eq!(steps(&site), [Step::There(Some(first_job)), Step::Restore]);

    site.world.now += RESUME_WINDOW_MS;
    assert_eq!(steps(&site), [Step::Restore; 2], "it is too late to be the same request");
    site.world.now -= RESUME_WINDOW_MS;

    let resumed = site.plan_all(&points, &spec);
    site.complete(&resumed.vms[1], resumed.resumed_run, &second_vm);
    assert_eq!(steps(&site), [Step::Restore; 2], "this is a second rollback");
}

#[test]
fn the_copy_of_another_point_never_counts_as_done() {
    let mut site = Site::new([100, 100]);
    let (vm, older_point) = site.vm(1, &["V1"]);
    let newer_point = site.back_up(&vm, 1);
    let spec = RestoreSpec { selection: Selection::ListedWithPoint, ..copy_named("vm2") };

    let planned = site.plan(newer_point, &spec);
    let copy = site.world.vm(2, &planned.host);
    let job = site.complete(&planned, None, &copy);

    assert_eq!(site.plan(newer_point, &spec).step, Step::There(Some(job)));
    assert_eq!(site.plan(older_point, &spec).step, Step::Blocked);

    let mut started = spec.clone();
    started.options.power_on = true;
    let obstacles = site.plan(newer_point, &started).findings.obstacles.concat();
    assert!(obstacles.contains("but without --power-on"), "{obstacles}");
}

#[test]
fn a_repeated_replacement_spares_a_restored_vm_that_was_backed_up_or_renamed_since() {
    let mut site = Site::new([100, 100]);
    let (restored_vm, old_point) = site.vm(1, &["V1"]);
    let (missing_vm, missing_point) = site.vm(2, &["V1"]);
    let spec = group_in_place();
    let interrupted = site.plan_all(&[old_point, missing_point], &spec);
    site.complete(&interrupted.vms[0], None, &restored_vm);

    site.world.now += 60_000;
    let points = [site.back_up(&restored_vm, 1), missing_point];
    let steps =
        |site: &Site| Vec::from_iter(site.plan_all(&points, &spec).vms.iter().map(|vm| vm.step));
    assert_eq!(steps(&site), [Step::There(None), Step::Restore]);

    site.world.apply(Change::VmSeen(Box::new(sighting(&restored_vm, "renamed"))));
    assert_eq!(steps(&site), [Step::There(None), Step::Restore]);

    let resumed = site.plan_all(&points, &spec);
    site.complete(&resumed.vms[1], resumed.resumed_run, &missing_vm);
    assert_eq!(steps(&site), [Step::Blocked, Step::Restore], "the first one has new work");
}

#[test]
fn a_replacement_of_other_vms_does_not_finish_an_earlier_one() {
    let mut site = Site::new([100, 100]);
    let [first, second, third] = [1, 2, 3].map(|number| site.vm(number, &["V1"]));
    let spec = group_in_place();
    let earlier = site.plan_all(&[first.1, second.1], &spec);
    let run = site.complete(&earlier.vms[0], None, &first.0);
    site.start(&earlier.vms[1], Some(run));

    let other = site.plan_all(&[first.1, third.1], &spec);
    assert_eq!((other.vms[0].step, other.vms[1].step), (Step::Blocked, Step::Restore));
    assert_eq!(other.resumed_run, None);

    site.complete(&other.vms[1], None, &third.0);
    let repeated = site.plan_all(&[first.1, third.1], &spec);
    assert!(repeated.vms[0].findings.obstacles.concat().contains("--again"));
}

#[test]
fn a_copy_in_another_folder_or_under_another_name_does_not_count_as_done() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let spec = RestoreSpec { selection: Selection::Listed, ..copy_named("vm2") };
    let planned = site.plan(point, &spec);
    let copy = site.world.vm(2, &planned.host);
    site.complete(&planned, None, &copy);

    let elsewhere = RestoreSpec { folder: "V2/copy".into(), ..spec.clone() };
    assert!(site.plan(point, &elsewhere).findings.obstacles.concat().contains("another folder"));

    site.world.apply(Change::VmSeen(Box::new(sighting(&copy, "renamed"))));
    assert_eq!(site.plan(point, &spec).step, Step::Restore);
}

#[test]
fn a_copy_that_has_left_the_list_is_made_again() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let spec = RestoreSpec { selection: Selection::Listed, ..copy_named("vm2") };
    let planned = site.plan(point, &spec);
    let copy = site.world.vm(2, &planned.host);
    let job = site.complete(&planned, None, &copy);

    site.world.state.vms.remove(&copy);
    assert_eq!(site.plan(point, &spec).step, Step::There(Some(job)), "it may not be listed yet");

    site.world.now += LISTING_DELAY_MS;
    assert_eq!(site.plan(point, &spec).step, Step::Restore);
}

fn steps_of(site: &Site, points: &[PointId], spec: &RestoreSpec) -> Vec<Step> {
    site.plan_all(points, spec).vms.iter().map(|vm| vm.step).collect()
}

#[test]
fn a_request_with_other_vms_or_points_is_not_a_repetition() {
    let mut site = Site::new([100, 100]);
    let [first, second, third] = [1, 2, 3].map(|number| site.vm(number, &["V1"]));
    let later_point = site.back_up(&second.0, 1);
    let spec = RestoreSpec { pins_point: true, ..group_in_place() };
    let earlier = site.plan_all(&[first.1, second.1], &spec);
    let run = site.complete(&earlier.vms[0], None, &first.0);

    assert_eq!(steps_of(&site, &[second.1, first.1], &spec)[1], Step::There(Some(run)));
    for points in [&[first.1, third.1][..], &[first.1, second.1, third.1], &[first.1, later_point]]
    {
        assert_eq!(steps_of(&site, points, &spec)[0], Step::Blocked);
    }

    site.complete(&earlier.vms[1], Some(run), &second.0);
    assert_eq!(steps_of(&site, &[first.1, later_point], &spec), [Step::Blocked, Step::Restore]);

    site.world.now += RESUME_WINDOW_MS;
    assert_eq!(steps_of(&site, &[first.1, later_point], &spec), [Step::Restore; 2]);
}

#[test]
fn a_request_with_a_vm_that_has_no_point_is_unfinished_and_replaces_nothing_twice() {
    let mut site = Site { unresolved_vms: 1, ..Site::new([100, 100]) };
    let (vm, point) = site.vm(1, &["V1"]);
    let job = site.complete(&site.plan(point, &group_in_place()), None, &vm);

    assert_eq!(site.plan(point, &group_in_place()).step, Step::There(Some(job)));

    // The operator has forgotten the other VM.
    site.unresolved_vms = 0;
    assert_eq!(site.plan(point, &group_in_place()).step, Step::Blocked);
}

#[test]
fn a_running_job_that_deletes_the_old_disks_does_not_count_for_a_request_to_keep_them() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let mut spec = group_in_place();
    site.start(&site.plan(point, &spec), None);
    assert!(matches!(site.plan(point, &spec).step, Step::UnderWay(_)));

    spec.options.keep_replaced = true;
    assert!(site.plan(point, &spec).findings.obstacles.concat().contains("--keep-replaced"));
}

#[test]
fn a_running_test_counts_only_for_its_own_point() {
    let mut site = Site::new([100, 100]);
    let (vm, old_point) = site.vm(1, &["V1"]);
    let new_point = site.back_up(&vm, 1);
    let spec = RestoreSpec { kind: RestoreKind::Test(Default::default()), ..RestoreSpec::plain() };
    site.start(&site.plan(new_point, &spec), None);

    assert!(matches!(site.plan(new_point, &spec).step, Step::UnderWay(_)));
    assert_eq!(site.plan(old_point, &spec).step, Step::Blocked);
}

#[test]
fn a_vm_that_was_restored_alone_meanwhile_counts_for_the_interrupted_request() {
    let mut site = Site::new([100, 100]);
    let [first, second, third] = [1, 2, 3].map(|number| site.vm(number, &["V1"]));
    let points = [first.1, second.1, third.1];
    let spec = group_in_place();
    let alone = RestoreSpec { selection: Selection::Only, ..group_in_place() };
    site.complete(&site.plan_all(&points, &spec).vms[0], None, &first.0);

    let job = site.complete(&site.plan(second.1, &alone), None, &second.0);
    assert_eq!(steps_of(&site, &points, &spec)[1..], [Step::There(Some(job)), Step::Restore]);

    let resumed = site.plan_all(&points, &spec);
    site.complete(&resumed.vms[2], resumed.resumed_run, &third.0);
    assert_eq!(steps_of(&site, &points, &spec), [Step::Restore; 3], "this is a second rollback");
}

#[test]
fn a_request_with_a_job_that_has_completed_with_an_error_stays_unfinished() {
    for code in [error_code::NOT_BOOTED.code, error_code::ZERO_FILLED.code] {
        let mut site = Site::new([100, 100]);
        let [first, second] = [1, 2].map(|number| site.vm(number, &["V1"]));
        let points = [first.1, second.1];
        let spec = group_in_place();

        let planned = site.plan_all(&points, &spec);
        let run = site.complete(&planned.vms[0], None, &first.0);
        let job = site.start(&planned.vms[1], Some(run));
        site.end(job, "hv1", &second.0, code);
        assert_eq!(steps_of(&site, &points, &spec), [Step::There(Some(run)), Step::Blocked]);

        let alone = RestoreSpec { selection: Selection::Only, ..group_in_place() };
        let job = site.complete(&site.plan(second.1, &alone), None, &second.0);
        assert_eq!(steps_of(&site, &points, &spec), [run, job].map(|id| Step::There(Some(id))));
    }
}

#[test]
fn a_vm_that_a_cancelled_job_has_left_is_not_replaced_again() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let job = site.start(&site.plan(point, &group_in_place()), None);
    site.world.lease(job, "hv1");

    site.world.apply(Change::Cancel { job, by: "ann".into() });
    site.end(job, "hv1", &vm, "");

    assert_eq!(site.plan(point, &group_in_place()).step, Step::Blocked);
}

#[test]
fn a_vm_that_has_run_since_its_restore_is_replaced_again_only_with_that_option() {
    for selection in SELECTIONS {
        let mut site = Site::new([100, 100]);
        let (vm, other_point) = site.vm(1, &["V1"]);
        let point = site.back_up(&vm, 1);
        let spec = RestoreSpec { selection, ..group_in_place() };
        let is_refused = |site: &Site, point| risk_options(&site.plan(point, &spec)) == ["--again"];
        let report = |site: &mut Site, state: &str| {
            let report = VmReport { state: state.into(), ..sighting(&vm, "vm1") };
            site.world.apply(Change::VmSeen(Box::new(report)));
        };

        site.complete(&site.plan(point, &spec), None, &vm);
        report(&mut site, "off");
        assert!(!is_refused(&site, point));

        report(&mut site, "running");
        report(&mut site, "off");
        assert!(is_refused(&site, point));
        assert_eq!(is_refused(&site, other_point), selection != Selection::Only);

        site.world.now += RESUME_WINDOW_MS;
        assert!(is_refused(&site, point) && !is_refused(&site, other_point));

        let request = api::RestoreRequest { again: true, ..Default::default() };
        assert_eq!(site.plan(point, &RestoreSpec { request, ..spec }).step, Step::Restore);
    }
}

#[test]
fn the_copy_of_another_request_counts_neither_as_done_nor_as_under_way() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let listed = |name| RestoreSpec { selection: Selection::Listed, ..copy_named(name) };

    let planned = site.plan(point, &copy_named("vm2"));
    let copy = site.world.vm(2, &planned.host);
    site.complete(&planned, None, &copy);
    assert_eq!(site.plan(point, &listed("vm2")).step, Step::Blocked);

    site.start(&site.plan(point, &copy_named("vm3")), None);
    let elsewhere = RestoreSpec { hosts: vec!["hv2".into()], ..listed("vm3") };
    let mut connected = listed("vm3");
    connected.request.connect = true;
    for spec in [elsewhere, connected] {
        assert_eq!(site.plan(point, &spec).step, Step::Blocked);
    }
}

#[test]
fn a_command_that_waits_is_unfinished_until_it_has_confirmed_its_success() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let spec = RestoreSpec { will_confirm: true, ..group_in_place() };

    let job = site.complete(&site.plan(point, &spec), None, &vm);
    assert_eq!(site.plan(point, &spec).step, Step::There(Some(job)));

    site.world.apply(Change::ConfirmRestores { jobs: vec![job] });
    assert_eq!(site.plan(point, &spec).step, Step::Restore);
}

#[test]
fn a_vm_that_was_restored_alone_beforehand_is_blocked_once_it_has_run() {
    let mut site = Site::new([100, 100]);
    let [urgent, other] = [1, 2].map(|number| site.vm(number, &["V1"]));
    let points = [urgent.1, other.1];
    let spec = group_in_place();
    let report = |site: &mut Site, state: &str| {
        let report = VmReport { state: state.into(), ..sighting(&urgent.0, "vm1") };
        site.world.apply(Change::VmSeen(Box::new(report)));
    };

    let alone = RestoreSpec { selection: Selection::Only, ..group_in_place() };
    site.complete(&site.plan(urgent.1, &alone), None, &urgent.0);
    report(&mut site, "off");
    assert_eq!(steps_of(&site, &points, &spec), [Step::Restore; 2]);

    report(&mut site, "running");
    assert_eq!(steps_of(&site, &points, &spec), [Step::Blocked, Step::Restore]);

    let job = site.complete(&site.plan_all(&points, &spec).vms[1], None, &other.0);
    assert_eq!(steps_of(&site, &points, &spec), [Step::Blocked, Step::There(Some(job))]);
}

#[test]
fn an_unfinished_request_whose_time_has_moved_on_replaces_nothing_twice() {
    let mut site = Site::new([100, 100]);
    let [first, second] = [1, 2].map(|number| site.vm(number, &["V1"]));
    let [points, later_points] = [1, 2].map(|_| {
        site.world.now += 1;
        [&first.0, &second.0].map(|vm| site.back_up(vm, 1))
    });
    site.world.now += 1;

    let spec = RestoreSpec { pins_point: true, ..group_in_place() };
    let planned = site.plan_all(&points, &spec);
    let run = site.complete(&planned.vms[0], None, &first.0);
    assert_eq!(steps_of(&site, &later_points, &spec), [Step::Blocked, Step::Restore]);
    assert_eq!(steps_of(&site, &[first.1, second.1], &spec), [Step::Restore; 2], "further back");

    site.complete(&planned.vms[1], Some(run), &second.0);
    assert_eq!(steps_of(&site, &later_points, &spec), [Step::Restore; 2], "it is finished");
}

#[test]
fn a_replacement_does_not_count_as_done_what_a_request_without_it_has_restored() {
    let mut site = Site::new([100, 100]);
    let [first, second] = [1, 2].map(|number| site.vm(number, &["V1"]));
    let points = [first.1, second.1];
    let spec = RestoreSpec { will_confirm: true, ..group_in_place() };

    let mut planned = site.plan_all(&points, &spec);
    planned.vms[0].restore.as_mut().expect("a restore").options.overwrite = false;
    site.complete(&planned.vms[0], None, &first.0);

    assert_eq!(steps_of(&site, &points, &spec), [Step::Blocked, Step::Restore]);
}
