//! Hyper-V, over any [`Wmi`] transport (facts, sections 1, 2, 4 and 9).
//!
//! | file | idea |
//! | --- | --- |
//! | `wql` | names, paths and literals |
//! | `call` | methods, their jobs, and retries |
//! | `snapshot` | recovery checkpoints: make, name, look into, remove |
//! | `user_checkpoints` | the tree of checkpoints that administrators made |
//! | `reference_point`, `changes` | resilient change tracking |
//! | `inventory`, `watch`, `cluster` | the VMs and cluster members, and how they change |
//! | `leftovers` | leftovers of backups, of all products |
//! | `guest_files` | copies files into running guests |
//! | `networks` | networks that the cluster reserves for itself |
//! | `facts`, `disks`, `volumes` | what the consistency plan and the prechecks decide on |
//! | `contract` | the WMI classes and properties that the agent needs: for `node doctor` and the documentation |
//! | `offline` | saving a VM for a short time |
//! | `attached` | disks whose files cannot be opened |
//! | `machine` | the properties of a VM besides its disks, and the matching resources of a host |
//! | `group` | a VM's cluster group |
//! | `heartbeat`, `screen` | detecting whether a VM boots, and a picture of it |
//! | `import`, `replace` | defining VMs from restored files, and replacing existing VMs |
//! | `lending` | VMs that run from their recovery point |

mod attached;
mod call;
mod changes;
mod cluster;
pub mod codes;
pub mod contract;
mod disks;
mod error;
mod facts;
mod group;
mod guest_files;
mod heartbeat;
mod import;
mod inventory;
mod leftovers;
mod lending;
mod machine;
mod networks;
mod offline;
mod reference_point;
mod replace;
mod screen;
mod search;
mod snapshot;
mod target_path;
mod user_checkpoints;
mod volumes;
mod watch;
mod wql;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::{DiskError, DiskWriter, RangeSet, ReadDisk};
use outrider_hypervisor::config::JobTimes;
use outrider_hypervisor::history::DiskHistory;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    BackupSource, BootCheck, BootReport, BootTest, Checkpoint, CheckpointRequest, CheckpointTrees,
    DefinedVm, FailoverCluster, FrozenDisk, FrozenSource, GuestFileCopy, HostFacts, HostInventory,
    Hypervisor, HypervisorError, InstantRecovery, Inventory, InventoryEvent, NewDisk, NewVm,
    PlannedVms, PowerState, ReferencePoint, RestoreTarget, SavedState, UserCheckpoints, VmDisk,
    VmSearchResult, VmState, VmToReplace, image_extension, new_child, new_image,
};
use outrider_process::net::network::Subnet;
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::{DiskManifest, Machine, Security};
use outrider_proto::model::Capabilities;
use outrider_wmi::Wmi;
use outrider_wmi::files::HostFiles;
use tokio::sync::mpsc;

/// The Hyper-V of one host.
#[derive(Clone)]
pub struct HyperV {
    wmi: Arc<dyn Wmi>,
    files: Arc<dyn HostFiles>,
    times: JobTimes,
    usual: Arc<volumes::UsualAccess>,
    known: Arc<disks::KnownDisks>,
    loans: Arc<lending::Loans>,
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
            known: Arc::default(),
            loans: Arc::default(),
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

#[async_trait]
impl HostInventory for HyperV {
    fn name(&self) -> &'static str {
        "hyperv"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            lists_stopped_vms: true,
            shared_storage: true,
            restores: vec![self.name().into()],
        }
    }

    fn files(&self) -> Arc<dyn HostFiles> {
        self.files.clone()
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
        self.all_leftovers().await
    }

    async fn vm(&self, vm: VmGuid) -> Result<VmState, HypervisorError> {
        self.vm_state(vm).await
    }

    async fn storage_roots(&self) -> Result<Vec<(PathBuf, u64)>, HypervisorError> {
        self.shared_volumes().await
    }

    async fn host_started(&self) -> Result<Option<u64>, HypervisorError> {
        self.started().await
    }

    async fn host_facts(&self) -> Result<HostFacts, HypervisorError> {
        self.facts_of_host().await
    }
}

