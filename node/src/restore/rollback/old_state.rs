//! Stores the state that a rollback discards. If that fails, the rollback is refused.

use outrider_disk::{ByteRange, RangeSet};
use outrider_hypervisor::PowerState;
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::Manifest;

use super::Rollback;
use super::plan::{DiskPair, RollbackPlan};
use crate::backup::changed_ranges::DiskChanges;
use crate::backup::cleanup;
use crate::job::JobError;
use crate::restore::fetch_manifest;
use crate::restore::halt::halt;
use crate::restore::in_place::{DiskDifference, KnownContent, WriteRecord, root_of, when_free};
use crate::restore::way_back::{self, GuestState, NotStored, StoredState};

impl Rollback<'_> {
    /// Returns the manifest of a preliminary point, if one is needed and there is room to make it.
    pub(super) async fn store_running_vm(
        &self,
        plan: &RollbackPlan,
    ) -> Result<Option<ChunkId>, JobError> {
        if self.work.skips_way_back || self.is_at_rest().await? {
            return Ok(None);
        }

        match way_back::store(self.context, self.vm, GuestState::Running).await? {
            Err(failure) if failure.ends_with_halt() => Ok(None),
            stored => self.accept(plan, stored).await.map(Some),
        }
    }

    /// Halts the VM, and returns the manifest of the way back. The stop must be recorded.
    pub(super) async fn store_halted_vm(
        &self,
        plan: &RollbackPlan,
        record: &mut WriteRecord,
    ) -> Result<Option<ChunkId>, JobError> {
        if self.work.skips_way_back {
            return Ok(None);
        }
        if !self.is_at_rest().await? {
            halt(self.context, self.host, self.vm).await?;
        }

        let stored = way_back::store(self.context, self.vm, GuestState::Halted).await?;
        let manifest = match self.accept(plan, stored).await {
            Ok(manifest) => manifest,
            Err(error) if error.is_superseded() => return Err(error),
            // Plain QEMU cannot back up a VM that an earlier attempt has turned off.
            Err(error) => match record.way_back.parse() {
                Ok(earlier) if matches!(self.disks_hold(plan, earlier).await, Ok(true)) => earlier,
                _ => return Err(error),
            },
        };
        if self.inputs().power().await? == PowerState::Running {
            return Err(self.disturbed());
        }

        record.way_back = manifest.to_string();
        self.commit.file.write(record).await?;

        self.context.phase("turning the VM off");
        Ok(Some(manifest))
    }

    /// The halted VM holds the trees of its way back, so `--quick` need not ask change tracking again.
    pub(super) async fn changes_since_way_back(
        &self,
        plan: &RollbackPlan,
        way_back: ChunkId,
    ) -> Result<Vec<DiskChanges>, JobError> {
        let manifest = fetch_manifest(&self.reader, way_back).await?;

        let changes = plan.disks.iter().map(|pair| DiskChanges {
            slot: pair.own.slot.clone(),
            since_base: stored_tree(&manifest, pair, plan.manifest.chunk_size)
                .ok_or_else(|| "its last backup has another size or chunk size".to_owned()),
        });
        Ok(changes.collect())
    }

    /// Waits for the backup's merge, and refuses the rollback unless the point has all its disks.
    async fn accept(
        &self,
        plan: &RollbackPlan,
        stored: Result<StoredState, NotStored>,
    ) -> Result<ChunkId, JobError> {
        let slots = plan.disks.iter().map(|pair| &pair.own.slot);
        let settled = cleanup::settle_disks(self.context, self.message, self.vm).await;

        match stored.and_then(|state| state.with_disks(slots)) {
            Ok(state) => settled.map(|()| state.manifest),
            Err(failure) => {
                Err(failure.refuse_rollback(&self.message.vm_name, self.is_here().await))
            }
        }
    }

    /// Whether the VM is off, and its disks have exactly the data of this point.
    async fn disks_hold(&self, plan: &RollbackPlan, manifest: ChunkId) -> Result<bool, JobError> {
        if self.inputs().power().await? != PowerState::Off {
            return Ok(false);
        }
        let Manifest { disks, chunk_size, .. } = fetch_manifest(&self.reader, manifest).await?;

        for DiskPair { own, .. } in &plan.disks {
            let stored = disks.iter().find(|disk| disk.slot == own.slot && disk.size == own.size);
            let Some(stored) = stored else { return Ok(false) };

            let compare = || {
                let known = KnownContent::ExcludedRanges;
                DiskDifference::find(&self.reader, stored, chunk_size, &own.access, known)
            };
            if !Box::pin(when_free(&self.context.lease, compare)).await?.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A saved VM writes nothing, and its memory belongs to its state.
    async fn is_at_rest(&self) -> Result<bool, JobError> {
        Ok(matches!(self.inputs().power().await?, PowerState::Off | PowerState::Saved))
    }
}

/// The tree of a disk, and the ranges that the backup has left out of it.
fn stored_tree(
    manifest: &Manifest,
    pair: &DiskPair,
    chunk_size: u32,
) -> Option<(ChunkId, RangeSet)> {
    let disk = manifest.disks.iter().find(|disk| disk.slot == pair.own.slot)?;
    if disk.size != pair.wanted.size || manifest.chunk_size != chunk_size {
        return None;
    }

    let excluded = disk.excluded.iter().map(|&(start, len)| ByteRange::new(start, len));
    Some((root_of(disk).ok()?, excluded.collect()))
}
