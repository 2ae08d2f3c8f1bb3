//! Decides which surplus records may be removed: those that recovery points need, of placement
//! groups that have moved to other nodes.
//!
//! The layout says where such a record should be, not where it is. A replica may have lost its disk
//! since the move, and the layout may come from an outdated coordinator. So a record is removed only
//! after each replica has read and verified its own copy. Otherwise it stays for the next GC run,
//! and the replicas fetch it from here when they miss it.

use std::collections::{BTreeMap, HashSet};

use futures::future::join_all;
use outrider_process::runtime::rate::transfer_time;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, PgId};
use outrider_proto::layout::{Layout, StorageNode};

use crate::index::Location;
use crate::store::gc::CondemnedSet;

use super::GarbageCollector;

/// Number of records that a replica reads for one request.
const RECORDS_PER_REQUEST: usize = 64;

impl GarbageCollector {
    /// Condemns the surplus records among these entries whose replicas confirm their copies.
    pub(super) async fn release_surplus(
        &self,
        layout: &Layout,
        condemned: &CondemnedSet,
        entries: &[(ChunkId, Location)],
    ) {
        let mut surplus: BTreeMap<PgId, Vec<(ChunkId, u32)>> = BTreeMap::new();
        for (id, at) in entries.iter().filter(|(id, at)| condemned.is_surplus(id, at)) {
            if let Some(pg) = layout.pg_of(id) {
                surplus.entry(pg).or_default().push((*id, at.len));
            }
        }
        let mut confirmed = HashSet::new();
        for (pg, records) in &surplus {
            let before = confirmed.len();
            for part in records.chunks(RECORDS_PER_REQUEST) {
                let began = tokio::time::Instant::now();
                let ids: Vec<ChunkId> = part.iter().map(|(id, _)| *id).collect();
                let asked = layout.replicas_of(*pg).map(|node| self.ask(layout, node, &ids));
                let answers = join_all(asked).await;
                confirmed.extend(confirmed_by_all(&ids, &answers));
                // Limits the rate, because backups and restores use the replicas' disks.
                let bytes = part.iter().map(|(_, len)| u64::from(*len)).sum();
                tokio::time::sleep_until(began + transfer_time(bytes, self.rate)).await;
            }
            let kept = records.len() - (confirmed.len() - before);
            if kept > 0 {
                tracing::warn!(%pg, records = kept, "surplus records are kept: not all replicas confirmed them");
            }
        }
        condemned.release(confirmed);
        // Checked after the release: under a later layout, this node may have confirmed the same
        // records to another one.
        if self.layout.borrow().epoch != layout.epoch {
            condemned.release(HashSet::new());
        }
    }

    /// A replica's answer for each id. Empty if it does not answer.
    async fn ask(&self, layout: &Layout, node: &StorageNode, ids: &[ChunkId]) -> Vec<Presence> {
        let answer = async {
            self.peers.session(node).await?.verify_local(layout.epoch, ids.to_vec()).await
        };
        answer.await.unwrap_or_else(|error| {
            tracing::debug!(%error, peer = %node.name, "a replica did not confirm its records");
            Vec::new()
        })
    }
}

/// The ids for which there are replicas, and each of them answered yes.
fn confirmed_by_all(ids: &[ChunkId], answers: &[Vec<Presence>]) -> Vec<ChunkId> {
    let all = |index: usize| {
        !answers.is_empty() && answers.iter().all(|one| one.get(index) == Some(&Presence::Yes))
    };
    ids.iter().enumerate().filter(|(index, _)| all(*index)).map(|(_, id)| *id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_yes_of_every_replica_releases_a_record() {
        use Presence::{No, Unknown, Yes};
        let ids = [1, 2, 3].map(|n| ChunkId([n; 32]));
        assert_eq!(confirmed_by_all(&ids, &[vec![Yes; 3], vec![Yes, No, Unknown]]), ids[..1]);
        assert!(confirmed_by_all(&ids, &[vec![Yes; 3], vec![]]).is_empty(), "one is unreachable");
        assert!(confirmed_by_all(&ids, &[]).is_empty(), "a layout without replicas");
    }
}
