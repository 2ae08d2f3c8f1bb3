//! What guests and administrators do on the two clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::time::Duration;

use outrider_hypervisor::cluster_role::RoleSettings;
use outrider_hypervisor::{InventoryEvent, ReplicaRole};
use outrider_proto::ids::{CheckpointId, DiskId, VmGuid, VmKey, VmRole};
use parking_lot::MutexGuard;

use super::Staff;
use crate::storage::backup::{CHUNK_SIZE, PATCHABLE};
use crate::world::vms::{self, Definition, Side, Vms};
use crate::year::oracle::{ENCRYPTED, Instance, Origin, VmNumber, is_encrypted};
use crate::year::story::{BackupStage, cluster_of, hosts_of};

/// How long it takes people to notice that hosts have failed.
const REACTION_TIME: Duration = Duration::from_secs(600);

/// The least time before a deletion. A clone whose original is deleted in the same moment would be a move.
const DELETION_DELAY: Duration = Duration::from_secs(10);

/// A guest always writes to its first block, and one time in so many to its last one.
const WRITES_PER_LAST_BLOCK: u64 = 4;

#[derive(Default)]
pub(in crate::world) struct ClusterFacts {
    down_hosts: BTreeSet<String>,
    pub(super) are_volumes_full: bool,
    /// The instance that migrates as soon as a restore creates a disk, or during its rollback.
    pub(super) migrates_in_restore: Option<usize>,
    /// Where that instance went.
    pub(super) host_after_migration: Option<String>,
    /// The number of calls after which the hypervisor refuses one.
    pub(super) refuses_after: Option<u64>,
    /// Whether the next guest whose boot is checked is too slow.
    pub(super) has_slow_guest: bool,
    /// Backups get no further than this.
    pub(super) backup_delay: Option<BackupStage>,
    /// The VMs as they were at each checkpoint of a backup.
    pub(super) checkpointed_vms: BTreeMap<CheckpointId, vms::Instance>,
    /// Of all guests together.
    writes: u64,
    /// Of all hypervisors together. Only those count that change something.
    pub(super) calls: u64,
    /// The instances that were encrypted since their last recovery point, and when; Unix milliseconds.
    pub(super) unsaved_attacks: BTreeMap<usize, u64>,
    pub(super) hydration: Hydration,
}

/// The copying of an instant recovery's disks, which lasts until its operator has decided.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Hydration {
    #[default]
    Awaited,
    Running,
    Complete,
}

/// What an export or a replication takes along.
#[derive(Default)]
struct Content {
    disk: Vec<u64>,
    notes: String,
    shared_disks: BTreeMap<String, PathBuf>,
}

impl Content {
    fn of(vm: &vms::Instance) -> Self {
        let Definition { notes, shared_disks, .. } = vm.definition.clone();
        Self { disk: vm.disk.clone(), notes, shared_disks }
    }
}

impl Vms {
    pub(in crate::world) fn is_down(&self, node: &str) -> bool {
        let host = node.to_lowercase();
        self.year.as_ref().is_some_and(|facts| facts.lock().down_hosts.contains(&host))
    }

    pub(in crate::world) fn free_bytes(&self) -> u64 {
        let is_full = self.year.as_ref().is_some_and(|facts| facts.lock().are_volumes_full);
        if is_full { u64::from(CHUNK_SIZE) / 2 } else { 1 << 40 }
    }

    pub(in crate::world) fn migrate_during_restore(&self) {
        let serial = self.year.as_ref().and_then(|facts| facts.lock().migrates_in_restore.take());
        if let Some(serial) = serial {
            self.migrate(serial);
            let host = self.get(serial).host;
            self.cluster_facts().host_after_migration = host;
        }
    }

    pub(in crate::world) fn count_call(&self) {
        if let Some(facts) = &self.year {
            facts.lock().calls += 1;
        }
    }

    pub(in crate::world) fn refuses_call(&self) -> bool {
        self.year.as_ref().is_some_and(|facts| {
            let facts = &mut *facts.lock();
            facts.refuses_after.take_if(|calls| *calls <= facts.calls).is_some()
        })
    }

    pub(in crate::world) fn boots_in_time(&self) -> bool {
        self.year.as_ref().is_none_or(|facts| !std::mem::take(&mut facts.lock().has_slow_guest))
    }

