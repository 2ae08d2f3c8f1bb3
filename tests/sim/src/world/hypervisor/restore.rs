//! The calls of a restore.

use std::io;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::{DiskError, DiskInfo, ReadDisk};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    DefinedVm, DiskFiles, DiskToReplace, HypervisorError, NewDisk, NewVm, PlannedVms,
    RestoreTarget, SharedDisk, StateKind, VmDisk, VmFiles, VmToReplace, files_among,
};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;

use super::disk::{OpenDisk, RestoredDisk, size};
use super::registration::load;
use super::{Host, SLOT, refusal};
use crate::world::vms::{DEFINITION_FILE, Image, ImageLayout, Instance, Role};

/// The name of an administrator's checkpoint.
const CHECKPOINT_NAME: &str = "Before the update";

impl Host {
    fn set_power(&self, vm: VmGuid, is_running: bool) -> Result<(), HypervisorError> {
        self.vms.edit(self.place_of(vm)?, |vm| vm.is_running = is_running);
        Ok(())
    }
}

#[async_trait]
impl RestoreTarget for Host {
    fn create_disk(
        &self,
        path: &Path,
        disk: &DiskManifest,
        _keep_disk_id: bool,
    ) -> Result<Box<dyn NewDisk>, DiskError> {
        self.vms.migrate_during_restore();
        let created = if self.vms.refuses_call() {
            Err(io::ErrorKind::PermissionDenied.into())
        } else {
            std::fs::File::create_new(path)
        };
        self.vms.count_call();

        let path = path.to_owned();
        let image = Image { layout: ImageLayout::of(disk), blocks: Vec::new() };
        match created {
            Ok(_) => Ok(Box::new(RestoredDisk { path, image })),
            Err(source) => Err(DiskError::Io { path, op: "create", source }),
        }
    }

    fn continue_disk(&self, _path: &Path) -> Result<Option<Box<dyn NewDisk>>, DiskError> {
        Ok(None)
    }

    fn open_old_disk(&self, disk: &VmDisk) -> Option<Box<dyn ReadDisk>> {
        let path = PathBuf::from(&disk.path);
        let instances = self.vms.instances.lock();
        let mut existing_vms = instances.iter().filter(|vm| vm.host.is_some());
        let owner = existing_vms.find(|vm| vm.image == path || vm.attached_file() == path);

        // A disk without a size is that of a standby, which need not be registered.
        let blocks = match owner.filter(|_| disk.size > 0) {
            Some(vm) => vm.disk.clone(),
            None => Image::read(&path).ok()?.blocks,
        };
        Some(Box::new(OpenDisk::new(path, DiskInfo::raw(size(blocks.len())), blocks)))
    }

