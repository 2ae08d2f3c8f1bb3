//! The rules for the disks of a restored VM.

use std::path::{Path, PathBuf};

use super::Outcome;
use crate::ViolationKind::{DiskAttached, DiskConverted, DiskDetached, DiskMoved, PlanNotFollowed};
use crate::{Disk, Violation, Vm};

pub(super) fn check(outcome: &Outcome) -> Vec<Violation> {
    let Some(restored) = outcome.restored else { return Vec::new() };
    let point = &outcome.restore.point;
    let mut violations = Vec::new();

    for (slot, original) in point.disks.iter().filter(|(_, disk)| disk.is_captured) {
        if let Some(disk) = restored.disks.get(slot) {
            violations.extend(check_written_disk(outcome, restored, slot, original, disk));
        } else {
            let path = original.path.display();
            let detail = format!("{} lacks {path} of its recovery point", restored.name);
            violations.push(DiskDetached.with(detail));
        }
    }

    violations.extend(check_other_disks(outcome, restored));
    violations
}

/// `disk` was written from `original`, which the point has in the same slot.
fn check_written_disk(
    outcome: &Outcome,
    restored: &Vm,
    slot: &str,
    original: &Disk,
    disk: &Disk,
) -> Vec<Violation> {
    let plan = &outcome.restore.plan;
    let path = disk.path.display();
    let mut violations = Vec::new();

    // Of a disk with checkpoints, the plan names the differencing disk that the VM writes to.
    let is_beside =
        |file: &PathBuf| restored.files.contains(file) && file.parent() == disk.path.parent();
    let planned_disk =
        plan.disks.iter().find(|line| line.path == disk.path || is_beside(&line.path));
    if planned_disk.is_none() {
        violations.push(PlanNotFollowed.with(format!("the plan has no disk {path}")));
    }

    let is_converted = planned_disk.is_some_and(|planned_disk| planned_disk.is_converted);
    let has_same_format = disk.kind == original.kind && disk.block_bytes == original.block_bytes;
    if disk.size_bytes != original.size_bytes || !(has_same_format || is_converted) {
        violations.push(DiskConverted.with(format!("{original:?} came back as {disk:?}")));
    }

    let has_new_extension = is_converted || planned_disk.is_some_and(|line| line.is_instant);
    let has_chosen_folder = planned_disk.is_some_and(|planned_disk| planned_disk.has_chosen_folder);
    if let Some(old) = outcome.old.filter(|_| !has_chosen_folder) {
        // The disk may have been moved or renamed since the backup.
        let former_paths =
            [original, old.disks.get(slot).unwrap_or(original)].map(|disk| &disk.path);
        let has_name = former_paths.iter().any(|former| {
            former.file_name() == disk.path.file_name()
                || has_new_extension && former.file_stem() == disk.path.file_stem()
        });
        let mut former_folders = former_paths.iter().filter_map(|former| home_folder(former));

        if !has_name || !former_folders.any(|folder| disk.path.starts_with(folder)) {
            let detail = format!("{} came back as {path}", former_paths[1].display());
            violations.push(DiskMoved.with(detail));
        }
    }
    violations
}

/// The folder of a disk, without the one that an earlier restore has made for it there.
fn home_folder(disk: &Path) -> Option<&Path> {
    let folder = disk.parent()?;
    let is_of_restore = folder.file_name()?.to_string_lossy().contains(" (restored");
    if is_of_restore { folder.parent() } else { Some(folder) }
}

/// The disks that the point does not hold are those of the predecessor, in any slot.
fn check_other_disks(outcome: &Outcome, restored: &Vm) -> Vec<Violation> {
    let plan = &outcome.restore.plan;
    let point = &outcome.restore.point;
    let name = &restored.name;

    let is_written = |slot: &String| point.disks.get(slot).is_some_and(|disk| disk.is_captured);
    let is_announced = |path: &Path| plan.warns_of(&path.to_string_lossy());

    let former_disks = outcome.predecessor().into_iter().flat_map(|vm| &vm.disks);
    let expected_paths: Vec<&Path> = former_disks
        .filter(|(slot, disk)| !(disk.is_captured && is_written(slot)))
        .map(|(_, disk)| disk.path.as_path())
        .collect();
    let attached_paths: Vec<&Path> = (restored.disks.iter())
        .filter(|(slot, _)| !is_written(slot))
        .map(|(_, disk)| disk.path.as_path())
        .collect();

    let mut violations = Vec::new();
    for path in &expected_paths {
        if !attached_paths.contains(path) && !is_announced(path) {
            violations.push(DiskDetached.with(format!("{name} has lost {}", path.display())));
        }
    }
    for path in &attached_paths {
        if !expected_paths.contains(path) && !is_announced(path) {
            violations.push(DiskAttached.with(format!("{name} has gained {}", path.display())));
        }
    }
    violations
}
