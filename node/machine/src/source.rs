//! The machine as the agent sees it: one running VM, whose disks are the configured volumes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_disk::DiskError;
use outrider_hypervisor::config::{JobTimes, MachineConfig};
use outrider_hypervisor::facts::VmFacts;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::orphans::{CheckpointArtifact, CheckpointKind, VmArtifacts};
use outrider_hypervisor::{
    BackupSource, CHECKPOINT_PREFIX, Checkpoint, CheckpointRequest, FrozenDisk, FrozenSource,
    HostInventory, HypervisorError, Inventory, InventoryEvent, PowerState, ReplicaRole,
    VmOperation, VmState, VmSummary,
};
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::{CheckpointId, FabricId, VmGuid};
use outrider_proto::rpc::BlockDevice;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::frozen::{FrozenMachine, FrozenVolume, Settings};
use crate::platform;

/// The volumes of this machine. Its id follows from its name, so a reinstalled agent continues its history.
pub struct Machine {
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
    frozen: FrozenMachine,
}

impl Machine {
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
impl HostInventory for Machine {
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
        self.run(vm, "list the volumes", |settings, _| state(name, settings)).await
    }
}

#[async_trait]
impl BackupSource for Machine {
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
            *open = Some(OpenCheckpoint {
                checkpoint: checkpoint.clone(),
                frozen: platform::freeze(settings, &lease)?,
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
            let left = platform::snapshots(settings)?;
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
            Ok(open.frozen.volumes.iter().map(disk).collect())
        })
        .await
    }

    async fn block_devices(
        &self,
        _checkpoint: &Checkpoint,
    ) -> Result<Vec<BlockDevice>, HypervisorError> {
        self.run(self.guid(), "list the disks", |_, open| {
            Ok(open.iter().flat_map(|it| it.frozen.devices.clone()).collect())
        })
        .await
    }

    fn open_disk(&self, path: &Path) -> Result<Box<dyn FrozenSource>, DiskError> {
        let open = self.shared.open.lock();
        match open
            .as_ref()
            .and_then(|open| open.frozen.volumes.iter().find(|it| open.path_of(it) == path))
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
                platform::remove_snapshots(settings)?;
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

fn state(name: String, settings: &Settings) -> Result<VmState, HypervisorError> {
    let (disks, facts) = platform::describe(settings)?;
    let facts = VmFacts {
        untracked: Some("everything is read: changes of a machine's volumes are not tracked"),
        ..facts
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
        disks,
        volumes: Vec::new(),
        notes: String::new(),
        blocker: None,
        images: None,
    };
    Ok(VmState { vm, busy: false, operation: VmOperation::None, facts, volumes: Vec::new() })
}
