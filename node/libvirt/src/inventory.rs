//! The domains of this host, and how they change.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_hypervisor::facts::{
    DiskFileFormat, GuestFacts, GuestKind, ServiceState, StorageVolume, VmFacts, VolumeAccess,
    allocated_bytes,
};
use outrider_hypervisor::history::ImageFile;
use outrider_hypervisor::orphans::VmArtifacts;
use outrider_hypervisor::{
    BackendError, HostFacts, HostInventory, Hypervisor, HypervisorError, Inventory, InventoryEvent,
    PowerState, ReplicaRole, VmDisk, VmImages, VmOperation, VmState, VmSummary,
};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::Switch;
use outrider_proto::model::Capabilities;
use outrider_qemu::{disk_id, free_bytes, identify_image, volumes};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::backup::hook;
use crate::client::{Client, DomainState, read_domain};
use crate::domain::Domain;
use crate::error::LibvirtError;
use crate::image::ImageHeader;
use crate::restore::REHEARSAL_PREFIX;
use crate::rpc::Notification;
use crate::{Host, Libvirt, blocking, restore_roots};

/// Interval of full inventories. libvirt has no event for a snapshot or a resized disk.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// A listener that falls this far behind is dropped, and begins again with a full inventory.
const MAX_QUEUED_CHANGES: usize = 1024;
/// The procedure of life cycle events.
const LIFECYCLE_EVENT: u32 = 318;
const INTERNAL_SNAPSHOTS: &str = "everything is read: the VM has internal snapshots, and QEMU cannot revert to one \
                                  while changes are tracked; delete them, or use external snapshots";

/// A domain at one moment.
#[derive(Debug)]
pub(crate) struct DomainStatus {
    pub(crate) domain: Domain,
    pub(crate) state: DomainState,
    /// The headers of the top images, in the order of the disks.
    pub(crate) headers: Vec<ImageHeader>,
    summary: VmSummary,
}

/// The domains as they were last reported.
#[derive(Default)]
pub(crate) struct DomainTable {
    known: Mutex<HashMap<VmGuid, Arc<DomainStatus>>>,
    /// Domains that arrived by migration and have run since.
    arrived: Mutex<BTreeSet<VmGuid>>,
    listeners: Mutex<Vec<mpsc::Sender<InventoryEvent>>>,
    /// Held from reading a domain to reporting it, so that reports keep their order.
    reporting: tokio::sync::Mutex<()>,
    /// Notified at each event of libvirt.
    pub(crate) event: tokio::sync::Notify,
}

impl DomainTable {
    pub(crate) fn all(&self) -> Vec<Arc<DomainStatus>> {
        self.known.lock().values().cloned().collect()
    }

    fn report(&self, change: &InventoryEvent) {
        self.listeners.lock().retain(|listener| listener.try_send(change.clone()).is_ok());
    }
}

impl Host {
    pub(crate) async fn follow_events(self: Arc<Self>) {
        self.until_stopped(async {
            loop {
                let Err(error) = self.follow_connection().await;
                tracing::debug!(%error, "no events from libvirt");
                // Their channels close, so the agent reports the problem and asks again.
                self.domains.listeners.lock().clear();
                tokio::time::sleep(RECONNECT_INTERVAL).await;
            }
        })
        .await;
    }

