//! One audit: walks the trees of all recovery points, and fetches the records that this node should
//! hold but lacks from any node that has them. Each page is read once.

use std::collections::BTreeSet;

use outrider_format::entry::Provenance;
use outrider_process::runtime::rate::transfer_time;
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, JobId, LayoutEpoch, PgId, PointId};
use outrider_proto::layout::Layout;
use outrider_proto::record::Record;
use outrider_proto::removal::REMOVAL_FENCE;
use outrider_proto::root::Root;
use outrider_proto::tree::{Substitutes, TreeWalk};

use crate::error::StoreError;
use crate::replicas::{self, ReplicaRead};
use crate::store::Append;

use super::Auditor;

/// Number of names read at once.
const NAME_BATCH: usize = 1024;
/// Number of records read or fetched at once.
const RECORD_BATCH: usize = 32;

/// The result of one audit.
#[derive(Debug, Default)]
pub(super) struct AuditFindings {
    /// PGs of this node that still lack a record.
    pub(super) lacking: BTreeSet<PgId>,
    /// Those among them that lack a record which no node has.
    pub(super) lost: BTreeSet<PgId>,
    /// Whether a root record or a page could not be reached. Any PG may lack what it refers to.
    pub(super) partial: bool,
}

struct AuditWalk<'a> {
    auditor: &'a Auditor,
    layout: &'a Layout,
    kept: &'a BTreeSet<PgId>,
    findings: AuditFindings,
    /// PGs for which no more data is fetched, because a node that may have it is unreachable, or
    /// because it cannot be stored.
    stalled: BTreeSet<PgId>,
}

impl Auditor {
    pub(super) async fn walk(&self, layout: &Layout, kept: &BTreeSet<PgId>) -> AuditFindings {
        let (findings, stalled) = (AuditFindings::default(), BTreeSet::new());
        let mut walk = AuditWalk { auditor: self, layout, kept, findings, stalled };
        if let Err(error) = walk.all().await {
            tracing::warn!(%error, "the audit failed; will retry");
            walk.findings.partial = true;
        }
        walk.findings
    }
}

