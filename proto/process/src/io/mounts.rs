//! The mount table of a Linux process. No mounted volume is touched, because it may not answer.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};

/// Where the kernel lists the mounts.
pub const MOUNTINFO: &str = "/proc/self/mountinfo";

/// One line of [`MOUNTINFO`].
#[derive(Debug, PartialEq, Eq)]
pub struct Mount {
    id: u64,
    parent_id: u64,
    /// `MAJOR:MINOR`. All mounts of one file system have the same.
    pub device_number: String,
    /// The folder of the file system that is mounted.
    pub folder: PathBuf,
    /// Where it is mounted.
    pub point: PathBuf,
    /// The type of the file system, such as `ext4`.
    pub kind: String,
    /// What was mounted, such as `/dev/sdb1` or `nas:/home`.
    pub source: String,
}

impl Mount {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split(' ');
        Some(Self {
            id: fields.next()?.parse().ok()?,
            parent_id: fields.next()?.parse().ok()?,
            device_number: fields.next()?.to_owned(),
            folder: unescape(fields.next()?).into(),
            point: unescape(fields.next()?).into(),
            kind: unescape(fields.by_ref().skip_while(|field| *field != "-").nth(1)?),
            source: unescape(fields.next()?),
        })
    }

    /// A path below the mount point, from the root of the file system.
    #[must_use]
    pub fn path_on_volume(&self, path: &Path) -> Option<PathBuf> {
        Some(self.folder.join(path.strip_prefix(&self.point).ok()?))
    }
}

/// All mounts, including those that others hide.
#[derive(Debug, Default)]
pub struct MountTable {
    /// By the id of the parent and the mount point. The outermost mounts have no parent.
    mounts: HashMap<(Option<u64>, PathBuf), Mount>,
}

impl MountTable {
    /// The mounts of this process.
    ///
    /// # Errors
    /// If [`MOUNTINFO`] cannot be read, as on any system but Linux.
    pub fn read() -> io::Result<Self> {
        Ok(Self::parse(&String::from_utf8_lossy(&std::fs::read(MOUNTINFO)?)))
    }

    /// Parses the text of [`MOUNTINFO`].
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mounts: Vec<Mount> = text.lines().filter_map(Mount::parse).collect();
        let ids: HashSet<u64> = mounts.iter().map(|mount| mount.id).collect();

        let with_key = |mount: Mount| {
            let parent = Some(mount.parent_id).filter(|id| *id != mount.id && ids.contains(id));
            ((parent, mount.point.clone()), mount)
        };
        Self { mounts: mounts.into_iter().map(with_key).collect() }
    }

    /// The mount that an absolute path without links leads into.
    #[must_use]
    pub fn holder(&self, path: &Path) -> Option<&Mount> {
        let mut holder = None;
        let mut key = (None, PathBuf::new());

        for name in path.components() {
            key.1.push(name);
            while let Some(mount) = self.mounts.get(&key) {
                key.0 = Some(mount.id);
                holder = Some(mount);
            }
        }
        holder
    }

    /// The mounts that no other one hides, in no order.
    pub fn visible(&self) -> impl Iterator<Item = &Mount> {
        self.mounts.values().filter(|mount| self.holder(&mount.point) == Some(mount))
    }
}

/// The kernel writes these characters in octal.
fn unescape(field: &str) -> String {
    let text = field.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n");
    text.replace(r"\134", r"\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_followed_through_subvolumes_and_past_hidden_mounts() {
        let table = MountTable::parse(
            "2 1 8:2 / /srv rw shared:5 - xfs /dev/sda2 rw\n\
             1 0 8:1 /@ / rw - btrfs /dev/sda1 rw\n\
             3 2 8:3 /x /srv/a\\040b rw - ext4 /dev/sda3 rw\n\
             4 1 8:4 /hidden /srv/old rw - ext4 /dev/sda4 rw\n\
             5 3 8:5 /top /srv/a\\040b rw - ext4 /dev/sda5 rw",
        );
        let on_volume = |path: &str| table.holder(path.as_ref())?.path_on_volume(path.as_ref());

        assert_eq!(on_volume("/srv2"), Some("/@/srv2".into()));
        assert_eq!(on_volume("/srv"), Some("/".into()));
        assert_eq!(on_volume("/srv/a b/f"), Some("/top/f".into()));
        assert_eq!(on_volume("/srv/old/f"), Some("/old/f".into()));
        assert_eq!(on_volume("nbd:unix:/x"), None);

        let sources: HashSet<&str> = table.visible().map(|mount| &*mount.source).collect();
        assert_eq!(sources, HashSet::from(["/dev/sda1", "/dev/sda2", "/dev/sda5"]));
    }
}
