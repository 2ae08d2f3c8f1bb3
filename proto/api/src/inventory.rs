//! Hosts, their VMs, and orphans on them.

use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::{NotJson, calls};
use crate::copy_loss::CopyLoss;
use crate::general::{Empty, ListFilters};
use crate::groups::PauseRequest;
use crate::jobs::Job;
use crate::points::{Disk, RecoveryPoint};
use crate::recovery::RecoveryStatus;
use crate::retention::RetentionEffect;
use crate::verification::TestRestoreResult;
use crate::view::view;
use crate::{list, text};

calls! {
    inventory::vm_calls;

    /// VMs
    list: GET "/vms" (VmQuery) -> VmPage, Viewer, cached, grpc(&["Operator.ListVms"]),
        example("condition=late&limit=20");
    /// one VM with its recovery points and its latest jobs
    show: GET "/vms/{vm}" () -> VmDetails, Viewer, cached;
    /// hosts with their VMs and running jobs
    map: GET "/map" () -> ClusterMap, Viewer, cached;
    /// the boot screenshot of a VM's last test restore
    screenshot: GET "/vms/{vm}/screenshot" () -> NotJson, Viewer;
    /// the latest migrations of VMs between hosts
    migrations: GET "/moves" () -> MigrationList, Viewer;
    /// start a VM that is off
    start: POST "/vms/{vm}/start" (Empty) -> StartedVm, RestoreOperator,
        grpc(&["Operator.StartVm"]);
    /// pause or resume the scheduled backups of one VM
    pause: POST "/vms/{vm}/pause" (PauseRequest) -> VmAnswer, Operator, grpc(&["Operator.PauseVm"]);
    /// remove Outrider's change tracking from a VM until its next backup
    release: POST "/vms/{vm}/release" (Empty) -> VmAnswer, Admin, grpc(&["Operator.ReleaseVm"]);
    /// dismiss the cleanup alarm of a VM that was deleted during a backup
    settle: POST "/vms/{vm}/settle" (Empty) -> VmAnswer, Admin, grpc(&["Operator.SettleVm"]);
    /// let a VM continue the history of one that is gone
    inherit: POST "/vms/{vm}/inherit" (InheritRequest) -> InheritedHistory, Admin,
        grpc(&["Groups.InheritVm"]);
    /// what a VM would get if it continued the history of another one; changes nothing
    preview_inheritance: POST "/vms/{vm}/inherit/preview" (InheritRequest) -> InheritancePreview,
        Admin, unaudited;
    /// leave a disk out of a VM's backups
    exclude_disk: POST "/vms/{vm}/exclude-disk" (DiskChoice) -> VmAnswer, Admin,
        grpc(&["Operator.ExcludeDisk"]), example(r#"{"disk": "2"}"#);
    /// back up an excluded disk again
    include_disk: POST "/vms/{vm}/include-disk" (DiskChoice) -> VmAnswer, Admin,
        grpc(&["Operator.ExcludeDisk"]);
    /// confirm that the guardian certificates of a VM's virtual TPM are stored elsewhere
    confirm_guardians: POST "/vms/{vm}/guardians/confirmation" (Empty) -> VmAnswer, Admin,
        grpc(&["Operator.ConfirmGuardians"]);
    /// withdraw that confirmation
    withdraw_guardians: DELETE "/vms/{vm}/guardians/confirmation" () -> VmAnswer, Admin,
        grpc(&["Operator.ConfirmGuardians"]);
    /// take a VM that is gone off the list; its recovery points are kept
    forget: DELETE "/vms/{vm}" () -> ForgottenVm, Admin, grpc(&["Groups.ForgetVm"]);
}

calls! {
    inventory::host_calls;

    /// hypervisor hosts
    list: GET "/hosts" () -> HostList, Viewer, cached, grpc(&["Operator.ListHosts"]);
    /// scan hosts for orphaned checkpoints, reference points and files
    orphans: GET "/orphans" (OrphanQuery) -> OrphanList, Viewer, unscoped, leader_only,
        grpc(&["Operator.ListOrphans"]);
    /// delete the disks that a failed restore has kept
    discard_disks: DELETE "/orphans/kept-disks/{job}" () -> DiscardedDisks, RestoreOperator,
        unscoped, leader_only;
    /// set the bandwidth and job limits of a host
    limit: POST "/hosts/{host}/limit" (LimitHostRequest) -> HostAnswer, Admin,
        grpc(&["Operator.LimitHost"]), example(r#"{"backup_limit": 52428800}"#);
    /// drain a host, or cancel that; repeat it until the host is clean
    retire: POST "/hosts/{host}/retire" (RetireHostRequest) -> HostRetirement, Admin,
        grpc(&["Operator.RetireHost"]), example("{}");
    /// remove a retired host: frees its name and revokes its certificate
    forget: DELETE "/hosts/{host}" (ForgetHostRequest) -> ForgottenHost, Admin,
        grpc(&["Operator.ForgetHost"]);
    /// remove a compromised host, rotate the keys, and mark suspect recovery points
    distrust: POST "/hosts/{host}/distrust" (DistrustRequest) -> DistrustResult, Admin,
        grpc(&["Revocations.DistrustHost"]),
        example(r#"{"since_unix_ms": 1790000000000, "plan": true}"#);
}

view! {
    /// A workload: a virtual machine, a machine, a stream or a database.
    Vm from |vm: rpc::Vm| {
        /// Its id: `realm/guid`, followed by the role unless it is the primary.
        vm: String = text::vm_key(vm.key.as_ref()),
        name: String,
        /// `vm`, `machine`, `stream`, `database` or `wal_archive`.
        kind: &'static str = vm.workload_kind().as_str(),
        /// What can be done with it now; `docs/concepts/workloads.md` lists the actions.
        actions: Vec<String>,
        /// Of its disks, its newest stream, or all files of its log.
        size_bytes: u64 = vm.size_bytes.max(vm.disks.iter().map(|disk| disk.size_bytes).sum()),
        host: String,
        /// Grows at every migration.
        placement_epoch: u64,
        /// Grows whenever its disks may have changed behind change tracking.
        incarnation: u64,
        state: String,
        disks: Vec<Disk>,
        group_id: String,
        group_name: String,
        last_point_unix_ms: u64,
        points: u64,
        /// The base of its next incremental backup.
        bound_reference_point: String,
        duties: Vec<CleanupTask>,
        /// Two hosts report it.
        duplicate: bool,
        /// `ok`, `info`, `warning` or `critical`.
        condition_severity: String,
        /// Whether it is protected; `docs/reference/status.md` lists the conditions.
        condition: String,
        condition_why: String,
        /// What to do.
        condition_next: String,
        proof: Option<TestRestoreResult>,
        /// As administrators wrote them in the hypervisor; their words are its labels.
        notes: String,
        folders: Vec<String>,
        /// The file names of `disks`, in their order. Empty if its host has reported none.
        disk_names: Vec<String>,
        /// Its role in the failover cluster.
        cluster_group: String,
        /// Every allocated byte was read or compared with its source at this time or later; 0: unknown.
        compared_unix_ms: u64,
        /// Left out of its backups; they may be detached.
        excluded_disks: Vec<Disk>,
        /// Where the keys for its virtual TPM are: `kept` in its newest recovery point, `confirmed` to be elsewhere, or
        /// `unsaved`. Empty without a virtual TPM.
        guardian_keys: String,
        /// The ids that the workload has had, in order. Each of them still names it.
        instances: Vec<String>,
        /// Empty without a standby.
        standby_host: String,
        /// Its standby has taken over, and that is not permanent yet.
        is_failed_over: bool,
        /// The guests that are linked to it.
        guests: Vec<String>,
        /// Who paused the VM itself; empty otherwise, also in a paused group.
        paused_by: String,
        paused_unix_ms: u64,
        /// Null if there is none, or an operator has cleared it.
        unusual_change: Option<UnusualChange>,
        /// The point that is still being checked for unusual change; empty otherwise.
        unassessed_point_id: String,
        /// Why the last attempt of that check has not finished; empty if none has failed.
        assessment_failure: String,
        recovery: Option<RecoveryStatus>,
    }
}

view! {
    /// A VM has written far more incompressible data than its history explains.
    UnusualChange from |change: rpc::UnusualChange| {
        /// The last recovery point before the change.
        held_point_id: String,
        /// When that point was taken.
        held_unix_ms: u64,
        noticed_unix_ms: u64,
        /// Incompressible data beyond the usual, from the held point to the alarm.
        excess_bytes: u64,
        /// What raises the alarm for this VM.
        limit_bytes: u64,
    }
}

view! {
    /// The recorded obligation to remove a checkpoint of a backup.
    CleanupTask from |task: rpc::Duty| {
        duty_id: String,
        job_id: String,
        state: &'static str = text::cleanup_state(task.state()),
        checkpoint_name: String,
        checkpoint_id: String,
    }
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VmQuery {
    /// A part of the name; case is ignored.
    pub search: String,
    /// As in `Vm`.
    pub kind: String,
    pub condition: String,
    /// Name or id.
    pub group: String,
    pub host: String,
    /// 100 unless given; at most 1000.
    pub limit: usize,
    pub offset: usize,
    pub sort: VmOrder,
    pub descending: bool,
}

/// VMs that are equal in it are sorted by name.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum VmOrder {
    #[default]
    Name,
    /// The worst first.
    Condition,
    /// The time of the newest recovery point.
    Newest,
    Size,
    Host,
    Group,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct VmPage {
    pub vms: Vec<Vm>,
    /// Of all pages.
    pub total: usize,
    pub filters: ListFilters,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct VmDetails {
    /// Null if only its recovery points are left.
    pub vm: Option<Vm>,
    /// Newest first.
    pub points: Vec<RecoveryPoint>,
    /// The one that a restore takes by default.
    pub latest_point_id: Option<String>,
    /// The points with the states that rollbacks and replacements have discarded, newest first.
    pub ways_back: Vec<RecoveryPoint>,
    /// Why a restore that names only the VM is refused.
    pub latest_point_doubt: Option<String>,
    /// The last point that is free of that doubt.
    pub safer_point_id: Option<String>,
    /// Those of the host that has it.
    pub host_features: Vec<String>,
    /// The guest in the VM, if its agent can restore files now.
    pub restoring_guest: Option<String>,
    pub jobs: Vec<Job>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct VmAnswer {
    pub vm: Vm,
}

view! {
    StartedVm from |reply: rpc::StartVmReply| {
        name: String,
        host: String,
    }
}

view! {
    ForgottenVm from |reply: rpc::ForgetVmReply| {
        name: String,
        /// Its recovery points, which are kept.
        points: u64,
        /// A VM that was restored from it, and takes its place in the group.
        successor: String,
        copy_loss: Option<CopyLoss>,
    }
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InheritRequest {
    /// Name or id of the VM that is gone, or whose host does not answer.
    pub from: String,
    /// Accept that the VM loses protection by taking the other one's group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reduce_protection: bool,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskChoice {
    /// The disk's id, slot, or number from 1.
    pub disk: String,
}

view! {
    InheritedHistory from |reply: rpc::InheritVmReply| {
        name: String,
        points: u64,
        group: String,
        /// Recovery points that do not expire until an operator accepts the group's retention.
        kept_points: u64,
        /// The same for off-site copies.
        kept_copies: u64,
        copy_loss: Option<CopyLoss>,
        #[serde(flatten)]
        effect: RetentionEffect = reply.retention.as_ref().into(),
    }
}

view! {
    #[derive(Deserialize)]
    InheritancePreview from |reply: rpc::InheritVmReply| {
        name: String,
        points: u64,
        group: String,
        /// Recovery points that would not expire until an operator accepts the group's retention.
        kept_points: u64,
        /// The same for off-site copies.
        kept_copies: u64,
        /// Recovery points that would expire as soon as it is accepted.
        former_policy: u64 = reply.retention.as_ref().map_or(0, |effect| effect.former_policy),
    }
}

/// A move of a VM between hosts.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Migration {
    pub vm: String,
    pub name: String,
    pub from: String,
    pub to: String,
    pub unix_ms: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct MigrationList {
    /// Newest first.
    pub moves: Vec<Migration>,
}

/// Which VM runs on which host.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ClusterMap {
    pub hosts: Vec<MappedHost>,
    /// Those that have begun and not ended.
    pub jobs: Vec<Job>,
    /// Newest first.
    pub moves: Vec<Migration>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct MappedHost {
    pub host: Host,
    /// In a large fabric only the first ones: those with a job, then the worst.
    pub vms: Vec<MappedVm>,
    pub total: usize,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct MappedVm {
    pub vm: String,
    pub name: String,
    pub condition: &'static str,
    pub condition_severity: &'static str,
}

view! {
    /// A hypervisor host with an agent.
    Host from |host: rpc::Host| {
        name: String,
        /// Its failover cluster, or the host itself.
        realm: String,
        state: String,
        version: String,
        hypervisor: String,
        vms: u32,
        jobs: u32,
        last_heard_unix_ms: u64,
        /// Set at the coordinators, bytes a second; 0: none. The host's own configuration may have a lower one.
        backup_limit: u64,
        restore_limit: u64,
        /// Jobs at a time; 0: `limits.jobs_per_host` of the coordinators applies.
        job_limit: u32,
        /// What its hypervisor offers: `disk_attachment`, `guest_file_copy`, `checkpoint_trees`, `cluster_roles`, `disk_exclusion`.
        features: Vec<String>,
        /// Of a guest: bytes that each storage node accepts from it in a day; 0: no limit.
        quota: u64,
        /// Of a guest: the id of the VM that it runs in.
        vm: String,
    }
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct HostList {
    pub hosts: Vec<Host>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct HostAnswer {
    pub host: Host,
}

/// Bytes a second; 0: no limit. An omitted limit keeps its value.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LimitHostRequest {
    pub backup_limit: Option<u64>,
    pub restore_limit: Option<u64>,
    /// Jobs at a time; 0: `limits.jobs_per_host` of the coordinators applies.
    pub job_limit: Option<u32>,
    /// For a guest: bytes that each storage node accepts from it in a day.
    pub quota: Option<u64>,
    /// For a guest: the VM that it runs in, by name or id; empty: none.
    pub vm: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RetireHostRequest {
    /// The host stays after all.
    pub cancel: bool,
}

view! {
    HostRetirement from |reply: rpc::RetireHostReply| {
        host: Host = (&reply.host.clone().unwrap_or_default()).into(),
        /// Nothing of Outrider is left there.
        clean: bool = reply.waits.is_empty(),
        /// What is still to be done.
        waits: Vec<String>,
    }
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ForgetHostRequest {
    /// Also if Outrider's checkpoints may remain there.
    pub force: bool,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ForgottenHost {
    pub host: String,
    /// What was left behind.
    pub left: Vec<String>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DistrustRequest {
    /// When the host was last surely safe.
    pub since_unix_ms: u64,
    /// Show the consequences, and change nothing.
    #[serde(default)]
    pub plan: bool,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct DistrustResult {
    pub plan: bool,
    pub host: String,
    pub since_unix_ms: u64,
    #[serde(flatten)]
    pub consequences: DistrustConsequences,
}

view! {
    DistrustConsequences from |reply: rpc::DistrustHostReply| {
        /// Recovery points that the host could have forged.
        suspect_points: u64,
        /// That the host has worked on since then.
        vms: Vec<String>,
        /// VMs whose next backup stores everything again.
        full_backups: u64,
        disk_bytes: u64,
    }
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct OrphanQuery {
    /// Empty: all hosts.
    pub host: String,
}

view! {
    OrphanList from |reply: rpc::ListOrphansReply| {
        orphans: Vec<Orphan>,
        hosts: Vec<OrphanScan> = list(&reply.looked),
    }
}

view! {
    /// A checkpoint, reference point or file that no cleanup task accounts for.
    Orphan from |orphan: rpc::Orphan| {
        host: String,
        vm: String,
        vm_name: String,
        what: String,
        id: String,
        name: String,
        owner: String,
        created_unix_ms: u64,
        /// Files, the one that is written to first.
        chain: Vec<String>,
        /// Of `kept disks`: their recovery point. `id` is their job, and `name` their folder.
        point_id: String,
        /// Of `kept disks`: the size of their files.
        size_bytes: u64,
        why: String,
        /// What to do.
        next: String,
    }
}

/// What was deleted of a failed restore.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct DiscardedDisks {
    pub job_id: String,
    pub files: Vec<String>,
    pub size_bytes: u64,
}

view! {
    OrphanScan from |scan: rpc::Looked| {
        host: String,
        /// Empty if the host answered.
        failure: String,
        /// Checkpoints and reference points that are accounted for.
        explained: u32,
    }
}
