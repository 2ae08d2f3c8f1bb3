//! Progress of this node in following the layout, as reported to the leader.

use std::collections::BTreeMap;

use outrider_proto::ids::{LayoutEpoch, PgId};
use outrider_proto::rpc;

use super::audit::Audit;

/// The results of the checks so far.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LayoutProgress {
    /// Layout epoch that this node uses.
    pub epoch: LayoutEpoch,
    /// For PGs that move: the layout epoch at which the last complete check of their sources
    /// started.
    pub looked: BTreeMap<PgId, LayoutEpoch>,
    /// The same for named records.
    pub names: LayoutEpoch,
    /// The same for the named records of all nodes that stay in the layout.
    pub staying_names: LayoutEpoch,
    /// Whether other nodes have named records that this one could not store.
    pub lacks_names: bool,
    /// Number of PGs that are moving to this node.
    pub wanted: u32,
    /// Progress of these moves, in thousandths.
    pub done_permille: u32,
    /// The same for each PG that is being copied.
    pub copied_permille: BTreeMap<PgId, u32>,
    /// Bytes fetched for these moves.
    pub copied_bytes: u64,
    /// Layout epoch at which this node last compared itself with all nodes that it could reach.
    pub compared: LayoutEpoch,
    /// The PGs of which this node is known to hold everything.
    pub audit: Audit,
}

impl From<&LayoutProgress> for rpc::LayoutSeen {
    fn from(now: &LayoutProgress) -> Self {
        Self {
            epoch: now.epoch.0,
            pg: now.looked.keys().map(|pg| pg.0.into()).collect(),
            pg_epoch: now.looked.values().map(|epoch| epoch.0).collect(),
            names_epoch: now.names.0,
            staying_names_epoch: now.staying_names.0,
            wanted_pgs: now.wanted,
            done_permille: now.done_permille,
            copied_bytes: now.copied_bytes,
            audit: Some((&now.audit).into()),
        }
    }
}
