//! Recovery points, and the commit of a backup.

pub mod ancestry;
pub mod bindings;
pub mod catalogue;
pub mod choice;
pub mod comparisons;
pub mod damage;
pub mod imports;
pub mod last_clean;
pub mod order;
pub mod proofs;
pub mod sequence;
pub mod test_restores;
pub mod totals;
pub mod unusual_change;
pub mod verification;
mod wal;
pub mod way_back;

use std::sync::Arc;

use outrider_postgres::LogEntry;
use outrider_proto::ids::{
    ChunkId, DomainId, GroupId, JobId, LayoutEpoch, LeaseEpoch, NodeIncarnation, PlacementEpoch,
    PointId, VmIncarnation, VmKey,
};
use outrider_proto::model::OmittedDisk;
use outrider_proto::model::legacy::FIRMWARE_REASON;
use outrider_proto::workload::{PointContent, WorkloadKind};
use serde::{Deserialize, Serialize};

use crate::facts::{BackupKind, Consistency, DiskInfo, RunStats};
use crate::inventory::guardians::GuardianReport;
use crate::inventory::guests::BlockDevice;
use crate::jobs::Work;
use crate::points::verification::VerificationLevel;
use crate::{Outcome, Refusal, State};

/// A complete, restorable state of a VM.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Point {
    pub id: PointId,
    pub vm: VmKey,
    pub vm_name: String,
    pub job: JobId,
    pub incarnation: VmIncarnation,
    pub manifest: ChunkId,
    pub taken_ms: u64,
    pub committed_ms: u64,
    pub consistency: Consistency,
    pub kind: BackupKind,
    pub stats: RunStats,
    pub reasons: Arc<[String]>,
    pub checkpoint: String,
    pub tracking_unproven: bool,
    pub disks: Arc<[DiskInfo]>,
    pub hosts: Arc<[String]>,
    /// The base of an incremental backup.
    pub parent: Option<PointId>,
    /// `None` for streams, for points of 0.4 and before, and for most imported ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ancestry: Option<Arc<ancestry::Ancestry>>,
    /// Position in the order of commits; 0: unknown.
    #[serde(default)]
    pub number: u64,
    /// The VM that was backed up, if its history went over to `vm` afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_of: Option<VmKey>,
    /// The dedup domain whose keys open the point. `None`: the fabric's first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<DomainId>,
    /// Empty for points of version 0.1.0, so read it through [`Point::omitted_disks`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<OmittedDisk>,
    #[serde(default, rename = "disks_only", skip_serializing_if = "PointContent::is_default")]
    pub content: PointContent,
    /// The protection group whose retention policy may expire the point. `None`: no group's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupId>,
    /// Disks of the VM that were left out on purpose. The point is complete without them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub excluded_disks: Vec<DiskInfo>,
    /// What it holds of a database. Read it through [`Point::log_entry`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<Arc<LogEntry>>,
    /// Set if it is no backup, but the state that a restore has discarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub way_back: Option<way_back::WayBack>,
}

impl Point {
    /// Whether it has all disks of its VM, and a VM can be created from it.
    pub fn is_complete(&self) -> bool {
        self.lacks_definition().is_none() && self.missing_disks().is_empty()
    }

    pub fn workload_kind(&self) -> WorkloadKind {
        self.content.kind(self.origin())
    }

    /// The omitted disks that hold data of the guest.
    pub fn missing_disks(&self) -> Vec<OmittedDisk> {
        let mut disks = self.omitted_disks();
        disks.retain(|disk| !disk.message.contains(FIRMWARE_REASON));
        disks
    }

    /// Whether the file system of a machine's volume had recorded errors. The point holds such a
    /// volume, and also lists it as omitted, because it may lack some of its files.
    pub fn has_damaged_volume(&self, slot: &str) -> bool {
        !self.workload_kind().profile().has_definition
            && self.omitted.iter().any(|disk| disk.slot == slot)
            && self.disks.iter().any(|disk| disk.slot == slot)
    }

