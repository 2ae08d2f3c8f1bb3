//! The VMs: which runs where, what its disk holds, and what backups have left on it.

mod image;
mod roles;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::{InventoryEvent, ReplicaRole};
use outrider_proto::ids::{CheckpointId, DiskId, VmGuid, VmKey, VmRole};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

pub(super) use self::image::{Image, ImageLayout};
pub(super) use self::roles::Role;
use super::recorder::Recorder;
use super::standbys::StandbyFacts;
use super::year::ClusterFacts;
use crate::runtime;
use crate::storage::backup::PATCHABLE;
use crate::story::{GUEST, Shape, VmEvent};
use crate::year::story::{cluster_of, hosts_of};

/// VMs migrate between the first two. Clones run on the third.
pub(super) const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
/// Name of the file that holds a [`Definition`].
pub(super) const DEFINITION_FILE: &str = "definition.json";
const BLOCKS: usize = 5;
/// Defragmentation leaves a disk alone while its chunks on a node are in at most four places.
const HDD_BLOCKS: usize = 16;
/// A disk with so many blocks stands for one of many terabytes: reads and merges take hours.
pub(super) const LARGE_BLOCKS: usize = 240;
/// Bytes a second at which a large disk takes days. No operator can set so low a limit.
pub(super) const LONG_RESTORE_RATE: u64 = 60;

pub(super) struct Vms {
    pub(super) is_clustered: bool,
    originals: usize,
    /// `None` in stories without standbys.
    pub(super) standbys: Option<Mutex<StandbyFacts>>,
    /// `None` unless the story is a year of administration.
    pub(super) year: Option<Mutex<ClusterFacts>>,
    recorder: Arc<Recorder>,
    /// The originals by their number, then a clone of each, which may never start, then all others.
    pub(super) instances: Mutex<Vec<Instance>>,
    /// Every checkpoint that was ever made.
    pub(super) checkpoints: Mutex<BTreeMap<CheckpointId, Checkpoint>>,
    /// The subscriptions of the agents, by host.
    pub(super) watchers: Mutex<BTreeMap<String, mpsc::Sender<InventoryEvent>>>,
}

/// What a VM keeps when it is restored.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Definition {
    /// The true identity of the VM: the place of its first instance.
    pub(super) identity: usize,
    pub(super) guid: VmGuid,
    pub(super) disk_id: DiskId,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) notes: String,
    /// The disks that no checkpoint holds, by slot: shared files, and the names of pass-through disks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) shared_disks: BTreeMap<String, PathBuf>,
    /// Whether its network adapter is on no switch.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_disconnected: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Side {
    Original,
    /// A standby without a network.
    Idle,
    /// A standby that has taken over.
    Active,
}

#[derive(Clone)]
pub(super) struct Instance {
    pub(super) definition: Definition,
    pub(super) name: String,
    /// `None` if the VM does not exist.
    pub(super) host: Option<String>,
    pub(super) is_running: bool,
    pub(super) side: Side,
    pub(super) replica: ReplicaRole,
    /// Whether Hyper-V Replica sends it to another cluster.
    pub(super) is_replicated: bool,
    pub(super) role: Option<Role>,
    /// Whether its account has rights on its files. It cannot start without them.
    pub(super) has_access: bool,
    /// Whether a restore has removed the VM, and so has to define it again.
    pub(super) is_being_replaced: bool,
    pub(super) definition_file: PathBuf,
    /// A real file, which restores write and remove. It holds `disk` as of the VM's last removal.
    pub(super) image: PathBuf,
    pub(super) layout: ImageLayout,
    /// The differencing disk above `image`, if the VM has a checkpoint that stays.
    pub(super) checkpoint_file: Option<PathBuf>,
    /// The checkpoint that a rollback makes for a moment.
    pub(super) rollback_checkpoint: Option<String>,
    /// Changes when a checkpoint is applied.
    pub(super) generation_id: u32,
    /// A number for each block.
    pub(super) disk: Vec<u64>,
    /// The blocks that the guest has written to, oldest first.
    pub(super) writes: Vec<usize>,
    /// Whether ransomware has run since the last checkpoint.
    pub(super) is_encrypted: bool,
    /// The open checkpoints, with their names.
    pub(super) checkpoints: BTreeMap<CheckpointId, String>,
    /// Outrider's reference points, each with the number of writes before it.
    pub(super) reference_points: BTreeMap<String, usize>,
    /// When the merge of its last checkpoint ends.
    pub(super) merge_end: Option<Instant>,
}

