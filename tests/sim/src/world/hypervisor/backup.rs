//! Checkpoints and change tracking. Tracking is exact, or reports that it was lost.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::{DiskError, DiskInfo, RangeSet};
use outrider_hypervisor::history::{CheckpointHistory, DiskHistory, ImageFile, ImageHistory};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    BackupSource, Checkpoint, CheckpointRequest, DirtyBitmaps, FrozenDisk, FrozenSource,
    HypervisorError, ReferencePoint, RetryHint,
};
use outrider_proto::answer::Answer;
use outrider_proto::ids::{CheckpointId, VmGuid};
use outrider_proto::manifest::Machine;
use tokio::time::sleep;

use super::disk::{self, OpenDisk};
use super::{Host, POLL_INTERVAL, SLOT, image_file};
use crate::world::vms::{self, Instance};
use crate::year::story::BackupStage;

/// Every VM has this reference point of another backup product.
const FOREIGN_POINT: &str = "foreign";

fn handle(id: CheckpointId, name: &str) -> Checkpoint {
    Checkpoint { id, name: name.to_owned(), path: id.to_string() }
}

fn reference_point(id: &str) -> ReferencePoint {
    ReferencePoint {
        id: id.to_owned(),
        path: id.to_owned(),
        tracking: vec![(SLOT.to_owned(), id.to_owned())],
    }
}

impl Host {
    /// The open checkpoint with this handle, and its VM. Its disk has the same handle.
    fn frozen(
        &self,
        handle: impl AsRef<Path>,
    ) -> Result<(CheckpointId, Instance), HypervisorError> {
        let checkpoint = handle.as_ref().display().to_string();
        let id = checkpoint.parse().expect("the handle of a checkpoint");
        let instances = self.vms.instances.lock();
        let vm =
            instances.iter().find(|vm| vm.is_on(&self.name) && vm.checkpoints.contains_key(&id));
        vm.map(|vm| (id, vm.clone())).ok_or(HypervisorError::CheckpointGone { checkpoint })
    }
}

#[async_trait]
impl BackupSource for Host {
    fn open_disk(&self, path: &Path) -> Result<Box<dyn FrozenSource>, DiskError> {
        let (id, vm) = self.frozen(path).map_err(|_| disk::missing(path))?;
        let blocks = self.vms.checkpoints.lock()[&id].disk.clone();
        let info = DiskInfo {
            disk_id: vm.definition.disk_id.0,
            ..vm.layout.info(disk::size(blocks.len()))
        };

        let mut disk = OpenDisk::new(vm.image, info, blocks);
        disk.checkpoint = Some((Arc::clone(&self.vms), id));
        if let Some(file) = vm.checkpoint_file {
            disk.add_child(file);
        }
        Ok(Box::new(disk))
    }

    async fn checkpoints(&self, vm: VmGuid) -> Result<Vec<Checkpoint>, HypervisorError> {
        Ok(self.instance(vm)?.checkpoints.iter().map(|(id, name)| handle(*id, name)).collect())
    }

