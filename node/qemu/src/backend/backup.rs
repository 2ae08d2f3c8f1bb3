//! Checkpoints and dirty bitmaps, as backups use them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::{DiskError, RangeSet};
use outrider_hypervisor::history::DiskHistory;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::requirements::StartRequirements;
use outrider_hypervisor::{
    BackupSource, Checkpoint, CheckpointRequest, DirtyBitmaps, FrozenDisk as Frozen, FrozenSource,
    HypervisorError, ReferencePoint, Remnants,
};
use outrider_proto::answer::Answer;
use outrider_proto::ids::{CheckpointId, FabricId, VmGuid};

use crate::Qemu;
use crate::checkpoint::{OpenCheckpoint, OpenDisk};
use crate::error::QemuError;
use crate::image::nbd_disk::{NbdDisk, ReadLimits};
use crate::inventory::machine::Machine;
use crate::{OpenExport, names};

#[async_trait]
impl BackupSource for Qemu {
    fn open_disk(&self, path: &Path) -> Result<Box<dyn FrozenSource>, DiskError> {
        let known = self.exports.lock().get(path).cloned();
        let known = known.ok_or_else(|| DiskError::Io {
            path: path.to_owned(),
            op: "open",
            source: std::io::Error::new(
                std::io::ErrorKind::NotFound,
                "the checkpoint is not open any more",
            ),
        })?;
        let broken = self.checkpoints_of().broken.clone();
        let unreadable = Box::new(move || broken.mark(known.checkpoint));
        Ok(Box::new(NbdDisk::open(known.export, self.read_limits(known.vm), unreadable)?))
    }

    async fn checkpoints(&self, vm: VmGuid) -> Result<Vec<Checkpoint>, HypervisorError> {
        let machine = self.machine(vm)?;
        let open = self.checkpoints_of().list(&machine).await.map_err(QemuError::from)?;
        Ok(open.iter().map(|o| o.handle(&machine)).collect())
    }

    async fn create_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        name: &str,
        request: CheckpointRequest,
    ) -> Result<Checkpoint, HypervisorError> {
        lease.may_mutate()?;
        let machine = self.machine(vm)?;
        self.checkpoints_of().create(&machine, lease, name, request.quiesce).await
    }

    async fn checkpoint_disks(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<Frozen>, HypervisorError> {
        let (machine, open) = self.open_checkpoint(checkpoint).await?;
        let mut disks = Vec::with_capacity(open.disks.len());
        for of in &open.disks {
            let export = open.export(&machine, of);
            let path = names::uri(&export.socket, &export.name);
            let known = OpenExport { vm: machine.vm, checkpoint: open.id, index: of.index, export };
            self.exports.lock().insert(path.clone(), known);
            disks.push(Frozen { slot: of.disk.slot.clone(), path });
        }
        Ok(disks)
    }

    async fn checkpoint_config(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        let (machine, open) = self.open_checkpoint(checkpoint).await?;
        Ok(vec![self.write_definition(&machine, &open)?])
    }

    async fn start_requirements(
        &self,
        checkpoint: &Checkpoint,
        _with_secrets: bool,
    ) -> Result<StartRequirements, HypervisorError> {
        let (machine, open) = self.open_checkpoint(checkpoint).await?;
        Ok(crate::restore::requirements::of_backup(&self.definition_of(&machine, &open)))
    }

    async fn definition_obstacle(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Option<String>, HypervisorError> {
        let (machine, open) = self.open_checkpoint(checkpoint).await?;
        Ok(self.definition_of(&machine, &open).obstacle())
    }

    async fn changes(
        &self,
        disk: &Path,
        _size: u64,
        tracking_id: &str,
    ) -> Result<RangeSet, HypervisorError> {
        self.changes_below(disk, tracking_id, 0).await
    }

    async fn histories(
        &self,
        _vm: VmGuid,
        _checkpoint: &Checkpoint,
        disks: &[PathBuf],
    ) -> Result<Vec<DiskHistory>, HypervisorError> {
        let mut histories = Vec::with_capacity(disks.len());
        for disk in disks {
            let (machine, _, of) = self.exported(disk).await?;
            // QEMU sends no event for a snapshot, and the coordinators know the VM by its images.
            self.fleet.notify_changes(&machine).await;
            let history = self.checkpoints_of().history(&machine, &of.disk).await;
            histories.push(DiskHistory::Qemu(history.map_err(QemuError::from)?));
        }
        Ok(histories)
    }

    async fn reference_points(&self, vm: VmGuid) -> Result<Vec<ReferencePoint>, HypervisorError> {
        let machine = self.machine(vm)?;
        Ok(self.checkpoints_of().points(&machine).await.map_err(QemuError::from)?)
    }

    async fn convert(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<ReferencePoint, HypervisorError> {
        let machine = self.machine(vm)?;
        self.open_checkpoint(checkpoint).await?;
        lease.may_mutate()?;
        self.end(&machine, checkpoint.id).await?;
        let points = self.checkpoints_of().points(&machine).await.map_err(QemuError::from)?;
        let id = checkpoint.id.to_string();
        // None of the disks could have a bitmap. Return a reference point without tracking, so the
        // next run reads everything.
        let without = || ReferencePoint {
            id: id.clone(),
            path: format!("qemu:{vm}/{id}"),
            tracking: Vec::new(),
        };
        Ok(points.into_iter().find(|p| p.id == id).unwrap_or_else(without))
    }

    async fn is_checkpoint_intact(
        &self,
        vm: VmGuid,
        checkpoint: &Checkpoint,
        _disks: &[PathBuf],
    ) -> Answer {
        // Its exports have its id in their names, and fail each read after it has broken.
        let listed = self.checkpoints(vm).await;
        Answer::of_check(listed.map(|all| all.iter().any(|open| open.id == checkpoint.id)))
    }

    async fn remnants(&self, vm: VmGuid) -> Answer<Remnants> {
        const REMEDY: &str = "look for the reason in the agent's log; the VM's next backup tries \
            again to remove these block nodes, and so does a restart of the agent";
        let search = async {
            let machine = self.machine(vm)?;
            let nodes =
                self.checkpoints_of().stray_nodes(&machine).await.map_err(QemuError::from)?;
            Ok::<_, HypervisorError>(Remnants::if_any(nodes, REMEDY))
        };
        Answer::of_search(search.await)
    }

    async fn destroy_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        let machine = self.machine(vm)?;
        self.end(&machine, checkpoint.id).await?;
        self.checkpoints_of().remove_bitmap(&machine, checkpoint.id).await
    }

    async fn destroy_reference_point(
        &self,
        lease: &Lease,
        vm: VmGuid,
        point: &ReferencePoint,
    ) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        let Ok(id) = point.id.parse::<CheckpointId>() else { return Ok(()) };
        let machine = self.machine(vm)?;
        self.checkpoints_of().remove_bitmap(&machine, id).await
    }
}

