//! Hosts and their VMs.

mod hosts;
pub(super) mod orphans;
pub(super) mod vm_settings;
