//! What administrators do to make a VM untidy.

use std::fs;
use std::path::{Path, PathBuf};

use super::Staff;
use crate::runtime;
use crate::world::vms::{self, DEFINITION_FILE, ImageLayout, Instance, Role, Side};
use crate::year::oracle::VmNumber;
use crate::year::story::{Alteration, Folder, LABEL, PRODUCTION_FOLDER};

const SHARED_DISK_SLOT: &str = "SCSI 0:1";
const PASS_THROUGH_SLOT: &str = "SCSI 0:2";

/// The folder that holds the targets of all junctions. It is on no volume of the clusters.
pub(super) fn junction_targets() -> PathBuf {
    Path::new(runtime::FOLDER_ALIAS).join("mounted")
}

impl Staff {
    pub(super) fn alter(&mut self, vm: VmNumber, alteration: Alteration) -> Option<()> {
        let vms = &self.world.vms;
        let serial = self.oracle.instance(vm)?.serial;
        let mut instance = vms.get(serial);
        // The files of a standby are the product's own, and a disk with a checkpoint cannot be copied.
        let can_copy_disk = instance.side == Side::Original && instance.checkpoint_file.is_none();
        self.alterations += 1;
        let number = self.alterations;

        match alteration {
            Alteration::Label(has_label) => {
                let label = if has_label { LABEL } else { "" };
                instance.definition.notes = format!("Change {number} {label}").trim().to_owned();
            }
            Alteration::MoveStorage(folder) if can_copy_disk => {
                move_storage(&mut instance, &create_folder(folder, number));
            }
            Alteration::SharedDisk => {
                let disks = &mut instance.definition.shared_disks;
                disks.insert(SHARED_DISK_SLOT.to_owned(), create_shared_disk(number));
            }
            Alteration::PassThroughDisk => {
                let disks = &mut instance.definition.shared_disks;
                disks.insert(PASS_THROUGH_SLOT.to_owned(), format!("Disk {number} LUN").into());
            }
            Alteration::DetachSharedDisks => instance.definition.shared_disks.clear(),
            Alteration::DynamicDisk if can_copy_disk => {
                instance.layout = ImageLayout::DYNAMIC;
                instance.flush();
            }
            Alteration::Checkpoint if can_copy_disk => {
                let file = instance.image.with_file_name(format!("disk_{number}.avhdx"));
                fs::write(&file, "").expect("a disk has its folder");
                instance.checkpoint_file = Some(file);
            }
            Alteration::MoveStorage(_) | Alteration::DynamicDisk | Alteration::Checkpoint => {
                return None;
            }
            Alteration::RoleSettings => self.edit_role(serial, &mut instance, Role::tune)?,
            Alteration::ClusterDisk => self.edit_role(serial, &mut instance, |role| {
                role.cluster_disk = Some(format!("Cluster Disk {number}"));
            })?,
            Alteration::JoinRole(other) => instance.role = Some(self.role_to_join(serial, other)?),
        }

        self.tell(format!("VM {vm} is altered: {alteration:?}"));
        instance.host = vms.get(serial).host;
        instance.save_definition();
        vms.edit(serial, |vm| *vm = instance);
        Some(())
    }

    fn edit_role(
        &self,
        serial: usize,
        instance: &mut Instance,
        change: impl FnOnce(&mut Role),
    ) -> Option<()> {
        change(instance.role.as_mut()?);
        self.world.vms.set_role(serial, instance.role.as_ref());
        Some(())
    }

    /// Moves the instance to the host that has the role of the other VM, if that is in its cluster.
    fn role_to_join(&self, serial: usize, other: VmNumber) -> Option<Role> {
        let vms = &self.world.vms;
        let other = vms.get(self.oracle.instance(other)?.serial);
        let own_host = vms.get(serial).host?;
        let host = other.host.filter(|host| vms.realm(host) == vms.realm(&own_host))?;

        if host != own_host {
            vms.migrate(serial)?;
        }
        other.role
    }
}

fn create_folder(folder: Folder, number: usize) -> PathBuf {
    let name = format!("vm-{number}");
    match folder {
        Folder::Production => vms::volume().join(PRODUCTION_FOLDER).join(name),
        Folder::Junction => {
            let junction = vms::volume().join(&name);
            let target = junction_targets().join(name);
            fs::create_dir_all(&target).expect("created");
            std::os::unix::fs::symlink(target, &junction).expect("created");
            junction
        }
    }
}

/// A storage migration copies the files, so they get new identities.
fn move_storage(vm: &mut Instance, folder: &Path) {
    let definition_folder = folder.join("Virtual Machines");
    fs::create_dir_all(&definition_folder).expect("created");
    fs::remove_file(&vm.definition_file).expect("a VM has its definition");
    vm.definition_file = definition_folder.join(DEFINITION_FILE);

    let image = folder.join(vm.image.file_name().expect("a file"));
    fs::remove_file(std::mem::replace(&mut vm.image, image)).expect("a VM has its disk");
    vm.flush();
}

fn create_shared_disk(number: usize) -> PathBuf {
    let folder = vms::volume().join("Shared");
    let file = folder.join(format!("quorum-{number}.vhdx"));
    fs::create_dir_all(folder).and_then(|()| fs::write(&file, "")).expect("created");
    file
}
