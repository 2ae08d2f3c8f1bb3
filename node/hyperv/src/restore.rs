//! Restores: defines VMs from restored files, and replaces existing VMs.

mod adapters;
mod adjust;
mod files;
mod hardware;
mod import;
mod in_place;
pub(crate) mod machine;
mod planned;
pub(crate) mod replace;
mod rollback;
pub(crate) mod slots;
mod standby;
pub(crate) mod target_path;
mod validate;

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::{DiskError, DiskWriter, ReadDisk};
use outrider_hypervisor::cluster_role::ClusterRole;
use outrider_hypervisor::layout::LAYOUT_FILE;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    DefinedVm, HypervisorError, NewDisk, NewVm, PlannedVms, RestoreTarget, SharedDisk, TrialDepth,
    VmDisk, VmFiles, VmToReplace, image_extension, new_image,
};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;
use outrider_proto::rpc::RestoreEffects;

use crate::HyperV;

#[async_trait]
impl RestoreTarget for HyperV {
    fn path_obstacle(&self, path: &Path) -> Option<String> {
        target_path::obstacle(path)
    }

    fn folder_warning(&self, folder: &Path) -> Option<String> {
        target_path::warning(folder)
    }

    fn create_disk(
        &self,
        path: &Path,
        disk: &DiskManifest,
        keep_disk_id: bool,
    ) -> Result<Box<dyn NewDisk>, DiskError> {
        new_image(path, disk, keep_disk_id)
    }

    fn continue_disk(&self, path: &Path) -> Result<Option<Box<dyn NewDisk>>, DiskError> {
        Ok(Some(Box::new(DiskWriter::open(path)?)))
    }

    fn open_old_disk(&self, disk: &VmDisk) -> Option<Box<dyn ReadDisk>> {
        outrider_disk::open_disk(&disk.path).ok()
    }

    fn disk_extension(&self, disk: &DiskManifest) -> &'static str {
        image_extension(disk)
    }

    fn is_definition(&self, file: &Path) -> bool {
        file.ends_with(LAYOUT_FILE)
            || file.extension().is_some_and(|e| e.eq_ignore_ascii_case("vmcx"))
    }

    async fn define_vm(&self, lease: &Lease, new: &NewVm) -> Result<DefinedVm, HypervisorError> {
        if new.definition.ends_with(LAYOUT_FILE) {
            self.define_machine(lease, new).await
        } else {
            self.import_vm(lease, new).await
        }
    }

    async fn restore_effects(&self, new: &NewVm) -> Result<RestoreEffects, HypervisorError> {
        Ok(RestoreEffects {
            missing: self.missing_resources(new).await?,
            ..RestoreEffects::default()
        })
    }

    async fn vm_files(&self, vm: VmGuid) -> Result<VmFiles, HypervisorError> {
        self.list_files(vm).await
    }

    async fn shared_disks(
        &self,
        old_vm: VmGuid,
        _new: &NewVm,
    ) -> Result<Vec<SharedDisk>, HypervisorError> {
        self.shared_disks_of(old_vm).await
    }

    async fn other_role_resources(&self, vm: VmGuid) -> Result<Vec<String>, HypervisorError> {
        self.cluster.other_resources(vm).await
    }

    async fn files_in_use(
        &self,
        files: &[PathBuf],
        except: Option<VmGuid>,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        self.used_files(files, except).await
    }

    async fn rehearse_vm(&self, lease: &Lease, new: &NewVm) -> Result<(), HypervisorError> {
        self.rehearse(lease, new).await
    }

    async fn prepare_replacement(
        &self,
        lease: &Lease,
        vm: VmGuid,
        lost: &mut Vec<String>,
    ) -> Result<VmToReplace, HypervisorError> {
        self.take_out_of_service(lease, vm, lost).await
    }

    async fn merge_checkpoints(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.remove_all_checkpoints(lease, vm).await
    }

    async fn role_of_lost_vm(&self, vm: VmGuid) -> Result<Option<ClusterRole>, HypervisorError> {
        let Some(owner) = self.cluster.owner_of(vm).await? else { return Ok(None) };

        if self.system(vm).await?.is_some() {
            return Ok(None);
        }

        // On another node, the VM may exist.
        if owner != self.cluster.cached().view().await?.this {
            return Err(HypervisorError::Unsupported {
                doing: format!(
                    "restore VM {vm}, because the node {owner} now owns its cluster role"
                ),
                remedy: "repeat the restore, which goes to that node",
            });
        }
        self.cluster.role_of(vm).await
    }

    async fn ensure_role(
        &self,
        lease: &Lease,
        vm: VmGuid,
        new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError> {
        if !new.clustered || new.exported {
            return Ok(Vec::new());
        }

        // The old role is gone, so a setting that is not applied now is lost.
        let notes = self.cluster.recreate_role(lease, vm, new).await?;
        if notes == new.role.losses {
            return Ok(notes);
        }
        self.cluster.recreate_role(lease, vm, new).await
    }

    async fn start_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.start(lease, vm).await
    }

    async fn stop_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.turn_off(lease, vm).await
    }

    async fn remove_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.destroy_system(lease, vm).await
    }

    async fn discard_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        match self.turn_off(lease, vm).await {
            Ok(()) | Err(HypervisorError::NoSuchVm { .. }) => self.remove_vm(lease, vm).await,
            Err(e) => Err(e),
        }
    }
}

#[async_trait]
impl PlannedVms for HyperV {
    async fn check_definition(&self, lease: &Lease, new: &NewVm) -> Result<(), HypervisorError> {
        self.check_checkpoints(lease, new).await
    }

    fn validates_hardware(&self, new: &NewVm) -> bool {
        self.is_definition(&new.definition) && !new.definition.ends_with(LAYOUT_FILE)
    }

    async fn validate_hardware(
        &self,
        lease: &Lease,
        new: &NewVm,
        depth: TrialDepth,
    ) -> Result<Vec<String>, HypervisorError> {
        self.validate_without_disks(lease, new, depth).await
    }

    async fn finish_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError> {
        if new.definition.ends_with(LAYOUT_FILE) {
            self.equip_machine(lease, vm, new).await?;
        }
        self.finish(lease, vm, new).await
    }

    async fn remove_planned(&self, lease: &Lease, folder: &Path) -> Result<(), HypervisorError> {
        self.remove_planned_in(lease, folder).await
    }

    async fn realized_in(&self, folder: &Path) -> Result<Option<VmGuid>, HypervisorError> {
        self.realized_vm_in(folder).await
    }

    async fn config_files_of(&self, vm: VmGuid) -> Result<Vec<PathBuf>, HypervisorError> {
        self.files_of_vm(vm).await
    }
}
