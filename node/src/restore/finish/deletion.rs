//! The one place that decides which files a restore deletes (promise 14). Plans and jobs both
//! ask here.
//!
//! | file | job |
//! | --- | --- |
//! | `rules` | the verdict on a disk, from the evidence (pure) |
//! | `sources` | the files that a recovery point was made from, and whether they still hold that disk |
//! | `folders` | the folders of the replaced VM that become empty |
//! | `execution` | checks the verdicts again, and deletes |
//! | `own_files` | what a failed restore or a test restore has written |

mod execution;
mod folders;
pub(crate) mod own_files;
mod rules;
pub(crate) mod sources;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use outrider_hypervisor::history::ImageFile;
use outrider_hypervisor::paths::{is_same, is_within};
use outrider_hypervisor::{DiskFiles, StateKind, VmFiles};
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::PlannedFile;
use serde::{Deserialize, Serialize};

use self::rules::{DiskEvidence, KeepReason};
use self::sources::RestoredImage;
use crate::job::{JobContext, JobError};
use crate::restore::check::inputs::RestoreInputs;
use crate::restore::check::location::RestoreLocation;
use crate::restore::progress::file::{ProgressFile, REPLACED_FOLDER};
use crate::restore::write::takeover;
use crate::restore::{blocking, is_gone};

/// Extensions of the files beside a disk that track its changes.
const TRACKING_EXTENSIONS: [&str; 2] = ["rct", "mrt"];

const DISK_IS_IN_POINT: &str =
    "the restored disk replaces it; later writes and snapshots in this file are lost";
const CHECKPOINTS_END: &str = "the checkpoints and saved state of the replaced VM are removed";

/// What becomes of the disks of a replaced VM. It is recorded before the VM is stopped.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeletionPlan {
    delete: Vec<ImageFile>,
    /// The files of checkpoints, each with the path of the file in `delete` that it builds on. They are
    /// deleted with that file, and stay with it.
    #[serde(default)]
    children: Vec<(String, ImageFile)>,
    /// The other files of checkpoints, which the hypervisor should delete with the VM.
    #[serde(default)]
    checkpoint_files: Vec<PathBuf>,
    /// The folders that are empty afterwards, innermost first.
    #[serde(default)]
    folders: Vec<PathBuf>,
    /// With the reason for each.
    keep: Vec<(PathBuf, String)>,
    /// Whether the copy of the VM's definition, UEFI variables and TPM state is deleted at the end.
    deletes_definition: bool,
}

/// Decides on each file of `vm`. Changes nothing.
pub(crate) async fn plan(
    inputs: RestoreInputs<'_>,
    target: &RestoreLocation,
    vm: VmGuid,
    files: &VmFiles,
) -> Result<DeletionPlan, JobError> {
    let carried_images = target.progress.as_ref().and_then(|file| file.restored_images.clone());
    let restored_images = match carried_images {
        Some(images) => images,
        None => sources::restored_images(inputs.state_dir, vm).await,
    };
    let mut plan = decide(inputs, vm, files, &restored_images).await?;

    let old_folders = folders::of_vm(&target.name, files);
    let mut new_paths = target.folders();
    if inputs.renames_disks() {
        new_paths.extend(target.former_paths.values().cloned());
    }

    let mut removed_files = plan.disk_files();
    removed_files.extend(files.state.iter().map(|(file, _)| file.clone()));

    let find = move || folders::emptied(old_folders, vm, &removed_files, &new_paths);
    plan.folders = blocking(find).await?;
    Ok(plan)
}

async fn decide(
    inputs: RestoreInputs<'_>,
    vm: VmGuid,
    files: &VmFiles,
    restored_images: &[RestoredImage],
) -> Result<DeletionPlan, JobError> {
    let images = Vec::from_iter(files.disks.iter().map(|disk| disk.image.clone()));
    let used_images = inputs.hypervisor.files_in_use(&images, Some(vm)).await;
    let used_images = used_images.map_err(|error| error.to_string());
    let sources = sources::of_point(inputs.manifest, restored_images);

    let mut plan = DeletionPlan::without_disks(inputs, &files.state);
    for disk in &files.disks {
        let path = disk.image.clone();
        if blocking(move || is_gone(&path)).await? {
            continue;
        }

        let (image, backing) = identify(disk.clone()).await?;
        let is_backing = files.disks.iter().any(|other| other.backing.contains(&disk.image));
        let in_use = used_images
            .as_ref()
            .map(|images| is_backing || images.contains(&disk.image))
            .map_err(String::as_str);
        let evidence = DiskEvidence { disk, image: image.as_ref(), backing: &backing, in_use };

        match rules::source_of(&evidence, &sources, inputs.request) {
            Ok(source) if sources::still_holds(inputs, vm, disk, source.disk).await => {
                plan.children.extend(identify_children(disk.clone()).await?);
                plan.delete.extend(image);
            }
            Ok(_) => plan.keep_disk(disk, &KeepReason::OtherContent),
            Err(reason) => plan.keep_disk(disk, &reason),
        }
    }

    for file in files.disks.iter().flat_map(|disk| &disk.backing) {
        if plan.keep.iter().all(|(kept_file, _)| kept_file != file) {
            plan.keep.push((file.clone(), KeepReason::Backing.to_string()));
        }
    }
    Ok(plan)
}

