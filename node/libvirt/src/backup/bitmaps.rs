//! Reference points are dirty bitmaps, named as on hosts without libvirt.
//!
//! They are not libvirt checkpoints: while libvirt knows one, it refuses to undefine the domain, and
//! its metadata does not follow a migration. QEMU cannot revert an image with a bitmap to an
//! internal snapshot, so an image with such snapshots has none of Outrider's. Nor can it resize an
//! image with a bitmap that a crash left inconsistent, so those are removed when the domain starts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_disk::RangeSet;
use outrider_export::nbd::{DIRTY, NbdClient};
use outrider_hypervisor::{HypervisorError, ReferencePoint};
use outrider_proto::ids::{CheckpointId, VmGuid};
use outrider_qemu::OwnBitmap;
use outrider_qemu::image::nbd_disk::extents;
use outrider_qemu::image::overlay::qemu_img;
use outrider_qemu::image::reader::serve_shared;
use outrider_qemu::{BITMAP_GRANULARITY, DirtyBitmap};
use serde_json::{Value, json};

use super::chain::{Chain, Layer};
use super::checkpoint::OpenCheckpoint;
use crate::client::DomainState;
use crate::error::LibvirtError;
use crate::image::ImageHeader;
use crate::{Host, blocking};

/// Ends the path of a reference point that is in read-only images alone.
pub(super) const IN_BACKING_FILE: &str = "/backing";
/// Interval of the search for new internal snapshots, for which libvirt has no event.
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(200);
const SAVE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An NBD metadata context, and the extents that are wanted of it.
enum ExtentQuery {
    /// What a bitmap marks.
    Dirty(String),
    /// What the first so many images of the chain hold.
    Overlays(usize),
}

/// The facts about a domain whose change can turn its bitmaps into obstacles.
#[derive(PartialEq)]
struct GuardedState {
    run_id: Option<u32>,
    images_with_snapshots: Vec<String>,
}

impl Host {
    /// Begins a bitmap on a disk. A disk that cannot have one is still backed up, each time in full.
    pub(super) async fn add_bitmap(&self, vm: VmGuid, top: &Layer, id: CheckpointId) {
        let name = self.bitmaps.since(id);
        let added = match &top.node {
            _ if top.has_internal_snapshots() => Ok(()),
            Some(node) => {
                let bitmap = json!({
                    "node": node, "name": name, "granularity": BITMAP_GRANULARITY, "persistent": top.stores_bitmaps(),
                });
                self.client.qmp(vm, "block-dirty-bitmap-add", bitmap).await.map(drop)
            }
            None if top.stores_bitmaps() => {
                change_stored(top, &["--add", "-g", &BITMAP_GRANULARITY.to_string()], &name).await
            }
            None => Ok(()),
        };
        if let Err(error) = added {
            tracing::warn!(%vm, image = top.path, %error, "no change tracking for this disk");
        }
    }

    /// Removes the selected ones of Outrider's bitmaps from the top images. Those in backing files
    /// stay: these are read-only.
    pub(super) async fn remove_bitmaps(
        &self,
        vm: VmGuid,
        select: impl Fn(&Layer, OwnBitmap) -> bool,
    ) -> Result<(), LibvirtError> {
        self.remove_from(vm, self.current_chains(vm).await?, select).await
    }

