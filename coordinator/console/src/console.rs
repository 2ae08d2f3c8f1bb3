//! What all calls share.

pub(crate) mod cache;
