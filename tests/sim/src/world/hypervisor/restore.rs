//! Defines VMs from the files that a restore has written, and removes those that it replaces.

use std::path::Path;

use async_trait::async_trait;
use outrider_disk::{DiskError, DiskInfo, ReadDisk};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    DefinedVm, DiskToReplace, HypervisorError, InventoryEvent, NewDisk, NewVm, RestoreTarget,
    RetryHint, VmDisk, VmToReplace,
};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;
use serde::de::DeserializeOwned;

use super::disk::{OpenDisk, RestoredDisk, size};
use super::{Host, SLOT};
use crate::world::vms::{DEFINITION_FILE, Definition, HOSTS, Instance, Side, write_json};

const STANDBY_INFIX: &str = "-outrider-standby-";

fn refusal(reason: String) -> HypervisorError {
    HypervisorError::Refused {
        doing: "define a VM".to_owned(),
        code: 1,
        reason,
        remedy: "check the host",
        retry: RetryHint::Never,
        guest_failure: false,
    }
}

pub(super) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, HypervisorError> {
    let value = std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    value.map_err(|error| refusal(format!("{}: {error}", path.display())))
}

/// The VM that the files describe. The hypervisor keeps its definition in the VM's own folder.
fn load(new: &NewVm) -> Result<Instance, HypervisorError> {
    let definition: Definition = read_json(&new.definition)?;
    let (file, image) =
        (new.folder.join("Virtual Machines").join(DEFINITION_FILE), new.disks[0].1.clone());
    let vm = Instance::new(new.name.clone(), (definition, file), (read_json(&image)?, image));
    Ok(Instance { is_running: false, ..vm })
}

impl Host {
    fn define(&self, lease: &Lease, new: &NewVm) -> Result<DefinedVm, HypervisorError> {
        let mut vm = load(new)?;
        if !new.keep_guid {
            if self.name == HOSTS[2] {
                return Ok(self.define_standby(vm, new.takes_over));
            }
            self.recorder.reach("a VM was replaced under a new id");
            vm.definition.guid = VmGuid::random();
        }
        // In a year, only the oracle decides which instances are one VM.
        if self.vms.year.is_some() && !new.from_own_files {
            vm.definition.identity = self.vms.instances.lock().len();
        }
        if new.name.contains(STANDBY_INFIX) {
            vm.side = Side::Idle;
        }
        let Definition { identity, guid, .. } = vm.definition;
        if self.place_of(guid).is_ok() || self.owner(guid).is_some() {
            return Err(refusal(format!("VM {guid} exists")));
        }
        write_json(&vm.definition_file, &vm.definition)
            .map_err(|error| refusal(error.to_string()))?;
        if new.from_own_files {
            self.recorder.reach("a replaced VM was brought back");
        } else if vm.side != Side::Idle && !new.takes_over {
            self.claims.check_disk(self.points.lock()[&lease.job()], &vm.disk);
            self.recorder.reach("a point was restored");
        }
        let mut instances = self.vms.instances.lock();
        for old in instances.iter_mut().filter(|old| old.definition.guid == guid) {
            old.is_being_replaced = false;
        }
        // Nothing keeps a QEMU VM from existing on two hosts.
        let place = if instances.get(identity).is_some_and(|old| old.host.is_none()) {
            instances[identity] = vm;
            identity
        } else {
            instances.push(vm);
            instances.len() - 1
        };
        drop(instances);
        self.vms.place(place, Some(&self.name));
        Ok(DefinedVm { vm: guid, adjustments: Vec::new() })
    }

    fn set_power(&self, vm: VmGuid, is_running: bool) -> Result<(), HypervisorError> {
        let mut vm = self.instance(vm)?;
        vm.is_running = is_running;
        self.vms.report(
            &self.name,
            InventoryEvent::VmChanged(Box::new(self.vms.summary(&vm, &self.name))),
        );
        Ok(())
    }
}

#[async_trait]
impl RestoreTarget for Host {
    fn create_disk(
        &self,
        path: &Path,
        _disk: &DiskManifest,
        _keep_disk_id: bool,
    ) -> Result<Box<dyn NewDisk>, DiskError> {
        self.vms.migrate_during_restore();
        let path = path.to_owned();
        match std::fs::File::create_new(&path) {
            Ok(_) => Ok(Box::new(RestoredDisk { path, blocks: Vec::new() })),
            Err(source) => Err(DiskError::Io { path, op: "create", source }),
        }
    }

    fn continue_disk(&self, _path: &Path) -> Result<Option<Box<dyn NewDisk>>, DiskError> {
        Ok(None)
    }

    fn open_old_disk(&self, disk: &VmDisk) -> Option<Box<dyn ReadDisk>> {
        // That of a standby, which need not be registered.
        if disk.size == 0 {
            let blocks: Vec<u64> = read_json(disk.path.as_ref()).ok()?;
            return Some(Box::new(OpenDisk {
                image: disk.path.clone().into(),
                info: DiskInfo::raw(size(blocks.len())),
                blocks,
                checkpoint: None,
            }));
        }
        let instances = self.vms.instances.lock();
        let vm = instances.iter().find(|vm| vm.image == Path::new(&disk.path))?;
        let (image, blocks) = (vm.image.clone(), vm.disk.clone());
        Some(Box::new(OpenDisk { image, info: DiskInfo::raw(disk.size), blocks, checkpoint: None }))
    }

    fn disk_extension(&self, _disk: &DiskManifest) -> &'static str {
        "img"
    }

    fn is_definition(&self, file: &Path) -> bool {
        file.ends_with(DEFINITION_FILE)
    }

    async fn rehearse_vm(&self, lease: &Lease, new: &NewVm) -> Result<(), HypervisorError> {
        self.mutate(lease, || load(new).map(drop)).await
    }

    async fn define_vm(&self, lease: &Lease, new: &NewVm) -> Result<DefinedVm, HypervisorError> {
        self.mutate(lease, || self.define(lease, new)).await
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
            file: vm.image.clone(),
            id: Some(vm.definition.disk_id),
        };
        Ok(VmToReplace {
            config: vec![vm.definition_file.clone()],
            was_running,
            disks: vec![disk],
            name: vm.name.clone(),
            ..VmToReplace::default()
        })
    }

    async fn start_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.mutate(lease, || {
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
        let remove = || {
            let Ok(place) = self.place_of(vm) else { return Ok(()) };
            let vm = self.vms.get(place);
            self.judge_removal(&vm);
            vm.flush();
            std::fs::remove_file(&vm.definition_file).expect("a VM has its definition");
            self.vms.instances.lock()[place].is_being_replaced = vm.side == Side::Original;
            self.vms.place(place, None);
            Ok(())
        };
        self.mutate(lease, remove).await
    }

    async fn discard_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.remove_vm(lease, vm).await
    }
}
