//! Describes the restored VM to the hypervisor. Pure.

use std::path::{Path, PathBuf};

use outrider_hypervisor::requirements::PointConfig;
use outrider_hypervisor::{NetworkMapping, NewVm, OriginalVm, RestoredCheckpoint};
use outrider_proto::ids::CheckpointId;
use outrider_proto::manifest::ConfigFile;

use crate::restore::check::inputs::RestoreInputs;
use crate::restore::check::location::RestoreLocation;
use crate::restore::write::disk_files;
use crate::restore::{CHECKPOINTS_FOLDER, DEFINITION_FOLDER, safe_name};

impl RestoreInputs<'_> {
    /// The VM that the restore defines. Its files need not exist yet.
    pub(crate) fn new_vm(self, target: &RestoreLocation, config: PointConfig) -> NewVm {
        let Self { manifest, work, .. } = self;
        let (machine, files) = (&manifest.machine, self.disk_files());
        let disks_of = |checkpoint: Option<CheckpointId>| -> Vec<(String, PathBuf)> {
            let all = files.iter().zip(disk_files::paths(&files, &target.folder));
            all.filter(|(file, _)| file.checkpoint == checkpoint)
                .map(|(file, path)| (file.slot.clone(), path))
                .collect()
        };
        let mut paths = manifest
            .config
            .iter()
            .map(|file| target.folder.join(config_path(file, DEFINITION_FOLDER)));
        let with_4k_sectors = manifest.disks.iter().filter(|disk| disk.logical_sector == 4096);
        let checkpoints = manifest.tree.checkpoints.iter().filter(|_| self.restores_checkpoints());
        // A VM that comes back as itself gets its cluster role back. One that is replaced passes on
        // the role that it has now.
        let is_lost_role = work.keep_guid && target.replaces.is_none() && machine.group.is_some();
        let of_failback =
            machine.security.as_ref().filter(|_| !work.original_manifest_id.is_empty());
        NewVm {
            definition: paths.rfind(|path| self.hypervisor.is_definition(path)).unwrap_or_default(),
            config,
            disks_with_4k_sectors: with_4k_sectors.map(|disk| disk.slot.clone()).collect(),
            machine: machine.clone(),
            folder: target.folder.clone(),
            name: target.name.clone(),
            keep_guid: work.keep_guid,
            takes_over: false,
            test_network: None,
            original: Some(OriginalVm {
                guid: manifest.vm.guid,
                ran_here: machine.host.is_empty() || machine.host == self.host,
            }),
            original_realm: manifest.vm.realm.clone(),
            replaces: target.replaces,
            disks: disks_of(None),
            from_own_files: false,
            clustered: work.highly_available || is_lost_role,
            exported: work.instant,
            group: machine.group.clone(),
            networks: NetworkMapping {
                choices: work.switches.iter().map(|s| (s.from.clone(), s.to.clone())).collect(),
                disconnect: work.disconnect,
            },
            key_protector: of_failback
                .map(|it| it.key_protector.clone())
                .filter(|it| !it.is_empty()),
            discard_saved_state: work.discard_saved_state,
            checkpoints: self
                .restores_checkpoints()
                .then(|| target.folder.join(CHECKPOINTS_FOLDER)),
            restored_checkpoints: checkpoints
                .map(|c| RestoredCheckpoint {
                    id: c.id.0,
                    name: c.name.clone(),
                    disks: disks_of(Some(c.id)),
                })
                .collect(),
        }
    }
}

/// Path of a configuration file, relative to the VM's folder.
pub(crate) fn config_path(file: &ConfigFile, folder: &str) -> PathBuf {
    Path::new(folder).join(safe_name(&file.name, "configuration"))
}
