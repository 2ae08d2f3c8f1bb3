//! Follow decides where each VM runs, from what agents report. `docs/internals/follow.md` lists the rules;
//! each has a test.
//!
//! [`PlacementTracker`] holds what the agents reported to *this* leader. The state holds what was decided.
//! Agents attach to a new leader with a full inventory, so the leader's part may be lost. The
//! module is pure: events and state in, changes out.

mod absence;
mod clones;
pub(crate) mod controller;
mod hidden_disks;
mod hosts;
pub(crate) mod messages;
mod placement;
mod superseded;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use absence::{AbsenceTracker, MAX_SOUGHT_VMS};
use clones::CloneFilter;
use outrider_proto::ids::{VmGuid, VmKey, VmRole};
use outrider_state::inventory::images::VmImages;
use outrider_state::inventory::power::PowerState;
use outrider_state::inventory::vms::{Vm, VmReport, VmTraits};
use outrider_state::{Change, State};

use crate::events::{FollowEvent, SearchResult, VmInstance};

/// Rule F21: the time between the two searches after which a side of a failover counts as gone.
pub(crate) const SIDE_GRACE: Duration = Duration::from_secs(10);

/// What agents reported to this leader.
#[derive(Debug, Default)]
pub struct PlacementTracker {
    vms: BTreeMap<VmKey, VmReports>,
    /// Hosts whose full inventory this leader has. Only for them does a missing VM mean anything.
    inventoried: BTreeSet<String>,
    /// Hosts that are unreachable for so long that none of them holds a lease.
    unreachable: BTreeSet<String>,
    /// Realms with a cluster database, which reports dead hosts.
    clusters: BTreeSet<String>,
    /// Answers of hosts to searches for VMs that no host reports.
    absence: AbsenceTracker,
    clones: CloneFilter,
    /// VMs that were found to be duplicates. A change of the state alone can end that.
    duplicates: BTreeSet<VmKey>,
    /// Time between the two checks of all hosts that prove that a VM no longer exists.
    grace: Duration,
    clock: u64,
}

#[derive(Debug, Default)]
struct VmReports {
    /// Latest owner event of the cluster.
    owner: Option<String>,
    by: BTreeMap<String, HostReport>,
}

#[derive(Debug)]
struct HostReport {
    realized: bool,
    /// Whether it is only the definition of a libvirt domain, which several hosts may have.
    stopped: bool,
    clustered: bool,
    owner: Option<String>,
    /// An owner event named another host after this instance appeared. The instance's own reading
    /// may be older and no longer counts.
    disowned: bool,
    /// When the host's claim began. In a cluster, the latest claim wins.
    since: Option<u64>,
}

impl VmReports {
    /// Rule F19: a stopped instance gives way to one that runs on another host.
    fn gives_way(&self, report: &HostReport) -> bool {
        report.stopped && self.by.iter().any(|(host, other)| !other.stopped && other.claims(host))
    }
}

impl HostReport {
    fn claims(&self, host: &str) -> bool {
        self.realized && !self.disowned && (!self.clustered || self.owner.as_deref() == Some(host))
    }
}

impl PlacementTracker {
    /// `grace` is the time between the two checks of all hosts that prove that a VM no longer
    /// exists.
    pub fn new(grace: Duration) -> Self {
        Self { grace, ..Self::default() }
    }

    /// Records an event and returns the changes that follow from it.
    pub fn apply(&mut self, event: FollowEvent, state: &State) -> Vec<Change> {
        let is_review = matches!(event, FollowEvent::Review);
        let deletions = superseded::deletions(&event, state);
        let events = self.clones.filter(event, state, &self.unreachable);
        let changes = events.into_iter().flat_map(|event| self.apply_filtered(event, state));
        let mut changes = Vec::from_iter(changes.chain(deletions));

        if is_review {
            changes.extend(self.freed_duplicates(state));
        }
        for change in &changes {
            if let Change::VmDuplicate { vm, .. } = change {
                self.duplicates.insert(vm.clone());
            }
        }
        changes
    }

    /// Whether [`FollowEvent::Review`] would change anything.
    pub fn needs_review(&self, state: &State) -> bool {
        self.clones.needs_review(state, &self.unreachable)
            || !self.freed_duplicates(state).is_empty()
    }

