//! Reads and writes disk images through NBD.

pub mod nbd_disk;
pub mod overlay;
pub mod reader;
pub mod writer;