#[async_trait]
impl BackupSource for HyperV {
    fn open_disk(&self, path: &Path) -> Result<Box<dyn FrozenSource>, DiskError> {
        attached::open(&self.files, path)
    }

    async fn checkpoints(&self, vm: VmGuid) -> Result<Vec<Checkpoint>, HypervisorError> {
        self.recovery_checkpoints(vm).await
    }

    async fn create_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        name: &str,
        request: CheckpointRequest,
    ) -> Result<Checkpoint, HypervisorError> {
        self.create_recovery_checkpoint(lease, vm, name, request).await
    }

    async fn checkpoint_disks(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<FrozenDisk>, HypervisorError> {
        self.frozen_disks(checkpoint).await
    }

    async fn checkpoint_config(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        self.config_files(checkpoint).await
    }

    async fn changes(
        &self,
        disk: &Path,
        size: u64,
        tracking_id: &str,
    ) -> Result<RangeSet, HypervisorError> {
        self.disk_changes(disk, size, tracking_id).await
    }

    async fn histories(
        &self,
        vm: VmGuid,
        checkpoint: &Checkpoint,
        disks: &[PathBuf],
    ) -> Result<Vec<DiskHistory>, HypervisorError> {
        Ok(vec![DiskHistory::HyperV(self.history_at(vm, checkpoint).await?); disks.len()])
    }

    async fn reference_points(&self, vm: VmGuid) -> Result<Vec<ReferencePoint>, HypervisorError> {
        self.list_reference_points(vm).await
    }

    async fn convert(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<ReferencePoint, HypervisorError> {
        self.convert_checkpoint(lease, vm, checkpoint).await
    }

    async fn destroy_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<(), HypervisorError> {
        self.remove_checkpoint(lease, vm, checkpoint).await
    }

    async fn destroy_reference_point(
        &self,
        lease: &Lease,
        vm: VmGuid,
        point: &ReferencePoint,
    ) -> Result<(), HypervisorError> {
        self.remove_reference_point(lease, vm, point).await
    }

    async fn machine(&self, checkpoint: &Checkpoint) -> Result<Machine, HypervisorError> {
        self.machine_at(checkpoint).await
    }
}

#[async_trait]
impl RestoreTarget for HyperV {
    fn path_obstacle(&self, path: &Path) -> Option<String> {
        target_path::obstacle(path)
    }

    fn folder_warning(&self, folder: &Path) -> Option<String> {
        target_path::warning(folder)
    }

    fn create_disk(
        &self,
        path: &Path,
        disk: &DiskManifest,
        keep_disk_id: bool,
    ) -> Result<Box<dyn NewDisk>, DiskError> {
        new_image(path, disk, keep_disk_id)
    }

    fn continue_disk(&self, path: &Path) -> Result<Option<Box<dyn NewDisk>>, DiskError> {
        Ok(Some(Box::new(DiskWriter::open(path)?)))
    }

    fn open_old_disk(&self, disk: &VmDisk) -> Option<Box<dyn ReadDisk>> {
        outrider_disk::open_disk(&disk.path).ok()
    }

    fn disk_extension(&self, disk: &DiskManifest) -> &'static str {
        image_extension(disk)
    }

    fn is_definition(&self, file: &Path) -> bool {
        file.extension().is_some_and(|e| e.eq_ignore_ascii_case("vmcx"))
    }

    async fn define_vm(&self, lease: &Lease, new: &NewVm) -> Result<DefinedVm, HypervisorError> {
        self.import_vm(lease, new).await
    }

    async fn rehearse_vm(&self, lease: &Lease, new: &NewVm) -> Result<(), HypervisorError> {
        self.rehearse(lease, new).await
    }

    async fn prepare_replacement(
        &self,
        lease: &Lease,
        vm: VmGuid,
        lost: &mut Vec<String>,
    ) -> Result<VmToReplace, HypervisorError> {
        self.set_vm_aside(lease, vm, lost).await
    }

    async fn start_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        // An earlier attempt may have started it, and Hyper-V refuses the state that a VM has.
        if self.power(vm).await? == PowerState::Running {
            return Ok(());
        }
        // Start the VM through its cluster, which would otherwise consider it stopped.
        if self.bring_online(lease, vm).await? {
            return Ok(());
        }
        self.request_state(lease, vm, import::RUN, "start").await
    }

    async fn stop_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.request_state(lease, vm, import::TURN_OFF, "turn off").await
    }

    async fn remove_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.destroy_system(lease, vm).await
    }

    async fn discard_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        match self.power(vm).await {
            Ok(PowerState::Off) | Err(HypervisorError::NoSuchVm { .. }) => {}
            Ok(_) => self.stop_vm(lease, vm).await?,
            Err(e) => return Err(e),
        }
        self.remove_vm(lease, vm).await
    }
}

