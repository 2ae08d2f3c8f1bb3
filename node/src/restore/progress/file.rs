//! Stores the progress of a restore in a file beside the restored data. A later attempt reads it
//! after a crash, and so can the operator.
//!
//! The file exists from before the first byte is written until the VM is complete. Outrider leaves
//! a folder without this file alone.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use outrider_hypervisor::cluster_role::{ClusterRole, RoleSettings};
use outrider_hypervisor::{NewVm, SharedDisk};
use outrider_process::io::fs::{sync_dir, write_atomic};
use outrider_proto::ids::{JobId, PointId, VmGuid};
use outrider_proto::manifest::ClusterGroup;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::job::JobError;
use crate::restore::finish::deletion::DeletionPlan;
use crate::restore::finish::deletion::sources::RestoredImage;
use crate::restore::register::completion::Registration;
use crate::restore::register::renames::DiskRenames;
use crate::restore::{CHECKPOINTS_FOLDER, DEFINITION_FOLDER, DISKS_FOLDER, blocking, remove_file};

/// Name of the file in the folder of the restored VM.
pub(crate) const PROGRESS_FILE: &str = "outrider-restore.json";
/// What a crash leaves while the file is written.
pub(crate) const PARTIAL_PROGRESS_FILE: &str = "outrider-restore.json.tmp";
/// Subfolder of the restored VM's folder, for the definition of the VM that it replaces.
pub(crate) const REPLACED_FOLDER: &str = "Replaced VM";

/// The content of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProgressFile {
    /// The job that owns the folder. No other job changes it.
    pub(crate) job: JobId,
    /// The recovery point.
    pub(crate) point: PointId,
    /// Names of the disk files that are complete.
    pub(crate) disks: Vec<String>,
    /// By slot, the folders that the job has created for disks, besides its own.
    #[serde(default)]
    pub(crate) disk_folders: BTreeMap<String, PathBuf>,
    /// The folders above those that were missing, and that the job has created, too.
    #[serde(default)]
    pub(crate) new_parents: Vec<PathBuf>,
    /// By slot, the paths to which the disks return if they can.
    #[serde(default)]
    pub(crate) former_paths: BTreeMap<String, PathBuf>,
    /// Whether the disk files have their names of the recovery point. Otherwise they are numbered.
    #[serde(default)]
    pub(crate) keeps_disk_names: bool,
    /// All files that the restore writes, relative to the folder if they are in it. `None`: the file
    /// lists only `disks` and `unfinished`.
    #[serde(default)]
    pub(crate) writes: Option<Vec<PathBuf>>,
    /// The disk file that is being written.
    #[serde(default)]
    pub(crate) unfinished: Option<PartialDisk>,
    /// What the first host knows of earlier restores of the VM to be replaced. A host to which that VM
    /// moves then deletes the same files as the plan.
    #[serde(default)]
    pub(crate) restored_images: Option<Vec<RestoredImage>>,
    /// Set before the way back begins, on a host with dirty bitmaps: the files of the VM to be replaced
    /// that may hold other disks by now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) exchanged_disks: Option<Vec<PathBuf>>,
    /// Set before the VM to be replaced is turned off.
    #[serde(default)]
    pub(crate) stopped: Option<StoppedVm>,
    /// Set with `stopped`. Without it, no file of that VM is deleted.
    #[serde(default)]
    pub(crate) deletions: Option<DeletionPlan>,
    /// Set before the VM to be replaced is removed.
    pub(crate) replaced: Option<ReplacedVm>,
    /// Set after that VM is removed, and before the first file is renamed.
    #[serde(default)]
    pub(crate) renames: DiskRenames,
    /// Set before the restored VM is registered.
    #[serde(default)]
    pub(crate) registration: Option<Registration>,
    /// The restored VM, once it is realized.
    pub(crate) made: Option<VmGuid>,
    /// Whether the VM, which ran from its recovery point, needs it no more. The VM that it replaced may
    /// be gone from then on.
    #[serde(default)]
    #[serde(rename = "filled")]
    pub(crate) hydrated: bool,
    /// `None`: a test restore, or a file without this key. No other job uses such disks.
    #[serde(default)]
    pub(crate) origin: Option<RestoreOrigin>,
    /// The failed cluster role of the lost VM that is restored. Set before that role is removed.
    #[serde(default)]
    pub(crate) lost_role: Option<ClusterRole>,
}

