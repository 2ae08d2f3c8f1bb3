//! Finds the disks and volumes of a recovery point that may hold files, but cannot be read.

use outrider_disk::guest::Name;
use outrider_proto::manifest::Manifest;
use outrider_proto::model::OmittedDisk;
use outrider_proto::scan::{GuestPath, UnreadPart};

use crate::volumes::{Volume, Volumes};

/// A volume that cannot be read, or a disk or a part of one whose volumes are not known.
pub struct UnreadVolume<'v> {
    /// `None` if it is not among the volumes.
    pub volume: Option<&'v Volume>,
    /// Number of its disk, from 1. `None` if the point lacks that disk.
    pub disk: Option<usize>,
    /// Length in bytes, or 0 if that is not known.
    pub size: u64,
    /// Its name, and why it cannot be read.
    pub part: UnreadPart,
    /// Names it alike in each point, whatever it holds.
    pub(crate) place: String,
}

/// Something that may hold files, but has not become a [`Volume`].
#[derive(Debug, Clone)]
pub(crate) struct Gap {
    pub(crate) disk: Option<usize>,
    pub(crate) size: u64,
    /// The slot of a disk, or the name of a logical volume.
    pub(crate) place: String,
    /// Such as "disk 2".
    pub(crate) name: String,
    pub(crate) reason: String,
}

impl Gap {
    pub(crate) fn unread<'v>(&self) -> UnreadVolume<'v> {
        let Self { disk, size, place, name, reason } = self.clone();
        let whole =
            GuestPath { volume_key: format!("@{place}"), path: String::new(), display: name };
        UnreadVolume { volume: None, disk, size, part: unread_part(whole, reason), place }
    }
}

pub(crate) fn unread_part(place: GuestPath, reason: String) -> UnreadPart {
    UnreadPart { place, reason, is_unfinished: false }
}

impl Volumes {
    /// Adds what the manifest of their point knows: the mounts of a machine, and the disks that the
    /// point should have, but lacks.
    #[must_use]
    pub fn with_manifest(mut self, manifest: &Manifest) -> Self {
        for disk in OmittedDisk::resolve(&manifest.omitted, &manifest.reasons) {
            let name = format!("disk {}", Name::from(disk.path.as_str()));
            let reason = disk.message;
            self.gaps.push(Gap { disk: None, size: 0, place: disk.slot, name, reason });
        }
        self.with_mounts(manifest.machine.mounts.clone())
    }

    /// All that may hold files and cannot be read. Partitions that are empty, reserved, swap space or
    /// members of a volume group hold none. Blocks.
    #[must_use]
    pub fn unread(&self) -> Vec<UnreadVolume<'_>> {
        let volumes = self.volumes.iter().filter_map(|volume| {
            let reason = volume.why_unread()?;
            let letter = self.drive_letter(volume).map(|letter| format!(" ({letter}:)"));
            let name = format!("volume {} of disk {}", volume.name, volume.disk);
            let display = name + &letter.unwrap_or_default();
            let whole = GuestPath { volume_key: self.key_of(volume), path: String::new(), display };

            Some(UnreadVolume {
                volume: Some(volume),
                disk: Some(volume.disk),
                size: volume.size,
                part: unread_part(whole, reason),
                place: self.place_of(volume),
            })
        });
        volumes.chain(self.gaps.iter().map(Gap::unread)).collect()
    }
}
