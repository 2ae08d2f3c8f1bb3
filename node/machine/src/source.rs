//! The machine as the agent sees it: one running VM, whose disks are the configured volumes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_disk::DiskError;
use outrider_disk::block_file::ByteSource;
use outrider_hypervisor::config::{JobTimes, MachineConfig};
use outrider_hypervisor::facts::{DiskFileFormat, VmFacts};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::orphans::{CheckpointArtifact, CheckpointKind, VmArtifacts};
use outrider_hypervisor::{
    BackupSource, CHECKPOINT_PREFIX, Checkpoint, CheckpointRequest, FrozenDisk, FrozenSource,
    HostInventory, HypervisorError, Inventory, InventoryEvent, PowerState, ReplicaRole, VmDisk,
    VmOperation, VmState, VmSummary,
};
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::{CheckpointId, DiskId, FabricId, VmGuid};
use outrider_proto::rpc::{BlockDevice, Consistency};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::device::Device;
use crate::error::MachineError;
use crate::lvm;
use crate::snapshot::{FrozenVolume, Settings};
use crate::volume::{Method, Storage, Volume, is_omitted};

const SEPARATE_INSTANTS: &str = "the machine has several thin or system volumes, whose snapshots are taken one after the other: \
    keep the data of each application on one of them, or stop the application with a pre-backup hook";

/// The volumes of this machine. Its id follows from its name, so a reinstalled agent continues its history.
pub struct LinuxMachine {
    name: String,
    shared: Arc<Shared>,
    timeout: Duration,
    inventory_interval: Duration,
    tasks: TaskGroup,
}

struct Shared {
    settings: Settings,
    /// Locked throughout each operation, so that a cleanup waits for the snapshots of a cancelled job.
    open: Mutex<Option<OpenCheckpoint>>,
}

struct OpenCheckpoint {
    checkpoint: Checkpoint,
    volumes: Vec<FrozenVolume>,
    devices: Vec<BlockDevice>,
}

impl LinuxMachine {
    /// Reads and changes nothing yet.
    #[must_use]
    pub fn new(
        name: &str,
        fabric: FabricId,
        config: MachineConfig,
        scratch: &Path,
        times: &JobTimes,
        tasks: TaskGroup,
    ) -> Self {
        let settings = Settings {
            config,
            scratch: scratch.to_owned(),
            machine: VmGuid::of_machine(fabric, name).0,
        };
        Self {
            name: name.to_owned(),
            shared: Arc::new(Shared { settings, open: Mutex::default() }),
            timeout: times.hypervisor_job,
            inventory_interval: times.inventory_interval,
            tasks,
        }
    }

    fn guid(&self) -> VmGuid {
        VmGuid(self.shared.settings.machine)
    }

    async fn run<T: Send + 'static>(
        &self,
        vm: VmGuid,
        doing: &str,
        work: impl FnOnce(&Settings, &mut Option<OpenCheckpoint>) -> Result<T, HypervisorError>
        + Send
        + 'static,
    ) -> Result<T, HypervisorError> {
        if vm != self.guid() {
            return Err(HypervisorError::NoSuchVm { vm });
        }
        let shared = self.shared.clone();
        let work =
            tokio::task::spawn_blocking(move || work(&shared.settings, &mut shared.open.lock()));
        match tokio::time::timeout(self.timeout, work).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(HypervisorError::OutcomeUnknown { doing: doing.into() }),
            Err(_) => Err(HypervisorError::Timeout { doing: doing.into(), waited: self.timeout }),
        }
    }
}

#[async_trait]
impl HostInventory for LinuxMachine {
    fn name(&self) -> &'static str {
        "none"
    }

    async fn inventory(&self) -> Result<Inventory, HypervisorError> {
        Ok(Inventory { vms: vec![self.vm(self.guid()).await?.vm], ..Inventory::default() })
    }

    /// Only the sizes of the volumes change.
    async fn watch(&self) -> Result<mpsc::Receiver<InventoryEvent>, HypervisorError> {
        let ((events, receiver), interval) = (mpsc::channel(1), self.inventory_interval);
        self.tasks.spawn("inventory", async move {
            while tokio::time::timeout(interval, events.closed()).await.is_err() {
                let _ = events.try_send(InventoryEvent::EventsLost);
            }
        });
        Ok(receiver)
    }

    async fn artifacts(&self) -> Result<Vec<VmArtifacts>, HypervisorError> {
        let artifacts = |Checkpoint { id, name, .. }| {
            let found = CheckpointArtifact {
                id: id.to_string(),
                name,
                kind: CheckpointKind::Recovery,
                created_unix_ms: None,
                ours: true,
            };
            VmArtifacts {
                checkpoints: vec![found],
                ..VmArtifacts::of(self.guid(), &self.name, ReplicaRole::None)
            }
        };
        Ok(self.checkpoints(self.guid()).await?.into_iter().map(artifacts).collect())
    }

    async fn vm(&self, vm: VmGuid) -> Result<VmState, HypervisorError> {
        let name = self.name.clone();
        self.run(vm, "list the volumes", |settings, _| Ok(state(name, settings)?)).await
    }
}

