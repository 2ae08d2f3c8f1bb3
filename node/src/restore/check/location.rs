//! Chooses the folder of a restored VM, or finds the one that an earlier attempt began.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use outrider_hypervisor::paths::is_within;
use outrider_hypervisor::{Inventory, VmSummary};
use outrider_proto::ids::{JobId, VmGuid};
use outrider_proto::manifest::Manifest;
use outrider_proto::rpc::DiskPlace;

use super::conflict::vm_to_replace;
use super::places::{self, Predecessor};
use crate::job::JobError;
use crate::restore::files::restored_folder_name;
use crate::restore::finish::deletion::own_files;
use crate::restore::progress::file::{PARTIAL_PROGRESS_FILE, ProgressFile};
use crate::restore::request::{Destination, RestoreRequest};
use crate::restore::space::volumes::HostVolumes;
use crate::restore::write::disk_files::DiskFile;
use crate::restore::write::kept_disks::KeptFolder;
use crate::restore::{DISKS_FOLDER, RestoreContext, blocking, disks_in, remove_if_empty};

/// Highest number of a folder that is used, or searched for the files of an earlier attempt.
const MAX_FOLDER_NUMBER: usize = 1000;
/// The search ends after this many missing folders.
const MAX_MISSING_FOLDERS: usize = 32;

/// The place of a restored VM.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RestoreLocation {
    /// The name of the restored VM. Its folders have the name in the request.
    pub(crate) name: String,
    /// The folder with its definition and the progress file.
    pub(crate) folder: PathBuf,
    /// By slot, the new folders of the disks that are not written to `folder`.
    pub(crate) disk_folders: BTreeMap<String, PathBuf>,
    /// By slot, the paths that the disks had, and to which they return if they can.
    pub(crate) former_paths: BTreeMap<String, PathBuf>,
    /// The VM that is replaced.
    pub(crate) replaces: Option<VmGuid>,
    /// The progress that an earlier attempt of this job left in the folder.
    pub(crate) progress: Option<ProgressFile>,
    /// Whether the VM is realized but later steps may be missing.
    pub(crate) unfinished: bool,
    /// Whether this job created the folder, in this attempt or an earlier one. The job writes and
    /// removes nothing in other folders.
    pub(crate) claimed: bool,
}

/// Chooses the place for a VM with these disks, or returns why there is none. Blocks.
pub(crate) fn choose(
    manifest: &Manifest,
    request: &RestoreRequest,
    inventory: &Inventory,
    volumes: &HostVolumes,
    disks: &[DiskPlace],
    job: JobId,
) -> Result<RestoreLocation, JobError> {
    let name = request.vm_name(manifest).to_owned();
    if let Some((folder, progress)) = begun(request, &name, &volumes.roots, job)? {
        return resume(manifest, request, inventory, folder, progress);
    }

    // The point may be of another instance than the replaced VM, such as a standby on another volume.
    let replaces = vm_to_replace(manifest, request, inventory)?;
    let find_vm = |guid| inventory.vms.iter().find(|vm| vm.guid == guid);
    let predecessor = match replaces.and_then(find_vm) {
        Some(replaced) => Predecessor::Replaced(replaced),
        None => find_vm(manifest.vm.guid).map_or(Predecessor::Absent, Predecessor::Original),
    };

    let (folder, disk_folders) = match &request.destination {
        // The job takes over the folder of kept disks when it has checked them.
        Destination::Folder(folder) if KeptFolder::read(folder, manifest.point).is_some() => {
            (folder.clone(), BTreeMap::new())
        }
        Destination::Folder(folder) if has_content(folder)? => return Err(not_empty(folder)),
        Destination::Folder(folder) => (folder.clone(), BTreeMap::new()),
        Destination::Below(parent) => (free_folder(parent, &name)?, BTreeMap::new()),
        Destination::Volume(_) | Destination::AnyVolume => {
            places::choose_folders(request, &name, predecessor, volumes, disks)?
        }
    };

    Ok(RestoreLocation {
        name: present_name(request, inventory).unwrap_or(name),
        folder,
        disk_folders,
        former_paths: BTreeMap::new(),
        replaces,
        progress: None,
        unfinished: false,
        claimed: false,
    })
}