    /// Calls `send` with each host that runs a clone and does not know the original's images yet.
    /// `send` returns whether the message is on its way.
    pub fn announce_originals(
        &mut self,
        state: &State,
        send: impl FnMut(&str, VmGuid, &[String]) -> bool,
    ) {
        self.clones.announce_originals(state, send);
    }

    /// Applies an event in which clones have ids of their own.
    fn apply_filtered(&mut self, event: FollowEvent, state: &State) -> Vec<Change> {
        let mut changes = Vec::new();
        match event {
            FollowEvent::Review => {}
            // The report was under way when the host was removed.
            FollowEvent::Inventory { host, .. } | FollowEvent::Seen { host, .. }
                if !state.hosts.contains_key(&host) => {}
            FollowEvent::Forgotten { host } => {
                self.inventoried.remove(&host);
                self.unreachable.remove(&host);
                self.absence.forget(&host);
                for reports in self.vms.values_mut() {
                    reports.by.remove(&host);
                }
            }
            FollowEvent::Searched(answer) => self.searched(&answer, state, &mut changes),
            FollowEvent::Inventory { host, realm, vms, up, down } => {
                self.unreachable.remove(&host);
                if !up.is_empty() || !down.is_empty() {
                    self.clusters.insert(realm.clone());
                }
                self.inventory(&host, &realm, vms, state, &mut changes);
                for (nodes, is_up) in [(up, true), (down, false)] {
                    for node in nodes {
                        self.host(&realm, &node, is_up, state, &mut changes);
                    }
                }
            }
            FollowEvent::Seen { host, instance } => {
                self.seen(&host, instance, false, state, &mut changes);
            }
            FollowEvent::Gone { host, vm } => self.gone(&host, &vm, state, &mut changes),
            FollowEvent::Owner { vm, owner } => self.owner(&vm, owner, state, &mut changes),
            FollowEvent::Host { realm, host, up } => {
                self.clusters.insert(realm.clone());
                self.host(&realm, &host, up, state, &mut changes);
            }
            FollowEvent::Unreachable { host, silent: false } => {
                self.unreachable.remove(&host);
            }
            FollowEvent::Unreachable { host, silent: true } => {
                self.silent(host, state, &mut changes);
            }
        }
        changes
    }

    /// VMs of a realm that no host reports, although a cleanup task or a job still refers to them,
    /// or they are listed as present: a leader may have missed their deletion.
    pub fn sought(&self, realm: &str, state: &State) -> Vec<VmKey> {
        let mut sought = state.vms_to_locate();
        sought.retain(|vm| vm.realm == realm && !self.is_shown(vm));
        let missed = state.vms.iter().filter(|(key, vm)| {
            key.realm == realm
                && key.profile().is_inventoried
                && vm.gone_since_ms.is_none()
                && !self.is_shown(key)
                && (self.has_full_list(vm, state) || may_drop_duplicate(key, state))
                && state.at_work(key).is_none()
                && !sought.contains(key)
        });
        let missed = Vec::from_iter(missed.map(|(key, _)| key.clone()));

        // One search takes only so many VMs, and an operator may be waiting for these.
        let mut sides = self.missing_sides(state);
        sides.retain(|side| side.realm == realm);
        let others = sought.into_iter().chain(missed).filter(|vm| !sides.contains(vm));
        sides.iter().cloned().chain(others).collect()
    }

    /// The originals and standbys of failovers that the state has on a host which does not list them.
    pub(crate) fn missing_sides(&self, state: &State) -> Vec<VmKey> {
        let failovers = state.standbys.vms.iter();
        let sides = failovers.filter_map(|(original, standby)| Some([original, standby.active()?]));
        let is_missing = |side: &&VmKey| {
            let vm = state.vms.get(*side).filter(|vm| vm.gone_since_ms.is_none());
            vm.is_some_and(|vm| self.has_full_list(vm, state)) && !self.is_shown(side)
        };
        sides.flatten().filter(is_missing).cloned().collect()
    }

    fn is_shown(&self, vm: &VmKey) -> bool {
        roles(vm).any(|role| self.vms.get(&role).is_some_and(|reports| !reports.by.is_empty()))
    }

    /// Whether the VM's host has listed all its VMs, including those that are off.
    fn has_full_list(&self, vm: &Vm, state: &State) -> bool {
        let host = vm.host.as_ref().filter(|name| self.inventoried.contains(*name));
        host.and_then(|name| state.hosts.get(name))
            .is_some_and(|host| host.capabilities().lists_stopped_vms)
    }

