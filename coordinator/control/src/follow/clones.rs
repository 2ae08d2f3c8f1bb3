//! Rule F18: a QEMU VM is known by its images. An instance with its UUID and other images is a
//! clone. This filter gives it an id of its own before the other rules see it, so that it never
//! claims the VM's place. Pure.
//!
//! The decision depends on the replicated state, and not on who was there first, so it is the same
//! for every leader and every order of events.
//!
//! The original of a recovered VM gets an id of its own in the same way (rule F22).

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{JobId, VmGuid, VmKey};
use outrider_proto::shell::quote;
use outrider_state::State;
use outrider_state::inventory::images::{ImageFile, VmImages};
use outrider_state::inventory::superseded::SupersededInstance;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{Job, Work};

use super::superseded::{self, as_superseded};
use crate::events::{FollowEvent, VmInstance};

/// The realized instances that have images or no cluster role, as their agents reported them to
/// this leader.
#[derive(Debug, Default)]
pub(super) struct CloneFilter {
    /// By reported key and host.
    reports: BTreeMap<VmKey, BTreeMap<String, ImageReport>>,
    /// VMs that are being migrated, with the hosts that ran clones when the migration began.
    departures: BTreeMap<VmKey, BTreeSet<String>>,
}

#[derive(Debug)]
struct ImageReport {
    instance: VmInstance,
    /// The key under which it is shown, if it is a clone or superseded.
    stand_in: Option<VmKey>,
    /// The recovery of its VM during which the host reported it.
    job: Option<JobId>,
    /// The original's images, as this host knows them.
    announced: Vec<String>,
}

impl CloneFilter {
    /// The events that the other rules see instead of this one.
    pub(super) fn filter(
        &mut self,
        event: FollowEvent,
        state: &State,
        silent: &BTreeSet<String>,
    ) -> Vec<FollowEvent> {
        let mut events = Vec::new();
        match event {
            FollowEvent::Review => {
                for key in self.reports.keys().cloned().collect::<Vec<_>>() {
                    self.review(&key, state, silent, &mut events);
                }
            }
            FollowEvent::Seen { host, instance } => {
                let instance = self.classify(&host, instance, state, silent, &mut events);
                events.push(FollowEvent::Seen { host, instance });
            }
            FollowEvent::Gone { host, vm } => {
                self.remove(&vm, &host, &mut events);
                // A clone that was reported before the VM's images were known must not get its place.
                self.review(&vm, state, silent, &mut events);
                events.push(FollowEvent::Gone { host, vm });
            }
            FollowEvent::Inventory { host, realm, vms, up, down } => {
                self.forget(&host);
                let vms: Vec<VmInstance> = vms
                    .into_iter()
                    .map(|vm| self.classify(&host, vm, state, silent, &mut events))
                    .collect();
                // Instances with stand-in ids that ended while the agent or the leader was away.
                let ended = state.vms.iter().filter(|(key, vm)| {
                    let is_here = !vm.held_back.is_empty()
                        && vm.host.as_ref() == Some(&host)
                        && vm.gone_since_ms.is_none();
                    is_here && vms.iter().all(|listed| listed.facts.vm != **key)
                });
                events.extend(
                    ended.map(|(vm, _)| FollowEvent::Gone { host: host.clone(), vm: vm.clone() }),
                );
                events.insert(0, FollowEvent::Inventory { host, realm, vms, up, down });
            }
            FollowEvent::Forgotten { host } => {
                self.forget(&host);
                events.push(FollowEvent::Forgotten { host });
            }
            other => events.push(other),
        }
        events
    }

    pub(super) fn needs_review(&self, state: &State, silent: &BTreeSet<String>) -> bool {
        // Nearly all VMs run once, and the leader asks at each of its steps.
        let mut contested = self.reports.iter().filter(|(_, by_host)| {
            by_host.len() > 1 || by_host.values().any(|report| report.stand_in.is_some())
        });
        contested.any(|(_, by_host)| {
            by_host.iter().any(|(host, report)| self.is_outdated(host, report, state, silent))
        })
    }

