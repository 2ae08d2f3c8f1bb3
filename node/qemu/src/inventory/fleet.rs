//! The QEMU processes of this host. Each `NAME.qmp` in the sockets folder has a task for as long as
//! the socket exists.
//!
//! The folder is checked twice a second. A socket without a listener (its VM is off) is retried at
//! the same interval.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use outrider_hypervisor::{BackupBlocker, InventoryEvent, PowerState, ReplicaRole, VmSummary};
use outrider_process::runtime::tasks::{TaskGroup, TaskSpawner};
use outrider_proto::ids::VmGuid;
use tokio::sync::{mpsc, watch};

use crate::checkpoint::Checkpoints;
use crate::error::QemuError;
use crate::inventory::chain::blocking;
use crate::inventory::clones::{self, CloneRegistry, CloneSide};
use crate::inventory::machine::{Machine, is_leaving, stem, top_images};
use crate::inventory::unmonitored::{self, MissedScans};
use crate::monitor::qmp::{QmpError, QmpEvent};

/// How often the folder is checked, and a socket without a listener is retried.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the host's processes are searched for VMs whose monitor is out of reach.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// How often the scratch files of an open checkpoint are checked.
const SCRATCH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the start waits for the first answers. The agent then continues without the VMs that
/// have not answered.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Capacity of the queue of changes.
const EVENT_QUEUE_CAPACITY: usize = 256;

/// All QEMU processes.
#[derive(Clone)]
pub(crate) struct Fleet {
    inner: Arc<FleetState>,
}

struct FleetState {
    folder: PathBuf,
    /// Whether the folder could not be read the last time, so that the error is logged only once.
    unreadable: AtomicBool,
    checkpoints: Checkpoints,
    machines: Mutex<BTreeMap<PathBuf, Arc<Machine>>>,
    /// All open monitors, with the images of their VMs when they were opened.
    open: tokio::sync::Mutex<Vec<(Arc<Machine>, Vec<PathBuf>)>>,
    twins: CloneRegistry,
    /// VMs without a UUID, by socket.
    without_uuid: Mutex<BTreeMap<PathBuf, VmSummary>>,
    /// VMs whose monitor is out of reach.
    unmonitored: Mutex<Vec<VmSummary>>,
    listeners: Mutex<Vec<mpsc::Sender<InventoryEvent>>>,
    /// Sockets with a task, and whether each has been tried at least once.
    watched: watch::Sender<BTreeMap<PathBuf, bool>>,
    tasks: TaskSpawner,
}

