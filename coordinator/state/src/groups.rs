//! Protection groups and their policies.

pub mod calendar;
pub mod change;
mod dropouts;
pub mod kept;
mod patterns;
pub mod roster;
pub mod runs;

use std::collections::{BTreeMap, BTreeSet};

use change::{MemberFilters, PauseRecord};
use outrider_proto::ids::{DomainId, GroupId, VmKey};
use outrider_proto::time::HOUR_MS;
use outrider_settings::objectives::RecoveryObjectives;
use outrider_settings::policy::BackupOptions;
use patterns::VmProperties;
use roster::MembershipIndex;
use runs::{OmissionReason, RollCall};
use serde::{Deserialize, Serialize};

use crate::facts::Consistency;
use crate::groups::calendar::Schedule;
use crate::inventory::vms::is_primary;
use crate::jobs::NewJob;
use crate::points::test_restores::TestRestorePolicy;
use crate::{Outcome, Refusal, State};

/// VMs that share one policy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Group {
    pub name: String,
    /// VMs that were added by key.
    pub vms: BTreeSet<VmKey>,
    /// Name patterns of further members, including VMs that appear later. `*` matches any text, `?`
    /// one character.
    pub patterns: Vec<String>,
    pub policy: BackupPolicy,
    pub created_ms: u64,
    /// Time of the next scheduled run. `None` if the group runs only on request.
    pub next_run_ms: Option<u64>,
    /// Number of skipped VM runs because the VM's previous run had not finished.
    pub skipped_runs: u64,
    #[serde(default)]
    pub only: MemberFilters,
    /// `None` if runs follow the policy's interval. With a schedule, the policy's `every_ms` is the
    /// longest time between two runs.
    #[serde(default)]
    pub schedule: Option<Schedule>,
    #[serde(default)]
    pub remarks: String,
    /// If the patterns of several groups match a VM, it belongs to the group with the lowest rank,
    /// then to the oldest.
    #[serde(default)]
    pub rank: u32,
    /// While set, the group runs only on request.
    #[serde(default)]
    pub paused: Option<PauseRecord>,
    /// IANA name of the time zone in which days begin, for a group without a schedule of its own.
    /// Empty: UTC.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// How long each new recovery point is locked, milliseconds; 0: not at all.
    #[serde(default)]
    pub lock_for_ms: u64,
    /// Policies of members that differ from the group's. Interval and test restores are the group's.
    #[serde(default, with = "crate::pairs", skip_serializing_if = "BTreeMap::is_empty")]
    pub own_policies: BTreeMap<VmKey, BackupPolicy>,
    /// The dedup domain with the encryption keys of its backups. `None`: the shared one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<DomainId>,
    /// Former members that stopped matching without an edit of the group, and when; Unix
    /// milliseconds.
    #[serde(default, with = "crate::pairs", skip_serializing_if = "BTreeMap::is_empty")]
    pub dropouts: BTreeMap<VmKey, u64>,
    #[serde(default, skip_serializing_if = "RecoveryObjectives::is_empty")]
    pub objectives: RecoveryObjectives,
    /// The names of the stored rules with which each new recovery point is scanned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub scan_rules: Vec<String>,
}

impl Group {
    /// A group without VMs that runs only on request.
    pub fn new(name: String, policy: BackupPolicy, created_ms: u64) -> Self {
        Self {
            name,
            vms: BTreeSet::new(),
            patterns: Vec::new(),
            policy,
            created_ms,
            next_run_ms: None,
            skipped_runs: 0,
            only: MemberFilters::default(),
            schedule: None,
            remarks: String::new(),
            rank: 0,
            paused: None,
            zone: String::new(),
            lock_for_ms: 0,
            own_policies: BTreeMap::new(),
            domain: None,
            dropouts: BTreeMap::new(),
            objectives: RecoveryObjectives::default(),
            scan_rules: Vec::new(),
        }
    }

    /// The rules of its calendar, or its interval as a rule. Empty if it runs only on request.
    pub fn schedule_rules(&self) -> Vec<String> {
        let interval =
            |ms: u64| (ms > 0).then(|| format!("every {}", outrider_settings::value::period(ms)));
        self.schedule.as_ref().map_or_else(
            || Vec::from_iter(interval(self.policy.every_ms)),
            |schedule| schedule.rules.clone(),
        )
    }

    /// IANA name of the time zone in which the days of the group begin. Empty: UTC.
    pub fn zone_name(&self) -> &str {
        self.schedule.as_ref().map_or(&self.zone, |schedule| &schedule.zone)
    }

    /// Whether the next run is so far away that only a wrong clock can have set it. Clocks that
    /// differ by an hour are tolerated.
    pub fn is_beyond_reason(&self, next_run_ms: u64, now_ms: u64) -> bool {
        let farthest = self.policy.every_ms.saturating_mul(2).saturating_add(HOUR_MS);
        // A single run may be any time ahead.
        self.policy.every_ms > 0 && next_run_ms > now_ms.saturating_add(farthest)
    }
}

