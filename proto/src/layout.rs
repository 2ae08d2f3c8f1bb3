//! The layout: which storage nodes hold which PG.
//!
//! A pure function of the nodes, so that tests can cover thousands of cases. Replicas are chosen by
//! weighted rendezvous hashing, zone by zone: adding or removing a node moves only the PGs that it
//! gains or loses.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::{ChunkId, LayoutEpoch, NodeIncarnation, PgId, PointId};

/// A storage node, as the layout describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageNode {
    /// Name in its certificate.
    pub name: String,
    /// "ip:port" of its QUIC listener, preferred first.
    pub addresses: Vec<String>,
    /// Failure domain.
    pub zone: String,
    /// Capacity in bytes, used as the node's weight.
    pub capacity_bytes: u64,
    /// Ed25519 public key that verifies its receipts.
    pub receipt_key: Vec<u8>,
    /// Increases whenever its process starts.
    pub incarnation: NodeIncarnation,
    /// Whether it is connected to the leader, and healthy. This is a hint for clients and does not
    /// affect the validity of receipts.
    pub online: bool,
}

/// Maps PGs to replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Default)]
pub struct Layout {
    /// Increases with every change of `pgs`. Zero: no layout yet.
    pub epoch: LayoutEpoch,
    /// Number of replicas of each chunk.
    pub replicas: u8,
    /// Number of replicas that make a chunk durable.
    pub min_durable: u8,
    /// The nodes.
    pub nodes: Vec<StorageNode>,
    /// Per PG: indexes into `nodes`, primary first.
    pub pgs: Vec<Vec<u16>>,
    /// PGs that move to other replicas, the most endangered first. Each new leader sends them to
    /// the storage nodes again.
    #[serde(skip)]
    pub moves: Vec<Move>,
    /// Per PG, the first epoch with its current replicas. Only the coordinators know it; empty: the
    /// current epoch.
    #[serde(skip)]
    pub since: Vec<LayoutEpoch>,
    /// Running nodes that were drained and have left `nodes`. Reads ask them last. Nothing is written
    /// to them, and they count for no quorum.
    #[serde(skip)]
    pub drained: Vec<StorageNode>,
    /// Damaged recovery points that are deleted and due for removal. Audits skip them, so that they
    /// keep no move open. Empty while nothing moves.
    #[serde(skip)]
    pub abandoned: BTreeSet<PointId>,
}

/// A PG that moves to other replicas. The new replicas first copy it while `pgs` still lists the
/// old ones. Then `pgs` lists the new ones, and the old ones keep their replicas until all new ones
/// have checked the sources once more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The placement group.
    pub pg: PgId,
    /// Sets of nodes on which its data was made durable. Each committed chunk is in at least one of
    /// them.
    pub sources: Vec<Source>,
    /// Its new replicas.
    pub to: Vec<u16>,
    /// Whether `pgs` already lists the new replicas.
    pub switched: bool,
    /// A check of the sources counts only if it began under this epoch or a later one.
    pub since: LayoutEpoch,
}

/// Nodes that were replicas of a PG at the same time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// Indexes into [`Layout::nodes`].
    pub nodes: Vec<u16>,
    /// Any subset of this size holds every chunk that was made durable on these nodes.
    pub enough: u16,
}

impl Source {
    /// A set of replicas of which at least `durable` have confirmed each chunk.
    #[must_use]
    pub fn new(nodes: Vec<u16>, durable: u8) -> Self {
        let count = u16::try_from(nodes.len()).unwrap_or(u16::MAX);
        let enough = (count + 1).saturating_sub(durable.max(1).into()).max(1);
        Self { nodes, enough }
    }
}

impl Layout {
    /// The PG of an id. PGs are equal slices of the id space, selected by the id's first two bytes.
    ///
    /// `None` while there is no layout.
    #[must_use]
    pub fn pg_of(&self, id: &ChunkId) -> Option<PgId> {
        pg_of(id, self.pgs.len())
    }

    /// Replicas of a PG, primary first.
    pub fn replicas_of(&self, pg: PgId) -> impl Iterator<Item = &StorageNode> {
        self.pgs
            .get(usize::from(pg.0))
            .into_iter()
            .flatten()
            .filter_map(|&n| self.nodes.get(usize::from(n)))
    }

    /// All nodes that may hold a copy of a record: those of the layout, then the drained ones.
    pub fn readable_nodes(&self) -> impl Iterator<Item = &StorageNode> {
        self.nodes.iter().chain(&self.drained)
    }

    /// The drained nodes that are healthy. A record is not lost until they have been asked, too.
    pub fn running_drained_nodes(&self) -> impl Iterator<Item = &StorageNode> {
        self.drained.iter().filter(|node| node.online)
    }

    /// A node by name.
    #[must_use]
    pub fn node(&self, name: &str) -> Option<&StorageNode> {
        self.nodes.iter().find(|n| n.name == name)
    }

    /// The index of a node in `nodes`.
    #[must_use]
    pub fn place(&self, name: &str) -> Option<u16> {
        self.nodes.iter().zip(0u16..).find(|(node, _)| node.name == name).map(|(_, place)| place)
    }

    /// Whether a PG already had its current replicas under an earlier epoch.
    #[must_use]
    pub fn is_as_under(&self, pg: PgId, epoch: LayoutEpoch) -> bool {
        let since = self.since.get(usize::from(pg.0)).copied().unwrap_or(self.epoch);
        since <= epoch && epoch <= self.epoch
    }

