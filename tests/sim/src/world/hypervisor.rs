//! The hypervisor of one host, as the agent sees it: a member of a Hyper-V cluster, or a QEMU host.

mod backup;
mod disk;
mod in_place;
mod instant_recovery;
mod registration;
mod restore;
mod rollback;
mod standby;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_hypervisor::facts::{
    DiskFileFormat, GuestFacts, GuestKind, ReplicaSide, ReplicationHealth, ReplicationRelationship,
    ReplicationState, ServiceState, VmFacts,
};
use outrider_hypervisor::history::ImageFile;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::orphans::{
    CheckpointArtifact, CheckpointKind, TrackingArtifact, VmArtifacts,
};
use outrider_hypervisor::{
    BootTest, DirtyBitmaps, FailoverCluster, HostInventory, Hypervisor, HypervisorError,
    InstantRecovery, Inventory, InventoryEvent, PlannedVms, PowerState, ReplicaRole, RetryHint,
    RoleState, RollbackHost, StandbyHost, VmDisk, VmImages, VmOperation, VmSearchResult, VmState,
    VmSummary,
};
use outrider_process::net::network::Subnet;
use outrider_proto::ids::{JobId, PointId, VmGuid};
use outrider_proto::model::Capabilities;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::time::sleep;

pub(super) use self::disk::size as disk_size;
pub(super) use self::registration::STANDBY_INFIX;
use super::claims::Claims;
use super::recorder::Recorder;
use super::vms::{Instance, Side, Vms, full_name, volume};
use crate::story::GUEST;

pub(super) const SLOT: &str = "SCSI 0:0";
const EVENT_QUEUE_CAPACITY: usize = 16;
/// The longest time from a call to its effect, and from there to its answer, milliseconds.
const MAX_CALL_DELAY_MS: u64 = 15;
/// How often a call that lasts until the story ends it looks whether it has.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CLUSTER_QUERY_TIME: Duration = Duration::from_millis(400);

pub(super) struct Host {
    pub(super) name: String,
    /// By its own clock, Unix milliseconds.
    pub(super) started_ms: u64,
    pub(super) vms: Arc<Vms>,
    pub(super) claims: Arc<Claims>,
    pub(super) recorder: Arc<Recorder>,
    /// The first subscription to a cluster fails.
    pub(super) provider_loaded: Mutex<bool>,
    /// The recovery point that each job of this host creates or restores.
    pub(super) points: Mutex<BTreeMap<JobId, PointId>>,
}

impl Host {
    fn place_of(&self, vm: VmGuid) -> Result<usize, HypervisorError> {
        self.vms.find(&self.name, vm).ok_or(HypervisorError::NoSuchVm { vm })
    }

    fn instance(&self, vm: VmGuid) -> Result<MappedMutexGuard<'_, Instance>, HypervisorError> {
        let place = self.place_of(vm)?;
        Ok(MutexGuard::map(self.vms.instances.lock(), |all| &mut all[place]))
    }

    /// A call that changes something, unless the story has it refused.
    async fn mutate<T>(
        &self,
        lease: &Lease,
        effect: impl FnOnce() -> Result<T, HypervisorError>,
    ) -> Result<T, HypervisorError> {
        let refusable_effect = || {
            if self.vms.refuses_call() {
                return Err(refusal("change a VM", "an internal error has occurred".to_owned()));
            }
            effect()
        };
        self.call(lease, refusable_effect).await
    }

    /// An agent that stops during a call does not learn whether it had an effect.
    async fn call<T>(
        &self,
        lease: &Lease,
        effect: impl FnOnce() -> Result<T, HypervisorError>,
    ) -> Result<T, HypervisorError> {
        let delay = || sleep(Duration::from_millis(rand::random_range(1..=MAX_CALL_DELAY_MS)));
        lease.wait_to_mutate().await?;
        delay().await;
        let result = effect();
        self.vms.count_call();
        delay().await;
        result
    }

    /// As the cluster spells them.
    fn nodes(&self) -> Vec<String> {
        self.vms.cluster(&self.name).iter().map(|host| host.to_uppercase()).collect()
    }

    fn owner(&self, vm: VmGuid) -> Option<String> {
        let has_role = |host: &String| {
            let place = self.vms.find(host, vm);
            place.is_some_and(|place| self.vms.year.is_none() || self.vms.get(place).role.is_some())
        };
        self.vms.cluster(&self.name).into_iter().find(has_role)
    }
}

fn refusal(doing: &str, reason: String) -> HypervisorError {
    HypervisorError::Refused {
        doing: doing.to_owned(),
        code: 1,
        reason,
        remedy: "check the host",
        retry: RetryHint::Never,
        guest_failure: false,
    }
}

