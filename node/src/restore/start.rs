//! Starts the restored VM.

pub(crate) mod boot;
pub(crate) mod instant_recovery;
pub(crate) mod screenshots;
