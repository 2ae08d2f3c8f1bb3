//! Records the members of each run when it begins: the jobs of some, and why others were left out.
//!
//! A member with a job costs the id of that job. A member that is left out costs one entry for all
//! consecutive runs, so a VM that is paused for a year is stored once. A record is removed after
//! the last of its jobs.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use imbl::OrdMap;
use outrider_proto::ids::{GroupId, JobId, VmKey};
use serde::{Deserialize, Serialize};

use crate::{Outcome, Refusal, State};

/// The runs whose members were recorded. Those of 0.6.0 and earlier releases have only their jobs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunLog {
    #[serde(with = "crate::pairs")]
    records: OrdMap<RunKey, Arc<RunRecord>>,
    #[serde(with = "crate::pairs")]
    omissions: OrdMap<GroupId, GroupOmissions>,
    /// Number of the run that was recorded last.
    recorded: u64,
    /// The latest start of a run that was removed, Unix milliseconds.
    pruned_until_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct GroupOmissions {
    /// Oldest first.
    #[serde(with = "crate::pairs")]
    by_vm: OrdMap<VmKey, Vec<Omission>>,
}

/// A group, and the number of its run among the runs of all groups.
pub type RunKey = (GroupId, u64);

/// A run as it began. It never changes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RunRecord {
    /// The id of its first job, if it has one.
    pub id: JobId,
    pub group_name: String,
    /// `None` if the schedule started it.
    pub requested_by: Option<String>,
    pub started_ms: u64,
    /// Number of jobs that were created before it. It orders runs, whatever the clock showed.
    pub jobs_before: u64,
    pub jobs: Vec<JobId>,
    /// Number of members without a job.
    pub left_out: u64,
}

/// Consecutive runs of a group that left a member out for the same reason.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Omission {
    pub vm_name: String,
    pub reason: OmissionReason,
    first_run: u64,
    last_run: u64,
}

/// Why a run has no job for a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OmissionReason {
    Paused,
    /// Another job worked on it.
    Busy,
    /// Its backup waited for a backup window.
    AwaitsWindow,
    /// It was off, and its hypervisor reads only running VMs.
    Off,
    NoHost,
    HostLeaving,
    /// A VM in another realm had its id first.
    Duplicate,
    /// Its host had reported that it cannot be backed up, or its job was refused.
    Refused,
}

/// What a run's jobs do not tell of its members.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RollCall {
    /// The id of the run, unless it gets a job.
    pub id: JobId,
    /// `None` if the schedule starts it.
    pub requested_by: Option<String>,
    pub left_out: Vec<(VmKey, OmissionReason)>,
}

impl OmissionReason {
    /// For a member whose job was not created.
    pub(crate) fn of_refusal(outcome: &Outcome) -> Self {
        let is_busy = matches!(outcome, Outcome::Refused(Refusal::Busy { .. }));
        if is_busy { Self::Busy } else { Self::Refused }
    }
}

