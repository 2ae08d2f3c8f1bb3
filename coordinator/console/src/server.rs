//! Connections.

pub(crate) mod certificate;
pub(crate) mod forward;
pub(crate) mod listener;
pub(crate) mod site;
