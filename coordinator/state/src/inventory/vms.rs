//! VMs and where they run.

use std::collections::BTreeSet;

use outrider_proto::ids::{PlacementEpoch, VmGuid, VmIncarnation, VmKey, VmRole};
use outrider_proto::model::legacy;
use serde::{Deserialize, Serialize};

use super::images::VmImages;
use super::moves::VmMove;
use super::power::PowerState;
use super::superseded::SupersededInstance;
use crate::facts::DiskInfo;
use crate::groups::change::PauseRecord;
use crate::groups::kept::KeptGroup;
use crate::parts::StatePart;
use crate::{Outcome, Refusal, State};

/// A VM, as last reported.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Vm {
    /// Display name; any Unicode.
    pub name: String,
    pub state: PowerState,
    pub generation: u32,
    pub config_version: String,
    pub disks: Vec<DiskInfo>,
    pub clustered: bool,
    /// The host that the VM runs on. `None` until follow has decided.
    pub host: Option<String>,
    /// Grows by one at every move.
    pub placement: PlacementEpoch,
    /// Grows whenever its disks may have changed behind change tracking.
    pub incarnation: VmIncarnation,
    /// Another realm had the same VM first. The duplicate is shown, but not followed.
    pub duplicate: bool,
    /// Since when no host has the VM, Unix milliseconds.
    pub gone_since_ms: Option<u64>,
    pub first_seen_ms: u64,
    #[serde(default, skip_serializing_if = "VmTraits::is_empty")]
    pub traits: VmTraits,
    /// Why no backup of it can be made. Empty if nothing is known. See [`Vm::backup_blocker`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub held_back: String,
    /// What to do about that. Empty in the records of 0.5 and before, whose `held_back` says both.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub held_back_remedy: String,
    /// Whether it was started with the identity of another VM of its host.
    #[serde(default)]
    #[serde(rename = "is_copy")]
    pub is_clone: bool,
    /// Hosts that run a copy with the VM's identity beside it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "copies")]
    pub clones: BTreeSet<String>,
    /// While set, scheduled runs leave the VM out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<PauseRecord>,
    /// The realm in which another VM has taken the place of this absent one. Its points do not expire
    /// until an operator has confirmed that both are the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relocated_to: Option<String>,
    /// The original beside which a restore has created this VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<VmKey>,
    /// When a host last reported it again after it was gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returned_ms: Option<u64>,
    /// When it last returned after another realm had shown its GUID in the meantime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_back_ms: Option<u64>,
    /// When a host last reported that it has begun to run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ms: Option<u64>,
    /// Set while a restore may change what the patterns of its group match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_group: Option<KeptGroup>,
    /// The instances with its key that recoveries have left on other hosts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub superseded: Vec<SupersededInstance>,
}

/// What administrators wrote about a VM, and where its disks are. Groups choose VMs by it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VmTraits {
    pub notes: String,
    /// Folders of its disks, as its host writes them.
    pub folders: Vec<String>,
    /// File names of its disks, in their order. Only for display.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub disk_names: Vec<String>,
    /// Volumes that hold these folders.
    pub volumes: Vec<String>,
    /// Name of its group (role) in the failover cluster. Empty: it has none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster_group: String,
    #[serde(skip_serializing_if = "VmImages::is_empty")]
    pub images: VmImages,
    /// A stream that programs send to its agent. No schedule or operator can start its backup.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_pushed: bool,
    /// Of an original that is shown beside its recovered VM: the GUID that both really have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub superseded_by: Option<VmGuid>,
}

impl VmTraits {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Facts of a VM, as an agent reported them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct VmReport {
    pub vm: VmKey,
    pub name: String,
    pub state: PowerState,
    pub generation: u32,
    pub config_version: String,
    pub disks: Vec<DiskInfo>,
    pub clustered: bool,
    #[serde(default, skip_serializing_if = "VmTraits::is_empty")]
    pub traits: VmTraits,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub held_back: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub held_back_remedy: String,
    #[serde(default)]
    #[serde(rename = "is_copy")]
    pub is_clone: bool,
}

/// Why no backup of a VM can be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupBlocker<'a> {
    pub cause: &'a str,
    pub remedy: &'a str,
}

impl VmReport {
    pub fn of_stream(vm: VmKey, name: String, is_pushed: bool) -> Self {
        Self {
            vm,
            name,
            state: PowerState::Stream,
            generation: 0,
            config_version: String::new(),
            disks: Vec::new(),
            clustered: false,
            traits: VmTraits { is_pushed, ..VmTraits::default() },
            held_back: String::new(),
            held_back_remedy: String::new(),
            is_clone: false,
        }
    }
}