#[derive(Clone)]
pub(super) struct Checkpoint {
    /// The true identity of the VM.
    pub(super) instance: usize,
    pub(super) disk: Vec<u64>,
    /// Number of writes before it.
    pub(super) writes: usize,
    pub(super) is_encrypted: bool,
}

/// The volume that all hosts share.
pub(super) fn volume() -> PathBuf {
    Path::new(runtime::FOLDER_ALIAS).join("volume")
}

pub(super) fn write_json(path: &Path, value: &impl Serialize) -> std::io::Result<()> {
    std::fs::write(path, serde_json::to_vec(value)?)
}

/// There are so few different contents that new backups rely on chunks of deleted ones.
fn any_content(blocks: usize) -> u64 {
    rand::random_range(1..=blocks as u64 * 5 / 2)
}

impl Instance {
    /// A VM that is on no host yet, and has never been backed up.
    pub(super) fn new(
        name: String,
        (definition, definition_file): (Definition, PathBuf),
        (Image { layout, blocks: disk }, image): (Image, PathBuf),
    ) -> Self {
        Self {
            definition,
            name,
            host: None,
            is_running: true,
            side: Side::Original,
            replica: ReplicaRole::None,
            is_replicated: false,
            role: None,
            has_access: true,
            is_being_replaced: false,
            definition_file,
            image,
            layout,
            checkpoint_file: None,
            rollback_checkpoint: None,
            generation_id: 0,
            disk,
            writes: Vec::new(),
            is_encrypted: false,
            checkpoints: BTreeMap::new(),
            reference_points: BTreeMap::new(),
            merge_end: None,
        }
    }

    pub(super) fn is_on(&self, host: &str) -> bool {
        self.host.as_deref() == Some(host)
    }

    pub(super) fn folder(&self) -> &Path {
        self.definition_file.ancestors().nth(2).expect("FOLDER/Virtual Machines/FILE")
    }

    /// The file that its guest writes to.
    pub(super) fn attached_file(&self) -> &Path {
        self.checkpoint_file.as_ref().unwrap_or(&self.image)
    }

    /// Why the hypervisor would not start it.
    pub(super) fn start_obstacle(&self) -> Option<String> {
        if !self.has_access {
            return Some("access denied".to_owned());
        }

        let shared_files = self.definition.shared_disks.values().filter(|path| path.has_root());
        let own_files = [&self.definition_file, &self.image].into_iter();
        let mut files = own_files.chain(&self.checkpoint_file).chain(shared_files);
        files.find(|file| !file.exists()).map(|file| format!("{} is missing", file.display()))
    }

    pub(super) fn save_definition(&self) {
        write_json(&self.definition_file, &self.definition).expect("a VM has its folder");
    }

    /// Hyper-V does this when it removes the checkpoint, or the whole VM.
    pub(super) fn merge_checkpoint(&mut self) {
        if let Some(file) = self.checkpoint_file.take() {
            std::fs::remove_file(file).expect("a checkpoint has its file");
        }
    }

    /// Writes the disk to its file. Real time hardly passes in a run, so this moves the file's date itself.
    pub(super) fn flush(&self) {
        let old = self.image.metadata().and_then(|it| it.modified());
        let image = Image { layout: self.layout, blocks: self.disk.clone() };
        if std::fs::read(&self.image).ok() != serde_json::to_vec(&image).ok() {
            image.write(&self.image).expect("a VM has its disk");
            let _ = old.and_then(|old| {
                std::fs::File::open(&self.image)?.set_modified(old + Duration::from_secs(1))
            });
        }
    }

