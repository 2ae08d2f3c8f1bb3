//! Checkpoints and change tracking of domains.

mod bitmap_guard;
mod bitmaps;
pub(crate) mod chain;
mod checkpoint;
pub(crate) mod contention;
mod freeze;
pub(crate) mod hook;
mod reader;
mod scratch;
mod supervision;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_disk::{DiskError, RangeSet};
use outrider_hypervisor::history::DiskHistory;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::requirements::StartRequirements;
use outrider_hypervisor::{
    BackupSource, Checkpoint, CheckpointRequest, DirtyBitmaps, FrozenDisk, FrozenSource,
    HypervisorError, ReferencePoint, Remnants,
};
use outrider_proto::answer::Answer;
use outrider_proto::ids::{CheckpointId, FabricId, VmGuid};
use outrider_qemu::{DirtyBitmap, OwnBitmap};
use tokio::time::Instant;

pub(crate) use checkpoint::Checkpoints;

use self::checkpoint::OpenCheckpoint;
use self::reader::CheckpointDisk;
use crate::Libvirt;

/// How long the removal of a bitmap waits for a migration or a save.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Libvirt {
    fn open_checkpoint(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Arc<OpenCheckpoint>, HypervisorError> {
        let mut all = self.host.checkpoints.all().into_iter();
        all.find(|open| open.handle.id == checkpoint.id && !open.is_lost())
            .ok_or_else(|| HypervisorError::CheckpointGone { checkpoint: checkpoint.name.clone() })
    }

    /// The checkpoint of a disk that jobs read under this path, and the disk's index.
    fn open_disk_at(&self, path: &Path) -> Result<(Arc<OpenCheckpoint>, usize), HypervisorError> {
        let find = |open: Arc<OpenCheckpoint>| {
            let index = (0..open.chains.len()).find(|index| disk_path(&open, *index) == path)?;
            Some((open, index))
        };
        let found = self.host.checkpoints.all().into_iter().find_map(find);
        found.ok_or_else(|| HypervisorError::CheckpointGone {
            checkpoint: path.display().to_string(),
        })
    }

    /// Ends a checkpoint, unless it has ended. Its bitmaps stay.
    async fn close(
        &self,
        lease: &Lease,
        vm: VmGuid,
        id: CheckpointId,
    ) -> Result<(), HypervisorError> {
        let _lock = self.host.checkpoints.lock_of(vm).lock_owned().await;
        lease.may_mutate()?;
        if self.host.checkpoints.of(vm).is_none_or(|open| open.handle.id == id) {
            self.host.close(vm).await?;
        }
        Ok(())
    }

    /// Removes the bitmaps that began with a checkpoint, and copies that an interrupted read left.
    async fn remove_bitmaps(
        &self,
        lease: &Lease,
        vm: VmGuid,
        id: CheckpointId,
    ) -> Result<(), HypervisorError> {
        let deadline = Instant::now() + IDLE_TIMEOUT;
        loop {
            let lock = self.host.checkpoints.lock_of(vm).lock_owned().await;
            let is_idle = self.host.may_change_images(vm).await?;
            lease.may_mutate()?;
            if is_idle {
                let select =
                    |_: &_, bitmap: &DirtyBitmap| match self.host.bitmaps.parse(&bitmap.name) {
                        Some(OwnBitmap::Since(since)) => since == id,
                        Some(OwnBitmap::Changes(_)) => true,
                        None => false,
                    };
                return self.host.remove_bitmaps(vm, select).await;
            }
            drop(lock);
            if Instant::now() > deadline {
                return Err(HypervisorError::Timeout {
                    doing: format!("finish its job on VM {vm}"),
                    waited: IDLE_TIMEOUT,
                });
            }
            tokio::time::sleep(IDLE_POLL_INTERVAL).await;
        }
    }
}

#[async_trait]
impl BackupSource for Libvirt {
    fn open_disk(&self, path: &Path) -> Result<Box<dyn FrozenSource>, DiskError> {
        let gone = |error| DiskError::Io {
            path: path.to_owned(),
            op: "open",
            source: std::io::Error::other(error),
        };
        let (open, index) = self.open_disk_at(path).map_err(gone)?;
        Ok(Box::new(CheckpointDisk::open(self.host.clone(), self.runtime.clone(), open, index)?))
    }

    async fn checkpoints(&self, vm: VmGuid) -> Result<Vec<Checkpoint>, HypervisorError> {
        self.host.present(vm).await?;
        Ok(match self.host.checkpoints.of(vm) {
            Some(open) if !open.is_lost() && self.host.is_intact(&open).await? => {
                vec![open.handle.clone()]
            }
            _ => Vec::new(),
        })
    }

