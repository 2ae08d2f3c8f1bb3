use outrider_proto::ids::ChunkId;

use super::*;
use crate::jobs::{AttemptReport, Restore, RestoreKind, RollbackScope};
use crate::retention::RetentionChange;
use crate::testing::{World, backed_up};
use crate::{Change, Outcome};

/// A VM on `hv1` with one backup, and a leased rollback to it.
struct Scene {
    world: World,
    vm: VmKey,
    backup: PointId,
    restore: JobId,
    epoch: LeaseEpoch,
}

impl Scene {
    fn new() -> Self {
        let mut world = World::new();
        let (vm, backup) = backed_up(&mut world, 1, "hv1");

        let mut scene = Self { world, vm, backup, restore: JobId::random(), epoch: LeaseEpoch(0) };
        scene.roll_back_to(backup);
        scene
    }

    fn roll_back_to(&mut self, point: PointId) {
        let mut restore = Restore::copy(point, ChunkId([3; 32]), "hv1".into(), "vm1".into());
        restore.kind = RestoreKind::Rollback(RollbackScope::Everything);
        restore.options.overwrite = true;

        let work = Work::Restore(Box::new(restore));
        self.restore = self.world.create(&self.vm, work).expect("created");
        self.epoch = self.lease(self.restore);
    }

    fn lease(&mut self, job: JobId) -> LeaseEpoch {
        let Outcome::Leased(epoch) = self.world.lease(job, "hv1") else { panic!("not leased") };
        epoch
    }

    fn begin(&mut self, is_halted: bool, is_held: bool) -> Result<JobId, Refusal> {
        let Self { restore, epoch, .. } = *self;
        let work = WayBackJob { restore, epoch, is_halted, is_held, point: PointId::random() };

        self.world.create(&self.vm, Work::WayBack(work))
    }

    fn store(&mut self, is_halted: bool, is_held: bool) -> PointId {
        let job = self.begin(is_halted, is_held).expect("created");
        let epoch = self.lease(job);

        let Outcome::Committed(point) = self.world.commit(job, epoch) else { panic!("no point") };
        assert_eq!(self.world.bind(job, epoch, point), Outcome::Bound);
        self.world.finish(job, epoch, true, None);
        point
    }

    fn lose_lease(&mut self) {
        let Self { restore: job, epoch, .. } = *self;

        self.world.apply(Change::LeaseLost { job, epoch, why: "lost".into(), not_before_ms: 0 });
        self.world.apply(Change::SourcesClosed { job, epoch });
    }

    fn finish(&mut self, has_happened: bool) {
        let restored_vm = has_happened.then(|| self.vm.clone());
        let report = AttemptReport { restored_vm, host_clean: true, ..AttemptReport::default() };

        let Self { restore: job, epoch, .. } = *self;
        self.world.apply(Change::Finish { job, epoch, report: report.into(), retry_at_ms: None });
    }

    fn job(&self, id: JobId) -> &Job {
        self.world.state.jobs.get(id).expect("kept")
    }

    fn ways_back(&self) -> Vec<PointId> {
        self.world.state.ways_back_from(self.restore).iter().map(|point| point.id).collect()
    }

    fn latest(&self) -> PointId {
        self.world.state.choose_point(&self.vm, u64::MAX).expect("a point").point.id
    }

    /// Whether the point is still listed after its delete delay.
    fn survives_its_delay(&mut self, point: PointId) -> bool {
        self.change(RetentionChange::Remove { points: vec![point] });
        self.world.state.points.contains_key(&point)
    }

    fn change(&mut self, change: RetentionChange) {
        assert_eq!(self.world.apply(Change::Retention(Box::new(change))), Outcome::Done);
    }
}

#[test]
fn only_the_point_of_the_halted_vm_stays_and_it_is_no_backup() {
    let mut scene = Scene::new();
    let last_backup = scene.world.state.jobs.last_backup(&scene.vm).map(|job| job.id);

    let preliminary = scene.store(false, false);
    let way_back = scene.store(true, false);
    let state = &scene.world.state;
    assert_eq!(scene.ways_back(), [way_back]);
    assert!(state.retention.removing.contains_key(&preliminary));
    assert_eq!(state.jobs.active(&scene.vm).map(|job| job.id), Some(scene.restore));

    scene.finish(true);
    let state = &scene.world.state;
    assert_eq!(scene.latest(), scene.backup);
    assert_eq!((state.points.len(), state.candidates(&scene.vm, u64::MAX).len()), (1, 1));
    assert_eq!(state.jobs.last_backup(&scene.vm).map(|job| job.id), last_backup);
    assert!(state.stored_points().any(|point| point.id == way_back), "its data must stay");
}