    /// Rules F15 and F21: a VM is absent or gone only if all hosts and the cluster database report so twice.
    fn searched(&mut self, answer: &SearchResult, state: &State, changes: &mut Vec<Change>) {
        self.absence.heard(answer);
        let sought = self.sought(&answer.realm, state);
        self.absence.keep(&answer.realm, &sought);
        let sides = self.missing_sides(state);
        for vm in sought {
            let clustered = state.vms.get(&vm).is_some_and(|known| known.clustered);
            if self.absence.proven(&vm, clustered, self.grace, state) {
                tracing::warn!(%vm, "no host and no cluster database of its realm knows this VM any more");
                let target = state.relocation_target(&vm);
                changes.push(Change::VmAbsent { vm: vm.clone() });
                changes.extend(target.map(|target| Change::VmRelocated { vm: target, from: vm }));
            } else if sides.contains(&vm) && self.absence.proven(&vm, clustered, SIDE_GRACE, state)
            {
                changes.push(Change::VmGone { vm });
            }
        }
    }

    fn inventory(
        &mut self,
        host: &str,
        realm: &str,
        vms: Vec<VmInstance>,
        state: &State,
        changes: &mut Vec<Change>,
    ) {
        self.inventoried.insert(host.to_owned());
        let named: BTreeSet<VmKey> = vms.iter().map(|i| i.facts.vm.clone()).collect();
        for instance in vms {
            self.seen(host, instance, true, state, changes);
        }
        // A VM that the inventory does not list has left this host. That alone neither deletes it
        // nor marks it as gone.
        let missing: Vec<VmKey> = self
            .vms
            .iter()
            .filter(|(key, r)| {
                key.realm == realm && r.by.contains_key(host) && !named.contains(*key)
            })
            .map(|(key, _)| key.clone())
            .collect();
        for key in missing {
            if let Some(reports) = self.vms.get_mut(&key) {
                reports.by.remove(host);
            }
        }
        let ended = state.vms.iter().filter(|(key, vm)| {
            vm.clones.contains(host) && key.realm == realm && !self.instance_at(key, host)
        });
        changes.extend(ended.map(|(key, _)| copy_ended(key, host)));
        // The state places these VMs here, but the host does not list them. Other hosts may have
        // claimed them already.
        let lost: Vec<VmKey> = state
            .vms
            .iter()
            .filter(|(key, vm)| vm.host.as_deref() == Some(host) && !named.contains(*key))
            .map(|(key, _)| key.clone())
            .collect();
        for key in lost {
            // Rule F6: a restore that removes its own VM needs no proof of that.
            let is_discarded = state
                .vms
                .get(&key)
                .is_some_and(|vm| vm.gone_since_ms.is_none() && state.is_discarded(&key, vm));
            if is_discarded {
                self.gone(host, &key, state, changes);
            } else {
                self.decide(&key, state, changes);
            }
        }
    }

