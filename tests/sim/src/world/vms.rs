//! The hypervisors: which VM runs where, and what its disk holds.

use std::cell::RefCell;
use std::collections::BTreeMap;

use outrider_proto::ids::{PointId, VmGuid, VmKey, VmRole};
use outrider_proto::rpc::{self, agent_up, vm_change};

use super::World;
use crate::story::{Shape, VmEvent};

/// VMs migrate between the first two. Clones run on the third.
pub(super) const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
const BLOCKS: usize = 5;
/// Defragmentation leaves a disk alone while its chunks on a node are in at most four places.
const HDD_BLOCKS: usize = 16;

pub(super) struct Vms {
    is_clustered: bool,
    originals: usize,
    /// The originals by their number, then a clone of each, which may never start. The place in this list
    /// is a VM's true identity.
    instances: RefCell<Vec<Instance>>,
    /// All attempts of a backup read one checkpoint.
    checkpoints: RefCell<BTreeMap<(PointId, usize), Checkpoint>>,
}

#[derive(Clone)]
struct Instance {
    guid: VmGuid,
    name: String,
    /// `None` if the VM was deleted.
    host: Option<String>,
    disk: Vec<u64>,
    /// Whether ransomware has run since the last checkpoint.
    is_encrypted: bool,
}

#[derive(Clone)]
pub(super) struct Checkpoint {
    /// The true identity of the VM.
    pub(super) instance: usize,
    pub(super) disk: Vec<u64>,
    pub(super) taken_ms: u64,
    is_encrypted: bool,
}

impl Checkpoint {
    /// What a backup would report if the disk had a real size.
    pub(super) fn stats(&self) -> rpc::JobStats {
        let disk_bytes = 1 << 30;
        let (new, sent_bytes) =
            if self.is_encrypted { (disk_bytes, disk_bytes) } else { (1 << 20, 1 << 19) };
        rpc::JobStats {
            disk_bytes,
            read_bytes: disk_bytes,
            known_bytes: disk_bytes - new,
            sent_bytes,
            chunks_new: 1,
            ..Default::default()
        }
    }
}

fn image(instance: usize) -> String {
    format!("/images/{instance}.qcow2")
}

/// There are so few different contents that new backups rely on chunks of deleted ones.
fn any_content(blocks: usize) -> u64 {
    rand::random_range(1..=blocks as u64 * 5 / 2)
}

impl Vms {
    pub(super) fn new(shape: &Shape) -> Self {
        let blocks = if shape.hdd { HDD_BLOCKS } else { BLOCKS };
        let instance = |number| Instance {
            guid: VmGuid::random(),
            name: format!("vm{number}"),
            host: Some(HOSTS[0].to_owned()),
            disk: (0..blocks).map(|_| any_content(blocks)).collect(),
            is_encrypted: false,
        };
        let originals: Vec<Instance> = (0..shape.vms).map(instance).collect();
        let clone = |original: &Instance| Instance {
            name: format!("{}-clone", original.name),
            host: None,
            ..original.clone()
        };
        let instances =
            RefCell::new(originals.iter().cloned().chain(originals.iter().map(clone)).collect());
        Self {
            is_clustered: shape.clustered,
            originals: originals.len(),
            instances,
            checkpoints: RefCell::default(),
        }
    }

