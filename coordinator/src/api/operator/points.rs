//! Recovery points: reading, importing and verifying them.

pub(in crate::api) mod database;
pub(super) mod imports;
pub mod index;
pub(super) mod list;
mod preview;
pub(in crate::api) mod read_access;
mod retention;
mod retrievals;
pub(super) mod verification;
mod verification_report;
pub(super) mod view;
