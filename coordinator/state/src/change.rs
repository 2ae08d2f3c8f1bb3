//! Commands are the only way to change the state; this module defines them and their outcomes. They
//! form the Raft log and are stored on disk, so fields are added with `#[serde(default)]` and never
//! renamed or retyped. A new command gets a level in [`crate::levels`].

use outrider_proto::ids::{
    CleanupTaskId, GroupId, JobId, LeaseEpoch, PlacementEpoch, PointId, VmIncarnation, VmKey,
};
use outrider_proto::layout::StorageNode;
use outrider_proto::model::Binding;
use serde::{Deserialize, Serialize};

use crate::access::audit::AuditedChange;
use crate::access::distrust::DistrustRequest;
use crate::access::enrolment::{EnrolmentCa, JoinRequest, NewToken};
use crate::access::keys::WrappedKeys;
use crate::access::revocation::RevocationChange;
use crate::access::users::UserChange;
use crate::coordinators::notifications::{AlertChange, SentNotification};
use crate::coordinators::recovery::RecoveryChange;
use crate::groups::change::GroupChange;
use crate::groups::runs::RollCall;
use crate::groups::{BackupPolicy, NewGroup};
use crate::inventory::guests::GuestChange;
use crate::inventory::hosts::HostAttachment;
use crate::inventory::stuck::StuckConditions;
use crate::inventory::vms::VmReport;
use crate::jobs::cleanup::{CleanupStep, NewCleanupTask};
use crate::jobs::log::JobLogUpdate;
use crate::jobs::takeover::TakeoverOffer;
use crate::jobs::{AttemptReport, NewJob};
use crate::offsite::OffsiteChange;
use crate::points::CommitProposal;
use crate::points::imports::ImportChange;
use crate::points::verification::{VerificationLevel, VerificationResult};
use crate::pruning::PruneBatch;
use crate::refusal::Refusal;
use crate::reports::MonthlyReport;
use crate::retention::RetentionChange;
use crate::standby::StandbyChange;
use crate::storage::NewLayout;
use crate::storage::desired_layout::LayoutChange;
use crate::storage::disks::DiskEvent;

/// A change, with the time of the leader that proposed it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Command {
    /// Wall clock of that leader, Unix milliseconds.
    pub at_ms: u64,
    pub change: Change,
}

