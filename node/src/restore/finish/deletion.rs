//! The one place that decides which files a restore deletes (promise 14). Plans and jobs both
//! ask here.
//!
//! | file | job |
//! | --- | --- |
//! | `rules` | the verdict on a disk, from the evidence (pure) |
//! | `sources` | the files that a recovery point was made from, and whether they still hold that disk |
//! | `execution` | checks the verdicts again, and deletes |
//! | `own_files` | what a failed restore or a test restore has written |

mod execution;
pub(crate) mod own_files;
mod rules;
pub(crate) mod sources;

use std::path::{Path, PathBuf};

use outrider_hypervisor::history::ImageFile;
use outrider_hypervisor::{DiskFiles, StateKind};
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::PlannedFile;
use serde::{Deserialize, Serialize};

use self::rules::{DiskEvidence, KeepReason};
use crate::job::JobError;
use crate::restore::blocking;
use crate::restore::check::inputs::RestoreInputs;
use crate::restore::progress::file::REPLACED_FOLDER;

/// Extensions of the files beside a disk that track its changes.
const TRACKING_EXTENSIONS: [&str; 2] = ["rct", "mrt"];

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
    /// With the reason for each.
    keep: Vec<(PathBuf, String)>,
    /// Whether the copy of the VM's definition, UEFI variables and TPM state is deleted at the end.
    deletes_definition: bool,
}

/// Decides on each file of `vm`, and lists them for the operator. Changes nothing.
pub(crate) async fn plan(
    inputs: RestoreInputs<'_>,
    vm: VmGuid,
) -> Result<(DeletionPlan, Vec<PlannedFile>), JobError> {
    let RestoreInputs { hypervisor, manifest, request, .. } = inputs;
    let files = hypervisor.vm_files(vm).await?;
    let images: Vec<PathBuf> = files.disks.iter().map(|disk| disk.image.clone()).collect();
    let in_use = hypervisor.files_in_use(&images, Some(vm)).await.map_err(|e| e.to_string());
    let sources = sources::of_point(inputs, vm).await;
    let is_in_point = |kind: &StateKind| match kind {
        StateKind::Firmware(name) => manifest.config.iter().any(|file| file.name == *name),
        StateKind::Definition | StateKind::Checkpoint => true,
    };
    let deletes_definition =
        !request.keeps_replaced_files() && files.state.iter().all(|(_, kind)| is_in_point(kind));
    let mut plan = DeletionPlan { deletes_definition, ..DeletionPlan::default() };
    for disk in &files.disks {
        let path = disk.image.clone();
        if blocking(move || is_gone(&path)).await? {
            continue;
        }
        let (image, backing) = identify(disk.clone()).await?;
        let is_backing = files.disks.iter().any(|other| other.backing.contains(&disk.image));
        let in_use = in_use
            .as_ref()
            .map(|used| is_backing || used.contains(&disk.image))
            .map_err(String::as_str);
        let evidence = DiskEvidence { disk, image: image.as_ref(), backing: &backing, in_use };
        let reason = match rules::source_of(&evidence, &sources, request) {
            Ok(source) if sources::still_holds(inputs, vm, disk, source.disk).await => {
                let children = disk.children.clone();
                let base = disk.image.display().to_string();
                let identify = move || -> Vec<_> {
                    children.iter().map(|child| (base.clone(), ImageFile::read(child))).collect()
                };
                plan.children.extend(blocking(identify).await?);
                plan.delete.extend(image);
                continue;
            }
            Ok(_) => KeepReason::OtherContent,
            Err(reason) => reason,
        };
        // The TPM may hold the key of a disk that stays.
        plan.deletes_definition &= !reason.may_be_only_copy();
        plan.keep.push((disk.image.clone(), reason.to_string()));
        for child in &disk.children {
            plan.keep.push((child.clone(), KeepReason::Child(disk.image.clone()).to_string()));
        }
    }
    let of_checkpoints = files.state.iter().filter(|(_, kind)| *kind == StateKind::Checkpoint);
    plan.checkpoint_files = of_checkpoints.map(|(file, _)| file.clone()).collect();
    for file in files.disks.iter().flat_map(|disk| &disk.backing) {
        if plan.keep.iter().all(|(kept, _)| kept != file) {
            plan.keep.push((file.clone(), KeepReason::Backing.to_string()));
        }
    }
    Ok(blocking(move || {
        let listed = plan.list(&files.state);
        (plan, listed)
    })
    .await?)
}

impl DeletionPlan {
    /// Blocks.
    fn list(&self, state: &[(PathBuf, StateKind)]) -> Vec<PlannedFile> {
        let mut files = Vec::new();
        let mut add = |path: &Path, action: &str, reason: &str| {
            files.push(PlannedFile {
                path: path.display().to_string(),
                action: action.into(),
                reason: reason.into(),
            });
        };
        for image in self.delete.iter().map(|image| Path::new(&image.path)) {
            add(
                image,
                "delete",
                "the recovery point holds this disk; later writes and snapshots in this file are lost",
            );
            for file in tracking_files(image).filter(|file| file.exists()) {
                add(&file, "delete", "it tracks the changes of a deleted disk");
            }
        }
        for (_, child) in &self.children {
            add(Path::new(&child.path), "delete", CHECKPOINTS_END);
        }
        let replaced = if self.deletes_definition {
            "the VM gets the settings and state of the recovery point".to_owned()
        } else {
            format!("a copy stays in {REPLACED_FOLDER:?}, in the restored VM's folder")
        };
        for (file, kind) in state.iter().filter(|(file, _)| file.exists()) {
            match kind {
                StateKind::Checkpoint => add(file, "delete", CHECKPOINTS_END),
                StateKind::Definition | StateKind::Firmware(_) => add(file, "replace", &replaced),
            }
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

/// The identity of a file that is not a device, a link or a network address. Blocks.
fn regular_file(path: &Path) -> Option<ImageFile> {
    let is_regular = path.has_root() && path.symlink_metadata().is_ok_and(|file| file.is_file());
    is_regular.then(|| ImageFile::read(path))
}

/// Blocks.
fn is_gone(path: &Path) -> bool {
    path.has_root()
        && path.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
}

/// Such as `os.vhdx.rct`.
fn tracking_files(image: &Path) -> impl Iterator<Item = PathBuf> {
    TRACKING_EXTENSIONS
        .into_iter()
        .map(move |extension| format!("{}.{extension}", image.display()).into())
}
