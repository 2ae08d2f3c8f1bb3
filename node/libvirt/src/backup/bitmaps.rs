//! Reference points are dirty bitmaps, named as on hosts without libvirt.
//!
//! They are not libvirt checkpoints: while libvirt knows one, it refuses to undefine the domain, and
//! its metadata does not follow a migration.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use outrider_disk::RangeSet;
use outrider_export::nbd::{DIRTY, NbdClient};
use outrider_hypervisor::orphans::ForeignBitmap;
use outrider_hypervisor::{HypervisorError, ReferencePoint};
use outrider_proto::ids::{CheckpointId, VmGuid};
use outrider_proto::shell::quote;
use outrider_qemu::OwnBitmap;
use outrider_qemu::commands::{self, BitmapRef, ExportMetadata};
use outrider_qemu::image::nbd_disk::extents;
use outrider_qemu::{DirtyBitmap, bitmap_granularity};

use super::chain::{Chain, Layer};
use super::checkpoint::OpenCheckpoint;
use crate::domain::{Disk, Domain};
use crate::error::LibvirtError;
use crate::shared_images::ImageUsers;
use crate::{Host, blocking};

/// Ends the path of a reference point that is in read-only images alone.
pub(super) const IN_BACKING_FILE: &str = "/backing";

/// An NBD metadata context, and the extents that are wanted of it.
enum ExtentQuery {
    /// What a bitmap marks.
    Dirty(String),
    /// What the first so many images of the chain hold.
    Overlays(usize),
}

impl Host {
    /// Begins a bitmap on a disk. A disk that cannot have one is still backed up, each time in full.
    /// Returns the reason, unless the disk's format or its internal snapshots explain it.
    pub(super) async fn add_bitmap(
        &self,
        vm: VmGuid,
        top: &Layer,
        id: CheckpointId,
        users: &ImageUsers,
    ) -> Option<String> {
        let (name, granularity) = (self.bitmaps.since(id), bitmap_granularity(top.cluster_size()));
        let added = match (&top.node, users.write_protection(vm, &top.path).await) {
            _ if top.has_internal_snapshots() => Ok(()),
            (Some(node), protection) => {
                let persistent = top.stores_bitmaps() && protection.is_none();
                let add = commands::bitmap_add(node, &name, granularity, persistent);
                self.client.qmp(vm, add).await.map(drop)
            }
            _ if !top.stores_bitmaps() => Ok(()),
            (None, Some(protection)) => return Some(protection.to_string()),
            (None, None) => {
                change_stored(top, &["--add", "-g", &granularity.to_string()], &name).await
            }
        };
        let error = added.err()?;
        tracing::warn!(%vm, image = top.path, %error, "no change tracking for this disk");
        Some(error.to_string())
    }

    /// Removes the selected ones of all fabrics' bitmaps from the top images. Those in backing files
    /// stay: these are read-only.
    pub(super) async fn remove_bitmaps(
        &self,
        vm: VmGuid,
        select: impl Fn(&Layer, &DirtyBitmap) -> bool,
    ) -> Result<(), HypervisorError> {
        self.remove_from(vm, self.current_chains(vm).await?, select).await
    }

    /// A bitmap that stays is reported after all others are removed.
    pub(super) async fn remove_from(
        &self,
        vm: VmGuid,
        chains: Vec<Chain>,
        select: impl Fn(&Layer, &DirtyBitmap) -> bool,
    ) -> Result<(), HypervisorError> {
        let mut result = Ok(());
        for Chain { top, .. } in chains {
            for bitmap in &top.bitmaps {
                let name = &bitmap.name;
                if !self.bitmaps.is_expendable(name) || !select(&top, bitmap) {
                    continue;
                }
                let kept = |reason, is_protected| {
                    let (bitmap, image) = (name.clone(), top.path.clone().into());
                    Err(HypervisorError::BitmapKept { bitmap, image, reason, is_protected })
                };
                let removed = if let Some(node) = &top.node {
                    self.client.qmp(vm, commands::bitmap_remove(node, name)).await.map(drop)
                } else if let Some(why) =
                    self.image_users().await?.write_protection(vm, &top.path).await
                {
                    result = result.and(kept(why.to_string(), true));
                    continue;
                } else {
                    change_stored(&top, &["--remove"], name).await
                };
                match removed {
                    Err(error @ (LibvirtError::Monitor { .. } | LibvirtError::File { .. })) => {
                        result = kept(error.to_string(), false);
                    }
                    removed => removed?,
                }
            }
        }
        result
    }