impl AuditWalk<'_> {
    async fn all(&mut self) -> Result<(), StoreError> {
        let store = &self.auditor.store;
        let mut walk = TreeWalk::compact(self.manifests().await?);
        while let Some(ids) = walk.next_pages(RECORD_BATCH) {
            let mut absent = BTreeSet::new();
            let pages = self.pages(&ids).await?;
            for record in &pages {
                let Ok(chunks) = walk.visit(record) else { continue };
                for id in chunks {
                    if self.pg_here(&id).is_some()
                        && (!store.is_indexed(&id)? || store.is_unreadable(&id)?)
                    {
                        absent.insert(id);
                    }
                }
            }
            let substitutes = Substitutes::below(pages.iter().filter(|_| !absent.is_empty()));
            for part in Vec::from_iter(absent).chunks(RECORD_BATCH) {
                let goes_on =
                    |id: &ChunkId| self.pg_here(id).is_some_and(|pg| !self.stalled.contains(&pg));
                let wanted: Vec<ChunkId> = part.iter().copied().filter(goes_on).collect();
                self.fetch(&wanted, &substitutes).await;
            }
        }
        Ok(())
    }

    /// The manifests of this node's root records, and of the points in the leader's catalogue whose
    /// root records it lacks. Abandoned points are left out.
    async fn manifests(&mut self) -> Result<Vec<ChunkId>, StoreError> {
        let Auditor { store, followed, read_only, .. } = self.auditor;
        // Too few nodes were reached to know all root records, or there was no space for some.
        self.findings.partial |= {
            let followed = followed.borrow();
            !read_only && (followed.names == LayoutEpoch(0) || followed.lacks_names)
        };
        let layout = self.layout;
        let is_needed = |point: &PointId| !layout.abandoned.contains(point);
        let (mut manifests, mut after) = (Vec::new(), Vec::new());
        // First, so that a root record that arrives meanwhile is not missed.
        for (point, manifest) in store.losses().rootless().unwrap_or_default() {
            if is_needed(&point) && store.lacks_root(point, manifest).await? {
                manifests.push(manifest);
            }
        }
        loop {
            let names = store.list_names(Space::Root, &after, NAME_BATCH)?;
            let Some(last) = names.last() else { return Ok(manifests) };
            after.clone_from(&last.key);
            for entry in names.iter().filter(|entry| entry.fence != REMOVAL_FENCE) {
                match store.get_named(Space::Root, entry).await {
                    Some(record) => {
                        let root = Root::decode(record.clear()).ok();
                        let root = root.filter(|root| is_needed(&root.point));
                        manifests.extend(root.map(|root| root.manifest));
                    }
                    None => self.findings.partial = true,
                }
            }
        }
    }

    /// Reads pages from this node, then from the others. Omits those that cannot be read.
    async fn pages(&mut self, ids: &[ChunkId]) -> Result<Vec<Record>, StoreError> {
        let own = self.auditor.store.get_all(ids).await?;
        let absent = ids.iter().zip(&own).filter(|(_, record)| record.is_none());
        let absent: Vec<ChunkId> = absent.map(|(id, _)| *id).collect();
        let mut pages: Vec<Record> = own.into_iter().flatten().collect();
        for copy in self.fetch(&absent, &Substitutes::default()).await {
            match copy {
                ReplicaRead::Found(record) => pages.push(record),
                ReplicaRead::Unknown { .. } => self.findings.partial = true,
                // Its own replicas report it.
                ReplicaRead::Nowhere => {}
            }
        }
        Ok(pages)
    }

    /// Asks the other nodes for records. Stores those that belong on this node, or records that they
    /// are missing.
    async fn fetch(&mut self, ids: &[ChunkId], substitutes: &Substitutes) -> Vec<ReplicaRead> {
        let Auditor { name, store, peers, rate, .. } = self.auditor;
        let copies = replicas::fetch(peers, self.layout, name, ids).await;
        let mut appends = Vec::new();
        for (id, copy) in ids.iter().zip(&copies) {
            let Some(pg) = self.pg_here(id) else { continue };
            match copy {
                ReplicaRead::Found(record) => {
                    let provenance = Provenance {
                        layout_epoch: self.layout.epoch,
                        incarnation: store.incarnation(),
                        job: JobId::from_bytes([0; 16]),
                        pg,
                    };
                    appends.push(Append { provenance, record: record.clone() });
                }
                ReplicaRead::Unknown { .. } => self.stall(pg),
                ReplicaRead::Nowhere => {
                    // The repairer reports the recovery points that need it.
                    store.losses().note(*id);
                    if let Some(whole) = substitutes.of(id)
                        && replicas::are_readable(store, peers, self.layout, name, whole).await
                    {
                        continue;
                    }
                    self.findings.lacking.insert(pg);
                    self.findings.lost.insert(pg);
                }
            }
        }
        if appends.is_empty() {
            return copies;
        }
        let pgs: Vec<PgId> = appends.iter().map(|append| append.provenance.pg).collect();
        let bytes: usize = appends.iter().map(|append| append.record.bytes().len()).sum();
        let stored = async {
            store.append(appends).await?;
            store.sync().await
        };
        if let Err(error) = stored.await {
            tracing::debug!(%error, "missing records were not stored");
            pgs.into_iter().for_each(|pg| self.stall(pg));
        }
        tokio::time::sleep(transfer_time(bytes as u64, *rate)).await;
        copies
    }

    fn stall(&mut self, pg: PgId) {
        self.findings.lacking.insert(pg);
        self.stalled.insert(pg);
    }

    /// The PG of an id, if this node is one of its replicas.
    fn pg_here(&self, id: &ChunkId) -> Option<PgId> {
        self.layout.pg_of(id).filter(|pg| self.kept.contains(pg))
    }
}