    /// Whether the host's last report is of a superseded instance, also before its review.
    pub(super) fn is_superseded(&self, key: &VmKey, host: &str, state: &State) -> bool {
        let report = self.reports.get(key).and_then(|by_host| by_host.get(host));

        report.is_some_and(|report| self.superseded(host, &report.instance, state).is_some())
    }

    pub(super) fn announce_originals(
        &mut self,
        state: &State,
        mut send: impl FnMut(&str, VmGuid, &[String]) -> bool,
    ) {
        for (key, by_host) in &mut self.reports {
            for (host, report) in by_host {
                let held_by_agent = report.instance.facts.traits.images.clone_of;
                let Some(guid) = held_by_agent.or(report.stand_in.as_ref().map(|_| key.guid))
                else {
                    continue;
                };
                let Some(original) = state.vms.get(&VmKey { guid, ..key.clone() }) else {
                    continue;
                };
                let paths = original.traits.images.paths();
                if paths != report.announced && send(host, guid, &paths) {
                    report.announced = paths;
                }
            }
        }
    }

    /// Reports again the instances of a VM that would now be classified differently.
    fn review(
        &mut self,
        key: &VmKey,
        state: &State,
        silent: &BTreeSet<String>,
        events: &mut Vec<FollowEvent>,
    ) {
        let has_lost_original = self.drop_lost_originals(key, state, events);
        let reports = || self.reports.get(key).into_iter().flatten();

        // The state may show the facts of the original, which hid those of the recovered VM.
        let is_superseded = |(host, report): (&String, &ImageReport)| {
            report.stand_in.is_none() && self.superseded(host, &report.instance, state).is_some()
        };
        let was_hidden = has_lost_original || reports().any(is_superseded);
        let holder = state.vms.get(key).and_then(|vm| vm.host.as_ref()).filter(|_| was_hidden);

        let outdated = reports().filter(|(host, report)| {
            holder == Some(*host) || self.is_outdated(host, report, state, silent)
        });
        let outdated: Vec<_> =
            outdated.map(|(host, r)| (host.clone(), r.instance.clone())).collect();
        for (host, instance) in outdated {
            let instance = self.classify(&host, instance, state, silent, events);
            events.push(FollowEvent::Seen { host, instance });
        }
    }

    /// What a lost host reported before the recovery proves nothing. It reports anew on return.
    fn drop_lost_originals(
        &mut self,
        key: &VmKey,
        state: &State,
        events: &mut Vec<FollowEvent>,
    ) -> bool {
        let lost = self.reports.get(key).into_iter().flatten().filter(|(host, report)| {
            let former = self.superseded(host, &report.instance, state);
            let recovery = former.filter(|former| former.host == **host).and_then(|it| it.job);
            report.stand_in.is_none() && recovery.is_some() && report.job != recovery
        });
        let hosts = Vec::from_iter(lost.map(|(host, _)| host.clone()));

        for host in &hosts {
            self.remove(key, host, events);
            events.push(FollowEvent::Gone { host: host.clone(), vm: key.clone() });
        }
        !hosts.is_empty()
    }

    fn is_outdated(
        &self,
        host: &str,
        report: &ImageReport,
        state: &State,
        silent: &BTreeSet<String>,
    ) -> bool {
        let shown = self.under_own_id(host, &report.instance, state, silent);

        shown.map(|shown| shown.facts.vm) != report.stand_in
    }

    /// The instance as it is shown, unless it is the VM itself.
    fn under_own_id(
        &self,
        host: &str,
        instance: &VmInstance,
        state: &State,
        silent: &BTreeSet<String>,
    ) -> Option<VmInstance> {
        if self.superseded(host, instance, state).is_some() {
            return Some(as_superseded(host, instance));
        }
        if instance.facts.traits.images.is_empty() {
            return None;
        }
        self.original_of(host, instance, state, silent).map(|vm| as_clone(host, instance, vm))
    }

