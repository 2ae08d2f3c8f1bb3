//! Finds the VMs of a request that get no job.
//!
//! A request for many VMs can be repeated after an interruption, and then restores only the rest.
//! An earlier job counts only if it has restored the very point that is wanted now.

use std::collections::BTreeMap;

use outrider_proto::ids::JobId;
use outrider_state::jobs::{Continuation, Job, JobEnd, JobStage, Restore, RestorePurpose, Work};
use outrider_state::workloads::WorkloadId;

use super::hosts::answers;
use super::intent::{Presence, RestoreIntent, Selection};
use super::job::starts_vm;
use super::{PlanInputs, Step};
use crate::protection::flaws::way_back;

/// After this time, a request to replace VMs is a new one, even if an earlier one never finished.
pub(super) const RESUME_WINDOW_MS: u64 = 12 * 3_600_000;

/// Why a request for many VMs leaves one as it is.
pub const LEFT_ALONE: &str = "it is there; --overwrite takes its place, --name restores a copy";

/// Why a VM gets no job.
pub(super) struct Skip {
    pub(super) step: Step,
    pub(super) host: String,
    pub(super) reason: String,
}

/// The restores and test restores that the state remembers.
pub(super) struct EarlierJobs<'a> {
    inputs: PlanInputs<'a>,
    /// The latest first.
    by_workload: BTreeMap<WorkloadId, Vec<(&'a Job, &'a Restore)>>,
    /// The earlier request that has restored some of these VMs, but not all.
    unfinished_run: Option<JobId>,
}

impl<'a> EarlierJobs<'a> {
    pub(super) fn new(inputs: PlanInputs<'a>, intents: &[RestoreIntent]) -> Self {
        let mut by_workload: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for job in inputs.state.jobs.iter() {
            // A failback is nothing that an operator could be repeating.
            if let Work::Restore(restore) = &job.work
                && restore.options.original_manifest.is_none()
                && (restore.leaves_vm() || job.test_restore().is_some())
            {
                let workload = inputs.state.workload_id(&job.vm);
                by_workload.entry(workload).or_default().push((job, &**restore));
            }
        }
        for jobs in by_workload.values_mut() {
            jobs.sort_by_key(|(job, _)| std::cmp::Reverse((job.number, job.created_ms)));
        }

        let mut earlier = Self { inputs, by_workload, unfinished_run: None };
        earlier.unfinished_run = earlier.find_unfinished_run(intents);
        earlier
    }

    pub(super) fn run(&self) -> Option<JobId> {
        self.unfinished_run
    }

    pub(super) fn skip(&self, intent: &RestoreIntent) -> Option<Skip> {
        if intent.purpose == RestorePurpose::Test {
            return self.running_test(intent);
        }

        self.running_restore(intent)
            .or_else(|| self.finished_restore(intent))
            .or_else(|| self.not_a_vm(intent))
            .or_else(|| self.existing_vm(intent))
    }

    fn jobs_of(&self, intent: &RestoreIntent) -> &[(&'a Job, &'a Restore)] {
        self.by_workload.get(&intent.workload).map(Vec::as_slice).unwrap_or_default()
    }

    fn running_test(&self, intent: &RestoreIntent) -> Option<Skip> {
        let (job, restore) = self.jobs_of(intent).iter().find(|(job, restore)| {
            job.test_restore().is_some() && !job.has_ended() && !restore.only_discards()
        })?;

        let reason = "a test restore of it runs already".to_owned();
        Some(Skip { step: Step::UnderWay(job.id), host: restore.host.clone(), reason })
    }

    fn running_restore(&self, intent: &RestoreIntent) -> Option<Skip> {
        let (job, restore) = self
            .jobs_of(intent)
            .iter()
            .find(|(job, restore)| !job.has_ended() && restore.name == intent.name)?;
        let id = job.id;
        let host = restore.host.clone();

        if restore.point != intent.point.id {
            let reason = format!(
                "job {id} is restoring another recovery point as {:?}: wait for it, or cancel it \
                 with `outrider job cancel {id}`",
                intent.name
            );
            return Some(Skip { step: Step::Blocked, host, reason });
        }

        let reason = if answers(self.inputs.state, self.inputs.live, &host) {
            format!("job {id} restores it already")
        } else {
            format!(
                "its restore waits for host {host}, which does not answer: to restore it \
                 elsewhere, cancel job {id} and repeat the command"
            )
        };
        Some(Skip { step: Step::UnderWay(id), host, reason })
    }

    /// A VM that is replaced may have been damaged again since, so there only the jobs of an
    /// unfinished request count.
    fn finished_restore(&self, intent: &RestoreIntent) -> Option<Skip> {
        let (job, restore) = self.same_restore(intent).filter(|(job, _)| has_completed(job))?;

        let is_resumed = self.unfinished_run.is_some() && run_of(restore) == self.unfinished_run;
        if intent.wishes.options.overwrite && !is_resumed || !self.has_its_vm(job, restore) {
            return None;
        }

        if let Some(difference) = unmet_wish(intent, job, restore) {
            let reason = format!(
                "job {} has restored it from this point, but {difference}: change that in the \
                 hypervisor, or restore this VM alone with --overwrite",
                job.id
            );
            return Some(Skip { step: Step::Blocked, host: restore.host.clone(), reason });
        }

        let reason = "it was restored already from this point; to do it again, restore it alone";
        let step = Step::There(Some(job.id));
        Some(Skip { step, host: restore.host.clone(), reason: reason.to_owned() })
    }