    /// The guest overwrites one block.
    pub(super) fn write(&mut self) {
        let blocks = self.disk.len();
        let block = rand::random_range(..blocks);
        self.disk[block] = any_content(blocks) | (self.disk[block] & PATCHABLE);
        self.writes.push(block);
    }
}

impl Vms {
    pub(super) fn new(shape: &Shape, recorder: &Arc<Recorder>) -> Self {
        let vms = Self {
            is_clustered: shape.clustered,
            originals: shape.vms.into(),
            standbys: shape.standbys.then(Mutex::default),
            year: shape.year.map(|_| Mutex::default()),
            recorder: Arc::clone(recorder),
            instances: Mutex::default(),
            checkpoints: Mutex::default(),
            watchers: Mutex::default(),
        };
        let blocks = if shape.hdd { HDD_BLOCKS } else { BLOCKS };
        for number in 0..vms.originals {
            let kind = if shape.patches { PATCHABLE } else { 0 };
            let disk = (0..blocks).map(|_| any_content(blocks) | kind).collect();
            vms.add(format!("vm{number}"), VmGuid::random(), disk);
            vms.instances.lock()[number].host = Some(HOSTS[0].to_owned());
        }
        for number in 0..vms.originals {
            let Instance { name, definition, disk, .. } = vms.get(number);
            vms.add(format!("{name}-clone"), definition.guid, disk);
        }
        vms
    }

    /// Creates the files of a VM, and returns its place.
    pub(super) fn add(&self, name: String, guid: VmGuid, disk: Vec<u64>) -> usize {
        let mut instances = self.instances.lock();
        let (identity, folder) = (instances.len(), volume().join(&name));
        let definition = Definition {
            identity,
            guid,
            disk_id: DiskId(guid.0),
            notes: String::new(),
            shared_disks: BTreeMap::new(),
            is_disconnected: false,
        };
        let (settings, image) = (folder.join("Virtual Machines"), folder.join("disk.img"));
        std::fs::create_dir_all(&settings).expect("created");
        let file = settings.join(DEFINITION_FILE);
        let disk = Image { layout: ImageLayout::FIXED, blocks: disk };
        write_json(&file, &definition).and_then(|()| disk.write(&image)).expect("written");
        instances.push(Instance::new(name, (definition, file), (disk, image)));
        identity
    }

    pub(super) fn get(&self, place: usize) -> Instance {
        self.instances.lock()[place].clone()
    }

    /// The place of the VM that has this GUID on this host.
    pub(super) fn find(&self, host: &str, guid: VmGuid) -> Option<usize> {
        self.instances.lock().iter().position(|vm| vm.is_on(host) && vm.definition.guid == guid)
    }

