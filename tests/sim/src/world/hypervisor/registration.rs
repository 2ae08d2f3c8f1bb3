//! Defines VMs from the files that a restore has written, and removes them.
//!
//! In a year, both take several calls, as on Hyper-V. A new VM is realized, gets its access rights, and
//! then its role. An old one loses its role, and then its definition.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{DefinedVm, HypervisorError, NewVm, PlannedVms, RestoreTarget};
use outrider_proto::ids::VmGuid;

use super::{Host, refusal};
use crate::world::vms::{DEFINITION_FILE, Definition, HOSTS, Image, Instance, Side, write_json};

pub(in crate::world) const STANDBY_INFIX: &str = "-outrider-standby-";

fn unusable(path: &Path, error: &std::io::Error) -> HypervisorError {
    refusal("define a VM", format!("{}: {error}", path.display()))
}

fn read_definition(path: &Path) -> Result<Definition, HypervisorError> {
    let definition = std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    definition.map_err(|error| unusable(path, &error))
}

/// The VM that the files describe. The hypervisor keeps its definition in the VM's own folder.
pub(super) fn load(new: &NewVm) -> Result<Instance, HypervisorError> {
    let mut definition = read_definition(&new.definition)?;
    if !new.from_own_files || new.shared_disks.is_some() {
        // Those of the definition may have been superseded, or belong to another host.
        let shared_disks = new.shared_disks.iter().flatten();
        definition.shared_disks =
            shared_disks.map(|disk| (disk.slot.clone(), disk.path.clone().into())).collect();
    }

    definition.is_disconnected |= new.networks.disconnect;

    let definition_file = new.folder.join("Virtual Machines").join(DEFINITION_FILE);
    let path = new.disks[0].1.clone();
    let image = Image::read(&path).map_err(|error| unusable(&path, &error))?;
    let vm = Instance::new(new.name.clone(), (definition, definition_file), (image, path));
    Ok(Instance { is_running: false, ..vm })
}

impl Host {
    pub(super) fn realize(&self, lease: &Lease, new: &NewVm) -> Result<DefinedVm, HypervisorError> {
        let mut vm = load(new)?;
        vm.has_access = self.vms.year.is_none();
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
            return Err(refusal("define a VM", format!("VM {guid} exists")));
        }
        write_json(&vm.definition_file, &vm.definition)
            .map_err(|error| unusable(&vm.definition_file, &error))?;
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

    /// The replication of a VM ends with it, and its checkpoints are merged.
    pub(super) fn remove_definition(&self, vm: VmGuid) {
        let Ok(place) = self.place_of(vm) else { return };
        self.judge_removal(&self.vms.get(place));

        let mut instances = self.vms.instances.lock();
        let vm = &mut instances[place];
        vm.flush();
        vm.merge_checkpoint();
        std::fs::remove_file(&vm.definition_file).expect("a VM has its definition");
        vm.is_being_replaced = vm.side == Side::Original;
        drop(instances);

        self.vms.place(place, None);
    }
}

/// No call leaves a planned VM behind.
#[async_trait]
impl PlannedVms for Host {
    async fn check_definition(&self, lease: &Lease, new: &NewVm) -> Result<(), HypervisorError> {
        self.mutate(lease, || read_definition(&new.definition).map(drop)).await
    }

    /// The real backend turns refusals of these calls into warnings, so only the lease ends them.
    async fn finish_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError> {
        self.call(lease, || self.instance(vm).map(|mut vm| vm.has_access = true)).await?;
        self.ensure_role(lease, vm, new).await
    }

    async fn remove_planned(&self, _lease: &Lease, _folder: &Path) -> Result<(), HypervisorError> {
        Ok(())
    }

    async fn realized_in(&self, folder: &Path) -> Result<Option<VmGuid>, HypervisorError> {
        let is_in_folder =
            |vm: &&Instance| vm.definition_file.starts_with(folder) || vm.image.starts_with(folder);

        let instances = self.vms.instances.lock();
        let mut local_vms = instances.iter().filter(|vm| vm.is_on(&self.name));
        Ok(local_vms.find(is_in_folder).map(|vm| vm.definition.guid))
    }

    async fn config_files_of(&self, vm: VmGuid) -> Result<Vec<PathBuf>, HypervisorError> {
        Ok(vec![self.instance(vm)?.definition_file.clone()])
    }
}
