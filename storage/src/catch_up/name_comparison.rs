//! Decides when to compare this node's names with those of another node: whenever some may have
//! been missed, and occasionally otherwise.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use outrider_proto::ids::LayoutEpoch;
use outrider_proto::layout::Layout;
use outrider_storage_client::transport::ChunkSession;

/// All names are compared again after this many checks without a comparison, because a writer may
/// have reached only the other node.
pub(super) const FULL_COMPARISON_EVERY: u32 = 20;

/// The last comparison with each node.
#[derive(Default)]
pub(super) struct NameComparisons {
    peers: HashMap<String, LastComparison>,
}

struct LastComparison {
    session: Weak<dyn ChunkSession>,
    damaged: u64,
    looks: u32,
    /// Layout epoch at which the comparison started.
    epoch: LayoutEpoch,
}

impl NameComparisons {
    /// Whether this check has to compare all names: after a start, a lost session or new damage on
    /// this node, if the last comparison was long ago, or if it was made before the epoch in
    /// `asked`.
    pub(super) fn is_due(
        &mut self,
        session: &Arc<dyn ChunkSession>,
        damaged: u64,
        asked: Option<LayoutEpoch>,
    ) -> bool {
        let Some(seen) = self.peers.get_mut(&session.opened().node) else { return true };
        seen.looks += 1;
        let same = std::ptr::addr_eq(seen.session.as_ptr(), Arc::as_ptr(session));
        let early = asked.is_some_and(|epoch| seen.epoch < epoch);
        !same || seen.damaged != damaged || seen.looks > FULL_COMPARISON_EVERY || early
    }

    /// Records that all names were compared over this session. `damaged` is the value before the
    /// comparison.
    pub(super) fn note(
        &mut self,
        session: &Arc<dyn ChunkSession>,
        damaged: u64,
        epoch: LayoutEpoch,
    ) {
        let seen = LastComparison { session: Arc::downgrade(session), damaged, looks: 0, epoch };
        self.peers.insert(session.opened().node.clone(), seen);
    }

    /// The latest layout epoch at which this node has compared names with enough others: each name
    /// that was durable by then is on at least one of them.
    pub(super) fn through(&self, layout: &Layout, name: &str) -> LayoutEpoch {
        let others = layout.nodes.iter().filter(|node| node.name != name);
        let mut epochs: Vec<LayoutEpoch> = others.map(|node| self.epoch_of(&node.name)).collect();
        epochs.sort_unstable_by(|a, b| b.cmp(a));
        let needed = layout.nodes.len().saturating_sub(layout.min_durable.max(1).into());
        needed
            .checked_sub(1)
            .map_or(layout.epoch, |last| epochs.get(last).copied().unwrap_or_default())
    }

    /// The latest layout epoch at which this node has compared names with all nodes that stay.
    pub(super) fn with_staying(&self, layout: &Layout, name: &str) -> LayoutEpoch {
        let others = layout.nodes.iter().zip(0u16..).filter(|(node, _)| node.name != name);
        let staying = others.filter(|(_, place)| layout.stays(*place));
        staying.map(|(node, _)| self.epoch_of(&node.name)).min().unwrap_or(layout.epoch)
    }

    fn epoch_of(&self, node: &str) -> LayoutEpoch {
        self.peers.get(node).map_or(LayoutEpoch(0), |seen| seen.epoch)
    }
}