    pub(super) fn realm(&self, host: &str) -> &'static str {
        match host {
            GUEST => GUEST,
            _ if self.is_clustered && host == HOSTS[2] => "alone",
            _ => cluster_of(host).unwrap_or("main"),
        }
    }

    /// The members of the host's failover cluster.
    pub(super) fn cluster(&self, host: &str) -> Vec<String> {
        if let Some(cluster) = cluster_of(host) {
            return hosts_of(cluster).map(str::to_owned).collect();
        }

        let is_member = self.is_clustered && HOSTS[..2].contains(&host);
        HOSTS[..2].iter().filter(|_| is_member).map(|host| (*host).to_owned()).collect()
    }

    /// The key of an original.
    pub(super) fn key(&self, vm: u8) -> VmKey {
        self.key_on(HOSTS[0], self.get(vm.into()).definition.guid)
    }

    pub(super) fn key_on(&self, host: &str, guid: VmGuid) -> VmKey {
        VmKey { realm: self.realm(host).to_owned(), guid, role: VmRole::Primary }
    }

    /// The true identity of an original's clone.
    pub(super) fn clone_identity(&self, vm: u8) -> usize {
        self.originals + usize::from(vm)
    }

    /// The name of an original's clone, if it has started.
    pub(super) fn clone_name(&self, vm: u8) -> Option<String> {
        let clone = self.get(self.clone_identity(vm));
        clone.host.map(|_| clone.name)
    }

    pub(super) fn change(&self, vm: u8, event: VmEvent) {
        let place = usize::from(vm);
        let Instance { host: Some(host), name, definition, disk, is_running, .. } = self.get(place)
        else {
            return;
        };
        let is_free = |host| self.find(host, definition.guid).is_none();
        let other = HOSTS[usize::from(host == HOSTS[0])];
        match event {
            VmEvent::Migrate if is_running && is_free(other) => {
                // QEMU's checkpoints end with its process, while its bitmaps travel.
                if !self.is_clustered {
                    self.instances.lock()[place].checkpoints.clear();
                }
                self.place(place, Some(other));
            }
            VmEvent::Clone if self.clone_name(vm).is_none() && is_free(HOSTS[2]) => {
                let clone = self.clone_identity(vm);
                if self.get(clone).definition_file.exists() {
                    self.instances.lock()[clone].disk = disk;
                    self.place(clone, Some(HOSTS[2]));
                }
            }
            VmEvent::Migrate | VmEvent::Clone => {}
            VmEvent::Delete => self.place(place, None),
            VmEvent::Encrypt => self.instances.lock()[place].is_encrypted = true,
            VmEvent::RemoveCheckpoint => {
                self.recorder.tell(format!("{name} loses its checkpoints"));
                self.instances.lock()[place].checkpoints.clear();
            }
            VmEvent::ResetTracking => {
                self.recorder.tell(format!("{name} loses its change tracking"));
                self.instances.lock()[place].reference_points.clear();
            }
        }
    }

    /// Starts a VM that has no history. Its disk shares chunks with the others.
    pub(super) fn create(&self) -> VmKey {
        let guid = VmGuid::random();
        self.place(self.add("new".to_owned(), guid, self.get(0).disk), Some(HOSTS[0]));
        self.key_on(HOSTS[0], guid)
    }

    /// Gives the guest its volume.
    pub(super) fn create_machine(&self, guid: VmGuid) {
        let place = self.add(GUEST.to_owned(), guid, self.get(0).disk);
        self.place(place, Some(GUEST));
    }

    /// Moves a VM, and tells the agents.
    pub(super) fn place(&self, place: usize, to: Option<&str>) {
        let Instance { definition: Definition { guid, .. }, name, host: from, replica, .. } =
            self.get(place);
        self.instances.lock()[place].host = to.map(str::to_owned);
        self.recorder
            .tell(to.map_or(format!("{name} is deleted"), |to| format!("{name} is on {to}")));
        if let Some(from) = from {
            self.report(&from, InventoryEvent::VmRemoved(guid, replica));
        }
        let Some(to) = to else { return };
        let summary = self.summary(&self.get(place), to);
        for member in self.cluster(to).iter().filter(|_| summary.clustered) {
            self.report(member, InventoryEvent::OwnerChanged(guid, full_name(to)));
        }
        self.report(to, InventoryEvent::VmChanged(Box::new(summary)));
    }

    /// Changes an instance, and tells its agent.
    pub(super) fn edit(&self, serial: usize, change: impl FnOnce(&mut Instance)) {
        change(&mut self.instances.lock()[serial]);
        let vm = self.get(serial);
        if let Some(host) = &vm.host {
            self.report(host, InventoryEvent::VmChanged(Box::new(self.summary(&vm, host))));
        }
    }

    /// An agent that does not take the event has to subscribe again.
    pub(super) fn report(&self, host: &str, event: InventoryEvent) {
        let mut watchers = self.watchers.lock();
        if watchers.get(host).is_some_and(|watcher| watcher.try_send(event).is_err()) {
            watchers.remove(host);
        }
    }
}

/// How the cluster names a host as the owner of a VM.
pub(super) fn full_name(host: &str) -> String {
    format!("{host}.Corp.example")
}
