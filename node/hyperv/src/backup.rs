//! Backups: checkpoints, change tracking, and what a recovery point records of a VM.

pub(crate) mod attached;
pub(crate) mod changes;
pub(crate) mod checkpoint;
mod definition_export;
pub(crate) mod machine;
mod merges;
pub(crate) mod reference_point;
pub(crate) mod security;
pub(crate) mod user_checkpoints;

use crate::error::unless_lease_lost;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::{DiskError, RangeSet};
use outrider_hypervisor::history::{DiskHistory, ImageFile};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    BackupSource, Checkpoint, CheckpointRequest, CheckpointTrees, DependentDisk, FrozenDisk,
    FrozenSource, HypervisorError, NewDisk, ReferencePoint, Remnants, UserCheckpoints, VmSummary,
    new_child,
};
use outrider_proto::answer::Answer;
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::{Machine, Security};

use crate::HyperV;
use crate::inventory::artifacts::is_child;

#[async_trait]
impl BackupSource for HyperV {
    fn open_disk(&self, path: &Path) -> Result<Box<dyn FrozenSource>, DiskError> {
        attached::open(&self.files, path)
    }

    async fn checkpoints(&self, vm: VmGuid) -> Result<Vec<Checkpoint>, HypervisorError> {
        self.recovery_checkpoints(vm).await
    }

    async fn create_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        name: &str,
        request: CheckpointRequest,
    ) -> Result<Checkpoint, HypervisorError> {
        let checkpoint = self.create_recovery_checkpoint(lease, vm, name, request).await?;
        if self.config.export_definition
            && let Err(error) =
                unless_lease_lost(self.export_definition(lease, vm, &checkpoint).await)?
        {
            tracing::warn!(%vm, %error, "cannot export the VM's definition; the backup takes the files of its checkpoint");
        }
        Ok(checkpoint)
    }

    fn merge_targets(&self, vm: &VmSummary) -> Vec<PathBuf> {
        crate::inventory::parents::merge_targets(vm)
    }

    async fn dependent_disks(
        &self,
        parents: &[PathBuf],
    ) -> Result<Vec<DependentDisk>, HypervisorError> {
        self.find_dependent_disks(parents).await
    }

    async fn checkpoint_disks(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<FrozenDisk>, HypervisorError> {
        self.frozen_disks(checkpoint).await
    }

    async fn checkpoint_config(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        self.config_files(checkpoint).await
    }

    async fn changes(
        &self,
        disk: &Path,
        size: u64,
        tracking_id: &str,
    ) -> Result<RangeSet, HypervisorError> {
        self.disk_changes(disk, size, tracking_id).await
    }

    fn merge_target(&self, chain: &[PathBuf]) -> Option<ImageFile> {
        chain
            .iter()
            .find(|file| !is_child(&file.to_string_lossy()))
            .map(|file| ImageFile::read(file))
    }

    async fn histories(
        &self,
        vm: VmGuid,
        checkpoint: &Checkpoint,
        disks: &[PathBuf],
    ) -> Result<Vec<DiskHistory>, HypervisorError> {
        Ok(vec![DiskHistory::HyperV(self.history_at(vm, checkpoint).await?); disks.len()])
    }

    async fn reference_points(&self, vm: VmGuid) -> Result<Vec<ReferencePoint>, HypervisorError> {
        self.list_reference_points(vm).await
    }

    async fn convert(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<ReferencePoint, HypervisorError> {
        self.convert_checkpoint(lease, vm, checkpoint).await
    }

    async fn is_checkpoint_intact(
        &self,
        vm: VmGuid,
        checkpoint: &Checkpoint,
        disks: &[PathBuf],
    ) -> Answer {
        Answer::of_check(self.still_freezes(vm, checkpoint, disks).await)
    }

    async fn remnants(&self, vm: VmGuid) -> Answer<Remnants> {
        let files = self.unmerged_files(vm).await;
        Answer::of_search(files.map(|files| Remnants::if_any(files, merges::REMEDY)))
    }

    async fn destroy_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<(), HypervisorError> {
        self.remove_checkpoint(lease, vm, checkpoint).await
    }

    async fn destroy_reference_point(
        &self,
        lease: &Lease,
        vm: VmGuid,
        point: &ReferencePoint,
    ) -> Result<(), HypervisorError> {
        self.remove_reference_point(lease, vm, point).await
    }

    async fn machine(&self, checkpoint: &Checkpoint) -> Result<Machine, HypervisorError> {
        self.machine_at(checkpoint).await
    }
}

#[async_trait]
impl CheckpointTrees for HyperV {
    async fn user_checkpoints(
        &self,
        vm: VmGuid,
        at: &Checkpoint,
    ) -> Result<UserCheckpoints, HypervisorError> {
        self.tree_at(vm, at).await
    }

    async fn merge_progress(&self, vm: VmGuid) -> Option<u64> {
        self.provider.progress_of_jobs(&crate::wql::vm_path(vm)).await
    }

    async fn security(&self, checkpoint: &Checkpoint) -> Result<Option<Security>, HypervisorError> {
        self.security_at(&self.settings_of(checkpoint).await?).await
    }

    fn create_child(&self, path: &Path, parent: &Path) -> Result<Box<dyn NewDisk>, DiskError> {
        new_child(path, parent)
    }
}
