//! Interfaces and stored data of earlier releases.

pub(crate) mod interfaces;
pub(crate) mod released_fabric;
mod released_logs;
mod stored_log;
pub(crate) mod upgrades;
