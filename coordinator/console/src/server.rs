//! Connections of browsers and scripts, and the way of their requests to the leader.

pub(crate) mod certificate;
mod forward;
pub(crate) mod listener;
pub(crate) mod site;
pub(crate) mod tunnel;
