//! Recovery points.

use outrider_proto::{model, rpc};
use outrider_settings::policy::consistency_name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::retention::{
    DeletePointsRequest, DeletedPointQuery, HoldRequest, LockRequest, LockedPoints, PointIds,
    RetainedPoints,
};
use crate::targets::PointCopy;
use crate::verification::{TestRestoreResult, VerificationResult};
use crate::view::view;
use crate::{list, text};

calls! {
    points::point_calls;

    /// recovery points, newest first
    list: GET "/points" (PointQuery) -> PointPage, Viewer, grpc(&["Operator.ListPoints"]),
        example("vm=web&limit=10");
    /// ask the storage nodes how many replicas of a recovery point they hold
    count_replicas: GET "/points/{point}/replicas" () -> ReplicaCount, Viewer, leader_only,
        grpc(&["StorageLayout.CountCopies"]);
    /// read back all replicas of a recovery point and record the result; repeat it until it has
    /// ended
    verify: POST "/points/{point}/verify" (VerifyPointRequest) -> PointVerificationProgress,
        Operator, unscoped, grpc(&["Verifications.RecordVerification"]), example("{}");
    /// recovery points that are deleted and not removed yet
    list_deleted: GET "/points/deleted" (DeletedPointQuery) -> RetainedPoints, Viewer, unscoped,
        grpc(&["Retention.ListDeletedPoints"]);
    /// delete recovery points; they can be undeleted until the delete delay is over
    delete: POST "/points/delete" (DeletePointsRequest) -> RetainedPoints, Admin,
        grpc(&["Retention.DeletePoints"]);
    /// bring deleted recovery points back, and hold them
    undelete: POST "/points/undelete" (PointIds) -> RetainedPoints, Admin,
        grpc(&["Retention.UndeletePoints"]);
    /// keep recovery points until they are released, whatever the retention policy says
    hold: POST "/points/hold" (HoldRequest) -> RetainedPoints, Admin,
        grpc(&["Retention.HoldPoints"]),
        example(r#"{"point_ids": ["3f2a9c1e"], "why": "legal hold"}"#);
    /// end holds
    release: POST "/points/release" (PointIds) -> RetainedPoints, Admin,
        grpc(&["Retention.ReleasePoints"]);
    /// make recovery points immutable until a time; the storage nodes enforce it
    lock: POST "/points/lock" (LockRequest) -> LockedPoints, Admin, grpc(&["Retention.LockPoints"]),
        example(r#"{"point_ids": ["3f2a9c1e"], "until_unix_ms": 1830000000000}"#);
}

view! {
    RecoveryPoint from |point: rpc::Point| {
        point_id: String,
        vm: String,
        vm_name: String,
        manifest_id: String,
        job_id: String,
        taken_unix_ms: u64,
        committed_unix_ms: u64,
        consistency: &'static str = consistency_name(point.consistency()),
        kind: &'static str = text::backup_kind(point.kind()),
        stats: Option<BackupStats>,
        /// Why it differs from what was asked for.
        reasons: Vec<String>,
        incarnation: u64,
        checkpoint_id: String,
        /// The host crashed since its base was made.
        tracking_unproven: bool,
        disks: Vec<Disk>,
        hosts: Vec<String>,
        parent_point_id: String,
        /// The messages of `omitted_disks`.
        missing: Vec<String> = text::missing_disks(point),
        /// What is lost on all storage nodes; empty if it is intact.
        damage: String,
        remedy: String,
        /// The damage is not certain: a storage node that does not answer may have the data.
        damage_unconfirmed: bool,
        /// Why it may be forged or lack writes; empty if it is trusted.
        suspicion: String,
        /// Set if it follows an unusual change that is not cleared, so that it may be encrypted.
        change_warning: String,
        /// It is still being checked for unusual change, or waits for that.
        unassessed: bool,
        /// Id of the restore that has discarded this state; empty for a backup. Such a point is never the latest one.
        way_back_of: String,
        /// Who holds it, and why; empty if it is not held.
        hold: String = point.verdict.as_ref().map(|it| it.hold.clone()).unwrap_or_default(),
        omitted_disks: Vec<OmittedDisk> = list(&point.omitted_disks()),
        /// Left out on purpose; the point is complete without them.
        excluded_disks: Vec<Disk>,
        /// What it holds: `vm`, a whole `machine`, `volumes` of one, or `stream`.
        content: String = point.content().as_str().into(),
        /// What can be done with it; `docs/concepts/workloads.md` lists the actions.
        actions: Vec<String> = point.actions().map(|action| action.as_str().into()).collect(),
        /// Why no VM can be created from it.
        disks_only: Option<String> = point.vm_obstacle(),
        /// Present if the VM's last test restore was of this point.
        proof: Option<TestRestoreResult>,
        /// The last result at each level.
        verified: Vec<VerificationResult>,
        offsite_copies: Vec<PointCopy> = list(&point.copies),
    }
}

view! {
    Disk from |disk: rpc::DiskIdentity| {
        disk_id: String,
        size_bytes: u64,
        /// Controller and position.
        slot: String,
    }
}

/// A disk of the VM that a recovery point does not contain.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct OmittedDisk {
    pub slot: String,
    pub path: String,
    /// The cause and the remedy.
    pub message: String,
}

impl From<&model::OmittedDisk> for OmittedDisk {
    fn from(disk: &model::OmittedDisk) -> Self {
        let model::OmittedDisk { slot, path, message } = disk.clone();
        Self { slot, path, message }
    }
}

macro_rules! backup_stats {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        view! { BackupStats from |stats: rpc::JobStats| { $($(#[$doc])* $name: u64,)* } }
    };
}

outrider_proto::job_counters!(backup_stats);

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PointQuery {
    /// Name or id; empty: all VMs.
    pub vm: String,
    /// 100 unless given; at most 1000.
    pub limit: usize,
    /// Also the points with the states that rollbacks and replacements have discarded.
    pub with_ways_back: bool,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct PointPage {
    /// Newest first.
    pub points: Vec<RecoveryPoint>,
    pub total: usize,
}

view! {
    /// How many replicas of a recovery point are reachable now.
    ReplicaCount from |count: rpc::CountCopiesReply| {
        /// Of the record that has the fewest; 0: the point cannot be restored now.
        reachable: u32,
        wanted: u32,
        checked_records: u64,
        /// The point is too large to check all of its records in time.
        sampled: bool,
        unreachable_nodes: Vec<String> = count.unreachable.clone(),
    }
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VerifyPointRequest {
    /// 0 to start. To continue, repeat the call with that of its answer.
    pub started_unix_ms: u64,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct PointVerificationProgress {
    pub started_unix_ms: u64,
    /// On all replicas together.
    pub read_bytes: u64,
    pub total_bytes: u64,
    /// The result is recorded with the recovery point, at the level `content`.
    pub ended: bool,
    /// Empty unless it has ended and the recovery point has not passed.
    pub failure: String,
}
