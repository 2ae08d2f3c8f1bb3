//! The cluster database of hypervisors that have one.

use async_trait::async_trait;
use outrider_process::net::network::Subnet;
use outrider_proto::ids::VmGuid;

use crate::HypervisorError;

/// Read access to the host's failover cluster. A stand-alone host answers as a cluster of one.
#[async_trait]
pub trait FailoverCluster: Send + Sync {
    /// Which of these VMs exist in any form on this host or in the cluster's database as this host
    /// reads it: realized, being migrated here, or as settings alone. `None` when the hypervisor
    /// cannot be certain.
    async fn search(&self, vms: &[VmGuid]) -> Result<Option<VmSearchResult>, HypervisorError>;

    /// Networks that the cluster reserves for itself; backups do not use them.
    async fn cluster_only_networks(&self) -> Result<Vec<Subnet>, HypervisorError>;

    /// The host that runs the VM with this GUID, according to the cluster; `None` when no host of
    /// the cluster does.
    async fn owner_of(&self, vm: VmGuid) -> Result<Option<String>, HypervisorError>;

    /// Whether the cluster runs this VM, on any node. `None` if the VM has no role, or if this host
    /// cannot be certain.
    async fn role_state(&self, vm: VmGuid) -> Result<Option<RoleState>, HypervisorError>;

    /// Whether this host's node is paused or being drained, and so is to get no VMs.
    async fn is_paused(&self) -> Result<bool, HypervisorError> {
        Ok(false)
    }
}

/// The answer to [`FailoverCluster::search`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmSearchResult {
    /// The VMs that were found.
    pub vms: Vec<VmGuid>,
    /// All members of the cluster, up or down; empty on a stand-alone host.
    pub cluster_hosts: Vec<String>,
}

/// The answer to [`FailoverCluster::role_state`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoleState {
    /// The VM runs, is paused, or is between two states.
    Running {
        /// Its owner.
        node: String,
    },
    /// The VM is off or saved, or its node is down.
    Stopped,
}
