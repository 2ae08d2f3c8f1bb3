//! The oracle for files: none changes or vanishes unless an operation announced it.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::time::SystemTime;

use crate::libvirt::daemon::IMAGES;
use crate::libvirt::fixture::LibvirtFabric;

/// Inode, length and modification time of each file in the image folder, by its path on the hosts.
pub(super) struct FileLedger(BTreeMap<String, (u64, u64, SystemTime)>);

impl FileLedger {
    pub(super) fn read(fabric: &LibvirtFabric) -> Self {
        let (mut files, mut folders) = (BTreeMap::new(), vec![IMAGES.to_owned()]);
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(fabric.image(&folder)).expect("a folder") {
                let entry = entry.expect("an entry");
                let path = format!("{folder}/{}", entry.file_name().display());
                let file = entry.metadata().expect("it exists");
                // The test passes writes and definitions to the hosts in these files.
                let is_input =
                    folder == IMAGES && (path.ends_with(".data") || path.ends_with(".xml"));
                if file.is_dir() {
                    folders.push(path);
                } else if file.is_file() && !is_input {
                    files.insert(path, (file.ino(), file.len(), file.modified().expect("a time")));
                }
            }
        }
        Self(files)
    }

    /// Checks that since the last call only `written` may have changed, and that exactly `removed` are
    /// gone or replaced. Returns the new files.
    pub(super) fn settle(
        &mut self,
        fabric: &LibvirtFabric,
        written: &[String],
        removed: &[String],
    ) -> Vec<String> {
        let before = std::mem::replace(self, Self::read(fabric));
        for (path, then) in &before.0 {
            match self.0.get(path).filter(|now| now.0 == then.0) {
                None => assert!(removed.contains(path), "{path} vanished; announced: {removed:?}"),
                Some(now) => {
                    assert!(!removed.contains(path), "{path} was to be removed");
                    assert!(now == then || written.contains(path), "{path} was written to");
                }
            }
        }
        self.0.keys().filter(|path| !before.0.contains_key(*path)).cloned().collect()
    }
}
