//! Standby VMs (docs/internals/standby.md). A standby's host has the truth about it, and this state follows
//! the host's reports: a failover may happen without any coordinator.

mod cancel;
mod failover;
mod group;
mod operation;
mod outcome;
mod plans;
mod rejected;
mod steps;
mod stored;

use std::collections::BTreeMap;

use imbl::OrdMap;
use outrider_proto::ids::{GroupId, JobId, PointId, VmKey};
use outrider_proto::rpc::StandbyPhase;
use serde::{Deserialize, Serialize};

pub use self::failover::Failover;
pub use self::group::Occasion;
pub use self::operation::{Operation, OperationLog};
pub use self::outcome::INTERRUPTION_WATCH_MS;
pub(crate) use self::plans::FAILED_OVER;
pub use self::plans::{Facts, OriginalDisks};
pub use self::steps::Step;
pub use self::stored::*;
use crate::jobs::NewJob;
use crate::points::Point;
use crate::{Outcome, Refusal, State};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Standbys {
    pub policies: BTreeMap<GroupId, StandbyPolicy>,
    /// By the key of the original.
    #[serde(with = "crate::pairs")]
    pub vms: OrdMap<VmKey, Standby>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standby {
    /// Of the original, as its hypervisor calls it.
    pub name: String,
    pub host: String,
    pub created_ms: u64,
    pub report: StandbyReport,
    /// The commit number of the reported point, which may leave the catalogue. 0: unknown.
    pub point_number: u64,
    /// When the original was last seen to turn off, or 0.
    pub turned_off_ms: u64,
    pub failover: Option<Failover>,
    /// Once a failback writes to the original's disks: the point with what they held before.
    pub overwritten: Option<PointId>,
    /// Whether the original has run since, so that it needs a backup before the next write.
    pub has_run_overwritten: bool,
    /// The original that a failback has rebuilt, until it has returned and lost its autostart.
    pub lost_original: Option<VmKey>,
    /// After a failover has ended: the last backup of the standby. It is overwritten only if it equals that.
    pub to_verify: Option<PointId>,
    pub operation: Option<Operation>,
    pub last_update: Option<StandbyResult>,
    pub last_test: Option<StandbyResult>,
    /// The last one that was not routine.
    pub last_operation: Option<StandbyResult>,
    /// Why that one has begun. Absent in the records of 0.5 and before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_occasion: Option<Occasion>,
    /// Whether that one has failed only because another VM of its group could not switch.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_withdrawn: bool,
    /// When a switch ended that may have left both sides off. A later switch that starts a side
    /// clears it, and so does a side that has outlasted [`INTERRUPTION_WATCH_MS`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interrupted_ms: Option<u64>,
    /// Why it did not start in a failover. It stays until the standby has started or passed a test.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_failure: Option<String>,
    /// Another host than its own that has the idle standby's VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stray_host: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StandbyJob {
    pub host: String,
    pub step: Step,
    pub work: StandbyWork,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum StandbyChange {
    SetPolicy(GroupId, Option<StandbyPolicy>),
    Add {
        vm: VmKey,
        host: String,
    },
    /// Its host has left the fabric, or its failover is permanent and the original is gone.
    Forget(VmKey),
    Report {
        vm: VmKey,
        host: String,
        report: StandbyReport,
    },
    /// Sets [`Standby::stray_host`].
    Locate {
        vm: VmKey,
        stray_host: Option<String>,
    },
    /// Begins all of them, or none. [`StandbyChange::begin`] gives them their steps.
    Begin(Vec<(VmKey, Operation)>),
    /// Goes on with an operation that still has so many steps left.
    Advance {
        vm: VmKey,
        id: JobId,
        steps_left: usize,
        by: Advance,
    },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Advance {
    StartJob(Box<NewJob>),
    /// Its job has ended, or it needs none.
    EndStep,
    Fail(String),
    /// Ends it because of another VM, but first restarts a side that it has stopped.
    Withdraw(String),
}

impl StandbyChange {
    /// The command that begins these operations together, each with the steps that it needs now.
    pub fn begin(mut operations: Vec<(VmKey, Operation)>, state: &State) -> Self {
        let is_shared = operations.len() > 1;

        for (vm, operation) in &mut operations {
            operation.is_shared = is_shared;
            operation.planned_for = Facts::new(operation, vm, state);
            let steps = operation.planned_for.as_ref().map(|facts| operation.steps_for(facts));
            operation.steps = steps.unwrap_or_default().into();
        }
        Self::Begin(operations)
    }
}

impl Standbys {
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.vms.is_empty()
    }

    /// How many have taken over, but not for good.
    pub fn count_active(&self) -> usize {
        self.vms.values().filter_map(Standby::active).count()
    }

    /// The standby of which this VM is either side.
    pub fn of(&self, vm: &VmKey) -> Option<(&VmKey, &Standby)> {
        self.vms
            .get_key_value(vm)
            .or_else(|| self.vms.iter().find(|(_, it)| it.active() == Some(vm)))
    }
}

impl Standby {
    /// The VM that runs in the original's place, until that is permanent.
    pub fn active(&self) -> Option<&VmKey> {
        self.failover.as_ref().filter(|it| !it.is_permanent).map(|it| &it.active)
    }

    /// Whether a failback may have written to the original's disks, and the original has not run since.
    pub fn is_overwritten_and_unused(&self) -> bool {
        self.overwritten.is_some() && !self.has_run_overwritten
    }

    pub fn is_ready(&self) -> bool {
        self.report.phase() == StandbyPhase::Ready
    }

    pub fn results(&self) -> impl Iterator<Item = &StandbyResult> {
        [&self.last_update, &self.last_test, &self.last_operation].into_iter().flatten()
    }

    pub(crate) fn refusal(&self, why: impl Into<String>) -> Refusal {
        Refusal::Standby { name: self.name.clone(), why: why.into() }
    }
}

impl StandbyJob {
    pub fn point(&self) -> Option<PointId> {
        self.work.point_id.parse().ok()
    }
}

impl State {
    /// The host to which a standby has moved since it took over, unless that is its own.
    pub fn moved_standby_host(&self, standby: &Standby) -> Option<&String> {
        let vm = self.vms.get(standby.active()?).filter(|vm| vm.gone_since_ms.is_none())?;
        vm.host.as_ref().filter(|host| **host != standby.host)
    }

    /// Whether a standby's host was removed from the fabric, and no other host has its VM.
    pub fn is_standby_lost(&self, standby: &Standby) -> bool {
        !self.hosts.contains_key(&standby.host) && self.moved_standby_host(standby).is_none()
    }

    pub fn standby_policy(&self, vm: &VmKey) -> Option<&StandbyPolicy> {
        self.standbys.policies.get(&self.group_of(vm)?.0)
    }

    /// The standby of a job, which may have passed to another instance since the job began.
    pub fn standby_of_job(&self, vm: &VmKey) -> Option<(&VmKey, &Standby)> {
        let standbys = &self.standbys.vms;
        standbys.get_key_value(vm).or_else(|| standbys.get_key_value(self.workloads.current(vm)))
    }

    /// The point that a standby holds, unless it has left the catalogue.
    pub fn standby_point(&self, standby: &Standby) -> Option<&Point> {
        self.points.get(&standby.report.point_id.parse().ok()?)
    }

    /// Whether a point of the original is later than what its standby holds.
    pub fn is_ahead_of_standby(&self, point: &Point, standby: &Standby) -> bool {
        !self.held_by(standby)(point.number, point.taken_ms)
    }

    /// Tells from a point's commit number whether a standby continues its data. The date counts
    /// only where a number was lost with the state.
    fn held_by(&self, standby: &Standby) -> impl Fn(u64, u64) -> bool + use<> {
        let held = self.standby_point(standby).map_or(standby.point_number, |held| held.number);
        let held_ms = standby.report.taken_unix_ms;
        move |number, taken_ms| match held.min(number) {
            0 => taken_ms <= held_ms,
            _ => number <= held,
        }
    }

    pub(crate) fn change_standby(&mut self, change: StandbyChange, now: u64) -> Outcome {
        match change {
            StandbyChange::SetPolicy(group, None) => drop(self.standbys.policies.remove(&group)),
            StandbyChange::SetPolicy(group, Some(policy)) => {
                self.standbys.policies.insert(group, policy);
                // An update brings the new mappings to the hosts.
                let members = self
                    .standbys
                    .vms
                    .keys()
                    .filter(|vm| self.group_of(vm).is_some_and(|(id, _)| id == group));
                for vm in members.cloned().collect::<Vec<_>>() {
                    self.standbys.vms[&vm].last_update = None;
                }
            }
            StandbyChange::Add { vm, host } => {
                let name = self.vms.get(&vm).map(|it| it.name.clone()).unwrap_or_default();
                self.standbys.vms.entry(vm).or_insert(Standby {
                    name,
                    host,
                    created_ms: now,
                    ..Standby::default()
                });
            }
            StandbyChange::Forget(vm) => {
                self.end_operation(&vm, "the standby was removed", now);
                self.standbys.vms.remove(&vm);
            }
            StandbyChange::Report { vm, host, report } => {
                let vm = self.standby_of_job(&vm).map_or(vm, |(key, _)| key.clone());
                self.standby_reported(&vm, &host, report, now);
            }
            StandbyChange::Locate { vm, stray_host } => {
                if let Some(standby) = self.standbys.vms.get_mut(&vm) {
                    standby.stray_host = stray_host;
                }
            }
            StandbyChange::Begin(operations) => return self.begin_operations(operations, now),
            StandbyChange::Advance { vm, id, steps_left, by } => {
                let current = self.standbys.vms.get(&vm).and_then(|it| it.operation.as_ref());
                if current.is_some_and(|it| it.id == id && it.steps.len() == steps_left) {
                    self.advance_operation(&vm, by, now);
                }
            }
        }
        Outcome::Done
    }

    fn standby_reported(&mut self, vm: &VmKey, host: &str, report: StandbyReport, now: u64) {
        let point = report.point_id.parse().ok().and_then(|id| self.points.get(&id));
        let number = point.map(|it| it.number);
        let Some(standby) =
            self.standbys.vms.get_mut(vm).filter(|it| it.host == host && it.is_news(&report))
        else {
            return;
        };
        let guid = report.guid.parse().ok().filter(|_| report.phase() == StandbyPhase::FailedOver);
        let known = standby.active().map(|it| it.guid);
        let is_same = report.point_id == standby.report.point_id;
        standby.point_number = number.unwrap_or(if is_same { standby.point_number } else { 0 });
        standby.report = report;
        if known != guid {
            self.end_failover(vm, now);
            guid.into_iter().for_each(|guid| self.begin_failover(vm, guid, now));
        }
    }
}

impl Standby {
    /// Reports overtake each other. A host that has lost its record cannot end a failover.
    pub fn is_news(&self, report: &StandbyReport) -> bool {
        match report.id == self.report.id {
            true => {
                report.revision > self.report.revision
                    && self.failover.as_ref().is_none_or(|it| !it.is_permanent)
            }
            false => self.failover.is_none(),
        }
    }
}
