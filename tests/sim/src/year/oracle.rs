//! What administrators may expect, from what they did, what the guests wrote and what they were
//! told. It uses nothing of the product, and nothing else of this crate.
//!
//! An *instance* is what a hypervisor lists. A *VM* is what administrators mean: it runs as one
//! instance after another, when it is moved or restored. Each write of a guest is a new number, so
//! the data of a disk tells who wrote it and when.

mod attacks;
mod backups;
mod defaults;
mod orders;
mod report;
mod restores;
mod rollbacks;
mod switches;

use std::collections::{BTreeMap, BTreeSet};

use self::attacks::Attack;
pub(crate) use self::attacks::{ENCRYPTED, is_encrypted};
pub(crate) use self::backups::KEEP_LAST;
pub(crate) use self::orders::Order;
use self::report::IdleNight;
pub(crate) use self::report::{Gap, ReportRow};
pub(crate) use self::restores::{Intent, Interruption, RestoreResult, Wish};
pub(crate) use self::rollbacks::RollbackReport;
pub(crate) use self::switches::{Switch, SwitchResult};

/// Stories count their VMs from 0.
pub(crate) type VmNumber = u16;

/// The numbers from here on are for instances that are no VM of the story.
const FIRST_LEFTOVER: VmNumber = 1000;

/// A demand that was not met.
pub(crate) struct Violation {
    /// Stable. Shrinking keeps it, and mutants name it.
    pub(crate) kind: String,
    pub(crate) text: String,
}

/// What a hypervisor has.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Instance {
    /// No other instance ever has it.
    pub(crate) serial: usize,
    /// As operators see it. It repeats when a VM keeps its GUID.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) notes: String,
    /// The path of its disk.
    pub(crate) image: String,
    pub(crate) data: u64,
    pub(crate) is_running: bool,
    /// Whether it is on the switch of production.
    pub(crate) is_connected: bool,
    pub(crate) has_checkpoint: bool,
    /// False while its whole cluster is lost.
    pub(crate) is_reachable: bool,
}