#[async_trait]
impl DirtyBitmaps for Qemu {
    fn owns(&self, point: &ReferencePoint) -> bool {
        // The list contains no bitmaps of other products.
        point.path.starts_with("qemu:")
    }

    fn point_of(&self, checkpoint: CheckpointId) -> String {
        checkpoint.to_string()
    }

    async fn remove_foreign(
        &self,
        lease: &Lease,
        vm: VmGuid,
        fabrics: &[FabricId],
    ) -> Result<(), HypervisorError> {
        let machine = self.machine(vm)?;
        let _one = machine.graph.lock().await;

        // A migration may have handed the images over.
        machine.query_migration().await;
        let state = machine.run_state().await.map_err(QemuError::from)?;
        if machine.is_migrating() || !matches!(&*state, "running" | "paused" | "prelaunch") {
            return Ok(());
        }

        lease.may_mutate()?;
        let checkpoints = self.checkpoints_of();
        let select = |name: &str| checkpoints.bitmaps.is_foreign_of(name, fabrics);
        checkpoints.remove_bitmaps(&machine, select).await?.map_or(Ok(()), Err)
    }

    async fn changes_below(
        &self,
        disk: &Path,
        tracking_id: &str,
        overlays: usize,
    ) -> Result<RangeSet, HypervisorError> {
        let (machine, open, of) = self.exported(disk).await?;
        self.checkpoints_of().changes(&machine, &open, &of, tracking_id, overlays, disk).await
    }
}

impl Qemu {
    async fn open_checkpoint(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<(Arc<Machine>, OpenCheckpoint), HypervisorError> {
        let gone = || HypervisorError::CheckpointGone { checkpoint: checkpoint.name.clone() };
        let vm = checkpoint.path.strip_prefix("qemu:").and_then(|p| p.split('/').next());
        let vm: VmGuid = vm.and_then(|v| v.parse().ok()).ok_or_else(gone)?;
        let machine = self.machine(vm)?;
        let open = self.checkpoints_of().list(&machine).await.map_err(QemuError::from)?;
        let open = open.into_iter().find(|o| o.id == checkpoint.id).ok_or_else(gone)?;
        Ok((machine, open))
    }

    /// The disk of an open checkpoint that jobs read under this path.
    async fn exported(
        &self,
        disk: &Path,
    ) -> Result<(Arc<Machine>, OpenCheckpoint, OpenDisk), HypervisorError> {
        let known = self.exports.lock().get(disk).cloned();
        let lost = |reason: &str| HypervisorError::TrackingLost {
            disk: disk.to_owned(),
            reason: reason.into(),
        };
        let known = known.ok_or_else(|| lost("the checkpoint is not open any more"))?;
        let machine = self.machine(known.vm)?;
        let open = self.checkpoints_of().list(&machine).await.map_err(QemuError::from)?;
        let open = open.into_iter().find(|o| o.id == known.checkpoint);
        let open = open.ok_or_else(|| lost("the checkpoint is not open any more"))?;
        let of: Option<OpenDisk> = open.disks.iter().find(|d| d.index == known.index).cloned();
        let of = of.ok_or_else(|| lost("the disk is not part of the checkpoint"))?;
        Ok((machine, open, of))
    }

    /// Removes a checkpoint; its bitmap remains.
    async fn end(&self, machine: &Machine, id: CheckpointId) -> Result<(), HypervisorError> {
        self.exports.lock().retain(|_, known| known.checkpoint != id);
        let _one = machine.graph.lock().await;
        self.checkpoints_of().remove(machine, id).await.map_err(QemuError::from)?;
        Ok(())
    }

    fn read_limits(&self, vm: VmGuid) -> ReadLimits {
        self.rates.lock().entry(vm).or_insert_with(|| ReadLimits::of(&self.config)).clone()
    }
}
