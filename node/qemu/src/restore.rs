//! Defines and starts restored VMs.

pub(crate) mod defined_vms;
pub(crate) mod instant_recovery;
pub(crate) mod process;