    pub(in crate::world) fn backup_delay(&self) -> Option<BackupStage> {
        self.year.as_ref()?.lock().backup_delay
    }

    pub(in crate::world) fn record_for_point(&self, id: CheckpointId, vm: &vms::Instance) {
        if let Some(facts) = &self.year {
            facts.lock().checkpointed_vms.insert(id, vm.clone());
        }
    }

    pub(in crate::world) fn has_unsaved_attack(&self, serial: usize) -> bool {
        self.year.as_ref().is_some_and(|facts| facts.lock().unsaved_attacks.contains_key(&serial))
    }

    /// Returns whether the disks of the instant recovery are complete.
    pub(in crate::world) fn hydrate(&self) -> bool {
        let mut facts = self.cluster_facts();
        if facts.hydration == Hydration::Awaited {
            facts.hydration = Hydration::Running;
        }
        facts.hydration == Hydration::Complete
    }

    pub(super) fn cluster_facts(&self) -> MutexGuard<'_, ClusterFacts> {
        self.year.as_ref().expect("the story is a year").lock()
    }

    /// Moves an instance and its role to the other host of its cluster, if that works.
    pub(super) fn migrate(&self, serial: usize) -> Option<()> {
        let host = self.get(serial).host?;
        let mut members = self.cluster(&host).into_iter();
        let other = members.find(|other| *other != host && !self.is_down(other))?;
        for member in self.role_members(serial) {
            self.place(member, Some(&other));
        }
        Some(())
    }

    /// Administrators give each VM the access rights and the role that it lacks. Returns whether one did.
    pub(super) fn complete_registrations(&self) -> bool {
        let mut has_changed = false;
        let instances = self.instances.lock().clone();
        for (serial, vm) in instances.iter().enumerate() {
            let is_in_service = vm.host.is_some() && vm.side != Side::Idle;
            if is_in_service && (vm.role.is_none() || !vm.has_access) {
                self.instances.lock()[serial].has_access = true;
                self.ensure_role(serial, None, &RoleSettings::default());
                has_changed = true;
            }
        }
        has_changed
    }

    /// Brings the files up to date, so that only a later write changes them.
    pub(super) fn flush_disks(&self) {
        for vm in self.instances.lock().iter().filter(|vm| vm.host.is_some()) {
            vm.flush();
        }
    }

    pub(super) fn let_guests_write(&self) {
        let count = self.instances.lock().len();
        for serial in 0..count {
            self.let_guest_write(serial);
        }
    }

    pub(in crate::world) fn let_guest_write(&self, serial: usize) {
        let vm = &mut self.instances.lock()[serial];
        if vm.is_running && vm.host.as_ref().is_some_and(|host| !self.is_down(host)) {
            let encryption = vm.disk[0] & ENCRYPTED;
            vm.disk[0] = self.new_block() | encryption;
            vm.writes.push(0);

            // A backup that relies on outdated change tracking misses this block.
            if self.cluster_facts().writes.is_multiple_of(WRITES_PER_LAST_BLOCK) {
                let last = vm.disk.len() - 1;
                vm.disk[last] = self.new_block();
                vm.writes.push(last);
            }
        }
    }

    /// The model's disks have no holes, so a guest uses new space at once.
    pub(super) fn fill_blank_blocks(&self, serial: usize) {
        let vm = &mut self.instances.lock()[serial];
        for (block, content) in vm.disk.iter_mut().enumerate().filter(|(_, content)| **content == 0)
        {
            *content = self.new_block();
            vm.writes.push(block);
        }
    }

    /// A content that no guest has written before.
    fn new_block(&self) -> u64 {
        let mut facts = self.cluster_facts();
        facts.writes += 1;
        // The bit that marks a patchable block stays clear.
        facts.writes * 2 * PATCHABLE
    }

    fn start_new(
        &self,
        name: String,
        host: &str,
        ids: (VmGuid, DiskId),
        content: Content,
    ) -> Option<usize> {
        let serial = self.prepare_new(name, host, ids, content)?;
        self.register(serial, host);
        Some(serial)
    }

    fn register(&self, serial: usize, host: &str) {
        self.place(serial, Some(host));
        self.ensure_role(serial, None, &RoleSettings::default());
    }

    /// Creates the receiving side of a replication.
    fn add_replica(&self, primary: &vms::Instance, host: &str) -> Option<usize> {
        let ids = (primary.definition.guid, primary.definition.disk_id);
        let serial = self.prepare_new(primary.name.clone(), host, ids, Content::of(primary))?;
        self.edit(serial, |vm| {
            vm.replica = ReplicaRole::Replica;
            vm.is_running = false;
        });
        self.register(serial, host);
        Some(serial)
    }

    /// Creates the files of a new instance, unless the host is down or its cluster has the GUID.
    fn prepare_new(
        &self,
        name: String,
        host: &str,
        (guid, disk_id): (VmGuid, DiskId),
        content: Content,
    ) -> Option<usize> {
        let has_guid = self.cluster(host).iter().any(|member| self.find(member, guid).is_some());
        if has_guid || self.is_down(host) {
            return None;
        }

        // The first name is that of the folder, which namesakes cannot share.
        let folder = format!("vm{}", self.instances.lock().len());
        let serial = self.add(folder, guid, content.disk);
        self.edit(serial, |vm| {
            vm.name = name;
            vm.definition.disk_id = disk_id;
            vm.definition.notes = content.notes;
            vm.definition.shared_disks = content.shared_disks;
            vm.save_definition();
        });
        Some(serial)
    }
}

