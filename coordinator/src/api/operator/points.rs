//! Recovery points: reading, importing and verifying them.

mod imports;
pub mod index;
mod read_access;
pub(super) mod verification;
