//! `virtdisk.dll`, for cases that neither WMI nor Outrider's own disk reader can handle.
//!
//! Disks are opened read-only with version 2 of the call, which works on a disk of a running VM. If
//! the system does not allow opening a disk's file, the disk is attached instead and read through
//! that handle. It does not become a disk of this host.

pub mod changes;
pub mod tracking;

#[cfg(windows)]
mod attached;
#[cfg(windows)]
mod disk;
#[cfg(windows)]
pub use disk::VirtualDisk;
