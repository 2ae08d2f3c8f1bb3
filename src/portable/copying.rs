//! Copies a recovery point into a folder. What the folder has is not fetched again, so an interrupted
//! copy continues, and the next recovery point of a VM adds only what has changed.

use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrider_format::entry::Provenance;
use outrider_node::store::{ChunkStore, StoreError};
use outrider_proto::ids::{ChunkId, JobId, LayoutEpoch, PgId};
use outrider_proto::model;
use outrider_proto::record::Record;
use outrider_proto::rpc;
use outrider_proto::seal::Sealer;
use outrider_proto::tree::TreeWalk;
use outrider_storage::Append;

use super::Portable;
use super::entries::{Entry, FORMAT};
use crate::report::Failure;

/// Records that are fetched at once.
const AT_ONCE: usize = 64;
/// Pages whose children are looked at together.
const PAGES: usize = 64;

/// What a copy did, in sealed bytes.
#[derive(Debug, Default)]
pub(crate) struct Copied {
    /// Bytes that were copied.
    pub(crate) copied: AtomicU64,
    /// Records that were there already.
    pub(crate) known: AtomicU64,
}

impl Portable {
    /// Copies the point of `access` from `store`. With `check`, also reads what the folder has already,
    /// and copies damaged records again.
    pub(crate) async fn copy(
        &self,
        access: &rpc::ReadAccessReply,
        store: &dyn ChunkStore,
        sealer: &Sealer,
        check: bool,
        done: &Copied,
    ) -> Result<(), Failure> {
        let point = model::required("ReadAccessReply", "point", access.point.as_ref())?;
        if access.wrapped_keys.is_empty() {
            return Err(Failure::refused(
                "the coordinators are older than this command and do not hand out the sealed keys that a copy needs",
            )
            .hint("Update the coordinators."));
        }
        let manifest: ChunkId = model::parse("Point", "manifest_id", &point.manifest_id)?;
        let work = Work { to: self, from: store, sealer, check, done };
        let mut walk = TreeWalk::new([manifest]);
        while let Some(pages) = walk.next_pages(PAGES) {
            for record in work.records(&pages).await? {
                work.copy(&walk.visit(&record)?).await?;
            }
        }
        self.store.sync().await?;
        self.entry(point, &access.wrapped_keys)?.write(&self.dir)
    }

    fn entry(&self, point: &rpc::Point, wrapped: &[u8]) -> Result<Entry, Failure> {
        Ok(Entry {
            format: FORMAT,
            fabric: self.fabric,
            point: model::parse("Point", "point_id", &point.point_id)?,
            vm: model::vm_key("Point", point.vm.as_ref())?,
            vm_name: point.vm_name.clone(),
            manifest: point.manifest_id.clone(),
            taken_unix_ms: point.taken_unix_ms,
            committed_unix_ms: point.committed_unix_ms,
            commit_number: point.commit_number,
            consistency: point.consistency,
            kind: point.kind,
            disks: point.disks.iter().map(|d| (d.slot.clone(), d.size_bytes)).collect(),
            keys: BASE64_STANDARD.encode(wrapped),
        })
    }
}

struct Work<'a> {
    to: &'a Portable,
    from: &'a dyn ChunkStore,
    sealer: &'a Sealer,
    check: bool,
    done: &'a Copied,
}

impl Work<'_> {
    /// Copies what the folder lacks of these records.
    async fn copy(&self, ids: &[ChunkId]) -> Result<(), Failure> {
        let mut missing = Vec::new();
        for id in ids {
            if !self.has(*id).await? {
                missing.push(*id);
            }
        }
        self.done.known.fetch_add((ids.len() - missing.len()) as u64, Ordering::Relaxed);
        for part in missing.chunks(AT_ONCE) {
            let records = self.from.get(part).await?;
            let mut appended = Vec::with_capacity(records.len());
            for (id, record) in part.iter().zip(records) {
                // Only what opens is of use on the day when there is nothing else.
                if record.id() != *id || self.sealer.open(&record).is_err() {
                    return Err(StoreError::Missing { id: *id }.into());
                }
                self.done.copied.fetch_add(record.bytes().len() as u64, Ordering::Relaxed);
                appended.push(Append { provenance: self.provenance(), record });
            }
            self.to.store.append(appended).await?;
        }
        Ok(())
    }

    async fn has(&self, id: ChunkId) -> Result<bool, Failure> {
        if !self.to.store.contains(&id)? {
            return Ok(false);
        }
        // A record that cannot be read is forgotten by the store, and copied again.
        Ok(!self.check || self.to.store.get(id).await?.is_some())
    }

    /// Copies records, and returns them.
    async fn records(&self, ids: &[ChunkId]) -> Result<Vec<Record>, Failure> {
        self.copy(ids).await?;
        // A record can be read only after it was synced.
        self.to.store.sync().await?;
        let mut records = Vec::with_capacity(ids.len());
        for id in ids {
            let record = self.to.store.get(*id).await?;
            records.push(record.ok_or(StoreError::Missing { id: *id })?);
        }
        Ok(records)
    }

    fn provenance(&self) -> Provenance {
        Provenance {
            layout_epoch: LayoutEpoch(0),
            incarnation: self.to.store.incarnation(),
            job: JobId::from_bytes([0; 16]),
            pg: PgId(0),
        }
    }
}
