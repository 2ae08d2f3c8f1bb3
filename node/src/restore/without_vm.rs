//! Restores that make no VM.
//!
//! | file | job |
//! | --- | --- |
//! | `guest_files` | restores files of a guest into a folder, or into the running VM |
//! | `single_disk` | writes one disk, and attaches it to an existing VM |
//! | `export` | writes the disks of a recovery point into a folder |
//! | `device` | writes one disk or volume over a block device |
//! | `read_test` | the test restore of a stream or of volumes |
//! | `private_folder` | folders on the host for what was read from a guest |

pub(crate) mod device;
pub(crate) mod export;
pub(crate) mod guest_files;
pub(crate) mod private_folder;
pub(crate) mod read_test;
pub(crate) mod single_disk;
