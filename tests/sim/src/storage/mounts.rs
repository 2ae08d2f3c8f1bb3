//! Parts of a data folder that are absent for some starts of the node.

use super::StorageTier;
use super::disk::DiskImage;
use crate::oracle::Ledger;
use crate::story::MountPoint;

/// What a mount will bring back.
pub(super) struct UnmountedDisk {
    part: MountPoint,
    image: DiskImage,
    /// `None` for an index, which holds no copies.
    ledger: Option<Ledger>,
}

impl StorageTier {
    /// The part of a node's data folder that is absent.
    #[must_use]
    pub fn unmounted(&self, name: &str) -> Option<MountPoint> {
        self.machine(name).unmounted.as_ref().map(|disk| disk.part)
    }

    /// Leaves an empty mount point in the place of a part. The node has to be off, with everything mounted.
    pub fn unmount(&self, name: &str, part: MountPoint) {
        let (mut machine, mut image) = (self.machine(name), DiskImage::default());
        machine.image.swap(&mut image, part);
        let ledger = (part != MountPoint::Index)
            .then(|| self.oracle.unmounted(name, part == MountPoint::Folder));
        machine.unmounted = Some(UnmountedDisk { part, image, ledger });
    }

    /// Brings the part back, which hides what was written in its place. The node has to be off.
    pub fn mount(&self, name: &str) {
        let mut machine = self.machine(name);
        let Some(UnmountedDisk { part, mut image, ledger }) = machine.unmounted.take() else {
            return;
        };
        machine.image.swap(&mut image, part);
        if let Some(ledger) = ledger {
            self.oracle.mounted(name, ledger, part == MountPoint::Folder);
        }
    }
}
