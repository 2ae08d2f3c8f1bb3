//! The fabric as a whole: its status, its alarms, and the overview.

use std::collections::BTreeMap;

use outrider_proto::rpc;
use serde::Serialize;
use utoipa::ToSchema;

use crate::call::{NotJson, calls};
use crate::coordinators::CoordinatorStatus;
use crate::inventory::{Migration, Vm};
use crate::jobs::Job;
use crate::layout::LayoutSummary;
use crate::list;
use crate::recovery::RecoverySummary;
use crate::storage::{StorageCapacity, StorageNodeStatus};
use crate::view::view;

calls! {
    status::status_calls;

    /// whether all VMs could be restored today, and which could not
    overview: GET "/overview" () -> Overview, Viewer, cached;
    /// the whole fabric, as `outrider status --json`
    status: GET "/status" () -> StatusAnswer, Viewer, any_member, grpc(&["Operator.Status"]);
    /// active alarms
    alarms: GET "/alarms" () -> AlarmList, Viewer, any_member, cached;
}

calls! {
    status::support_calls;

    /// a support bundle: a zip file with the alarms and jobs, and the bundles of the leader and of the hosts with the latest failures
    bundle: GET "/support-bundle" () -> NotJson, Admin;
}

view! {
    FabricStatus from |status: rpc::StatusReply| {
        fabric: String,
        members: Vec<CoordinatorStatus>,
        leader_id: u64,
        term: u64,
        layout: Option<LayoutSummary>,
        storage: Vec<StorageNodeStatus>,
        hosts_up: u32,
        hosts_down: u32,
        vms: u32,
        vms_protected: u32,
        vms_lacking_disks: u32,
        vms_failed_over: u32,
        vms_by_condition: BTreeMap<String, u32> = status.conditions.iter().map(|c| (c.condition.clone(), c.vms)).collect(),
        /// The first ones, the worst first.
        vms_unprotected: Vec<Vm> = list(&status.unprotected),
        jobs_running: u32,
        jobs_pending: u32,
        points: u64,
        damaged_points: u64,
        /// Cleanup tasks that are not done.
        open_duties: u32,
        /// `alarm_list` as sentences.
        alarms: Vec<String>,
        alarm_list: Vec<Alarm>,
        next_certificate_end: Option<CertificateExpiry>,
        /// A coordinator that is not the leader has answered.
        stale: bool,
        state_copy: Option<StateBackup>,
        recovery: Option<RecoverySummary>,
        zones: Vec<ZoneLoss>,
    }
}

view! {
    /// What the loss of a zone would leave now.
    ZoneLoss from |loss: rpc::ZoneLoss| {
        zone: String,
        /// `survives`, `lost`, or `unknown` if coordinators have no zone.
        quorum: String,
        /// `survives`, `lost`, or `partial` if the newest backups may be only there.
        data: String,
        /// `continue` without an operator, `stop`, or `unknown` like the quorum.
        backups: String,
        /// What to change so that the loss does no harm.
        remedies: Vec<String>,
    }
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct StatusAnswer {
    pub status: FabricStatus,
}

view! {
    /// The certificate that expires first.
    CertificateExpiry from |expiry: rpc::CertificateEnd| {
        object: String,
        unix_ms: u64,
    }
}

view! {
    /// The newest backup of the coordinators' state.
    StateBackup from |backup: rpc::StateCopy| {
        unix_ms: u64,
        storage_nodes: u32 = backup.nodes,
    }
}

view! {
    Alarm from |alarm: rpc::Alarm| {
        /// Stable; `docs/reference/alarms.md` lists them.
        code: String,
        /// Such as `storage/s1`, `host/hv-1` or `fabric`.
        object: String,
        what: String,
        /// What to do.
        next: String,
        /// Null until an operator acknowledges the alarm. It stays active.
        acknowledged: Option<AlarmAcknowledgement>,
    }
}

view! {
    AlarmAcknowledgement from |acknowledgement: rpc::AlarmAcknowledgement| {
        by: String,
        unix_ms: u64,
        note: String,
    }
}

view! {
    AlarmList from |status: rpc::StatusReply| {
        alarms: Vec<Alarm> = list(&status.alarm_list),
        stale: bool,
    }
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
    /// The first of those at risk, the worst first.
    pub vms: Vec<Vm>,
    /// The first protected ones.
    pub protected: Vec<Vm>,
    pub severity: &'static str,
    pub without_point: usize,
    /// VMs whose standbys have taken over.
    pub failed_over: u32,
    pub recovery: Option<RecoverySummary>,
    pub newest_point_unix_ms: u64,
    pub points: u64,
    /// The newest running ones.
    pub jobs: Vec<Job>,
    pub jobs_running: u32,
    pub alarms: Vec<Alarm>,
    pub hosts_up: u32,
    pub hosts_down: u32,
    pub room: StorageCapacity,
    pub storage: Vec<StorageNodeStatus>,
    /// Too few storage nodes are online to restore.
    pub storage_unreadable: bool,
    pub moves: Vec<Migration>,
}