#[async_trait]
impl BackupSource for LinuxMachine {
    async fn create_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        name: &str,
        _request: CheckpointRequest,
    ) -> Result<Checkpoint, HypervisorError> {
        let checkpoint =
            Checkpoint { id: CheckpointId::random(), name: name.to_owned(), path: String::new() };
        let lease = lease.clone();
        self.run(vm, "freeze the volumes", move |settings, open| {
            let storage = Storage::scan()?;
            let (_, mut volumes) = storage.volumes(&settings.config, &settings.scratch);
            if volumes.iter().any(Result::is_ok) {
                volumes.retain(|volume| !is_omitted(&settings.config, volume));
            }
            let volumes = volumes.into_iter().collect::<Result<Vec<_>, _>>()?;
            if volumes.is_empty() {
                return Err(MachineError::NoVolumes.into());
            }
            let devices = storage.block_devices(&volumes);
            lease.may_mutate()?;
            *open = Some(OpenCheckpoint {
                checkpoint: checkpoint.clone(),
                volumes: settings.freeze(&volumes)?,
                devices,
            });
            Ok(checkpoint)
        })
        .await
    }

    /// Snapshots of an earlier process or a failed attempt get an id that no job has, so they are removed
    /// and never read.
    async fn checkpoints(&self, vm: VmGuid) -> Result<Vec<Checkpoint>, HypervisorError> {
        self.run(vm, "list the snapshots", |settings, open| {
            if let Some(open) = open {
                return Ok(vec![open.checkpoint.clone()]);
            }
            let left = lvm::snapshots(&settings.tag())?;
            let name = format!("{CHECKPOINT_PREFIX}LVM snapshots {}", left.join(", "));
            let checkpoint =
                Checkpoint { id: CheckpointId(settings.machine), name, path: String::new() };
            Ok(Vec::from_iter((!left.is_empty()).then_some(checkpoint)))
        })
        .await
    }

    async fn checkpoint_disks(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<FrozenDisk>, HypervisorError> {
        let Checkpoint { id, name, .. } = checkpoint.clone();
        self.run(self.guid(), "list the frozen volumes", move |_, open| {
            let open = open.as_ref().filter(|open| open.checkpoint.id == id);
            let open = open.ok_or(HypervisorError::CheckpointGone { checkpoint: name })?;
            let disk = |volume: &FrozenVolume| FrozenDisk {
                slot: volume.name.display().to_string(),
                path: open.path_of(volume),
            };
            Ok(open.volumes.iter().map(disk).collect())
        })
        .await
    }

    async fn block_devices(
        &self,
        _checkpoint: &Checkpoint,
    ) -> Result<Vec<BlockDevice>, HypervisorError> {
        self.run(self.guid(), "list the disks", |_, open| {
            Ok(open.iter().flat_map(|it| it.devices.clone()).collect())
        })
        .await
    }

    fn open_disk(&self, path: &Path) -> Result<Box<dyn FrozenSource>, DiskError> {
        let open = self.shared.open.lock();
        match open.as_ref().and_then(|open| open.volumes.iter().find(|it| open.path_of(it) == path))
        {
            Some(volume) => Ok(Box::new(volume.clone())),
            None => Err(DiskError::Io {
                path: path.to_owned(),
                op: "open",
                source: io::ErrorKind::NotFound.into(),
            }),
        }
    }

    async fn destroy_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<(), HypervisorError> {
        let (lease, id) = (lease.clone(), checkpoint.id);
        self.run(vm, "remove the snapshots", move |settings, open| {
            lease.may_mutate()?;
            open.take_if(|open| open.checkpoint.id == id);
            if open.is_none() {
                lvm::remove_snapshots(&settings.tag())?;
            }
            Ok(())
        })
        .await
    }
}

impl OpenCheckpoint {
    fn path_of(&self, volume: &FrozenVolume) -> PathBuf {
        format!("{}:{}", self.checkpoint.id, volume.name.display()).into()
    }
}

/// A volume that cannot be backed up is listed, too. It is omitted, or makes the checkpoint fail.
fn state(name: String, settings: &Settings) -> Result<VmState, MachineError> {
    let (names, volumes) = Storage::scan()?.volumes(&settings.config, &settings.scratch);
    let disk = |(name, volume): (&PathBuf, &Result<Volume, MachineError>)| {
        let device = volume.as_ref().map_or(name, |volume| &volume.device);
        VmDisk {
            disk_id: Some(DiskId(settings.disk_id(name))),
            size: volume
                .as_ref()
                .ok()
                .and_then(|_| Device::open(device).ok()?.size().ok())
                .unwrap_or(0),
            slot: name.display().to_string(),
            path: device.display().to_string(),
            format: DiskFileFormat::Device,
            uncapturable: is_omitted(&settings.config, volume)
                .then_some("it cannot be frozen; `outrider node doctor` on the machine shows why"),
        }
    };
    let is_unflushed =
        |it: &Volume| it.mount.is_none() && matches!(it.method, Method::Snapshot { .. });
    let facts = VmFacts {
        consistency: Some(match volumes.iter().flatten().any(is_unflushed) {
            true => (
                Consistency::Crash,
                "a logical volume is not mounted, so whatever uses it was not flushed",
            ),
            false => (Consistency::FileSystem, "each volume was frozen or not in use"),
        }),
        untracked: Some("everything is read: changes of a machine's volumes are not tracked"),
        caveat: volumes
            .iter()
            .flatten()
            .filter(|it| it.is_never_blocked())
            .nth(1)
            .map(|_| SEPARATE_INSTANTS),
        ..VmFacts::default()
    };
    let vm = VmSummary {
        guid: VmGuid(settings.machine),
        name,
        power: PowerState::Running,
        replica: ReplicaRole::None,
        realized: true,
        clustered: false,
        cluster_owner: None,
        cluster_group: None,
        generation: 0,
        version: String::new(),
        disks: names.iter().zip(&volumes).map(disk).collect(),
        volumes: Vec::new(),
        notes: String::new(),
        blocker: None,
        images: None,
    };
    Ok(VmState { vm, busy: false, operation: VmOperation::None, facts, volumes: Vec::new() })
}
