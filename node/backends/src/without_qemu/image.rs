//! Disk files of formats that Hyper-V does not use: Windows has no tools that write them.

use std::path::Path;

use outrider_disk::DiskError;
use outrider_hypervisor::NewDisk;
use outrider_proto::manifest::DiskManifest;

/// Refuses to create the disk.
pub fn create(path: &Path, _disk: &DiskManifest) -> Result<Box<dyn NewDisk>, DiskError> {
    Err(DiskError::InvalidOption {
        path: path.to_owned(),
        option: "format",
        value: path.extension().unwrap_or_default().to_string_lossy().into_owned(),
        expected: "vhdx or vhd on Windows; raw, qcow2 and VMDK files are written on Linux",
    })
}
