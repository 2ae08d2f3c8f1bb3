//! Plans restores of VMs. Pure.
//!
//! Every request becomes one [`RestoreIntent`] for each VM, whether it comes from the command line,
//! the console or a script. [`plan`] turns the intents, the state and the [`HostFacts`] into a
//! [`RestorePlan`]. A dry run shows that plan, and [`PlannedVm::job`] stores it in a job. The agent
//! checks it again before it acts, because the facts may have changed by then.
//!
//! Each VM passes these steps, and each step has a module:
//!
//! 1. `intent` decides whether the VM is replaced, recovered, copied or tested.
//! 2. `skips` leaves out a VM that needs no job.
//! 3. `hosts` chooses the host.
//! 4. `job` decides what the VM replaces and whose history it continues, `identity` its GUID and its
//!    role, and `network` whether it is connected.
//! 5. `space` places each disk, and checks that it fits.
//! 6. `claims` compares it with the other VMs of the request.
//! 7. `obstacles` lists why it would fail, `risks` the harm that needs an option, and `notes` what
//!    only informs.
//!
//! A rollback is planned as a restore in place that places no disks. `rollback` has its own rules.

mod claims;
mod facts;
mod hosts;
mod identity;
mod intent;
mod job;
mod network;
mod notes;
mod obstacles;
mod risks;
mod rollback;
mod skips;
mod space;
pub mod successions;
#[cfg(test)]
mod tests;
pub mod used_files;
mod way_back;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use outrider_api as api;
use outrider_proto::ids::{GroupId, JobId, VmKey};
use outrider_proto::risk::{Risk, UnacceptedRisk};
use outrider_state::State;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{Job, JobKind, Restore, RestorePurpose, Work};
use outrider_state::points::Point;

use self::claims::Claims;
pub use self::facts::{HostFacts, PointFacts, PointQuestion, room_questions};
pub use self::intent::{RestoreIntent, RestoreSpec, Selection, present_name};
pub use self::job::outline;
pub(crate) use self::job::starts_vm;
pub use self::network::running_stand_in;
pub use self::obstacles::{PlanRefusal, require_feature, require_hypervisor};
pub use self::rollback::{RollbackRefusal, expected_downtime_ms};
use self::skips::EarlierJobs;
pub use self::skips::LEFT_ALONE;
use self::space::Volumes;
pub use self::space::{DiskSpace, claims_before, place_single_disk};
use crate::schedule::LeaderFacts;
use crate::test_restores::only_reads;

/// All that a plan depends on, except the intents.
#[derive(Debug, Clone, Copy)]
pub struct PlanInputs<'a> {
    pub state: &'a State,
    pub live: &'a LeaderFacts,
    pub facts: &'a HostFacts,
    /// The groups whose VMs the plan may mention. Empty: the caller may see all VMs.
    pub scope: &'a BTreeSet<GroupId>,
    pub now_ms: u64,
}

/// What happens to all VMs of a request.
#[derive(Debug)]
pub struct RestorePlan {
    pub vms: Vec<PlannedVm>,
    /// The volumes that get disks.
    pub volumes: Vec<api::PlannedVolume>,
    /// The id of the interrupted request that this one finishes.
    pub resumed_run: Option<JobId>,
}

/// What happens to one VM.
#[derive(Debug)]
pub struct PlannedVm {
    pub intent: RestoreIntent,
    pub step: Step,
    /// Empty if no host could be chosen.
    pub host: String,
    /// The parameters of its job. `None` if it is skipped, or if the request contradicts itself.
    pub restore: Option<Restore>,
    /// The most space that its disks take, bytes.
    pub needed_bytes: u64,
    /// What its host should be asked about the point, to make this plan exact.
    pub question: Option<PointQuestion>,
    pub findings: Findings,
    /// Whether its job cancels a backup of the VM.
    pub cancels_backup: bool,
    /// The new data in the state that it would store of a VM that it overwrites, bytes, if known.
    pub way_back_bytes: Option<u64>,
    /// The same for all VMs of the request, and for those of its repetitions.
    selection_digest: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Restore,
    /// This job is restoring the same point.
    UnderWay(JobId),
    /// The VM needs no restore. If a job has restored it from the same point, this is that job.
    There(Option<JobId>),
    /// An operator has to decide something first.
    Blocked,
}

