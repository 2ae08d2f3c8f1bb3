//! Layout, repair and failures of storage nodes.

#[cfg(target_os = "linux")]
pub(crate) mod full_nodes;
pub(crate) mod hard_disks;
pub(crate) mod key_records;
pub(crate) mod last_replica;
pub(crate) mod layout;
pub(crate) mod missing_disks;
pub(crate) mod node_loss;
pub(crate) mod patches;
pub(crate) mod scrub;
#[cfg(target_os = "linux")]
pub(crate) mod sick_nodes;
