//! Keeps the other users of this machine away from restored files.
//!
//! The guest's permissions are about the guest's users, and do not show that a folder above the file
//! was private. So either the target folder is private, or each file and folder directly in it is.
//! All below those keeps the guest's permissions.

use std::fs::File;
use std::io;
use std::path::Path;

use outrider_disk::guest::Stat;
use outrider_disk::guest::xattr::ACCESS_ACL;
use outrider_process::io::private;
use outrider_proto::risk::Risk;

use super::Folder;
use crate::transfer::Acl;
use crate::volumes::GuestFile;
use crate::{permissions, system};

const GROUP_AND_OTHERS: u16 = 0o077;

impl Folder {
    /// Gives the topmost files and folders the guest's permissions, too.
    #[must_use]
    pub fn with_guest_permissions(self) -> Self {
        Self { open_root: None, ..self }
    }

    /// Whether a file or folder has got a stricter mode than it had in the guest.
    #[must_use]
    pub fn has_narrowed_modes(&self) -> bool {
        self.has_narrowed_modes
    }

    /// The risk of restoring `places` here, if this file system cannot keep anyone out. Blocks.
    pub fn permission_loss(&self, places: &[GuestFile<'_>]) -> Option<Risk> {
        if system::holds_permissions(&self.dir) {
            return None;
        }

        let why = "the folder's file system has none. Choose another volume, or --tar";
        permissions::loss(places, None, why)
    }

    /// Whether other users can reach what is at this path.
    pub(super) fn is_exposed(&self, path: &Path) -> bool {
        self.open_root.is_some() && path.components().count() == 1
    }

    /// The properties for `path`. What it replaces passes on the access that others had.
    pub(super) fn narrowed(&mut self, path: &Path, stat: &Stat, acl: &mut Option<Acl>) -> Stat {
        let is_narrowed = cfg!(unix) && self.is_exposed(path);
        let Some(mode) = stat.mode.filter(|_| is_narrowed) else { return stat.clone() };

        let existing = self.dir.symlink_metadata(path).ok().filter(|there| !there.is_symlink());
        let granted = existing.as_ref().map_or(0, system::mode);
        let narrowed = mode & (!GROUP_AND_OTHERS | granted);

        if narrowed != mode {
            self.has_narrowed_modes = true;
            // Setting it would widen the mode again.
            if let Some(Acl::Posix(attributes)) = acl {
                attributes.entries.retain(|(name, _)| name != ACCESS_ACL);
            }
        }
        Stat { mode: Some(narrowed), ..stat.clone() }
    }

    /// A file stays private until it gets the guest's mode, when it is complete.
    pub(super) fn create_file(&self, path: &Path, stat: &Stat) -> io::Result<File> {
        let is_private = stat.mode.is_some() || self.is_exposed(path);
        let file = system::create_file(&self.dir, path, is_private)?;
        self.restrict_acl(path).map(|()| file)
    }

    /// A folder stays private until it gets the guest's mode, at the end of the transfer.
    pub(super) fn create_folder(&self, path: &Path, stat: &Stat) -> io::Result<()> {
        let is_private = stat.mode.is_some() || self.is_exposed(path);
        system::create_folder(&self.dir, path, is_private)?;
        self.restrict_acl(path)
    }

    /// An ACL of the guest replaces this one later.
    fn restrict_acl(&self, path: &Path) -> io::Result<()> {
        match &self.open_root {
            Some(root) if cfg!(windows) && self.keeps_acls && self.is_exposed(path) => {
                private::restrict(&root.join(path))
            }
            _ => Ok(()),
        }
    }
}
