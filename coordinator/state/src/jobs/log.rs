//! The job log: the steps that hosts have reported for their jobs, and the jobs of storage nodes.
//!
//! No decision reads it. The leader drives the jobs of storage nodes from its memory, and records them
//! here for operators.

mod ended;

use std::collections::{BTreeMap, BTreeSet};

use imbl::{OrdMap, Vector};
use outrider_proto::ids::{JobId, LeaseEpoch, PointId, VmKey};
use serde::{Deserialize, Serialize};

use self::ended::EndedJobs;
use super::{JobEnd, Transfer};
use crate::access::users::is_zero;
use crate::{Outcome, State};

/// Number of the latest jobs of hosts whose steps are kept.
const MAX_LOGGED_JOBS: usize = 4_000;
/// Jobs of storage nodes are pruned with those of hosts, or when there are more than this.
const MAX_STORAGE_JOBS: usize = 100_000;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobLog {
    steps: OrdMap<JobId, Vec<JobStep>>,
    /// The keys of `steps`, oldest first.
    logged: Vector<JobId>,
    running: BTreeMap<JobId, StorageJob>,
    ended: EndedJobs,
}

/// A phase of an attempt, or a wait within it. It lasts until the next step or the attempt's end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStep {
    pub epoch: LeaseEpoch,
    pub started_ms: u64,
    pub phase: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub waits: String,
}

/// One attempt of storage nodes at a piece of work. A retry is a new job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageJob {
    pub id: JobId,
    pub kind: StorageJobKind,
    /// Empty: all storage nodes.
    pub node: String,
    /// Name of the off-site target. Empty for work within the fabric.
    pub target: String,
    pub vm: Option<VmKey>,
    pub vm_name: String,
    pub point: Option<PointId>,
    /// 0 if it is not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub point_taken_ms: u64,
    pub started_ms: u64,
    /// How and when it has ended.
    pub end: Option<(JobEnd, u64)>,
    /// Its result, or why it has failed.
    pub message: String,
    /// Sent by a copy; read by the others.
    pub bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageJobKind {
    Copy,
    Retrieval,
    Verification,
    Maintenance,
    GarbageCollection,
}

/// What the leader has seen since its last update.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct JobLogUpdate {
    /// Each list replaces that of its job.
    pub steps: Vec<(JobId, Vec<JobStep>)>,
    /// Those that have begun or ended.
    pub storage_jobs: Vec<StorageJob>,
    /// The last counters of attempts that have ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transfers: Vec<(JobId, LeaseEpoch, Transfer)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<(JobId, SourcePoint)>,
}

/// The recovery point whose data a job writes, or with which it starts a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcePoint {
    pub id: PointId,
    pub taken_ms: u64,
}

impl JobLogUpdate {
    /// Whether it has bytes of attempts, or times of points.
    pub(crate) fn has_job_facts(&self) -> bool {
        !self.transfers.is_empty()
            || !self.sources.is_empty()
            || self.storage_jobs.iter().any(|job| job.point_taken_ms > 0)
    }
}

impl State {
    pub(crate) fn log_jobs(&mut self, update: JobLogUpdate) -> Outcome {
        for &(id, epoch, transfer) in &update.transfers {
            let mut attempts = self.jobs.get_mut(id).into_iter().flat_map(|job| &mut job.attempts);
            if let Some(attempt) = attempts.find(|attempt| attempt.epoch == epoch) {
                attempt.transfer = transfer;
            }
        }
        for &(id, source) in &update.sources {
            if let Some(job) = self.jobs.get_mut(id) {
                job.source = Some(source);
            }
        }

        self.job_log.update(update)
    }
}

impl StorageJob {
    /// A running job of all storage nodes.
    pub fn new(id: JobId, kind: StorageJobKind, started_ms: u64) -> Self {
        let (node, target, vm_name, message) = Default::default();
        Self {
            id,
            kind,
            node,
            target,
            vm: None,
            vm_name,
            point: None,
            point_taken_ms: 0,
            started_ms,
            end: None,
            message,
            bytes: 0,
        }
    }

    #[must_use]
    pub fn ended(self, end: JobEnd, message: impl Into<String>, now_ms: u64) -> Self {
        Self { end: Some((end, now_ms)), message: message.into(), ..self }
    }
}

impl JobLog {
    pub fn steps(&self, job: JobId) -> &[JobStep] {
        self.steps.get(&job).map_or(&[], Vec::as_slice)
    }

    pub fn running(&self) -> &BTreeMap<JobId, StorageJob> {
        &self.running
    }

    /// The running ones, then those that have ended last.
    pub fn storage_jobs(&self) -> impl Iterator<Item = &StorageJob> {
        self.running.values().chain(self.ended.iter().rev())
    }

    /// The jobs of storage nodes that concern these VMs, or all. The one that has started last comes
    /// first. Ended ones that are not taken cost nothing.
    pub fn newest_first<'l>(
        &'l self,
        vms: Option<&BTreeSet<VmKey>>,
    ) -> impl Iterator<Item = &'l StorageJob> + use<'l> {
        let is_wanted = |job: &&StorageJob| {
            vms.is_none_or(|vms| job.vm.as_ref().is_some_and(|vm| vms.contains(vm)))
        };
        let mut running = Vec::from_iter(self.running.values().filter(is_wanted));
        running.sort_by_key(|job| job.started_ms);
        let mut ended = self.ended.newest_first(vms).peekable();

        std::iter::from_fn(move || {
            let started_ms = ended.peek().map(|job| job.started_ms);
            running.pop_if(|job| Some(job.started_ms) >= started_ms).or_else(|| ended.next())
        })
    }

    pub fn storage_job(&self, id: JobId) -> Option<&StorageJob> {
        self.storage_jobs().find(|job| job.id == id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn update(&mut self, update: JobLogUpdate) -> Outcome {
        for (job, steps) in update.steps {
            if self.steps.insert(job, steps).is_none() {
                self.logged.push_back(job);
            }
            if self.logged.len() > MAX_LOGGED_JOBS {
                self.logged.pop_front().and_then(|oldest| self.steps.remove(&oldest));
            }
        }
        for job in update.storage_jobs {
            if job.end.is_none() {
                self.running.insert(job.id, job);
                continue;
            }
            self.running.remove(&job.id);
            self.ended.push(job);
            self.ended.limit(MAX_STORAGE_JOBS);
        }
        Outcome::Done
    }

    pub(crate) fn prune(&mut self, ended_until_ms: u64) {
        self.ended.prune(ended_until_ms);
    }

    /// The jobs of storage nodes that concern these VMs.
    pub(crate) fn only(&self, vms: &BTreeSet<&VmKey>) -> Self {
        let is_shown = |job: &&StorageJob| job.vm.as_ref().is_some_and(|vm| vms.contains(vm));
        Self {
            running: self
                .running
                .values()
                .filter(is_shown)
                .map(|job| (job.id, job.clone()))
                .collect(),
            ended: self.ended.only(vms),
            ..Self::default()
        }
    }
}
