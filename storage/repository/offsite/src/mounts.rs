//! Examines a folder before it becomes a target. While its share or disk is not mounted, copies
//! would go to the storage node's own disk, and be lost with it.

use std::path::{Path, PathBuf};

use outrider_process::io::fs::FsError;
use outrider_proto::rpc::ProbeWork;
use outrider_proto::target::TargetUrl;

use crate::store::deadline::with_deadline;
use crate::store::folder::identity_of;
use crate::{OffsiteError, TargetConfig};

/// Their file systems belong to the machine.
const SYSTEM_FOLDERS: [&str; 4] = ["/", "/run", "/tmp", "/var"];
/// Folders in these are meant to be mount points.
const MOUNT_FOLDERS: [&str; 3] = ["/media", "/mnt", "/run/media"];

/// A folder that may become a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FolderReport {
    /// If not, [`crate::initialize`] creates it.
    pub exists: bool,
    /// Whether it has an identity for this fabric.
    pub is_enrolled: bool,
    /// Whether it shares a file system with the operating system or the node's data.
    pub is_local: bool,
}

/// Checks that the folder of `config` is mounted and writable. It leaves nothing there.
///
/// # Errors
/// [`OffsiteError`], especially [`OffsiteError::NotMounted`].
pub async fn examine_folder(
    config: &TargetConfig,
    work: ProbeWork,
    data_dir: PathBuf,
) -> Result<FolderReport, OffsiteError> {
    let (folder, fabric) = (config.url.to_string(), config.fabric.to_string());
    with_deadline(config, move |_| {
        let path = Path::new(&folder);
        let nearest = nearest_existing(path);
        let is_disk = !work.disks.is_empty();
        if is_disk && !is_searched(path, &work.disks) {
            let problem = "a disk has to be mounted at a folder of the target's address, or \
                           directly below one";
            return Err(OffsiteError::Settings { target: folder, problem });
        }
        let is_local = is_on_system_volume(nearest)
            || shares_device(&data_dir, nearest)
            || is_disk && is_vacant(path);
        let is_enrolled = identity_of(&path.join(fabric)).is_some();
        if is_local
            && !is_enrolled
            && let Some(finding) = objection(path, nearest, &work)
        {
            return Err(OffsiteError::NotMounted { folder, finding });
        }
        if !is_enrolled {
            tempfile::tempfile_in(nearest).map_err(FsError::io("write in", nearest))?;
        }
        Ok(FolderReport { exists: nearest == path, is_enrolled, is_local })
    })
    .await
}

/// Why an absolute path looks like the place of a disk or share that is not mounted, by the rule of
/// [`examine_folder`]. Blocks.
#[must_use]
pub fn missing_mount(path: &Path) -> Option<&'static str> {
    let nearest = nearest_existing(path);
    objection(path, nearest, &ProbeWork::default()).filter(|_| is_on_system_volume(nearest))
}

fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|it| it.exists()).unwrap_or(path)
}

fn is_on_system_volume(path: &Path) -> bool {
    SYSTEM_FOLDERS.iter().any(|folder| shares_device(Path::new(folder), path))
}

/// Why a local folder is not what the operator means. `nearest` is the part of its path that exists.
fn objection(path: &Path, nearest: &Path, work: &ProbeWork) -> Option<&'static str> {
    let is_empty = std::fs::read_dir(nearest).is_ok_and(|mut it| it.next().is_none());
    let is_strict = work.allow_local == Some(false);
    let table = std::fs::read_to_string("/etc/fstab").unwrap_or_default();
    let mut usual = MOUNT_FOLDERS.iter().map(Path::new);
    if work.allow_local == Some(true) {
        None
    } else if nearest != path && (is_strict || is_empty || path.parent() != Some(nearest)) {
        Some("does not exist")
    } else if !work.disks.is_empty()
        || usual.any(|it| path.starts_with(it) && shares_device(it, nearest))
        || mount_points(&table).any(|it| path.starts_with(&it) && lacks_mount(&it))
    {
        Some("nothing is mounted there")
    } else {
        (is_strict && is_empty).then_some("is empty")
    }
}

