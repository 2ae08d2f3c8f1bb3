//! Hosts and their VMs.

pub(super) mod hosts;
mod map;
pub(super) mod vms;
