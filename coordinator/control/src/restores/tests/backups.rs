//! A restore in place comes before the backups of its VM.

use outrider_state::Refusal;

use super::*;
use crate::schedule::{JobPlanner, ScheduleDecision};
use crate::settings::JobLimits;

fn is_cancelled(site: &Site, job: JobId) -> bool {
    site.world.state.jobs.get(job).expect("kept").is_cancelled()
}

#[test]
fn a_restore_in_place_cancels_a_running_backup_which_then_cannot_commit() {
    for selection in SELECTIONS {
        for kind in [RestoreKind::Vm, RestoreKind::Instant] {
            let mut site = Site::new([100, 100]);
            let (vm, point) = site.vm(1, &["V1"]);
            let (backup, epoch) = site.world.leased(&vm, "hv1");
            let proposal = Box::new(site.world.proposal(backup, epoch));

            let planned = site.plan(point, &RestoreSpec { selection, kind, ..in_place() });
            assert!(planned.findings.warnings.concat().contains("cancels the VM's running backup"));
            site.start(&planned, None);

            assert!(is_cancelled(&site, backup));
            assert!(matches!(site.world.apply(Change::Commit(proposal)), Outcome::Superseded(_)));
            assert!(matches!(site.world.backup(&vm), Err(Refusal::Busy { .. })));
        }
    }
}

#[test]
fn a_copy_and_a_restore_with_an_obstacle_cancel_nothing() {
    let mut site = Site::new([100, 100]);
    let (vm, point) = site.vm(1, &["V1"]);
    let backup = site.world.backup(&vm).expect("queued");

    site.start(&site.plan(point, &copy_named("copy")), None);
    assert!(!is_cancelled(&site, backup));

    site.live.attached.remove("hv1");
    let planned = site.plan(point, &in_place());
    assert!(matches!(planned.findings.refusal, Some(PlanRefusal::KeepsBackup { .. })));
    assert!(!planned.findings.warnings.concat().contains("cancels"));
}

#[test]
fn another_vm_that_is_replaced_loses_its_present_and_its_later_backups() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let copy = site.world.vm(2, "hv2");
    let backup = site.world.backup(&copy).expect("queued");

    let spec = RestoreSpec { replace: Some(copy.clone()), ..copy_named("vm2") };
    site.start(&site.plan(point, &spec), None);
    assert!(is_cancelled(&site, backup));

    let later_backup = site.world.backup(&copy).expect("queued");
    let Site { world, live, .. } = &site;
    let decisions =
        JobPlanner::default().tick(&world.state, live, &JobLimits::default(), world.now);
    let is_skipped = |decision: &ScheduleDecision| matches!(decision, ScheduleDecision::Skip { job, .. } if *job == later_backup);
    assert!(decisions.iter().any(is_skipped), "{decisions:?}");
}
