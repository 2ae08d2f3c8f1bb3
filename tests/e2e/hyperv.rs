//! The agent against the simulated Hyper-V cluster.

pub(crate) mod backup;
pub(crate) mod backup_window;
pub(crate) mod change_tracking;
pub(crate) mod changed_checkpoints;
pub(crate) mod checkpoint_trees;
pub(crate) mod cluster;
pub(crate) mod events;
pub(crate) mod excluded_disks;
pub(crate) mod failed_merges;
pub(crate) mod fixture;
pub(crate) mod host_crash;
mod large_vms;
mod linked_clones;
pub(crate) mod lost_vms;
pub(crate) mod prechecks;
pub(crate) mod qualification;
mod refused_guids;
pub(crate) mod replication;
pub(crate) mod saved_states;
mod side_steps;
pub(crate) mod vhd_disks;
pub(crate) mod volumes;
