//! Removes what a restore wrote into the folder of its VM, and nothing else: a restore can take hours,
//! and other programs and users may put files there meanwhile.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use outrider_hypervisor::paths::is_same;
use outrider_process::io::fs::{is_plain_folder, remove_empty_folder};

use crate::job::JobError;
use crate::restore::progress::file::{
    PARTIAL_PROGRESS_FILE, PROGRESS_FILE, ProgressFile, REPLACED_FOLDER,
};
use crate::restore::{
    CHECKPOINTS_FOLDER, DEFINITION_FOLDER, DISKS_FOLDER, disks_in, remove_if_empty,
};

/// A VM creates logs, sockets and state in its folder, but no such files.
const DISK_EXTENSIONS: [&str; 7] = ["vhdx", "vhd", "qcow2", "raw", "img", "vmdk", "iso"];

/// Removes the files that the progress file lists, the progress file itself last, and the folders that
/// are empty then. Returns whether `folder` is gone: it stays if it holds anything else. Blocks.
///
/// # Errors
/// A file could not be removed. The progress file is still there, so this can be repeated.
pub(crate) fn remove(folder: &Path, progress: &ProgressFile) -> Result<bool, JobError> {
    // A progress file without `writes` lists only the disks.
    let disks = progress.disks.iter().chain(progress.unfinished.iter().map(|disk| &disk.name));
    let disks = disks.map(|name| Path::new(DISKS_FOLDER).join(name));
    for file in progress.writes.iter().flatten().cloned().chain(disks) {
        let file = folder.join(file);
        gone(&file, std::fs::remove_file(&file))?;
    }
    for part in [DISKS_FOLDER, DEFINITION_FOLDER, CHECKPOINTS_FOLDER, REPLACED_FOLDER] {
        remove_empty(&folder.join(part));
    }
    for disk_folder in progress.disk_folders.values() {
        remove_empty(&disk_folder.join(DISKS_FOLDER));
    }
    for folder in disk_folders(folder, progress) {
        remove_if_empty(&folder);
    }
    for file in [PARTIAL_PROGRESS_FILE, PROGRESS_FILE].map(|name| folder.join(name)) {
        gone(&file, std::fs::remove_file(&file))?;
    }
    Ok(remove_empty_folder(folder).is_ok())
}

/// The folders that the restore has made for disks, innermost first.
pub(crate) fn disk_folders(folder: &Path, progress: &ProgressFile) -> Vec<PathBuf> {
    let waiting_paths = progress.renames.displaced().map(|(_, waiting_path)| waiting_path);
    let mut folders =
        Vec::from_iter(waiting_paths.filter_map(|path| path.parent()).map(PathBuf::from));

    folders.push(folder.join(DISKS_FOLDER));
    for disk_folder in progress.disk_folders.values() {
        folders.extend([disks_in(disk_folder), disk_folder.clone()]);
    }
    folders.extend_from_slice(&progress.new_parents);

    folders.sort_by(|first, second| second.cmp(first));
    folders.dedup();
    folders
}

/// The note about a folder that [`remove`] left.
pub(crate) fn others(folder: &Path) -> String {
    format!(
        "the folder {} stays, because it holds files that the restore did not write",
        folder.display()
    )
}

/// Removes the folder of a test restore with what its VM wrote, and the progress file last. Returns the
/// disks and links to folders that stay, because others have put them there or attached them. Blocks.
pub(crate) fn remove_test_folder(
    folder: &Path,
    progress: &ProgressFile,
    attached: &[PathBuf],
) -> Result<Vec<PathBuf>, JobError> {
    let is_foreign = |file: &Path| {
        let is_disk = file.extension().is_some_and(|found| {
            DISK_EXTENSIONS.iter().any(|disk| found.eq_ignore_ascii_case(disk))
        });
        let is_written = progress.writes.iter().flatten().any(|own| folder.join(own) == file);
        is_disk && !is_written || attached.iter().any(|disk| is_same(disk, file))
    };
    let mut folders = vec![folder.to_owned()];
    let mut kept = Vec::new();
    let mut next = 0;
    while let Some(dir) = folders.get(next).cloned() {
        next += 1;
        for entry in std::fs::read_dir(&dir).map_err(JobError::file("look into", &dir))? {
            let path = entry.map_err(JobError::file("look into", &dir))?.path();
            if is_plain_folder(&path) {
                folders.push(path);
            } else if path.is_dir() || is_foreign(&path) {
                kept.push(path);
            } else if path != folder.join(PROGRESS_FILE) {
                gone(&path, std::fs::remove_file(&path))?;
            }
        }
    }
    for dir in folders.iter().rev() {
        if dir == folder {
            let last = folder.join(PROGRESS_FILE);
            gone(&last, std::fs::remove_file(&last))?;
        }
        if !kept.iter().any(|file| file.starts_with(dir)) {
            gone(dir, remove_empty_folder(dir))?;
        }
    }
    Ok(kept)
}

