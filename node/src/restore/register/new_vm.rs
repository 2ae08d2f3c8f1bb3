//! Describes the restored VM to the hypervisor. Pure.

use std::collections::BTreeMap;
use std::path::PathBuf;

use outrider_hypervisor::cluster_role::RoleSettings;
use outrider_hypervisor::requirements::PointConfig;
use outrider_hypervisor::{NewVm, OriginalVm, RestoredCheckpoint};
use outrider_proto::ids::CheckpointId;

use crate::restore::check::inputs::RestoreInputs;
use crate::restore::check::location::RestoreLocation;
use crate::restore::request::{PointContent, VmIdentity};
use crate::restore::write::config::config_path;
use crate::restore::{CHECKPOINTS_FOLDER, DEFINITION_FOLDER};

impl RestoreInputs<'_> {
    /// The VM that the restore defines. Its files need not exist yet.
    pub(crate) fn new_vm(self, target: &RestoreLocation, config: PointConfig) -> NewVm {
        let Self { manifest, request, .. } = self;
        let machine = &manifest.machine;
        let with_4k_sectors = manifest.disks.iter().filter(|disk| disk.logical_sector == 4096);

        // A VM that comes back after its loss gets its cluster role back. One that is replaced passes on
        // the role that it has now.
        let has_lost_role =
            request.comes_back() && target.replaces.is_none() && machine.group.is_some();

        NewVm {
            definition: self.definition_file(target).unwrap_or_default(),
            config,
            disks_with_4k_sectors: with_4k_sectors.map(|disk| disk.slot.clone()).collect(),
            machine: machine.clone(),
            folder: target.folder.clone(),
            other_folders: target.other_folders(),
            name: target.name.clone(),
            keep_guid: request.keeps_guid(),
            is_successor: request.identity == VmIdentity::Successor,
            // A rebuilt original keeps the MAC addresses, even if it needs a new GUID.
            takes_over: matches!(request.source.content, PointContent::Failback { .. }),
            test_network: None,
            original: Some(OriginalVm {
                guid: manifest.vm.guid,
                ran_here: machine.host.is_empty() || machine.host == self.host,
                is_running: false,
                is_duplicated: request.identity == VmIdentity::Duplicate,
            }),
            original_realm: manifest.vm.realm.clone(),
            replaces: target.replaces,
            disks: self.disks_of(None, target),
            disk_keys: BTreeMap::new(),
            disk_parents: BTreeMap::new(),
            written_as: BTreeMap::new(),
            shared_disks: None,
            starts_with_host: None,
            from_own_files: false,
            clustered: request.is_highly_available || has_lost_role,
            exported: request.is_instant(),
            group: machine.group.clone(),
            role: RoleSettings::default(),
            stays_off: !request.starts_vm(),
            networks: request.networks.clone(),
            key_protector: self.newer_key_protector(),
            discard_saved_state: request.discards_saved_state,
            checkpoints: self
                .restores_checkpoints()
                .then(|| target.folder.join(CHECKPOINTS_FOLDER)),
            restored_checkpoints: self.restored_checkpoints(target),
        }
    }

    fn definition_file(self, target: &RestoreLocation) -> Option<PathBuf> {
        let config = self.manifest.config.iter();
        let mut paths = config.map(|file| target.folder.join(config_path(file, DEFINITION_FOLDER)));
        paths.rfind(|path| self.hypervisor.is_definition(path))
    }

    /// The disk files of a checkpoint, or of the VM itself, by slot.
    fn disks_of(
        self,
        checkpoint: Option<CheckpointId>,
        target: &RestoreLocation,
    ) -> Vec<(String, PathBuf)> {
        let files = self.disk_files();
        let paths = target.disk_paths(&files);

        let own_files = files.iter().zip(paths).filter(|(file, _)| file.checkpoint == checkpoint);
        own_files.map(|(file, path)| (file.slot.clone(), path)).collect()
    }

    fn restored_checkpoints(self, target: &RestoreLocation) -> Vec<RestoredCheckpoint> {
        if !self.restores_checkpoints() {
            return Vec::new();
        }

        let checkpoints = self.manifest.tree.checkpoints.iter();
        checkpoints
            .map(|checkpoint| RestoredCheckpoint {
                id: checkpoint.id.0,
                name: checkpoint.name.clone(),
                disks: self.disks_of(Some(checkpoint.id), target),
            })
            .collect()
    }

    /// A failback combines the original's definition with the standby's TPM state, which only the
    /// standby's key protector opens.
    fn newer_key_protector(self) -> Option<Vec<u8>> {
        let is_failback = matches!(self.request.source.content, PointContent::Failback { .. });
        let protector = &self.manifest.machine.security.as_ref()?.key_protector;
        (is_failback && !protector.is_empty()).then(|| protector.clone())
    }
}
