//! QEMU and KVM, over QMP (docs/qemu.md). Unix only.
//!
//! | module | job |
//! | --- | --- |
//! | `monitor` | clients of the monitor and of the guest agent |
//! | `inventory` | the QEMU processes of this host: identity, state, disks and changes |
//! | `checkpoint` | a consistent moment of all disks, and the dirty bitmaps that track changes since |
//! | [`image`] | reads and writes disk images through NBD |
//! | `definition` | a VM's command line, and how a restore rewrites it (pure) |
//! | `restore` | defines and starts restored VMs; instant recovery |
//! | `boot` | detects whether a restored VM boots |
//! | `gateway` | the disks of a recovery point as writable NBD exports |
//! | `names` | the names of Outrider's nodes and bitmaps (pure) |
//! | [`doctor`] | problems that would prevent backups of this host's VMs |

#![cfg(unix)]

mod boot;
mod checkpoint;
mod definition;
pub mod doctor;
mod error;
mod gateway;
pub mod image;
mod inventory;
mod monitor;
mod names;
mod restore;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use outrider_disk::{DiskError, RangeSet, ReadDisk};
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::{CheckpointId, FabricId, VmGuid};
use outrider_proto::manifest::DiskManifest;
use outrider_proto::model::Capabilities;
use outrider_wmi::files::{HostFiles, PlainFiles};
use tokio::sync::mpsc;

pub use boot::console::ConsoleTranscript;
pub use boot::read_console_file;
pub use boot::screen::{Screenshot, SettleDetector};
pub use checkpoint::scratch::{free_bytes, scratch_problem};
pub use error::QemuError;
pub use gateway::Gateway;
pub use inventory::chain::{identify_image, modified_ns};
pub use inventory::mounts::volumes;
pub use monitor::blocks::{BITMAP_GRANULARITY, DirtyBitmap, bitmaps, disk_id};
pub use monitor::qmp::{QmpError, Version};
pub use names::{BitmapNames, OwnBitmap};

use outrider_hypervisor::config::QemuConfig;
use outrider_hypervisor::facts::{
    GuestFacts, GuestKind, ServiceState, StorageVolume, VmFacts, VolumeAccess, allocated_bytes,
};
use outrider_hypervisor::history::DiskHistory;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    BackupSource, BootCheck, BootReport, BootTest, Checkpoint, CheckpointRequest, DefinedVm,
    DirtyBitmaps, FrozenDisk as Frozen, FrozenSource, HostInventory, Hypervisor, HypervisorError,
    InstantRecovery, Inventory, InventoryEvent, NewDisk, NewVm, ReferencePoint, RestoreTarget,
    VmDisk, VmOperation, VmState, VmToReplace,
};

use crate::checkpoint::freeze::GuestFreezer;
use crate::checkpoint::{BrokenCheckpoints, Checkpoints, OpenCheckpoint, OpenDisk};
use crate::image::nbd_disk::{ExportInfo, NbdDisk, ReadLimits};
use crate::image::overlay::ExportServers;
use crate::inventory::fleet::Fleet;
use crate::inventory::machine::Machine;

/// The oldest version that is tested. Since 7.1, copy-before-write can abandon a checkpoint instead
/// of failing a guest's write.
pub const MIN_VERSION: Version = Version(7, 2, 0);
/// Before this version, QEMU's NBD server crashes the whole VM when a client disconnects from an
/// export whose disk is in an iothread (seen with 7.2: an assertion in
/// `nbd_blockdev_client_closed`). Such VMs are not backed up.
const MIN_IOTHREAD_VERSION: Version = Version(9, 0, 0);
const IN_IOTHREAD: &str = "the VM uses iothreads and its QEMU is older than 9.0, which crashes when a reader of such a disk leaves; \
                           update QEMU, or start the VM without iothreads";
const TOO_OLD: &str = "its QEMU is older than 7.2; update QEMU and restart the VM";

/// The QEMU processes of one host.
pub struct Qemu {
    config: QemuConfig,
    scratch: PathBuf,
    fleet: Fleet,
    /// Dropping this value ends the tasks.
    _tasks: TaskGroup,
    /// Open exports, by the path under which jobs read them.
    exports: Mutex<HashMap<PathBuf, OpenExport>>,
    /// Limits of the read rate, by VM.
    rates: Mutex<HashMap<VmGuid, ReadLimits>>,
    loans: ExportServers,
}

