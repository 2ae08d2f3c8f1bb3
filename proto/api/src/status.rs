//! The fabric as a whole: its status, its alarms, and the overview.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::{NotJson, calls};
use crate::coordinators::CoordinatorStatus;
use crate::jobs::Job;
use crate::layout::LayoutSummary;
use crate::recovery::RecoverySummary;
use crate::storage::{StorageCapacity, StorageNodeStatus};
use crate::{Migration, Vm};

/// The leader collects the bundles of hosts, and compresses their logs.
const MAX_BUNDLE_TIME: Duration = Duration::from_secs(40);

calls! {
    status_calls;

    /// whether all VMs could be restored today, and which could not
    overview: GET "/overview" () -> Overview, Viewer, cached;
    /// the whole fabric, as `outrider status --json`
    status: GET "/status" () -> StatusAnswer, Viewer, any_member;
    /// active alarms
    alarms: GET "/alarms" () -> AlarmList, Viewer, any_member, cached;
}

calls! {
    support_calls;

    /// a support bundle: a zip file with the alarms and jobs, and the bundles of the leader and of the hosts with the latest failures
    bundle: GET "/support-bundle" () -> NotJson, Admin, waits(MAX_BUNDLE_TIME);
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FabricStatus {
    pub fabric: String,
    pub members: Vec<CoordinatorStatus>,
    pub leader_id: u64,
    pub term: u64,
    pub layout: Option<LayoutSummary>,
    pub storage: Vec<StorageNodeStatus>,
    pub hosts_up: u32,
    pub hosts_down: u32,
    pub vms: u32,
    pub vms_protected: u32,
    pub vms_lacking_disks: u32,
    pub vms_failed_over: u32,
    pub vms_by_condition: BTreeMap<String, u32>,
    /// How many VMs are not protected although they should be. `GET /vms` lists all of them.
    #[serde(default)]
    pub vms_at_risk: u32,
    /// The first 100 of those, the worst first.
    pub vms_unprotected: Vec<Vm>,
    pub jobs_running: u32,
    pub jobs_pending: u32,
    pub points: u64,
    pub damaged_points: u64,
    /// Cleanup tasks that are not done.
    pub open_duties: u32,
    /// `alarm_list` as sentences.
    pub alarms: Vec<String>,
    pub alarm_list: Vec<Alarm>,
    pub next_certificate_end: Option<CertificateExpiry>,
    /// A coordinator that is not the leader has answered.
    pub stale: bool,
    pub state_copy: Option<StateBackup>,
    pub recovery: Option<RecoverySummary>,
    pub zones: Vec<ZoneLoss>,
}

/// What the loss of a zone would leave now.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ZoneLoss {
    pub zone: String,
    /// `survives`, `lost`, or `unknown` if coordinators have no zone.
    pub quorum: String,
    /// `survives`, `lost`, or `partial` if the newest backups may be only there.
    pub data: String,
    /// `continue` without an operator, `stop`, or `unknown` like the quorum.
    pub backups: String,
    /// What to change so that the loss does no harm.
    pub remedies: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StatusAnswer {
    pub status: FabricStatus,
}

/// The certificate that expires first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CertificateExpiry {
    pub object: String,
    pub unix_ms: u64,
}

/// The newest backup of the coordinators' state.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StateBackup {
    pub unix_ms: u64,
    pub storage_nodes: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Alarm {
    /// Stable; `docs/reference/alarms.md` lists them.
    pub code: String,
    /// Such as `storage/s1`, `host/hv-1` or `fabric`.
    pub object: String,
    pub what: String,
    /// What to do.
    pub next: String,
    /// The actions that `next` proposes.
    #[serde(default)]
    pub remedies: Vec<crate::Remedy>,
    /// Null until an operator acknowledges the alarm. It stays active.
    pub acknowledged: Option<AlarmAcknowledgement>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AlarmAcknowledgement {
    pub by: String,
    pub unix_ms: u64,
    pub note: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AlarmList {
    pub alarms: Vec<Alarm>,
    pub stale: bool,
}

/// Whether all VMs could be restored today, and which could not.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Overview {
    pub now_unix_ms: u64,
    /// VMs.
    pub total: usize,
    /// VMs by condition.
    pub counts: BTreeMap<String, usize>,
    pub at_risk: usize,
    /// The first 50 of those at risk, the worst first. `GET /vms` lists all.
    pub vms: Vec<Vm>,
    /// The first 20 protected ones.
    pub protected: Vec<Vm>,
    pub severity: &'static str,
    pub without_point: usize,
    /// VMs whose standbys have taken over.
    pub failed_over: u32,
    pub recovery: Option<RecoverySummary>,
    pub newest_point_unix_ms: u64,
    pub points: u64,
    /// The newest 20 of `jobs_running`. `GET /jobs` lists all.
    pub jobs: Vec<Job>,
    pub jobs_running: u32,
    /// The newest 20 of `jobs_pending`, which wait for their turn or for a host.
    pub pending_jobs: Vec<Job>,
    pub jobs_pending: u32,
    pub alarms: Vec<Alarm>,
    pub hosts_up: u32,
    pub hosts_down: u32,
    pub room: StorageCapacity,
    pub storage: Vec<StorageNodeStatus>,
    /// Too few storage nodes are online to restore.
    pub storage_unreadable: bool,
    /// The latest five. `GET /moves` lists more.
    pub moves: Vec<Migration>,
}
