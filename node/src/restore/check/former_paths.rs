//! Finds the path that each disk of a replaced or lost VM had, and has the disk written below that
//! folder. `register::renames` then gives it the path itself, if it can.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use outrider_hypervisor::DiskFiles;
use outrider_hypervisor::history::{DiskHistory, ImageFile};
use outrider_hypervisor::paths::{is_same, is_within};
use outrider_proto::manifest::{DiskManifest, Manifest};

use super::inputs::RestoreInputs;
use super::location::{RestoreLocation, free_restored_folder};
use crate::job::JobError;
use crate::restore::files::is_restored_folder;
use crate::restore::finish::deletion::sources;
use crate::restore::progress::file::PROGRESS_FILE;
use crate::restore::{blocking, is_gone};

/// Adds the former paths to a location that no attempt has begun yet.
pub(super) async fn assign(
    inputs: RestoreInputs<'_>,
    mut target: RestoreLocation,
) -> Result<RestoreLocation, JobError> {
    let RestoreInputs { hypervisor, manifest, request, .. } = inputs;
    let returns =
        target.replaces.is_some() || request.is_recovery || request.named_replacement().is_some();
    if !returns || request.is_test() || request.destination.named_folder().is_some() {
        return Ok(target);
    }

    let old_disks = match target.replaces {
        Some(old_vm) => hypervisor.vm_files(old_vm).await?.disks,
        None => Vec::new(),
    };
    let counterparts = counterparts(manifest, &old_disks);

    let mut paths = Vec::new();
    for disk in &manifest.disks {
        let present_path = counterparts.get(disk.slot.as_str()).map(|old| old.image.clone());
        let path = present_path.or_else(|| recorded_path(manifest, disk));
        paths.extend(path.map(|path| (disk.slot.clone(), path)));
    }

    blocking(move || {
        for (slot, path) in paths {
            write_near(&mut target, slot, path)?;
        }
        Ok(target)
    })
    .await?
}

/// By the slots of the recovery point, the disks of the replaced VM that its disks succeed. A disk may
/// have changed its path, its id or its slot since the backup, and copies of a file share their id.
pub(crate) fn counterparts<'a>(
    manifest: &'a Manifest,
    old_disks: &'a [DiskFiles],
) -> BTreeMap<&'a str, &'a DiskFiles> {
    type Match<'m> = &'m dyn Fn(&DiskManifest, &DiskFiles) -> bool;
    let has_path: Match<'_> =
        &|disk, old| recorded_path(manifest, disk).is_some_and(|path| is_same(&path, &old.image));
    let has_id: Match<'_> = &|disk, old| old.id == Some(disk.disk_id);
    let has_slot: Match<'_> = &|disk, old| old.slot.eq_ignore_ascii_case(&disk.slot);
    let has_both: Match<'_> = &|disk, old| has_id(disk, old) && has_slot(disk, old);

    let mut unmatched_disks = Vec::from_iter(old_disks.iter().filter(|old| !old.shared));
    let mut pairs = BTreeMap::new();

    // The path comes first, because libvirt and QEMU derive the id from the slot.
    for matches in [has_path, has_both, has_id, has_slot] {
        for disk in &manifest.disks {
            let position = unmatched_disks.iter().position(|old| matches(disk, old));
            if let Some(position) = position.filter(|_| !pairs.contains_key(disk.slot.as_str())) {
                pairs.insert(disk.slot.as_str(), unmatched_disks.remove(position));
            }
        }
    }
    pairs
}

/// The file that the backup read.
pub(crate) fn recorded_path(manifest: &Manifest, disk: &DiskManifest) -> Option<PathBuf> {
    let mut files = sources::recorded(manifest, disk.disk_id);

    // Copies of a file share their id.
    files.sort_by_key(|file| !Path::new(&file.path).ends_with(&disk.file_name));
    files.into_iter().next().map(|file| file.path.into())
}

/// Whether a VM's top image was a backing file of this disk at the backup, and has become the disk
/// since, as by `virsh blockcommit`.
///
/// A template is a backing file, too. So an image counts only if it has been written to since, and
/// only at the top of a chain: below another image, it may be the template of another clone.
pub(crate) async fn has_become_disk(
    manifest: &Manifest,
    disk: &DiskManifest,
    top_image: &Path,
) -> Result<bool, JobError> {
    let backing_files = recorded_backing_files(manifest, disk);
    let path = top_image.to_owned();

    Ok(blocking(move || backing_files.iter().any(|file| is_written_since(file, &path))).await?)
}

/// The files below the one of [`recorded_path`]. Hyper-V's disks are known by their ids instead.
fn recorded_backing_files(manifest: &Manifest, disk: &DiskManifest) -> Vec<ImageFile> {
    let mut files = Vec::new();
    for history in sources::recorded_histories(manifest, disk.disk_id) {
        if let DiskHistory::Qemu(history) = history {
            files.extend(history.images.into_iter().skip(1));
        }
    }
    files
}

/// Whether `path` is that very file, and has changed since the backup. Blocks.
fn is_written_since(recorded: &ImageFile, path: &Path) -> bool {
    let Ok(metadata) = path.metadata() else { return false };
    let recorded_time = UNIX_EPOCH + Duration::from_nanos(recorded.modified_ns);
    let has_changed =
        recorded.modified_ns != 0 && metadata.modified().is_ok_and(|time| time != recorded_time);

    has_changed && !metadata.permissions().readonly() && ImageFile::read(path).is_proven(recorded)
}

