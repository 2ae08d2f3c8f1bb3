//! Deletes the files of a replaced VM once the restored one exists. Hours may have passed since the
//! plan, so each file has to be the planned one still, and unused. It can be repeated after a crash.

use std::path::{Path, PathBuf};

use outrider_hypervisor::history::ImageFile;
use outrider_hypervisor::paths::is_same;
use outrider_process::io::fs::sync_dir;

use super::rules::KeepReason;
use super::{DeletionPlan, definition_copies, regular_file, tracking_files};
use crate::job::JobError;
use crate::restore::check::belongings::REPLICATION_ENDS;
use crate::restore::progress::file::{ProgressFile, REPLACED_FOLDER, ReplacedVm};
use crate::restore::register::renames::DiskRenames;
use crate::restore::{VmRestore, blocking, is_gone, remove_file, remove_if_empty};

#[derive(Debug, Default, PartialEq, Eq)]
struct DeletionReport {
    deleted: Vec<String>,
    kept: Vec<(PathBuf, String)>,
    failed: Vec<PathBuf>,
}

impl VmRestore<'_> {
    /// Carries out the recorded plan, and names each disk in the job's notes.
    pub(crate) async fn remove_replaced(&mut self) -> Result<(), JobError> {
        let Some(replaced) = self.progress.replaced.clone() else { return Ok(()) };
        self.report_replacement(&replaced);

        if self.has_left_unstarted {
            self.leave_replaced_files().await;
            return Ok(());
        }

        let plan = self.progress.deletions.clone().unwrap_or_default();
        let renames = self.progress.renames.clone();
        let mut plan = blocking(move || plan.after(&renames)).await?;
        plan.keep_files_of_other_hosts(self.context).await?;

        let in_use = self.context.hypervisor.files_in_use(&plan.images(), None).await;
        let in_use = in_use.map_err(|error| error.to_string());

        let folder = self.target.folder.clone();
        let progress = self.progress.clone();
        let delete = move || {
            let attached = attached_files(&replaced, &progress.renames);
            let mut report = plan.delete_disks(&attached, &in_use);
            plan.delete_definition(&folder, &progress, &mut report);
            plan.list_checkpoint_files(&mut report);

            for folder in &plan.folders {
                remove_if_empty(folder);
            }
            report
        };

        self.context.lease.wait_to_mutate().await?;
        self.report_deletions(blocking(delete).await?);
        Ok(())
    }

    fn report_replacement(&mut self, replaced: &ReplacedVm) {
        for name in &replaced.checkpoints {
            self.warnings
                .push(format!("the checkpoint {name:?} of the VM that was replaced is gone"));
        }

        if replaced.was_replicated {
            self.warnings.push(format!("the replaced VM's {REPLICATION_ENDS}"));
        }

        let is_started = self.request.starts_vm() && !self.has_left_unstarted;
        self.remark(format!(
            "VM {:?} ({}), which {}, was replaced; the restored VM {}",
            replaced.name,
            replaced.vm,
            if replaced.ran { "was running" } else { "was off" },
            if is_started { "was started" } else { "was not started by the restore" }
        ));
    }

    fn report_deletions(&mut self, report: DeletionReport) {
        let DeletionReport { deleted, kept, failed } = report;

        // The operator knows a file by the path that it had.
        let renames = &self.progress.renames;
        let former_path = |path: String| {
            let displaced =
                renames.displaced().find(|(_, waiting_path)| *waiting_path == Path::new(&path));
            displaced.map_or(path, |(file, _)| file.display().to_string())
        };
        let deleted = Vec::from_iter(deleted.into_iter().map(former_path));

        let shared_disks =
            self.progress.replaced.iter().flat_map(|old_vm| old_vm.shared_disks.iter().flatten());
        let shared_paths = Vec::from_iter(shared_disks.map(|disk| PathBuf::from(&disk.path)));

        if !deleted.is_empty() {
            self.remark(format!(
                "these files of the replaced VM were removed: {}",
                deleted.join(", ")
            ));
        }

        for (file, reason) in kept {
            let text = format!("{} was kept: {reason}", file.display());
            if self.request.keeps_replaced_files() || shared_paths.contains(&file) {
                self.remark(text);
            } else {
                self.warnings.push(text);
            }
        }

        self.report_remaining(failed);
    }
}

