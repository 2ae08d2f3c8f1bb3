//! Defines and starts restored VMs.

pub(crate) mod defined_vms;
mod files;
pub(crate) mod instant_recovery;
pub(crate) mod process;
pub(crate) mod requirements;