impl Hypervisor for Host {
    fn standby_host(&self) -> Option<&dyn StandbyHost> {
        self.vms.standbys.as_ref().map(|_| self as _)
    }

    fn boot_test(&self) -> Option<&dyn BootTest> {
        (self.vms.standbys.is_some() || self.vms.year.is_some()).then_some(self)
    }

    fn planned_vms(&self) -> Option<&dyn PlannedVms> {
        self.vms.year.as_ref().map(|_| self as _)
    }

    fn instant_recovery(&self) -> Option<&dyn InstantRecovery> {
        self.vms.year.as_ref().map(|_| self as _)
    }

    fn rollback_host(&self) -> Option<&dyn RollbackHost> {
        self.vms.year.as_ref().map(|_| self as _)
    }

    fn dirty_bitmaps(&self) -> Option<&dyn DirtyBitmaps> {
        if self.vms.is_clustered { None } else { Some(self) }
    }

    fn cluster(&self) -> Option<&dyn FailoverCluster> {
        if self.vms.is_clustered { Some(self) } else { None }
    }
}

#[async_trait]
impl HostInventory for Host {
    fn name(&self) -> &'static str {
        match self.name.as_str() {
            GUEST => "none",
            _ if self.vms.is_clustered => "hyperv",
            _ => "qemu",
        }
    }

    fn capabilities(&self) -> Capabilities {
        if self.name == GUEST {
            return Capabilities { lists_stopped_vms: true, ..Capabilities::default() };
        }
        Capabilities {
            lists_stopped_vms: self.vms.is_clustered,
            shared_storage: self.vms.is_clustered,
            restores: vec![self.name().to_owned()],
            stable_disk_ids: self.vms.is_clustered,
            features: self.features(),
        }
    }

    async fn host_started(&self) -> Result<Option<u64>, HypervisorError> {
        Ok(self.vms.is_clustered.then_some(self.started_ms))
    }

    async fn inventory(&self) -> Result<Inventory, HypervisorError> {
        let instances = self.vms.instances.lock();
        let here = instances.iter().filter(|vm| vm.is_on(&self.name));
        let vms = here.map(|vm| self.vms.summary(vm, &self.name)).collect();
        let (nodes_down, nodes_up): (Vec<_>, Vec<_>) =
            self.nodes().into_iter().partition(|node| self.vms.is_down(node));
        let node = (!nodes_up.is_empty()).then(|| self.name.to_uppercase().as_str().into());
        Ok(Inventory { vms, node, nodes_up, nodes_down })
    }

    async fn watch(&self) -> Result<mpsc::Receiver<InventoryEvent>, HypervisorError> {
        if !self.nodes().is_empty() && !std::mem::replace(&mut *self.provider_loaded.lock(), true) {
            return Err(HypervisorError::OutcomeUnknown { doing: "watch the cluster".into() });
        }
        let (watcher, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        self.vms.watchers.lock().insert(self.name.clone(), watcher);
        Ok(events)
    }

    async fn artifacts(&self) -> Result<Vec<VmArtifacts>, HypervisorError> {
        let artifacts = |vm: &Instance| {
            let checkpoints = vm.checkpoints.iter().map(|(id, name)| CheckpointArtifact {
                id: id.to_string(),
                name: name.clone(),
                kind: CheckpointKind::Recovery,
                created_unix_ms: None,
                ours: true,
            });
            let points = vm.reference_points.keys().map(|id| TrackingArtifact {
                id: id.clone(),
                name: String::new(),
                ours: (!self.vms.is_clustered).then_some(true),
            });
            VmArtifacts {
                checkpoints: checkpoints.collect(),
                points: points.collect(),
                ..VmArtifacts::of(vm.definition.guid, &vm.name, vm.replica)
            }
        };
        let instances = self.vms.instances.lock();
        let here = instances.iter().filter(|vm| vm.is_on(&self.name));
        Ok(here.map(artifacts).filter(|found| !found.is_empty()).collect())
    }

    async fn vm(&self, vm: VmGuid) -> Result<VmState, HypervisorError> {
        let guest = GuestFacts {
            kind: GuestKind::Windows,
            backup: ServiceState::Running,
            ..GuestFacts::default()
        };
        let vm = self.instance(vm)?;
        let facts = VmFacts {
            guest,
            replication: replication(&vm).into_iter().collect(),
            user_checkpoints: vm.checkpoint_file.iter().count(),
            ..VmFacts::default()
        };

        let is_merging = vm.merge_end.is_some_and(|end| tokio::time::Instant::now() < end);
        Ok(VmState {
            vm: self.vms.summary(&vm, &self.name),
            busy: false,
            operation: if is_merging { VmOperation::Merging } else { VmOperation::None },
            facts,
            volumes: Vec::new(),
        })
    }

    async fn storage_roots(&self) -> Result<Vec<(PathBuf, u64)>, HypervisorError> {
        Ok(vec![(volume(), self.vms.free_bytes())])
    }
}

