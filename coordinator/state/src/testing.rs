//! A populated state and shortcuts through the life of a job, for tests of this crate and others.

use outrider_proto::ids::{
    ChunkId, CleanupTaskId, DomainId, FabricId, GroupId, JobId, KeyEpoch, LayoutEpoch, LeaseEpoch,
    NodeIncarnation, PlacementEpoch, PointId, TargetId, VmGuid, VmKey, VmRole,
};
use outrider_proto::layout::StorageNode;
use outrider_proto::model::Binding;

use crate::access::keys::{DedupDomain, WrappedKeys};
use crate::facts::{BackupKind, Consistency, RunStats};
use crate::groups::change::GroupChange;
use crate::groups::{BackupPolicy, Group};
use crate::inventory::hosts::HostAttachment;
use crate::inventory::vms::VmReport;
use crate::jobs::cleanup::{CleanupState, CleanupStep, NewCleanupTask};
use crate::jobs::{AttemptReport, BootCheck, NewJob, Restore, RestoreKind, RestoreOptions, Work};
use crate::offsite::{CopyUpdate, OffsiteCopy, TargetChange, TargetSettings};
use crate::points::CommitProposal;
use crate::points::comparisons::{Comparison, Mismatch};
use crate::points::test_restores::TestRestore;
use crate::storage::{NewLayout, StoredLayout};
use crate::{Change, Command, Outcome, Refusal, State};

/// A state with hosts, VMs and a layout, and a clock.
pub struct World {
    pub state: State,
    pub now: u64,
}

pub fn key(n: u8) -> VmKey {
    VmKey { realm: "cluster".into(), guid: VmGuid::from_bytes([n; 16]), role: VmRole::Primary }
}

pub fn sighting(vm: &VmKey, name: &str) -> VmReport {
    VmReport {
        vm: vm.clone(),
        name: name.to_owned(),
        state: "running".into(),
        generation: 2,
        config_version: "9.0".into(),
        disks: Vec::new(),
        clustered: true,
        traits: crate::inventory::vms::VmTraits::default(),
        held_back: String::new(),
        held_back_remedy: String::new(),
        is_clone: false,
    }
}

impl Default for World {
    fn default() -> Self {
        Self::new()
    }
}

impl World {
    #[allow(clippy::new_without_default, reason = "a populated world is not a default")]
    pub fn new() -> Self {
        Self::at_level(crate::levels::LEVEL)
    }

    /// For the tests of stored logs.
    pub(crate) fn at_level(level: u32) -> Self {
        let mut world = Self { state: State::default(), now: 1_000 };
        world.apply(Change::RaiseLevel { level });

        for host in ["hv1", "hv2", "hv3"] {
            world.attach(host, "cluster");
        }
        for name in ["s1", "s2", "s3"] {
            world.storage(name, 1);
        }
        let nodes = ["s1", "s2", "s3"].map(str::to_owned).to_vec();
        world.apply(Change::SetLayout(Box::new(NewLayout(StoredLayout {
            epoch: LayoutEpoch(1),
            replicas: 3,
            min_durable: 2,
            nodes,
            pgs: vec![vec![0, 1, 2]; 4],
            ..StoredLayout::default()
        }))));
        world
    }

    pub fn attach(&mut self, host: &str, realm: &str) {
        self.attach_in(host, realm, 0);
    }

    pub fn attach_started(&mut self, host: &str, started_ms: u64) {
        self.attach_in(host, "cluster", started_ms);
    }

    pub fn attach_in(&mut self, host: &str, realm: &str, started_ms: u64) {
        self.apply(Change::HostAttached(HostAttachment {
            host: host.to_owned(),
            realm: realm.to_owned(),
            version: "1".into(),
            hypervisor: "hyperv".into(),
            capabilities: None,
            boot_id: 1,
            started_ms,
            key: format!("key of {host}"),
        }));
    }

    pub fn storage(&mut self, name: &str, incarnation: u64) -> Outcome {
        self.apply(Change::StorageSeen(Box::new(StorageNode {
            name: name.to_owned(),
            addresses: vec!["127.0.0.1:1".into()],
            zone: name.to_owned(),
            capacity_bytes: 1,
            receipt_key: vec![1; 32],
            incarnation: NodeIncarnation(incarnation),
            online: false,
        })))
    }

    pub fn apply(&mut self, change: Change) -> Outcome {
        self.now += 1;
        self.state.apply(Command { at_ms: self.now, change })
    }

