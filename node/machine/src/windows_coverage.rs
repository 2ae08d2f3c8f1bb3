//! Which data of a Windows machine is neither backed up nor excluded. Pure.

use std::path::{Path, PathBuf};

use crate::frozen::{NOT_MOUNTED, OmittedVolume};

/// A larger volume without a mount point is no boot or recovery partition.
pub(crate) const MAX_HIDDEN_BYTES: u64 = 2 << 30;
const NO_VOLUME: &str =
    "it is a disk without a volume; bring it online, or add it to `[machine] exclude`";

/// A volume, whether it is mounted or not.
pub(crate) struct VolumeEntry {
    pub(crate) guid_path: String,
    /// The shortest comes first.
    pub(crate) mounts: Vec<String>,
    /// The paths of the disks that hold it.
    pub(crate) disks: Vec<String>,
    pub(crate) size_bytes: u64,
}

impl VolumeEntry {
    /// Whether `names` has its path, a mount point of it, or all its disks.
    pub(crate) fn is_named(&self, names: &[PathBuf]) -> bool {
        self.mounts.iter().chain([&self.guid_path]).any(|it| is_among(it, names))
            || !self.disks.is_empty() && self.disks.iter().all(|it| is_among(it, names))
    }
}

pub(crate) fn key(name: impl AsRef<Path>) -> String {
    let name = name.as_ref().to_string_lossy().to_lowercase();
    name.replace('/', "\\").trim_end_matches('\\').to_owned()
}

fn is_among(path: &str, names: &[PathBuf]) -> bool {
    names.iter().any(|name| key(name) == key(path))
}

/// Each omission with its disks. `obstacle` says why a mounted volume is in no backup.
pub(crate) fn omissions(
    (volumes, disks): (&[VolumeEntry], &[String]),
    system_drive: &Path,
    excluded: &[PathBuf],
    obstacle: impl Fn(&VolumeEntry) -> Option<&'static str>,
) -> Vec<(OmittedVolume, Vec<String>)> {
    let system = volumes.iter().find(|it| it.is_named(&[system_drive.to_owned()]));
    let mut all = Vec::new();
    for volume in volumes.iter().filter(|it| !it.is_named(excluded)) {
        // Such a partition is saved with the layout.
        let is_for_boot = volume.size_bytes <= MAX_HIDDEN_BYTES
            && volume.disks.iter().all(|disk| system.is_some_and(|it| it.disks.contains(disk)));
        let (name, why) = match volume.mounts.first() {
            Some(mount) => (mount, obstacle(volume)),
            None => (&volume.guid_path, (!is_for_boot).then_some(NOT_MOUNTED)),
        };
        all.extend(
            why.map(|why| (OmittedVolume { name: name.clone(), why }, volume.disks.clone())),
        );
    }
    for disk in disks.iter().filter(|it| !is_among(it, excluded)) {
        if volumes.iter().all(|it| !it.disks.contains(disk)) {
            all.push((OmittedVolume { name: disk.clone(), why: NO_VOLUME }, vec![disk.clone()]));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_volume_is_backed_up_excluded_by_any_of_its_names_or_omitted() {
        let words = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
        let volumes = [
            ("system", "C:", "0"),
            ("recovery", "", "0"),
            ("hidden", "", "1"),
            ("data", r"D: C:\Data", "1"),
            ("spanned", "E:", "1 2"),
        ];
        let volumes = volumes.map(|(path, mounts, disks)| VolumeEntry {
            guid_path: path.into(),
            mounts: words(mounts),
            disks: words(disks),
            size_bytes: 1,
        });
        for (excluded, left) in
            [("", "hidden D: E: 3"), ("c:/data/ HIDDEN", "E: 3"), ("1 3", "E:"), ("1 2 3", "")]
        {
            let excluded = Vec::from_iter(excluded.split_whitespace().map(PathBuf::from));
            let obstacle = |it: &VolumeEntry| (it.guid_path != "system").then_some("FAT");
            let all = omissions(
                (&volumes[..], &words("0 1 2 3")[..]),
                "c:".as_ref(),
                &excluded,
                obstacle,
            );
            assert_eq!(Vec::from_iter(all.into_iter().map(|it| it.0.name)), words(left));
        }
    }
}
