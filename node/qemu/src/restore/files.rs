//! The files of the VMs of this host, whether they run or are only defined.

use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use outrider_hypervisor::{
    DiskFiles, HostInventory, HypervisorError, StateKind, VmFiles, files_among,
};
use outrider_proto::ids::VmGuid;

use crate::error::QemuError;
use crate::image::overlay::backing_chain;
use crate::inventory::chain::blocking;
use crate::{Qemu, disk_id};

impl Qemu {
    pub(crate) async fn list_files(&self, vm: VmGuid) -> Result<VmFiles, QemuError> {
        let (file, definition) = self.definition(vm).unzip();
        let mut files = VmFiles {
            disks: Vec::new(),
            state: file.map(|file| (file, StateKind::Definition)).into_iter().collect(),
        };
        let mut add = |slot: String, chain: Vec<PathBuf>, shared| {
            let mut chain = chain.into_iter();
            let id = Some(disk_id(vm, &slot));
            let image = chain.next().unwrap_or_default();
            let backing = chain.collect();
            files.disks.push(DiskFiles { slot, id, image, children: Vec::new(), backing, shared });
        };
        if let Some(machine) = self.fleet.find(vm) {
            let graph = machine.block_graph().await?;
            for disk in machine.disks().await? {
                let mut chain = Vec::new();
                for link in graph.chain(&disk) {
                    chain.push(machine.identify(&link).await.path.into());
                }
                add(disk.slot.clone(), chain, !disk.is_own());
            }
        } else if let Some(definition) = definition {
            for disk in definition.disks {
                add(
                    disk.slot,
                    chain_at_rest(&definition.cwd.join(disk.path), &disk.format).await,
                    false,
                );
            }
        }
        Ok(files)
    }

    pub(crate) async fn used_files(
        &self,
        files: &[PathBuf],
        except: Option<VmGuid>,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        let mut used: Vec<PathBuf> = Vec::new();
        for vm in self.inventory().await?.vms.into_iter().filter(|vm| Some(vm.guid) != except) {
            used.extend(vm.disks.into_iter().map(|disk| disk.path.into()));
            match vm.images {
                Some(images) => used.extend(
                    images.top.into_iter().chain(images.backing).map(|image| image.path.into()),
                ),
                None => {
                    for disk in self.list_files(vm.guid).await?.disks {
                        check_readable(&disk.image).await?;
                        used.extend(disk.backing);
                    }
                }
            }
        }
        let files = files.to_vec();
        let own = except.and_then(|vm| self.fleet.find(vm)?.qmp.peer());
        let found = blocking(move || {
            used.extend(open_in_qemu(own));
            files_among(&files, &used)
        });
        let path = "the images of other VMs".into();
        let reason = "a volume does not answer".into();
        found.await.ok_or(HypervisorError::FileInaccessible { path, reason })
    }
}

/// An image and its backing files. A chain that cannot be opened serves no VM.
async fn chain_at_rest(top: &Path, format: &str) -> Vec<PathBuf> {
    let infos = backing_chain(top, format).await.unwrap_or_default();
    std::iter::once(top.to_owned())
        .chain(infos.into_iter().skip(1).map(|info| info.filename.into()))
        .collect()
}

/// Fails if an image may exist and cannot be read, because its backing files are then unknown.
async fn check_readable(image: &Path) -> Result<(), HypervisorError> {
    let path = image.to_owned();
    let first_byte = blocking(move || std::fs::File::open(path)?.read(&mut [0])).await;
    let reason = match first_byte {
        Some(Err(error)) if error.kind() != ErrorKind::NotFound => error.to_string(),
        Some(_) => return Ok(()),
        None => "its volume does not answer".to_owned(),
    };
    Err(HypervisorError::FileInaccessible { path: image.to_owned(), reason })
}

/// The open files of all VMs but one, including those that have no monitor for the agent. Blocks.
fn open_in_qemu(except: Option<i32>) -> Vec<PathBuf> {
    let list = |folder: &Path| {
        std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let is_other_vm = |process: &PathBuf| {
        let name = std::fs::read_to_string(process.join("comm")).unwrap_or_default();
        ["qemu-system", "qemu-kvm", "kvm"].iter().any(|qemu| name.starts_with(qemu))
            && except.is_none_or(|pid| !process.ends_with(pid.to_string()))
    };
    let descriptors =
        list(Path::new("/proc")).filter(is_other_vm).flat_map(|process| list(&process.join("fd")));
    descriptors.filter_map(|link| link.read_link().ok()).filter(|file| file.has_root()).collect()
}