    async fn create_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        name: &str,
        request: CheckpointRequest,
    ) -> Result<Checkpoint, HypervisorError> {
        lease.may_mutate()?;
        Box::pin(self.host.create_checkpoint(lease, vm, name, request.quiesce)).await
    }

    async fn checkpoint_disks(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<FrozenDisk>, HypervisorError> {
        let open = self.open_checkpoint(checkpoint)?;
        let disks = open.chains.iter().enumerate();
        Ok(disks
            .map(|(index, chain)| FrozenDisk {
                slot: chain.disk.slot.clone(),
                path: disk_path(&open, index),
            })
            .collect())
    }

    async fn checkpoint_config(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        Ok(self.open_checkpoint(checkpoint)?.files.clone())
    }

    async fn start_requirements(
        &self,
        checkpoint: &Checkpoint,
        with_secrets: bool,
    ) -> Result<StartRequirements, HypervisorError> {
        let open = self.open_checkpoint(checkpoint)?;
        Ok(self.host.start_requirements(&open.files, with_secrets).await?)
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
        let mut histories = Vec::new();
        for disk in disks {
            let (open, index) = self.open_disk_at(disk)?;
            histories.push(DiskHistory::Qemu(open.chains[index].history(&self.host.bitmaps).await));
        }
        Ok(histories)
    }

    async fn reference_points(&self, vm: VmGuid) -> Result<Vec<ReferencePoint>, HypervisorError> {
        Ok(self.host.reference_points(vm).await?)
    }

    async fn convert(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<ReferencePoint, HypervisorError> {
        self.close(lease, vm, checkpoint.id).await?;
        let id = checkpoint.id.to_string();
        let found = self.host.reference_points(vm).await?.into_iter().find(|point| point.id == id);
        // If no disk could have a bitmap, the next run reads everything.
        Ok(found.unwrap_or_else(|| bitmaps::reference_point(vm, checkpoint.id, BTreeSet::new())))
    }

    async fn is_checkpoint_intact(
        &self,
        vm: VmGuid,
        checkpoint: &Checkpoint,
        _disks: &[PathBuf],
    ) -> Answer {
        // It is listed only while its job runs, or while the images of a domain that is off are
        // unchanged.
        let listed = self.checkpoints(vm).await;
        Answer::of_check(listed.map(|all| all.iter().any(|open| open.id == checkpoint.id)))
    }

    async fn remnants(&self, vm: VmGuid) -> Answer<Remnants> {
        if self.host.checkpoints.of(vm).is_some_and(|open| !open.is_lost()) {
            return Answer::No;
        }

        let job = || Remnants {
            names: vec!["libvirt's backup job".to_owned()],
            remedy: "end it with `virsh domjobabort`",
        };
        Answer::of_search(self.host.has_own_job(vm).await.map(|has_job| has_job.then(job)))
    }

    async fn destroy_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<(), HypervisorError> {
        self.close(lease, vm, checkpoint.id).await?;
        self.remove_bitmaps(lease, vm, checkpoint.id).await
    }

    async fn destroy_reference_point(
        &self,
        lease: &Lease,
        vm: VmGuid,
        point: &ReferencePoint,
    ) -> Result<(), HypervisorError> {
        match point.id.parse() {
            Ok(id) => self.remove_bitmaps(lease, vm, id).await,
            Err(_) => Ok(()),
        }
    }
}

#[async_trait]
impl DirtyBitmaps for Libvirt {
    fn owns(&self, point: &ReferencePoint) -> bool {
        // Bitmaps of other products are not listed. One in a backing file cannot be removed.
        !point.path.ends_with(bitmaps::IN_BACKING_FILE)
    }

    fn point_of(&self, checkpoint: CheckpointId) -> String {
        checkpoint.to_string()
    }

    fn why_untracked(&self, disk: &Path) -> Option<String> {
        let (open, index) = self.open_disk_at(disk).ok()?;
        open.untracked.get(index)?.clone()
    }

    async fn remove_foreign(
        &self,
        lease: &Lease,
        vm: VmGuid,
        fabrics: &[FabricId],
    ) -> Result<(), HypervisorError> {
        let _lock = self.host.checkpoints.lock_of(vm).lock_owned().await;
        if !self.host.may_change_images(vm).await? {
            return Ok(());
        }

        lease.may_mutate()?;
        let names = &self.host.bitmaps;
        self.host.remove_bitmaps(vm, |_, bitmap| names.is_foreign_of(&bitmap.name, fabrics)).await
    }

    async fn changes_below(
        &self,
        disk: &Path,
        tracking_id: &str,
        overlays: usize,
    ) -> Result<RangeSet, HypervisorError> {
        let (open, index) = self.open_disk_at(disk)?;
        self.host.changes(&open, index, tracking_id, overlays).await
    }
}

fn disk_path(open: &OpenCheckpoint, index: usize) -> PathBuf {
    Path::new(&open.handle.path).join(&open.chains[index].disk.target)
}
