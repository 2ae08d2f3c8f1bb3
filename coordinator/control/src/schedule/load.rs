//! Counts the running jobs, and compares them with the limits.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{GroupId, VmKey};
use outrider_state::State;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{Job, Work};
use outrider_state::standby::Operation;

use super::{LeaderFacts, WaitReason};
use crate::settings::JobLimits;

/// A volume and the cluster or host that it belongs to. Hosts may use the same name for different
/// volumes.
type Volume<'s> = (&'s str, &'s str);

/// Numbers of running jobs.
pub(super) struct Load<'s> {
    state: &'s State,
    fabric: usize,
    hosts: BTreeMap<String, usize>,
    /// Hosts with a test VM.
    tests: BTreeSet<String>,
    /// Backups of VMs with a disk on the volume.
    volumes: BTreeMap<Volume<'s>, usize>,
    /// Jobs that exchange data with the storage nodes.
    storage: usize,
    groups: BTreeMap<Option<GroupId>, usize>,
    /// VMs that a switch has shut down, or is about to. It would have to wait for their backups.
    switching: BTreeSet<&'s VmKey>,
}

impl<'s> Load<'s> {
    pub(super) fn of(state: &'s State) -> Self {
        let mut load = Self {
            state,
            fabric: 0,
            hosts: BTreeMap::new(),
            tests: BTreeSet::new(),
            volumes: BTreeMap::new(),
            storage: 0,
            groups: BTreeMap::new(),
            switching: BTreeSet::new(),
        };

        let operations = state.standbys.vms.values().flat_map(|standby| &standby.operation);
        let preparing = operations.filter(|operation| operation.is_preparing());
        let preparing_ids = BTreeSet::from_iter(preparing.map(|operation| operation.id));
        let is_switching = |operation: &Operation| {
            let is_next = operation.steps.front() == Some(&operation.shutdown());
            operation.is_in_downtime() || is_next && !preparing_ids.contains(&operation.id)
        };
        for (original, standby) in &state.standbys.vms {
            if standby.operation.as_ref().is_some_and(is_switching) {
                load.switching.insert(standby.active().unwrap_or(original));
            }
        }
        for (job, lease) in state.jobs.running() {
            load.add(job, &lease.host);
        }
        load
    }

    pub(super) fn add(&mut self, job: &Job, host: &str) {
        if !job.is_limited() {
            return;
        }
        self.fabric += 1;
        *self.hosts.entry(host.to_owned()).or_default() += 1;
        if is_test(job) {
            self.tests.insert(host.to_owned());
        }
        for volume in volumes(self.state, job) {
            *self.volumes.entry(volume).or_default() += 1;
        }
        self.storage += usize::from(uses_storage(job));
        *self.groups.entry(job.group).or_default() += 1;
    }

    /// Number of running jobs of a group.
    pub(super) fn of_group(&self, group: Option<GroupId>) -> usize {
        self.groups.get(&group).copied().unwrap_or_default()
    }

    /// Whether no further job can start anywhere.
    pub(super) fn is_full(&self, limits: &JobLimits) -> bool {
        self.fabric >= limits.fabric
    }

    /// Checks whether the limits allow one more job on this host.
    ///
    /// # Errors
    /// The limit that the job waits for.
    pub(super) fn admits(
        &self,
        job: &Job,
        host: &str,
        live: &LeaderFacts,
        limits: &JobLimits,
    ) -> Result<(), WaitReason> {
        if !job.is_limited() {
            return Ok(());
        }
        if matches!(job.work, Work::Backup { .. }) && self.switching.contains(&job.vm) {
            return Err(WaitReason::Switch);
        }
        if self.is_full(limits) {
            return Err(WaitReason::FabricBusy);
        }
        let own = self.state.hosts.get(host).map(|host| host.job_limit).filter(|limit| *limit > 0);
        let limit = own.map_or(limits.per_host, |limit| limit as usize);
        if self.hosts.get(host).is_some_and(|jobs| *jobs >= limit) {
            return Err(WaitReason::HostBusy(host.to_owned()));
        }
        if is_test(job) && self.tests.contains(host) {
            return Err(WaitReason::TestRuns(host.to_owned()));
        }
        if let Some(most) = limits.per_volume
            && let Some((_, volume)) = volumes(self.state, job)
                .find(|volume| self.volumes.get(volume).is_some_and(|jobs| *jobs >= most))
        {
            return Err(WaitReason::VolumeBusy(volume.to_owned()));
        }
        if let Some(most) = limits.per_storage_node
            && uses_storage(job)
        {
            // Each job counts on as many storage nodes as there are replicas of its data.
            let copies = usize::from(self.state.storage.layout.replicas).max(1);
            let room = most.saturating_mul(live.storage_nodes) / copies;
            if self.storage >= room.max(1) {
                return Err(WaitReason::StorageBusy);
            }
        }
        Ok(())
    }
}

/// The volumes that a backup reads from.
pub(super) fn volumes<'s>(state: &'s State, job: &Job) -> impl Iterator<Item = Volume<'s>> {
    let reads = job.work.stores_point();
    let found = state.vms.get_key_value(&job.vm).filter(|_| reads);
    found.into_iter().flat_map(|(key, vm)| {
        let holder = holder(&key.realm, vm);
        vm.traits.volumes.iter().map(move |volume| (holder, volume.as_str()))
    })
}

fn holder<'s>(realm: &'s str, vm: &'s Vm) -> &'s str {
    match (vm.clustered, &vm.host) {
        (false, Some(host)) => host,
        _ => realm,
    }
}

/// Whether the job starts a test VM, which needs memory that the host may not have twice.
fn is_test(job: &Job) -> bool {
    job.test_restore().is_some_and(|restore| !restore.only_discards())
}

fn uses_storage(job: &Job) -> bool {
    match &job.work {
        Work::Backup { .. } | Work::WayBack(_) => true,
        Work::Restore(restore) => !restore.only_discards(),
        Work::Cleanup { .. } => false,
        Work::Standby(job) => job.point().is_some(),
    }
}
