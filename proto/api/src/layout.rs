//! The layout: which storage nodes keep the replicas of each placement group.

use outrider_proto::rpc;
use outrider_proto::shell::quote;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::general::Empty;
use crate::view::view;

calls! {
    layout_calls;

    /// which storage nodes keep each placement group, and what is moving
    show: GET "/storage/layout" () -> StorageLayout, Viewer, leader_only, previews;
    /// what applying the layout would move; changes nothing
    plan: POST "/storage/layout/plan" (ApplyLayoutRequest) -> StorageLayout, Admin, unaudited,
        idempotent, previews;
    /// rebalance data across all storage nodes, new ones included
    apply: POST "/storage/layout/apply" (ApplyLayoutRequest) -> StorageLayout, Admin, edits,
        example(r#"{"copies": 3}"#);
    /// move all replicas off a storage node, or cancel that
    drain: POST "/storage/nodes/{node}/drain" (DrainRequest) -> StorageLayout, Admin, previews,
        edits, example("{}");
    /// let a new storage node take the place of this one
    replace: POST "/storage/nodes/{node}/replace" (ReplaceNodeRequest) -> StorageLayout, Admin,
        previews, edits;
    /// set a storage node's capacity for the next layout
    set_capacity: POST "/storage/nodes/{node}/capacity" (NodeCapacityRequest) -> StorageLayout,
        Admin, edits;
    /// set a storage node's zone (failure domain) for the next layout
    set_zone: POST "/storage/nodes/{node}/zone" (NodeZoneRequest) -> StorageLayout, Admin, edits;
    /// remove a drained or lost storage node
    remove: DELETE "/storage/nodes/{node}" (RemoveNodeRequest) -> StorageLayout, Admin, previews,
        edits;
    /// let a storage node whose disk was replaced or lost continue with an empty data folder
    accept_empty: POST "/storage/nodes/{node}/accept-empty" (Empty) -> StorageLayout, Admin,
        idempotent, confirms;
}

view! {
    LayoutSummary from |layout: rpc::Layout| {
        epoch: u64,
        pg_count: u32,
        replicas: u32,
        /// Replicas that must be on disk before a recovery point is committed.
        min_durable: u32,
        /// Names of the storage nodes in it.
        #[serde(default)]
        nodes: Vec<String> = layout.nodes.iter().map(|node| node.name.clone()).collect(),
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StorageLayout {
    pub epoch: u64,
    /// Replicas of each chunk.
    pub copies: u32,
    pub min_durable: u32,
    pub moving_groups: u32,
    /// About so much is still to be copied.
    pub left_bytes: u64,
    /// What is in the way, and what to do.
    pub waits: Vec<String>,
    /// The moves for the last change have not begun.
    pub unplanned: bool,
    /// A replica has not confirmed yet that it holds what recovery points need.
    pub unconfirmed_groups: u32,
    /// Recovery points need records of them that no storage node has.
    pub lost_groups: u32,
    /// How this layout endangers the data, and what to do.
    pub warnings: Vec<String>,
    pub nodes: Vec<LayoutNode>,
    pub groups: Vec<PlacementGroup>,
    /// The names of the storage nodes that have left the fabric.
    #[serde(default)]
    pub removed_nodes: Vec<String>,
    /// The targets whose storage node is leaving the fabric, or has left it.
    #[serde(default)]
    pub stranded_targets: Vec<StrandedTarget>,
    /// Of a plan: a second operator has to agree to the change.
    #[serde(default)]
    pub needs_approval: bool,
}

/// A target that only one storage node may work on. Its copies stop without that node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StrandedTarget {
    pub target: String,
    pub node: String,
}

impl StrandedTarget {
    /// Says what is lost, and how to keep it.
    #[must_use]
    pub fn warning(&self) -> String {
        let Self { target, node } = self;

        format!(
            "the off-site copies to target {target:?} stop without storage node {node}; give it \
             another node with `outrider target edit {} --node NODE`",
            quote(target)
        )
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LayoutNode {
    pub name: String,
    pub standing: String,
    pub state: String,
    pub zone: String,
    pub capacity_bytes: u64,
    pub stored_bytes: u64,
    pub free_bytes: u64,
    pub groups: u32,
    /// When all data has moved.
    pub groups_to_be: u32,
    pub left_bytes: u64,
    /// What to do with it.
    pub next: String,
    /// Its release; empty if it is not connected.
    pub version: String,
    /// False once the other storage nodes need nothing of it, and before it gets its first
    /// replicas. Release 0.6 does not report it.
    #[serde(default)]
    pub in_layout: Option<bool>,
}

impl LayoutNode {
    /// Whether the layout is known to need it.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        self.in_layout == Some(true) || self.groups > 0 || self.groups_to_be > 0
    }

    /// Whether the layout is known not to need it. A drained node is needed until the others have
    /// its named records, too.
    #[must_use]
    pub fn is_released(&self) -> bool {
        self.in_layout == Some(false)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PlacementGroup {
    pub group: u32,
    pub nodes: Vec<String>,
    /// The replicas that it gets; empty if it stays.
    pub to: Vec<String>,
    pub phase: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ApplyLayoutRequest {
    /// Replicas of each chunk; 0: as now.
    pub copies: u8,
    /// 0: as now, or a quorum of `copies` if these are given.
    pub min_durable: u8,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DrainRequest {
    /// The storage node keeps its replicas after all.
    pub cancel: bool,
    /// Only answer what would move.
    pub dry_run: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplaceNodeRequest {
    /// The storage node that takes its place; it has joined and keeps nothing yet.
    pub new: String,
    /// Only answer what would happen.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RemoveNodeRequest {
    /// Its machine is gone for good; its replicas are rebuilt from the others.
    pub force: bool,
    /// With `force`: also if no other node has some of its data. Recovery points are lost then.
    pub lose_data: bool,
    /// Also if the off-site copies to a target stop without this node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reduce_protection: bool,
    /// Only answer what would happen.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeCapacityRequest {
    pub capacity_bytes: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeZoneRequest {
    /// The failure domain: a rack, a room, a site.
    pub zone: String,
}