/// What the operator and a later job have to know about the disks of a restore that has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoreOrigin {
    /// The id of the VM that was backed up.
    pub(crate) vm: String,
    /// The name that the restored VM was to get.
    pub(crate) name: String,
    /// Whether the disks have the ids of the original's.
    pub(crate) keeps_ids: bool,
}

/// A disk file that is complete up to a place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartialDisk {
    /// Name of the file.
    pub(crate) name: String,
    /// All leaf pages below this number are durable.
    pub(crate) leaf: u64,
    /// The process that writes the file. Only another process may continue it: this one may still
    /// have it open after an attempt that lost its lease.
    process: Uuid,
}

impl PartialDisk {
    /// A file that this process writes.
    pub(crate) fn by_this_process(name: &str, leaf: u64) -> Self {
        Self { name: name.to_owned(), leaf, process: this_process() }
    }

    /// A file that was closed in good order, so that any process may continue it.
    pub(crate) fn closed(name: &str, leaf: u64) -> Self {
        Self { name: name.to_owned(), leaf, process: Uuid::nil() }
    }

    /// How far the file of this name is durable, if this process may continue it.
    pub(crate) fn leaf_for_another_process(&self, name: &str) -> Option<u64> {
        (self.name == name && self.process != this_process()).then_some(self.leaf)
    }
}

/// A random id of this process.
fn this_process() -> Uuid {
    static ID: LazyLock<Uuid> = LazyLock::new(Uuid::new_v4);
    *ID
}

/// The VM that was turned off to be replaced, and its former state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoppedVm {
    pub(crate) vm: VmGuid,
    /// Whether it was running.
    pub(crate) ran: bool,
}

/// A VM that is replaced by the restored one, with everything that is needed to recover it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplacedVm {
    pub(crate) vm: VmGuid,
    pub(crate) name: String,
    /// Copy of its definition.
    pub(crate) definition: Option<PathBuf>,
    /// Folder that its definition was in.
    pub(crate) folder: PathBuf,
    /// Its disk files by slot.
    pub(crate) disks: Vec<(String, PathBuf)>,
    /// Those of its disk files that are excluded from backups, which the restored VM gets.
    #[serde(default)]
    pub(crate) reattach: Vec<PathBuf>,
    /// The disks that no recovery point can hold, which the restored VM gets, too. `None`: they
    /// were not recorded before the VM was removed.
    #[serde(default)]
    pub(crate) shared_disks: Option<Vec<SharedDisk>>,
    #[serde(default)]
    pub(crate) starts_with_host: Option<bool>,
    /// Whether it was the primary of a Hyper-V Replica.
    #[serde(default)]
    pub(crate) was_replicated: bool,
    pub(crate) group: Option<ClusterGroup>,
    /// The other settings of its cluster role.
    #[serde(default)]
    pub(crate) role: RoleSettings,
    /// The names of the checkpoints that end with it.
    #[serde(default)]
    pub(crate) checkpoints: Vec<String>,
    /// For each of `disks` that is a checkpoint's file: that file, followed by its parents.
    #[serde(default)]
    pub(crate) chains: Vec<Vec<PathBuf>>,
    /// Whether it was running before.
    pub(crate) ran: bool,
    /// Set before it is defined again.
    #[serde(default)]
    pub(crate) is_returning: bool,
}

impl ReplacedVm {
    fn retired_disks(&self) -> impl Iterator<Item = &PathBuf> {
        let is_shared = |file: &Path| {
            self.shared_disks.iter().flatten().any(|disk| Path::new(&disk.path) == file)
        };
        let files = self.disks.iter().map(|(_, file)| file);

        files.filter(move |file| !self.reattach.contains(file) && !is_shared(file))
    }
}