impl DeletionPlan {
    /// The plan for the files where they are now. A rename may change the id of a file, but each was
    /// proven right before it, and has since been in a folder of this job. Blocks.
    fn after(mut self, renames: &DiskRenames) -> Self {
        let follow = |image: &mut ImageFile| {
            let path = renames.of_old(Path::new(&image.path));
            if path != Path::new(&image.path) {
                *image = ImageFile::read(path);
            }
        };

        self.delete.iter_mut().for_each(follow);
        for (base, child) in &mut self.children {
            *base = renames.of_old(Path::new(base)).display().to_string();
            follow(child);
        }
        self
    }

    /// `attached` are the disks that the VM had when it was stopped. Blocks.
    fn delete_disks(
        &self,
        attached: &[&Path],
        in_use: &Result<Vec<PathBuf>, String>,
    ) -> DeletionReport {
        let mut report = DeletionReport { kept: self.keep.clone(), ..DeletionReport::default() };

        for image in &self.delete {
            if let Some(reason) = objection(image, attached, in_use) {
                report.kept.extend(self.kept_with_children(image, &reason));
                continue;
            }

            for child in self.children_of(image) {
                delete_child(child, &mut report);
            }
            delete_image(image, &mut report);
        }

        for file in attached {
            if file.has_root() && !is_gone(file) && !self.mentions(file) {
                report.kept.push((file.to_path_buf(), KeepReason::Changed.to_string()));
            }
        }
        report
    }

    /// Deletes the copy of the replaced VM's definition, unless a kept disk may need it. Blocks.
    fn delete_definition(
        &self,
        folder: &Path,
        progress: &ProgressFile,
        report: &mut DeletionReport,
    ) {
        let copy_folder = folder.join(REPLACED_FOLDER);

        if self.deletes_definition && report.kept == self.keep {
            let copies = definition_copies(folder, progress);
            report.failed.extend(copies.into_iter().filter(|file| !remove_file(file)));
            remove_if_empty(&copy_folder);
        } else if copy_folder.exists() {
            let reason = "it has the definition, UEFI variables and TPM state of the replaced VM";
            report.kept.push((copy_folder, reason.into()));
        }
    }

    /// The hypervisor may have merged the files of checkpoints when it removed the VM. Blocks.
    fn list_checkpoint_files(&self, report: &mut DeletionReport) {
        report.kept.retain(|(file, _)| !is_gone(file));

        for file in self.checkpoint_files.iter().filter(|file| file.is_file()) {
            report.kept.push((file.clone(), KeepReason::OfCheckpoint.to_string()));
        }
    }

    pub(super) fn kept_with_children(
        &self,
        image: &ImageFile,
        reason: &KeepReason,
    ) -> Vec<(PathBuf, String)> {
        let path = PathBuf::from(&image.path);
        let child_reason = KeepReason::Child(path.clone());

        let mut files = vec![(path, reason.to_string())];
        for child in self.children_of(image) {
            files.push((PathBuf::from(&child.path), child_reason.to_string()));
        }
        files
    }

    fn mentions(&self, file: &Path) -> bool {
        let children = self.children.iter().map(|(_, child)| child);
        let deleted_files = self.delete.iter().chain(children).map(|image| Path::new(&image.path));
        let kept_files = self.keep.iter().map(|(path, _)| path.as_path());

        deleted_files.chain(kept_files).any(|planned_file| is_same(planned_file, file))
    }