    /// The chains of a domain that may be starting or stopping.
    async fn current_chains(&self, vm: VmGuid) -> Result<Vec<Chain>, LibvirtError> {
        let before = self.present(vm).await?;
        let error = match self.chains(&before.domain).await {
            Ok(chains) => return Ok(chains),
            Err(error) => error,
        };
        match self.present(vm).await? {
            now if now.domain != before.domain => self.chains(&now.domain).await,
            _ => Err(error),
        }
    }

    /// Outrider's bitmaps, except those of the open checkpoint.
    pub(crate) async fn reference_points(
        &self,
        vm: VmGuid,
    ) -> Result<Vec<ReferencePoint>, LibvirtError> {
        let open =
            self.checkpoints.of(vm).filter(|open| !open.is_lost()).map(|open| open.handle.id);
        let mut found: BTreeMap<CheckpointId, BTreeSet<String>> = BTreeMap::new();
        let mut removable = BTreeSet::new();
        for chain in self.current_chains(vm).await? {
            removable.extend(chain.top.bitmaps.iter().map(|bitmap| bitmap.name.clone()));
            for bitmap in chain.layers().flat_map(|layer| &layer.bitmaps) {
                let Some(OwnBitmap::Since(id)) = self.bitmaps.parse(&bitmap.name) else { continue };
                // One that is unusable is listed only so that it can be removed.
                let slot =
                    (bitmap.recording && !bitmap.inconsistent).then(|| chain.disk.slot.clone());
                found.entry(id).or_default().extend(slot);
            }
        }
        found.retain(|id, _| Some(*id) != open);
        let point = |(id, slots)| {
            let mut point = reference_point(vm, id, slots);
            if !removable.contains(&self.bitmaps.since(id)) {
                point.path += IN_BACKING_FILE;
            }
            point
        };
        Ok(found.into_iter().map(point).collect())
    }

    /// The ranges of a disk that may have changed since a bitmap began in the image below `overlays`
    /// others. All that those hold counts as changed.
    pub(super) async fn changes(
        &self,
        open: &Arc<OpenCheckpoint>,
        index: usize,
        since: &str,
        overlays: usize,
    ) -> Result<RangeSet, HypervisorError> {
        let chain = &open.chains[index];
        let lost = |reason: &str| HypervisorError::TrackingLost {
            disk: chain.top.path.clone().into(),
            reason: reason.into(),
        };
        let since: CheckpointId =
            since.parse().map_err(|_| lost("the bitmap is not one of Outrider's"))?;
        let holder =
            chain.layers().nth(overlays).ok_or_else(|| lost("its backing chain changed"))?;
        let name = self.bitmaps.since(since);
        match holder.bitmaps.iter().find(|bitmap| bitmap.name == name) {
            None => {
                return Err(lost(
                    "the dirty bitmap is gone: QEMU ended without storing it, or the image was replaced",
                ));
            }
            Some(bitmap) if bitmap.inconsistent => {
                return Err(lost(
                    "the dirty bitmap is inconsistent: QEMU was killed before it could store it",
                ));
            }
            Some(bitmap) if !bitmap.recording => {
                return Err(lost("the dirty bitmap was stopped by another program"));
            }
            Some(_) => {}
        }
        let mut changed = match (&chain.top.node, &holder.node) {
            (Some(top), Some(holder)) => {
                let copy = self.bitmaps.changes(since);
                let original = BitmapRef::External { node: holder, name: &name };
                self.client.qmp(open.vm, commands::bitmap_copy(original, top, &copy)).await?;
                let changed =
                    self.read_extents(open, &chain.top, ExtentQuery::Dirty(copy.clone())).await;
                let removed = self.client.qmp(open.vm, commands::bitmap_remove(top, &copy));
                if let Err(error) = removed.await {
                    tracing::warn!(vm = %open.vm, %error, "a copy of a bitmap stays until the checkpoint ends");
                }
                changed?
            }
            _ => self.read_extents(open, holder, ExtentQuery::Dirty(name)).await?,
        };
        if overlays > 0 {
            changed = changed.union(
                &self.read_extents(open, &chain.top, ExtentQuery::Overlays(overlays)).await?,
            );
        }
        if !self.is_intact(open).await? {
            return Err(HypervisorError::CheckpointGone { checkpoint: open.handle.name.clone() });
        }
        changed.clamp(chain.top.size());
        Ok(changed)
    }