#[derive(Clone)]
struct OpenExport {
    vm: VmGuid,
    checkpoint: CheckpointId,
    index: usize,
    export: ExportInfo,
}

impl Qemu {
    /// Starts to look for the QEMU processes of this host.
    ///
    /// # Errors
    /// [`QemuError::Scratch`]: the folder for scratch files cannot be used.
    pub async fn start(
        config: QemuConfig,
        agent_scratch: &Path,
        fabric: FabricId,
        tasks: TaskGroup,
    ) -> Result<Self, QemuError> {
        let scratch = config.scratch.clone().unwrap_or_else(|| agent_scratch.to_owned());
        // Tested at the start, so that a wrong setting is reported now and not during the first
        // backup.
        drop(checkpoint::scratch::file(&scratch, 512)?);
        if let Err(error) = std::fs::create_dir_all(&config.sockets) {
            let folder = config.sockets.display();
            tracing::warn!(%folder, %error, "cannot create the folder for the VMs' sockets");
        }
        let held = GuestFreezer {
            folder: agent_scratch.join("held"),
            freeze: config.freeze,
            agent_timeout: config.guest_agent,
            tasks: tasks.spawner(),
        };
        let checkpoints = Checkpoints {
            bitmaps: BitmapNames::of(fabric),
            scratch: scratch.clone(),
            scratch_limit: config.scratch_limit.0,
            freezer: held,
            broken: BrokenCheckpoints::default(),
        };
        let fleet = Fleet::start(config.sockets.clone(), checkpoints, &tasks).await;
        let (exports, rates, loans) =
            (Mutex::default(), Mutex::default(), ExportServers::default());
        Ok(Self { config, scratch, fleet, _tasks: tasks, exports, rates, loans })
    }

    fn machine(&self, vm: VmGuid) -> Result<Arc<Machine>, HypervisorError> {
        match self.fleet.find(vm) {
            Some(machine) => Ok(machine),
            None if self.definition(vm).is_some() => Err(QemuError::NotRunning { vm }.into()),
            None => Err(HypervisorError::NoSuchVm { vm }),
        }
    }

    fn checkpoints_of(&self) -> &Checkpoints {
        self.fleet.checkpoints()
    }

    async fn open_checkpoint(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<(Arc<Machine>, OpenCheckpoint), HypervisorError> {
        let gone = || HypervisorError::CheckpointGone { checkpoint: checkpoint.name.clone() };
        let vm = checkpoint.path.strip_prefix("qemu:").and_then(|p| p.split('/').next());
        let vm: VmGuid = vm.and_then(|v| v.parse().ok()).ok_or_else(gone)?;
        let machine = self.machine(vm)?;
        let open = self.checkpoints_of().list(&machine).await.map_err(QemuError::from)?;
        let open = open.into_iter().find(|o| o.id == checkpoint.id).ok_or_else(gone)?;
        Ok((machine, open))
    }

    /// The disk of an open checkpoint that jobs read under this path.
    async fn exported(
        &self,
        disk: &Path,
    ) -> Result<(Arc<Machine>, OpenCheckpoint, OpenDisk), HypervisorError> {
        let known = locked(&self.exports).get(disk).cloned();
        let lost = |reason: &str| HypervisorError::TrackingLost {
            disk: disk.to_owned(),
            reason: reason.into(),
        };
        let known = known.ok_or_else(|| lost("the checkpoint is not open any more"))?;
        let machine = self.machine(known.vm)?;
        let open = self.checkpoints_of().list(&machine).await.map_err(QemuError::from)?;
        let open = open.into_iter().find(|o| o.id == known.checkpoint);
        let open = open.ok_or_else(|| lost("the checkpoint is not open any more"))?;
        let of: Option<OpenDisk> = open.disks.iter().find(|d| d.index == known.index).cloned();
        let of = of.ok_or_else(|| lost("the disk is not part of the checkpoint"))?;
        Ok((machine, open, of))
    }

    /// Removes a checkpoint; its bitmap remains.
    async fn end(&self, machine: &Machine, id: CheckpointId) -> Result<(), HypervisorError> {
        locked(&self.exports).retain(|_, known| known.checkpoint != id);
        let _one = machine.graph.lock().await;
        self.checkpoints_of().take_down(machine, id).await.map_err(QemuError::from)?;
        Ok(())
    }

    fn pace(&self, vm: VmGuid) -> ReadLimits {
        locked(&self.rates).entry(vm).or_insert_with(|| ReadLimits::of(&self.config)).clone()
    }
}

impl Hypervisor for Qemu {
    fn instant_recovery(&self) -> Option<&dyn InstantRecovery> {
        Some(self)
    }