impl Vm {
    /// Whether the sighting contains nothing new.
    pub fn shows(&self, s: &VmReport) -> bool {
        if self.awaits_report() {
            return false;
        }

        (
            &self.name,
            &self.state,
            self.generation,
            &self.config_version,
            &self.disks,
            self.clustered,
            &self.traits,
            &self.held_back,
            &self.held_back_remedy,
            self.is_clone,
        ) == (
            &s.name,
            &s.state,
            s.generation,
            &s.config_version,
            &s.disks,
            s.clustered,
            &s.traits,
            &s.held_back,
            &s.held_back_remedy,
            s.is_clone,
        )
    }

    pub fn backup_blocker(&self) -> Option<BackupBlocker<'_>> {
        if self.held_back.is_empty() {
            return None;
        }

        let (cause, remedy) = if self.held_back_remedy.is_empty() {
            legacy::split_blocker_text(&self.held_back)
        } else {
            (self.held_back.as_str(), self.held_back_remedy.as_str())
        };
        Some(BackupBlocker { cause, remedy })
    }

    /// Whether its host can be given work on the VM.
    pub fn is_workable(&self) -> bool {
        let known = self.host.is_some() && self.gone_since_ms.is_none();
        known && !self.duplicate && self.held_back.is_empty()
    }
}

/// Whether this is the VM itself and not a replica. Names and patterns refer to it by default.
pub fn is_primary(vm: &VmKey) -> bool {
    vm.role == VmRole::Primary
}

/// Whether a VM with this key is placed on a host and may be given work. A test failover is not,
/// because it is discarded after the test.
pub fn is_placed(vm: &VmKey) -> bool {
    vm.role != VmRole::TestReplica
}

impl State {
    /// Whether a VM that no host reports may just be off. Some hypervisors list only running VMs.
    pub fn is_off(&self, vm: &Vm) -> bool {
        vm.gone_since_ms.is_some() && self.is_unlisted_when_off(vm)
    }

    /// Whether the VM's host lists only running VMs.
    pub(crate) fn is_unlisted_when_off(&self, vm: &Vm) -> bool {
        let host = vm.host.as_ref().and_then(|host| self.hosts.get(host));
        host.is_some_and(|host| !host.capabilities().lists_stopped_vms)
    }