    fn disk_extension(&self, _disk: &DiskManifest) -> &'static str {
        "img"
    }

    fn is_definition(&self, file: &Path) -> bool {
        file.ends_with(DEFINITION_FILE)
    }

    async fn vm_files(&self, vm: VmGuid) -> Result<VmFiles, HypervisorError> {
        let vm = self.instance(vm)?;
        let summary = self.vms.summary(&vm, &self.name);
        let own_disk = DiskFiles {
            image: vm.image.clone(),
            children: vm.checkpoint_file.iter().cloned().collect(),
            ..(&summary.disks[0]).into()
        };
        let shared_disks =
            summary.disks[1..].iter().map(|disk| DiskFiles { shared: true, ..disk.into() });

        Ok(VmFiles {
            disks: std::iter::once(own_disk).chain(shared_disks).collect(),
            state: vec![(vm.definition_file.clone(), StateKind::Definition)],
        })
    }

    async fn files_in_use(
        &self,
        files: &[PathBuf],
        except: Option<VmGuid>,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        if self.vms.year.is_none() {
            return Ok(files.to_vec());
        }

        let mut used_files = Vec::new();
        let is_other = |vm: &&Instance| vm.is_on(&self.name) && Some(vm.definition.guid) != except;
        for vm in self.vms.instances.lock().iter().filter(is_other) {
            used_files.push(vm.image.clone());
            used_files.extend(vm.checkpoint_file.clone());
            used_files.extend(vm.definition.shared_disks.values().cloned());
        }
        Ok(files_among(files, &used_files))
    }

    async fn shared_disks(
        &self,
        old_vm: VmGuid,
        _new: &NewVm,
    ) -> Result<Vec<SharedDisk>, HypervisorError> {
        let disks = self.instance(old_vm)?.definition.shared_disks.clone().into_iter();
        let shared_disks = disks.map(|(slot, path)| SharedDisk {
            slot,
            path: path.display().to_string(),
            settings: String::new(),
        });
        Ok(shared_disks.collect())
    }

    async fn other_role_resources(&self, vm: VmGuid) -> Result<Vec<String>, HypervisorError> {
        Ok(self.place_of(vm).map(|place| self.vms.other_role_resources(place)).unwrap_or_default())
    }

    async fn rehearse_vm(&self, lease: &Lease, new: &NewVm) -> Result<(), HypervisorError> {
        self.mutate(lease, || load(new).map(drop)).await
    }

    async fn define_vm(&self, lease: &Lease, new: &NewVm) -> Result<DefinedVm, HypervisorError> {
        let defined = self.mutate(lease, || self.realize(lease, new)).await?;
        if self.vms.year.is_some() {
            self.finish_vm(lease, defined.vm, new).await?;
        }
        Ok(defined)
    }

    async fn prepare_replacement(
        &self,
        lease: &Lease,
        vm: VmGuid,
        _lost: &mut Vec<String>,
    ) -> Result<VmToReplace, HypervisorError> {
        let was_running = self.instance(vm)?.is_running;
        self.stop_vm(lease, vm).await?;
        let mut vm = self.instance(vm)?;
        vm.checkpoints.clear();
        let disk = DiskToReplace {
            slot: SLOT.to_owned(),
            file: vm.attached_file().to_owned(),
            id: Some(vm.definition.disk_id),
        };
        let chain = vm.checkpoint_file.clone().map(|child| vec![child, vm.image.clone()]);

        Ok(VmToReplace {
            config: vec![vm.definition_file.clone()],
            was_running,
            starts_with_host: None,
            disks: vec![disk],
            name: vm.name.clone(),
            group: vm.role.as_ref().map(Role::group),
            role: vm.role.as_ref().map(Role::settings).unwrap_or_default(),
            checkpoints: chain.iter().map(|_| CHECKPOINT_NAME.to_owned()).collect(),
            chains: chain.into_iter().collect(),
        })
    }

    async fn merge_checkpoints(&self, _lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        if self.instance(vm)?.checkpoint_file.is_some() {
            self.vms.edit(self.place_of(vm)?, Instance::merge_checkpoint);
        }
        Ok(())
    }

    async fn ensure_role(
        &self,
        lease: &Lease,
        vm: VmGuid,
        new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError> {
        if self.vms.year.is_some() && new.clustered && !new.exported {
            let group = new.group.as_ref();
            let add_role =
                || self.place_of(vm).map(|place| self.vms.ensure_role(place, group, &new.role));
            self.call(lease, add_role).await?;
        }
        Ok(Vec::new())
    }

    async fn start_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.mutate(lease, || {
            if let Some(obstacle) = self.instance(vm)?.start_obstacle() {
                return Err(refusal("start a VM", obstacle));
            }
            self.admit_start(self.place_of(vm)?)?;
            self.judge_start(self.place_of(vm)?);
            self.set_power(vm, true)
        })
        .await
    }

    async fn stop_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.mutate(lease, || self.set_power(vm, false)).await
    }

    async fn remove_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        if self.instance(vm).is_ok_and(|vm| vm.role.is_some()) {
            let destroy_role = || self.place_of(vm).map(|place| self.vms.set_role(place, None));
            self.mutate(lease, destroy_role).await?;
        }

        let remove = || {
            self.remove_definition(vm);
            Ok(())
        };
        self.mutate(lease, remove).await
    }

    async fn discard_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.remove_vm(lease, vm).await
    }
}