/// The second fields of `fstab`.
fn mount_points(table: &str) -> impl Iterator<Item = PathBuf> {
    let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    entries.filter_map(|line| Some(line.split_whitespace().nth(1)?.replace("\\040", " ").into()))
}

fn lacks_mount(path: &Path) -> bool {
    path.parent().is_some_and(|parent| !path.exists() || shares_device(parent, path))
}

/// Whether nothing is mounted at a folder, while something is beside it.
fn is_vacant(path: &Path) -> bool {
    let mut siblings = path.parent().into_iter().flat_map(std::fs::read_dir).flatten().flatten();
    lacks_mount(path) && siblings.any(|it| it.path().is_dir() && !lacks_mount(&it.path()))
}

/// Whether a search for the disks of a target looks at this folder.
fn is_searched(path: &Path, disks: &str) -> bool {
    let Ok(TargetUrl::Disks(parents)) = disks.parse() else { return false };
    parents.iter().map(Path::new).any(|parent| {
        let mut below = std::fs::read_dir(parent).into_iter().flatten().flatten();
        path.ancestors().take(2).any(|it| it == parent || is_same_folder(it, parent))
            || below.any(|entry| is_same_folder(&entry.path(), path))
    })
}

fn shares_device(a: &Path, b: &Path) -> bool {
    file_id(a).zip(file_id(b)).is_some_and(|(a, b)| a.0 == b.0)
}

fn is_same_folder(a: &Path, b: &Path) -> bool {
    file_id(a).is_some_and(|a| Some(a) == file_id(b))
}

/// The file system, and the file in it.
#[cfg(unix)]
pub(crate) type FileId = (u64, u64);
#[cfg(not(unix))]
pub(crate) type FileId = (PathBuf, PathBuf);

#[cfg(unix)]
pub(crate) fn file_id(path: &Path) -> Option<FileId> {
    use std::os::unix::fs::MetadataExt;
    path.metadata().ok().map(|it| (it.dev(), it.ino()))
}

#[cfg(not(unix))]
pub(crate) fn file_id(path: &Path) -> Option<FileId> {
    let path = path.canonicalize().ok()?;
    Some((path.ancestors().last()?.to_owned(), path))
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::FabricId;

    use super::*;

    #[tokio::test]
    async fn a_local_folder_is_refused_if_it_may_be_a_mount_point_and_nothing_is_created() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("empty")).unwrap();
        let disks = format!("disks:{}", dir.path().display());
        for (folder, allow_local, disks, is_accepted) in [
            ("new", None, "", true),
            ("empty", None, "", true),
            ("empty/copies", None, "", false),
            ("share/copies", None, "", false),
            ("share/copies", Some(true), "", true),
            ("new", Some(false), "", false),
            ("empty", Some(false), "", false),
            ("empty", None, &disks, false),
            ("empty", Some(true), &disks, true),
            ("empty/deeper", Some(true), &disks, false),
        ] {
            let url = TargetUrl::Folder(dir.path().join(folder).display().to_string());
            let config = TargetConfig::new(url, FabricId::random());
            let work = ProbeWork { allow_local, disks: disks.to_owned(), ..Default::default() };
            let report = examine_folder(&config, work.clone(), dir.path().into()).await;
            assert_eq!(
                report.ok().map(|it| it.is_local),
                is_accepted.then_some(true),
                "{folder} {work:?}"
            );
        }
        std::fs::remove_dir(dir.path().join("empty")).unwrap();
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
    }

    #[test]
    fn mount_points_are_read_from_fstab() {
        let table = "# nas:/old /srv/old nfs\n\nnas:/b\t/srv/my\\040nas nfs noauto 0 0\n";
        assert_eq!(Vec::from_iter(mount_points(table)), [Path::new("/srv/my nas")]);
    }
}
