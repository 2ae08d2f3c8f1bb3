//! Fetches records that this node should have but lacks: after a start, after a layout change, and
//! periodically.

pub mod audit;
mod differences;
mod disk_order;
pub mod layout_progress;
mod moving;
mod name_comparison;

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use outrider_format::entry::{Name, Provenance};
use outrider_process::runtime::rate::transfer_time;
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, JobId, PgId};
use outrider_proto::layout::{Layout, StorageNode};
use outrider_storage_client::TransportError;
use outrider_storage_client::transport::ChunkSession;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::error::StoreError;
use crate::gc::removal::permit;
use crate::locks::PointLocks;
use crate::metrics::StorageMetrics;
use crate::peers::Peers;
use crate::store::{Append, Store};

use self::layout_progress::LayoutProgress;
use self::name_comparison::NameComparisons;

/// Number of records fetched with one request.
const FETCH_BATCH: usize = 32;
/// Number of records announced with one request; a multiple of that.
const READ_AHEAD_BATCH: usize = 8 * FETCH_BATCH;

/// The task that fetches missing records.
pub struct CatchUp {
    /// Name of this node.
    pub name: String,
    /// The node's segments and tables.
    pub store: Arc<Store>,
    /// Locks of recovery points.
    pub locks: Arc<PointLocks>,
    /// Other nodes.
    pub peers: Arc<Peers>,
    /// The current layout.
    pub layout: watch::Receiver<Layout>,
    /// Whether data may be missing on this node. The code that answers `Have` reads it.
    pub incomplete: watch::Sender<bool>,
    /// Like `incomplete`, but nodes that the leader reports as down do not count.
    pub behind: watch::Sender<bool>,
    /// Progress in following the layout. The registry reports it to the leader.
    pub followed: watch::Sender<LayoutProgress>,
    /// The process's metrics.
    pub metrics: StorageMetrics,
    /// Maximum rate, bytes per second.
    pub rate: u64,
    /// Pause between two checks.
    pub every: Duration,
}

/// Why a check ended early.
#[derive(Debug, thiserror::Error)]
enum CatchUpError {
    #[error(transparent)]
    Peer(#[from] TransportError),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Named records could not be stored.
    #[error(transparent)]
    Names(StoreError),
}

impl CatchUp {
    /// Checks for missing records and fetches them until cancelled.
    pub async fn run(mut self, token: CancellationToken) {
        let mut compared = NameComparisons::default();
        loop {
            let work = async {
                self.layout.mark_unchanged();
                let complete = self.look(&mut compared).await;
                self.incomplete.send_replace(!complete);
                // Replicas that could not be reached are tried again soon.
                let pause =
                    if complete { self.every } else { self.every.min(Duration::from_secs(1)) };
                let _ = tokio::time::timeout(pause, self.layout.changed()).await;
            };
            tokio::select! {
                () = work => {}
                () = token.cancelled() => return,
            }
        }
    }

    /// Checks all PGs and names once. Returns true if every other replica could be reached and
    /// nothing is missing.
    async fn look(&self, compared: &mut NameComparisons) -> bool {
        let layout = self.layout.borrow().clone();
        self.begin(&layout);
        if layout.node(&self.name).is_none() {
            self.behind.send_replace(true);
            return false;
        }
        let (mut complete, mut behind, mut lacks_names) = (true, false, false);
        for peer in self.peers.health().order(layout.nodes.iter().filter(|n| n.name != self.name)) {
            let shared: Vec<PgId> = (0..u16::try_from(layout.pgs.len()).unwrap_or(u16::MAX))
                .map(PgId)
                .filter(|&pg| layout.keeps(&self.name, pg) && layout.keeps(&peer.name, pg))
                .filter(|&pg| layout.move_of(pg).is_none())
                .collect();
            if let Err(error) = self.look_at(&layout, peer, &shared, compared).await {
                tracing::debug!(%error, peer = %peer.name, "could not catch up from this node");
                lacks_names |= matches!(error, CatchUpError::Names(_));
                behind |= peer.online || !matches!(error, CatchUpError::Peer(_));
                complete = false;
            }
        }
        self.followed.send_modify(|now| {
            now.names = compared.through(&layout, &self.name);
            now.staying_names = compared.with_staying(&layout, &self.name);
            now.lacks_names = lacks_names;
            now.compared = layout.epoch;
        });
        let has_moved = self.take_over(&layout).await;
        self.metrics.catching_up.set(0);
        self.behind.send_replace(behind || !has_moved);
        complete && has_moved
    }

    async fn look_at(
        &self,
        layout: &Layout,
        peer: &StorageNode,
        shared: &[PgId],
        compared: &mut NameComparisons,
    ) -> Result<(), CatchUpError> {
        let session = self.peers.session(peer).await?;
        // A full disk must not keep the audit from learning that names are missing, too.
        let pulled = self.pull_differences(&*session, layout, shared).await;
        if matches!(pulled, Err(CatchUpError::Peer(_))) {
            return pulled;
        }
        // Read before the comparison: damage that is found during it may affect names that have
        // already been compared.
        let damaged = self.store.status().damaged;
        // A node that leaves the layout may have names that no other node has.
        let leaves = |node: u16| !layout.stays(node);
        let parting = layout.moves.is_empty() && (0u16..).take(layout.nodes.len()).any(leaves);
        // The audit that follows a switch of replicas needs the root records from before it.
        let switched = layout.moves.iter().filter(|m| m.switched && layout.keeps(&self.name, m.pg));
        let asked = parting.then_some(layout.epoch).or(switched.map(|m| m.since).max());
        if compared.is_due(&session, damaged, asked) {
            self.named(&*session, layout).await.map_err(|error| match error {
                CatchUpError::Store(error) => CatchUpError::Names(error),
                other => other,
            })?;
            compared.note(&session, damaged, layout.epoch);
        }
        pulled
    }

