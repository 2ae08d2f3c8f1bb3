//! Reference points are dirty bitmaps of Outrider. Each records from the moment of its checkpoint
//! on and is never changed, so that it stays a proven base even after a failed job. Jobs read a
//! copy.

use std::collections::BTreeMap;
use std::path::Path;

use outrider_disk::RangeSet;
use outrider_export::nbd::{self, NbdClient};
use outrider_hypervisor::history::ImageHistory;
use outrider_hypervisor::{HypervisorError, ReferencePoint};
use outrider_process::runtime::blocking;
use outrider_proto::ids::CheckpointId;

use crate::checkpoint::exports;
use crate::checkpoint::{Checkpoints, OpenCheckpoint, OpenDisk};
use crate::error::QemuError;
use crate::image::nbd_disk::extents;
use crate::inventory::chain::{blocking, modified_ns};
use crate::inventory::machine::Machine;
use crate::monitor::blocks::{BlockDisk, bitmap_granularity};
use crate::monitor::commands::{self, BitmapRef, ExportMetadata};
use crate::monitor::qmp::QmpError;
use crate::names::{self, NodeRole, OwnBitmap};

impl Checkpoints {
    /// Adds a bitmap to each disk. A disk that cannot have one is still captured; the next run
    /// reads it in full.
    pub(crate) async fn add_bitmap(
        &self,
        machine: &Machine,
        disk: &BlockDisk,
        id: CheckpointId,
    ) -> Result<(), QemuError> {
        let blocks_reverts = machine.is_libvirt_domain && disk.has_internal_snapshots;
        let (name, granularity) = (self.bitmaps.since(id), bitmap_granularity(disk.cluster));
        let persistent = disk.persistent && !blocks_reverts;
        let add = commands::bitmap_add(&disk.base, &name, granularity, persistent);
        match machine.qmp.execute(add).await {
            Ok(_) => Ok(()),
            Err(e) if e.is_refusal() => {
                tracing::warn!(vm = machine.name, slot = disk.slot, error = %e, "no change tracking for this disk");
                Ok(())
            }
            Err(e) => Err(e.into()),
        }
    }

    /// The reference points of a VM: Outrider's bitmaps whose checkpoint is no longer open.
    pub(crate) async fn points(&self, machine: &Machine) -> Result<Vec<ReferencePoint>, QmpError> {
        let open: Vec<CheckpointId> = self.list(machine).await?.into_iter().map(|o| o.id).collect();
        let mut found: BTreeMap<CheckpointId, Vec<(String, String)>> = BTreeMap::new();
        for disk in machine.disks().await? {
            for bitmap in &disk.bitmaps {
                let Some(OwnBitmap::Since(id)) = self.bitmaps.parse(&bitmap.name) else { continue };
                if open.contains(&id) {
                    continue;
                }
                let tracking = found.entry(id).or_default();
                // A bitmap that was not stored, or does not record, proves nothing. It is listed
                // only so that it can be removed.
                if bitmap.recording && !bitmap.inconsistent {
                    tracking.push((disk.slot.clone(), id.to_string()));
                }
            }
        }
        let point = |(id, tracking): (CheckpointId, Vec<_>)| ReferencePoint {
            id: id.to_string(),
            path: format!("qemu:{}/{id}", machine.vm),
            tracking,
        };
        Ok(found.into_iter().map(point).collect())
    }

    /// The history of a disk of an open checkpoint.
    pub(crate) async fn history(
        &self,
        machine: &Machine,
        disk: &BlockDisk,
    ) -> Result<ImageHistory, QmpError> {
        let jobs = machine.block_jobs();
        let mut images = Vec::new();
        for link in machine.block_graph().await?.chain(disk) {
            let mut image = machine.identify(&link).await;
            if !images.is_empty() {
                let path = image.path.clone();
                image.modified_ns = blocking(move || modified_ns(path.as_ref())).await.unwrap_or(0);
            }
            let ours = link.bitmaps.iter().filter_map(|b| match self.bitmaps.parse(&b.name)? {
                OwnBitmap::Since(id) => Some(id.to_string()),
                OwnBitmap::Changes(_) => None,
            });
            image.bitmaps = ours.collect();
            images.push(image);
        }
        Ok(ImageHistory { images, raw: disk.format == "raw", jobs })
    }

