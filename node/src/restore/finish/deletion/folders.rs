//! The folders of a replaced VM that are empty once its files are gone.

use std::path::{Path, PathBuf};

use outrider_hypervisor::paths::{is_same, is_within};
use outrider_hypervisor::{StateKind, VmFiles};
use outrider_process::io::fs::is_plain_folder;
use outrider_proto::ids::VmGuid;

use crate::restore::files::is_restored_folder;
use crate::restore::{CHECKPOINTS_FOLDER, DEFINITION_FOLDER, DISKS_FOLDER};

/// The folders that belong to a VM by their place or their name, innermost first. Pure.
pub(super) fn of_vm(name: &str, files: &VmFiles) -> Vec<PathBuf> {
    let mut folders = Vec::new();

    // `FOLDER/Virtual Machines/GUID.vmcx`
    let definitions = files.state.iter().filter(|(_, kind)| *kind == StateKind::Definition);
    let mut definition_folders = definitions.filter_map(|(file, _)| file.parent());
    let home = definition_folders.find(|folder| folder.ends_with(DEFINITION_FOLDER));
    let home = home.and_then(Path::parent);
    if let Some(home) = home {
        folders.extend(
            [DISKS_FOLDER, DEFINITION_FOLDER, CHECKPOINTS_FOLDER].map(|part| home.join(part)),
        );
        folders.push(home.to_owned());
    }

    let has_its_name = |folder: &&Path| {
        let folder_name = folder.file_name().unwrap_or_default().to_string_lossy();
        folder_name == name || folder_name.starts_with(&format!("{name} ("))
    };
    for disk_folder in files.disks.iter().filter_map(|disk| disk.image.parent()) {
        let vm_folder = disk_folder.parent().filter(|_| disk_folder.ends_with(DISKS_FOLDER));

        if let Some(vm_folder) = vm_folder.filter(has_its_name) {
            folders.extend([disk_folder.to_owned(), vm_folder.to_owned()]);
        } else if is_restored_folder(disk_folder)
            || home.is_some_and(|home| is_within(disk_folder, home))
        {
            folders.push(disk_folder.to_owned());
        }
    }

    folders.sort_by(|first, second| second.cmp(first));
    folders.dedup();
    folders
}

/// Those of `folders` that hold nothing but `removed_files`, and none of the restore's `new_paths`.
/// Blocks.
pub(super) fn emptied(
    folders: Vec<PathBuf>,
    vm: VmGuid,
    removed_files: &[PathBuf],
    new_paths: &[PathBuf],
) -> Vec<PathBuf> {
    let mut emptied_folders = Vec::new();

    for folder in folders {
        let is_needed = new_paths.iter().any(|new_path| is_within(new_path, &folder));
        if is_needed || !is_plain_folder(&folder) {
            continue;
        }
        let Ok(mut entries) = folder.read_dir() else { continue };

        // Hyper-V has a subfolder with the VM's GUID, and removes it with the VM.
        let is_removed = |entry: std::fs::DirEntry| {
            entry.file_name().eq_ignore_ascii_case(vm.to_string())
                || removed_files
                    .iter()
                    .chain(&emptied_folders)
                    .any(|path| is_same(path, &entry.path()))
        };
        if entries.all(|entry| entry.is_ok_and(is_removed)) {
            emptied_folders.push(folder);
        }
    }
    emptied_folders
}
