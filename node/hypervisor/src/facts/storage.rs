//! Volumes, and the formats of disk files.

use std::path::PathBuf;

/// A volume that stores disks of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageVolume {
    /// Mount point of the volume, or the folder of the disks.
    pub folder: PathBuf,
    /// Free bytes.
    pub free: u64,
    /// Bytes that the files of the VM's disks take there, of those that a checkpoint freezes.
    pub disk_bytes: u64,
    /// How this host currently reaches the volume.
    pub access: VolumeAccess,
    /// How this host usually reaches the volume.
    pub usual: VolumeAccess,
}

/// Bytes that the file of a disk takes on its volume; the size of the disk if that is unknown. Blocks.
pub fn allocated_bytes(file: &std::path::Path, size: u64) -> u64 {
    // The file of a VM with checkpoints holds only what has changed since the last one.
    if size > 0 && crate::paths::is_checkpoint_file(file) {
        return size;
    }
    let Some(found) = std::fs::metadata(file).ok().filter(std::fs::Metadata::is_file) else {
        return size;
    };
    #[cfg(unix)]
    let taken = std::os::unix::fs::MetadataExt::blocks(&found) * 512;
    #[cfg(not(unix))]
    let taken = found.len();
    if size == 0 { taken } else { taken.min(size) }
}

/// How a Cluster Shared Volume is reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum VolumeAccess {
    /// The host reads and writes the volume directly.
    Direct,
    /// Over the network through another node.
    Redirected,
    /// Not reachable at the moment.
    None,
    /// Not a Cluster Shared Volume, or unknown.
    #[default]
    Unknown,
}

impl VolumeAccess {
    /// Derives the access from a FaultState: bits 1 redirected, 2 no access, 8 dismounted. Bit 4,
    /// maintenance, says nothing about this host's access.
    #[must_use]
    pub fn of(fault_state: Option<u64>) -> Self {
        match fault_state {
            None => Self::Unknown,
            Some(bits) if bits & (2 | 8) != 0 => Self::None,
            Some(bits) if bits & 1 != 0 => Self::Redirected,
            Some(_) => Self::Direct,
        }
    }
}

/// The format of a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DiskFileFormat {
    /// A VHDX file or a differencing disk of one.
    #[default]
    Vhdx,
    /// A VHD file or a differencing disk of one: no change tracking.
    Vhd,
    /// A VHD set, shared between VMs.
    VhdSet,
    /// A device instead of a file.
    Device,
    /// An image of another hypervisor.
    Image,
}

impl DiskFileFormat {
    /// Derives the format from the file's name.
    #[must_use]
    pub fn of(path: &str) -> Self {
        let name = path.to_ascii_lowercase();
        if name.ends_with(".vhds") {
            Self::VhdSet
        } else if name.ends_with(".vhd") || name.ends_with(".avhd") {
            Self::Vhd
        } else {
            Self::Vhdx
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_follow_from_names_and_redirection_from_bits() {
        assert_eq!(DiskFileFormat::of(r"C:\a\B.VHDX"), DiskFileFormat::Vhdx);
        assert_eq!(DiskFileFormat::of(r"C:\a\b.vhd"), DiskFileFormat::Vhd);
        assert_eq!(DiskFileFormat::of(r"C:\a\b.avhd"), DiskFileFormat::Vhd);
        assert_eq!(DiskFileFormat::of(r"C:\a\b.vhds"), DiskFileFormat::VhdSet);
        assert_eq!(VolumeAccess::of(Some(0)), VolumeAccess::Direct);
        assert_eq!(VolumeAccess::of(Some(1)), VolumeAccess::Redirected);
        assert_eq!(VolumeAccess::of(Some(3)), VolumeAccess::None);
        assert_eq!(VolumeAccess::of(Some(8)), VolumeAccess::None);
        assert_eq!(VolumeAccess::of(None), VolumeAccess::Unknown);
    }
}
