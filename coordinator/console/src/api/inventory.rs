//! Hosts and their VMs.

pub(super) mod hosts;
pub(super) mod vms;
