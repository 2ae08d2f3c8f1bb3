//! Checks that a path leads where it led in the recovery point. After a link or a mount has
//! changed, a restore in place would replace unrelated files. Blocks.

use std::path::{Path, PathBuf};

use outrider_files::{GuestFile, VolumeSelector, Volumes};

use crate::job::JobError;

/// A mount point, and the folder of its file system that it shows.
type Mount = (PathBuf, PathBuf);

/// Only Linux lists its mounts.
pub(super) fn check(
    volumes: &Volumes,
    places: &[GuestFile<'_>],
    folder: &Path,
) -> Result<(), JobError> {
    let (Ok(table), Ok(folder)) = (std::fs::read("/proc/self/mountinfo"), folder.canonicalize())
    else {
        return Ok(());
    };
    let mounts = parse(&String::from_utf8_lossy(&table));
    let then = volumes.volumes.iter().map(|volume| Path::new(&volume.label));
    let points = Vec::from_iter(mounts.iter().map(|mount| &*mount.0).chain(then));
    for place in places {
        let target = folder.join(place.names().last().map(ToString::to_string).unwrap_or_default());
        compare(&mounts, &target, place)?;
        for point in points.iter().filter(|point| point.starts_with(&target) && **point != target) {
            let path = point.as_os_str().as_encoded_bytes();
            if let Ok(below) = volumes.locate(&VolumeSelector::default(), path, false)
                && !outrider_files::list(&below).items.is_empty()
            {
                compare(&mounts, point, &below)?;
            }
        }
    }
    Ok(())
}

fn compare(mounts: &[Mount], path: &Path, file: &GuestFile<'_>) -> Result<(), JobError> {
    let mut then = PathBuf::from("/");
    then.extend(file.found.names.iter().map(ToString::to_string));
    let Some(now) = on_volume(mounts, path).filter(|now| *now != then) else { return Ok(()) };
    Err(JobError::Files(format!(
        "nothing was replaced, because a mount or a link differs: {path:?} is {now:?} on its \
         volume, and would get {then:?} of {}; mount or link it as it was, name the files by \
         --disk and their path there, or leave out --in-place",
        file.volume
    )))
}

fn parse(mountinfo: &str) -> Vec<Mount> {
    let mount = |line: &str| {
        let mut paths =
            line.split(' ').skip(3).map(|field| PathBuf::from(field.replace(r"\040", " ")));
        let root = paths.next()?;
        Some((paths.next()?, root))
    };
    mountinfo.lines().filter_map(mount).collect()
}

/// The path from the root of its file system.
fn on_volume(mounts: &[Mount], path: &Path) -> Option<PathBuf> {
    let above = mounts.iter().filter(|(point, _)| path.starts_with(point));
    let (point, root) = above.max_by_key(|(point, _)| point.as_os_str().len())?;
    Some(root.join(path.strip_prefix(point).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_followed_through_mounts_and_subvolumes() {
        let mounts = parse("1 0 8:1 /@ / rw\n2 1 8:2 / /srv rw\n3 2 8:3 /x /srv/a\\040b rw");
        for (path, expected) in [("/srv2", "/@/srv2"), ("/srv", "/"), ("/srv/a b/f", "/x/f")] {
            assert_eq!(on_volume(&mounts, path.as_ref()), Some(expected.into()));
        }
    }
}
