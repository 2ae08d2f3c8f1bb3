//! The segment files of a store.

#[cfg(test)]
pub(crate) mod bad_sectors;
pub(crate) mod binding;
pub mod missing;
pub mod reader;
pub mod recovery;
pub mod writer;

pub use outrider_process::io::disk;
