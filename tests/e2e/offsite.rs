//! Off-site copies of recovery points.

pub(crate) mod folder_copies;
pub(crate) mod imports;
