//! Reads and writes disk images through NBD.

pub(crate) mod nbd_disk;
pub(crate) mod reader;
pub mod writer;
