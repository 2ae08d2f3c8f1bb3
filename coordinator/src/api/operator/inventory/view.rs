//! Hosts and VMs as operators see them.

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_control::protection::{Condition, ProtectionOverview};
use outrider_control::schedule::LeaderFacts;
use outrider_control::{job_facts, wire};
use outrider_proto::ids::VmKey;
use outrider_proto::model::HostFeature;
use outrider_state::State;
use outrider_state::facts::DiskInfo;
use outrider_state::inventory::hosts::Host;

use crate::api::operator::points::view::proof;

pub(crate) fn hosts(
    state: &State,
    live: &LeaderFacts,
    heard: &BTreeMap<String, u64>,
) -> Vec<api::Host> {
    let mut vms: BTreeMap<&str, u32> = BTreeMap::new();
    let workloads = state.vms.iter().filter(|(key, _)| !key.is_log());
    for host in workloads.filter_map(|(_, vm)| vm.host.as_deref()) {
        *vms.entry(host).or_default() += 1;
    }
    let mut jobs: BTreeMap<&str, u32> = BTreeMap::new();
    let mut pending_jobs: BTreeMap<&str, u32> = BTreeMap::new();
    for job in state.jobs.unfinished() {
        let counts = if job.lease().is_some() { &mut jobs } else { &mut pending_jobs };
        *counts.entry(job_facts::host(state, job).unwrap_or_default()).or_default() += 1;
    }
    state
        .hosts
        .iter()
        .map(|(name, host)| api::Host {
            name: name.clone(),
            realm: host.realm.clone(),
            state: match (host.up, live.attached.contains_key(name)) {
                (false, _) => "down",
                (true, true) => "up",
                (true, false) => "silent",
            }
            .to_owned()
                + if host.draining.is_some() { ", leaving" } else { "" },
            version: host.version.clone(),
            hypervisor: host.hypervisor.clone(),
            vms: vms.get(name.as_str()).copied().unwrap_or_default(),
            jobs: jobs.get(name.as_str()).copied().unwrap_or_default(),
            jobs_pending: pending_jobs.get(name.as_str()).copied().unwrap_or_default(),
            last_heard_unix_ms: heard.get(name).copied().unwrap_or_default(),
            backup_limit: host.backup_limit,
            restore_limit: host.restore_limit,
            job_limit: host.job_limit,
            features: host_features(host),
            quota: state.guests.get(name).map_or(0, |guest| guest.quota),
            vm: state
                .guests
                .get(name)
                .and_then(|guest| guest.vm.as_ref())
                .map(ToString::to_string)
                .unwrap_or_default(),
        })
        .collect()
}

/// What the hypervisor of a host offers.
pub fn host_features(host: &Host) -> Vec<String> {
    let features = HostFeature::ALL
        .into_iter()
        .filter(|feature| host.supports(*feature))
        .map(HostFeature::as_str);
    features
        .chain(host.capabilities().stable_disk_ids.then_some("disk_exclusion"))
        .map(str::to_owned)
        .collect()
}