impl RunLog {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// By group, and oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (RunKey, &RunRecord)> {
        self.records.iter().map(|(key, record)| (*key, record.as_ref()))
    }

    /// The members that a run left out.
    pub fn left_out(&self, (group, number): RunKey) -> impl Iterator<Item = (&VmKey, &Omission)> {
        let members = self.omissions.get(&group).into_iter().flat_map(|of_group| &of_group.by_vm);
        members.filter_map(move |(vm, omissions)| {
            let omission = omissions.iter().rfind(|omission| omission.first_run <= number)?;
            (omission.last_run >= number).then_some((vm, omission))
        })
    }

    fn add(
        &mut self,
        group: GroupId,
        record: RunRecord,
        left_out: Vec<(VmKey, String, OmissionReason)>,
    ) {
        let mut earlier_runs = self.records.range(keys(group, 0, u64::MAX));
        let previous_run = earlier_runs.next_back().map(|((_, number), _)| *number);
        self.recorded += 1;
        let number = self.recorded;
        self.records.insert((group, number), Arc::new(record));

        for (vm, vm_name, reason) in left_out {
            let omissions = self.omissions.entry(group).or_default().by_vm.entry(vm).or_default();
            let continued = omissions.last_mut().filter(|last| {
                Some(last.last_run) == previous_run
                    && last.reason == reason
                    && last.vm_name == vm_name
            });
            if let Some(omission) = continued {
                omission.last_run = number;
            } else {
                omissions.push(Omission { vm_name, reason, first_run: number, last_run: number });
            }
        }
    }

    /// Drops the omissions that concern no run that is still kept.
    fn prune_omissions(&mut self, group: GroupId) {
        let Some(GroupOmissions { by_vm }) = self.omissions.remove(&group) else { return };
        let is_needed = |omission: &Omission| {
            self.records.range(keys(group, omission.first_run, omission.last_run)).next().is_some()
        };

        let mut kept = GroupOmissions::default();
        for (vm, mut omissions) in by_vm {
            omissions.retain(is_needed);
            if !omissions.is_empty() {
                kept.by_vm.insert(vm, omissions);
            }
        }
        if !kept.by_vm.is_empty() {
            self.omissions.insert(group, kept);
        }
    }
}

fn keys(group: GroupId, first_run: u64, last_run: u64) -> RangeInclusive<RunKey> {
    (group, first_run)..=(group, last_run)
}

impl State {
    /// Records a run whose jobs were just created. A group without members has had no run.
    pub(crate) fn record_run(
        &mut self,
        group: GroupId,
        jobs: Vec<JobId>,
        roll_call: RollCall,
        now: u64,
    ) -> Outcome {
        let Some(group_name) = self.groups.get(&group).map(|found| found.name.clone()) else {
            return Refusal::UnknownGroup(group).into();
        };
        let RollCall { id, requested_by, left_out } = roll_call;
        if jobs.is_empty() && left_out.is_empty() {
            return Outcome::Done;
        }

        let first_job =
            jobs.iter().filter_map(|id| self.jobs.get(*id)).min_by_key(|job| job.number);
        let record = RunRecord {
            id: first_job.map_or(id, |job| job.id),
            group_name,
            requested_by,
            started_ms: first_job.map_or(now, |job| job.created_ms),
            jobs_before: first_job.map_or(self.jobs.created, |job| job.number.saturating_sub(1)),
            jobs,
            left_out: left_out.len() as u64,
        };

        let with_name = |(key, reason): (VmKey, OmissionReason)| {
            let name = self.vms.get(&key).map_or_else(|| key.to_string(), |vm| vm.name.clone());
            (key, name, reason)
        };
        let left_out = left_out.into_iter().map(with_name).collect();
        self.runs.add(group, record, left_out);
        Outcome::Done
    }

    /// The runs that began before this time, and have no job left.
    pub(crate) fn outdated_runs(&self, before_ms: u64) -> impl Iterator<Item = RunKey> {
        let is_outdated = move |(_, record): &(RunKey, &RunRecord)| {
            record.started_ms < before_ms && !self.keeps_job_of(record)
        };
        self.runs.iter().filter(is_outdated).map(|(key, _)| key)
    }

    pub(crate) fn prune_runs(&mut self, runs: Vec<RunKey>) {
        let mut groups = BTreeSet::new();
        for key in runs {
            let Some(record) = self.runs.records.get(&key) else { continue };
            if !self.keeps_job_of(record) {
                self.runs.pruned_until_ms = self.runs.pruned_until_ms.max(record.started_ms);
                self.runs.records.remove(&key);
                groups.insert(key.0);
            }
        }

        for group in groups {
            self.runs.prune_omissions(group);
        }
    }

    /// Runs that began until this time may have been removed, or have lost a job.
    pub fn runs_pruned_until_ms(&self) -> u64 {
        self.runs.pruned_until_ms.max(self.jobs.pruned().ended_until_ms)
    }

    fn keeps_job_of(&self, record: &RunRecord) -> bool {
        record.jobs.iter().any(|id| self.jobs.get(*id).is_some())
    }
}