#[async_trait]
impl FailoverCluster for Host {
    async fn search(&self, vms: &[VmGuid]) -> Result<Option<VmSearchResult>, HypervisorError> {
        let is_known = |vm: &VmGuid| self.place_of(*vm).is_ok() || self.owner(*vm).is_some();
        let vms = vms.iter().copied().filter(is_known).collect();
        Ok(Some(VmSearchResult { vms, cluster_hosts: self.nodes() }))
    }

    async fn cluster_only_networks(&self) -> Result<Vec<Subnet>, HypervisorError> {
        Ok(Vec::new())
    }

    async fn owner_of(&self, vm: VmGuid) -> Result<Option<String>, HypervisorError> {
        sleep(CLUSTER_QUERY_TIME).await;
        Ok(self.owner(vm).as_deref().map(full_name))
    }

    async fn role_state(&self, vm: VmGuid) -> Result<Option<RoleState>, HypervisorError> {
        let Some(owner) = self.owner(vm) else { return Ok(None) };
        let instance = self.vms.find(&owner, vm).map(|place| self.vms.get(place));

        let is_running = instance.is_some_and(|vm| vm.is_running) && !self.vms.is_down(&owner);
        let node = full_name(&owner);
        Ok(Some(if is_running { RoleState::Running { node } } else { RoleState::Stopped }))
    }
}

impl Vms {
    /// A VM as the hypervisor of its host reports it.
    pub(super) fn summary(&self, vm: &Instance, host: &str) -> VmSummary {
        let clustered = if self.year.is_some() {
            vm.role.is_some()
        } else {
            vm.side != Side::Idle && !self.cluster(host).is_empty()
        };
        let image = image_file(&vm.image);
        let disk = VmDisk {
            disk_id: Some(vm.definition.disk_id),
            size: disk::size(vm.disk.len()),
            slot: SLOT.to_owned(),
            path: vm.attached_file().display().to_string(),
            format: DiskFileFormat::Image,
            uncapturable: None,
        };
        let shared_disks = vm.definition.shared_disks.iter().map(shared_disk);
        let images =
            VmImages { process: image.inode.to_string(), top: vec![image], ..VmImages::default() };
        VmSummary {
            guid: vm.definition.guid,
            name: vm.name.clone(),
            power: if vm.is_running { PowerState::Running } else { PowerState::Off },
            replica: vm.replica,
            realized: true,
            clustered,
            cluster_owner: clustered.then(|| full_name(host)),
            cluster_group: vm.role.as_ref().map(|role| role.name.clone()),
            generation: 2,
            version: String::new(),
            disks: std::iter::once(disk).chain(shared_disks).collect(),
            volumes: Vec::new(),
            notes: vm.definition.notes.clone(),
            blocker: None,
            images: (!self.is_clustered).then_some(images),
        }
    }
}

fn shared_disk((slot, path): (&String, &PathBuf)) -> VmDisk {
    let (format, reason) = if path.has_root() {
        (DiskFileFormat::Vhdx, "it is shared between VMs")
    } else {
        (DiskFileFormat::Device, "it is a pass-through disk")
    };
    VmDisk {
        disk_id: None,
        size: 0,
        slot: slot.clone(),
        path: path.display().to_string(),
        format,
        uncapturable: Some(reason),
    }
}

fn replication(vm: &Instance) -> Option<ReplicationRelationship> {
    let side = match vm.replica {
        ReplicaRole::None => vm.is_replicated.then_some(ReplicaSide::Primary)?,
        ReplicaRole::Replica => ReplicaSide::Replica,
        ReplicaRole::TestReplica => ReplicaSide::Test,
    };
    let state = ReplicationState::Replicating;
    Some(ReplicationRelationship { side, state, health: ReplicationHealth::Ok })
}

/// A QEMU host knows an image by its path.
fn image_file(path: &Path) -> ImageFile {
    let mut inode = DefaultHasher::new();
    path.hash(&mut inode);
    ImageFile { path: path.display().to_string(), inode: inode.finish(), ..ImageFile::default() }
}