/// The number by which the oracle knows the whole content of a disk.
pub(super) fn data_of(disk: &[u64]) -> u64 {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(disk);

    (hash & !ENCRYPTED) | (disk[0] & ENCRYPTED)
}

fn new_ids() -> (VmGuid, DiskId) {
    let guid = VmGuid::random();
    (guid, DiskId(guid.0))
}

impl Staff {
    /// All instances that exist, except for idle standbys, which are the product's own.
    pub(super) fn instances(&self) -> Vec<Instance> {
        let count = self.world.vms.instances.lock().len();
        (0..count).filter_map(|serial| self.instance(serial)).collect()
    }

    fn instance(&self, serial: usize) -> Option<Instance> {
        let vms = &self.world.vms;
        let vm = &vms.instances.lock()[serial];
        let host = vm.host.as_ref().filter(|_| vm.side != Side::Idle)?;
        let role = if vm.replica == ReplicaRole::None { VmRole::Primary } else { VmRole::Replica };
        Some(Instance {
            serial,
            id: VmKey { role, ..vms.key_on(host, vm.definition.guid) }.to_string(),
            name: vm.name.clone(),
            notes: vm.definition.notes.clone(),
            image: vm.image.display().to_string(),
            data: data_of(&vm.disk),
            is_running: vm.is_running,
            is_connected: !vm.definition.is_disconnected,
            has_checkpoint: !vm.checkpoints.is_empty(),
            is_reachable: !vms.is_down(host),
        })
    }

    pub(super) fn create(&mut self, vm: VmNumber, name: String, host: &str) -> Option<()> {
        if self.oracle.has_vm(vm) {
            return None;
        }

        let vms = &self.world.vms;
        let content =
            Content { disk: vec![vms.new_block(), vms.new_block()], ..Content::default() };
        let instance = self.instance(vms.start_new(name, host, new_ids(), content)?)?;
        self.tell(format!("it is the new VM {vm}, {}", instance.id));
        self.oracle.add_vm(vm, instance, Origin::Created, None);
        Some(())
    }

    pub(super) fn rename(&self, vm: VmNumber, name: String) -> Option<()> {
        let instance = self.oracle.instance(vm)?;
        self.tell(format!("VM {vm} is renamed from {} to {name}", instance.name));
        self.world.vms.edit(instance.serial, |vm| vm.name = name);
        Some(())
    }

    pub(super) fn swap(&self, vm: VmNumber, other: VmNumber) -> Option<()> {
        let name = self.oracle.instance(vm)?.name;
        let other_name = self.oracle.instance(other)?.name;
        self.rename(vm, other_name)?;
        self.rename(other, name)
    }

    pub(super) fn set_power(&self, vm: VmNumber, is_running: bool) -> Option<()> {
        let instance = self.oracle.instance(vm).filter(|old| old.is_running != is_running)?;
        self.tell(format!("VM {vm} is {}", if is_running { "started" } else { "shut down" }));
        self.world.vms.edit(instance.serial, |vm| vm.is_running = is_running);
        Some(())
    }