    /// Whether a node still holds replicas after all PGs have moved. Other nodes can then be
    /// removed at any time.
    #[must_use]
    pub fn stays(&self, node: u16) -> bool {
        let moving = |pg: usize| self.moves.iter().find(|m| usize::from(m.pg.0) == pg);
        self.moves.iter().any(|m| m.to.contains(&node))
            || (0..self.pgs.len()).any(|pg| self.pgs[pg].contains(&node) && moving(pg).is_none())
    }

    /// The move of a PG to other replicas, if there is one.
    #[must_use]
    pub fn move_of(&self, pg: PgId) -> Option<&Move> {
        self.moves.iter().find(|m| m.pg == pg)
    }

    /// Whether `node` is a replica of `pg`.
    #[must_use]
    pub fn keeps(&self, node: &str, pg: PgId) -> bool {
        self.replicas_of(pg).any(|n| n.name == node)
    }
}

/// The PG of an id among `pg_count` PGs.
#[must_use]
pub fn pg_of(id: &ChunkId, pg_count: usize) -> Option<PgId> {
    if pg_count == 0 {
        return None;
    }
    let slice = usize::from(u16::from_be_bytes([id.0[0], id.0[1]]));
    u16::try_from((slice * pg_count.min(1 << 16)) >> 16).ok().map(PgId)
}

/// Chooses the replicas of every PG among `nodes`: one per zone while unused zones remain, then the
/// rest by score.
///
/// Returns lists of indexes into `nodes`. They have fewer than `replicas` entries if there are
/// fewer nodes.
#[must_use]
pub fn assign(nodes: &[StorageNode], pg_count: u16, replicas: u8) -> Vec<Vec<u16>> {
    (0..pg_count)
        .map(|pg| {
            let mut scored: Vec<(f64, u16)> =
                nodes.iter().zip(0u16..).map(|(node, index)| (score(node, pg), index)).collect();
            scored.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
            let mut chosen: Vec<u16> = Vec::with_capacity(usize::from(replicas));
            for fresh_zones_only in [true, false] {
                for &(_, index) in &scored {
                    if chosen.len() == usize::from(replicas) {
                        break;
                    }
                    let zone = &nodes[usize::from(index)].zone;
                    let zone_used = chosen.iter().any(|&c| &nodes[usize::from(c)].zone == zone);
                    let wrong_zone = fresh_zones_only && zone_used;
                    if !wrong_zone && !chosen.contains(&index) {
                        chosen.push(index);
                    }
                }
            }
            chosen
        })
        .collect()
}

/// Weighted rendezvous score: -weight / ln(hash), with the hash uniform in (0, 1).
fn score(node: &StorageNode, pg: u16) -> f64 {
    let mut hasher = blake3::Hasher::new_derive_key("outrider 2026 layout score");
    hasher.update(&pg.to_le_bytes());
    hasher.update(node.name.as_bytes());
    let mut head = [0u8; 8];
    head.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
    let unit = ((u64::from_le_bytes(head) >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
    -(node.capacity_bytes.max(1) as f64) / unit.ln()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn node(name: String, zone: String) -> StorageNode {
        StorageNode {
            name,
            addresses: vec![],
            zone,
            capacity_bytes: 1 << 40,
            receipt_key: vec![],
            incarnation: NodeIncarnation(1),
            online: true,
        }
    }

    proptest! {
        #[test]
        fn replicas_are_distinct_and_spread_over_zones(count in 1usize..12, zones in 1usize..5, rf in 1u8..4) {
            let nodes: Vec<_> =
                (0..count).map(|i| node(format!("s{i}"), format!("z{}", i % zones))).collect();
            for pg in assign(&nodes, 64, rf) {
                let mut unique = pg.clone();
                unique.sort_unstable();
                unique.dedup();
                prop_assert_eq!(unique.len(), usize::from(rf).min(count));
                let mut used: Vec<_> = pg.iter().map(|&i| &nodes[usize::from(i)].zone).collect();
                used.sort();
                used.dedup();
                prop_assert_eq!(used.len(), pg.len().min(zones.min(count)));
            }
        }

        #[test]
        fn a_new_node_takes_pgs_and_moves_no_others(count in 3usize..10) {
            let mut nodes: Vec<_> = (0..count).map(|i| node(format!("s{i}"), format!("z{i}"))).collect();
            let before = assign(&nodes, 128, 2);
            nodes.push(node("new".into(), "z-new".into()));
            let after = assign(&nodes, 128, 2);
            let new = u16::try_from(count).unwrap();
            for (b, a) in before.iter().zip(&after) {
                for kept in a.iter().filter(|&&n| n != new) {
                    prop_assert!(b.contains(kept), "a PG moved between old nodes");
                }
            }
        }
    }

    #[test]
    fn every_id_has_a_pg_within_range() {
        for count in [1, 3, 64, 4096] {
            assert_eq!(pg_of(&ChunkId([0; 32]), count), Some(PgId(0)));
            let last = pg_of(&ChunkId([255; 32]), count).expect("in range");
            assert_eq!(usize::from(last.0), count - 1);
        }
        assert_eq!(pg_of(&ChunkId([1; 32]), 0), None);
    }
}