impl ProgressFile {
    pub(crate) fn new(job: JobId, point: PointId) -> Self {
        Self {
            job,
            point,
            disks: Vec::new(),
            disk_folders: BTreeMap::new(),
            new_parents: Vec::new(),
            former_paths: BTreeMap::new(),
            keeps_disk_names: true,
            renames: DiskRenames::default(),
            registration: None,
            writes: Some(Vec::new()),
            unfinished: None,
            exchanged_disks: None,
            stopped: None,
            deletions: None,
            replaced: None,
            made: None,
            hydrated: false,
            origin: None,
            lost_role: None,
            restored_images: None,
        }
    }

    /// The new VM, with the paths, the shared disks and the cluster role of the VM whose place it takes.
    pub(crate) fn successor(&self, new: NewVm) -> NewVm {
        let shared_disks = self.replaced.as_ref().and_then(|old_vm| old_vm.shared_disks.clone());
        let starts_with_host = self.replaced.as_ref().and_then(|old_vm| old_vm.starts_with_host);
        let new = NewVm { shared_disks, starts_with_host, ..self.renames.apply_to(new) };

        let (group, role) = match (&self.replaced, &self.lost_role) {
            (Some(ReplacedVm { group: Some(group), role, .. }), _) => (group, role),
            (_, Some(lost)) => (&lost.group, &lost.settings),
            _ => return new,
        };
        NewVm { clustered: true, group: Some(group.clone()), role: role.clone(), ..new }
    }

    /// The folders and files in which the restored VM, and no other, has its files.
    pub(crate) fn places(&self, folder: &Path) -> Vec<PathBuf> {
        let disk_folders = self.disk_folders.values().map(PathBuf::as_path);
        let mut places = Vec::new();

        for place in [folder].into_iter().chain(disk_folders).chain(self.renames.destinations()) {
            if !places.iter().any(|known| place.starts_with(known)) {
                places.push(place.to_owned());
            }
        }
        places
    }

    /// Where the disks of the replaced VM are now, for messages. Those that the restored VM takes over
    /// are left out, or an operator might delete them.
    pub(crate) fn replaced_disks(&self) -> String {
        let disks = self.replaced.iter().flat_map(ReplacedVm::retired_disks);
        let paths = Vec::from_iter(disks.map(|file| self.renames.of_old(file).to_string_lossy()));

        if paths.is_empty() { "none".to_owned() } else { paths.join(", ") }
    }

    /// Whether a retry could use a disk. Only a full restore has an origin: an instant recovery lists
    /// its images long before they are complete.
    pub(crate) fn has_finished_disks(&self) -> bool {
        self.origin.is_some() && !self.disks.is_empty()
    }

    /// The paths of the disk files that were completed, parents before children.
    pub(crate) fn finished_disks(&self, folder: &Path) -> Vec<PathBuf> {
        let path_of = |name: &String| {
            let written = self.writes.iter().flatten().find(|file| file.ends_with(name));
            let path = written
                .map_or_else(|| folder.join(DISKS_FOLDER).join(name), |file| folder.join(file));
            self.renames.of_restored(&path).to_owned()
        };
        self.disks.iter().map(path_of).collect()
    }

    /// Whether the VM that is replaced has been turned off, or is about to be.
    pub(crate) fn has_stopped_old_vm(&self) -> bool {
        self.stopped.is_some() || self.replaced.is_some()
    }

    /// Records files before they are written.
    pub(crate) fn will_write(&mut self, files: impl IntoIterator<Item = PathBuf>) {
        let Some(writes) = &mut self.writes else { return };
        for file in files {
            if !writes.contains(&file) {
                writes.push(file);
            }
        }
    }

    /// The progress file in a folder, if it belongs to this job.
    ///
    /// # Errors
    /// The file exists and cannot be read. This is an error because the file may name the VM that
    /// was removed.
    pub(crate) fn find(folder: &Path, job: JobId) -> Result<Option<Self>, JobError> {
        Ok(Self::read(folder)?.filter(|progress| progress.job == job))
    }

