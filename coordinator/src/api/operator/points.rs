//! Recovery points: reading, importing and verifying them.

pub(in crate::api) mod database;
pub(super) mod imports;
pub mod index;
pub(in crate::api) mod read_access;
mod retrievals;
pub(super) mod verification;
