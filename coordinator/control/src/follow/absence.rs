//! Rule F15: proves that a VM no longer exists in its realm. Silence proves nothing; only answers
//! to a search for this VM count.
//!
//! Every host of the realm must report twice that neither it nor the cluster database knows the VM:
//! all hosts before one moment, and all again after a second moment, a grace period later. To
//! escape the proof, a VM would have to move twice from a host that answers late to one that
//! answered early. If any host shows the VM meanwhile, the proof starts again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::{VmGuid, VmKey};
use outrider_state::State;

use crate::events::SearchResult;

/// Maximum number of VMs in one search.
pub(super) const MAX_SOUGHT_VMS: usize = 64;

/// The answers that this leader received.
#[derive(Debug, Default)]
pub(super) struct AbsenceTracker {
    /// By realm and GUID, then by host. A realm shows a GUID in one role at a time.
    missed: BTreeMap<(String, VmGuid), BTreeMap<String, MissTimes>>,
    /// The cluster members that each host last reported, by realm.
    clusters: BTreeMap<String, BTreeMap<String, Vec<String>>>,
}

/// When a host first and last reported that it does not know a VM.
#[derive(Debug, Clone, Copy)]
struct MissTimes {
    first: Duration,
    last: Duration,
}

impl AbsenceTracker {
    /// A host shows the VM, so the proof starts again.
    pub(super) fn shown(&mut self, vm: &VmKey) {
        self.missed.remove(&(vm.realm.clone(), vm.guid));
    }

    /// Drops the answers of a host that was removed from the fabric.
    pub(super) fn forget(&mut self, host: &str) {
        for hosts in self.missed.values_mut() {
            hosts.remove(host);
        }
        for hosts in self.clusters.values_mut() {
            hosts.remove(host);
        }
    }

    pub(super) fn heard(&mut self, answer: &SearchResult) {
        let reported = self.clusters.entry(answer.realm.clone()).or_default();
        reported.insert(answer.host.clone(), answer.cluster.clone());
        for guid in &answer.sought {
            let place = (answer.realm.clone(), *guid);
            if answer.found.contains(guid) {
                self.missed.remove(&place);
                continue;
            }
            let hosts = self.missed.entry(place).or_default();
            let fresh = MissTimes { first: answer.asked, last: answer.asked };
            let missed = hosts.entry(answer.host.clone()).or_insert(fresh);
            missed.last = missed.last.max(answer.asked);
        }
    }

    /// Drops the answers about VMs of a realm that are no longer searched for.
    pub(super) fn keep(&mut self, realm: &str, sought: &[VmKey]) {
        let wanted: BTreeSet<VmGuid> = sought.iter().map(|vm| vm.guid).collect();
        self.missed.retain(|(of, guid), _| of != realm || wanted.contains(guid));
    }

    /// Whether all hosts that could know the VM have denied it twice, `grace` apart. Hosts that are
    /// down or cut off do not answer, nor do cluster members without an agent. Nothing is proven
    /// without them.
    pub(super) fn proven(
        &self,
        vm: &VmKey,
        clustered: bool,
        grace: Duration,
        state: &State,
    ) -> bool {
        let Some(missed) = self.missed.get(&(vm.realm.clone(), vm.guid)) else { return false };
        let reported = self.clusters.get(&vm.realm);
        let members: BTreeSet<&str> =
            reported.into_iter().flat_map(BTreeMap::values).flatten().map(String::as_str).collect();
        if clustered && members.is_empty() {
            return false;
        }
        let hosts = state.hosts.iter().filter(|(_, h)| h.realm == vm.realm).map(|(name, _)| name);
        let answers: Option<Vec<&MissTimes>> = hosts
            .map(String::as_str)
            .chain(members)
            .map(|host| {
                missed.iter().find(|(name, _)| name.eq_ignore_ascii_case(host)).map(|(_, m)| m)
            })
            .collect();
        let Some(answers) = answers.filter(|answers| !answers.is_empty()) else { return false };
        let first = answers.iter().map(|m| m.first).max().unwrap_or_default();
        let last = answers.iter().map(|m| m.last).min().unwrap_or_default();
        last.saturating_sub(first) >= grace && last > first
    }
}
