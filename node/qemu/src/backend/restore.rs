//! Disks, definitions and boot checks, as restores use them.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::{DiskError, ReadDisk};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    BootCheck, BootReport, BootTest, DefinedVm, HypervisorError, NewDisk, NewVm, RestoreTarget,
    SharedDisk, VmDisk, VmFiles, VmToReplace,
};
use outrider_process::runtime::blocking;
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;
use outrider_proto::rpc::RestoreEffects;

use crate::Qemu;
use crate::error::QemuError;
use crate::restore::requirements;
use crate::{boot, definition, image};

/// One crash can cost two starts: the second QEMU ends if the first one still holds the images' locks.
const MAX_STARTS: u32 = 3;

#[async_trait]
impl RestoreTarget for Qemu {
    fn create_disk(
        &self,
        path: &Path,
        disk: &DiskManifest,
        _keep_disk_id: bool,
    ) -> Result<Box<dyn NewDisk>, DiskError> {
        image::writer::create(path, disk)
    }

    fn continue_disk(&self, path: &Path) -> Result<Option<Box<dyn NewDisk>>, DiskError> {
        image::writer::resume(path)
    }

    fn open_old_disk(&self, disk: &VmDisk) -> Option<Box<dyn ReadDisk>> {
        let opened = image::reader::open(Path::new(&disk.path), disk.size);
        opened
            .inspect_err(
                |error| tracing::info!(%error, "cannot open the old disk; restoring without it"),
            )
            .ok()
    }

    fn disk_extension(&self, disk: &DiskManifest) -> &'static str {
        if Path::new(&disk.file_name).extension().is_some_and(|e| e == "qcow2") {
            "qcow2"
        } else {
            "raw"
        }
    }

    fn is_definition(&self, file: &Path) -> bool {
        file.file_name().is_some_and(|n| n == definition::FILE)
    }

    async fn define_vm(&self, lease: &Lease, new: &NewVm) -> Result<DefinedVm, HypervisorError> {
        lease.may_mutate()?;
        Ok(self.define(new)?)
    }

    async fn precheck_vm(&self, new: &NewVm) -> Result<(), HypervisorError> {
        Ok(self.plan(new).map(drop)?)
    }

    async fn restore_effects(&self, new: &NewVm) -> Result<RestoreEffects, HypervisorError> {
        let path = new.definition.clone();
        let new = new.clone();
        let sockets = self.fleet.folder().to_owned();
        let effects = blocking::spawn(move || requirements::effects(&new, &sockets)).await;
        Ok(effects.map_err(|error| HypervisorError::FileInaccessible {
            path,
            reason: error.to_string(),
        })??)
    }

    async fn vm_files(&self, vm: VmGuid) -> Result<VmFiles, HypervisorError> {
        Ok(self.list_files(vm).await?)
    }

    /// The restored VM has the command line of its recovery point, and so only the images that this names.
    async fn shared_disks(
        &self,
        old_vm: VmGuid,
        new: &NewVm,
    ) -> Result<Vec<SharedDisk>, HypervisorError> {
        let Some(machine) = self.fleet.find(old_vm) else { return Ok(Vec::new()) };
        let definition =
            String::from_utf8_lossy(new.config.content(definition::FILE).unwrap_or_default());

        let mut shared_disks = Vec::new();
        for disk in machine.disks().await.map_err(QemuError::from)? {
            let path = disk.image.display().to_string();
            let stays = disk.read_only || new.keep_guid && disk.uncapturable.is_some();

            if !disk.is_guest_disk() || stays && definition.contains(&path) {
                shared_disks.push(SharedDisk { slot: disk.slot, path, settings: String::new() });
            }
        }
        Ok(shared_disks)
    }

    async fn files_in_use(
        &self,
        files: &[PathBuf],
        except: Option<VmGuid>,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        self.used_files(files, except).await
    }

    async fn rehearse_vm(&self, _lease: &Lease, new: &NewVm) -> Result<(), HypervisorError> {
        Ok(self.plan(new).map(drop)?)
    }

    async fn prepare_replacement(
        &self,
        lease: &Lease,
        vm: VmGuid,
        _lost: &mut Vec<String>,
    ) -> Result<VmToReplace, HypervisorError> {
        lease.may_mutate()?;
        Ok(self.stop_for_replacement(lease, vm).await?)
    }

    async fn start_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        for _ in 1..MAX_STARTS {
            lease.may_mutate()?;
            let Err(error) = self.power_on(vm).await else { return Ok(()) };
            if !self.has_crashed(vm, &error).await {
                return Err(error.into());
            }
            tracing::warn!(%vm, %error, "QEMU ended during its start; starting it again");
        }

        lease.may_mutate()?;
        Ok(self.power_on(vm).await?)
    }

    async fn stop_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        Ok(self.power_off(vm).await?)
    }

    async fn remove_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        Ok(self.forget(vm)?)
    }

    async fn discard_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        // The process of a guest that has shut down may still be there.
        self.kill(vm).await?;
        self.export_servers.end(lease.job());
        self.forget_files(vm)?;
        Ok(self.forget(vm)?)
    }
}

#[async_trait]
impl BootTest for Qemu {
    fn boot_obstacle(&self, _check: &BootCheck) -> Option<&'static str> {
        None
    }

    async fn boot_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        check: &BootCheck,
    ) -> Result<BootReport, HypervisorError> {
        lease.may_mutate()?;
        self.boot(lease, vm, check).await
    }

    async fn save_screenshot(&self, vm: VmGuid, stem: &Path) -> Option<PathBuf> {
        boot::screen::keep(&*self.fleet.find(vm)?, stem).await
    }
}