/// A change of the replicated state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Several changes, each applied or refused on its own.
    Many(Vec<Change>),
    /// Sets the fabric's keys. The first ones stay; later ones are ignored.
    CreateKeys(Box<WrappedKeys>),
    /// Records where agents and operators reach a member. An empty address forgets it.
    Advertise {
        member: u64,
        address: String,
    },
    /// Sets the CA that signs certificates of joining machines. The first one stays.
    SetEnrolmentAuthority(Box<EnrolmentCa>),
    /// Creates a join token.
    CreateToken(Box<NewToken>),
    /// Revokes a join token.
    RevokeToken {
        public_key: [u8; 32],
        by: String,
    },
    /// Adds a machine that joins with a token.
    Enrol(Box<JoinRequest>),
    /// An agent attached.
    HostAttached(HostAttachment),
    Guest {
        name: String,
        change: GuestChange,
    },
    Standby(Box<StandbyChange>),
    /// An agent reports the name of its host in the failover cluster.
    HostIsNode {
        host: String,
        node: String,
    },
    /// The cluster reports a host as up.
    HostUp {
        host: String,
    },
    /// The cluster reports a host as down, so the change tracking of its VMs is unproven.
    HostDown {
        host: String,
    },
    /// Drains a host: no new jobs, and what Outrider left there is removed.
    RetireHost {
        host: String,
        by: String,
    },
    /// Stops draining a host.
    KeepHost {
        host: String,
    },
    /// Gives up the base of a VM on a host that is being drained. Its reference point becomes a
    /// cleanup task.
    ReleaseBase {
        vm: VmKey,
        duty: CleanupTaskId,
    },
    /// An operator wants no change tracking of Outrider on the VM's disks until its next backup.
    ReleaseTracking {
        vm: VmKey,
        duty: CleanupTaskId,
    },
    /// Removes a host from the fabric. `force` allows it although something of Outrider's may be
    /// left there.
    ForgetHost {
        host: String,
        by: String,
        force: bool,
    },
    /// Facts about a VM, as an agent reported them.
    VmSeen(Box<VmReport>),
    /// Follow decided that the VM runs on this host.
    VmPlaced {
        vm: VmKey,
        host: String,
    },
    /// Follow decided whether this VM is a duplicate.
    VmDuplicate {
        vm: VmKey,
        duplicate: bool,
    },
    /// A host runs a copy of a VM that another host has, or does not any more.
    VmCopied {
        vm: VmKey,
        host: String,
        runs: bool,
    },
    /// No host has the VM any more.
    VmGone {
        vm: VmKey,
    },
    /// The VM is proven absent: its waiting jobs end, and its cleanup tasks are suspended until it
    /// returns.
    VmAbsent {
        vm: VmKey,
    },
    /// Conditions that a check of a host found and that should be temporary.
    #[serde(rename = "Lasting")]
    Stuck {
        host: String,
        vms: Vec<(VmKey, StuckConditions)>,
    },
    /// An operator has dealt with what a deleted VM left, so its suspended cleanup tasks end.
    SettleVm {
        vm: VmKey,
    },
    /// An operator leaves a disk out of the VM's backups, or takes it in again.
    ExcludeDisk {
        vm: VmKey,
        disk: crate::facts::DiskInfo,
        excluded: bool,
    },
    /// An operator has stored the private keys of guardians elsewhere, or withdraws that.
    ConfirmGuardians {
        subject: String,
        confirmed: bool,
    },
    /// The VM has another role in its realm now.
    RoleLeft {
        vm: VmKey,
    },
    /// The VM's former host crashed, although the VM has moved since.
    TrackingUnproven {
        vm: VmKey,
    },
    /// Only in stored logs. [`Change::Group`] creates groups.
    CreateGroup(Box<NewGroup>),
    /// Only in stored logs. [`Change::Group`] edits groups.
    EditGroup {
        group: GroupId,
        policy: Box<BackupPolicy>,
    },
    /// Creates, edits or deletes a protection group.
    Group(Box<GroupChange>),
    /// An operator removes a VM that is gone from the list.
    ForgetVm {
        vm: VmKey,
    },
    /// An operator says that a VM continues the history of one that is gone.
    InheritVm {
        vm: VmKey,
        from: VmKey,
    },
    /// The same for one that is not known to be gone.
    SupersedeVm {
        vm: VmKey,
        from: VmKey,
        /// Whether the host of `from` does not answer. Otherwise `from` must be off, and have the
        /// GUID of `vm`.
        is_silent: bool,
    },
    /// An import brings the identity of its workload.
    AdoptLineage(crate::workloads::Lineage),
    /// A VM has moved to another realm, and takes the place of the absent one in its group.
    VmRelocated {
        vm: VmKey,
        from: VmKey,
    },
    /// An operator pauses the scheduled backups of a VM. Without `by`, resumes them.
    PauseVm {
        vm: VmKey,
        by: Option<String>,
    },
    /// Sets the limits of a host, in bytes a second and in jobs; 0: none. An absent one stays.
    LimitHost {
        host: String,
        backups: Option<u64>,
        restores: Option<u64>,
        #[serde(default)]
        jobs: Option<u32>,
    },
    /// Starts a scheduled run of a group.
    RunGroup {
        group: GroupId,
        jobs: Vec<NewJob>,
        skipped: u64,
        next_run_ms: u64,
        /// `None`: its members are not recorded.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        roll_call: Option<RollCall>,
    },
    /// Records the members of a run whose jobs a request has created.
    RecordRun {
        group: GroupId,
        jobs: Vec<JobId>,
        roll_call: RollCall,
    },
    /// Creates one job.
    CreateJob(Box<NewJob>),
    /// Leases a pending job to a host.
    Lease {
        job: JobId,
        host: String,
        boot_id: u64,
        placement: PlacementEpoch,
    },
    /// The holder is unreachable, restarted, or gave the lease up. The job is not leased again
    /// before `not_before_ms`.
    LeaseLost {
        job: JobId,
        epoch: LeaseEpoch,
        why: String,
        not_before_ms: u64,
    },
    /// The holder of an ended lease has closed everything it had open.
    SourcesClosed {
        job: JobId,
        epoch: LeaseEpoch,
    },
    /// An operator cancels a job.
    Cancel {
        job: JobId,
        by: String,
    },
    /// The leader cancels a job for a reason that has an error code.
    CancelWithCode {
        job: JobId,
        by: String,
        error_code: String,
    },
    /// The holder ends its attempt. Without `retry_at_ms` a failure is final.
    Finish {
        job: JobId,
        epoch: LeaseEpoch,
        report: Box<AttemptReport>,
        retry_at_ms: Option<u64>,
    },
    /// Records a cleanup task before its checkpoint is created.
    #[serde(rename = "RecordDuty")]
    RecordCleanupTask(Box<NewCleanupTask>),
    /// Updates a cleanup task.
    #[serde(rename = "UpdateDuty")]
    UpdateCleanupTask {
        job: JobId,
        epoch: LeaseEpoch,
        duty: CleanupTaskId,
        step: CleanupStep,
    },
    /// Commits a recovery point whose receipts were verified.
    Commit(Box<CommitProposal>),
    /// Binds a reference point to a committed recovery point, as the base of the next incremental
    /// backup.
    Bind {
        job: JobId,
        epoch: LeaseEpoch,
        binding: Box<Binding>,
    },
    /// Announces that disks are about to change behind change tracking.
    RaiseIncarnation {
        job: JobId,
        epoch: LeaseEpoch,
        vm: VmKey,
        why: String,
    },
    /// The host of a restore says whether another one may continue it.
    OfferRestore {
        job: JobId,
        offer: TakeoverOffer,
    },
    /// Another host continues a restore whose host is down.
    TakeOverRestore {
        job: JobId,
        host: String,
    },
    /// The host of a restore has closed its files, because the VM that it replaces has moved.
    HandOverRestore {
        job: JobId,
        epoch: LeaseEpoch,
    },
    /// The host of an instant recovery has registered its VM, and is about to start it.
    InstantVmRegistered {
        job: JobId,
        epoch: LeaseEpoch,
        vm: VmKey,
    },
    /// The command that has waited for these restores has succeeded.
    ConfirmRestores {
        jobs: Vec<JobId>,
    },
    /// A storage node registered or restarted.
    StorageSeen(Box<StorageNode>),
    /// Records whether a storage node has its data.
    StorageDisk {
        node: String,
        event: DiskEvent,
    },
    /// Sets the first layout.
    SetLayout(Box<NewLayout>),
    /// Changes the desired layout, or takes the next step towards it.
    Layout(Box<LayoutChange>),
    /// Removes old entries.
    Prune(Box<PruneBatch>),
    /// Adds to the job log.
    LogJobs(Box<JobLogUpdate>),
    /// Adds to the history of conditions.
    RecordConditions(crate::conditions::ConditionUpdate),
    /// Brings the [history of threats](crate::threats) up to date.
    RecordThreats,
    /// Keeps the report on a month.
    SaveReport {
        month: u32,
        report: MonthlyReport,
    },
    /// Returns lost points, or confirms a recovery.
    Recovery(Box<RecoveryChange>),
    /// Numbers the state backup that this leader is about to write.
    BeginStateBackup {
        writer: u64,
    },
    /// A step in taking over what the storage nodes hold and this state lacks.
    Takeover(Box<crate::coordinators::takeover::TakeoverStep>),
    /// A step in the import of a recovery point from a folder.
    Import(Box<ImportChange>),
    /// Changes an off-site target, its policies or its copies.
    Offsite(Box<OffsiteChange>),
    /// Removes a compromised host, and replaces the encryption keys.
    Distrust(Box<DistrustRequest>),
    /// Activates a key-encryption key that all coordinators have. Its recovery kit was checked
    /// `after` this many rotations.
    RotateKey {
        key_id: String,
        by: String,
        after: usize,
    },
    /// The leader has compared the files of a point whose assessment was pending.
    EndAssessment {
        vm: VmKey,
        point: PointId,
        assessment: Box<crate::points::unusual_change::ChangeAssessment>,
    },
    /// An attempt to compare them has not finished. The assessment stays pending.
    AssessmentFailed {
        vm: VmKey,
        point: PointId,
        reason: String,
    },
    /// The leader has compared a backup in the background.
    EndRoutineComparison(Box<crate::points::unusual_change::RoutineResult>),
    /// An operator accepts the point of a pending assessment, and the later ones, without a result.
    AcceptUnassessed {
        vm: VmKey,
        point: PointId,
        expected: bool,
    },
    /// An operator has looked into an unusual change. If it was `expected`, it stays in the VM's
    /// history.
    ClearUnusualChange {
        vm: VmKey,
        expected: bool,
    },
    /// Records a verification that an operator's machine has run.
    Verified {
        point: PointId,
        level: VerificationLevel,
        check: VerificationResult,
    },
    /// All members understand commands up to this level ([`crate::levels`]).
    RaiseLevel {
        level: u32,
    },
    /// Replaces the fabric-wide settings of the coordinators' files.
    RecordSettings(Box<crate::coordinators::settings::SharedSettings>),
    /// Records numbers of coordinators. They are never given to another one.
    KnowMembers {
        ids: Vec<u64>,
    },
    /// Holds, locks, deletes or removes recovery points, or changes a group's retention rule.
    #[serde(rename = "Keep")]
    Retention(Box<RetentionChange>),
    /// Changes users, sessions or API tokens.
    #[serde(rename = "People")]
    Users(Box<UserChange>),
    /// A change that an operator asked for, with its entry in the audit log.
    #[serde(rename = "Act")]
    Audited(Box<AuditedChange>),
    /// A storage node reports which recovery points lack data, and at how many places.
    Damage {
        node: String,
        points: Vec<(PointId, u64)>,
    },
    /// The points in a node's report whose missing data may be on a node that does not answer.
    UnconfirmedDamage {
        node: String,
        points: Vec<PointId>,
    },
    /// A receiver accepted a notification about alarms.
    AlertSent(Box<SentNotification>),
    /// Changes the receivers of notifications, or the acknowledgements of alarms.
    Alerts(Box<AlertChange>),
    /// An administrator has put away the recovery kit with this key-encryption key.
    ConfirmRecoveryKit {
        key_id: String,
        by: String,
    },
    /// Revokes certificates, or accepts them again.
    Revocation(Box<RevocationChange>),
    /// Records the scan of a recovery point, marks points, or dismisses findings.
    Findings(Box<crate::findings::FindingChange>),
    /// Starts, advances or ends scans, or changes the stored rules.
    Scans(Box<crate::scans::ScanChange>),
}

/// The result of [`crate::State::apply`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// Applied, with nothing to return. Also the result of Raft's own entries.
    Done,
    /// Refused; nothing was changed.
    Refused(Refusal),
    /// The jobs were created.
    Jobs(Vec<JobId>),
    /// The job was leased under this epoch.
    Leased(LeaseEpoch),
    /// The group exists.
    Group(GroupId),
    /// The point is committed, now or earlier by the same job.
    Committed(PointId),
    /// The caller's lease or placement is not current.
    Superseded(String),
    /// The receipts name a layout or an incarnation that is no longer current.
    ReceiptsVoid,
    /// The cleanup task is recorded.
    #[serde(rename = "Duty")]
    CleanupTask(CleanupTaskId),
    /// The binding is recorded.
    Bound,
    /// The VM's current incarnation.
    Incarnation(VmIncarnation),
}

impl From<Refusal> for Outcome {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}
