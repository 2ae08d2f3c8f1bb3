//! The second phase: writes the files of the restored VM. It skips what an earlier attempt has
//! completed, and touches no existing VM.
//!
//! | file | job |
//! | --- | --- |
//! | `config` | writes one configuration file |
//! | `disk_files` | which disk files are written, and which are children of which (pure) |
//! | `disks` | writes all disks, and continues inside one after a crash |
//! | `disk` | writes a tree of chunks to one file, and checks every chunk against its id |
//! | `old_disk` | reads what did not change from the disk that is replaced |
//! | `machine` | assembles the disks of a machine from its volumes |
//! | `zero_lost` | restores lost data as zeros, on request |
//! | `kept_disks` | uses the disks that a failed restore of the same point has finished |
//! | `takeover` | lets another host continue, and follows the VM that is replaced |

pub(crate) mod config;
pub(crate) mod disk;
pub(crate) mod disk_files;
pub(crate) mod disks;
pub(crate) mod kept_disks;
pub(crate) mod machine;
pub(crate) mod old_disk;
pub(crate) mod takeover;
pub(crate) mod zero_lost;

use std::path::PathBuf;

use outrider_hypervisor::TrialDepth;
use outrider_hypervisor::requirements::{SECRET_PREFIX, required};
use outrider_proto::manifest::ConfigFile;

use self::config::{config_path, write_config_file};
use super::check::location;
use super::finish::deletion::sources;
use super::request::Destination;
use super::{
    CHECKPOINTS_FOLDER, DEFINITION_FOLDER, DISKS_FOLDER, VmRestore, blocking, disks_in, is_gone,
};
use crate::job::JobError;

impl VmRestore<'_> {
    /// Creates the VM's folders, and writes the progress file and the configuration files.
    pub(super) async fn write_definition(&mut self) -> Result<(), JobError> {
        let is_named_by_operator = matches!(self.request.destination, Destination::Folder(_));
        self.target.claim(is_named_by_operator).await?;
        self.claim_disk_folders().await?;

        if let Some(old_vm) = self.target.replaces
            && self.progress.restored_images.is_none()
        {
            let images = sources::restored_images(&self.context.state_dir, old_vm).await;
            self.progress.restored_images = Some(images);
        }

        // This comes first, so that everything else can be found and removed if the restore is given up.
        self.progress.will_write(self.planned_files());
        self.save_progress().await?;
        self.create_subfolders().await?;

        self.context.phase("writing the configuration");
        for (config, subfolder) in self.inputs().config_sets() {
            self.write_config(config, subfolder).await?;
        }
        Ok(())
    }

    /// Has the hypervisor try the definition without its disks.
    pub(super) async fn try_definition(&self) -> Result<(), JobError> {
        let hypervisor = &self.context.hypervisor;
        let new = self.new_vm();
        if !hypervisor.is_definition(&new.definition) {
            return Err(JobError::HostUnsuitable(format!(
                "recovery point {} holds no VM definition that {} can use: restore it on a host \
                 with the hypervisor that it was made on, or write its disks to a folder with \
                 `outrider export`",
                self.manifest.point,
                hypervisor.name()
            )));
        }

        self.try_access_rights().await?;
        hypervisor.precheck_vm(&new).await?;

        let Some(planned_vms) = hypervisor.planned_vms() else { return Ok(()) };
        let lease = &self.context.lease;
        planned_vms.check_definition(lease, &new).await?;

        // A test restore is meant to read the disks in any case.
        let may_save_work = self.progress.disks.is_empty() && !self.request.is_test();
        if may_save_work && planned_vms.validates_hardware(&new) {
            planned_vms.validate_hardware(lease, &new, TrialDepth::Validate).await?;

            // The trial may have changed or deleted the files.
            self.write_config(&self.manifest.config, DEFINITION_FOLDER).await?;
        }
        Ok(())
    }

    /// Before a VM is replaced, tries with its account whether the folders' ACLs can be changed.
    async fn try_access_rights(&self) -> Result<(), JobError> {
        let old_vm = self.target.replaces.filter(|_| self.progress.stopped.is_none());
        let Some((old_vm, host)) = old_vm.zip(self.context.hypervisor.standby_host()) else {
            return Ok(());
        };

        let mut folders = vec![self.target.folder.join(DEFINITION_FOLDER)];
        folders.extend(self.target.other_folders().iter().map(|folder| disks_in(folder)));

        for folder in &folders {
            if let Err(error) = host.grant_access(old_vm, folder).await {
                let vm_folder = folder.parent().unwrap_or(folder).display();
                let remedy =
                    format!("give the host full control there, or use another --to ({error})");
                let missing_right = required("right to open", vm_folder, &remedy);
                return self.inputs().check_startable(&[missing_right], true).map(drop);
            }
            host.revoke_access(folder).await.map_err(JobError::file("reset the ACL of", folder))?;
        }
        Ok(())
    }

    /// All files that the restore writes, as the progress file lists them.
    fn planned_files(&self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        for (config, subfolder) in self.inputs().config_sets() {
            files.extend(config.iter().map(|file| config_path(file, subfolder)));
        }

        files.extend(self.listed_disk_paths());
        if self.request.is_instant() {
            files.extend(self.export_files());
        }
        files
    }

    /// The paths of the disk files, relative to the VM's folder if they are in it.
    pub(crate) fn listed_disk_paths(&self) -> Vec<PathBuf> {
        let paths = self.disk_paths();
        let folder = &self.target.folder;
        paths.iter().map(|path| path.strip_prefix(folder).unwrap_or(path).to_owned()).collect()
    }

    /// Creates the folders for disks. Each is recorded only once it is this job's
    /// own, because a failure removes what is recorded.
    async fn claim_disk_folders(&mut self) -> Result<(), JobError> {
        for (slot, folder) in self.target.disk_folders.clone() {
            if !self.progress.disk_folders.values().any(|own_folder| *own_folder == folder) {
                let new_folder = folder.clone();
                let create = move || {
                    let parents = new_folder.ancestors().skip(1).take_while(|path| is_gone(path));
                    let new_parents = Vec::from_iter(parents.map(PathBuf::from));
                    location::create_folder(&new_folder, false).map(|()| new_parents)
                };
                self.progress.new_parents.extend(blocking(create).await??);
            }
            self.progress.disk_folders.insert(slot, folder);
        }

        self.progress.former_paths.clone_from(&self.target.former_paths);
        Ok(())
    }

    async fn create_subfolders(&self) -> Result<(), JobError> {
        let own_subfolders = [DEFINITION_FOLDER, DISKS_FOLDER];
        let mut subfolders = own_subfolders.map(|name| self.target.folder.join(name)).to_vec();
        subfolders.extend(self.target.other_folders().iter().map(|folder| disks_in(folder)));
        if self.inputs().restores_checkpoints() {
            subfolders.push(self.target.folder.join(CHECKPOINTS_FOLDER));
        }

        for subfolder in subfolders {
            let path = subfolder.clone();
            let created = blocking(move || std::fs::create_dir_all(path)).await?;
            created.map_err(JobError::file("make the folder", &subfolder))?;
        }
        Ok(())
    }

    /// Secrets are handed to the hypervisor from memory, and never written to the folder.
    async fn write_config(&self, config: &[ConfigFile], subfolder: &str) -> Result<(), JobError> {
        for file in config.iter().filter(|file| !file.name.starts_with(SECRET_PREFIX)) {
            let path = self.target.folder.join(config_path(file, subfolder));
            write_config_file(self.reader, file, self.manifest.chunk_size, &path).await?;
        }
        Ok(())
    }
}