    /// The progress file in a folder, of whichever job. Blocks.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    pub(crate) fn read(folder: &Path) -> Result<Option<Self>, JobError> {
        let path = folder.join(PROGRESS_FILE);
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(None);
            }
            Err(e) => return Err(JobError::file("read", &path)(e)),
        };
        // A file that cannot be parsed may come from another version of Outrider, and then belongs
        // to another job.
        Ok(serde_json::from_slice(&text).ok())
    }

    /// Like [`ProgressFile::save`], on another thread.
    pub(crate) async fn keep(&self, folder: &Path) -> Result<(), JobError> {
        let progress = self.clone();
        let folder = folder.to_owned();
        blocking(move || progress.save(&folder)).await?
    }

    /// Writes the file durably, after the names of the files that it may call complete. Blocks.
    pub(crate) fn save(&self, folder: &Path) -> Result<(), JobError> {
        let path = folder.join(PROGRESS_FILE);
        let failed = |e: std::io::Error| JobError::file("write", &path)(e);
        let text = serde_json::to_vec_pretty(self).map_err(|e| failed(e.into()))?;

        let subfolders =
            [DISKS_FOLDER, DEFINITION_FOLDER, CHECKPOINTS_FOLDER, REPLACED_FOLDER, "."];
        let mut folders = subfolders.map(|subfolder| folder.join(subfolder)).to_vec();
        for disk_folder in self.disk_folders.values() {
            folders.extend([disk_folder.join(DISKS_FOLDER), disk_folder.clone()]);
        }
        for folder in folders.iter().filter(|folder| folder.is_dir()) {
            sync_dir(folder).map_err(|e| failed(std::io::Error::other(e)))?;
        }

        write_atomic(&path, &text).map_err(|e| failed(std::io::Error::other(e)))
    }

    /// Removes the file at the end of the restore.
    pub(crate) async fn remove(folder: &Path) {
        let file = folder.join(PROGRESS_FILE);
        blocking(move || remove_file(&file)).await.ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_progress_file_without_disk_folders_has_all_disks_in_its_own_folder() {
        let written = ProgressFile::new(JobId::random(), PointId::random());
        let mut older = serde_json::to_value(&written).expect("JSON");
        older.as_object_mut().and_then(|keys| keys.remove("disk_folders")).expect("a key");
        assert_eq!(serde_json::from_value::<ProgressFile>(older).expect("readable"), written);
    }

    #[tokio::test]
    async fn a_progress_file_reads_back_and_is_of_one_job_only() {
        let dir = tempfile::tempdir().expect("a folder");
        let job = JobId::random();
        let mut progress = ProgressFile::new(job, PointId::random());
        progress.disks.push("os.vhdx".into());
        let unfinished = PartialDisk::by_this_process("data.vhdx", 3);
        assert_eq!(unfinished.leaf_for_another_process("data.vhdx"), None, "it may have it open");
        let of_dead = PartialDisk { process: Uuid::nil(), ..unfinished };
        assert_eq!(of_dead.leaf_for_another_process("data.vhdx"), Some(3));
        assert_eq!(of_dead.leaf_for_another_process("os.vhdx"), None);
        progress.unfinished = Some(of_dead);
        progress.stopped = Some(StoppedVm { vm: VmGuid::random(), ran: true });
        progress.replaced = Some(ReplacedVm {
            vm: VmGuid::random(),
            name: "웹".into(),
            definition: Some("a.vmcx".into()),
            folder: "old".into(),
            disks: vec![("0/0".into(), "old/os.vhdx".into())],
            reattach: Vec::new(),
            shared_disks: Some(Vec::new()),
            starts_with_host: None,
            was_replicated: true,
            group: Some(ClusterGroup::default()),
            role: RoleSettings { name: "Web".into(), ..RoleSettings::default() },
            checkpoints: vec!["before".into()],
            chains: Vec::new(),
            ran: true,
            is_returning: false,
        });
        progress.save(dir.path()).expect("written");
        let found = |job| ProgressFile::find(dir.path(), job).expect("readable");
        assert_eq!(found(job), Some(progress));
        assert_eq!(found(JobId::random()), None);
        ProgressFile::remove(dir.path()).await;
        assert_eq!(found(job), None);
    }
}
