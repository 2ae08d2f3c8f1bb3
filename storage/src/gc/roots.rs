//! Collects the root records of all storage nodes.
//!
//! Each node eventually has all root records, but some may be missing at any given time. Therefore
//! all nodes are asked. A root record counts as long as any node has it, even if this node has
//! removed the point: the other node may have refused the removal because of a lock.

use std::collections::BTreeMap;
use std::sync::Arc;

use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, PointId};
use outrider_proto::layout::Layout;
use outrider_proto::record::Record;
use outrider_proto::removal::REMOVAL_FENCE;
use outrider_proto::root::Root;
use outrider_storage_client::TransportError;

use crate::error::StoreError;
use crate::peers::Peers;
use crate::store::Store;

/// Number of names read at once.
const NAME_BATCH: usize = 1024;

/// Why the set of root records is incomplete.
#[derive(Debug, thiserror::Error)]
pub(super) enum RootsError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("storage node {node} did not list its root records")]
    Peer { node: String, source: TransportError },
    #[error(
        "the only root record of recovery point {0} cannot be read: check the disk, or give the \
         point up with `outrider point delete {0}`"
    )]
    Unreadable(PointId),
}

/// All points with their manifests. Each attempt of a backup replaces the root record, so nodes may have
/// different ones for a point. `read` caches the manifests of this node's root records by record id.
pub(super) async fn all(
    store: &Arc<Store>,
    peers: &Peers,
    layout: &Layout,
    name: &str,
    read: &mut BTreeMap<ChunkId, ChunkId>,
) -> Result<Vec<(PointId, ChunkId)>, RootsError> {
    store.retry_roots(&[]).await?;

    let (mut found, mut own) = (BTreeMap::new(), BTreeMap::new());
    let mut after = Vec::new();
    loop {
        let names = store.list_names(Space::Root, &after, NAME_BATCH)?;
        let Some(last) = names.last() else { break };
        after.clone_from(&last.key);
        for entry in names {
            let Some(point) = point(&entry.key) else { continue };
            if entry.fence == REMOVAL_FENCE {
                continue;
            }
            let manifest = match read.get(&entry.id) {
                Some(manifest) => Some(*manifest),
                // The record is damaged on this node. Another node has a copy.
                None => store.get_named(Space::Root, &entry).await.and_then(|r| manifest(&r)),
            };
            if let Some(manifest) = manifest {
                found.insert((point, entry.fence), manifest);
                own.insert(entry.id, manifest);
            }
        }
    }
    for node in layout.nodes.iter().filter(|node| node.name != name) {
        let failed = |source| RootsError::Peer { node: node.name.clone(), source };
        let session = peers.session(node).await.map_err(failed)?;
        let mut after = Vec::new();
        loop {
            let names = session.list_names(Space::Root, after).await.map_err(failed)?;
            let Some((last, _)) = names.last() else { break };
            after = last.clone();
            for (key, fence) in names {
                let Some(point) = point(&key) else { continue };
                if fence == REMOVAL_FENCE || found.contains_key(&(point, fence)) {
                    continue;
                }
                let named = session.list_named(Space::Root, key).await.map_err(failed)?;
                let manifests = named.iter().filter_map(|named| manifest(&named.record));
                found.extend(manifests.map(|manifest| ((point, fence), manifest)));
            }
        }
    }

    // The catalogue names the trees of the points that the coordinators list.
    let catalogued = store.losses().rootless().unwrap_or_default();
    for key in store.unreadable_roots()? {
        if let Some(point) = point(&key)
            && !catalogued.contains_key(&point)
            && found.range((point, 0)..=(point, u64::MAX)).next().is_none()
        {
            return Err(RootsError::Unreadable(point));
        }
    }

    *read = own;
    Ok(found.into_iter().map(|((point, _), manifest)| (point, manifest)).collect())
}

fn point(key: &[u8]) -> Option<PointId> {
    Some(PointId::from_bytes(key.try_into().ok()?))
}

fn manifest(record: &Record) -> Option<ChunkId> {
    record.verify().ok()?;
    Root::decode(record.clear()).ok().map(|root| root.manifest)
}