impl DeletionPlan {
    fn without_disks(inputs: RestoreInputs<'_>, state: &[(PathBuf, StateKind)]) -> Self {
        let RestoreInputs { manifest, request, .. } = inputs;
        let is_in_point = state.iter().all(|(_, kind)| match kind {
            StateKind::Firmware(name) => manifest.config.iter().any(|file| file.name == *name),
            StateKind::Definition | StateKind::Checkpoint => true,
        });
        let checkpoint_files = state.iter().filter(|(_, kind)| *kind == StateKind::Checkpoint);

        Self {
            deletes_definition: is_in_point && !request.keeps_replaced_files(),
            checkpoint_files: checkpoint_files.map(|(file, _)| file.clone()).collect(),
            ..Self::default()
        }
    }

    fn keep_disk(&mut self, disk: &DiskFiles, reason: &KeepReason) {
        // The TPM may hold the key of a disk that stays.
        self.deletes_definition &= !reason.may_be_only_copy();

        self.keep.push((disk.image.clone(), reason.to_string()));
        for child in &disk.children {
            self.keep.push((child.clone(), KeepReason::Child(disk.image.clone()).to_string()));
        }
    }

    /// All files of the disks that are deleted, whether they exist or not.
    fn disk_files(&self) -> Vec<PathBuf> {
        let children = self.children.iter().map(|(_, child)| child);
        let images = children.chain(&self.delete).map(|image| Path::new(&image.path));

        images.flat_map(|image| tracking_files(image).chain([image.to_owned()])).collect()
    }

    /// The files that are still to be deleted, where they are now.
    pub(crate) fn pending_files(&self, folder: &Path, progress: &ProgressFile) -> Vec<PathBuf> {
        let disk_files = self.disk_files();
        let mut files =
            Vec::from_iter(disk_files.iter().map(|file| progress.renames.of_old(file).to_owned()));

        // Tracking files that did not make way belong to the restored disk.
        files.retain(|file| {
            !progress
                .renames
                .destinations()
                .any(|disk| tracking_files(disk).any(|own| own == *file))
        });

        if self.deletes_definition {
            files.extend(definition_copies(folder, progress));
        }
        files
    }

    pub(crate) fn deletes(&self, path: &Path) -> bool {
        self.delete.iter().any(|image| Path::new(&image.path) == path)
    }

    /// The existing files of the disk at `path`, its own last. `None` unless the plan deletes that very
    /// file, and those of its checkpoints. Blocks.
    pub(crate) fn files_of_disk(&self, path: &Path) -> Option<Vec<PathBuf>> {
        let disk = self.delete.iter().find(|image| is_same(Path::new(&image.path), path))?;

        let mut files = Vec::new();
        for image in self.children_of(disk).chain([disk]) {
            let path = Path::new(&image.path);
            if is_gone(path) {
                continue;
            }
            regular_file(path).filter(|now| now.is_proven(image))?;

            files.extend(tracking_files(path).filter(|file| !is_gone(file)));
            files.push(path.to_owned());
        }
        Some(files)
    }

    pub(crate) async fn keep_files_of_other_hosts(
        &mut self,
        context: &JobContext,
    ) -> Result<(), JobError> {
        let images = self.images();
        if !images.is_empty() {
            self.keep_used_files(&takeover::files_used_elsewhere(context, &images).await?);
        }
        Ok(())
    }

    fn images(&self) -> Vec<PathBuf> {
        self.delete.iter().map(|image| PathBuf::from(&image.path)).collect()
    }

    /// Keeps the disks that VMs of other hosts may use. Each comes with the coordinators' reason.
    pub(crate) fn keep_used_files(&mut self, used_files: &BTreeMap<String, String>) {
        self.keep_where(|image| used_files.get(&image.path).cloned().map(KeepReason::OtherHost));
    }

    /// Keeps all disks, because no recovery point has their present data.
    pub(crate) fn keep_unstored(&mut self, cause: String) {
        let reason = KeepReason::NotStored(cause);

        self.keep_where(|_| Some(reason.clone()));
    }