    fn seen(
        &mut self,
        host: &str,
        instance: VmInstance,
        fresh: bool,
        state: &State,
        changes: &mut Vec<Change>,
    ) {
        let key = instance.facts.vm.clone();
        let mut facts = instance.facts;
        self.absence.shown(&key);
        let reports = self.vms.entry(key.clone()).or_default();
        let cluster_owner = reports.owner.clone();
        let (clustered, realized) = (facts.clustered, instance.realized);
        let report = reports.by.entry(host.to_owned()).or_insert_with(|| HostReport {
            realized: false,
            stopped: false,
            clustered,
            owner: None,
            disowned: false,
            since: None,
        });
        let appeared = realized && !report.realized;
        report.realized = realized;
        report.stopped = !facts.traits.images.is_empty()
            && matches!(facts.state, PowerState::Off | PowerState::Saved);
        report.clustered = clustered;
        report.owner = instance.owner;
        if appeared || fresh {
            report.disowned = false;
            // The owner event may have arrived before the instance. An owner event that names this
            // host remains valid.
            if cluster_owner.as_deref() == Some(host) {
                report.owner = cluster_owner;
            }
        }
        self.renew_claim(&key, host);
        // A planned instance is not evidence about the VM; even its name may differ.
        let known = state.vms.get(&key);
        match known {
            Some(vm) if vm.duplicate => _ = self.duplicates.insert(key.clone()),
            Some(vm) if vm.host.is_some() => _ = self.duplicates.remove(&key),
            _ => {}
        }
        if !realized {
            if known.is_none() && is_defined(&facts, host, state) {
                facts.traits.images = VmImages::default();
                changes.push(Change::VmSeen(Box::new(facts)));
                changes.push(Change::VmPlaced { vm: key.clone(), host: host.to_owned() });
                changes.push(Change::VmGone { vm: key });
                return;
            }
            self.decide(&key, state, changes);
            return;
        }
        let speaks = match known {
            None => true,
            Some(vm) => {
                vm.host.as_deref().is_none_or(|h| h == host)
                    || !is_copy(known, host)
                        && self.claims(&key).any(|(claimant, _)| claimant == host)
            }
        };
        let images = std::mem::take(&mut facts.traits.images);
        // No agent can read the VM's settings while it leaves its host. The VM stays in its group.
        if facts.traits.folders.is_empty()
            && let Some(vm) = known
            && (!facts.disks.is_empty() || !vm.traits.folders.is_empty())
        {
            let disk_names = std::mem::take(&mut facts.traits.disk_names);
            facts.traits = VmTraits { disk_names, ..vm.traits.clone() };
        }
        facts.traits.images = match known {
            Some(vm) if images.is_empty() => vm.traits.images.clone(),
            // While no images are recorded, only the host that has the VM can say which are its own.
            Some(vm) if vm.traits.images.is_empty() && is_held_elsewhere(vm, host) => {
                VmImages::default()
            }
            _ if images.is_empty() => VmImages::default(),
            _ => VmImages { host: host.to_owned(), ..images },
        };
        // A host that is cut off from its cluster cannot read the name.
        if let Some(vm) = known.filter(|_| clustered && facts.traits.cluster_group.is_empty()) {
            facts.traits.cluster_group.clone_from(&vm.traits.cluster_group);
        }
        hidden_disks::keep_known_facts(&mut facts, state);
        if speaks && !known.is_some_and(|vm| vm.shows(&facts)) {
            changes.push(Change::VmSeen(Box::new(facts)));
        }
        self.other_roles(&key, state, changes);
        self.decide(&key, state, changes);
    }

    /// A realm has one instance of a GUID. If the VM appears in this role, it has left all other roles.
    fn other_roles(&mut self, key: &VmKey, state: &State, changes: &mut Vec<Change>) {
        let holds = |vm: &VmKey| {
            let placed =
                state.vms.get(vm).is_some_and(|v| v.host.is_some() && v.gone_since_ms.is_none());
            placed || state.bases.contains_key(vm) || may_drop_duplicate(vm, state)
        };
        let former = roles(key).filter(|other| other != key && holds(other));
        for other in former.collect::<Vec<_>>() {
            if let Some(reports) = self.vms.get_mut(&other) {
                reports.by.clear();
            }
            changes.push(Change::RoleLeft { vm: other.clone() });
            self.release_duplicates(&other, state, changes);
        }
    }

    fn gone(&mut self, host: &str, key: &VmKey, state: &State, changes: &mut Vec<Change>) {
        let reports = self.vms.entry(key.clone()).or_default();
        reports.by.remove(host);
        if reports.by.is_empty() && may_drop_duplicate(key, state) {
            self.duplicates.remove(key);
            changes.push(Change::VmGone { vm: key.clone() });
            return;
        }
        if is_copy(state.vms.get(key), host) {
            changes.push(copy_ended(key, host));
        }
        let held = state.vms.get(key).is_some_and(|vm| vm.host.as_deref() == Some(host));
        let before = changes.len();
        self.decide(key, state, changes);
        let claimed = changes[before..].iter().any(|c| matches!(c, Change::VmPlaced { .. }));
        if held && !claimed && state.vms.get(key).is_some_and(|vm| vm.gone_since_ms.is_none()) {
            changes.push(Change::VmGone { vm: key.clone() });
            self.release_duplicates(key, state, changes);
        }
    }

