//! The volumes that hold disk images, from the mount table. No image is touched, because its volume
//! may not answer.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The mount points of the volumes that hold these files.
pub fn volumes<'a>(files: impl Iterator<Item = &'a Path>) -> Vec<String> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mounts = mount_points(&table);
    let found: BTreeSet<String> = files.filter_map(|file| holder(&mounts, file)).collect();
    found.into_iter().collect()
}

fn holder(mounts: &[PathBuf], file: &Path) -> Option<String> {
    let on = mounts.iter().filter(|mount| file.is_absolute() && file.starts_with(mount));
    let mount = on.max_by_key(|mount| mount.components().count())?;
    Some(mount.display().to_string())
}

/// The fifth field of each line of `mountinfo`, in which the kernel writes some characters in octal.
fn mount_points(table: &str) -> Vec<PathBuf> {
    let fields = table.lines().filter_map(|line| line.split(' ').nth(4));
    let plain = |field: &str| {
        let spaces = field.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n");
        PathBuf::from(spaces.replace(r"\134", r"\"))
    };
    fields.map(plain).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_on_the_deepest_mount_above_it() {
        let table = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                     30 22 8:17 / /srv/vm\\040disks rw shared:5 - xfs /dev/sdb1 rw\n";
        let mounts = mount_points(table);
        let on = |file: &str| holder(&mounts, Path::new(file));
        assert_eq!(on("/srv/vm disks/web/a.qcow2").as_deref(), Some("/srv/vm disks"));
        assert_eq!(on("/srv/vm/a.qcow2").as_deref(), Some("/"));
        assert_eq!(on("nbd:unix:/x"), None, "no file");
    }
}