    fn boot_test(&self) -> Option<&dyn BootTest> {
        Some(self)
    }

    fn dirty_bitmaps(&self) -> Option<&dyn DirtyBitmaps> {
        Some(self)
    }
}

#[async_trait]
impl HostInventory for Qemu {
    fn name(&self) -> &'static str {
        "qemu"
    }

    fn capabilities(&self) -> Capabilities {
        // A VM is known by its process, which it lacks while it is off.
        Capabilities {
            lists_stopped_vms: false,
            shared_storage: false,
            restores: vec![self.name().into()],
        }
    }

    fn files(&self) -> Arc<dyn HostFiles> {
        Arc::new(PlainFiles)
    }

    async fn inventory(&self) -> Result<Inventory, HypervisorError> {
        let mut vms = Vec::new();
        for machine in self.fleet.machines() {
            match machine.seen().await {
                Ok(seen) => vms.push(seen),
                Err(e) if e.is_gone() => {}
                // The VM may only hang, so the inventory keeps its last known state.
                Err(e) => {
                    tracing::warn!(vm = machine.name, error = %e, "a VM does not answer");
                    vms.extend(machine.last());
                }
            }
        }
        vms.extend(self.fleet.without_machine());
        for defined in self.defined_only(&vms) {
            vms.push(defined);
        }
        Ok(Inventory { vms, ..Inventory::default() })
    }

    async fn set_original(&self, vm: VmGuid, images: Vec<PathBuf>) {
        self.fleet.set_original(vm, images);
    }

    async fn watch(&self) -> Result<mpsc::Receiver<InventoryEvent>, HypervisorError> {
        Ok(self.fleet.listen())
    }

    async fn artifacts(
        &self,
    ) -> Result<Vec<outrider_hypervisor::orphans::VmArtifacts>, HypervisorError> {
        let mut vms = Vec::new();
        for machine in self.fleet.machines() {
            match self.checkpoints_of().artifacts(&machine).await {
                Ok(found) => vms.extend(Some(found).filter(|vm| !vm.is_empty())),
                Err(e) if e.is_gone() => {}
                Err(e) => return Err(QemuError::from(e).into()),
            }
        }
        Ok(vms)
    }

    async fn vm(&self, vm: VmGuid) -> Result<VmState, HypervisorError> {
        let machine = self.machine(vm)?;
        if machine.is_migrating() {
            machine.ask_for_migration().await;
        }
        let (seen, is_lent) = machine.summary_and_export().await.map_err(QemuError::from)?;
        let free = free_bytes(&self.scratch).map_err(|e| QemuError::Scratch {
            path: self.scratch.clone(),
            reason: e.to_string(),
        })?;
        let captured = seen.disks.iter().filter(|d| d.uncapturable.is_none());
        let taken = captured.map(|d| allocated_bytes(Path::new(&d.path), d.size)).sum();
        Ok(VmState {
            vm: seen,
            busy: is_lent,
            operation: match machine.is_migrating() {
                true => VmOperation::Migrating,
                false if is_lent => VmOperation::Hydrating,
                false => VmOperation::None,
            },
            facts: VmFacts { guest: guest(machine.agent_socket().is_some()), ..VmFacts::default() },
            volumes: vec![StorageVolume {
                folder: self.scratch.clone(),
                free,
                disk_bytes: taken,
                access: VolumeAccess::Unknown,
                usual: VolumeAccess::Unknown,
            }],
        })
    }

    async fn storage_roots(&self) -> Result<Vec<(PathBuf, u64)>, HypervisorError> {
        let roots = self.config.images.iter();
        Ok(roots.filter_map(|r| Some((r.clone(), free_bytes(r).ok()?))).collect())
    }
}

