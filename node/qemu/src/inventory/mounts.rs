//! The volumes that hold disk images, from the mount table. No image is touched, because its volume
//! may not answer.

use std::collections::BTreeSet;
use std::path::Path;

use outrider_process::io::mounts::MountTable;

/// The mount points of the volumes that hold these files.
pub fn volumes<'a>(files: impl Iterator<Item = &'a Path>) -> Vec<String> {
    let mounts = MountTable::read().unwrap_or_default();
    let found: BTreeSet<String> = files.filter_map(|file| holder(&mounts, file)).collect();
    found.into_iter().collect()
}

fn holder(mounts: &MountTable, file: &Path) -> Option<String> {
    Some(mounts.holder(file)?.point.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_on_the_deepest_mount_above_it() {
        let table = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                     30 22 8:17 / /srv/vm\\040disks rw shared:5 - xfs /dev/sdb1 rw\n";
        let mounts = MountTable::parse(table);
        let on = |file: &str| holder(&mounts, Path::new(file));
        assert_eq!(on("/srv/vm disks/web/a.qcow2").as_deref(), Some("/srv/vm disks"));
        assert_eq!(on("/srv/vm/a.qcow2").as_deref(), Some("/"));
        assert_eq!(on("nbd:unix:/x"), None, "no file");
    }
}
