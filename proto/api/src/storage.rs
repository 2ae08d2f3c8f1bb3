//! Storage nodes: their space, garbage collection and verification.

use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::general::Empty;
use crate::layout::LayoutSummary;
use crate::list;
use crate::points::RecoveryPoint;
use crate::view::view;

calls! {
    storage::storage_calls;

    /// storage nodes, and how long their free space lasts
    overview: GET "/storage" () -> StorageOverview, Viewer, cached;
    /// how each protection group fills storage
    group_space: GET "/storage/groups" () -> GroupSpaceList, Viewer, unscoped, leader_only,
        grpc(&["Retention.Collection"]);
    /// the progress of garbage collection
    gc_status: GET "/storage/gc" () -> GarbageCollection, Viewer, unscoped, leader_only,
        grpc(&["Retention.Collection"]);
    /// start garbage collection now instead of at the next interval
    run_gc: POST "/storage/gc/run" (Empty) -> GarbageCollection, Admin,
        grpc(&["Retention.Collection"]);
    /// confirm a garbage collection that would remove an unusual share of the data
    confirm_gc: POST "/storage/gc/confirm" (Empty) -> GarbageCollection, Admin,
        grpc(&["Retention.Collection"]);
    /// have storage nodes read back and repair their data, or get the progress of that
    verify: POST "/storage/verify" (VerifyStorageRequest) -> StorageVerificationProgress, Operator,
        unscoped, grpc(&["Retention.VerifyStorage"]), example(r#"{"node": "s1"}"#);
}

view! {
    StorageNodeStatus from |status: rpc::StorageNodeStatus| {
        name: Option<String> = status.node.as_ref().map(|node| node.name.clone()),
        zone: Option<String> = status.node.as_ref().map(|node| node.zone.clone()),
        addresses: Option<Vec<String>> = status.node.as_ref().map(|node| node.addresses.clone()),
        online: Option<bool> = status.node.as_ref().map(|node| node.online),
        /// Grows at every start of its process.
        incarnation: Option<u64> = status.node.as_ref().map(|node| node.incarnation),
        state: String,
        stored_bytes: u64,
        free_bytes: u64,
        chunks: u64,
        catching_up_ids: u64,
        damaged_records: u64,
        /// On a usual day of the last week; null until it has run for a day.
        growth_bytes_per_day: Option<i64>,
        /// End of its last scrub; 0: never.
        scrubbed_unix_ms: u64,
        full_in_days: Option<u32>,
    }
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct StorageOverview {
    pub storage: Vec<StorageNodeForecast>,
    pub layout: Option<LayoutSummary>,
    pub room: StorageCapacity,
    /// The VMs whose recovery points have added most.
    pub largest: Vec<VmUsage>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct StorageNodeForecast {
    #[serde(flatten)]
    pub status: StorageNodeStatus,
    /// Null if it does not grow, or that is unknown.
    pub days_until_full: Option<u64>,
}

/// Used and free space, and how long it lasts at the rate of the last days.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct StorageCapacity {
    pub stored_bytes: u64,
    pub free_bytes: u64,
    /// How much more backup data fits, counting each byte once.
    pub usable_bytes: Option<u64>,
    pub growth_bytes_per_day: Option<u64>,
    pub growth_of_each_bytes_per_day: Option<u64>,
    pub days_until_full: Option<u64>,
    /// No storage node grows.
    pub steady: bool,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct VmUsage {
    pub vm: String,
    pub name: String,
    pub stored_bytes: u64,
    pub points: u64,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct GroupSpaceList {
    pub groups: Vec<GroupSpace>,
}

view! {
    /// How a protection group fills storage, replicas included.
    GroupSpace from |space: rpc::GroupSpace| {
        /// Empty: VMs without a group.
        group_id: String,
        group_name: String,
        added_bytes_per_day: u64,
        /// That only its recovery points use, as the last garbage collection counted it.
        own_bytes: Option<u64>,
    }
}

view! {
    GarbageCollection from |gc: rpc::CollectionReply| {
        state: String,
        reason: String,
        /// What an operator should do.
        next: String,
        /// Jobs that have to end first.
        waits_for: Vec<String>,
        /// End of the last complete run; 0: none under this leader.
        last_unix_ms: u64,
        freed_bytes: u64,
        next_unix_ms: u64,
        deleted_points: u64,
        locked_points: u64,
        nodes: Vec<NodeGarbageCollection>,
    }
}

view! {
    NodeGarbageCollection from |node: rpc::NodeCollection| {
        node: String,
        phase: String,
        stored_bytes: u64,
        reclaimable_bytes: u64,
        freed_bytes: u64,
        locked_bytes: u64,
        /// That only deleted points use, which can still be undeleted.
        waiting_bytes: u64,
        /// Of `total`, in the current phase.
        done: u64,
        total: u64,
        left_ms: u64,
        problem: String,
    }
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VerifyStorageRequest {
    /// Empty to start. To get the progress, repeat the call with the `id` of its answer.
    pub id: String,
    /// Read only what this recovery point needs.
    pub point_id: String,
    /// Empty: all storage nodes.
    pub node: String,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct StorageVerificationProgress {
    pub id: String,
    #[serde(flatten)]
    pub verification: StorageVerification,
}

view! {
    StorageVerification from |reply: rpc::VerifyStorageReply| {
        nodes: Vec<NodeVerification>,
        damaged_points: Vec<RecoveryPoint> = list(&reply.damaged),
    }
}

view! {
    NodeVerification from |node: rpc::NodeVerify| {
        node: String,
        /// It has ended with `done`; `offline` and `too old` do not take part.
        state: String,
        records: u64 = node.progress.as_ref().map_or(0, |read| read.records),
        bytes: u64 = node.progress.as_ref().map_or(0, |read| read.bytes),
        damaged_records: u64 = node.progress.as_ref().map_or(0, |read| read.damaged),
        /// That recovery points need and no storage node has.
        lost_records: u64 = node.lost,
    }
}
