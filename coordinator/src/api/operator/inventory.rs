//! Hosts and their VMs.

mod hosts;
pub(super) mod orphans;
