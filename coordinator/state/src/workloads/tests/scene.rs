//! A workload with everything that one can own, and the events that change its instance.

use outrider_proto::ids::{ChunkId, FabricId, GroupId, JobId, PointId, TargetId, VmGuid, VmKey};
use outrider_proto::rpc::{StandbyOperation, StandbyPhase};

use super::Kind;
use crate::facts::DiskInfo;
use crate::inventory::guests::GuestChange;
use crate::inventory::vms::VmReport;
use crate::jobs::{AttemptReport, Restore, RestoreOptions, Work};
use crate::offsite::TargetSettings;
use crate::points::Point;
use crate::points::imports::{ImportChange, job_of};
use crate::retention::RetentionChange;
use crate::standby::{Advance, Operation, StandbyChange, StandbyReport};
use crate::testing::{self, World, key, sighting};
use crate::workloads::Lineage;
use crate::{Change, Outcome};

const GUEST: &str = "guest:inside";

pub(super) struct Scene {
    pub(super) w: World,
    kind: Kind,
    /// The current instance, and the first one.
    pub(super) vm: VmKey,
    first: VmKey,
    pub(super) group: GroupId,
    pub(super) target: TargetId,
    /// The expected history.
    pub(super) points: Vec<PointId>,
    /// Each point as it was described when it was copied.
    described: Vec<(Point, Option<Lineage>)>,
}

fn disk(id: &str) -> DiskInfo {
    DiskInfo { id: id.into(), size_bytes: 1, slot: id.into() }
}

fn succeeded(restored_vm: Option<VmKey>) -> AttemptReport {
    AttemptReport { data_safe: true, host_clean: true, restored_vm, ..AttemptReport::default() }
}

fn new_instance(kind: Kind, realm: &str) -> VmKey {
    let guid = match kind {
        Kind::Vm => VmGuid::random(),
        Kind::Machine => VmGuid::of_machine(FabricId::random(), "web"),
        Kind::Stream | Kind::Database | Kind::WalArchive => {
            VmGuid::of_stream(FabricId::random(), "hv1", "web")
        }
    };
    VmKey { guid, realm: realm.to_owned(), ..key(0) }
}

impl Scene {
    pub(super) fn new(kind: Kind, level: u32) -> Self {
        let mut w = World::at_level(level);
        w.attach("dr1", "dr");
        let vm = new_instance(kind, if kind == Kind::Machine { "guest:web" } else { "cluster" });
        w.apply(Change::VmSeen(sighting(&vm, "web").into()));
        let group = w.group_with("gold", &vm);
        let target = testing::add_target(&mut w, TargetSettings::default());
        let (first, points, described) = (vm.clone(), Vec::new(), Vec::new());
        let mut scene = Self { w, kind, vm: vm.clone(), first, group, target, points, described };
        scene.appear(&vm, "hv1");
        scene.back_up();
        scene.add_standby();

        let Self { w, points, .. } = &mut scene;
        let (domain, keys) = testing::domain();
        for change in [GuestChange::Add(domain, keys.into()), GuestChange::Link(Some(vm.clone()))] {
            w.apply(Change::Guest { name: GUEST.into(), change });
        }
        w.apply(Change::ExcludeDisk { vm: vm.clone(), disk: disk("b"), excluded: true });
        let hold =
            RetentionChange::Hold { points: points.clone(), by: "ann".into(), why: "".into() };
        w.apply(Change::Retention(hold.into()));
        let test = w.create(&vm, testing::test_restore(points[0], "hv1")).expect("created");
        testing::attempt(w, test, succeeded(None), None);
        let group = w.state.groups.get_mut(&group).expect("created");
        group.own_policies.entry(vm).or_default().chunk_size = 4096;
        scene
    }

    /// The workload is one entry with all that it has had, also for a scoped user.
    pub(super) fn assert_whole(&self) {
        let (whole, vm) = (&self.w.state, &self.vm);
        for state in [whole, &whole.excerpt(&[self.group].into())] {
            let listed = state.listed().map(|(key, _)| key);
            assert_eq!(Vec::from_iter(listed), [vm]);
            assert_eq!(
                (state.listed_instance(&self.first), &state.workloads.instances(vm)[0]),
                (vm, &self.first)
            );
            assert_eq!(Vec::from_iter(state.history(vm).iter().map(|it| it.id)), self.points);
            assert_eq!(state.retention_of(vm).group, Some(self.group));
            assert_eq!(state.policy_of(vm).expect("in its group").chunk_size, 4096);
            assert_eq!(state.excluded_disks(vm), [disk("b")]);
            assert!(state.test_restores.contains_key(vm) && state.vms[vm].paused.is_none());
            assert_eq!(state.standbys.of(vm).is_some(), self.kind == Kind::Vm);
            let files = if self.kind == Kind::Database { self.points.len() } else { 0 };
            assert_eq!(state.history(&vm.wal_archive()).len(), files);
            for (id, copy) in &state.offsite.targets[&self.target].repositories[""].copies {
                assert_eq!(copy.vm == *vm, self.points.contains(id), "{copy:?}");
            }
        }
        assert!(whole.hold_of(&self.points[0]).is_some());
        assert_eq!(whole.guests[GUEST].vm.as_ref(), Some(vm));
        assert!(whole.offsite.histories[&self.target].vms.contains_key(vm));
        let base = whole.bases.get(vm).and_then(|base| whole.points.get(&base.binding.point));
        assert!(base.is_none_or(|point| point.origin() == vm), "change tracking starts anew");
    }