#[async_trait]
impl FailoverCluster for HyperV {
    async fn search(&self, vms: &[VmGuid]) -> Result<Option<VmSearchResult>, HypervisorError> {
        self.found_of(vms).await
    }

    async fn cluster_only_networks(&self) -> Result<Vec<Subnet>, HypervisorError> {
        self.networks_of_cluster().await
    }

    async fn owner_of(&self, vm: VmGuid) -> Result<Option<String>, HypervisorError> {
        self.cluster_owner(vm).await
    }
}

#[async_trait]
impl CheckpointTrees for HyperV {
    async fn user_checkpoints(
        &self,
        vm: VmGuid,
        at: &Checkpoint,
    ) -> Result<UserCheckpoints, HypervisorError> {
        self.tree_at(vm, at).await
    }

    async fn security(&self, checkpoint: &Checkpoint) -> Result<Option<Security>, HypervisorError> {
        self.security_of(checkpoint).await
    }

    fn create_child(&self, path: &Path, parent: &Path) -> Result<Box<dyn NewDisk>, DiskError> {
        new_child(path, parent)
    }
}

#[async_trait]
impl SavedState for HyperV {
    async fn save_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.save(lease, vm).await
    }

    async fn resume_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.resume(lease, vm).await
    }
}

#[async_trait]
impl PlannedVms for HyperV {
    async fn finish_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError> {
        self.finish(lease, vm, new).await
    }

    async fn remove_planned(&self, lease: &Lease, folder: &Path) -> Result<(), HypervisorError> {
        self.forget_planned_in(lease, folder).await
    }

    async fn realized_in(&self, folder: &Path) -> Result<Option<VmGuid>, HypervisorError> {
        self.real_vm_in(folder).await
    }

    async fn config_files_of(&self, vm: VmGuid) -> Result<Vec<PathBuf>, HypervisorError> {
        self.files_of_vm(vm).await
    }
}

#[async_trait]
impl BootTest for HyperV {
    fn boot_obstacle(&self, check: &BootCheck) -> Option<&'static str> {
        heartbeat::obstacle(check)
    }

    async fn boot_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        check: &BootCheck,
    ) -> Result<BootReport, HypervisorError> {
        self.start_vm(lease, vm).await?;
        self.wait_for_heartbeat(lease, vm, check).await
    }

    async fn save_screenshot(&self, vm: VmGuid, stem: &Path) -> Option<PathBuf> {
        let failed = |error: &dyn std::error::Error| {
            tracing::warn!(%vm, %error, "no picture of the VM's screen is kept");
        };
        let path = stem.with_added_extension("bmp");
        let picture = self.screen(vm).await.map_err(|error| failed(&error)).ok()?;
        tokio::fs::write(&path, picture).await.map_err(|error| failed(&error)).ok()?;
        Some(path)
    }
}

#[async_trait]
impl GuestFileCopy for HyperV {
    async fn guest_copy_obstacle(
        &self,
        vm: VmGuid,
    ) -> Result<Option<&'static str>, HypervisorError> {
        match self.file_service(vm).await {
            Err(HypervisorError::GuestCopy { why, .. }) => Ok(Some(why)),
            found => found.map(|_| None),
        }
    }

    async fn copy_into_guest(
        &self,
        lease: &Lease,
        vm: VmGuid,
        file: &Path,
        folder: &str,
    ) -> Result<(), HypervisorError> {
        self.copy_file(lease, vm, file, folder).await
    }
}
