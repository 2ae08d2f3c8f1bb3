//! Interfaces and stored data of earlier releases.

pub(crate) mod interfaces;
pub(crate) mod released_fabric;
pub(crate) mod upgrades;