    /// Why no VM can be created from the point.
    pub fn vm_obstacle(&self) -> Option<&str> {
        self.content.vm_obstacle(&self.reasons)
    }

    /// The same, if that is a flaw for its kind.
    pub fn lacks_definition(&self) -> Option<&str> {
        self.vm_obstacle().filter(|_| self.workload_kind().profile().has_definition)
    }

    /// The disks of the VM that the point lacks.
    pub fn omitted_disks(&self) -> Vec<OmittedDisk> {
        OmittedDisk::resolve(&self.omitted, &self.reasons)
    }

    /// The VM that was backed up. Its root record and its manifest name this one.
    pub fn origin(&self) -> &VmKey {
        self.taken_of.as_ref().unwrap_or(&self.vm)
    }

    /// Makes the point a part of another VM's history.
    pub fn pass_to(&mut self, heir: &VmKey) {
        let origin = self.origin().clone();
        self.vm = heir.clone();
        self.taken_of = Some(origin).filter(|origin| origin != heir);
    }
}

/// A commit whose receipts the leader has verified against the layout and the incarnations named here.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CommitProposal {
    pub job: JobId,
    pub epoch: LeaseEpoch,
    pub placement: PlacementEpoch,
    pub point: PointId,
    pub manifest: ChunkId,
    pub taken_ms: u64,
    pub consistency: Consistency,
    pub kind: BackupKind,
    pub stats: RunStats,
    pub reasons: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<OmittedDisk>,
    #[serde(default, rename = "disks_only", skip_serializing_if = "PointContent::is_default")]
    pub content: PointContent,
    pub checkpoint: String,
    pub tracking_unproven: bool,
    pub disks: Vec<DiskInfo>,
    pub parent: Option<PointId>,
    /// The layout that the receipts were checked against.
    pub layout: LayoutEpoch,
    /// Nodes whose receipts count, with their incarnations at that time.
    pub witnesses: Vec<(String, NodeIncarnation)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<comparisons::Comparison>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub excluded_disks: Vec<DiskInfo>,
    /// Absent in the stored logs of 0.1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guardians: Option<GuardianReport>,
    /// Absent for workloads without disks, and in the stored logs of 0.1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<unusual_change::ChangeAssessment>,
    /// The disks of a guest's machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<BlockDevice>,
    /// What it holds of a database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<Arc<LogEntry>>,
}

impl State {
    /// All recovery points, including deleted ones that can be brought back.
    pub fn stored_points(&self) -> impl Iterator<Item = &Point> {
        self.points.values().chain(self.retention.deleted.values().map(|deleted| &deleted.point))
    }

