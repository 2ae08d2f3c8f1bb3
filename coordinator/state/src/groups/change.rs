//! Creating, changing and deleting groups.
//!
//! The command carries the times of runs, because members may have different time zone rules.

use std::collections::BTreeSet;

use outrider_proto::ids::{GroupId, VmKey};
use outrider_settings::objectives::RecoveryObjectives;
use serde::{Deserialize, Serialize};

use super::{BackupPolicy, Group, Outcome, Refusal, State};
use crate::access::keys::GroupKeys;
use crate::groups::calendar::Schedule;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GroupChange {
    /// Creates a group. `take`: VMs that other groups list move into this one.
    Create {
        id: GroupId,
        group: Box<Group>,
        take: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        keys: Option<GroupKeys>,
    },
    Edit {
        id: GroupId,
        edit: Box<GroupEdit>,
    },
    /// Deletes a group. The recovery points of its VMs stay.
    Delete {
        id: GroupId,
    },
}

/// Changes of a group. Omitted fields keep their values.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupEdit {
    pub name: Option<String>,
    pub add: BTreeSet<VmKey>,
    pub remove: BTreeSet<VmKey>,
    /// Whether VMs that other groups list move into this one.
    pub take: bool,
    pub patterns: Option<Vec<String>>,
    pub only: Option<MemberFilters>,
    pub policy: Option<BackupPolicy>,
    pub timing: Option<GroupTiming>,
    pub remarks: Option<String>,
    pub rank: Option<u32>,
    pub pause: Option<PauseChange>,
    pub zone: Option<String>,
    pub lock_for_ms: Option<u64>,
    /// A member and its own policy. Without one, the group's applies again.
    pub own_policy: Option<(VmKey, Option<BackupPolicy>)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<GroupKeys>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objectives: Option<RecoveryObjectives>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scan_rules: Option<Vec<String>>,
}

/// Restricts which VMs the patterns of a group match.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberFilters {
    /// Patterns for the hosts that the VMs run on. Empty: any host.
    pub hosts: Vec<String>,
    /// Patterns for clusters and stand-alone hosts. Empty: any.
    pub realms: Vec<String>,
    /// Patterns for labels, the words of the VMs' notes. Empty: any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<String>,
    /// Patterns for folders that hold a disk of the VM. Empty: any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<String>,
    /// Patterns for the VMs' groups (roles) in the failover cluster. Empty: any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cluster_groups: Vec<String>,
    /// Patterns for VM names to exclude.
    pub except: Vec<String>,
    /// Patterns for labels of VMs to exclude.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub except_labels: Vec<String>,
}

/// The schedule of a group, and its next run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupTiming {
    /// `None` if runs follow the policy's interval.
    pub schedule: Option<Schedule>,
    pub next_run_ms: Option<u64>,
}

/// Pauses or resumes the schedule of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PauseChange {
    Begin { by: String },
    End { next_run_ms: Option<u64> },
}

/// Who paused the schedule of a group, and when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseRecord {
    pub by: String,
    pub since_ms: u64,
}

impl GroupChange {
    pub(crate) fn sets_scan_rules(&self) -> bool {
        match self {
            Self::Create { group, .. } => !group.scan_rules.is_empty(),
            Self::Edit { edit, .. } => edit.scan_rules.is_some(),
            Self::Delete { .. } => false,
        }
    }
}

impl State {
    pub(crate) fn change_group(&mut self, change: GroupChange, now: u64) -> Outcome {
        match change {
            GroupChange::Create { id, mut group, take, keys } => {
                if !self.groups.contains_key(&id) {
                    group.domain = keys.and_then(|keys| self.add_domain(keys));
                }
                self.add_group(id, *group, take)
            }
            GroupChange::Edit { id, edit } => self.edit_whole_group(id, *edit, now),
            GroupChange::Delete { id } => match self.groups.remove(&id) {
                Some(_) => Outcome::Group(id),
                None => Refusal::UnknownGroup(id).into(),
            },
        }
    }

