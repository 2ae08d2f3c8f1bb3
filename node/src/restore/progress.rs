//! What an attempt of a restore records for the next one.

pub(crate) mod file;
pub(crate) mod host_record;