    pub(super) fn children_of<'p>(
        &'p self,
        image: &'p ImageFile,
    ) -> impl Iterator<Item = &'p ImageFile> {
        self.children.iter().filter(|(base, _)| *base == image.path).map(|(_, child)| child)
    }
}

fn attached_files<'a>(replaced: &'a ReplacedVm, renames: &'a DiskRenames) -> Vec<&'a Path> {
    let disks = replaced.disks.iter().map(|(_, file)| file);
    let mut files = Vec::from_iter(
        disks.chain(replaced.chains.iter().flatten()).map(|file| renames.of_old(file)),
    );

    // A disk that was missing has left its path to the restored one.
    files.retain(|file| !renames.destinations().any(|restored| is_same(restored, file)));

    files.sort();
    files.dedup();
    files
}

/// Deletes a checkpoint's file, unless the hypervisor has merged it. Blocks.
fn delete_child(child: &ImageFile, report: &mut DeletionReport) {
    let path = Path::new(&child.path);
    if is_gone(path) {
        return;
    }

    if regular_file(path).is_some_and(|now| now.is_proven(child)) {
        delete_image(child, report);
    } else {
        report.kept.push((path.to_owned(), KeepReason::Changed.to_string()));
    }
}

/// Deletes a disk file durably, with the files that track its changes. Blocks.
fn delete_image(image: &ImageFile, report: &mut DeletionReport) {
    let path = Path::new(&image.path);
    if !remove_file(path) {
        report.failed.push(path.to_owned());
        return;
    }

    report.deleted.push(image.path.clone());
    report.failed.extend(tracking_files(path).filter(|file| !remove_file(file)));

    if let Some(Err(error)) = path.parent().filter(|folder| folder.exists()).map(sync_dir) {
        tracing::warn!(%error, "a deleted disk may reappear after a power cut");
    }
}

/// Why a planned deletion no longer holds. Blocks.
fn objection(
    image: &ImageFile,
    attached: &[&Path],
    in_use: &Result<Vec<PathBuf>, String>,
) -> Option<KeepReason> {
    let path = Path::new(&image.path);
    if is_gone(path) {
        // An earlier attempt has deleted it.
        return None;
    }

    // QEMU's command line may name an image by a relative path.
    let is_attached = attached.iter().any(|file| {
        is_same(file, path) || file.is_relative() && file.file_name() == path.file_name()
    });
    if !is_attached || !regular_file(path).is_some_and(|now| now.is_proven(image)) {
        return Some(KeepReason::Changed);
    }

    match in_use {
        Ok(used) => used.iter().any(|file| file == path).then_some(KeepReason::InUse),
        Err(why) => Some(KeepReason::UseUnknown(why.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_was_exchanged_or_put_to_use_since_the_plan_stays() {
        let dir = tempfile::tempdir().expect("a folder");
        let files = ["own", "exchanged", "used", "added", "detached", "spare"]
            .map(|name| dir.path().join(name));
        for file in &files {
            std::fs::write(file, b"x").expect("written");
        }
        let [own, exchanged, used, added, detached, spare] = files.each_ref().map(PathBuf::as_path);
        let delete = [own, exchanged, used, detached].map(ImageFile::read).into();
        let plan = DeletionPlan { delete, ..DeletionPlan::default() };
        std::fs::rename(spare, exchanged).expect("exchanged");
        let attached = [own, exchanged, used, added];

        assert_eq!(plan.delete_disks(&attached, &Err("no answer".into())).kept.len(), 5);
        assert!(own.exists());
        let in_use = Ok(vec![used.to_owned()]);
        let report = plan.delete_disks(&attached, &in_use);
        let kept: Vec<&Path> = report.kept.iter().map(|(file, _)| file.as_path()).collect();
        assert_eq!(kept, [exchanged, used, detached, added]);
        assert!(!own.exists() && kept.iter().all(|file| file.exists()));
        assert_eq!(plan.delete_disks(&attached, &in_use), report, "repeated after a crash");
    }
}
