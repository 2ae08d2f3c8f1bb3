//! Hyper-V, over any [`Wmi`] transport.
//!
//! | module | job |
//! | --- | --- |
//! | `provider`, `wql`, `error`, [`codes`] | queries and methods, their jobs and retries, and reading back every change |
//! | `cluster` | the failover cluster: owners, groups, volumes, networks |
//! | `inventory` | the VMs of a host, their state, and how they change |
//! | `backup` | checkpoints, change tracking, and what a recovery point records of a VM |
//! | `restore` | planned VMs, and the replacement of existing VMs |
//! | `guardians` | the certificates that open virtual TPMs |
//! | `instant_recovery` | VMs that run from their recovery point |
//! | `vm` | power state, drives and guest of one VM |
//! | [`contract`] | what the agent needs of WMI, and what it assumes |
//! | `diagnosis`, [`qualify`] | compare a host with the contract: by reading, and with test VMs |

mod backup;
mod cluster;
pub mod codes;
pub mod contract;
mod diagnosis;
mod error;
mod guardians;
mod instant_recovery;
mod inventory;
mod provider;
pub mod qualify;
mod restore;
mod source_files;
mod vm;
mod wql;

use outrider_hypervisor::config::HyperVConfig;
use std::sync::Arc;

use outrider_hypervisor::config::JobTimes;
use outrider_hypervisor::{
    BootTest, CheckpointTrees, DiskAttachment, FailoverCluster, GuardianStore, GuestFileCopy,
    Hypervisor, InstantRecovery, PlannedVms, RollbackHost, SavedState, SharedReading, StandbyHost,
};
use outrider_proto::windows_names::ClusterName;
use outrider_wmi::Wmi;
use outrider_wmi::files::HostFiles;
use outrider_wmi::history::CallHistory;

/// The Hyper-V of one host.
#[derive(Clone)]
pub struct HyperV {
    provider: provider::Provider,
    cluster: cluster::Cluster,
    files: Arc<dyn HostFiles>,
    config: HyperVConfig,
    realm: Option<ClusterName>,
    disk_cache: Arc<inventory::disks::DiskCache>,
    disk_users: Arc<SharedReading<inventory::parents::DiskUsersReading>>,
    exports: Arc<instant_recovery::Exports>,
    history: Option<Arc<CallHistory>>,
}

impl HyperV {
    /// The Hyper-V behind `wmi`; `files` opens the files of the same host.
    #[must_use]
    pub fn new(wmi: Arc<dyn Wmi>, files: Arc<dyn HostFiles>, times: JobTimes) -> Self {
        let provider = provider::Provider { wmi, times };
        Self {
            cluster: cluster::Cluster::new(provider.clone()),
            provider,
            files,
            config: HyperVConfig::default(),
            realm: None,
            disk_cache: Arc::default(),
            disk_users: Arc::default(),
            exports: Arc::default(),
            history: None,
        }
    }

    /// Like [`Self::new`], and keeps the latest WMI calls for support bundles.
    #[must_use]
    pub fn with_history(wmi: Arc<dyn Wmi>, files: Arc<dyn HostFiles>, times: JobTimes) -> Self {
        let history = Arc::new(CallHistory::new(wmi));
        Self { history: Some(history.clone()), ..Self::new(history, files, times) }
    }

    fn with_cached_cluster(&self) -> Self {
        Self { cluster: self.cluster.cached(), ..self.clone() }
    }

    fn with_provider(&self, provider: provider::Provider) -> Self {
        Self { provider, ..self.clone() }
    }

    /// Lets it recognize the recovery points of its own cluster.
    #[must_use]
    pub fn in_realm(self, realm: &str) -> Self {
        Self { realm: Some(realm.into()), ..self }
    }

    /// Replaces the default settings.
    #[must_use]
    pub fn with_config(self, config: HyperVConfig) -> Self {
        Self { config, ..self }
    }
}

impl Hypervisor for HyperV {
    fn instant_recovery(&self) -> Option<&dyn InstantRecovery> {
        Some(self)
    }

    fn standby_host(&self) -> Option<&dyn StandbyHost> {
        Some(self)
    }

    fn rollback_host(&self) -> Option<&dyn RollbackHost> {
        Some(self)
    }

    fn boot_test(&self) -> Option<&dyn BootTest> {
        Some(self)
    }

    fn guest_file_copy(&self) -> Option<&dyn GuestFileCopy> {
        Some(self)
    }

    fn checkpoint_trees(&self) -> Option<&dyn CheckpointTrees> {
        Some(self)
    }

    fn saved_state(&self) -> Option<&dyn SavedState> {
        Some(self)
    }

    fn planned_vms(&self) -> Option<&dyn PlannedVms> {
        Some(self)
    }

    fn disk_attachment(&self) -> Option<&dyn DiskAttachment> {
        Some(self)
    }

    fn guardian_store(&self) -> Option<&dyn GuardianStore> {
        Some(self)
    }

    fn cached(&self) -> Option<Arc<dyn Hypervisor>> {
        Some(Arc::new(self.with_cached_cluster()))
    }

    fn for_plan(&self) -> Option<Arc<dyn Hypervisor>> {
        let wmi = Arc::new(provider::PlanWmi::new(self.provider.wmi.clone()));
        let provider = provider::Provider { wmi, ..self.provider.clone() };

        Some(Arc::new(Self {
            cluster: self.cluster.for_plan(provider.clone()),
            provider,
            disk_cache: Arc::new(self.disk_cache.copy()),
            disk_users: Arc::new(SharedReading::kept()),
            ..self.clone()
        }))
    }

    fn cluster(&self) -> Option<&dyn FailoverCluster> {
        Some(self)
    }
}
