//! Hosts and their VMs.

pub(super) mod hosts;
pub(super) mod orphans;
pub(super) mod view;
pub(super) mod vm_settings;
mod vms;