    /// The latest job that has made a VM of this name or is making one, if it did what is wanted now.
    fn same_restore(&self, intent: &RestoreIntent) -> Option<(&'a Job, &'a Restore)> {
        if intent.wishes.selection == Selection::Only {
            return None;
        }

        let (job, restore) = *self.jobs_of(intent).iter().find(|(job, restore)| {
            restore.name == intent.name
                && intent.wishes.allows_host(&restore.host)
                && (has_completed(job) || !job.has_ended())
        })?;

        // The copy of a drill does not bring a lost VM back.
        let is_only_copy = intent.purpose != RestorePurpose::Copy
            && restore.options.continues == Continuation::Nothing;
        (restore.point == intent.point.id && !is_only_copy).then_some((job, restore))
    }

    fn has_its_vm(&self, job: &Job, restore: &Restore) -> bool {
        let state = self.inputs.state;
        let Some(restored_vm) = &job.restored_vm else { return false };

        // A VM that was restored a moment ago is not in its host's inventory yet.
        let vm = state.vms.get(state.workload_of(restored_vm));
        let exists = vm.is_none_or(|vm| vm.gone_since_ms.is_none() || state.is_off(vm));
        let host = vm.and_then(|vm| vm.host.as_ref()).unwrap_or(&restore.host);

        exists && answers(state, self.inputs.live, host)
    }

    fn find_unfinished_run(&self, intents: &[RestoreIntent]) -> Option<JobId> {
        let vms = intents.iter().filter(|intent| has_definition(intent));
        let restores = Vec::from_iter(vms.map(|intent| self.same_restore(intent)));

        let in_runs = restores.iter().flatten().filter(|(_, restore)| restore.turn.is_some());
        let (latest_job, latest) = in_runs.max_by_key(|(job, _)| (job.number, job.created_ms))?;
        let run = run_of(latest);

        let is_finished = restores.iter().all(|found| {
            found.is_some_and(|(job, restore)| has_completed(job) && run_of(restore) == run)
        });
        let is_recent = match latest_job.stage {
            JobStage::Ended { at_ms, .. } => {
                self.inputs.now_ms.saturating_sub(at_ms) < RESUME_WINDOW_MS
            }
            JobStage::Pending { .. } | JobStage::Leased(_) => true,
        };
        run.filter(|_| is_recent && !is_finished)
    }

    /// A stream or a machine has its line in a plan for many, or its group would seem to be complete.
    fn not_a_vm(&self, intent: &RestoreIntent) -> Option<Skip> {
        let wishes = &intent.wishes;
        if has_definition(intent) || wishes.selection == Selection::Only {
            return None;
        }
        let reason = format!("it is not a VM, and is not restored: {}", way_back(&intent.point));

        // The copy of a running machine would have the identity of its agent.
        let presence = Presence::of(self.inputs.state, self.inputs.live, &intent.instance);
        let running_on = match presence {
            Presence::On(host) if wishes.selection == Selection::GroupMember => Some(host),
            Presence::On(_) | Presence::Unreachable(_) | Presence::Lost => None,
        };

        if let Some(host) = running_on.filter(|host| wishes.leaves_vm_alone(host)) {
            return Some(Skip { step: Step::There(None), host: host.to_owned(), reason });
        }
        let is_blocked = running_on.is_some()
            || wishes.options.overwrite && wishes.hosts.is_empty()
            || intent.point.vm_obstacle().is_some();
        is_blocked.then(|| Skip { step: Step::Blocked, host: String::new(), reason })
    }

    fn existing_vm(&self, intent: &RestoreIntent) -> Option<Skip> {
        let state = self.inputs.state;
        let Presence::On(host) = Presence::of(state, self.inputs.live, &intent.instance) else {
            return None;
        };

        intent.wishes.leaves_vm_alone(host).then(|| Skip {
            step: Step::There(None),
            host: host.to_owned(),
            reason: LEFT_ALONE.to_owned(),
        })
    }
}

/// How the VM of an earlier job differs from the one that is wanted now.
fn unmet_wish(intent: &RestoreIntent, job: &Job, restore: &Restore) -> Option<&'static str> {
    let wanted = &intent.wishes.options;
    let done = &restore.options;
    let could_keep_guid = job.vm.guid == intent.point.origin().guid;

    // A request that only asks for lost VMs says nothing about the network of those that exist.
    let wants_its_network = wanted.power_on || wanted.overwrite || !wanted.switches.is_empty();

    let differences = [
        (wanted.keep_guid && could_keep_guid && !done.keep_guid, "without --keep-guid"),
        (wanted.power_on && !starts_vm(restore), "without --power-on"),
        (wanted.highly_available && !done.highly_available, "without --highly-available"),
        (wanted.with_checkpoints && !done.with_checkpoints, "without --with-checkpoints"),
        (wanted.checkpoint != done.checkpoint, "as of another checkpoint"),
        (wanted.disconnect && !done.disconnect, "without --disconnect"),
        (wants_its_network && done.disconnect && !wanted.disconnect, "with --disconnect"),
        (wants_its_network && wanted.switches != done.switches, "with other switches"),
    ];
    differences.into_iter().find_map(|(differs, difference)| differs.then_some(difference))
}

fn has_definition(intent: &RestoreIntent) -> bool {
    intent.point.workload_kind().profile().has_definition
}

fn has_completed(job: &Job) -> bool {
    matches!(job.stage, JobStage::Ended { end: JobEnd::Completed, .. })
}

fn run_of(restore: &Restore) -> Option<JobId> {
    restore.turn.as_ref().map(|turn| turn.run)
}