    pub(super) fn delete(&self, vm: VmNumber, with_files: bool) -> Option<()> {
        self.world.skip(DELETION_DELAY);
        let serial = self.oracle.instance(vm)?.serial;
        self.world.vms.place(serial, None);

        let vm = &mut self.world.vms.instances.lock()[serial];
        vm.merge_checkpoint();
        std::fs::remove_file(&vm.definition_file).expect("a VM has its definition");
        if with_files {
            std::fs::remove_file(&vm.image).expect("a VM has its disk");
        }
        Some(())
    }

    pub(super) fn delete_leftovers(&self, vm: VmNumber) {
        for (source, leftover) in self.oracle.leftovers() {
            if source == Some(vm) && leftover.is_reachable {
                self.world.vms.place(leftover.serial, None);
            }
        }
    }

    pub(super) fn clone_vm(
        &mut self,
        vm: VmNumber,
        copy: VmNumber,
        name: String,
        host: &str,
        keeps_id: bool,
    ) -> Option<()> {
        let vms = &self.world.vms;
        let original =
            vms.get(self.oracle.instance(vm).filter(|_| !self.oracle.has_vm(copy))?.serial);
        let own_ids = (original.definition.guid, original.definition.disk_id);
        let ids = if keeps_id { own_ids } else { new_ids() };
        if self.would_impersonate(copy, host, ids.0) {
            return None;
        }

        let instance = self.instance(vms.start_new(name, host, ids, Content::of(&original))?)?;
        self.tell(format!("it is VM {copy}, a clone of VM {vm}, {}", instance.id));
        self.oracle.add_vm(copy, instance, Origin::Imported, Some(vm));
        Some(())
    }

    pub(super) fn move_vm(&mut self, vm: VmNumber, host: &str, keeps_old: bool) -> Option<()> {
        let vms = &self.world.vms;
        let serial = self.oracle.instance(vm)?.serial;
        let old = vms.get(serial);
        let ids = (old.definition.guid, old.definition.disk_id);
        if self.would_impersonate(vm, host, ids.0) {
            return None;
        }

        let instance =
            self.instance(vms.start_new(old.name.clone(), host, ids, Content::of(&old))?)?;

        self.tell(format!("it is VM {vm}, imported as {}; the old one is off", instance.id));
        vms.edit(serial, |old| old.is_running = false);
        if !keeps_old {
            vms.place(serial, None);
        }

        self.oracle.see_instances(&self.instances());
        self.oracle.continue_vm(vm, instance, Origin::Imported);
        Some(())
    }

    /// Nothing tells a VM from a deleted one whose GUID, disks and cluster it has.
    fn would_impersonate(&self, vm: VmNumber, host: &str, guid: VmGuid) -> bool {
        self.oracle.is_id_taken(&self.world.vms.key_on(host, guid).to_string(), vm)
    }

    pub(super) fn replicate(&mut self, vm: VmNumber, host: &str) -> Option<()> {
        let vms = &self.world.vms;
        let serial = self.oracle.instance(vm)?.serial;
        let primary = vms.get(serial);
        if self.would_impersonate(vm, host, primary.definition.guid) {
            return None;
        }

        let replica = self.instance(vms.add_replica(&primary, host)?)?;
        vms.edit(serial, |vm| vm.is_replicated = true);

        self.tell(format!("it is the replica of VM {vm}, {}", replica.id));
        self.oracle.add_leftover(replica, Some(vm));
        Some(())
    }

