//! The alarms about coordinators.

pub(crate) mod members;