    /// Exports an image with a metadata context, and reads its extents.
    async fn read_extents(
        &self,
        open: &OpenCheckpoint,
        layer: &Layer,
        query: ExtentQuery,
    ) -> Result<RangeSet, LibvirtError> {
        let failed = LibvirtError::file("read the changed ranges of", &layer.path);
        let (Some(node), Some(job)) = (&layer.node, &open.job) else {
            let layer = layer.clone();
            let read = blocking(move || {
                let option = match &query {
                    ExtentQuery::Dirty(bitmap) => format!("--bitmap={bitmap}"),
                    ExtentQuery::Overlays(_) => "--allocation-depth".into(),
                };
                let (server, _first) = layer.source().serve_shared(1, &[&option])?;
                query.run(&server.socket(), "")
            });
            return read.await.map_err(failed);
        };
        let id = format!("outrider-{}", uuid::Uuid::new_v4().simple());
        let metadata = match &query {
            ExtentQuery::Dirty(bitmap) => ExportMetadata::Bitmaps([BitmapRef::Local(bitmap)]),
            ExtentQuery::Overlays(_) => ExportMetadata::AllocationDepth(true),
        };
        let export = commands::block_export_add(&id, &id, node, Some(metadata));
        self.client.qmp(open.vm, export).await?;
        let (socket, name) = (job.socket.clone(), id.clone());
        let read = blocking(move || query.run(&socket, &name)).await;
        self.client.qmp(open.vm, commands::block_export_del(&id)).await?;
        read.map_err(failed)
    }
}

impl ExtentQuery {
    /// Blocks.
    fn run(&self, socket: &Path, export: &str) -> std::io::Result<RangeSet> {
        let context = match self {
            Self::Dirty(bitmap) => format!("qemu:dirty-bitmap:{bitmap}"),
            Self::Overlays(_) => "qemu:allocation-depth".into(),
        };
        let mut nbd = NbdClient::connect(socket, export, Some(&context))?;
        let found = extents(&mut nbd, |value| match self {
            Self::Dirty(_) => value & DIRTY != 0,
            // Depth 1 is the top image; 0 means that no image holds the range.
            Self::Overlays(count) => (1..=*count).contains(&(value as usize)),
        })?;
        nbd.disconnect()?;
        Ok(found)
    }
}

pub(super) fn reference_point(
    vm: VmGuid,
    id: CheckpointId,
    slots: BTreeSet<String>,
) -> ReferencePoint {
    let tracking = slots.into_iter().map(|slot| (slot, id.to_string())).collect();
    ReferencePoint { id: id.to_string(), path: format!("libvirt:{vm}/{id}"), tracking }
}

/// Describes another fabric's bitmap in a top image. Only QEMU may change an image that it has open.
pub(super) fn foreign_bitmap(
    domain: &Domain,
    disk: &Disk,
    top: &Layer,
    name: &str,
) -> ForeignBitmap {
    let removal = match &top.node {
        Some(node) => {
            let command = commands::bitmap_remove(node, name).passthrough();
            format!("run `virsh qemu-monitor-command {} {}`", domain.vm, quote(&command))
        }
        None if disk.top.secret.is_some() => {
            "start the VM, which opens its encrypted image, and list the orphans again".to_owned()
        }
        None => format!(
            "run `qemu-img bitmap -f qcow2 --remove {} {name}`, but only while the VM is off",
            quote(&top.path)
        ),
    };
    ForeignBitmap { name: name.to_owned(), image: top.path.clone(), removal }
}

/// Changes a bitmap in an image that no QEMU has open.
async fn change_stored(layer: &Layer, action: &[&str], bitmap: &str) -> Result<(), LibvirtError> {
    let (image, bitmap) = (layer.source(), bitmap.to_owned());
    let action = Vec::from_iter(action.iter().map(ToString::to_string));
    blocking(move || {
        image.change_bitmap(&Vec::from_iter(action.iter().map(String::as_str)), &bitmap)
    })
    .await
    .map_err(LibvirtError::file("change a dirty bitmap of", &layer.path))
}
