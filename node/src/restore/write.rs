//! Writes the files of a restore.

pub(crate) mod disk;
pub(crate) mod disk_files;
pub(crate) mod disks;
pub(crate) mod machine;
pub(crate) mod old_disk;
pub(crate) mod takeover;
pub(crate) mod zero_lost;