    /// The guest writes right before the checkpoint, and right after it.
    async fn create_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        name: &str,
        _request: CheckpointRequest,
    ) -> Result<Checkpoint, HypervisorError> {
        // A quick rollback makes a checkpoint, too.
        let point = self.points.lock().get(&lease.job()).copied();
        let is_held_at = |stage| point.is_some() && self.vms.backup_delay() == Some(stage);

        if is_held_at(BackupStage::Queued) {
            return Err(HypervisorError::Refused {
                doing: "create a checkpoint".to_owned(),
                code: 1,
                reason: "the VM is busy".to_owned(),
                remedy: "wait",
                retry: RetryHint::Later,
                guest_failure: false,
            });
        }

        let create = || {
            let (id, mut vm) = (CheckpointId::random(), self.instance(vm)?);
            if vm.side == vms::Side::Idle {
                self.recorder.fail("a standby is never backed up", vm.name.clone());
            }
            let writes = self.vms.year.is_none() && (vm.is_running || self.vms.standbys.is_none());
            if writes {
                vm.write();
            }
            let checkpoint = vms::Checkpoint {
                instance: vm.definition.identity,
                disk: vm.disk.clone(),
                writes: vm.writes.len(),
                is_encrypted: std::mem::take(&mut vm.is_encrypted)
                    || self.vms.has_unsaved_attack(vm.definition.identity),
            };
            if writes {
                vm.write();
            }
            self.vms.record_for_point(id, &vm);
            vm.checkpoints.insert(id, name.to_owned());
            if !self.vms.is_clustered {
                vm.reference_points.insert(self.point_of(id), checkpoint.writes);
            }
            if let Some(point) = point {
                self.claims.backup_began(point, checkpoint.clone());
            }
            self.vms.checkpoints.lock().insert(id, checkpoint);
            Ok(handle(id, name))
        };
        let checkpoint = self.mutate(lease, create).await?;

        while is_held_at(BackupStage::Running) && lease.check().is_ok() {
            sleep(POLL_INTERVAL).await;
        }
        Ok(checkpoint)
    }

    async fn checkpoint_disks(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<FrozenDisk>, HypervisorError> {
        self.frozen(&checkpoint.path)?;
        Ok(vec![FrozenDisk { slot: SLOT.to_owned(), path: checkpoint.path.clone().into() }])
    }

    async fn checkpoint_config(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        Ok(vec![self.frozen(&checkpoint.path)?.1.definition_file])
    }

    async fn machine(&self, checkpoint: &Checkpoint) -> Result<Machine, HypervisorError> {
        let role = self.frozen(&checkpoint.path).ok().and_then(|(_, vm)| vm.role);
        Ok(Machine { group: role.map(|role| role.group()), ..Machine::default() })
    }

    async fn changes(
        &self,
        disk: &Path,
        _size: u64,
        tracking_id: &str,
    ) -> Result<RangeSet, HypervisorError> {
        let (id, vm) = self.frozen(disk)?;
        let until = self.vms.checkpoints.lock()[&id].writes;
        let writes =
            vm.reference_points.get(tracking_id).and_then(|since| vm.writes.get(*since..until));
        writes.map(|writes| disk::ranges(writes.iter().copied())).ok_or_else(|| {
            HypervisorError::TrackingLost {
                disk: disk.to_owned(),
                reason: "the id is unknown".to_owned(),
            }
        })
    }

    fn merge_target(&self, files: &[PathBuf]) -> Option<ImageFile> {
        self.vms.year.as_ref().and(files.last()).map(|file| ImageFile::read(file))
    }

    async fn histories(
        &self,
        _vm: VmGuid,
        checkpoint: &Checkpoint,
        _disks: &[PathBuf],
    ) -> Result<Vec<DiskHistory>, HypervisorError> {
        let image = self.frozen(&checkpoint.path)?.1.image;
        Ok(vec![if self.vms.is_clustered {
            DiskHistory::HyperV(CheckpointHistory::default())
        } else {
            let images = vec![image_file(&image)];
            DiskHistory::Qemu(ImageHistory { images, ..ImageHistory::default() })
        }])
    }

    async fn reference_points(&self, vm: VmGuid) -> Result<Vec<ReferencePoint>, HypervisorError> {
        let vm = self.instance(vm)?;
        let ids = vm.reference_points.keys().map(String::as_str).chain([FOREIGN_POINT]);
        Ok(ids.map(reference_point).collect())
    }

    async fn convert(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<ReferencePoint, HypervisorError> {
        let convert = || {
            let (id, mut vm) = (self.point_of(checkpoint.id), self.instance(vm)?);
            if vm.checkpoints.remove(&checkpoint.id).is_none() {
                return Err(HypervisorError::CheckpointGone {
                    checkpoint: checkpoint.name.clone(),
                });
            }
            if self.vms.is_clustered {
                vm.reference_points
                    .insert(id.clone(), self.vms.checkpoints.lock()[&checkpoint.id].writes);
            }
            if vm.disk.len() == vms::LARGE_BLOCKS {
                vm.merge_end = Some(tokio::time::Instant::now() + disk::LARGE_MERGE_TIME);
            }
            Ok(reference_point(&id))
        };
        self.mutate(lease, convert).await
    }

    async fn is_checkpoint_intact(
        &self,
        vm: VmGuid,
        checkpoint: &Checkpoint,
        _disks: &[PathBuf],
    ) -> Answer {
        Answer::of_check(self.instance(vm).map(|vm| vm.checkpoints.contains_key(&checkpoint.id)))
    }

    async fn destroy_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<(), HypervisorError> {
        self.recorder.reach("an orphaned checkpoint was removed");
        self.mutate(lease, || {
            self.instance(vm).map(|mut vm| _ = vm.checkpoints.remove(&checkpoint.id))
        })
        .await
    }

    async fn destroy_reference_point(
        &self,
        lease: &Lease,
        vm: VmGuid,
        point: &ReferencePoint,
    ) -> Result<(), HypervisorError> {
        if !self.owns(point) {
            let text = format!("{} removes the reference point of another product", self.name);
            self.recorder.fail("an agent removes only what is its own", text);
        }
        self.mutate(lease, || {
            self.instance(vm).map(|mut vm| _ = vm.reference_points.remove(&point.id))
        })
        .await
    }
}

#[async_trait]
impl DirtyBitmaps for Host {
    fn owns(&self, point: &ReferencePoint) -> bool {
        point.id != FOREIGN_POINT
    }

    fn point_of(&self, checkpoint: CheckpointId) -> String {
        format!("since-{checkpoint}")
    }

    /// The simulated disks have met no other fabric.
    async fn remove_foreign(
        &self,
        lease: &Lease,
        _vm: VmGuid,
        _fabrics: &[outrider_proto::ids::FabricId],
    ) -> Result<(), HypervisorError> {
        Ok(lease.may_mutate()?)
    }

    async fn changes_below(
        &self,
        _disk: &Path,
        _tracking_id: &str,
        overlays: usize,
    ) -> Result<RangeSet, HypervisorError> {
        panic!("the agent sees {overlays} overlays on a disk that has none")
    }
}
