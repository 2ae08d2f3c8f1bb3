//! Off-site targets, copy policies, and the copies that they hold.

use outrider_proto::rpc;
use outrider_settings::retention::RetentionRule;
use outrider_settings::target::{CopyPolicyChanges, TargetChanges};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::copy_loss::{ConfirmCopyStopRequest, CopyLoss, CopyLossRequest};
use crate::general::Empty;
use crate::view::view;

calls! {
    targets::target_calls;

    /// the off-site targets, with their policies and jobs
    list: GET "/targets" () -> TargetList, Viewer, unscoped, grpc(&["Targets.ListTargets"]);
    /// test a target, and add it
    add: POST "/targets" (NewTarget) -> TargetChange, Admin, grpc(&["Targets.ChangeTarget"]),
        example(concat!(
            r#"{"name": "cloud", "url": "s3://s3.example.com/backups", "settings": "#,
            r#"{"credentials": {"key_id": "ID", "secret": "SECRET"}, "immutable_for_ms": "#,
            r#"2592000000}}"#,
        ));
    /// one target
    show: GET "/targets/{target}" () -> Target, Viewer, unscoped;
    /// change a target
    edit: PATCH "/targets/{target}" (TargetChanges) -> TargetChange, Admin,
        grpc(&["Targets.ChangeTarget"]), example(r#"{"bandwidth": ["mon-fri 08:00-18:00=5MiB"]}"#);
    /// remove a target; its copies stay there
    remove: DELETE "/targets/{target}" () -> TargetChange, Admin, grpc(&["Targets.ChangeTarget"]);
    /// test access and locks from a storage node
    test: POST "/targets/{target}/test" (Empty) -> TargetProbe, Operator, unscoped,
        grpc(&["Targets.TestTarget"]);
    /// copy, maintain or verify now
    run: POST "/targets/{target}/run" (RunTargetRequest) -> Target, Operator, unscoped,
        grpc(&["Targets.RunTarget"]), example(r#"{"copy": true}"#);
    /// the recovery points on a target
    points: GET "/targets/{target}/points" (OffsitePointQuery) -> OffsitePointList, Viewer,
        unscoped, grpc(&["Targets.ListCopies"]);
    /// remove copies once their locks have ended
    delete_points: POST "/targets/{target}/points/delete" (DeleteCopiesRequest) -> OffsitePointList,
        Admin, grpc(&["Targets.DeleteCopies"]);
    /// bring a recovery point back into the fabric
    retrieve: POST "/targets/{target}/retrieve" (RetrieveRequest) -> RetrievalPlan, RestoreOperator,
        unscoped, grpc(&["Targets.RetrievePoint"]), example(r#"{"vm": "web01"}"#);
    /// add a copy policy
    add_policy: POST "/copy-policies" (NewCopyPolicy) -> CopyPolicyChange, Admin,
        grpc(&["Targets.ChangeCopyPolicy"]),
        example(concat!(
            r#"{"name": "nightly-cloud", "group": "nightly", "target": "cloud", "settings": "#,
            r#"{"keep": {"daily": 30}}}"#,
        ));
    /// change a copy policy
    edit_policy: PATCH "/copy-policies/{policy}" (CopyPolicyChanges) -> CopyPolicyChange, Admin,
        grpc(&["Targets.ChangeCopyPolicy"]), example(r#"{"schedule": ["daily at 01:00"]}"#);
    /// remove a copy policy; its copies no longer expire
    remove_policy: DELETE "/copy-policies/{policy}" () -> CopyPolicyChange, Admin,
        grpc(&["Targets.ChangeCopyPolicy"]);
    /// the off-site copies that a change would stop
    preview_loss: POST "/copy-loss/preview" (CopyLossRequest) -> CopyLoss, Admin, unaudited,
        grpc(&["Targets.PreviewCopyLoss"]), example(r#"{"delete_group": "nightly"}"#);
    /// confirm that VMs are no longer copied to a target
    confirm_stop: POST "/targets/{target}/confirm-stop" (ConfirmCopyStopRequest) -> CopyLoss, Admin,
        grpc(&["Targets.ConfirmCopyStop"]), example(r#"{"vms": ["web01"]}"#);
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteCopiesRequest {
    pub point_ids: Vec<String>,
    /// Also those that a lost or another fabric has held.
    #[serde(default)]
    pub force: bool,
}

view! {
    Target from |target: rpc::Target| {
        target_id: String,
        name: String,
        url: String,
        /// `s3`, `azure`, `folder`, `disks` or `reader`.
        kind: String,
        /// `idle`, `working`, `paused`, `disconnected` or `failing`.
        state: String,
        /// Why its last job failed, and what to do.
        failure: String,
        /// The storage node that works on it.
        node: String,
        has_credentials: bool,
        /// 0 without locks.
        immutable_for_ms: u64,
        min_billed_age_ms: u64,
        bandwidth: Vec<String>,
        zone: String,
        verify_every_ms: u64,
        verify_percent: u32,
        /// The coordinators of the fabric from which it pulls.
        pull_from: Vec<String> = target.pull.iter().flat_map(|p| p.coordinators.clone()).collect(),
        /// The bucket or folder, or each removable disk.
        repositories: Vec<TargetRepository>,
        policies: Vec<CopyPolicy>,
        /// What has stopped, unless an operator has confirmed it.
        copy_loss: Option<CopyLoss>,
        jobs: Vec<TargetJob>,
        retrievals: Vec<Retrieval>,
        /// Since it was added.
        usage: Option<TargetUsage>,
        maintenance_requested: bool,
        verification_requested: bool,
    }
}

view! {
    TargetRepository from |repository: rpc::TargetRepository| {
        /// Empty for a bucket.
        identity: String,
        /// Of a disk.
        label: String,
        connected: bool,
        /// Whether it was added on a file system of the storage node itself.
        is_local: bool,
        /// Since a verification was last requested, even if it is repaired.
        found_damage: bool,
        /// Why the last maintenance has deleted no data, and what to do; empty otherwise.
        deletion_obstacle: String,
        /// Suspicions and holds that it does not have yet.
        due_verdicts: u64,
        points: u64,
        damaged_points: u64,
        /// As of the last maintenance.
        stored_bytes: u64,
        /// Of all copies that retention keeps; 0 without locks.
        immutable_until_unix_ms: u64,
        maintained_unix_ms: u64,
        verified_unix_ms: u64,
    }
}

view! {
    TargetJob from |job: rpc::RunningTargetJob| {
        job_id: String,
        /// `copy`, `pull`, `maintenance`, `verification`, `retrieval` or `repair`.
        kind: String,
        point_id: String,
        vm_name: String,
        done_bytes: u64,
        running_ms: u64,
    }
}

view! {
    Retrieval from |retrieval: rpc::Retrieval| {
        point_id: String,
        vm_name: String,
        /// `running`, `done` or `failed`.
        state: String,
        /// The id under which the fabric lists the point.
        retrieved_as: String,
        /// The labels of the disks of which one has to be connected.
        waits_for_disks: Vec<String>,
        failure: String,
        usage: Option<TargetUsage>,
    }
}

view! {
    /// Requests and traffic, as providers bill them.
    TargetUsage from |usage: rpc::TargetUsage| {
        writes: u64,
        reads: u64,
        lists: u64,
        deletes: u64,
        sent_bytes: u64,
        /// Egress.
        received_bytes: u64,
    }
}

view! {
    TargetProbe from |probe: rpc::TargetProbe| {
        /// The storage node that ran the test.
        node: String,
        versioned: bool,
        locks_enforced: bool,
        clock_skew_ms: i64,
        round_trip_ms: u64,
        warnings: Vec<String>,
    }
}

view! {
    CopyPolicy from |policy: rpc::CopyPolicy| {
        name: String,
        target: String,
        group: String,
        /// Empty: after each backup.
        schedule: Vec<String>,
        /// `all` or `latest`.
        select: String,
        keep: RetentionRule = policy.keep.unwrap_or_default().into(),
        alarm_after_ms: u64,
        hold_for_ms: u64,
        next_run_unix_ms: u64,
        queued_points: u64,
        /// Queued points that are to be copied now.
        due_points: u64,
        oldest_due_unix_ms: u64,
        last_copy_unix_ms: u64,
        /// Expired in the fabric before they were copied, since the last copy.
        missed_points: u64,
    }
}

view! {
    /// A recovery point on a target.
    OffsitePoint from |point: rpc::OffsitePoint| {
        point_id: String,
        vm: String,
        vm_name: String,
        taken_unix_ms: u64,
        /// The identity of its folder or disk.
        repository: String,
        /// `kept`, `expired` or `damaged`.
        state: String,
        immutable_until_unix_ms: u64,
        /// Including what it shares with other points.
        stored_bytes: u64,
        /// Without any, it is kept until an operator deletes it.
        policies: Vec<String>,
        in_fabric: bool,
        /// Why it may be forged or lack writes; empty if it is trusted.
        suspicion: String,
        /// Who holds it, and why; empty if it is not held.
        hold: String,
        disk_label: String,
    }
}

view! {
    /// Where a recovery point has an off-site copy, or is to get one.
    PointCopy from |copy: rpc::PointCopy| {
        target: String,
        /// The identity of its folder or disk.
        repository: String,
        /// `queued`, `copied` or `damaged`.
        state: String,
        /// 0 without a lock.
        immutable_until_unix_ms: u64,
    }
}

view! {
    TargetList from |reply: rpc::ListTargetsReply| {
        targets: Vec<Target>,
    }
}

view! {
    TargetChange from |reply: rpc::ChangeTargetReply| {
        target: Option<Target>,
        /// Absent if the change needed no test.
        probe: Option<TargetProbe>,
        copy_loss: Option<CopyLoss>,
    }
}

view! {
    CopyPolicyChange from |reply: rpc::ChangeCopyPolicyReply| {
        policy: Option<CopyPolicy>,
        /// Copies on the target that no policy keeps afterwards.
        expiring: u64,
        /// An estimate for the queued points.
        first_copy: Option<TargetUsage>,
        /// An estimate from the group's backups of the last week.
        daily: Option<TargetUsage>,
        copy_loss: Option<CopyLoss>,
    }
}

view! {
    OffsitePointList from |reply: rpc::ListCopiesReply| {
        /// Oldest first.
        points: Vec<OffsitePoint>,
    }
}

view! {
    RetrievalPlan from |reply: rpc::RetrievePointReply| {
        point: Option<OffsitePoint>,
        /// If the fabric has none of its data.
        estimate: Option<TargetUsage>,
    }
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTarget {
    pub name: String,
    /// `s3://HOST/BUCKET`, `azure://HOST/CONTAINER`, a folder, `disks:FOLDER` or `reader:NAME`.
    pub url: String,
    #[serde(default)]
    pub settings: TargetChanges,
    /// Only test the target.
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewCopyPolicy {
    pub name: String,
    pub target: String,
    /// Empty for a target that pulls from another fabric.
    #[serde(default)]
    pub group: String,
    #[serde(default)]
    pub settings: CopyPolicyChanges,
    /// Only estimate.
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RunTargetRequest {
    /// Copy all queued points, and the latest point of each VM.
    pub copy: bool,
    /// Renew locks, apply retention and collect garbage.
    pub maintain: bool,
    /// Verify this share of the data; 0: the target's usual one.
    pub verify_percent: Option<u32>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct OffsitePointQuery {
    /// Name or id; empty: all VMs.
    pub vm: String,
}

#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RetrieveRequest {
    pub point_id: String,
    /// Without `point_id`: the VM's latest point on the target.
    pub vm: String,
    /// Only estimate.
    pub dry_run: bool,
}
