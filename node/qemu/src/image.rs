//! Reads and writes disk images through NBD.

pub mod hydration;
pub mod luks;
pub mod nbd_disk;
pub mod overlay;
pub mod reader;
pub mod source;
pub mod stream;
pub mod writer;