    fn superseded<'s>(
        &self,
        host: &str,
        instance: &VmInstance,
        state: &'s State,
    ) -> Option<&'s SupersededInstance> {
        let former = superseded::record_of(host, instance, state);

        former.filter(|_| !self.has_migrated_to(host, instance))
    }

    fn has_migrated_to(&self, host: &str, instance: &VmInstance) -> bool {
        let departure = self.departures.get(&instance.facts.vm);

        instance.hints.arrived && departure.is_some_and(|clones| !clones.contains(host))
    }

    /// Records an instance, and returns it as the other rules see it.
    fn classify(
        &mut self,
        host: &str,
        instance: VmInstance,
        state: &State,
        silent: &BTreeSet<String>,
        events: &mut Vec<FollowEvent>,
    ) -> VmInstance {
        let key = instance.facts.vm.clone();
        self.note_departure(host, &instance, state);
        let is_placed_by_cluster =
            instance.facts.clustered && instance.facts.traits.images.is_empty();
        if !instance.realized || is_placed_by_cluster {
            self.remove(&key, host, events);
            return instance;
        }
        let clone = self.under_own_id(host, &instance, state, silent);
        let stand_in = clone.as_ref().map(|clone| clone.facts.vm.clone());
        let report = ImageReport {
            instance: instance.clone(),
            stand_in: stand_in.clone(),
            job: state.recovery_of(&key).map(|job| job.id),
            announced: Vec::new(),
        };
        let before = self.reports.entry(key.clone()).or_default().insert(host.to_owned(), report);
        let before = before.and_then(|report| report.stand_in);
        if before != stand_in {
            // Whatever the instance was shown as until now is not on this host any more.
            events.push(FollowEvent::Gone { host: host.to_owned(), vm: before.unwrap_or(key) });
        }
        clone.unwrap_or(instance)
    }

    /// Notes whether the VM's own process is migrating it away.
    fn note_departure(&mut self, host: &str, instance: &VmInstance, state: &State) {
        let (key, images) = (&instance.facts.vm, &instance.facts.traits.images);
        if !state.vms.get(key).is_some_and(|vm| is_same_process(host, images, &vm.traits.images)) {
            return;
        }
        if !instance.hints.leaving {
            self.departures.remove(key);
            return;
        }
        let reports = self.reports.get(key).into_iter().flatten();
        let clones = reports.filter(|(_, report)| report.stand_in.is_some());
        self.departures
            .entry(key.clone())
            .or_insert_with(|| clones.map(|(host, _)| host.clone()).collect());
    }

    /// The VM that an instance is a clone of. `None` if it is the VM itself.
    fn original_of<'s>(
        &self,
        host: &str,
        instance: &VmInstance,
        state: &'s State,
        silent: &BTreeSet<String>,
    ) -> Option<&'s Vm> {
        let (key, now) = (&instance.facts.vm, &instance.facts.traits.images);
        let vm = state.vms.get(key).filter(|vm| !vm.traits.images.is_empty())?;
        let known = &vm.traits.images;
        let on_same_host = known.host == host;
        let has_same_path = |image: &ImageFile| known.top.iter().any(|own| own.path == image.path);
        if overlap(&now.top, &known.top)
            || superseded::awaits_images_from(host, key, state)
            || is_same_process(host, now, known)
            || on_same_host && now.top.iter().any(has_same_path)
        {
            return None;
        }
        let has_its_name = instance.facts.name == vm.name;
        if has_its_name && self.has_migrated_to(host, instance) {
            return None;
        }
        // The remaining explanations hold only for a VM that does not run elsewhere.
        let runs_elsewhere = self.reports.get(key).into_iter().flatten().any(|(other, report)| {
            other != host
                && report.stand_in.is_none()
                && !report.instance.facts.traits.images.is_empty()
                && !silent.contains(other)
                && self.superseded(other, &report.instance, state).is_none()
        });
        // On another host, an overlay is a linked clone, unless the VM's host has failed.
        let snapshot_or_commit = (on_same_host || vm.gone_since_ms.is_none())
            && (overlap(&now.backing, &known.top) || overlap(&now.top, &known.backing));
        let moved = on_same_host && instance.hints.previous_missing;
        let explained =
            || has_its_name && (snapshot_or_commit || moved) || was_restored(host, instance, state);
        (runs_elsewhere || !explained()).then_some(vm)
    }

    fn remove(&mut self, key: &VmKey, host: &str, events: &mut Vec<FollowEvent>) {
        let Some(by_host) = self.reports.get_mut(key) else { return };
        let stand_in = by_host.remove(host).and_then(|report| report.stand_in);
        events.extend(stand_in.map(|vm| FollowEvent::Gone { host: host.to_owned(), vm }));
        if by_host.is_empty() {
            self.reports.remove(key);
        }
    }

    fn forget(&mut self, host: &str) {
        self.reports.retain(|_, by_host| {
            by_host.remove(host);
            !by_host.is_empty()
        });
    }
}

