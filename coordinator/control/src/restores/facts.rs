//! What a plan needs to know and only the hosts can tell.

use std::collections::BTreeMap;

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::jobs::RestorePurpose;

use super::hosts;
use super::intent::RestoreIntent;
use crate::instances::Presence;
use crate::schedule::LeaderFacts;

/// The answers of the hosts. What is missing is unknown, and the plan says so.
#[derive(Debug, Clone, Default)]
pub struct HostFacts {
    /// The answers to [`room_questions`], by host.
    pub rooms: BTreeMap<String, rpc::RoomAnswer>,
    /// The answers to each [`PointQuestion`], by point and by the name of the restored VM.
    pub points: BTreeMap<(PointId, String), PointFacts>,
}

/// A question for which a host has to read the recovery point. It is asked only if a first plan
/// depends on the answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PointQuestion {
    /// Whether the VM would be connected to a switch of its original.
    Network,
    /// That, and how much space its disks take.
    Sizes,
}

/// What a host has read in a recovery point.
#[derive(Debug, Clone, Default)]
pub struct PointFacts {
    /// The disks with the space that they take, and their former volumes. Empty if not measured.
    pub disks: Vec<rpc::DiskPlace>,
    /// The files that a failed restore of this point has left. The next one takes them over.
    pub kept_disks: Vec<rpc::DiskPlace>,
    /// Whether an adapter returns to the switch that it had.
    pub keeps_a_switch: Option<bool>,
}

impl HostFacts {
    pub(super) fn of_point(&self, intent: &RestoreIntent) -> Option<&PointFacts> {
        self.points.get(&(intent.point.id, intent.name.clone()))
    }

    /// Where the disks of an existing VM lie. Empty if its host has not answered.
    pub(super) fn present_disks(&self, state: &State, vm: &VmKey) -> Vec<rpc::DiskLocation> {
        let host = state.vms.get(vm).and_then(|vm| vm.host.as_ref());
        let Some(answer) = host.and_then(|host| self.rooms.get(host)) else { return Vec::new() };

        let guid = vm.guid.to_string();
        answer.disks.iter().filter(|disk| disk.vm.eq_ignore_ascii_case(&guid)).cloned().collect()
    }

    /// Whether the host's cluster node is paused or being drained.
    pub(super) fn is_paused(&self, host: &str) -> bool {
        self.rooms.get(host).is_some_and(|answer| answer.is_paused)
    }

    /// The cluster node that owns the role of a lost VM.
    pub(super) fn role_owner(&self, state: &State, vm: &VmKey) -> Option<&str> {
        let guid = vm.guid.to_string();

        self.rooms
            .iter()
            .filter(|(host, _)| state.hosts.get(*host).is_some_and(|host| host.realm == vm.realm))
            .flat_map(|(_, answer)| &answer.roles)
            .find(|role| role.vm.eq_ignore_ascii_case(&guid))
            .map(|role| role.owner.as_str())
    }
}

/// The folders in which the disks of a lost VM lay, unless the operator has named another one.
pub(super) fn former_folders<'a>(state: &'a State, intent: &RestoreIntent) -> &'a [String] {
    let returns = intent.purpose == RestorePurpose::Recover && intent.spec.folder.is_empty();

    state.vms.get(&intent.instance).filter(|_| returns).map_or(&[], |vm| &vm.traits.folders)
}

/// The question for each host that one of the VMs may go to.
pub fn room_questions(
    state: &State,
    live: &LeaderFacts,
    intents: &[RestoreIntent],
) -> BTreeMap<String, rpc::RoomQuestion> {
    let mut questions: BTreeMap<String, rpc::RoomQuestion> = BTreeMap::new();

    for intent in intents {
        let existing_vm = intent.existing_vm();
        let presence = Presence::of(state, live, existing_vm);

        let mut hosts = hosts::candidates(state, live, intent);
        if intent.purpose == RestorePurpose::Recover {
            // Any node of its cluster may own a role that has outlived the VM.
            hosts.extend(hosts::of_realm(state, live, &intent.instance.realm));
            hosts.retain(|host| intent.spec.allows_host(host));
        }

        for host in hosts {
            let question = questions.entry(host.clone()).or_default();
            if !intent.spec.folder.is_empty() {
                question.folders.push(intent.spec.folder.clone());
            }
            if presence == Presence::On(&host) {
                question.vms.push(existing_vm.guid.to_string());
            } else if intent.purpose == RestorePurpose::Recover {
                question.lost_vms.push(intent.instance.guid.to_string());
                question.folders.extend_from_slice(former_folders(state, intent));
            }
        }
    }

    for question in questions.values_mut() {
        for list in [&mut question.folders, &mut question.vms, &mut question.lost_vms] {
            list.sort();
            list.dedup();
        }
    }
    questions
}