/// What the operator has to know about the restore of one VM.
#[derive(Debug, Default)]
pub struct Findings {
    /// Why no job may be created, even if the operator insists. Its text is among the obstacles.
    pub refusal: Option<PlanRefusal>,
    /// Why the job would fail or wait.
    pub obstacles: Vec<String>,
    /// The harm that the request has not accepted. No job is created, and each is among the obstacles.
    pub risks: Vec<UnacceptedRisk>,
    /// The notes that clients show even without a dry run.
    pub warnings: Vec<String>,
    pub remarks: Vec<String>,
    /// Those that the obstacles propose.
    pub remedies: Vec<outrider_api::Remedy>,
}

impl Findings {
    fn obstruct(&mut self, obstacle: outrider_api::Advice) {
        self.obstacles.push(obstacle.collect_into(&mut self.remedies));
    }

    fn meet(&mut self, risk: Option<Risk>, is_accepted: bool) {
        if let Some(Err(refusal)) = risk.map(|risk| risk.unless(is_accepted)) {
            self.obstacles.push(refusal.to_string());
            self.risks.push(refusal);
        }
    }

    fn refuse(&mut self, refusal: PlanRefusal) {
        self.obstacles.push(refusal.to_string());
        self.refusal.get_or_insert(refusal);
    }
}

impl PlannedVm {
    /// A request for one VM gets its job in spite of obstacles, but not at the cost of a backup.
    fn displace(&mut self, backup: &Job) {
        if let Some(obstacle) = self.findings.obstacles.first().cloned() {
            let vm = backup.vm_name.clone();
            self.findings.refusal.get_or_insert(PlanRefusal::KeepsBackup { vm, obstacle });
            return;
        }

        let stage = if backup.attempts.is_empty() { "queued" } else { "running" };
        self.findings.warnings.push(format!("This cancels the VM's {stage} backup."));
        self.cancels_backup = true;
    }
}

/// Plans the restores of one request. An obstacle of one VM holds up no other VM.
///
/// `unresolved_vms` counts its VMs that have no intent, such as those without a recovery point.
pub fn plan(
    inputs: PlanInputs<'_>,
    intents: &[RestoreIntent],
    unresolved_vms: usize,
) -> RestorePlan {
    let state = inputs.state;

    // Large VMs choose their places first, because small ones fit into what is left.
    let mut queue = Vec::from_iter(intents);
    queue.sort_by_cached_key(|intent| {
        (intent.order(), Reverse(space::estimated_bytes(state, &intent.point)))
    });

    let mut planner = Planner::new(inputs, intents, unresolved_vms);
    let mut vms = Vec::from_iter(queue.into_iter().map(|intent| planner.plan_vm(intent)));

    // An estimate for one VM can take the space that another one needs, so all are measured.
    if vms.iter().any(|vm| vm.question == Some(PointQuestion::Sizes)) {
        for vm in vms.iter_mut().filter(|vm| vm.needed_bytes > 0) {
            vm.question = Some(PointQuestion::Sizes);
        }
    }

    RestorePlan { vms, volumes: planner.volumes.planned(), resumed_run: planner.earlier.run() }
}

/// The inputs, and what the VMs that were planned so far have taken.
struct Planner<'a> {
    inputs: PlanInputs<'a>,
    earlier: EarlierJobs<'a>,
    volumes: Volumes<'a>,
    /// The VMs that exist and that the caller may see, by name.
    /// The keys are in lower case.
    vms_by_name: BTreeMap<String, Vec<(&'a VmKey, &'a Vm)>>,
    /// The hosts of the unfinished restores, by the names of the VMs that they will leave.
    names_under_way: BTreeMap<&'a str, Vec<&'a str>>,
    claims: Claims<'a>,
}

impl<'a> Planner<'a> {
    fn new(inputs: PlanInputs<'a>, intents: &'a [RestoreIntent], unresolved_vms: usize) -> Self {
        let mut vms_by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (key, vm) in &inputs.state.vms {
            if vm.gone_since_ms.is_none() && inputs.may_mention(key) {
                vms_by_name.entry(vm.name.to_lowercase()).or_default().push((key, vm));
            }
        }

        let mut names_under_way: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for job in inputs.state.jobs.restores() {
            if let Work::Restore(restore) = &job.work
                && restore.leaves_vm()
            {
                names_under_way
                    .entry(restore.name.as_str())
                    .or_default()
                    .push(restore.host.as_str());
            }
        }

        let earlier = EarlierJobs::new(inputs, intents, unresolved_vms);
        let (to_restore, skipped): (Vec<_>, Vec<_>) =
            intents.iter().partition(|intent| earlier.skip(intent).is_none());

        Self {
            inputs,
            volumes: Volumes::new(inputs),
            vms_by_name,
            names_under_way,
            claims: Claims::new(inputs.state, &skipped, &to_restore),
            earlier,
        }
    }