    async fn remove_from(
        &self,
        vm: VmGuid,
        chains: Vec<Chain>,
        select: impl Fn(&Layer, OwnBitmap) -> bool,
    ) -> Result<(), LibvirtError> {
        for Chain { top, .. } in chains {
            for DirtyBitmap { name, .. } in &top.bitmaps {
                if !self.bitmaps.parse(name).is_some_and(|ours| select(&top, ours)) {
                    continue;
                }
                match &top.node {
                    Some(node) => {
                        let bitmap = json!({ "node": node, "name": name });
                        self.client.qmp(vm, "block-dirty-bitmap-remove", bitmap).await?;
                    }
                    None => change_stored(&top, &["--remove"], name).await?,
                }
            }
        }
        Ok(())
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
                // QEMU exports only bitmaps that do not record.
                let copy = self.bitmaps.changes(since);
                let actions = json!({ "actions": [
                    { "type": "block-dirty-bitmap-add",
                      "data": { "node": top, "name": copy, "granularity": BITMAP_GRANULARITY, "disabled": true } },
                    { "type": "block-dirty-bitmap-merge",
                      "data": { "node": top, "target": copy, "bitmaps": [{ "node": holder, "name": name }] } },
                ] });
                self.client.qmp(open.vm, "transaction", actions).await?;
                let changed =
                    self.read_extents(open, &chain.top, ExtentQuery::Dirty(copy.clone())).await;
                let removed = self.client.qmp(
                    open.vm,
                    "block-dirty-bitmap-remove",
                    json!({ "node": top, "name": copy }),
                );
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
                let (server, _first) =
                    serve_shared(Path::new(&layer.path), &layer.format, 1, &[&option])?;
                query.run(&server.socket(), "")
            });
            return read.await.map_err(failed);
        };
        let id = format!("outrider-{}", uuid::Uuid::new_v4().simple());
        let mut export =
            json!({ "type": "nbd", "id": id, "name": id, "node-name": node, "writable": false });
        match &query {
            ExtentQuery::Dirty(bitmap) => export["bitmaps"] = json!([bitmap]),
            ExtentQuery::Overlays(_) => export["allocation-depth"] = Value::Bool(true),
        }
        self.client.qmp(open.vm, "block-export-add", export).await?;
        let (socket, name) = (job.socket.clone(), id.clone());
        let read = blocking(move || query.run(&socket, &name)).await;
        self.client.qmp(open.vm, "block-export-del", json!({ "id": id, "mode": "hard" })).await?;
        read.map_err(failed)
    }

    /// Removes the bitmaps that would make a revert or a resize fail.
    pub(crate) async fn guard_bitmaps(self: Arc<Self>) {
        // By domain: its state when such bitmaps were last removed.
        let mut released: BTreeMap<VmGuid, GuardedState> = BTreeMap::new();
        self.until_stopped(async {
            loop {
                let host = self.clone();
                let found = blocking(move || host.guarded_states()).await;
                released.retain(|vm, state| found.get(vm) == Some(state));
                for (vm, state) in found {
                    if released.contains_key(&vm) {
                        continue;
                    }
                    match self.remove_obstacles(vm, &state).await {
                        Ok(true) => drop(released.insert(vm, state)),
                        Ok(false) => {}
                        Err(error) => tracing::debug!(%vm, %error, "cannot remove bitmaps yet"),
                    }
                }
                let _ = tokio::time::timeout(SNAPSHOT_POLL_INTERVAL, self.domains.event.notified())
                    .await;
            }
        })
        .await;
    }

    /// Removes the bitmaps as soon as a running domain's snapshot is written. The query waits in libvirt
    /// until then, so that it comes before a revert that follows at once.
    pub(crate) async fn await_snapshot(self: Arc<Self>, vm: VmGuid) {
        self.until_stopped(async {
            let _lock = self.checkpoints.lock_of(vm).lock_owned().await;
            let Ok(domain) = self.read_domain(vm).await else { return };
            loop {
                let state = self.client.state(vm).await;
                let Ok(chains) = self.chains(&domain).await else { return };
                // After an error, `guard_bitmaps` tries again.
                let removed =
                    self.remove_from(vm, chains, |top, _| top.has_internal_snapshots()).await;
                if removed.is_err() || !matches!(state, Ok(DomainState::Saving)) {
                    return;
                }
                tokio::time::sleep(SAVE_POLL_INTERVAL).await;
            }
        })
        .await;
    }

    /// The tracked domains that run or have internal snapshots. Blocks.
    fn guarded_states(&self) -> BTreeMap<VmGuid, GuardedState> {
        let mut found = BTreeMap::new();
        for status in self.domains.all().into_iter().filter(|status| self.may_be_tracked(status)) {
            let images_with_snapshots: Vec<String> = status
                .domain
                .captured_disks()
                .filter(|disk| disk.top.format == "qcow2")
                .filter(|disk| ImageHeader::read(&disk.top).has_internal_snapshots)
                .map(|disk| disk.top.path.clone())
                .collect();
            let run_id = status.domain.run_id;
            if run_id.is_some() || !images_with_snapshots.is_empty() {
                found.insert(status.domain.vm, GuardedState { run_id, images_with_snapshots });
            }
        }
        found
    }

    /// Returns false if the domain is busy.
    async fn remove_obstacles(
        &self,
        vm: VmGuid,
        state: &GuardedState,
    ) -> Result<bool, LibvirtError> {
        let Ok(_lock) = self.checkpoints.lock_of(vm).try_lock_owned() else { return Ok(false) };
        if !self.may_change_images(vm).await? {
            return Ok(false);
        }
        // Only QEMU can tell: in a file, a bitmap that another host is using looks the same.
        let is_inconsistent = |top: &Layer, ours: OwnBitmap| {
            let mut broken = top.bitmaps.iter().filter(|bitmap| bitmap.inconsistent);
            top.node.is_some()
                && broken.any(|bitmap| self.bitmaps.parse(&bitmap.name) == Some(ours))
        };
        self.remove_bitmaps(vm, |top, ours| {
            top.has_internal_snapshots() || is_inconsistent(top, ours)
        })
        .await?;
        if !state.images_with_snapshots.is_empty() {
            tracing::info!(%vm, "change tracking is off while the VM has internal snapshots");
        }
        Ok(true)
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

/// Changes a bitmap in an image that no QEMU has open.
async fn change_stored(layer: &Layer, action: &[&str], bitmap: &str) -> Result<(), LibvirtError> {
    let arguments = [&["bitmap", "-f", "qcow2"], action, &[&layer.path, bitmap]].concat();
    qemu_img(arguments)
        .await
        .map(drop)
        .map_err(LibvirtError::file("change a dirty bitmap of", &layer.path))
}