    /// Fetches all records of a PG that the other node has and this one lacks. `passed` receives
    /// the last id processed and the number of bytes fetched.
    async fn pull(
        &self,
        session: &dyn ChunkSession,
        layout: &Layout,
        pg: PgId,
        passed: impl FnMut(&ChunkId, u64),
    ) -> Result<(), CatchUpError> {
        self.pull_listed(session, layout, |after| session.list_pg(pg, after), passed).await
    }

    /// Fetches the listed records that this node lacks. `list` returns the ids that follow an id.
    async fn pull_listed<F: Future<Output = Result<Vec<ChunkId>, TransportError>>>(
        &self,
        session: &dyn ChunkSession,
        layout: &Layout,
        list: impl Fn(ChunkId) -> F,
        mut passed: impl FnMut(&ChunkId, u64),
    ) -> Result<(), CatchUpError> {
        let mut after = ChunkId::HOLE;
        loop {
            let ids = list(after).await?;
            self.metrics.compared_ids.inc_by(ids.len() as u64);
            let Some(&last) = ids.last() else { return Ok(()) };
            after = last;
            self.fetch(session, layout, ids, &mut passed).await?;
            passed(&last, 0);
        }
    }

    /// Fetches those of the ids that this node lacks, and returns their number.
    async fn fetch(
        &self,
        session: &dyn ChunkSession,
        layout: &Layout,
        ids: Vec<ChunkId>,
        passed: &mut impl FnMut(&ChunkId, u64),
    ) -> Result<u64, CatchUpError> {
        let mut missing = Vec::new();
        for id in ids {
            if !self.store.contains(&id)? {
                missing.push(id);
            }
        }
        self.metrics.catching_up.set(i64::try_from(missing.len()).unwrap_or(i64::MAX));
        let mut announcements = missing.chunks(READ_AHEAD_BATCH);
        for (number, ids) in missing.chunks(FETCH_BATCH).enumerate() {
            if (number * FETCH_BATCH).is_multiple_of(READ_AHEAD_BATCH) {
                session.read_ahead(announcements.next().unwrap_or_default().to_vec()).await?;
            }
            let records = session.get(ids.to_vec()).await?;
            let appends: Vec<Append> = records
                .into_iter()
                .zip(ids)
                .filter_map(|(record, id)| record.filter(|r| r.id() == *id && r.verify().is_ok()))
                .filter_map(|record| Some((layout.pg_of(&record.id())?, record)))
                .map(|(pg, record)| Append { provenance: self.provenance(layout, pg), record })
                .collect();
            let bytes: u64 = appends.iter().map(|a| a.record.bytes().len() as u64).sum();
            self.metrics.caught_up.inc_by(appends.len() as u64);
            self.store.append(appends).await?;
            ids.last().into_iter().for_each(|last| passed(last, bytes));
            self.pace(bytes).await;
        }
        if !missing.is_empty() {
            self.store.sync().await?;
            tracing::info!(records = missing.len(), from = %session.opened().node, "caught up");
        }
        Ok(missing.len() as u64)
    }

    /// Compares all names page by page, and fetches missing records one by one.
    async fn named(&self, session: &dyn ChunkSession, layout: &Layout) -> Result<(), CatchUpError> {
        // The leader itself writes backups of the coordinators' state to every node.
        for space in [Space::Root, Space::Journal] {
            let mut after = Vec::new();
            loop {
                let names = session.list_names(space, after).await?;
                let Some((last, _)) = names.last() else { break };
                after = last.clone();
                for (key, fence) in names {
                    if self.lacks(space, &key, fence)? {
                        self.take_named(session, layout, space, key).await?;
                    }
                }
            }
        }
        Ok(())
    }

    fn lacks(&self, space: Space, key: &[u8], fence: u64) -> Result<bool, StoreError> {
        Ok(self.store.find_named(space, key)?.is_none_or(|known| known.fence < fence))
    }

    /// Fetches the named record with this key, and stores it unless this node has it by then.
    async fn take_named(
        &self,
        session: &dyn ChunkSession,
        layout: &Layout,
        space: Space,
        key: Vec<u8>,
    ) -> Result<(), CatchUpError> {
        let mut records = session.stream_named(space, key);
        while let Some(named) = records.try_next().await? {
            if !self.lacks(space, &named.key, named.fence)? || named.record.verify().is_err() {
                continue;
            }
            // The other node may have removed a point whose lock has not expired on this node yet.
            if permit(&self.store, &self.locks, space, &named.key, &named.record).is_err() {
                continue;
            }
            let bytes = named.record.bytes().len() as u64;
            let name = Name { space: space as u8, key: named.key, fence: named.fence };
            let provenance = self.provenance(layout, PgId(0));
            match self.store.put_named(name, provenance, named.record).await {
                // `Fenced` means that this node already has a newer entry of the same job.
                Ok(()) | Err(StoreError::Fenced { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            self.pace(bytes).await;
        }
        Ok(())
    }

    /// Limits the rate of repairs, so that they do not slow down backups.
    async fn pace(&self, bytes: u64) {
        tokio::time::sleep(transfer_time(bytes, self.rate)).await;
    }

    fn provenance(&self, layout: &Layout, pg: PgId) -> Provenance {
        Provenance {
            layout_epoch: layout.epoch,
            incarnation: self.store.incarnation(),
            job: JobId::from_bytes([0; 16]),
            pg,
        }
    }
}

#[cfg(test)]
mod tests;