    /// The primary VMs with this GUID in other realms. Searches once per realm instead of once per VM,
    /// because there may be 100,000 VMs.
    pub fn elsewhere<'a>(&'a self, key: &'a VmKey) -> impl Iterator<Item = (VmKey, &'a Vm)> {
        let mut realm = self.vms.keys().next().map(|first| &first.realm);
        let realms = std::iter::from_fn(move || {
            let now = realm?;
            // The smallest key above all keys of this realm.
            let guid = VmGuid::from_bytes([0; 16]);
            let above = VmKey { realm: format!("{now}\0"), guid, role: VmRole::Primary };
            realm = self.vms.range(above..).next().map(|(next, _)| &next.realm);
            Some(now)
        });
        realms.filter(|realm| **realm != key.realm).filter_map(|realm| {
            let other = VmKey { realm: realm.clone(), guid: key.guid, role: VmRole::Primary };
            self.vms.get(&other).map(|vm| (other, vm))
        })
    }

    /// The VM of another realm that is backed up in the place of this duplicate.
    pub fn followed_twin<'a>(&'a self, duplicate: &'a VmKey) -> Option<(VmKey, &'a Vm)> {
        self.followed_twins(duplicate).next()
    }

    /// The VMs with this GUID in other realms that exist, and are not duplicates themselves.
    pub fn followed_twins<'a>(&'a self, key: &'a VmKey) -> impl Iterator<Item = (VmKey, &'a Vm)> {
        self.elsewhere(key).filter(|(_, vm)| !vm.duplicate && vm.gone_since_ms.is_none())
    }

    pub(crate) fn vm_seen(&mut self, mut s: VmReport, now: u64) -> Outcome {
        self.note_standby_side(&mut s, now);
        let incarnation = self.first_incarnation(&s.vm);
        let vm = self.vms.entry(s.vm).or_insert_with(|| Vm {
            name: String::new(),
            state: PowerState::Unknown,
            generation: 0,
            config_version: String::new(),
            disks: Vec::new(),
            clustered: false,
            host: None,
            placement: PlacementEpoch(0),
            incarnation,
            duplicate: false,
            gone_since_ms: None,
            first_seen_ms: now,
            traits: VmTraits::default(),
            held_back: String::new(),
            held_back_remedy: String::new(),
            is_clone: false,
            clones: BTreeSet::new(),
            paused: None,
            relocated_to: None,
            restored_from: None,
            returned_ms: None,
            moved_back_ms: None,
            started_ms: None,
            kept_group: None,
            superseded: Vec::new(),
        });
        if s.state.is_running() && vm.state != s.state {
            vm.started_ms = Some(now);
        }
        vm.name = s.name;
        vm.state = s.state;
        vm.generation = s.generation;
        vm.config_version = s.config_version;
        vm.disks = s.disks;
        vm.clustered = s.clustered;
        vm.traits = s.traits;
        vm.held_back = s.held_back;
        vm.held_back_remedy = s.held_back_remedy;
        vm.is_clone = s.is_clone;
        Outcome::Done
    }

    /// Places a VM on a host. If it moved, the lease of its job ends, and the same job is leased to
    /// the new host.
    pub(crate) fn vm_placed(&mut self, key: &VmKey, host: &str, now: u64) -> Outcome {
        let has_moved_back = self.has_been_elsewhere(key);
        let Some(vm) = self.vms.get_mut(key) else {
            return Refusal::UnknownVm(key.clone()).into();
        };
        if vm.gone_since_ms.take().is_some() {
            vm.returned_ms = Some(now);
            if has_moved_back {
                vm.moved_back_ms = Some(now);
            }
        }
        vm.relocated_to = None;
        vm.duplicate = false;
        vm.clones.remove(host);
        // Cleanup tasks that were suspended while the VM was absent are open again.
        for duty in self.cleanup_tasks.values_mut().filter(|duty| duty.vm == *key) {
            duty.suspended_since_ms = None;
        }
        if vm.host.as_deref() == Some(host) {
            return Outcome::Done;
        }
        let from = vm.host.replace(host.to_owned());
        if let Some(from) = &from {
            let (from, to, name) = (from.clone(), host.to_owned(), vm.name.clone());
            self.moves.add(VmMove { vm: key.clone(), name, from, to, at_ms: now });
        }
        vm.placement = vm.placement.next();
        if from.is_none() {
            self.settle_instance(key, now);
        }
        if let Some(from) = &from {
            self.restores_follow(key, from, host);
        }
        // A move away from a dead host counts as a crash, whichever of the two is reported first.
        if from.is_some_and(|from| self.hosts.get(&from).is_some_and(|h| !h.up)) {
            self.tracking_unproven(key, now);
        }
        self.jobs.vm_moved(key, now);
        Outcome::Done
    }

    /// Notes that a host runs a copy of a VM that another host has, or does not any more.
    pub(crate) fn vm_cloned(&mut self, key: &VmKey, host: String, runs: bool) -> Outcome {
        let Some(vm) = self.vms.get_mut(key) else {
            return Refusal::UnknownVm(key.clone()).into();
        };
        if !runs {
            vm.clones.remove(&host);
            vm.forget_superseded_on(&host);
        } else if vm.host.as_ref().is_some_and(|holder| *holder != host) {
            vm.clones.insert(host);
        }
        Outcome::Done
    }

    /// Pausing a paused VM keeps the first record.
    pub(crate) fn pause_vm(&mut self, key: &VmKey, by: Option<String>, now: u64) -> Outcome {
        let Some(vm) = self.vms.get_mut(key) else {
            return Refusal::UnknownVm(key.clone()).into();
        };
        vm.paused = by.map(|by| vm.paused.take().unwrap_or(PauseRecord { by, since_ms: now }));
        Outcome::Done
    }

    pub(crate) fn vm_duplicate(&mut self, key: &VmKey, duplicate: bool) -> Outcome {
        match self.vms.get_mut(key) {
            Some(vm) => {
                vm.duplicate = duplicate;
                Outcome::Done
            }
            None => Refusal::UnknownVm(key.clone()).into(),
        }
    }

    /// The VM changed its role on its host (a failover). Its disks may have been written behind the
    /// change tracking of the former role. Its points stay with the former role.
    pub(crate) fn role_left(&mut self, key: &VmKey, now: u64) -> Outcome {
        let outcome = self.leave_role(key, now);

        let is_unprotected_replica =
            !is_primary(key) && !self.is_listed(key) && self.points.of(key).next().is_none();
        if outcome == Outcome::Done && !self.drop_if_unmissed(key, now) && is_unprotected_replica {
            self.retire(key, now);
        }
        outcome
    }

    pub(crate) fn leave_role(&mut self, key: &VmKey, now: u64) -> Outcome {
        let Some(vm) = self.vms.get_mut(key) else {
            return Refusal::UnknownVm(key.clone()).into();
        };

        vm.gone_since_ms.get_or_insert(now);
        vm.incarnation = vm.incarnation.next();
        self.bases.remove(key);
        Outcome::Done
    }

    /// Marks a VM as gone. Everything recorded about it stays; retention decides about its points.
    pub(crate) fn vm_gone(&mut self, key: &VmKey, now: u64) -> Outcome {
        if self.drop_if_unmissed(key, now) {
            return Outcome::Done;
        }

        // A VM that never could be backed up has left nothing. Its id was one of the agent's.
        let has_points = self.points.of(key).next().is_some();
        let is_free = self.jobs.active(key).is_none() && !self.has_open_cleanup_tasks(key);
        if self.vms.get(key).is_some_and(|vm| !vm.held_back.is_empty()) && !has_points && is_free {
            self.forget(key);
            return Outcome::Done;
        }
        match self.vms.get_mut(key) {
            Some(vm) => {
                vm.gone_since_ms.get_or_insert(now);
                self.settle_instance(key, now);
                Outcome::Done
            }
            None => Refusal::UnknownVm(key.clone()).into(),
        }
    }
}
