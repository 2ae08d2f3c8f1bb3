//! What all calls have in common.

pub(crate) mod call;
pub(crate) mod dispatch;
pub(crate) mod download;
pub(crate) mod error;
pub(crate) mod spreadsheet;