    pub(super) fn appear(&mut self, vm: &VmKey, host: &str) {
        self.w.apply(Change::VmSeen(
            VmReport { disks: vec![disk("a")], ..sighting(vm, "web") }.into(),
        ));
        self.w.place(vm, host);
    }

    fn host(&self, vm: &VmKey) -> String {
        self.w.state.vms[vm].host.clone().expect("placed")
    }

    pub(super) fn commit(&mut self, vm: &VmKey) -> PointId {
        let (job, epoch) = self.w.leased(vm, &self.host(vm));
        let Outcome::Committed(id) = self.w.commit(job, epoch) else { panic!("it commits") };
        self.w.bind(job, epoch, id);
        self.w.finish(job, epoch, true, None);
        testing::store_copy(&mut self.w, self.target, id);
        let point = self.w.state.points.get(&id).expect("listed").clone();
        self.described.push((point, self.w.state.workloads.lineage(vm).cloned()));
        id
    }

    pub(super) fn back_up(&mut self) {
        let point = self.commit(&self.vm.clone());
        self.points.push(point);
        if self.kind == Kind::Database {
            self.appear(&self.vm.wal_archive(), "hv1");
            self.commit(&self.vm.wal_archive());
        }
    }

    /// Restores the oldest point under the workload's name.
    pub(super) fn restore(&mut self, options: RestoreOptions) -> VmKey {
        self.restore_as(new_instance(self.kind, &self.vm.realm), self.host(&self.vm), options)
    }

    /// Commits a failover, restores over the original, and deletes the former standby.
    pub(super) fn restore_home(&mut self) {
        let original = self.fail_over();
        self.commit(&original);
        self.w.state.standbys.vms[&original].failover.as_mut().expect("begun").is_permanent = true;
        let options = RestoreOptions { overwrite: true, keep_guid: true, ..Default::default() };
        self.restore_as(original.clone(), self.host(&original), options);
        let vm = std::mem::replace(&mut self.vm, original);
        self.w.apply(Change::VmGone { vm: vm.clone() });
        assert!(self.w.state.vms_to_locate().contains(&vm));
        self.w.apply(Change::VmAbsent { vm });
        self.add_standby();
    }

    fn restore_as(&mut self, new: VmKey, host: String, options: RestoreOptions) -> VmKey {
        let copy = Restore::copy(self.points[0], ChunkId([3; 32]), host.clone(), "web".into());
        let job = self.w.create(&self.vm, Work::Restore(Restore { options, ..copy }.into()));
        let job = job.expect("created");
        let Outcome::Leased(epoch) = self.w.lease(job, &host) else { panic!("it is leased") };
        self.appear(&new, &host);
        let report = succeeded(Some(new.clone())).into();
        self.w.apply(Change::Finish { job, epoch, report, retry_at_ms: None });
        new
    }

    pub(super) fn replace(&mut self) {
        let replace = self.vm.guid.to_string();
        self.vm = self.restore(RestoreOptions { overwrite: true, replace, ..Default::default() });
    }

    pub(super) fn restore_lost(&mut self) {
        self.w.apply(Change::VmGone { vm: self.vm.clone() });
        self.vm = self.restore(RestoreOptions::default());
    }

    pub(super) fn restore_without_host(&mut self) {
        let (new, host) = (self.restore(RestoreOptions::default()), format!("lost{}", self.w.now));
        self.w.attach(&host, &self.vm.realm);
        self.w.place(&self.vm, &host);
        self.w.apply(Change::ForgetHost { host, by: "ann".into(), force: true });
        self.vm = new;
    }

    pub(super) fn relocate(&mut self) {
        let (from, realm) = (self.vm.clone(), format!("far{}", self.w.now));
        self.w.attach(&realm, &realm);
        self.w.apply(Change::VmAbsent { vm: from.clone() });
        self.vm.realm.clone_from(&realm);
        self.appear(&self.vm.clone(), &realm);
        assert_eq!(self.w.apply(Change::VmRelocated { vm: self.vm.clone(), from }), Outcome::Done);
    }