fn gone(path: &Path, removed: io::Result<()>) -> Result<(), JobError> {
    match removed {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(JobError::file("remove", path)(e)),
        _ => Ok(()),
    }
}

/// Removes a folder if neither it nor its subfolders hold a file. Hypervisors make empty subfolders.
fn remove_empty(folder: &Path) {
    if !is_plain_folder(folder) {
        return;
    }

    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        remove_empty(&entry.path());
    }
    remove_if_empty(folder);
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::{JobId, PointId};

    use super::*;

    #[test]
    fn the_disks_and_folders_on_other_volumes_go_too() {
        let dir = tempfile::tempdir().expect("a folder");
        let [folder, other_folder] = ["1/sql", "2/sql"].map(|name| dir.path().join(name));
        let disk = other_folder.join(DISKS_FOLDER).join("data.vhdx");
        std::fs::create_dir_all(&folder).expect("made");
        std::fs::create_dir_all(other_folder.join(DISKS_FOLDER)).expect("made");
        std::fs::write(&disk, b"half").expect("written");

        let mut progress = ProgressFile::new(JobId::random(), PointId::random());
        progress.disk_folders.insert("1".into(), other_folder.clone());
        progress.will_write([disk]);
        progress.save(&folder).expect("written");

        assert!(remove(&folder, &progress).expect("removed"));
        assert!(!folder.exists() && !other_folder.exists());
    }

    #[test]
    fn what_others_put_beside_a_restore_stays_and_all_that_it_wrote_goes() {
        let dir = tempfile::tempdir().expect("a folder");
        let folder = dir.path().join("web");
        let write = |name: &str| {
            let file = folder.join(name);
            std::fs::create_dir_all(file.parent().expect("a parent")).expect("made");
            std::fs::write(file, b"x").expect("written");
        };
        let own = ["Virtual Hard Disks/os.vhdx", "Virtual Machines/a.vmcx", "Replaced VM/b.vmcx"];
        let mut progress = ProgressFile::new(JobId::random(), PointId::random());
        progress.will_write(own.map(PathBuf::from));
        // It was given up before it had written all.
        progress.will_write([PathBuf::from("Virtual Hard Disks/data.vhdx")]);
        let begin = || {
            own.into_iter().for_each(write);
            std::fs::create_dir_all(folder.join("Virtual Machines/empty")).expect("made");
            progress.save(&folder).expect("written");
        };
        begin();
        assert!(remove(&folder, &progress).expect("removed") && !folder.exists());

        begin();
        let foreign = ["Virtual Hard Disks/another vm.vhdx", "notes.txt"];
        foreign.into_iter().for_each(write);
        assert!(!remove(&folder, &progress).expect("removed"));
        assert!(foreign.iter().all(|name| folder.join(name).exists()));
        assert!(own.iter().all(|name| !folder.join(name).exists()));
        assert!(!folder.join(PROGRESS_FILE).exists() && !folder.join("Virtual Machines").exists());

        let older =
            ProgressFile { writes: None, disks: vec!["os.vhdx".into()], ..progress.clone() };
        begin();
        assert!(!remove(&folder, &older).expect("removed") && !folder.join(own[0]).exists());
        assert!(foreign.iter().all(|name| folder.join(name).exists()));
    }
}