    pub fn vm(&mut self, n: u8, host: &str) -> VmKey {
        let vm = key(n);
        self.apply(Change::VmSeen(Box::new(sighting(&vm, &format!("vm{n}")))));
        self.place(&vm, host);
        vm
    }

    /// A group that lists this VM.
    pub fn group_with(&mut self, name: &str, vm: &VmKey) -> GroupId {
        self.group(Group {
            vms: [vm.clone()].into(),
            ..Group::new(name.into(), BackupPolicy::default(), 1)
        })
    }

    pub fn group(&mut self, group: Group) -> GroupId {
        let id = GroupId::random();
        let create = GroupChange::Create { id, group: Box::new(group), take: false, keys: None };
        self.apply(Change::Group(Box::new(create)));
        id
    }

    pub fn place(&mut self, vm: &VmKey, host: &str) -> Outcome {
        self.apply(Change::VmPlaced { vm: vm.clone(), host: host.to_owned() })
    }

    pub fn create(&mut self, vm: &VmKey, work: Work) -> Result<JobId, Refusal> {
        let job = new_job(vm.clone(), work);
        match self.apply(Change::CreateJob(Box::new(job))) {
            Outcome::Jobs(ids) => Ok(ids[0]),
            Outcome::Refused(refusal) => Err(refusal),
            other => panic!("{other:?}"),
        }
    }

    pub fn backup(&mut self, vm: &VmKey) -> Result<JobId, Refusal> {
        self.create(
            vm,
            Work::Backup {
                kind: BackupKind::Incremental,
                why: String::new(),
                point: PointId::random(),
            },
        )
    }

    pub fn lease(&mut self, job: JobId, host: &str) -> Outcome {
        let vm = self.state.jobs.get(job).expect("there").vm.clone();
        let placement = self.state.vms.get(&vm).map_or(PlacementEpoch(0), |vm| vm.placement);
        self.apply(Change::Lease { job, host: host.to_owned(), boot_id: 1, placement })
    }

    pub fn leased(&mut self, vm: &VmKey, host: &str) -> (JobId, LeaseEpoch) {
        let job = self.backup(vm).expect("created");
        let Outcome::Leased(epoch) = self.lease(job, host) else { panic!("not leased") };
        (job, epoch)
    }

    pub fn proposal(&self, job: JobId, epoch: LeaseEpoch) -> CommitProposal {
        let found = self.state.jobs.get(job).expect("there");
        let point = match &found.work {
            Work::Backup { point, .. } => *point,
            Work::WayBack(work) => work.point,
            _ => PointId::random(),
        };
        CommitProposal {
            log: None,
            comparison: None,
            job,
            epoch,
            placement: self.state.vms[&found.vm].placement,
            point,
            manifest: ChunkId([3; 32]),
            taken_ms: self.now,
            consistency: Consistency::Application,
            kind: BackupKind::Full,
            stats: RunStats::default(),
            reasons: Vec::new(),
            omitted: Vec::new(),
            content: Default::default(),
            excluded_disks: Vec::new(),
            guardians: None,
            change: None,
            checkpoint: "cp".into(),
            tracking_unproven: false,
            disks: Vec::new(),
            parent: None,
            layout: self.state.storage.layout.epoch,
            witnesses: vec![("s1".into(), self.state.storage.nodes["s1"].incarnation)],
            devices: Vec::new(),
        }
    }

    pub fn commit(&mut self, job: JobId, epoch: LeaseEpoch) -> Outcome {
        let proposal = self.proposal(job, epoch);
        self.apply(Change::Commit(Box::new(proposal)))
    }

    pub fn bind(&mut self, job: JobId, epoch: LeaseEpoch, point: PointId) -> Outcome {
        let binding = Box::new(Binding {
            point,
            manifest: ChunkId([3; 32]),
            reference_point: format!("rp-{point}"),
            disks: Vec::new(),
            tracking_unproven: false,
        });
        self.apply(Change::Bind { job, epoch, binding })
    }

    pub fn cleanup_task(&mut self, job: JobId, epoch: LeaseEpoch, name: &str) -> Outcome {
        self.apply(Change::RecordCleanupTask(Box::new(NewCleanupTask {
            id: CleanupTaskId::random(),
            job,
            epoch,
            attempt: 1,
            checkpoint_name: name.to_owned(),
        })))
    }

    pub fn step(
        &mut self,
        (job, epoch): (JobId, LeaseEpoch),
        duty: CleanupTaskId,
        state: CleanupState,
    ) -> Outcome {
        let step = CleanupStep {
            state,
            checkpoint: String::new(),
            reference_point: String::new(),
            converting: None,
        };
        self.apply(Change::UpdateCleanupTask { job, epoch, duty, step })
    }