/// The place of a restore that an earlier attempt began in `folder`.
fn resume(
    manifest: &Manifest,
    request: &RestoreRequest,
    inventory: &Inventory,
    folder: PathBuf,
    mut progress: ProgressFile,
) -> Result<RestoreLocation, JobError> {
    let name = match &progress.replaced {
        Some(replaced) if request.named_replacement().is_some() => Some(replaced.name.clone()),
        _ => present_name(request, inventory),
    };
    let name = name.unwrap_or_else(|| request.vm_name(manifest).to_owned());

    // The attempt may have died after the VM was realized, and before it recorded that.
    let mut unfinished = false;
    if progress.made.is_none() {
        let places = progress.places(&folder);
        let restored_vm = inventory.vms.iter().find(|vm| is_restored_vm(vm, &name, &places));
        progress.made = restored_vm.map(|vm| vm.guid);
        unfinished = progress.made.is_some();
    }

    let replaces = match &progress.replaced {
        Some(replaced) => Some(replaced.vm),
        // The restored VM itself is not in the way.
        None if progress.made.is_some() => None,
        None => vm_to_replace(manifest, request, inventory)?,
    };
    Ok(RestoreLocation {
        name,
        folder,
        disk_folders: progress.disk_folders.clone(),
        former_paths: progress.former_paths.clone(),
        replaces,
        progress: Some(progress),
        unfinished,
        claimed: true,
    })
}

/// The name that the VM which the plan replaces has now.
pub(crate) fn present_name(request: &RestoreRequest, inventory: &Inventory) -> Option<String> {
    let guid = request.named_replacement()?;
    inventory.vms.iter().find(|vm| vm.guid == guid && vm.realized).map(|vm| vm.name.clone())
}

/// Whether a VM was made of the disks in these places.
fn is_restored_vm(vm: &VmSummary, name: &str, places: &[PathBuf]) -> bool {
    let is_inside = |path: &Path| {
        places
            .iter()
            .any(|place| path.starts_with(place) || cfg!(windows) && is_within(path, place))
    };
    let own_disks = vm.disks.iter().filter(|disk| is_inside(Path::new(&disk.path))).count();

    // A restored VM may also have read-only and shared disks of the original.
    let shared_disks =
        vm.disks.iter().filter(|disk| vm.name == name && disk.uncapturable.is_some()).count();
    own_disks > 0 && own_disks + shared_disks >= vm.disks.len()
}

/// Like [`begun`], for the job of `context`.
pub(crate) async fn begun_by(
    context: &RestoreContext,
    request: &RestoreRequest,
) -> Result<Option<(PathBuf, ProgressFile)>, JobError> {
    let roots = context.hypervisor.storage_roots().await?;
    let request = request.clone();
    let job = context.lease.job();

    blocking(move || begun(&request, &request.name, &roots, job)).await?
}

/// The folder that an earlier attempt of this job began, with its progress. Blocks.
pub(crate) fn begun(
    request: &RestoreRequest,
    name: &str,
    roots: &[(PathBuf, u64)],
    job: JobId,
) -> Result<Option<(PathBuf, ProgressFile)>, JobError> {
    let candidates: Vec<PathBuf> = match &request.destination {
        Destination::Folder(folder) => vec![folder.clone()],
        Destination::Below(parent) => begun_in(parent, name),
        Destination::Volume(_) | Destination::AnyVolume => {
            let volumes = request.candidate_volumes(roots);
            volumes.iter().flat_map(|volume| begun_in(volume, name)).collect()
        }
    };

    for folder in candidates {
        if let Some(progress) = ProgressFile::find(&folder, job)? {
            return Ok(Some((folder, progress)));
        }
        if request.is_test() {
            // An attempt that died may have removed everything else.
            remove_if_empty(&folder);
        }
    }
    Ok(None)
}