    /// The cluster database identifies VMs by GUID and does not know their roles.
    fn owner(&mut self, key: &VmKey, owner: String, state: &State, changes: &mut Vec<Change>) {
        let known: Vec<VmKey> =
            roles(key).filter(|role| role != key && self.vms.contains_key(role)).collect();
        for role in known {
            self.owner_of_role(&role, owner.clone(), state, changes);
        }
        self.owner_of_role(key, owner, state, changes);
    }

    fn owner_of_role(
        &mut self,
        key: &VmKey,
        owner: String,
        state: &State,
        changes: &mut Vec<Change>,
    ) {
        let reports = self.vms.entry(key.clone()).or_default();
        for (host, report) in &mut reports.by {
            report.disowned = *host != owner;
            if *host == owner {
                report.owner = Some(owner.clone());
            }
        }
        reports.owner = Some(owner.clone());
        let hosts: Vec<String> = reports.by.keys().cloned().collect();
        for host in hosts {
            self.renew_claim(key, &host);
        }
        self.decide(key, state, changes);
    }

    fn host(
        &mut self,
        realm: &str,
        host: &str,
        up: bool,
        state: &State,
        changes: &mut Vec<Change>,
    ) {
        // A cluster reports on its own nodes only.
        let Some(known) = state.hosts.get(host).filter(|h| h.realm == realm) else { return };
        if up {
            if !known.up {
                changes.push(Change::HostUp { host: host.to_owned() });
            }
            return;
        }
        if known.up {
            changes.push(Change::HostDown { host: host.to_owned() });
        }
        self.inventoried.remove(host);
        let had: Vec<VmKey> = self
            .vms
            .iter()
            .filter(|(_, r)| r.by.contains_key(host))
            .map(|(key, _)| key.clone())
            .collect();
        for key in had {
            let mut realized = false;
            if let Some(reports) = self.vms.get_mut(&key) {
                realized = reports.by.remove(host).is_some_and(|r| r.realized);
            }
            let moved = state.vms.get(&key).is_some_and(|vm| vm.host.as_deref() != Some(host));
            if known.up && realized && moved {
                // The VM restarted elsewhere before the crash was reported, so the old host never
                // closed it cleanly.
                changes.push(Change::TrackingUnproven { vm: key.clone() });
            }
            self.decide_without(&key, Some(host), state, changes);
        }
        let placed: Vec<VmKey> = state
            .vms
            .iter()
            .filter(|(_, vm)| vm.host.as_deref() == Some(host))
            .map(|(key, _)| key.clone())
            .collect();
        for key in placed {
            self.release_duplicates(&key, state, changes);
        }
    }

    fn silent(&mut self, host: String, state: &State, changes: &mut Vec<Change>) {
        let placed = state.vms.iter().filter(|(_, vm)| vm.host.as_deref() == Some(host.as_str()));
        let placed: Vec<VmKey> = placed.map(|(key, _)| key.clone()).collect();
        self.unreachable.insert(host);
        for key in placed {
            self.decide(&key, state, changes);
        }
    }
}

/// Whether a host that otherwise lists only running VMs has this one defined, and it is off.
fn is_defined(facts: &VmReport, host: &str, state: &State) -> bool {
    facts.state.is_off()
        && state.hosts.get(host).is_some_and(|host| !host.capabilities().lists_stopped_vms)
}

/// Whether this is a duplicate that leaves the list when it is gone. No host is recorded for it.
fn may_drop_duplicate(key: &VmKey, state: &State) -> bool {
    state.vms.get(key).is_some_and(|vm| vm.duplicate)
}

fn is_held_elsewhere(vm: &Vm, host: &str) -> bool {
    vm.gone_since_ms.is_none() && vm.host.as_deref().is_some_and(|holder| holder != host)
}

/// Whether the host runs a clone of the VM, which does not take its place.
fn is_copy(known: Option<&Vm>, host: &str) -> bool {
    known.is_some_and(|vm| vm.clones.contains(host))
}

fn copy_ended(vm: &VmKey, host: &str) -> Change {
    Change::VmCopied { vm: vm.clone(), host: host.to_owned(), runs: false }
}

/// The keys of a VM in all its roles.
fn roles(key: &VmKey) -> impl Iterator<Item = VmKey> + '_ {
    let all = [VmRole::Primary, VmRole::Replica, VmRole::TestReplica];
    all.into_iter().map(|role| VmKey { role, ..key.clone() })
}

#[cfg(test)]
mod tests;