    pub(super) fn inherit(&mut self) {
        let from = self.vm.clone();
        self.w.apply(Change::VmGone { vm: from.clone() });
        self.vm = new_instance(self.kind, &from.realm);
        self.appear(&self.vm.clone(), &self.host(&from));
        assert_eq!(self.w.apply(Change::InheritVm { vm: self.vm.clone(), from }), Outcome::Done);
    }

    /// All points return from their root records, which name the instances that were backed up.
    pub(super) fn recover(&mut self) {
        let state = &mut self.w.state;
        *state =
            serde_json::from_slice(&serde_json::to_vec(state).expect("written")).expect("read");
        let points = std::mem::take(&mut state.points);
        state.recover(state.generation + 1, 0, self.w.now);
        for point in points.values() {
            let vm = point.origin().clone();
            state.take_in(Point { vm, taken_of: None, number: 0, ..point.clone() });
        }
    }

    /// The coordinators have missed a change of the instance, and find a state backup with it.
    pub(super) fn merge(&mut self) {
        let (old, from) = (self.w.state.clone(), self.vm.clone());
        self.inherit();
        self.back_up();
        let later = std::mem::replace(&mut self.w.state, old);
        self.w.state.merge(later);
        self.appear(&self.vm.clone(), &self.host(&from));
        self.w.apply(Change::VmGone { vm: from });
    }

    /// A new fabric imports the copies, in either order.
    pub(super) fn import_elsewhere(&mut self) {
        for _ in 0..2 {
            self.described.reverse();
            let mut new = World::new();
            for (point, lineage) in self.described.clone() {
                new.apply(Change::AdoptLineage(lineage.unwrap_or_default()));
                let (source, layout) = (point.id, new.state.storage.layout.epoch);
                let begun =
                    new.apply(Change::Import(ImportChange::Begin { source, point: source }.into()));
                let Outcome::Leased(epoch) = begun else { panic!("it begins") };
                let point = Point { job: job_of(source), number: 0, ..point }.into();
                let commit = ImportChange::Commit {
                    former_copy: None,
                    source,
                    epoch,
                    point,
                    layout,
                    witnesses: Vec::new(),
                    verdict: Default::default(),
                };
                new.apply(Change::Import(commit.into()));
            }
            for point in self.w.state.points.values() {
                let imported = new.state.points.get(&point.id).expect("imported");
                assert_eq!((&imported.vm, &imported.vm_name), (&point.vm, &point.vm_name));
            }
        }
    }

    fn change_standby(&mut self, change: StandbyChange) {
        assert_eq!(self.w.apply(Change::Standby(change.into())), Outcome::Done);
    }

    pub(super) fn add_standby(&mut self) {
        if self.kind == Kind::Vm {
            self.change_standby(StandbyChange::Add { vm: self.vm.clone(), host: "dr1".into() });
        }
    }

    /// Returns the original.
    pub(super) fn fail_over(&mut self) -> VmKey {
        let original = std::mem::replace(&mut self.vm, new_instance(self.kind, "dr"));
        let held = self.w.state.latest(&original).expect("backed up");
        let report = StandbyReport {
            revision: self.w.now,
            phase: StandbyPhase::FailedOver.into(),
            point_id: held.id.to_string(),
            taken_unix_ms: held.taken_ms,
            guid: self.vm.guid.to_string(),
            ..StandbyReport::default()
        };
        self.change_standby(StandbyChange::Report {
            vm: original.clone(),
            host: "dr1".into(),
            report,
        });
        self.appear(&self.vm.clone(), "dr1");
        original
    }

    pub(super) fn end_failover(&mut self, original: VmKey, how: StandbyOperation) {
        let [of_original, of_standby] = [&original, &self.vm.clone()].map(|vm| self.commit(vm));
        self.points.push(if how == StandbyOperation::Undo { of_original } else { of_standby });
        self.vm = original;
        let id = JobId::random();
        let operation = (self.vm.clone(), Operation::new(id, how, None));
        self.change_standby(StandbyChange::begin(vec![operation], &self.w.state));
        while let Some(operation) = &self.w.state.standbys.vms[&self.vm].operation {
            let (vm, steps_left) = (self.vm.clone(), operation.steps.len());
            self.change_standby(StandbyChange::Advance {
                vm,
                id,
                steps_left,
                by: Advance::EndStep,
            });
        }
    }

    pub(super) fn fail_over_and(&mut self, how: StandbyOperation) {
        let original = self.fail_over();
        self.assert_whole();
        self.end_failover(original, how);
    }
}
