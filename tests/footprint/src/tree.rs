//! The files, folders and links of volumes.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};

/// Entries by absolute path. No path leads through a link.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tree(pub BTreeMap<PathBuf, Entry>);

/// What a path names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// A regular file or a device.
    File {
        /// Differs if another file has taken the path.
        identity: u64,
        /// Differs if the file was written to.
        version: u64,
    },
    /// A folder, whose content has entries of its own.
    Folder,
    /// A symbolic link, junction or mount point, with its target.
    Link(PathBuf),
}

impl Tree {
    /// Adds `path` and everything below it, without following links.
    ///
    /// # Errors
    ///
    /// If an entry cannot be read.
    pub fn record(&mut self, path: &Path) -> io::Result<()> {
        let metadata = fs::symlink_metadata(path)?;

        let entry = if metadata.is_symlink() {
            Entry::Link(fs::read_link(path)?)
        } else if metadata.is_dir() {
            for child in fs::read_dir(path)? {
                self.record(&child?.path())?;
            }
            Entry::Folder
        } else {
            let version = hash((metadata.len(), metadata.modified()?));
            Entry::File { identity: identity(&metadata), version }
        };

        self.0.insert(path.to_owned(), entry);
        Ok(())
    }

    /// The path under which the tree lists what `path` names. A link at its end is not followed.
    pub(crate) fn resolve(&self, path: &Path) -> PathBuf {
        let mut resolved = PathBuf::new();
        for component in path.components() {
            if let Some(Entry::Link(target)) = self.0.get(&resolved) {
                resolved.pop();
                resolved.push(target);
            }
            resolved.push(component);
        }
        resolved
    }

    /// The identity of the file at `path`.
    pub(crate) fn identity(&self, path: &Path) -> Option<u64> {
        match self.0.get(&self.resolve(path)) {
            Some(Entry::File { identity, .. }) => Some(*identity),
            _ => None,
        }
    }
}

/// Inodes are reused, and not every file system has creation times, so both count.
fn identity(metadata: &Metadata) -> u64 {
    #[cfg(unix)]
    let inode = std::os::unix::fs::MetadataExt::ino(metadata);
    #[cfg(not(unix))]
    let inode = 0;

    hash((inode, metadata.created().ok()))
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
