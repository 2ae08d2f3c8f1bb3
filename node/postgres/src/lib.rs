//! PostgreSQL's write-ahead log: its files, and the gaps in an archive of them.
//!
//! The name of a point's only disk is that of its file, and its checkpoint id is a [`WalPosition`].

mod archive;
mod files;
#[cfg(test)]
mod tests;

pub use archive::{ArchivedFile, WalArchive, WalGap};
pub use files::{InvalidWalFile, WalFile, WalPosition};