    /// The ranges of a disk of an open checkpoint that changed since another checkpoint. May
    /// include unchanged ranges.
    ///
    /// The bitmap is that of the image below `overlays` others. Their own bitmaps are not used,
    /// because a block pull between two of them loses bits; all that they hold counts as changed.
    pub(crate) async fn changes(
        &self,
        machine: &Machine,
        open: &OpenCheckpoint,
        of: &OpenDisk,
        since: &str,
        overlays: usize,
        file: &Path,
    ) -> Result<RangeSet, HypervisorError> {
        let lost = |reason: String| HypervisorError::TrackingLost { disk: file.to_owned(), reason };
        let since: CheckpointId = since
            .parse()
            .map_err(|_| lost(format!("{since:?} is not one of Outrider's bitmaps")))?;
        let (original, copy) = (self.bitmaps.since(since), self.bitmaps.changes(since));
        let chain = machine.block_graph().await.map_err(QemuError::from)?.chain(&of.disk);
        let holder = chain.get(overlays).ok_or_else(|| lost("its backing chain changed".into()))?;
        match holder.bitmaps.iter().find(|b| b.name == original) {
            None => return Err(lost("the dirty bitmap is gone: QEMU ended without storing it, or the image was replaced".into())),
            Some(b) if b.inconsistent => {
                return Err(lost("the dirty bitmap is inconsistent: QEMU was killed before it could store it".into()));
            }
            Some(b) if !b.recording => return Err(lost("the dirty bitmap was stopped by another program".into())),
            Some(_) => {}
        }
        let _one = machine.graph.lock().await;
        let node = of.disk.base.as_str();
        let original = BitmapRef::External { node: &holder.node, name: &original };
        let copied = machine.qmp.execute(commands::bitmap_copy(original, node, &copy)).await;
        copied.map_err(QemuError::from)?;
        let access = names::node(NodeRole::Access, of.index, open.id);
        let bitmap = BitmapRef::External { node, name: &copy };
        let export = (access.as_str(), ExportMetadata::Bitmaps([bitmap]));
        let context = format!("qemu:dirty-bitmap:{copy}");
        let is_dirty = |flags| flags & nbd::DIRTY != 0;
        let read = self.read_map(machine, open, of, export, context, is_dirty).await;
        if let Err(e) = machine.qmp.execute(commands::bitmap_remove(node, &copy)).await {
            tracing::warn!(vm = machine.name, error = %e, "cannot remove a temporary bitmap; the next checkpoint removes it");
        }
        let mut changed = read?;
        if overlays > 0 {
            let export = (node, ExportMetadata::AllocationDepth(true));
            let context = "qemu:allocation-depth".to_owned();
            // Depth 1 is the top image; 0 means that no image holds the range.
            let in_overlay = move |depth: u32| (1..=overlays).contains(&(depth as usize));
            let held = self.read_map(machine, open, of, export, context, in_overlay).await?;
            changed = changed.union(&held);
        }
        changed.clamp(of.disk.size);
        Ok(changed)
    }

    /// Adds a temporary export of a node, and reads the wanted extents of an NBD metadata
    /// context.
    async fn read_map(
        &self,
        machine: &Machine,
        open: &OpenCheckpoint,
        of: &OpenDisk,
        (node, metadata): (&str, ExportMetadata<'_>),
        context: String,
        wanted: impl Fn(u32) -> bool + Send + 'static,
    ) -> Result<RangeSet, QemuError> {
        let name = format!("{}-changes", names::nbd_export(of.index, open.id));
        let id = format!("outrider-{name}");
        machine.qmp.execute(commands::block_export_add(&id, &name, node, Some(metadata))).await?;
        let socket = exports::socket(machine);
        let read = blocking::spawn(move || {
            let mut nbd = NbdClient::connect(&socket, &name, Some(&context))?;
            let changed = extents(&mut nbd, wanted)?;
            nbd.disconnect()?;
            Ok::<_, std::io::Error>(changed)
        })
        .await;
        machine.qmp.execute(commands::block_export_del(&id)).await?;
        self.export_gone(machine, &id).await?;
        let failed = |reason: String| QemuError::File {
            doing: "read the dirty bitmap of",
            path: of.disk.image.clone(),
            reason,
        };
        match read {
            Ok(read) => read.map_err(|e| failed(e.to_string())),
            Err(_) => Err(failed("the reading thread failed".into())),
        }
    }

    async fn export_gone(&self, machine: &Machine, id: &str) -> Result<(), QmpError> {
        self.exports_gone(machine, &[id.to_owned()]).await
    }

    /// Removes the bitmaps that began with a checkpoint, from all disks that allow it.
    pub(crate) async fn remove_bitmap(
        &self,
        machine: &Machine,
        id: CheckpointId,
    ) -> Result<(), HypervisorError> {
        let bitmap = self.bitmaps.since(id);
        let kept = self.remove_bitmaps(machine, |name| name == bitmap).await?;
        kept.map_or(Ok(()), Err)
    }

    /// Removes copies that an interrupted read left.
    pub(crate) async fn remove_copies(&self, machine: &Machine) -> Result<(), QemuError> {
        let is_copy = |name: &str| matches!(self.bitmaps.parse(name), Some(OwnBitmap::Changes(_)));
        if let Some(error) = self.remove_bitmaps(machine, is_copy).await? {
            tracing::warn!(vm = machine.name, %error, "cannot remove a temporary bitmap");
        }
        Ok(())
    }

    /// Returns why one of them stays, if QEMU refuses to remove it.
    pub(crate) async fn remove_bitmaps(
        &self,
        machine: &Machine,
        select: impl Fn(&str) -> bool,
    ) -> Result<Option<HypervisorError>, QemuError> {
        let mut kept = None;
        for disk in machine.disks().await? {
            for bitmap in &disk.bitmaps {
                if !select(&bitmap.name) {
                    continue;
                }
                match Self::remove_from(machine, &disk, &bitmap.name).await {
                    Err(QemuError::Qmp(e)) if e.is_refusal() => {
                        // A migration holds bitmaps only until it ends. Its event may not have arrived.
                        machine.query_migration().await;
                        if machine.is_migrating() {
                            return Err(Self::busy(machine, "a migration holds its dirty bitmaps"));
                        }
                        kept = Some(HypervisorError::BitmapKept {
                            bitmap: bitmap.name.clone(),
                            image: disk.image.clone(),
                            reason: e.to_string(),
                            is_protected: false,
                        });
                    }
                    removed => removed?,
                }
            }
        }
        Ok(kept)
    }

    pub(super) async fn remove_from(
        machine: &Machine,
        disk: &BlockDisk,
        bitmap: &str,
    ) -> Result<(), QemuError> {
        Self::check_active(machine, std::slice::from_ref(disk))?;
        machine.qmp.execute(commands::bitmap_remove(&disk.base, bitmap)).await?;
        Ok(())
    }
}
