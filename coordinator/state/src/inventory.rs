//! Hosts and VMs: which exist, where each VM runs, and how they leave the fabric.

pub mod absence;
pub mod arguments;
mod exclusions;
pub(crate) mod forget;
pub mod guardians;
pub mod guests;
pub mod host_removal;
pub mod hosts;
pub mod images;
mod inheritance;
pub mod moves;
pub mod power;
mod relocation;
pub mod stuck;
pub mod superseded;
pub mod vms;