#[async_trait]
impl BackupSource for Qemu {
    fn open_disk(&self, path: &Path) -> Result<Box<dyn FrozenSource>, DiskError> {
        let known = locked(&self.exports).get(path).cloned();
        let known = known.ok_or_else(|| DiskError::Io {
            path: path.to_owned(),
            op: "open",
            source: std::io::Error::new(
                std::io::ErrorKind::NotFound,
                "the checkpoint is not open any more",
            ),
        })?;
        let broken = self.checkpoints_of().broken.clone();
        let unreadable = Box::new(move || broken.mark(known.checkpoint));
        Ok(Box::new(NbdDisk::open(known.export, self.pace(known.vm), unreadable)?))
    }

    async fn checkpoints(&self, vm: VmGuid) -> Result<Vec<Checkpoint>, HypervisorError> {
        let machine = self.machine(vm)?;
        let open = self.checkpoints_of().list(&machine).await.map_err(QemuError::from)?;
        Ok(open.iter().map(|o| o.handle(&machine)).collect())
    }

    async fn create_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        name: &str,
        request: CheckpointRequest,
    ) -> Result<Checkpoint, HypervisorError> {
        lease.may_mutate()?;
        let machine = self.machine(vm)?;
        self.checkpoints_of().create(&machine, lease, name, request.quiesce).await
    }

    async fn checkpoint_disks(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<Frozen>, HypervisorError> {
        let (machine, open) = self.open_checkpoint(checkpoint).await?;
        let mut disks = Vec::with_capacity(open.disks.len());
        for of in &open.disks {
            let export = open.export(&machine, of);
            let path = names::uri(&export.socket, &export.name);
            let known = OpenExport { vm: machine.vm, checkpoint: open.id, index: of.index, export };
            locked(&self.exports).insert(path.clone(), known);
            disks.push(Frozen { slot: of.disk.slot.clone(), path });
        }
        Ok(disks)
    }

    async fn checkpoint_config(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        let (machine, open) = self.open_checkpoint(checkpoint).await?;
        Ok(vec![self.write_definition(&machine, &open)?])
    }

    async fn definition_obstacle(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Option<String>, HypervisorError> {
        let (machine, open) = self.open_checkpoint(checkpoint).await?;
        Ok(self.definition_of(&machine, &open).obstacle())
    }

    async fn changes(
        &self,
        disk: &Path,
        _size: u64,
        tracking_id: &str,
    ) -> Result<RangeSet, HypervisorError> {
        self.changes_below(disk, tracking_id, 0).await
    }

    async fn histories(
        &self,
        _vm: VmGuid,
        _checkpoint: &Checkpoint,
        disks: &[PathBuf],
    ) -> Result<Vec<DiskHistory>, HypervisorError> {
        let mut histories = Vec::with_capacity(disks.len());
        for disk in disks {
            let (machine, _, of) = self.exported(disk).await?;
            // QEMU sends no event for a snapshot, and the coordinators know the VM by its images.
            self.fleet.tell_news(&machine).await;
            let history = self.checkpoints_of().history(&machine, &of.disk).await;
            histories.push(DiskHistory::Qemu(history.map_err(QemuError::from)?));
        }
        Ok(histories)
    }

    async fn reference_points(&self, vm: VmGuid) -> Result<Vec<ReferencePoint>, HypervisorError> {
        let machine = self.machine(vm)?;
        Ok(self.checkpoints_of().points(&machine).await.map_err(QemuError::from)?)
    }

    async fn convert(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<ReferencePoint, HypervisorError> {
        let machine = self.machine(vm)?;
        self.open_checkpoint(checkpoint).await?;
        lease.may_mutate()?;
        self.end(&machine, checkpoint.id).await?;
        let points = self.checkpoints_of().points(&machine).await.map_err(QemuError::from)?;
        let id = checkpoint.id.to_string();
        // None of the disks could have a bitmap. Return a reference point without tracking, so the
        // next run reads everything.
        let without = || ReferencePoint {
            id: id.clone(),
            path: format!("qemu:{vm}/{id}"),
            tracking: Vec::new(),
        };
        Ok(points.into_iter().find(|p| p.id == id).unwrap_or_else(without))
    }

    async fn destroy_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        let machine = self.machine(vm)?;
        self.end(&machine, checkpoint.id).await?;
        let removed = self.checkpoints_of().remove_bitmap(&machine, checkpoint.id).await;
        Ok(removed?)
    }

    async fn destroy_reference_point(
        &self,
        lease: &Lease,
        vm: VmGuid,
        point: &ReferencePoint,
    ) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        let Ok(id) = point.id.parse::<CheckpointId>() else { return Ok(()) };
        let machine = self.machine(vm)?;
        let removed = self.checkpoints_of().remove_bitmap(&machine, id).await;
        Ok(removed?)
    }
}

