//! Hosts, and orphans on them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;

calls! {
    host_calls;

    /// hypervisor hosts
    list: GET "/hosts" () -> HostList, Viewer, cached;
    /// one host
    show: GET "/hosts/{host}" () -> HostAnswer, Viewer, previews;
    /// scan hosts for orphaned checkpoints, reference points and files
    orphans: GET "/orphans" (OrphanQuery) -> OrphanList, Viewer, unscoped, leader_only;
    /// delete the disks that a failed restore has kept
    discard_disks: DELETE "/orphans/kept-disks/{job}" () -> DiscardedDisks, RestoreOperator,
        unscoped, leader_only, coded_objections;
    /// set the bandwidth and job limits of a host
    limit: POST "/hosts/{host}/limit" (LimitHostRequest) -> HostAnswer, Admin, idempotent, edits,
        example(r#"{"backup_limit": 52428800}"#);
    /// drain a host, or cancel that; repeat it until the host is clean
    retire: POST "/hosts/{host}/retire" (RetireHostRequest) -> HostRetirement, Admin, idempotent,
        previews, confirms, example("{}");
    /// remove a retired host: frees its name and revokes its certificate
    forget: DELETE "/hosts/{host}" (ForgetHostRequest) -> ForgottenHost, Admin, previews, confirms;
    /// remove a compromised host, rotate the keys, and mark suspect recovery points
    distrust: POST "/hosts/{host}/distrust" (DistrustRequest) -> DistrustResult, Admin, unaudited,
        previews, confirms, example(r#"{"since_unix_ms": 1790000000000, "plan": true}"#);
}

/// A hypervisor host with an agent.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Host {
    pub name: String,
    /// Its failover cluster, or the host itself.
    pub realm: String,
    pub state: String,
    pub version: String,
    pub hypervisor: String,
    pub vms: u32,
    /// Those that run.
    pub jobs: u32,
    /// Those that wait to run on it.
    #[serde(default)]
    pub jobs_pending: u32,
    pub last_heard_unix_ms: u64,
    /// Set at the coordinators, bytes a second; 0: none. The host's own configuration may have a lower one.
    pub backup_limit: u64,
    pub restore_limit: u64,
    /// Jobs at a time; 0: `limits.jobs_per_host` of the coordinators applies.
    pub job_limit: u32,
    /// What its hypervisor offers: `disk_attachment`, `guest_file_copy`, `checkpoint_trees`, `cluster_roles`, `disk_exclusion`.
    pub features: Vec<String>,
    /// Of a guest: bytes that each storage node accepts from it in a day; 0: no limit.
    pub quota: u64,
    /// Of a guest: the id of the VM that it runs in.
    pub vm: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HostList {
    pub hosts: Vec<Host>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HostAnswer {
    pub host: Host,
}

/// Bytes a second; 0: no limit. An omitted limit keeps its value.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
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

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RetireHostRequest {
    /// The host stays after all.
    pub cancel: bool,
    /// Only answer what would happen.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HostRetirement {
    pub host: Host,
    /// Nothing of Outrider is left there.
    pub clean: bool,
    /// What is still to be done.
    pub waits: Vec<String>,
    /// The names of the workloads on the host. They are not backed up while they stay there.
    #[serde(default)]
    pub vms: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ForgetHostRequest {
    /// Also if Outrider's checkpoints may remain there.
    pub force: bool,
    /// Only answer what would happen.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ForgottenHost {
    pub host: String,
    /// What was left behind.
    pub left: Vec<String>,
    /// The names of the workloads on the host. They are not backed up while they stay there.
    #[serde(default)]
    pub vms: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DistrustRequest {
    /// When the host was last surely safe.
    pub since_unix_ms: u64,
    /// Show the consequences, and change nothing.
    #[serde(default)]
    pub plan: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DistrustResult {
    pub plan: bool,
    pub host: String,
    pub since_unix_ms: u64,
    #[serde(flatten)]
    pub consequences: DistrustConsequences,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DistrustConsequences {
    /// Recovery points that the host could have forged.
    pub suspect_points: u64,
    /// That the host has worked on since then.
    pub vms: Vec<String>,
    /// VMs whose next backup stores everything again.
    pub full_backups: u64,
    pub disk_bytes: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct OrphanQuery {
    /// Empty: all hosts.
    pub host: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct OrphanList {
    pub orphans: Vec<Orphan>,
    pub hosts: Vec<OrphanScan>,
}

/// A checkpoint, reference point or file that no cleanup task accounts for.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Orphan {
    pub host: String,
    pub vm: String,
    pub vm_name: String,
    pub what: String,
    pub id: String,
    pub name: String,
    pub owner: String,
    pub created_unix_ms: u64,
    /// Files, the one that is written to first.
    pub chain: Vec<String>,
    /// Of `kept disks`: their recovery point. `id` is their job, and `name` their folder.
    pub point_id: String,
    /// Of `kept disks`: the size of their files.
    pub size_bytes: u64,
    pub why: String,
    /// What to do.
    pub next: String,
    /// The actions that `next` proposes.
    #[serde(default)]
    pub remedies: Vec<crate::Remedy>,
}

/// What was deleted of a failed restore.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DiscardedDisks {
    pub job_id: String,
    pub files: Vec<String>,
    pub size_bytes: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct OrphanScan {
    pub host: String,
    /// Empty if the host answered.
    pub failure: String,
    /// Checkpoints and reference points that are accounted for.
    pub explained: u32,
}