    pub(crate) fn add_group(&mut self, id: GroupId, group: Group, take: bool) -> Outcome {
        if self.groups.contains_key(&id) {
            return Outcome::Group(id);
        }
        if let Some(refusal) =
            self.name_taken(id, &group.name).or_else(|| self.vms_taken(id, &group.vms, take))
        {
            return refusal.into();
        }
        self.take_vms(id, &group.vms);
        self.groups.insert(id, group);
        self.prune_dropouts();
        Outcome::Group(id)
    }

    fn edit_whole_group(&mut self, id: GroupId, edit: GroupEdit, now: u64) -> Outcome {
        if !self.groups.contains_key(&id) {
            return Refusal::UnknownGroup(id).into();
        }
        let taken = edit.name.as_ref().and_then(|name| self.name_taken(id, name));
        if let Some(refusal) = taken.or_else(|| self.vms_taken(id, &edit.add, edit.take)) {
            return refusal.into();
        }
        self.take_vms(id, &edit.add);
        let domain = edit.keys.map(|keys| self.add_domain(keys));
        let Some(group) = self.groups.get_mut(&id) else { return Refusal::UnknownGroup(id).into() };
        group.vms.retain(|vm| !edit.remove.contains(vm));
        group.dropouts.retain(|vm, _| !edit.remove.contains(vm));
        group.vms.extend(edit.add);
        set(&mut group.name, edit.name);
        set(&mut group.patterns, edit.patterns);
        set(&mut group.only, edit.only);
        set(&mut group.policy, edit.policy);
        set(&mut group.remarks, edit.remarks);
        set(&mut group.rank, edit.rank);
        set(&mut group.zone, edit.zone);
        set(&mut group.lock_for_ms, edit.lock_for_ms);
        set(&mut group.domain, domain);
        set(&mut group.objectives, edit.objectives);
        set(&mut group.scan_rules, edit.scan_rules);
        match edit.own_policy {
            Some((vm, Some(policy))) => {
                group.own_policies.insert(vm, policy);
            }
            Some((vm, None)) => {
                group.own_policies.remove(&vm);
            }
            None => {}
        }
        if let Some(GroupTiming { schedule, next_run_ms }) = edit.timing {
            group.schedule = schedule;
            group.next_run_ms = next_run_ms;
        }
        match edit.pause {
            Some(PauseChange::Begin { by }) => {
                group.paused.get_or_insert(PauseRecord { by, since_ms: now });
            }
            Some(PauseChange::End { next_run_ms }) => {
                group.paused = None;
                group.next_run_ms = next_run_ms;
            }
            None => {}
        }
        self.prune_dropouts();
        Outcome::Group(id)
    }

    fn name_taken(&self, id: GroupId, name: &str) -> Option<Refusal> {
        let taken = self.groups.iter().any(|(other, group)| *other != id && group.name == name);
        taken.then(|| Refusal::NameTaken(name.to_owned()))
    }

    /// Why the VMs cannot be listed in this group. Only one group can list a VM.
    fn vms_taken(&self, id: GroupId, vms: &BTreeSet<VmKey>, take: bool) -> Option<Refusal> {
        vms.iter().find_map(|vm| {
            if !self.vms.contains_key(vm) {
                return Some(Refusal::UnknownVm(vm.clone()));
            }
            let named =
                self.groups.iter().find(|(other, group)| **other != id && group.vms.contains(vm));
            let (_, group) = named.filter(|_| !take)?;
            Some(Refusal::VmTaken { vm: vm.clone(), group: group.name.clone() })
        })
    }

    fn take_vms(&mut self, id: GroupId, vms: &BTreeSet<VmKey>) {
        for (_, group) in self.groups.iter_mut().filter(|(other, _)| **other != id) {
            group.vms.retain(|vm| !vms.contains(vm));
        }
    }
}

fn set<T>(field: &mut T, wish: Option<T>) {
    if let Some(wish) = wish {
        *field = wish;
    }
}
