//! Reads records from other nodes: the replicas of their placement groups first, then the rest,
//! drained ones too, which may still hold a copy from an earlier layout.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{ChunkId, PgId};
use outrider_proto::layout::{Layout, StorageNode};
use outrider_proto::record::Record;
use outrider_storage_client::TransportError;

use crate::peers::Peers;
use crate::store::Store;

/// The result of asking the other replicas for an id.
#[derive(Debug)]
pub(crate) enum ReplicaRead {
    /// A node has a valid copy.
    Found(Record),
    /// All nodes of the layout and the running drained ones were asked, and none has a copy.
    Nowhere,
    /// A node that may have a copy could not be reached.
    Unknown { node: String, source: TransportError },
}

/// Asks the other nodes one after the other for the records that are still missing. Returns one
/// result per id.
pub(crate) async fn fetch(
    peers: &Peers,
    layout: &Layout,
    name: &str,
    ids: &[ChunkId],
) -> Vec<ReplicaRead> {
    let mut copies: Vec<ReplicaRead> = ids.iter().map(|_| ReplicaRead::Nowhere).collect();
    let mut orders = BTreeMap::new();
    for pg in ids.iter().filter_map(|id| layout.pg_of(id)) {
        let others = || holders(layout, pg).filter(|node| node.name != name);
        orders.entry(pg).or_insert_with(|| peers.health().order(others()));
    }
    for place in 0..layout.readable_nodes().count() {
        let mut by_node: BTreeMap<&str, (&StorageNode, Vec<usize>)> = BTreeMap::new();
        for (index, id) in ids.iter().enumerate() {
            let Some(pg) =
                layout.pg_of(id).filter(|_| !matches!(copies[index], ReplicaRead::Found(_)))
            else {
                continue;
            };
            if let Some(&node) = orders[&pg].get(place) {
                by_node.entry(&node.name).or_insert((node, Vec::new())).1.push(index);
            }
        }
        if by_node.is_empty() {
            break;
        }
        for (node, indexes) in by_node.into_values() {
            let wanted: Vec<ChunkId> = indexes.iter().map(|&index| ids[index]).collect();
            let answer = async { peers.session(node).await?.get(wanted).await }.await;
            match answer {
                Ok(given) => {
                    for (index, record) in indexes.into_iter().zip(given) {
                        let good = |r: &Record| r.id() == ids[index] && r.verify().is_ok();
                        if let Some(record) = record.filter(good) {
                            copies[index] = ReplicaRead::Found(record);
                        }
                    }
                }
                Err(source) => {
                    if matches!(source, TransportError::Lost { .. }) {
                        peers.health().penalise(&node.name);
                    }
                    for index in indexes {
                        copies[index] = ReplicaRead::Unknown {
                            node: node.name.clone(),
                            source: source.clone(),
                        };
                    }
                }
            }
        }
    }
    copies
}

/// All nodes, each once, in the order in which they are likely to have records of a placement group:
/// its replicas, the sources of its move, the others, the drained ones that run.
fn holders(layout: &Layout, pg: PgId) -> impl Iterator<Item = &StorageNode> {
    let current = layout.pgs.get(usize::from(pg.0)).into_iter().flatten();
    let sources = layout.move_of(pg).into_iter().flat_map(|one| &one.sources);
    let likely = current.chain(sources.flat_map(|source| &source.nodes));
    let mut seen = BTreeSet::new();
    likely
        .map(|place| usize::from(*place))
        .chain(0..layout.nodes.len())
        .filter(move |place| seen.insert(*place))
        .filter_map(|place| layout.nodes.get(place))
        .chain(layout.running_drained_nodes())
}

/// Whether this node or another one returns each of these records now.
pub(crate) async fn are_readable(
    store: &Store,
    peers: &Peers,
    layout: &Layout,
    name: &str,
    ids: &[ChunkId],
) -> bool {
    for id in ids {
        if !matches!(store.get(*id).await, Ok(Some(_)))
            && !matches!(fetch(peers, layout, name, &[*id]).await[..], [ReplicaRead::Found(_)])
        {
            return false;
        }
    }
    true
}