    async fn follow_connection(self: &Arc<Self>) -> Result<std::convert::Infallible, LibvirtError> {
        let failed = || LibvirtError::host("follow the events");
        let mut events = Client::subscribe().await.map_err(failed())?;
        let mut installed = blocking(hook::install).await;
        if let Err(error) = &installed {
            tracing::warn!(%error, path = hook::PATH, "cannot install the libvirt hook; will retry. Until then, wait a few seconds between an internal snapshot and a revert");
        }
        let mut refresh = tokio::time::interval(REFRESH_INTERVAL);
        refresh.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                event = events.notification() => self.handle_event(event.map_err(failed())?).await,
                _ = refresh.tick() => {
                    self.refresh_all().await?;
                    if installed.is_err() {
                        installed = blocking(hook::install).await;
                    }
                }
            }
        }
    }

    async fn handle_event(self: &Arc<Self>, Notification { procedure, mut payload }: Notification) {
        let Ok(vm) = payload.u32().and_then(|_callback| read_domain(&mut payload)) else { return };
        match (procedure, payload.u32(), payload.u32()) {
            // Started by a migration.
            (LIFECYCLE_EVENT, Ok(2), Ok(1)) => drop(self.domains.arrived.lock().insert(vm)),
            // Suspended or stopped by a migration. The domain may be gone before it can be read.
            (LIFECYCLE_EVENT, Ok(3), Ok(1)) | (LIFECYCLE_EVENT, Ok(5), Ok(3)) => {
                self.report_departure(vm).await;
            }
            _ => {}
        }
        self.domains.event.notify_one();
        self.refresh_or_warn(vm).await;
        let status = self.domains.known.lock().get(&vm).cloned();
        if status.is_some_and(|status| {
            status.state == DomainState::Saving && self.may_be_tracked(&status)
        }) {
            self.tasks.spawn(&format!("snapshot {vm}"), self.clone().await_snapshot(vm));
        }
    }

    async fn report_departure(&self, vm: VmGuid) {
        let _reporting = self.domains.reporting.lock().await;
        let Some(last) = self.domains.known.lock().get(&vm).cloned() else { return };
        let mut summary = VmSummary { realized: false, ..last.summary.clone() };
        summary.images.iter_mut().for_each(|images| images.leaving = true);
        self.domains.report(&InventoryEvent::VmChanged(Box::new(summary.clone())));
        let status = DomainStatus {
            domain: last.domain.clone(),
            state: DomainState::InTransit,
            headers: Vec::new(),
            summary,
        };
        self.domains.known.lock().insert(vm, Arc::new(status));
    }

    async fn refresh_all(&self) -> Result<(), LibvirtError> {
        let mut vms: BTreeSet<VmGuid> = self.client.domains().await?.into_iter().collect();
        vms.extend(self.domains.known.lock().keys());
        for vm in vms {
            self.refresh_or_warn(vm).await;
        }
        Ok(())
    }

    async fn refresh_or_warn(&self, vm: VmGuid) {
        if let Err(error) = self.refresh(vm).await
            && !error.is_absent()
        {
            tracing::warn!(%vm, %error, "cannot read a domain; its last known state is kept");
        }
    }

    /// Reads a domain, and reports it if it changed.
    pub(crate) async fn refresh(&self, vm: VmGuid) -> Result<Arc<DomainStatus>, LibvirtError> {
        let _reporting = self.domains.reporting.lock().await;
        let status = self.read_status(vm).await.map(Arc::new);
        let mut known = self.domains.known.lock();
        match &status {
            Ok(status) if status.domain.name.starts_with(REHEARSAL_PREFIX) => {}
            Ok(status) => {
                if known
                    .insert(vm, status.clone())
                    .is_none_or(|last| last.summary != status.summary)
                {
                    self.domains
                        .report(&InventoryEvent::VmChanged(Box::new(status.summary.clone())));
                }
            }
            Err(error) if error.is_absent() && known.remove(&vm).is_some() => {
                self.domains.arrived.lock().remove(&vm);
                self.domains.report(&InventoryEvent::VmRemoved(vm, ReplicaRole::None));
            }
            Err(_) => {}
        }
        status
    }

    /// Like [`Self::refresh`], but a domain that a migration took away counts as absent.
    pub(crate) async fn present(&self, vm: VmGuid) -> Result<Arc<DomainStatus>, LibvirtError> {
        let status = self.refresh(vm).await?;
        match status.state {
            DomainState::MigratedAway => Err(LibvirtError::MigratedAway { vm }),
            _ => Ok(status),
        }
    }

    async fn read_status(&self, vm: VmGuid) -> Result<DomainStatus, LibvirtError> {
        let (domain, state) = loop {
            let domain = self.read_domain(vm).await?;
            let state = self.client.state(vm).await?;
            // Otherwise it started or stopped between the two calls.
            if state == DomainState::InTransit || state.is_active() == domain.run_id.is_some() {
                break (domain, state);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        let power = match state {
            DomainState::Running => PowerState::Running,
            DomainState::Paused | DomainState::IoError | DomainState::Crashed => PowerState::Paused,
            DomainState::InTransit | DomainState::Saving => PowerState::Other,
            DomainState::Off if self.client.has_managed_save(vm).await? => PowerState::Saved,
            DomainState::Off | DomainState::MigratedAway => PowerState::Off,
        };
        if !state.is_active() {
            self.domains.arrived.lock().remove(&vm);
        }
        let arrived = self.domains.arrived.lock().contains(&vm);
        Ok(blocking(move || describe(domain, state, power, arrived)).await)
    }

    /// A domain's current XML, with the paths of its storage volumes.
    pub(crate) async fn read_domain(&self, vm: VmGuid) -> Result<Domain, LibvirtError> {
        self.resolve_domain(&self.client.xml(vm).await?).await
    }

    /// Parses a domain's XML, and looks up the paths of its storage volumes.
    pub(crate) async fn resolve_domain(&self, xml: &str) -> Result<Domain, LibvirtError> {
        let mut domain = Domain::parse(xml)?;
        for disk in &mut domain.disks {
            for image in std::iter::once(&mut disk.top).chain(&mut disk.backing) {
                let Some((pool, volume)) = &image.volume else { continue };
                match self.client.volume_path(pool, volume).await {
                    Ok(path) if path.is_absolute() => image.path = path.display().to_string(),
                    // The pool is inactive, or on the network.
                    _ => (image.path, image.is_plain) = (format!("{pool}:{volume}"), false),
                }
            }
        }
        Ok(domain)
    }
}

/// Adds what the files of a domain say. Blocks.
fn describe(domain: Domain, state: DomainState, power: PowerState, arrived: bool) -> DomainStatus {
    let headers: Vec<ImageHeader> =
        domain.disks.iter().map(|disk| ImageHeader::read(&disk.top)).collect();
    let disks = domain.disks.iter().zip(&headers).map(|(disk, header)| VmDisk {
        disk_id: Some(disk_id(domain.vm, &disk.slot)),
        size: header.size,
        slot: disk.slot.clone(),
        path: disk.top.path.clone(),
        format: DiskFileFormat::Image,
        uncapturable: disk.uncapturable,
    });
    let own = || domain.disks.iter().filter(|disk| !disk.shared);
    let identify =
        |image: &crate::domain::Image| -> ImageFile { identify_image(Path::new(&image.path)) };
    let realized = !matches!(state, DomainState::InTransit | DomainState::MigratedAway);
    let images = VmImages {
        top: own().map(|disk| identify(&disk.top)).collect(),
        backing: own().flat_map(|disk| &disk.backing).map(identify).collect(),
        // A host has one domain for each UUID, so that domain is the VM whatever its images are.
        process: "libvirt".into(),
        arrived,
        leaving: !realized,
        ..VmImages::default()
    };
    let summary = VmSummary {
        power,
        realized,
        disks: disks.collect(),
        volumes: volumes(domain.disks.iter().map(|disk| Path::new(&disk.top.path))),
        notes: outrider_hypervisor::truncate_notes(&domain.notes),
        images: Some(images),
        ..VmSummary::running(domain.vm, domain.name.clone())
    };
    DomainStatus { domain, state, headers, summary }
}

#[async_trait]
impl HostInventory for Libvirt {
    fn name(&self) -> &'static str {
        "libvirt"
    }

    fn capabilities(&self) -> Capabilities {
        let restores = vec!["libvirt".into(), "hyperv".into()];
        Capabilities {
            lists_stopped_vms: true,
            shared_storage: false,
            restores,
            stable_disk_ids: false,
            features: self.features(),
        }
    }

    async fn inventory(&self) -> Result<Inventory, HypervisorError> {
        self.host.refresh_all().await?;
        let vms = self.host.domains.all().iter().map(|status| status.summary.clone()).collect();
        Ok(Inventory { vms, ..Inventory::default() })
    }

    async fn watch(&self) -> Result<mpsc::Receiver<InventoryEvent>, HypervisorError> {
        // Fails at once, while other calls would wait for the daemon.
        Client::connect().await.map_err(LibvirtError::host("follow the events"))?;
        let (listener, changes) = mpsc::channel(MAX_QUEUED_CHANGES);
        self.host.domains.listeners.lock().push(listener);
        Ok(changes)
    }

    async fn artifacts(&self) -> Result<Vec<VmArtifacts>, HypervisorError> {
        Ok(self.host.artifacts().await?)
    }

    async fn vm(&self, vm: VmGuid) -> Result<VmState, HypervisorError> {
        let status = self.host.present(vm).await?;
        let operation = self.host.operation(&status).await?;
        let backup = if status.domain.guest_agent_connected {
            ServiceState::Running
        } else {
            ServiceState::NoContact
        };
        let facts = VmFacts {
            guest: GuestFacts { kind: GuestKind::QemuAgent, backup, ..GuestFacts::default() },
            untracked: status
                .headers
                .iter()
                .any(|h| h.has_internal_snapshots)
                .then_some(INTERNAL_SNAPSHOTS),
            ..VmFacts::default()
        };
        // A domain that is off needs no scratch space.
        let folder = status.state.is_active().then(|| self.host.scratch_volume());
        let disks = status.summary.disks.clone();
        let volume = blocking(move || {
            let captured = disks.iter().filter(|disk| disk.uncapturable.is_none());
            let disk_bytes =
                captured.map(|disk| allocated_bytes(Path::new(&disk.path), disk.size)).sum();
            let (free, folder) = (free_bytes(folder.as_ref()?).ok()?, folder?);
            Some(StorageVolume {
                folder,
                free,
                disk_bytes,
                access: VolumeAccess::Unknown,
                usual: VolumeAccess::Unknown,
            })
        });
        Ok(VmState {
            vm: status.summary.clone(),
            busy: operation.is_some(),
            operation: operation.unwrap_or(VmOperation::None),
            facts,
            volumes: volume.await.into_iter().collect(),
        })
    }

    async fn storage_roots(&self) -> Result<Vec<(PathBuf, u64)>, HypervisorError> {
        let roots = restore_roots(&self.host.config).into_iter();
        Ok(blocking(|| {
            roots.filter_map(|root| Some((root.clone(), free_bytes(&root).ok()?))).collect()
        })
        .await)
    }

    async fn host_facts(&self) -> Result<HostFacts, HypervisorError> {
        let host = self.host.target_host().await?;
        let names = host.networks.into_iter().chain(host.bridges);
        let switches = names.map(|name| Switch { id: name.clone(), name }).collect();
        Ok(HostFacts { switches, ..HostFacts::default() })
    }
}