impl Fleet {
    /// Starts to watch the folder; returns when every existing socket has been tried.
    pub(crate) async fn start(
        folder: PathBuf,
        checkpoints: Checkpoints,
        tasks: &TaskGroup,
    ) -> Self {
        let inner = FleetState {
            folder,
            open: tokio::sync::Mutex::default(),
            twins: CloneRegistry::open(&checkpoints.scratch),
            without_uuid: Mutex::default(),
            unmonitored: Mutex::default(),
            unreadable: AtomicBool::new(false),
            checkpoints,
            machines: Mutex::default(),
            listeners: Mutex::default(),
            watched: watch::Sender::new(BTreeMap::new()),
            tasks: tasks.spawner(),
        };
        let fleet = Self { inner: Arc::new(inner) };
        fleet.look();
        let looking = fleet.clone();
        let stop = tasks.token();
        tasks.spawn("sockets", async move {
            loop {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(POLL_INTERVAL) => {}
                }
                looking.look();
            }
        });
        let (scanning, stop) = (fleet.clone(), tasks.token());
        tasks.spawn("processes", async move {
            let mut unmonitored = MissedScans::default();
            loop {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(SCAN_INTERVAL) => {}
                }
                scanning.show_unmonitored(&mut unmonitored).await;
            }
        });
        let mut watched = fleet.inner.watched.subscribe();
        let all_tried = watched.wait_for(|w| w.values().all(|tried| *tried));
        if tokio::time::timeout(STARTUP_TIMEOUT, all_tried).await.is_err() {
            tracing::warn!("not every QEMU of this host has answered yet");
        }
        fleet
    }

    /// Starts a task for every new socket.
    fn look(&self) {
        let read = std::fs::read_dir(&self.inner.folder);
        let known = self.inner.unreadable.swap(read.is_err(), Ordering::Relaxed);
        let entries = match read {
            Ok(entries) => entries,
            Err(e) => {
                if !known {
                    tracing::warn!(folder = %self.inner.folder.display(), error = %e, "cannot read the folder of the VMs' sockets; no VM is seen until it can be read");
                }
                return;
            }
        };
        for entry in entries.flatten() {
            let socket = entry.path();
            if socket.extension().is_none_or(|e| e != "qmp") {
                continue;
            }
            let is_new = self.inner.watched.send_if_modified(|w| {
                let new = !w.contains_key(&socket);
                if new {
                    w.insert(socket.clone(), false);
                }
                new
            });
            if is_new {
                let fleet = self.clone();
                let name = format!("vm {}", socket.display());
                self.inner.tasks.spawn(&name, async move { fleet.keep(&socket).await });
            }
        }
    }

    /// Keeps a connection to a socket's monitor for as long as the socket exists.
    async fn keep(&self, socket: &Path) {
        let stop = self.inner.tasks.token();
        let mut last_failure = String::new();
        // A VM whose monitor closed. It counts as gone unless the next connection finds it again.
        let mut missing: Option<Arc<Machine>> = None;
        while socket.exists() && !stop.is_cancelled() {
            let opened = tokio::select! {
                () = stop.cancelled() => break,
                opened = Machine::open(socket, &self.inner.tasks) => opened,
            };
            match opened {
                Ok((machine, events)) => {
                    last_failure.clear();
                    self.has_uuid(socket);
                    let machine = self.identified(machine).await;
                    if let Some(missing) = missing.take().filter(|m| m.vm != machine.vm) {
                        self.tell_gone(&missing);
                    }
                    self.hold(&machine, events).await;
                    missing = Some(machine);
                    // Try to connect again at once, to determine whether the VM is gone.
                    continue;
                }
                Err(failure) => {
                    if let Some(missing) = missing.take() {
                        self.tell_gone(&missing);
                    }
                    match &failure {
                        QemuError::NoUuid { .. } => self.has_no_uuid(socket, &failure),
                        _ => self.has_uuid(socket),
                    }
                    let text = failure.to_string();
                    if text != last_failure {
                        match &failure {
                            QemuError::Qmp(QmpError::Connect { .. }) => {
                                tracing::debug!(reason = text, "a VM is off");
                            }
                            _ => tracing::warn!(reason = text, "a VM cannot be reached"),
                        }
                        last_failure = text;
                    }
                }
            }
            self.tried(socket);
            tokio::select! {
                () = stop.cancelled() => break,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
        if let Some(missing) = missing.filter(|_| !stop.is_cancelled()) {
            self.tell_gone(&missing);
        }
        self.has_uuid(socket);
        self.inner.watched.send_modify(|w| {
            w.remove(socket);
        });
    }

    /// Determines which VM a new monitor belongs to. Of two that run with one UUID, the copy is held
    /// back.
    async fn identified(&self, mut machine: Machine) -> Arc<Machine> {
        let (vm, twins) = (machine.vm, &self.inner.twins);
        let images = machine.seen().await.map(|seen| top_images(&seen)).unwrap_or_default();
        let previous = twins.backed_up(vm);
        let is_missing =
            |image: &PathBuf| image.is_absolute() && matches!(image.try_exists(), Ok(false));
        let missing = blocking(move || !previous.is_empty() && previous.iter().all(is_missing));
        machine.previous_missing = missing.await.unwrap_or(false);
        let mut open = self.inner.open.lock().await;
        open.retain(|(other, _)| !other.qmp.is_closed());
        let mut is_copy = twins.knows(vm, &images);
        // Other VMs do not wait here for one that does not answer, unless two have its UUID.
        let is_twin = open.iter().any(|(other, _)| other.vm == vm);
        if !is_copy && is_twin && machine.is_here().await {
            for (other, theirs) in open.iter().filter(|(other, _)| other.vm == vm) {
                let copy = clones::copy_of(&images, theirs, &twins.original(vm));
                if copy == CloneSide::None || !other.is_here().await {
                    continue;
                }
                tracing::warn!(%vm, new = machine.name, other = other.name, ?copy, "two VMs were started with one UUID");
                if copy == CloneSide::New {
                    twins.note(vm, &images);
                    is_copy = true;
                } else {
                    twins.note(vm, theirs);
                    // Its monitor is opened again, and it is known as a copy then.
                    locked(&self.inner.machines).remove(other.qmp.socket());
                    other.qmp.close();
                }
            }
        }
        if is_copy {
            machine.hold_back(clones::stand_in(vm.0, &images), clones::held_back());
        }
        let machine = Arc::new(machine);
        open.push((machine.clone(), images));
        machine
    }

    /// Learns which images an original has. If it was held back as the copy, its monitor is opened
    /// again, and it is identified anew.
    pub(crate) fn set_original(&self, vm: VmGuid, images: Vec<PathBuf>) {
        self.inner.twins.set_original(vm, images.clone());
        for machine in locked(&self.inner.machines).values().filter(|m| m.uuid == vm && m.vm != vm)
        {
            if machine.last().is_some_and(|seen| clones::has_one_of(&top_images(&seen), &images)) {
                machine.qmp.close();
            }
        }
    }

    /// Whether another process of this host runs a VM with this one's UUID and other images.
    fn has_twin(&self, machine: &Arc<Machine>) -> bool {
        let images = machine.last().map(|seen| top_images(&seen)).unwrap_or_default();
        let all = locked(&self.inner.machines);
        let others =
            all.values().filter(|other| other.vm == machine.vm && !Arc::ptr_eq(other, machine));
        others.filter_map(|other| other.last()).any(|other| {
            let stays =
                other.realized && other.images.as_ref().is_some_and(|theirs| !theirs.leaving);
            stays && clones::copy_of(&images, &top_images(&other), &[]) != CloneSide::None
        })
    }

    /// Shows the VMs whose monitor is out of reach, and reports those that have ended as gone.
    async fn show_unmonitored(&self, unmonitored: &mut MissedScans) {
        let folder = self.inner.folder.clone();
        let Some(processes) = blocking(move || unmonitored::scan(&folder)).await else { return };
        let mut connected: BTreeMap<PathBuf, Option<i32>> =
            locked(&self.inner.without_uuid).keys().map(|socket| (socket.clone(), None)).collect();
        let peers = |(socket, m): (&PathBuf, &Arc<Machine>)| (socket.clone(), m.qmp.peer());
        connected.extend(locked(&self.inner.machines).iter().map(peers));
        let now = unmonitored.update(&processes, &connected).into_iter().map(|(process, why)| {
            let place = [process.socket, process.pid.to_string().into()];
            unreachable_vm(&place, process.name, why)
        });
        let now: Vec<VmSummary> = now.collect();
        let before = std::mem::replace(&mut *locked(&self.inner.unmonitored), now.clone());
        for ended in before.iter().filter(|vm| now.iter().all(|other| other.guid != vm.guid)) {
            self.tell(InventoryEvent::VmRemoved(ended.guid, ReplicaRole::None));
        }
        for seen in now.into_iter().filter(|vm| !before.contains(vm)) {
            self.tell(InventoryEvent::VmChanged(Box::new(seen)));
        }
    }

    /// Shows a VM that has no UUID.
    fn has_no_uuid(&self, socket: &Path, why: &QemuError) {
        let why = BackupBlocker { reason: why.to_string(), is_clone: false };
        let seen = unreachable_vm(&[socket.to_owned()], stem(socket), why);
        if locked(&self.inner.without_uuid).insert(socket.to_owned(), seen.clone()).is_none() {
            self.tell(InventoryEvent::VmChanged(Box::new(seen)));
        }
    }

    /// The VM of this socket has a UUID, or is gone.
    fn has_uuid(&self, socket: &Path) {
        if let Some(seen) = locked(&self.inner.without_uuid).remove(socket) {
            self.tell(InventoryEvent::VmRemoved(seen.guid, ReplicaRole::None));
        }
    }

    /// VMs that cannot be backed up because they have no UUID, or their monitor is out of reach.
    pub(crate) fn without_machine(&self) -> Vec<VmSummary> {
        let mut all = locked(&self.inner.unmonitored).clone();
        all.extend(locked(&self.inner.without_uuid).values().cloned());
        all
    }

    fn tell_gone(&self, machine: &Machine) {
        tracing::info!(vm = machine.name, guid = %machine.vm, "a VM's QEMU has ended");
        // Another process of this host may run the VM now, after a migration within the host.
        match self.find(machine.vm).and_then(|other| other.last()) {
            Some(other) => self.tell(InventoryEvent::VmChanged(Box::new(other))),
            None => self.tell(InventoryEvent::VmRemoved(machine.vm, ReplicaRole::None)),
        }
    }

    fn tried(&self, socket: &Path) {
        self.inner.watched.send_modify(|w| {
            if let Some(tried) = w.get_mut(socket) {
                *tried = true;
            }
        });
    }

    /// Handles one QEMU from its greeting until its monitor closes.
    async fn hold(&self, machine: &Arc<Machine>, mut events: mpsc::Receiver<QmpEvent>) {
        let stop = self.inner.tasks.token();
        let socket = machine.qmp.socket().to_owned();
        tracing::info!(vm = machine.name, guid = %machine.vm, qemu = %machine.qmp.version(), "a VM is here");
        // Before the VM is reported: thaw, resume and remove what an agent that died has left.
        self.inner.checkpoints.take_stock(machine).await;
        if machine.is_migrating() {
            self.inner.checkpoints.give_way(machine).await;
        }
        self.tell_news(machine).await;
        locked(&self.inner.machines).insert(socket.clone(), machine.clone());
        if let Some(seen) = machine.last() {
            self.tell(InventoryEvent::VmChanged(Box::new(seen)));
        }
        self.tried(&socket);
        hint_at_bitmaps(machine).await;
        let is_here = || machine.last().is_some_and(|seen| seen.realized);
        let mut is_arriving = !is_here();
        let mut tick = tokio::time::interval(SCRATCH_CHECK_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // The agent shuts down, not the VM, so no change is reported.
                () = stop.cancelled() => return,
                event = events.recv() => match event {
                    Some(event) => self.happened(machine, event).await,
                    None => break,
                },
                _ = tick.tick() => {
                    // A VM that arrives by migration can be told from its twin only afterwards.
                    if is_arriving && is_here() {
                        is_arriving = false;
                        if self.has_twin(machine) {
                            machine.qmp.close();
                        }
                    }
                    if machine.has_new_notes() {
                        self.tell_news(machine).await;
                    }
                    if machine.has_checkpoint() {
                        self.inner.checkpoints.watch_scratch(machine).await;
                    }
                }
            }
        }
        locked(&self.inner.machines).remove(&socket);
    }

    async fn happened(&self, machine: &Arc<Machine>, event: QmpEvent) {
        match event.name.as_str() {
            "MIGRATION" => {
                let status = event.data["status"].as_str().unwrap_or_default();
                tracing::info!(vm = machine.name, status, "a migration");
                let leaving = is_leaving(status) && !self.is_arriving(machine).await;
                machine.set_migrating(leaving);
                if leaving {
                    self.inner.checkpoints.give_way(machine).await;
                }
                self.tell_news(machine).await;
            }
            // This may be one of the agent's own short stops, or the end of a migration. The events
            // that follow are decisive.
            "STOP" if machine.is_migrating() => {}
            "STOP" | "RESUME" | "SHUTDOWN" | "RESET" | "POWERDOWN" | "SUSPEND" | "WAKEUP"
            | "GUEST_PANICKED" | "BLOCK_IO_ERROR" | "DEVICE_DELETED" | "DEVICE_TRAY_MOVED" => {
                // Either a migration failed, or this is the end of one of the agent's own short
                // stops while a migration continues.
                if event.name == "RESUME" {
                    machine.ask_for_migration().await;
                }
                self.tell_news(machine).await;
            }
            "BLOCK_JOB_COMPLETED" => {
                machine.block_job_ended(event.data["type"].as_str().unwrap_or_default());
                self.tell_news(machine).await;
            }
            "BLOCK_IMAGE_CORRUPTED" => {
                tracing::error!(vm = machine.name, detail = %event.data, "QEMU found a disk image corrupt; check it with qemu-img check");
            }
            _ => {}
        }
    }

    /// Whether the VM is arriving by migration. The target has the same events as the source, but
    /// no checkpoint that could give way.
    async fn is_arriving(&self, machine: &Machine) -> bool {
        machine.run_state().await.is_ok_and(|s| s == "inmigrate")
    }

    /// Reports the VM if it has changed.
    pub(crate) async fn tell_news(&self, machine: &Machine) {
        match machine.news().await {
            Ok(Some(seen)) => {
                let known = locked(&self.inner.machines).contains_key(machine.qmp.socket());
                if known {
                    self.tell(InventoryEvent::VmChanged(Box::new(seen)));
                }
            }
            Ok(None) => {}
            Err(e) => {
                tracing::debug!(vm = machine.name, error = %e, "a VM's state cannot be asked for");
            }
        }
    }

    /// Sends a change to all listeners. A listener whose queue is full is dropped: its channel
    /// closes, and it takes a full inventory.
    pub(crate) fn tell(&self, change: InventoryEvent) {
        locked(&self.inner.listeners).retain(|l| l.try_send(change.clone()).is_ok());
    }

    /// Changes from now on.
    pub(crate) fn listen(&self) -> mpsc::Receiver<InventoryEvent> {
        let (sender, receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        locked(&self.inner.listeners).push(sender);
        receiver
    }

    /// All machines. If several have the same GUID, only the realized ones.
    pub(crate) fn machines(&self) -> Vec<Arc<Machine>> {
        let all: Vec<Arc<Machine>> = locked(&self.inner.machines).values().cloned().collect();
        let here = |m: &Arc<Machine>| m.last().is_some_and(|s| s.realized);
        let hidden = |m: &&Arc<Machine>| !here(m) && all.iter().any(|o| o.vm == m.vm && here(o));
        all.iter().filter(|m| !hidden(m)).cloned().collect()
    }

    /// The machine of a VM.
    pub(crate) fn find(&self, vm: VmGuid) -> Option<Arc<Machine>> {
        self.machines().into_iter().find(|m| m.vm == vm)
    }

    /// The sockets folder.
    pub(crate) fn folder(&self) -> &Path {
        &self.inner.folder
    }

    /// Creates and removes checkpoints.
    pub(crate) fn checkpoints(&self) -> &Checkpoints {
        &self.inner.checkpoints
    }

    /// Spawns the backend's tasks.
    pub(crate) fn tasks(&self) -> &TaskSpawner {
        &self.inner.tasks
    }
}

/// A running VM whose disks are unknown, under an id that follows from `place`.
fn unreachable_vm(place: &[PathBuf], name: String, why: BackupBlocker) -> VmSummary {
    VmSummary {
        guid: clones::stand_in(uuid::Uuid::nil(), place),
        name,
        power: PowerState::Running,
        replica: ReplicaRole::None,
        realized: true,
        clustered: false,
        cluster_owner: None,
        cluster_group: None,
        generation: 0,
        version: String::new(),
        disks: Vec::new(),
        volumes: Vec::new(),
        notes: String::new(),
        blocker: Some(why),
        images: None,
    }
}

/// Warns in advance if a migration would lose the bitmaps.
async fn hint_at_bitmaps(machine: &Machine) {
    let Ok(disks) = machine.disks().await else { return };
    let forgetful = disks.iter().find(|d| d.uncapturable.is_none() && !d.persistent);
    if let (Some(disk), Ok(false)) = (forgetful, machine.bitmaps_travel().await) {
        tracing::warn!(
            vm = machine.name,
            disk = disk.slot,
            "a disk whose image keeps no bitmaps: after a migration without the capability dirty-bitmaps it is read in full"
        );
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