#[async_trait]
impl RestoreTarget for Qemu {
    fn create_disk(
        &self,
        path: &Path,
        disk: &DiskManifest,
        _keep_disk_id: bool,
    ) -> Result<Box<dyn NewDisk>, DiskError> {
        image::writer::create(path, disk)
    }

    fn continue_disk(&self, path: &Path) -> Result<Option<Box<dyn NewDisk>>, DiskError> {
        image::writer::resume(path)
    }

    fn open_old_disk(&self, disk: &VmDisk) -> Option<Box<dyn ReadDisk>> {
        let opened = image::reader::open(Path::new(&disk.path), disk.size);
        opened.inspect_err(|error| tracing::info!(%error, "an old disk is not used")).ok()
    }

    fn disk_extension(&self, disk: &DiskManifest) -> &'static str {
        if Path::new(&disk.file_name).extension().is_some_and(|e| e == "qcow2") {
            "qcow2"
        } else {
            "raw"
        }
    }

    fn is_definition(&self, file: &Path) -> bool {
        file.file_name().is_some_and(|n| n == definition::FILE)
    }

    async fn define_vm(&self, lease: &Lease, new: &NewVm) -> Result<DefinedVm, HypervisorError> {
        lease.may_mutate()?;
        Ok(self.define(new)?)
    }

    async fn precheck_vm(&self, new: &NewVm) -> Result<(), HypervisorError> {
        Ok(self.plan(new).map(drop)?)
    }

    async fn rehearse_vm(&self, _lease: &Lease, new: &NewVm) -> Result<(), HypervisorError> {
        Ok(self.plan(new).map(drop)?)
    }

    async fn prepare_replacement(
        &self,
        lease: &Lease,
        vm: VmGuid,
        _lost: &mut Vec<String>,
    ) -> Result<VmToReplace, HypervisorError> {
        lease.may_mutate()?;
        Ok(self.put_aside(lease, vm).await?)
    }

    async fn start_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        Ok(self.power_on(vm).await?)
    }

    async fn stop_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        Ok(self.power_off(vm).await?)
    }

    async fn remove_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        Ok(self.forget(vm)?)
    }

    async fn discard_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        // The process of a guest that has shut down may still be there.
        self.kill(vm).await?;
        self.loans.end(lease.job());
        self.forget_files(vm)?;
        Ok(self.forget(vm)?)
    }
}

#[async_trait]
impl DirtyBitmaps for Qemu {
    fn owns(&self, point: &ReferencePoint) -> bool {
        // The list contains no bitmaps of other products.
        point.path.starts_with("qemu:")
    }

    fn point_of(&self, checkpoint: CheckpointId) -> String {
        checkpoint.to_string()
    }

    async fn changes_below(
        &self,
        disk: &Path,
        tracking_id: &str,
        overlays: usize,
    ) -> Result<RangeSet, HypervisorError> {
        let (machine, open, of) = self.exported(disk).await?;
        self.checkpoints_of().changes(&machine, &open, &of, tracking_id, overlays, disk).await
    }
}

#[async_trait]
impl BootTest for Qemu {
    fn boot_obstacle(&self, _check: &BootCheck) -> Option<&'static str> {
        None
    }

    async fn boot_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        check: &BootCheck,
    ) -> Result<BootReport, HypervisorError> {
        lease.may_mutate()?;
        self.boot(lease, vm, check).await
    }

    async fn save_screenshot(&self, vm: VmGuid, stem: &Path) -> Option<PathBuf> {
        boot::screen::keep(&*self.fleet.find(vm)?, stem).await
    }
}

/// A guest agent freezes the mounted file systems. It does not report whether applications took
/// part.
fn guest(has_agent: bool) -> GuestFacts {
    let backup = if has_agent { ServiceState::Running } else { ServiceState::NoContact };
    GuestFacts { kind: GuestKind::QemuAgent, backup, ..GuestFacts::default() }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
