//! Hyper-V, over any [`Wmi`] transport.
//!
//! | module | job |
//! | --- | --- |
//! | `provider`, `wql`, `error`, [`codes`] | queries and methods, their jobs and retries, and reading back every change |
//! | `cluster` | the failover cluster: owners, groups, volumes, networks |
//! | `inventory` | the VMs of a host, their state, and how they change |
//! | `backup` | checkpoints, change tracking, and what a recovery point records of a VM |
//! | `restore` | planned VMs, and the replacement of existing VMs |
//! | `instant_recovery` | VMs that run from their recovery point |
//! | `vm` | power state, drives and guest of one VM |
//! | [`contract`] | what the agent needs of WMI, and what it assumes |

mod backup;
mod cluster;
pub mod codes;
pub mod contract;
mod error;
mod instant_recovery;
mod inventory;
mod provider;
mod restore;
mod vm;
mod wql;

use std::sync::Arc;

use outrider_hypervisor::config::JobTimes;
use outrider_hypervisor::{
    BootTest, CheckpointTrees, FailoverCluster, FrozenSource, GuestFileCopy, HostInventory,
    Hypervisor, HypervisorError, InstantRecovery, PlannedVms, SavedState,
};
use outrider_wmi::Wmi;
use outrider_wmi::files::HostFiles;

/// The Hyper-V of one host.
#[derive(Clone)]
pub struct HyperV {
    wmi: Arc<dyn Wmi>,
    files: Arc<dyn HostFiles>,
    times: JobTimes,
    usual: Arc<cluster::volumes::UsualAccess>,
    disk_cache: Arc<inventory::disks::DiskCache>,
    exports: Arc<instant_recovery::Exports>,
    /// This host's name, after the first successful query.
    this: Arc<tokio::sync::OnceCell<String>>,
}

impl HyperV {
    /// Facts about this host.
    ///
    /// # Errors
    /// When the provider does not answer.
    pub async fn host(&self) -> Result<outrider_hypervisor::facts::HostState, HypervisorError> {
        self.host_facts().await
    }

    /// The Hyper-V behind `wmi`; `files` opens the files of the same host.
    #[must_use]
    pub fn new(wmi: Arc<dyn Wmi>, files: Arc<dyn HostFiles>, times: JobTimes) -> Self {
        Self {
            wmi,
            files,
            times,
            usual: Arc::default(),
            disk_cache: Arc::default(),
            exports: Arc::default(),
            this: Arc::default(),
        }
    }
}

impl Hypervisor for HyperV {
    fn instant_recovery(&self) -> Option<&dyn InstantRecovery> {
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

    fn cluster(&self) -> Option<&dyn FailoverCluster> {
        Some(self)
    }
}
