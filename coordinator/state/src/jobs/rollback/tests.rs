use outrider_proto::ids::{ChunkId, LeaseEpoch, PointId};

use super::*;
use crate::jobs::{JobStage, RestoreKind, RestorePurpose, RollbackScope};
use crate::testing::{World, attempt, backed_up};
use crate::{Change, Outcome};

/// A VM on `hv1` with a base, and the job that rolls it back.
struct Scene {
    world: World,
    vm: VmKey,
    point: PointId,
    job: JobId,
}

impl Scene {
    fn new(scope: RollbackScope) -> Self {
        let mut world = World::new();
        let (vm, point) = backed_up(&mut world, 1, "hv1");

        let (backup, epoch) = world.leased(&vm, "hv1");
        let Outcome::Committed(newest) = world.commit(backup, epoch) else { panic!("no point") };
        world.bind(backup, epoch, newest);
        world.finish(backup, epoch, true, None);

        let mut restore = Restore::copy(point, ChunkId([3; 32]), "hv1".into(), "vm1".into());
        restore.kind = RestoreKind::Rollback(scope);
        restore.options.overwrite = true;
        restore.options.purpose = Some(RestorePurpose::Replace(vm.clone()));
        let job = world.create(&vm, Work::Restore(Box::new(restore))).expect("created");

        Self { world, vm, point, job }
    }

    fn job(&self) -> &Job {
        self.world.state.jobs.get(self.job).expect("kept")
    }

    fn end(&self) -> Option<JobEnd> {
        let JobStage::Ended { end, .. } = self.job().stage else { return None };
        Some(end)
    }

    fn lease(&mut self, host: &str) -> Option<LeaseEpoch> {
        let Outcome::Leased(epoch) = self.world.lease(self.job, host) else { return None };
        Some(epoch)
    }

    fn cancel_attempt(&mut self) {
        let epoch = self.lease("hv1").expect("leased");
        self.world.apply(Change::Cancel { job: self.job, by: "ann".into() });
        self.world.apply(Change::SourcesClosed { job: self.job, epoch });
    }

    fn run_attempt(&mut self, has_happened: bool, host_clean: bool) {
        let restored_vm = has_happened.then(|| self.vm.clone());
        let report = AttemptReport { restored_vm, host_clean, ..AttemptReport::default() };
        attempt(&mut self.world, self.job, report, None);
    }

    fn disks_hold_point(&self) -> bool {
        self.world.state.ancestry_of_disks(&self.vm).expect("known").parent == Some(self.point)
    }
}

#[test]
fn the_disks_decide_how_a_cancelled_rollback_ends() {
    for (has_happened, end) in [(false, JobEnd::Cancelled), (true, JobEnd::Completed)] {
        let mut scene = Scene::new(RollbackScope::Everything);
        scene.cancel_attempt();
        scene.run_attempt(has_happened, true);

        assert_eq!(scene.end(), Some(end));
        assert_eq!(scene.job().data_safe, has_happened);
        assert_eq!(scene.job().warnings.concat().contains("too late"), has_happened);
        assert_eq!(scene.disks_hold_point(), has_happened);
    }
}

#[test]
fn a_failed_rollback_goes_on_until_its_vm_is_whole() {
    let mut scene = Scene::new(RollbackScope::Everything);
    scene.run_attempt(false, true);
    assert_eq!(scene.end(), Some(JobEnd::Failed));

    let mut scene = Scene::new(RollbackScope::Everything);
    scene.run_attempt(false, false);
    scene.run_attempt(true, false);
    assert_eq!(scene.end(), None);

    scene.run_attempt(false, true);
    assert_eq!(scene.end(), Some(JobEnd::Completed));
    assert!(scene.disks_hold_point());
}

#[test]
fn a_rollback_and_its_undo_follow_the_vm_once_the_old_host_has_closed_the_disks() {
    for is_cancelled in [false, true] {
        let mut scene = Scene::new(RollbackScope::Everything);
        let job = scene.job;
        let epoch = scene.lease("hv1").expect("leased");
        scene.world.apply(Change::LeaseLost { job, epoch, why: "silent".into(), not_before_ms: 0 });
        if is_cancelled {
            scene.world.apply(Change::Cancel { job, by: "ann".into() });
        }

        scene.world.place(&scene.vm, "hv2");
        assert_eq!(scene.lease("hv2"), None);

        scene.world.apply(Change::SourcesClosed { job, epoch });
        assert_eq!(scene.lease("hv1"), None);
        assert!(scene.lease("hv2").is_some());
        assert_eq!(scene.job().rollback().expect("a rollback").host, "hv2");
    }
}

#[test]
fn only_a_quick_rollback_asks_for_a_comparison_and_the_next_backup_ends_that() {
    for (scope, is_due) in
        [(RollbackScope::Everything, false), (RollbackScope::TrackedChanges, true)]
    {
        let mut scene = Scene::new(scope);
        scene.run_attempt(true, true);
        let Scene { mut world, vm, .. } = scene;

        assert_eq!(world.state.awaits_comparison(&vm), is_due);
        assert!(world.state.proven_base(&vm, None).is_ok(), "the base stays");

        let (backup, epoch) = world.leased(&vm, "hv1");
        world.commit(backup, epoch);
        assert!(!world.state.awaits_comparison(&vm));
    }
}

#[test]
fn a_base_is_not_proven_after_a_crash_of_its_host() {
    let Scene { mut world, vm, .. } = Scene::new(RollbackScope::TrackedChanges);
    world.apply(Change::TrackingUnproven { vm: vm.clone() });

    assert!(world.state.proven_base(&vm, None).expect_err("unproven").contains("crashed"));
}