/// Checks that the places where a restore may have begun can be searched. On Windows, every path on
/// an unavailable volume appears not to exist. Blocks.
pub(crate) fn check_searchable(
    request: &RestoreRequest,
    roots: &[(PathBuf, u64)],
) -> Result<(), JobError> {
    match request.destination.named_folder() {
        Some(parent) => check_exists(parent),
        None => roots.iter().try_for_each(|(root, _)| check_exists(root)),
    }
}

fn check_exists(folder: &Path) -> Result<(), JobError> {
    std::fs::metadata(folder).map(drop).map_err(JobError::file("look into", folder))
}

fn not_empty(folder: &Path) -> JobError {
    JobError::TargetTaken(format!(
        "the folder {} is not empty; restore with --to into an empty or a new folder, which may \
         be inside this one",
        folder.display()
    ))
}

/// Restores of two VMs with one name find the same folder free, also on different cluster nodes.
fn taken_meanwhile(folder: &Path) -> JobError {
    let message = format!(
        "the folder {} is not empty any more, because another restore or program has taken it; \
         the next attempt chooses another one",
        folder.display()
    );
    JobError::TargetTaken(message).restated(true)
}

/// The listed volume with the most free space.
pub(crate) fn roomiest_root(roots: &[(PathBuf, u64)]) -> Option<PathBuf> {
    roots.iter().max_by_key(|(_, free_bytes)| *free_bytes).map(|(root, _)| root.clone())
}

/// A folder with the VM's name that does not exist yet. If the volume does not answer, this is an
/// error: the original's folder may be there.
pub(crate) fn free_folder(root: &Path, name: &str) -> Result<PathBuf, JobError> {
    // On Windows, every path on an unavailable volume appears not to exist.
    check_exists(root)?;

    first_free(root, folder_names(root, name))
}

/// A folder in `parent`, which need not exist yet, for disks whose former files lay there.
pub(super) fn free_restored_folder(parent: &Path, name: &str) -> Result<PathBuf, JobError> {
    let name = folder_name(name);

    first_free(parent, (1..).map(|number| parent.join(restored_folder_name(&name, number))))
}

fn first_free(root: &Path, folders: impl Iterator<Item = PathBuf>) -> Result<PathBuf, JobError> {
    for folder in folders.take(MAX_FOLDER_NUMBER) {
        match folder.symlink_metadata() {
            Ok(_) => {}
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(folder),
            Err(e) => return Err(JobError::file("look for a free folder at", &folder)(e)),
        }
    }
    Err(JobError::TargetTaken(format!("no folder is free below {}", root.display())))
}

/// The folders with the VM's name that an earlier attempt may have used. It used the first one that
/// was missing. The search continues past some missing folders, because folders may have been
/// removed since.
fn begun_in(root: &Path, name: &str) -> Vec<PathBuf> {
    let mut missing_folders = 0;
    let is_in_reach = |folder: &PathBuf| {
        missing_folders += usize::from(matches!(folder.try_exists(), Ok(false)));
        missing_folders <= MAX_MISSING_FOLDERS
    };
    folder_names(root, name).take(MAX_FOLDER_NUMBER).take_while(is_in_reach).collect()
}

/// Folder names for the VM: its name, then numbered ones.
fn folder_names(root: &Path, name: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let safe_name = folder_name(name);
    let root = root.to_owned();
    (1_u32..).map(move |number| match number {
        1 => root.join(&safe_name),
        _ => root.join(format!("{safe_name} ({number})")),
    })
}

/// The name of a VM, without what Windows forbids in that of a folder.
fn folder_name(vm_name: &str) -> String {
    let is_forbidden = |c: char| c.is_control() || "/\\:*?\"<>|".contains(c);
    let name = vm_name.replace(is_forbidden, "_");
    let name = name.trim_matches(['.', ' ']);

    if name.is_empty() { "restored" } else { name }.to_owned()
}

fn has_content(folder: &Path) -> Result<bool, JobError> {
    match std::fs::read_dir(folder) {
        Ok(mut entries) => {
            Ok(entries.any(|entry| !entry.is_ok_and(|e| e.file_name() == PARTIAL_PROGRESS_FILE)))
        }
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(false),
        Err(e) => Err(JobError::file("look into", folder)(e)),
    }
}