/// Records a former path, if it is on the volume that the plan has given the disk. Blocks.
fn write_near(target: &mut RestoreLocation, slot: String, path: PathBuf) -> Result<(), JobError> {
    let planned_folder = target.disk_folders.get(&slot).unwrap_or(&target.folder);
    let is_on_planned_volume =
        planned_folder.parent().is_some_and(|volume| is_within(&path, volume));

    // Another restore removes the files in its folder by their names.
    let is_in_other_restore =
        path.ancestors().skip(1).take(2).any(|folder| folder.join(PROGRESS_FILE).exists());
    let is_file = path.is_file() || is_gone(&path);
    let Some(folder) = path.parent().filter(|_| is_on_planned_volume && is_file) else {
        return Ok(());
    };
    if is_in_other_restore {
        return Ok(());
    }

    // The folder of a lost VM may be missing, and then is the planned one.
    if !is_within(folder, planned_folder) {
        // One such folder is not made in another, or each restore would lengthen the path.
        let parent = folder.parent().filter(|_| is_restored_folder(folder)).unwrap_or(folder);
        target.disk_folders.insert(slot.clone(), free_restored_folder(parent, &target.name)?);
    }
    target.former_paths.insert(slot, path);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::check::location::tests::manifest;
    use crate::restore::write::disk_files::tests::disk;

    /// The folder in which a disk with this former path is written, relative to its volume.
    fn written_in(volume: &Path, former_path: &str) -> Option<PathBuf> {
        let mut target = RestoreLocation {
            name: "web".into(),
            folder: volume.join("web"),
            disk_folders: BTreeMap::new(),
            former_paths: BTreeMap::new(),
            replaces: None,
            progress: None,
            unfinished: false,
            claimed: false,
        };
        write_near(&mut target, "0".into(), volume.join(former_path)).expect("a folder");

        target.former_paths.get("0")?;
        let folder = target.disk_folders.get("0").unwrap_or(&target.folder);
        Some(folder.strip_prefix(volume).expect("on the volume").to_owned())
    }

    #[test]
    fn a_disk_is_written_below_its_former_folder_and_never_deeper() {
        let dir = tempfile::tempdir().expect("a folder");
        let volume = dir.path();
        std::fs::create_dir_all(volume.join("vms/web (restored)")).expect("made");
        std::fs::create_dir(volume.join("failed")).expect("made");
        std::fs::write(volume.join("failed").join(PROGRESS_FILE), b"").expect("written");

        for (former_path, folder) in [
            ("Production/os.vhdx", Some("Production/web (restored)")),
            ("vms/os.vhdx", Some("vms/web (restored 2)")),
            ("vms/web (restored)/os.vhdx", Some("vms/web (restored 2)")),
            ("web/Virtual Hard Disks/os.vhdx", Some("web")),
            ("failed/Virtual Hard Disks/os.vhdx", None),
            ("/another volume/os.vhdx", None),
        ] {
            assert_eq!(written_in(volume, former_path), folder.map(PathBuf::from), "{former_path}");
        }
    }

    /// Wine gives a file a new time of creation with each change. Windows has no backing files.
    #[cfg(unix)]
    #[test]
    fn a_backing_file_becomes_the_disk_only_by_being_written_to() {
        let dir = tempfile::tempdir().expect("a folder");
        let [base, other] = ["base", "other"].map(|name| dir.path().join(name));
        std::fs::write(&other, b"").expect("written");
        let file = std::fs::File::create(&base).expect("created");

        file.set_modified(UNIX_EPOCH + Duration::from_secs(1)).expect("dated");
        let recorded = ImageFile { modified_ns: 1_000_000_000, ..ImageFile::read(&base) };
        assert!(!is_written_since(&recorded, &base), "an untouched template");

        file.set_modified(UNIX_EPOCH + Duration::from_secs(2)).expect("dated");
        assert!(is_written_since(&recorded, &base));
        assert!(!is_written_since(&ImageFile { modified_ns: 0, ..recorded.clone() }, &base));

        let mut permissions = file.metadata().expect("read").permissions();
        permissions.set_readonly(true);
        file.set_permissions(permissions).expect("protected");
        assert!(!is_written_since(&recorded, &base), "a template that was updated");

        std::fs::rename(&base, dir.path().join("old")).expect("renamed");
        std::fs::rename(&other, &base).expect("renamed");
        assert!(!is_written_since(&recorded, &base), "another file at its path");
    }

    #[test]
    fn each_old_disk_is_the_counterpart_of_at_most_one_disk() {
        let mut manifest = manifest();
        manifest.disks = vec![disk("a", &[1]), disk("b", &[1]), disk("c", &[1])];
        let old_disk = |slot: &str, id| DiskFiles { slot: slot.into(), id, ..DiskFiles::default() };

        // The second disk has moved to the slot of the first, and a shared disk has that of the third.
        let old_disks = [
            old_disk("a", Some(manifest.disks[1].disk_id)),
            DiskFiles { shared: true, ..old_disk("c", None) },
        ];
        let pairs = counterparts(&manifest, &old_disks);
        assert_eq!(Vec::from_iter(pairs), [("b", &old_disks[0])]);
    }
}