    pub(super) fn realm(&self, host: &str) -> &'static str {
        if self.is_clustered && host == HOSTS[2] { "alone" } else { "main" }
    }

    /// The members of the host's failover cluster.
    pub(super) fn cluster(&self, host: &str) -> Vec<String> {
        let is_member = self.is_clustered && host != HOSTS[2];
        HOSTS[..2].iter().filter(|_| is_member).map(|host| (*host).to_owned()).collect()
    }

    pub(super) fn hypervisor(&self) -> &'static str {
        if self.is_clustered { "hyperv" } else { "qemu" }
    }

    /// The key of an original.
    pub(super) fn key(&self, vm: u8) -> VmKey {
        self.key_on(HOSTS[0], self.instances.borrow()[usize::from(vm)].guid)
    }

    /// The true identity of an original's clone.
    pub(super) fn clone_identity(&self, vm: u8) -> usize {
        self.originals + usize::from(vm)
    }

    /// The name of an original's clone, if it has started.
    pub(super) fn clone_name(&self, vm: u8) -> Option<String> {
        let clone = &self.instances.borrow()[self.clone_identity(vm)];
        clone.host.is_some().then(|| clone.name.clone())
    }

    fn key_on(&self, host: &str, guid: VmGuid) -> VmKey {
        VmKey { realm: self.realm(host).to_owned(), guid, role: VmRole::Primary }
    }

    pub(super) fn inventory(&self, host: &str) -> Vec<rpc::VmFacts> {
        let count = self.instances.borrow().len();
        (0..count).filter_map(|instance| self.facts(instance, host)).collect()
    }

    /// Whether the host, or its cluster, has a VM with this GUID.
    pub(super) fn knows(&self, host: &str, guid: &str) -> bool {
        let hosts = [self.cluster(host), vec![host.to_owned()]].concat();
        let is_there = |vm: &Instance| vm.host.as_ref().is_some_and(|host| hosts.contains(host));
        self.instances.borrow().iter().any(|vm| is_there(vm) && vm.guid.to_string() == guid)
    }

    /// `None` unless the VM runs on this host.
    fn facts(&self, instance: usize, host: &str) -> Option<rpc::VmFacts> {
        let vm = self.instances.borrow()[instance].clone();
        vm.host.filter(|own| own == host)?;
        let clustered = !self.cluster(host).is_empty();
        let file = rpc::ImageFile {
            path: image(instance),
            inode: instance as u64 + 1,
            ..Default::default()
        };
        let images = rpc::VmImages {
            files: vec![file],
            process: format!("{instance}"),
            ..Default::default()
        };
        Some(rpc::VmFacts {
            vm: Some((&self.key_on(host, vm.guid)).into()),
            name: vm.name,
            state: "running".to_owned(),
            clustered,
            cluster_owner: if clustered { host.to_owned() } else { String::new() },
            realized: true,
            images: (!self.is_clustered).then_some(images),
            ..Default::default()
        })
    }

    /// The checkpoint of a backup. Before it is created, the guest writes. `None` if the host has no VM
    /// with this GUID and one of these images.
    pub(super) fn checkpoint(
        &self,
        (host, guid, images): (&str, VmGuid, &[String]),
        point: PointId,
        taken_ms: u64,
    ) -> Option<Checkpoint> {
        let mut instances = self.instances.borrow_mut();
        let (instance, vm) = instances.iter_mut().enumerate().find(|(instance, vm)| {
            (vm.host.as_deref(), vm.guid) == (Some(host), guid)
                && (images.is_empty() || images.contains(&image(*instance)))
        })?;
        let create = || {
            let blocks = vm.disk.len();
            for _ in 0..2 {
                vm.disk[rand::random_range(..blocks)] = any_content(blocks);
            }
            let is_encrypted = std::mem::take(&mut vm.is_encrypted);
            Checkpoint { instance, disk: vm.disk.clone(), taken_ms, is_encrypted }
        };
        Some(self.checkpoints.borrow_mut().entry((point, instance)).or_insert_with(create).clone())
    }
}

impl World {
    pub(super) fn change_vm(&self, vm: u8, event: VmEvent) {
        let (instance, vms) = (usize::from(vm), &self.vms);
        let original = vms.instances.borrow()[instance].clone();
        let Some(host) = &original.host else { return };
        match event {
            VmEvent::Migrate => self.place(instance, Some(HOSTS[usize::from(host == HOSTS[0])])),
            VmEvent::Delete => self.place(instance, None),
            VmEvent::Encrypt => vms.instances.borrow_mut()[instance].is_encrypted = true,
            VmEvent::Clone if vms.clone_name(vm).is_some() => {}
            VmEvent::Clone => {
                let clone = vms.clone_identity(vm);
                vms.instances.borrow_mut()[clone].disk = original.disk;
                self.place(clone, Some(HOSTS[2]));
            }
        }
    }

    /// Starts a VM that has no history. Its disk shares chunks with the others.
    pub(super) fn create_vm(&self) -> VmKey {
        let (guid, mut instances) = (VmGuid::random(), self.vms.instances.borrow_mut());
        let new = Instance { guid, name: "new".to_owned(), host: None, ..instances[0].clone() };
        instances.push(new);
        let instance = instances.len() - 1;
        drop(instances);
        self.place(instance, Some(HOSTS[0]));
        self.vms.key_on(HOSTS[0], guid)
    }

    /// Writes a restored disk. A VM that was deleted comes back on this host.
    pub(super) fn restore_vm(&self, instance: usize, host: &str, disk: Vec<u64>) {
        self.vms.instances.borrow_mut()[instance].disk = disk;
        if self.vms.instances.borrow()[instance].host.is_none() {
            self.place(instance, Some(host));
        }
    }

    /// Moves a VM, and has the agents report it.
    fn place(&self, instance: usize, to: Option<&str>) {
        let Instance { guid, name, host: from, .. } = self.vms.instances.borrow()[instance].clone();
        self.vms.instances.borrow_mut()[instance].host = to.map(str::to_owned);
        self.recorder
            .tell(to.map_or(format!("{name} is deleted"), |to| format!("{name} runs on {to}")));
        let report = |host: &str, what| {
            if let Some(agent) = self.agents.borrow().get(host) {
                agent.send(agent_up::What::Change(rpc::VmChange { what: Some(what) }));
            }
        };
        if let Some(from) = from {
            report(&from, vm_change::What::Gone((&self.vms.key_on(&from, guid)).into()));
        }
        let Some((to, facts)) = to.and_then(|to| Some((to, self.vms.facts(instance, to)?))) else {
            return;
        };
        for member in self.vms.cluster(to) {
            let owner = rpc::OwnerChange { vm: facts.vm.clone(), owner: to.to_owned() };
            report(&member, vm_change::What::Owner(owner));
        }
        report(to, vm_change::What::Seen(facts));
    }
}