impl RestoreLocation {
    /// The path at which each disk file is written.
    pub(crate) fn disk_paths(&self, files: &[DiskFile]) -> Vec<PathBuf> {
        let folder_of = |file: &DiskFile| match self.disk_folders.get(&file.slot) {
            Some(disk_folder) => disks_in(disk_folder),
            None => self.folder.join(DISKS_FOLDER),
        };
        files.iter().map(|file| folder_of(file).join(&file.name)).collect()
    }

    /// The folders of its disks besides its own, each once.
    pub(crate) fn other_folders(&self) -> Vec<PathBuf> {
        let folders: BTreeSet<&PathBuf> = self.disk_folders.values().collect();
        folders.into_iter().cloned().collect()
    }

    /// All folders of the VM, its own first.
    pub(crate) fn folders(&self) -> Vec<PathBuf> {
        [vec![self.folder.clone()], self.other_folders()].concat()
    }

    /// Whether a VM has yet to be registered, and none is removed for it.
    pub(crate) fn makes_additional_vm(&self) -> bool {
        let is_registered = self.progress.as_ref().is_some_and(|progress| progress.made.is_some());
        self.replaces.is_none() && !is_registered
    }

    /// Whether an earlier attempt has begun to take the replaced VM out of service.
    pub(crate) fn has_stopped_old_vm(&self) -> bool {
        self.progress.as_ref().is_some_and(ProgressFile::has_stopped_old_vm)
    }

    /// Creates the folder, unless an earlier attempt did. If another process has created it
    /// meanwhile, this fails.
    ///
    /// # Errors
    /// [`JobError`]: the folder does not belong to this job.
    pub(crate) async fn claim(&mut self, chosen_by_operator: bool) -> Result<(), JobError> {
        if !self.claimed {
            let folder = self.folder.clone();
            blocking(move || create_folder(&folder, chosen_by_operator)).await??;
            self.claimed = true;
        }
        Ok(())
    }

    /// Removes what was written after a failure, if the folder belongs to this job. Returns whether the
    /// folder is gone; it stays if it holds files of others.
    ///
    /// # Errors
    /// [`JobError`]: files of the restore stay behind.
    pub(crate) async fn remove_what_was_made(
        &self,
        progress: &ProgressFile,
    ) -> Result<bool, JobError> {
        if !self.claimed {
            return Ok(true);
        }

        let folder = self.folder.clone();
        let progress = progress.clone();
        blocking(move || own_files::remove(&folder, &progress)).await?
    }
}