    /// Each side becomes a new instance, because operators see it under a new id.
    pub(super) fn fail_over_replica(&mut self, vm: VmNumber) -> Option<()> {
        let vms = &self.world.vms;
        let current = self.oracle.undeleted_instance(vm)?;
        let old = Some(vms.get(current.serial)).filter(|old| old.is_replicated)?;
        let ids = (old.definition.guid, old.definition.disk_id);
        let is_own_replica = |instance: &Instance| {
            let other = vms.get(instance.serial);
            other.replica == ReplicaRole::Replica && other.definition.guid == old.definition.guid
        };
        let mut own = self.oracle.leftovers().into_iter().filter(|(source, _)| *source == Some(vm));
        let (_, replica) = own.find(|(_, own)| own.is_reachable && is_own_replica(own))?;
        let new_host = vms.get(replica.serial).host?;

        self.tell(format!("the replica of VM {vm} takes over"));
        let mut reversed = None;
        if current.is_reachable {
            vms.edit(current.serial, |old| old.is_running = false);
            vms.place(current.serial, None);
            reversed = old.host.as_ref().and_then(|host| vms.add_replica(&old, host));
        }
        vms.place(replica.serial, None);
        let serial = vms.start_new(old.name.clone(), &new_host, ids, Content::of(&old))?;
        vms.edit(serial, |vm| vm.is_replicated = reversed.is_some());
        let instance = self.instance(serial)?;
        self.world.recorder.reach("a replica took over");

        self.oracle.see_instances(&self.instances());
        self.oracle.continue_vm(vm, instance, Origin::Replicated);
        if let Some(replica) = reversed.and_then(|serial| self.instance(serial)) {
            self.oracle.add_leftover(replica, Some(vm));
        }
        Some(())
    }

    pub(super) fn grow(&self, vm: VmNumber) -> Option<()> {
        let instance = self.oracle.instance(vm).filter(|instance| instance.is_running)?;
        self.tell(format!("the disk of VM {vm} grows"));

        let block = self.world.vms.new_block();
        self.world.vms.edit(instance.serial, |vm| {
            vm.writes.push(vm.disk.len());
            vm.disk.push(block);
        });
        Some(())
    }

    pub(super) fn encrypt(&mut self, vm: VmNumber) -> Option<()> {
        let vms = &self.world.vms;
        let instance = self.oracle.instance(vm)?;
        if !instance.is_running || is_encrypted(instance.data) {
            return None;
        }

        self.tell(format!("ransomware encrypts VM {vm}"));
        vms.instances.lock()[instance.serial].disk[0] |= ENCRYPTED;
        vms.let_guest_write(instance.serial);
        vms.cluster_facts().unsaved_attacks.insert(instance.serial, self.world.clocks.true_ms());
        self.oracle.begin_attack(vm);
        Some(())
    }

    pub(super) async fn lose(&mut self, place: &str) {
        self.tell(format!("{place} is lost"));
        for host in hosts_of(place) {
            self.world.stop_agent(host);
            self.world.vms.cluster_facts().down_hosts.insert(host.to_owned());
        }
        self.announce(place, false);

        self.settle().await;
        self.pass(REACTION_TIME).await;
    }

    /// Cuts the agents off. Their hosts and VMs go on running.
    pub(super) async fn silence(&mut self, place: &str) {
        self.tell(format!("the agents of {place} are cut off"));
        for host in hosts_of(place) {
            self.world.network.isolate(host.to_owned());
        }
        self.wait_for_silence(place).await;
        self.pass(REACTION_TIME).await;
    }

    pub(super) async fn end_silence(&self) {
        self.tell("the agents can be reached again".to_owned());
        self.world.network.heal();
        self.wait_for_members().await;
        self.wait_for_jobs().await;
    }

    pub(super) async fn regain(&mut self, place: &str) {
        self.tell(format!("{place} is back"));
        for (_, leftover) in self.oracle.leftovers() {
            if !leftover.is_reachable {
                self.world.vms.edit(leftover.serial, |vm| vm.is_running = false);
            }
        }
        for host in hosts_of(place) {
            self.world.vms.cluster_facts().down_hosts.remove(host);
            self.world.start_agent(host);
        }
        self.announce(place, true);

        self.wait_for_members().await;
    }

    /// The cluster reports the change to its members, and moves VMs away from hosts that are down.
    fn announce(&self, place: &str, up: bool) {
        let vms = &self.world.vms;
        for host in hosts_of(place) {
            let members = cluster_of(host).into_iter().flat_map(hosts_of);
            for member in members.filter(|member| !vms.is_down(member)) {
                vms.report(member, InventoryEvent::HostChanged { host: host.to_uppercase(), up });
            }
        }

        for instance in self.instances().iter().filter(|instance| !instance.is_reachable) {
            vms.migrate(instance.serial);
        }
    }

    pub(super) fn fill_volumes(&self, is_full: bool) {
        self.tell(format!("the volumes {}", if is_full { "are nearly full" } else { "have room" }));
        self.world.vms.cluster_facts().are_volumes_full = is_full;
    }
}