/// `overview` may be older than the state. VMs that are missing from it are shown without a
/// condition.
pub(crate) fn vms(state: &State, overview: &ProtectionOverview, keys: Vec<VmKey>) -> Vec<api::Vm> {
    let standbys = state.standbys.vms.iter().map(|(key, it)| (it.active().unwrap_or(key), it));
    let standbys = BTreeMap::from_iter(standbys);
    let mut guests = BTreeMap::<_, Vec<_>>::new();
    for (name, guest) in &state.guests {
        guest.vm.iter().for_each(|vm| guests.entry(vm).or_default().push(name.clone()));
    }
    keys.into_iter()
        .filter_map(|key| {
            let vm = state.vms.get(&key)?;
            let protection = overview.vms.get(&key);
            let condition = protection.map(|found| found.condition);
            let group = protection.and_then(|found| {
                let id = found.group?;
                Some((id, state.groups.get(&id)?))
            });
            Some(api::Vm {
                vm: key.to_string(),
                standby_host: standbys.get(&key).map(|it| it.host.clone()).unwrap_or_default(),
                is_failed_over: standbys.get(&key).is_some_and(|it| it.active().is_some()),
                guests: guests.remove(&key).unwrap_or_default(),
                instances: state
                    .workloads
                    .instances(&key)
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                name: vm.name.clone(),
                kind: state.kind_of(&key).as_str().to_owned(),
                actions: state.actions_of(&key, vm).iter().map(|it| it.as_str().into()).collect(),
                size_bytes: state
                    .size_of(&key, vm)
                    .max(vm.disks.iter().map(|disk| disk.size_bytes).sum()),
                host: vm.host.clone().unwrap_or_default(),
                placement_epoch: vm.placement.0,
                incarnation: vm.incarnation.0,
                paused_by: vm.paused.as_ref().map(|paused| paused.by.clone()).unwrap_or_default(),
                paused_unix_ms: vm.paused.as_ref().map_or(0, |paused| paused.since_ms),
                state: match (vm.gone_since_ms, condition) {
                    (Some(_), Some(Condition::Off)) => "off".to_owned(),
                    (Some(_), _) => "gone".to_owned(),
                    (None, _) => vm.state.to_string(),
                },
                disks: disks(&vm.disks),
                group_id: group.map(|(id, _)| id.to_string()).unwrap_or_default(),
                group_name: group.map(|(_, g)| g.name.clone()).unwrap_or_default(),
                group_paused_by: group
                    .and_then(|(_, group)| Some(group.paused.as_ref()?.by.clone()))
                    .unwrap_or_default(),
                last_point_unix_ms: protection
                    .and_then(|found| found.newest_ms)
                    .unwrap_or_default(),
                points: state.points.totals(&key).count(),
                bound_reference_point: state
                    .bases
                    .get(&key)
                    .map(|base| base.binding.reference_point.clone())
                    .unwrap_or_default(),
                duties: state
                    .open_cleanup_tasks(&key)
                    .map(|task| (&wire::cleanup_task(task)).into())
                    .collect(),
                duplicate: vm.duplicate,
                recovery: protection.map(Into::into),
                condition: condition.map_or("", Condition::as_str).to_owned(),
                condition_severity: protection
                    .map_or("", |found| found.severity().as_str())
                    .to_owned(),
                condition_why: protection.map(|found| found.why.clone()).unwrap_or_default(),
                condition_failure: protection.map(|it| it.failure.clone()).unwrap_or_default(),
                condition_next: protection.map(|it| it.next.text.clone()).unwrap_or_default(),
                remedies: protection.map(|it| it.next.remedies.clone()).unwrap_or_default(),
                proof: state.test_restores.get(&key).map(|test| (&proof(state, &key, test)).into()),
                notes: vm.traits.notes.clone(),
                folders: vm.traits.folders.clone(),
                disk_names: vm.traits.disk_names.clone(),
                cluster_group: vm.traits.cluster_group.clone(),
                excluded_disks: disks(state.excluded_disks(&key)),
                guardian_keys: state
                    .guardians
                    .custody(&key)
                    .map_or("", |custody| custody.as_str())
                    .to_owned(),
                unassessed_point_id: state
                    .unassessed_point(&key)
                    .map(|id| id.to_string())
                    .unwrap_or_default(),
                assessment_failure: state.assessment_failure(&key).unwrap_or_default().to_owned(),
                unusual_change: state.unusual_change_of(&key).map(|(held, change)| {
                    api::UnusualChange {
                        held_point_id: held.id.to_string(),
                        held_unix_ms: held.taken_ms,
                        noticed_unix_ms: change.noticed_ms,
                        excess_bytes: change.excess_bytes,
                        limit_bytes: change.limit_bytes,
                        deletion: change.deletion.map(|deletion| api::MassDeletion {
                            deleted_files: deletion.deleted_files,
                            folder_files: deletion.folder_files,
                        }),
                    }
                }),
                compared_unix_ms: state.compared_in_full_ms(&key).unwrap_or_default(),
            })
        })
        .collect()
}

fn disks(disks: &[DiskInfo]) -> Vec<api::Disk> {
    disks.iter().map(|disk| (&wire::disk(disk)).into()).collect()
}