/// Creates a folder. An existing one is accepted only if it is empty and the operator chose it.
/// Blocks.
pub(crate) fn create_folder(folder: &Path, chosen_by_operator: bool) -> Result<(), JobError> {
    let parent = folder.parent().unwrap_or(folder);
    std::fs::create_dir_all(parent).map_err(JobError::file("make the folder", parent))?;

    match outrider_process::io::private::create_vm_folder(folder) {
        Ok(()) => outrider_process::io::fs::sync_dir(&folder.join(".."))
            .map_err(|e| JobError::file("sync", parent)(std::io::Error::other(e))),
        Err(e) if e.kind() == ErrorKind::AlreadyExists => {
            if !chosen_by_operator {
                return Err(taken_meanwhile(folder));
            }
            if has_content(folder)? {
                return Err(not_empty(folder));
            }
            Ok(())
        }
        Err(e) => Err(JobError::file("make the folder", folder)(e)),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::backup::consistency::tests::state;
    use outrider_hypervisor::facts::DiskFileFormat;
    use outrider_hypervisor::{PowerState, ReplicaRole, VmDisk};
    use outrider_proto::ids::{CheckpointId, JobId, PointId, VmIncarnation, VmKey, VmRole};
    use outrider_proto::manifest::{CheckpointTree, Machine};
    use outrider_proto::rpc::RestoreWork;

    use crate::restore::request::tests::request;

    fn choose(
        manifest: &Manifest,
        work: &RestoreWork,
        inventory: &Inventory,
        roots: &[(PathBuf, u64)],
        job: JobId,
    ) -> Result<RestoreLocation, JobError> {
        let volumes = HostVolumes::new(roots.to_vec(), Vec::new());
        super::choose(manifest, &request(work), inventory, &volumes, &[], job)
    }

    /// The manifest of a VM without disks.
    pub(crate) fn manifest() -> Manifest {
        of(&state(PowerState::Running, true).vm)
    }

    fn of(vm: &VmSummary) -> Manifest {
        Manifest {
            point: PointId::random(),
            job: JobId::random(),
            vm: VmKey { realm: "c".into(), guid: vm.guid, role: VmRole::Primary },
            vm_name: vm.name.clone(),
            incarnation: VmIncarnation(1),
            checkpoint: CheckpointId::random(),
            taken_unix_ms: 0,
            chunk_size: 256 << 10,
            consistency: "CRASH".into(),
            reasons: vec![],
            omitted: Vec::new(),
            content: Default::default(),
            excluded_disks: Vec::new(),
            guardian_keys: Vec::new(),
            way_back: None,
            tracking_unproven: false,
            config: vec![],
            disks: vec![],
            machine: Machine::default(),
            tree: CheckpointTree::default(),
            tracking: Vec::new(),
            stream: None,
        }
    }

    #[test]
    fn the_vm_of_the_plan_is_replaced_under_its_present_name_and_its_namesake_stays() {
        let vm = state(PowerState::Running, true).vm;
        let manifest = of(&vm);
        let namesake = VmSummary { guid: VmGuid::random(), ..vm.clone() };
        let renamed = VmSummary { name: "broken".into(), ..vm.clone() };
        let inventory = Inventory { vms: vec![namesake, renamed], ..Inventory::default() };
        let dir = tempfile::tempdir().expect("a directory");
        let roots = [(dir.path().to_owned(), 1)];

        for keep_guid in [false, true] {
            let replace = vm.guid.to_string();
            let work = RestoreWork { overwrite: true, keep_guid, replace, ..Default::default() };
            let place =
                choose(&manifest, &work, &inventory, &roots, JobId::random()).expect("a place");
            assert_eq!((place.replaces, place.name.as_str()), (Some(vm.guid), "broken"));
        }
    }

    #[tokio::test]
    async fn an_existing_vm_is_only_replaced_when_that_was_asked_for() {
        let vm = state(PowerState::Running, true).vm;
        let manifest = of(&vm);
        let inventory = Inventory { vms: vec![vm.clone()], ..Inventory::default() };
        let dir = tempfile::tempdir().expect("a directory");
        let roots = [(dir.path().to_owned(), 1)];
        let mut work = RestoreWork { keep_guid: true, ..RestoreWork::default() };
        let refused =
            choose(&manifest, &work, &inventory, &roots, JobId::random()).expect_err("it exists");
        assert!(refused.to_string().contains("--overwrite"), "{refused}");
        work.overwrite = true;
        assert_eq!(
            choose(&manifest, &work, &inventory, &roots, JobId::random())
                .expect("a place")
                .replaces,
            Some(vm.guid)
        );
        // It replaces itself, not a VM of the same name, even if that one is listed first or is the
        // only one.
        let namesake = VmSummary { guid: VmGuid::random(), ..vm.clone() };
        let both = Inventory { vms: vec![namesake.clone(), vm.clone()], ..Inventory::default() };
        let place = choose(&manifest, &work, &both, &roots, JobId::random());
        assert_eq!(place.expect("a place").replaces, Some(vm.guid));
        let alone = Inventory { vms: vec![namesake.clone()], ..Inventory::default() };
        let refused = choose(&manifest, &work, &alone, &roots, JobId::random());
        assert!(refused.expect_err("another VM").to_string().contains("is another VM"));
        let by_name = RestoreWork { keep_guid: false, ..work.clone() };
        let refused = choose(&manifest, &by_name, &alone, &roots, JobId::random());
        let refused = refused.expect_err("it merely has the name").to_string();
        assert!(refused.contains(&format!("--replace {}", namesake.guid)), "{refused}");
        let by_id = RestoreWork { replace: namesake.guid.to_string(), ..by_name.clone() };
        for there in [&alone, &both] {
            let place = choose(&manifest, &by_id, there, &roots, JobId::random());
            assert_eq!(place.expect("asked for by id").replaces, Some(namesake.guid));
        }
        let refused = choose(&manifest, &by_id, &inventory, &roots, JobId::random());
        let refused = refused.expect_err("the original is not what was named").to_string();
        assert!(refused.contains("--replace names another one"), "{refused}");
        let refused = choose(&manifest, &by_name, &both, &roots, JobId::random());
        assert!(refused.expect_err("which one?").to_string().contains("several VMs"));
        // Another attempt of the same job continues in the same folder.
        let job = JobId::random();
        let begun = choose(&manifest, &work, &inventory, &roots, job).expect("a place");
        std::fs::create_dir(&begun.folder).expect("made");
        ProgressFile::new(job, manifest.point).save(&begun.folder).expect("written");
        let again = choose(&manifest, &work, &inventory, &roots, job).expect("a place");
        assert_eq!((again.folder, again.progress.is_some()), (begun.folder.clone(), true));
        // The VM that it made does not block it.
        let disk = VmDisk {
            disk_id: None,
            size: 1,
            slot: "0".into(),
            path: begun.folder.join("os.vhdx").display().to_string(),
            format: DiskFileFormat::Vhdx,
            uncapturable: None,
        };
        let own = VmSummary { guid: VmGuid::random(), disks: vec![disk], ..vm.clone() };
        let made = Inventory { vms: vec![own.clone()], ..Inventory::default() };
        let plain = RestoreWork::default();
        let again = choose(&manifest, &plain, &made, &roots, job).expect("its own VM");
        assert_eq!(again.progress.and_then(|t| t.made), Some(own.guid));
        assert_eq!((again.replaces, again.unfinished), (None, true));
        let other_job = choose(&manifest, &work, &inventory, &roots, JobId::random());
        assert_ne!(other_job.expect("a place").folder, begun.folder);
        // Restoring over a replica would mix both sets of writes.
        let replica = VmSummary { replica: ReplicaRole::Replica, ..vm.clone() };
        let there = Inventory { vms: vec![replica], ..Inventory::default() };
        let refused =
            choose(&manifest, &work, &there, &roots, JobId::random()).expect_err("a replica");
        assert!(refused.to_string().contains("Remove-VMReplication"), "{refused}");
        // A folder that appeared after the choice belongs to another program, and stays when the
        // job fails.
        let mut late =
            choose(&manifest, &work, &inventory, &roots, JobId::random()).expect("a place");
        std::fs::create_dir(&late.folder).expect("made by another program");
        let refused = late.claim(false).await.expect_err("it is not ours");
        assert!(refused.to_string().contains("not empty") && refused.retry(), "{refused}");
        let nothing = ProgressFile::new(job, manifest.point);
        late.remove_what_was_made(&nothing).await.expect("nothing to do");
        assert!(late.folder.exists());
        late.claim(true).await.expect("an empty one that an operator names");
        assert!(late.remove_what_was_made(&nothing).await.expect("removed"));
        assert!(!late.folder.exists());
        // A volume that does not answer has no free folders. Simulated by a file in place of a
        // folder.
        let file = dir.path().join("no volume");
        std::fs::write(&file, b"").expect("written");
        let silent = [(file.join("below"), 1)];
        choose(&manifest, &work, &Inventory::default(), &silent, JobId::random())
            .expect_err("nothing is known of what is there");
        let other = RestoreWork { target_name: "위성/2".into(), ..RestoreWork::default() };
        let target =
            choose(&manifest, &other, &inventory, &roots, JobId::random()).expect("a place");
        assert_eq!((target.replaces, target.folder), (None, dir.path().join("위성_2")));
    }
}
