//! Restores that make no VM.

pub(crate) mod device;
pub(crate) mod export;
pub(crate) mod guest_files;
pub(crate) mod private_folder;
pub(crate) mod read_test;
pub(crate) mod single_disk;