#[test]
fn a_way_back_changes_which_backup_is_the_latest_only_when_it_is_restored() {
    let mut scene = Scene::new();
    scene.finish(false);
    let (_, newer) = backed_up(&mut scene.world, 1, "hv1");

    scene.roll_back_to(scene.backup);
    let way_back = scene.store(true, false);
    scene.finish(true);
    assert_eq!(scene.latest(), scene.backup);

    scene.roll_back_to(way_back);
    scene.store(true, false);
    scene.finish(false);
    assert_eq!(scene.latest(), scene.backup, "the failed rollback has changed nothing");

    scene.roll_back_to(way_back);
    scene.finish(true);
    assert_eq!(scene.latest(), newer);
}

#[test]
fn a_later_attempt_never_replaces_the_point_of_the_halted_vm() {
    let mut scene = Scene::new();
    let first = scene.store(true, false);

    scene.lose_lease();
    assert!(scene.begin(true, false).is_err(), "the lease has ended");
    scene.epoch = scene.lease(scene.restore);
    scene.store(false, false);
    let second = scene.store(true, false);

    assert_eq!(scene.ways_back(), [first, second]);
    assert_eq!(scene.world.state.points.ways_back().count(), 2);
}

#[test]
fn the_backup_ends_with_the_lease_of_its_restore_and_when_the_vm_moves() {
    let incidents: [fn(&mut Scene); 3] = [
        Scene::lose_lease,
        |scene| drop(scene.world.apply(Change::Cancel { job: scene.restore, by: "ann".into() })),
        |scene| drop(scene.world.place(&scene.vm, "hv2")),
    ];

    for incident in incidents {
        let mut scene = Scene::new();
        let backup = scene.begin(false, false).expect("created");
        let epoch = scene.lease(backup);
        assert!(scene.begin(true, false).is_err(), "one at a time");
        for job in [backup, scene.restore] {
            assert!(!scene.world.state.jobs.has_open_predecessor(scene.job(job)));
        }

        incident(&mut scene);
        assert!(scene.job(backup).is_cancelled());
        assert!(matches!(scene.world.commit(backup, epoch), Outcome::Superseded(_)));
        assert!(scene.world.state.jobs.has_open_predecessor(scene.job(scene.restore)));
    }
}

#[test]
fn a_way_back_outlasts_its_delay_while_its_restore_runs_and_while_it_is_held() {
    let mut scene = Scene::new();
    let way_back = scene.store(true, true);
    scene.change(RetentionChange::Release { points: vec![way_back] });
    assert!(scene.survives_its_delay(way_back));
    scene.finish(true);
    assert!(!scene.survives_its_delay(way_back));
    assert!(!scene.world.state.bases.contains_key(&scene.vm), "no backup may build on it");

    scene.roll_back_to(scene.backup);
    let held = scene.store(true, true);
    scene.finish(true);
    assert!(scene.survives_its_delay(held));

    scene.change(RetentionChange::Release { points: vec![held] });
    let mark = scene.world.state.points.get(&held).and_then(|point| point.way_back);
    assert_eq!(mark.map(|mark| mark.since_ms), Some(scene.world.now), "its delay begins anew");
    assert!(scene.survives_its_delay(scene.backup), "a backup is never removed that way");
}

#[test]
fn only_the_restore_of_a_backup_proves_that_the_vm_can_be_restored() {
    let mut scene = Scene::new();
    let way_back = scene.store(true, false);
    scene.finish(true);

    for (point, is_proof) in [(way_back, false), (scene.backup, true)] {
        let copy = Restore::copy(point, ChunkId([3; 32]), "hv1".into(), "copy".into());
        let job = scene.world.create(&scene.vm, Work::Restore(Box::new(copy))).expect("created");
        let epoch = scene.lease(job);

        let report =
            AttemptReport { data_safe: true, host_clean: true, ..AttemptReport::default() };
        scene.world.apply(Change::Finish { job, epoch, report: report.into(), retry_at_ms: None });
        assert_eq!(scene.world.state.verifications.restores.contains_key(&scene.vm), is_proof);
    }
}