    fn plan_vm(&mut self, intent: &'a RestoreIntent) -> PlannedVm {
        let mut vm = PlannedVm {
            intent: intent.clone(),
            step: Step::Blocked,
            host: String::new(),
            restore: None,
            needed_bytes: 0,
            question: None,
            findings: Findings::default(),
            cancels_backup: false,
            way_back_bytes: None,
            selection_digest: self.earlier.selection_digest.clone(),
        };

        if let Some(skip) = self.earlier.skip(intent) {
            vm.step = skip.step;
            vm.host = skip.host;
            if skip.is_repetition {
                vm.findings.meet(Some(Risk::new(skip.reason, risks::AGAIN)), false);
            } else if skip.step == Step::Blocked {
                vm.findings.obstacles.push(skip.reason);
            } else {
                vm.findings.remarks.push(skip.reason);
            }
        } else if let Err(refusal) = self.plan_job(intent, &mut vm) {
            vm.findings.refuse(refusal);
        }
        vm
    }

    fn plan_job(
        &mut self,
        intent: &'a RestoreIntent,
        vm: &mut PlannedVm,
    ) -> Result<(), PlanRefusal> {
        let state = self.inputs.state;

        if intent.spec.is_rollback() {
            rollback::check(self.inputs, intent)?;
        }
        vm.host = self.choose_host(intent)?;

        // The job follows its VM, which may migrate to the host of any namesake in its realm.
        let with_name = self.vms_by_name.get(&intent.name.to_lowercase()).into_iter().flatten();
        let with_name = with_name.filter(|(_, vm)| vm.name == intent.name);
        let namesakes = with_name.filter(|(key, _)| key.realm == intent.instance.realm).count();
        let mut restore = job::parameters(state, intent, &vm.host, namesakes)?;
        self.plan_way_back(&mut restore, &mut vm.findings);
        vm.way_back_bytes = way_back::expected_bytes(state, &restore, self.inputs.now_ms);

        if intent.purpose == RestorePurpose::Test && only_reads(state, &intent.point, &vm.host) {
            obstacles::of_reading(self.inputs, intent, &vm.host, &mut vm.findings);
        } else if restore.is_rollback() {
            self.find_obstacles(intent, &restore, &mut vm.findings);
            self.find_risks(intent, &restore, vm);
            self.find_rollback_notes(intent, &restore, vm);
        } else {
            self.find_obstacles(intent, &restore, &mut vm.findings);
            self.volumes.place(intent, &mut restore, vm);
            self.find_risks(intent, &restore, vm);
            self.find_notes(intent, &restore, vm);

            // The answer names the disks that the failed restore has kept, which decide the volume.
            if self.earlier.has_failed(intent) {
                vm.question = Some(PointQuestion::Sizes);
            }
        }

        let displaced_job = state.job_displaced_by(&intent.instance, &restore);
        if let Some(backup) = displaced_job.filter(|job| job.work.kind() == JobKind::Backup) {
            vm.displace(backup);
        }

        if vm.findings.obstacles.is_empty() {
            vm.step = Step::Restore;
            self.volumes.take(&restore);
            self.claims.take(intent, &restore);
        }
        vm.restore = Some(restore);
        Ok(())
    }

    /// The existing VMs of this name on a host.
    fn vms_named(&self, name: &str, host: &str) -> Vec<(&'a VmKey, &'a Vm)> {
        let namesakes = self.vms_by_name.get(&name.to_lowercase()).into_iter().flatten().copied();

        namesakes.filter(|(_, vm)| vm.name == name && vm.host.as_deref() == Some(host)).collect()
    }
}

impl PlanInputs<'_> {
    fn may_mention(&self, vm: &VmKey) -> bool {
        self.scope.is_empty()
            || self.state.group_of(vm).is_some_and(|(group, _)| self.scope.contains(&group))
    }
}

/// The size of all disks of a point, as their guest sees them.
pub fn disk_bytes(point: &Point) -> u64 {
    point.disks.iter().map(|disk| disk.size_bytes).fold(0, u64::saturating_add)
}