    /// The files that are kept because they may hold other disks by now.
    pub(crate) fn exchanged_disks(&self) -> Vec<PathBuf> {
        let other_content = KeepReason::OtherContent.to_string();
        let exchanged = self.keep.iter().filter(|(_, reason)| *reason == other_content);

        exchanged.map(|(file, _)| file.clone()).collect()
    }

    /// Keeps the files that an earlier plan has found exchanged.
    pub(crate) fn keep_exchanged(&mut self, files: &[PathBuf]) {
        let is_exchanged = |image: &ImageFile| files.contains(&PathBuf::from(&image.path));

        self.keep_where(|image| is_exchanged(image).then_some(KeepReason::OtherContent));
    }

    fn keep_where(&mut self, reason_of: impl Fn(&ImageFile) -> Option<KeepReason>) {
        for image in std::mem::take(&mut self.delete) {
            let Some(reason) = reason_of(&image) else {
                self.delete.push(image);
                continue;
            };

            let kept_files = self.kept_with_children(&image, &reason);
            self.keep.extend(kept_files);
            self.children.retain(|(base, _)| *base != image.path);
            self.folders.retain(|folder| !is_within(Path::new(&image.path), folder));
            self.deletes_definition = false;
        }
    }

    /// The decisions, for the operator. Blocks.
    pub(crate) fn list(&self, state: &[(PathBuf, StateKind)]) -> Vec<PlannedFile> {
        let mut files = Vec::new();
        let mut add = |path: &Path, action: &str, reason: &str| {
            files.push(PlannedFile {
                path: path.display().to_string(),
                action: action.into(),
                reason: reason.into(),
            });
        };

        for image in self.delete.iter().map(|image| Path::new(&image.path)) {
            add(image, "delete", DISK_IS_IN_POINT);
        }
        let children =
            Vec::from_iter(self.children.iter().map(|(_, child)| PathBuf::from(&child.path)));
        for child in &children {
            add(child, "delete", CHECKPOINTS_END);
        }
        for image in self.images().iter().chain(&children) {
            for file in tracking_files(image).filter(|file| file.exists()) {
                add(&file, "delete", "it tracks the changes of a deleted disk");
            }
        }

        let mut replaced =
            "the VM gets the settings, devices and state of the recovery point".to_owned();
        if !self.deletes_definition {
            replaced = format!(
                "{replaced}; a copy stays in {REPLACED_FOLDER:?}, in the restored VM's folder"
            );
        }
        for (file, kind) in state.iter().filter(|(file, _)| file.exists()) {
            match kind {
                StateKind::Checkpoint => add(file, "delete", CHECKPOINTS_END),
                StateKind::Definition | StateKind::Firmware(_) => add(file, "replace", &replaced),
            }
        }

        for folder in &self.folders {
            add(folder, "delete", "this folder of the replaced VM is empty afterwards");
        }
        for (file, reason) in &self.keep {
            add(file, "keep", reason);
        }
        files
    }
}

async fn identify(disk: DiskFiles) -> Result<(Option<ImageFile>, Vec<ImageFile>), JobError> {
    let read = move || {
        (regular_file(&disk.image), disk.backing.iter().map(|file| ImageFile::read(file)).collect())
    };
    Ok(blocking(read).await?)
}

/// The files of a disk's checkpoints, each with the path of that disk.
async fn identify_children(disk: DiskFiles) -> Result<Vec<(String, ImageFile)>, JobError> {
    let base = disk.image.display().to_string();
    let read = move || {
        Vec::from_iter(disk.children.iter().map(|child| (base.clone(), ImageFile::read(child))))
    };

    Ok(blocking(read).await?)
}

/// The identity of a file that is not a device, a link or a network address. Blocks.
fn regular_file(path: &Path) -> Option<ImageFile> {
    let is_regular = path.has_root() && path.symlink_metadata().is_ok_and(|file| file.is_file());
    is_regular.then(|| ImageFile::read(path))
}

/// The copies of the replaced VM's definition, UEFI variables and TPM state.
fn definition_copies(folder: &Path, progress: &ProgressFile) -> Vec<PathBuf> {
    let copies = progress.writes.iter().flatten().filter(|file| file.starts_with(REPLACED_FOLDER));

    copies.map(|file| folder.join(file)).collect()
}

/// Such as `os.vhdx.rct`.
fn tracking_files(image: &Path) -> impl Iterator<Item = PathBuf> {
    TRACKING_EXTENSIONS
        .into_iter()
        .map(move |extension| format!("{}.{extension}", image.display()).into())
}