    pub(crate) fn commit(&mut self, p: CommitProposal, now: u64) -> Outcome {
        // This answer is kept forever: a caller that repeats the request, however late, gets the
        // point that this job committed.
        if let Some(point) = self.jobs.committed(p.job) {
            return Outcome::Committed(point);
        }
        let Some(job) = self.jobs.get(p.job) else { return Refusal::UnknownJob(p.job).into() };
        let Some(lease) = job.current(p.epoch) else {
            return Outcome::Superseded(job.superseded(p.epoch));
        };
        let (point, kind) = match &job.work {
            Work::Backup { point, kind, .. } => (*point, *kind),
            Work::WayBack(work) => (work.point, BackupKind::Incremental),
            Work::Restore(_) | Work::Cleanup { .. } | Work::Standby(_) => {
                return Refusal::WrongKind { job: p.job, expected: "backup".to_owned() }.into();
            }
        };
        let way_back = job.way_back().copied();
        if point != p.point {
            return Refusal::WrongPoint { job: p.job, expected: point, found: p.point }.into();
        }
        let Some(vm) = self.vms.get(&job.vm) else {
            return Refusal::UnknownVm(job.vm.clone()).into();
        };
        if vm.placement != p.placement || vm.placement != lease.placement {
            return Outcome::Superseded("the VM has moved".to_owned());
        }
        if vm.incarnation != lease.incarnation {
            return Outcome::Superseded("the VM's disks were replaced meanwhile".to_owned());
        }
        if !self.receipts_hold(p.layout, &p.witnesses) {
            return Outcome::ReceiptsVoid;
        }
        // Only the ticket of such a job makes storage nodes read what they confirm.
        let compared = kind == BackupKind::ConsistencyCheck && p.kind == kind;
        let hosts = job.hosts().into();
        // The duration covers all attempts, not only that of the host that committed.
        let began = job.attempts.first().map_or(now, |a| a.started_ms);
        let stats = RunStats { duration_ms: now.saturating_sub(began), ..p.stats };
        let mut point = Point {
            number: 0,
            id: p.point,
            vm: job.vm.clone(),
            vm_name: vm.name.clone(),
            job: p.job,
            incarnation: vm.incarnation,
            manifest: p.manifest,
            taken_ms: p.taken_ms,
            committed_ms: now,
            consistency: p.consistency,
            kind: p.kind,
            stats,
            reasons: p.reasons.into(),
            checkpoint: p.checkpoint,
            tracking_unproven: p.tracking_unproven || (job.unproven && p.parent.is_some()),
            disks: p.disks.into(),
            hosts,
            parent: p.parent,
            ancestry: None,
            log: p.log,
            taken_of: None,
            way_back: None,
            domain: job.domain,
            omitted: p.omitted,
            content: p.content,
            group: self.group_for_new_point(&job.vm),
            excluded_disks: p.excluded_disks,
        };
        point.number = self.next_number(now);
        let is_incomplete = !point.is_complete();
        if let Some(comparison) = p.comparison {
            self.note_comparison(&point, comparison);
        }
        match way_back {
            Some(work) => self.add_way_back(point, work, now),
            None => self.add_backup(point, p.change, p.guardians, p.devices, now),
        }

        if let Some(job) = self.jobs.get_mut(p.job) {
            job.committed = Some(p.point);
            job.is_incomplete = is_incomplete;
            job.data_safe = true;
            job.stats = stats;
        }
        self.note_disks_in_use(&p.witnesses);
        if compared {
            self.note_job_check(p.job, p.point, VerificationLevel::Source, String::new(), now);
        }
        Outcome::Committed(p.point)
    }

    /// Adds a committed point to the history of its VM.
    fn add_backup(
        &mut self,
        mut point: Point,
        change: Option<unusual_change::ChangeAssessment>,
        guardians: Option<GuardianReport>,
        devices: Vec<BlockDevice>,
        now: u64,
    ) {
        self.record_ancestry(&mut point);
        let is_unusual = change.as_ref().is_some_and(|change| change.passed_limit_bytes.is_some());
        if let Some(assessment) = change {
            self.note_change(&point, assessment, now);
        }
        if let Some(report) = guardians {
            self.guardians.note(&point.vm, report);
        }
        self.note_backup_of(&point.vm, &point.vm_name, point.taken_ms);
        self.note_devices(&point, devices);
        self.workloads.pin(&point);

        let id = point.id;
        let vm = point.vm.clone();
        self.points.insert(id, point);

        self.lock_new_point(id, &vm, now);
        self.queue_copies(id, now);
        self.regroup_covered_points(&vm);
        self.hold_missing_disks(&vm, id, now);
        if is_unusual {
            self.record_threats(now);
        }
    }

    /// Whether the layout and the nodes that receipts were checked against are still current.
    pub(crate) fn receipts_hold(
        &self,
        layout: LayoutEpoch,
        witnesses: &[(String, NodeIncarnation)],
    ) -> bool {
        let fresh = |(name, incarnation): &(String, NodeIncarnation)| {
            self.storage.nodes.get(name).is_some_and(|node| node.incarnation == *incarnation)
        };
        self.storage.layout.epoch == layout && witnesses.iter().all(fresh)
    }
}
