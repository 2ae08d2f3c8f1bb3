//! The VMs of a host, their state, and how they change.

pub(crate) mod artifacts;
pub(crate) mod disks;
pub(crate) mod list;
pub(crate) mod parents;
pub(crate) mod search;
pub(crate) mod state;
pub(crate) mod watch;

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::block_file::ByteSource;
use outrider_hypervisor::{
    FailoverCluster, HostFacts, HostInventory, Hypervisor, HypervisorError, Inventory,
    InventoryEvent, RoleState, VmSearchResult, VmState, VmSummary,
};
use outrider_process::net::network::Subnet;
use outrider_proto::ids::VmGuid;
use outrider_proto::model::Capabilities;
use tokio::sync::mpsc;

use crate::HyperV;
use crate::cluster::ClusterView;

#[async_trait]
impl HostInventory for HyperV {
    fn name(&self) -> &'static str {
        "hyperv"
    }

    fn recent_calls(&self, period: std::time::Duration) -> Option<String> {
        self.history.as_ref().map(|history| history.within(period))
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            lists_stopped_vms: true,
            shared_storage: true,
            restores: vec![self.name().into()],
            stable_disk_ids: true,
            features: self.features(),
        }
    }

    fn open_file(&self, path: &std::path::Path) -> std::io::Result<Arc<dyn ByteSource>> {
        crate::source_files::open(&*self.files, path)
    }

    async fn inventory(&self) -> Result<Inventory, HypervisorError> {
        self.full_inventory().await
    }

    async fn watch(&self) -> Result<mpsc::Receiver<InventoryEvent>, HypervisorError> {
        watch::start(self.clone()).await
    }

    async fn artifacts(
        &self,
    ) -> Result<Vec<outrider_hypervisor::orphans::VmArtifacts>, HypervisorError> {
        self.list_artifacts().await
    }

    async fn vm(&self, vm: VmGuid) -> Result<VmState, HypervisorError> {
        self.vm_state(vm).await
    }

    async fn local_vm(&self, vm: VmGuid) -> Result<VmSummary, HypervisorError> {
        self.one_vm(vm, &ClusterView::default()).await?.ok_or(HypervisorError::NoSuchVm { vm })
    }

    async fn storage_roots(&self) -> Result<Vec<(PathBuf, u64)>, HypervisorError> {
        self.cluster.shared_volumes().await
    }

    async fn host_started(&self) -> Result<Option<u64>, HypervisorError> {
        self.started().await
    }

    async fn host_facts(&self) -> Result<HostFacts, HypervisorError> {
        self.facts_of_host().await
    }
}

#[async_trait]
impl FailoverCluster for HyperV {
    async fn search(&self, vms: &[VmGuid]) -> Result<Option<VmSearchResult>, HypervisorError> {
        self.search_host(vms).await
    }

    async fn cluster_only_networks(&self) -> Result<Vec<Subnet>, HypervisorError> {
        self.cluster.reserved_networks().await
    }

    async fn owner_of(&self, vm: VmGuid) -> Result<Option<String>, HypervisorError> {
        Ok(self.cluster.owner_of(vm).await?.map(|node| node.to_string()))
    }

    async fn role_state(&self, vm: VmGuid) -> Result<Option<RoleState>, HypervisorError> {
        self.cluster.role_state(vm).await
    }

    async fn is_paused(&self) -> Result<bool, HypervisorError> {
        let node = self.host_state().await?.node;

        Ok(node.paused || node.draining)
    }
}