pub(super) fn overlap(these: &[ImageFile], those: &[ImageFile]) -> bool {
    these.iter().any(|image| those.iter().any(|other| image.is(other)))
}

fn is_same_process(host: &str, now: &VmImages, known: &VmImages) -> bool {
    known.host == host && !known.process.is_empty() && known.process == now.process
}

/// Whether the VM was restored with its UUID on this host, and has not been backed up since. A clone
/// that ran there before the restore is not its result.
fn was_restored(host: &str, instance: &VmInstance, state: &State) -> bool {
    let key = &instance.facts.vm;
    let backed_up_ms = state.points.of(key).map(|point| point.committed_ms).max().unwrap_or(0);
    let seen_ms = state.vms.get(&stand_in(host, instance)).map_or(u64::MAX, |vm| vm.first_seen_ms);
    let restores_it = |job: &Job| {
        let Work::Restore(restore) = &job.work else { return false };
        let keeps_guid = restore.options.keep_guid || restore.is_rollback();
        let is_running = job.vm == *key && job.lease().is_some() && keeps_guid;
        (is_running || job.restored_vm.as_ref() == Some(key)) && job.work.kind().is_recovery()
    };
    let mut jobs =
        state.jobs.iter().filter(|job| (backed_up_ms..=seen_ms).contains(&job.created_ms));
    jobs.any(|job| restores_it(job) && job.attempts.last().is_some_and(|last| last.host == host))
}

/// The key under which an instance is shown if it is a clone.
fn stand_in(host: &str, instance: &VmInstance) -> VmKey {
    let (key, paths) = (&instance.facts.vm, instance.facts.traits.images.paths());
    let hash = blake3::hash(format!("{key}\0{host}\0{}", paths.join("\0")).as_bytes());
    VmKey { guid: VmGuid::from_bytes(std::array::from_fn(|i| hash.as_bytes()[i])), ..key.clone() }
}

/// The instance under an id of its own, as a VM that cannot be backed up.
fn as_clone(host: &str, instance: &VmInstance, original: &Vm) -> VmInstance {
    let (key, paths) = (&instance.facts.vm, instance.facts.traits.images.paths());
    let mut clone = instance.clone();
    clone.facts.vm = stand_in(host, instance);
    clone.facts.is_clone = true;
    clone.facts.traits.images.clone_of = Some(key.guid);
    clone.facts.held_back = format!(
        "it has the UUID of VM {:?} and other disks ({} instead of {} on {})",
        original.name,
        paths.join(", "),
        original.traits.images.paths().join(", "),
        original.traits.images.host
    );
    clone.facts.held_back_remedy = format!(
        "start it with a -uuid of its own. If it takes the place of that VM, run `outrider vm \
         inherit {} --from {}`",
        quote(&clone.facts.vm),
        quote(key)
    );
    clone
}
