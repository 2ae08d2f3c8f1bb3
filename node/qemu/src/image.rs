//! Reads and writes disk images through NBD.

mod description;
mod growth;
pub mod hydration;
pub mod luks;
pub mod nbd_disk;
pub mod overlay;
mod qcow2_tables;
pub mod reader;
pub mod scratch_key;
mod soundness;
pub mod source;
pub mod stream;
pub mod writer;