/// The VMs that a group takes in by itself.
#[derive(Clone, Copy)]
pub(crate) enum Selector {
    NamePrefix(&'static str),
    /// A word of their notes.
    Label(&'static str),
    /// The name of a folder above their disk.
    Folder(&'static str),
}

/// A recovery point that operators are shown, with what its backup has read.
#[derive(Debug, Clone)]
pub(crate) struct Point {
    pub(crate) id: String,
    pub(crate) taken_ms: u64,
    /// Of the instance.
    pub(crate) serial: usize,
    pub(crate) data: u64,
    pub(crate) is_suspect: bool,
    /// Whether its VM had a disk that no backup can read.
    pub(crate) lacks_disk: bool,
    /// Whether it is shown as taken after a crash of its host.
    pub(crate) is_unproven: bool,
    pub(crate) vm_name: String,
}

/// An alarm about a VM.
#[derive(Debug, Clone)]
pub(crate) struct Alarm {
    pub(crate) code: String,
    /// The id of the instance.
    pub(crate) id: String,
    pub(crate) what: String,
    pub(crate) next: String,
}

/// How a VM got its current instance.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) enum Origin {
    #[default]
    Created,
    Imported,
    Overwritten,
    Recovered,
    Copied,
    /// Its Hyper-V replica has taken over.
    Replicated,
    FailedOver,
    /// Its failover was committed.
    Committed,
    /// Its failover has ended with a failback or an undo.
    FailedBack,
    /// Its VM has moved on, it is a replica, or a restore has made it unasked. Nothing is demanded for it.
    Leftover,
}

#[derive(Default)]
struct Vm {
    /// As they were last seen. The last one is the current one.
    instances: Vec<Instance>,
    is_deleted: bool,
    /// When it was first seen to be deleted, Unix milliseconds.
    deleted_ms: Option<u64>,
    /// Whether the VM that has left this instance runs as it again.
    is_taken_back: bool,
    origin: Origin,
    /// The VM that it is a copy or a leftover of.
    source: Option<VmNumber>,
    /// The group that an operator has added it to.
    group: Option<String>,
    is_paused: bool,
    is_forgotten: bool,
    /// The VM that has inherited its history.
    heir: Option<VmNumber>,
    /// The moment at which it got its name.
    named_at: u64,
    /// The moment since which no working host has it.
    lost_at: Option<u64>,
    idle_nights: Vec<IdleNight>,
    /// The id of the point that has last overwritten it.
    restored_point: Option<String>,
    /// The ids of the points that its last failover has set aside.
    points_ahead_of_standby: Vec<String>,
    /// The id of the point that it was restored or rolled back to, until its next backup.
    continued_point: Option<String>,
    attack: Attack,
}

struct KnownPoint {
    point: Point,
    vm: VmNumber,
    /// The VM that had moved away from the instance, and whose newest data this point therefore has.
    moved_vm: Option<VmNumber>,
    is_listed: bool,
    /// Whether it is the last point of a lost VM that was restored from an earlier one.
    is_abandoned: bool,
    /// Whether a switch has given up its data, so that it is no longer in the VM's history.
    is_set_aside: bool,
    /// Whether it was taken of a former replica during an alarm. A replica can take over with
    /// earlier data, so nothing shows whether it continues the attack.
    may_continue_attack: bool,
}

#[derive(Default)]
pub(crate) struct Oracle {
    /// A group, and the VMs that it takes in.
    pattern: Option<(String, Selector)>,
    paused_groups: BTreeSet<String>,
    vms: BTreeMap<VmNumber, Vm>,
    /// Oldest first.
    points: Vec<KnownPoint>,
    /// The ids of the points that the last command for several VMs has asked for, unless it has
    /// succeeded.
    unfinished_restore: Vec<String>,
    /// Counts the looks at the hypervisors.
    moment: u64,
    /// Unix milliseconds.
    now_ms: u64,
    violations: Vec<Violation>,
}

impl Instance {
    /// Its id without the cluster.
    fn guid(&self) -> &str {
        self.id.split_once('/').map_or(&self.id, |(_, guid)| guid)
    }

    fn cluster(&self) -> &str {
        self.id.split_once('/').map_or("", |(cluster, _)| cluster)
    }
}

impl Selector {
    fn matches(self, instance: &Instance) -> bool {
        match self {
            Self::NamePrefix(prefix) => instance.name.starts_with(prefix),
            Self::Label(label) => instance.notes.split(' ').any(|word| word == label),
            Self::Folder(name) => instance.image.split('/').any(|folder| folder == name),
        }
    }
}

impl Vm {
    fn current(&self) -> &Instance {
        self.instances.last().expect("a VM begins with an instance")
    }

    fn is_there(&self) -> bool {
        !self.is_deleted && self.current().is_reachable
    }

    fn has_had_id(&self, id: &str) -> bool {
        self.instances.iter().any(|instance| instance.id == id)
    }
}

impl Oracle {
    pub(crate) fn new(pattern: Option<(String, Selector)>) -> Self {
        Self { pattern, ..Self::default() }
    }

    /// The violations since the last call.
    pub(crate) fn take_violations(&mut self) -> Vec<Violation> {
        std::mem::take(&mut self.violations)
    }

    pub(crate) fn see_time(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    /// Takes in all instances that the hypervisors have now.
    pub(crate) fn see_instances(&mut self, instances: &[Instance]) {
        self.moment += 1;
        for vm in self.vms.values_mut() {
            let serial = vm.current().serial;
            let seen = instances.iter().find(|instance| instance.serial == serial);
            let seen = seen.filter(|_| !vm.is_taken_back);
            vm.is_deleted = seen.is_none();
            vm.deleted_ms = vm.deleted_ms.or(Some(self.now_ms)).filter(|_| vm.is_deleted);
            if let Some(seen) = seen {
                if seen.name != vm.current().name {
                    vm.named_at = self.moment;
                }
                vm.instances.pop();
                vm.instances.push(seen.clone());
            }
            vm.lost_at = if vm.is_there() { None } else { vm.lost_at.or(Some(self.moment)) };
        }
    }

    /// A new VM exists.
    pub(crate) fn add_vm(
        &mut self,
        number: VmNumber,
        instance: Instance,
        origin: Origin,
        source: Option<VmNumber>,
    ) {
        self.moment += 1;
        let named_at = self.moment;
        let vm = Vm { instances: vec![instance], origin, source, named_at, ..Vm::default() };
        self.vms.insert(number, vm);
    }

    /// A VM goes on as another instance. If the old one still exists, it is a leftover.
    pub(crate) fn continue_vm(&mut self, number: VmNumber, instance: Instance, origin: Origin) {
        if !self.vms[&number].is_deleted {
            let idle_nights = self.vms[&number].idle_nights.iter();
            let idle_nights = idle_nights
                .map(|night| IdleNight { time_ms: night.time_ms.clone(), is_owed: false })
                .collect();
            let leftover = self.next_leftover();
            self.add_leftover(self.vms[&number].current().clone(), Some(number));
            self.vm_mut(leftover).idle_nights = idle_nights;
        }

        for (_, leftover) in self.vms.range_mut(FIRST_LEFTOVER..) {
            if leftover.current().serial == instance.serial {
                leftover.is_taken_back = true;
                leftover.is_deleted = true;
            }
        }

        let moment = self.moment;
        let vm = self.vm_mut(number);
        if instance.name != vm.current().name {
            vm.named_at = moment;
        }
        vm.instances.push(instance);
        vm.origin = origin;
        vm.is_deleted = false;
        vm.deleted_ms = None;
        vm.is_forgotten = false;
        vm.lost_at = None;
    }

    pub(crate) fn has_vm(&self, number: VmNumber) -> bool {
        self.vms.contains_key(&number)
    }

    /// Whether an instance of any VM but `except` has had this id.
    pub(crate) fn is_id_taken(&self, id: &str, except: VmNumber) -> bool {
        self.vms.range(..FIRST_LEFTOVER).any(|(number, vm)| *number != except && vm.has_had_id(id))
    }

    /// The instance of a VM, if a working host has it.
    pub(crate) fn instance(&self, number: VmNumber) -> Option<Instance> {
        self.undeleted_instance(number).filter(|instance| instance.is_reachable)
    }

    /// The instance of a VM, also if its cluster is lost.
    pub(crate) fn undeleted_instance(&self, number: VmNumber) -> Option<Instance> {
        self.vms.get(&number).filter(|vm| !vm.is_deleted).map(|vm| vm.current().clone())
    }

    /// The group that should back a VM up.
    pub(crate) fn group(&self, number: VmNumber) -> Option<&str> {
        self.group_of(self.vms.get(&number)?)
    }

    /// The leftovers that exist, each with the VM that has left it.
    pub(crate) fn leftovers(&self) -> Vec<(Option<VmNumber>, Instance)> {
        let leftovers = self.vms.range(FIRST_LEFTOVER..).map(|(_, vm)| vm);
        leftovers.filter(|vm| !vm.is_deleted).map(|vm| (vm.source, vm.current().clone())).collect()
    }

    /// The id of a VM's current or last instance.
    pub(crate) fn id(&self, number: VmNumber) -> String {
        self.vms[&number].current().id.clone()
    }

    /// What a careful operator types for a VM: its name, unless another VM ever had that.
    pub(crate) fn safe_argument(&self, number: VmNumber) -> String {
        if self.namesakes(number).next().is_some() {
            self.id(number)
        } else {
            self.vms[&number].current().name.clone()
        }
    }

    fn namesakes(&self, number: VmNumber) -> impl Iterator<Item = &Vm> {
        let name = &self.vms[&number].current().name;
        let others = self.vms.iter().filter(move |(other, _)| **other != number);
        others.map(|(_, vm)| vm).filter(move |vm| vm.current().name == *name)
    }

    pub(crate) fn add_leftover(&mut self, instance: Instance, source: Option<VmNumber>) {
        self.add_vm(self.next_leftover(), instance, Origin::Leftover, source);
    }

    fn next_leftover(&self) -> VmNumber {
        let last = self.vms.range(FIRST_LEFTOVER..).next_back();
        last.map_or(FIRST_LEFTOVER, |(last, _)| last + 1)
    }

    fn vm_mut(&mut self, number: VmNumber) -> &mut Vm {
        self.vms.get_mut(&number).expect("a VM of the story")
    }

    fn group_of<'a>(&'a self, vm: &'a Vm) -> Option<&'a str> {
        let pattern = self.pattern.as_ref();
        let matching = pattern.filter(|(_, selector)| selector.matches(vm.current()));
        vm.group.as_deref().or(matching.map(|(group, _)| group.as_str()))
    }

    /// The VM that has this one's history now.
    fn last_heir(&self, number: VmNumber) -> VmNumber {
        self.vms[&number].heir.map_or(number, |heir| self.last_heir(heir))
    }

    /// The listed points of a VM and of those that it has inherited from, newest first.
    fn history(&self, number: VmNumber) -> impl Iterator<Item = &Point> {
        let listed =
            self.points.iter().rev().filter(|known| known.is_listed && !known.is_set_aside);
        listed
            .filter(move |known| self.last_heir(known.moved_vm.unwrap_or(known.vm)) == number)
            .map(|known| &known.point)
    }

    fn label(&self, number: VmNumber) -> String {
        let name = &self.vms[&number].current().name;
        if number < FIRST_LEFTOVER {
            format!("VM {number} ({name})")
        } else {
            format!("the leftover {name}")
        }
    }

    pub(crate) fn violate(&mut self, kind: &str, text: String) {
        self.violations.push(Violation { kind: kind.to_owned(), text });
    }
}