/// Stands for the time of the next run after the last run of a schedule.
pub const NO_MORE_RUNS: u64 = u64::MAX;

/// How the VMs of a group are backed up.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupPolicy {
    /// Interval between runs, milliseconds; 0: only on request.
    pub every_ms: u64,
    pub wanted: Consistency,
    pub minimum: Consistency,
    /// Chunk size in bytes; 0: that of the domain.
    pub chunk_size: u32,
    /// Whether recovery points that lack a disk, or restore as disks only, raise no alarm.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_incomplete: bool,
    /// Bytes a second that the group's running backups share; 0: no limit.
    #[serde(default)]
    pub bandwidth_limit: u64,
    #[serde(flatten)]
    pub options: BackupOptions,
    /// After a host crash, all data is read and compared within this time, milliseconds; 0: at the
    /// next run.
    #[serde(default = "week")]
    pub check_within_ms: u64,
    /// The test restore policy. `None`: no test restores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "proof")]
    pub test_restore: Option<TestRestorePolicy>,
}

fn week() -> u64 {
    7 * 24 * 60 * 60 * 1000
}

impl Default for BackupPolicy {
    /// The policy of VMs without a group that are backed up at an operator's request.
    fn default() -> Self {
        Self {
            every_ms: 0,
            wanted: Consistency::Application,
            minimum: Consistency::Crash,
            chunk_size: 0,
            accept_incomplete: false,
            bandwidth_limit: 0,
            options: BackupOptions { require_all_disks: true, ..BackupOptions::default() },
            check_within_ms: week(),
            test_restore: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewGroup {
    pub id: GroupId,
    pub name: String,
    pub vms: BTreeSet<VmKey>,
    pub patterns: Vec<String>,
    pub policy: BackupPolicy,
    pub created_ms: u64,
}

impl State {
    /// The group of a VM: the one that lists it, otherwise the one that a restore keeps it in,
    /// otherwise the first one whose patterns match.
    pub fn group_of(&self, key: &VmKey) -> Option<(GroupId, &Group)> {
        if let Some(stream) = key.base_backups() {
            return self.group_of(&stream);
        }
        let vm = self.vms.get(key).filter(|vm| !vm.is_superseded())?;
        if let Some(group) = self.kept_group(vm).filter(|_| !self.is_listed(key)) {
            return Some(group);
        }

        let looks = VmProperties::of(key, vm);
        let holds = |g: &Group| g.vms.contains(key) || is_primary(key) && g.rule().takes(&looks);
        self.groups
            .iter()
            .filter(|(_, g)| holds(g))
            .min_by_key(|(id, g)| (!g.vms.contains(key), g.rank, g.created_ms, **id))
            .map(|(id, g)| (*id, g))
    }

    /// How a VM is backed up. `None` if it is in no group.
    pub fn policy_of(&self, key: &VmKey) -> Option<&BackupPolicy> {
        let (_, group) = self.group_of(key)?;
        Some(group.own_policies.get(key).unwrap_or(&group.policy))
    }

    /// The current VMs of a group.
    pub fn members(&self, id: GroupId) -> Vec<VmKey> {
        let roster = MembershipIndex::of(self);
        let held = self
            .listed()
            .filter(|(key, vm)| roster.group_of(key, vm).is_some_and(|(group, _)| group == id));
        held.map(|(key, _)| key.clone()).collect()
    }

    pub(crate) fn run_group(
        &mut self,
        id: GroupId,
        jobs: Vec<NewJob>,
        skipped: u64,
        next_run_ms: u64,
        roll_call: Option<RollCall>,
        now: u64,
    ) -> Outcome {
        // Two leaders may both decide on the same run. The second command changes nothing.
        match self.groups.get_mut(&id) {
            None => return Refusal::UnknownGroup(id).into(),
            Some(group)
                if group
                    .next_run_ms
                    .is_none_or(|at| at >= next_run_ms && !group.is_beyond_reason(at, now)) =>
            {
                return Outcome::Done;
            }
            Some(group) => {
                group.next_run_ms = (next_run_ms != NO_MORE_RUNS).then_some(next_run_ms);
                group.skipped_runs += skipped;
            }
        }

        let mut created = Vec::new();
        let mut refused = Vec::new();
        for job in jobs {
            let vm = job.vm.clone();
            match self.create_job(job, now) {
                Outcome::Jobs(ids) => created.extend(ids),
                outcome => refused.push((vm, OmissionReason::of_refusal(&outcome))),
            }
        }
        if let Some(group) = self.groups.get_mut(&id) {
            group.skipped_runs += refused.len() as u64;
        }

        if let Some(mut roll_call) = roll_call {
            roll_call.left_out.extend(refused);
            self.record_run(id, created.clone(), roll_call, now);
        }
        Outcome::Jobs(created)
    }
}