    pub fn finish(
        &mut self,
        job: JobId,
        epoch: LeaseEpoch,
        clean: bool,
        retry_at_ms: Option<u64>,
    ) -> Outcome {
        let report = AttemptReport {
            data_safe: true,
            host_clean: clean,
            message: "m".into(),
            ..AttemptReport::default()
        };
        self.apply(Change::Finish { job, epoch, report: Box::new(report), retry_at_ms })
    }
}

/// A job that an operator starts, outside of any group.
pub fn new_job(vm: VmKey, work: Work) -> NewJob {
    NewJob {
        id: JobId::random(),
        work,
        vm,
        group: None,
        traceparent: String::new(),
        scheduled: false,
    }
}

/// Wrapped keys of a new fabric. The state never opens them, so any bytes will do.
pub fn keys() -> WrappedKeys {
    let (default_domain, first) = domain();
    WrappedKeys {
        fabric: FabricId::random(),
        ticket_key: vec![1],
        ticket_public: vec![2],
        domains: [(default_domain, first)].into(),
        default_domain,
        rotations: Vec::new(),
    }
}

/// Wrapped keys of a new deduplication domain.
pub fn domain() -> (DomainId, DedupDomain) {
    let current = KeyEpoch(1);
    let data_keys = [(current, vec![4])].into();
    (
        DomainId::random(),
        DedupDomain {
            id_key: vec![3],
            data_keys,
            current,
            chunk_size: 1 << 18,
            guest: String::new(),
        },
    )
}

/// A VM with a recovery point.
pub fn backed_up(w: &mut World, n: u8, host: &str) -> (VmKey, PointId) {
    let vm = w.vm(n, host);
    let (job, epoch) = w.leased(&vm, host);
    let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("not committed") };
    w.finish(job, epoch, true, None);
    w.apply(Change::SourcesClosed { job, epoch });
    (vm, point)
}

/// The work of a test restore.
pub fn test_restore(point: PointId, host: &str) -> Work {
    Work::Restore(Box::new(Restore {
        kind: RestoreKind::Test(TestRestore::default()),
        options: RestoreOptions {
            disconnect: true,
            discard_saved_state: true,
            boot_check: Some(BootCheck { timeout_ms: 1, ..BootCheck::default() }),
            ..RestoreOptions::default()
        },
        ..Restore::copy(
            point,
            ChunkId([3; 32]),
            host.to_owned(),
            "outrider-test-0123abcd".to_owned(),
        )
    }))
}

/// Leases the job and reports the end of the attempt.
pub fn attempt(w: &mut World, job: JobId, report: AttemptReport, retry_at_ms: Option<u64>) {
    let Outcome::Leased(epoch) = w.lease(job, "hv1") else { panic!("not leased") };
    w.apply(Change::Finish { job, epoch, report: Box::new(report), retry_at_ms });
}

/// Commits a point taken at `taken_ms`. `matched_ms` reports a mismatch.
pub fn back_up_compared(
    w: &mut World,
    vm: &VmKey,
    parent: Option<PointId>,
    (taken_ms, in_full_ms): (u64, u64),
    matched_ms: Option<u64>,
) -> PointId {
    let (job, epoch) = w.leased(vm, "hv1");
    let mismatch =
        matched_ms.map(|matched_ms| Mismatch { slot: "d".into(), offset: 7, matched_ms });
    let comparison = Some(Comparison { in_full_ms, mismatch });
    let proposal = CommitProposal { taken_ms, parent, comparison, ..w.proposal(job, epoch) };
    let Outcome::Committed(point) = w.apply(Change::Commit(Box::new(proposal))) else {
        panic!("it commits")
    };
    w.finish(job, epoch, true, None);
    point
}

/// A target with one repository, as a bucket has.
pub fn add_target(w: &mut World, settings: TargetSettings) -> TargetId {
    let (id, settings) = (TargetId::random(), TargetSettings { name: "cloud".into(), ..settings });
    w.apply(
        TargetChange::Set { settings: Box::new(settings), repositories: [String::new()].into() }
            .of(id),
    );
    id
}

/// Records the copy of a point for the policies that have it due.
pub fn store_copy(w: &mut World, target: TargetId, id: PointId) {
    let point = w.state.points.get(&id).expect("listed");
    let copy = OffsiteCopy::of(point, &w.state.offsite.targets[&target], &w.state);
    let update = CopyUpdate::Stored(vec![(id, copy)]);
    w.apply(TargetChange::Update { repository: String::new(), update }.of(target));
}
