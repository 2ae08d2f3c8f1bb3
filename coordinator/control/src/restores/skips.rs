//! Finds the VMs of a request that get no job.
//!
//! A request for many VMs can be repeated after an interruption, and then restores only the rest.
//! An earlier job counts only if it has restored the very point that is wanted now, or if that point
//! is merely a later backup of the VM that the job has put in place.
//!
//! The jobs of one request are a *run*. A request repeats a run only if it selects the same workloads,
//! and the same points where it names any. If it overlaps with another recent run, skipping a VM may
//! leave damaged data in place, and replacing it may destroy new data. So the operator decides.
//!
//! A run is finished when one of its commands has exited with 0. A command that waits confirms that.
//! Without one, the run is finished when its last command has succeeded for all VMs.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{JobId, PointId};
use outrider_state::State;
use outrider_state::jobs::{
    Continuation, Job, JobEnd, JobStage, Restore, RestoreKind, RestorePurpose, RollbackScope,
    RunConfirmation, Work,
};
use outrider_state::workloads::WorkloadId;

use super::intent::{RestoreIntent, Selection};
use super::job::starts_vm;
use super::network::is_isolated;
use super::{PlanInputs, Step};
use crate::instances::{Presence, answers};
use crate::protection::flaws::way_back;

/// After this time, a request to replace VMs is a new one, even if an earlier one never finished.
pub(super) const RESUME_WINDOW_MS: u64 = 12 * 3_600_000;
/// A job's end waits for the inventory, but not for long. After this time, a restored VM that is
/// not listed has been deleted or forgotten.
pub(super) const LISTING_DELAY_MS: u64 = 10_000;
/// Each job of a run stores the digest, and few runs are compared.
const DIGEST_BYTES: usize = 8;

/// Why a request for many VMs leaves one as it is.
pub const LEFT_ALONE: &str =
    "the VM still exists; replace it with --overwrite, or restore a copy with --name";

/// Why a VM gets no job.
pub(super) struct Skip {
    pub(super) step: Step,
    pub(super) host: String,
    pub(super) reason: String,
    /// Whether `--again` restores it all the same.
    pub(super) is_repetition: bool,
}

impl Skip {
    fn new(step: Step, host: &str, reason: impl Into<String>) -> Self {
        Self { step, host: host.to_owned(), reason: reason.into(), is_repetition: false }
    }

    fn repetition(earlier: &Restore, reason: String) -> Self {
        Self { is_repetition: true, ..Self::new(Step::Blocked, &earlier.host, reason) }
    }
}

/// The restores and test restores that the state remembers.
pub(super) struct EarlierJobs<'a> {
    inputs: PlanInputs<'a>,
    /// The latest first.
    by_workload: BTreeMap<WorkloadId, Vec<(&'a Job, &'a Restore)>>,
    pub(super) selection_digest: String,
    /// The last run that has restored some of these VMs.
    latest_run: Option<Run>,
    /// That run, unless it is finished.
    unfinished_run: Option<Run>,
    /// The runs that have selected something else, and so are not being repeated.
    other_runs: BTreeSet<JobId>,
    /// The points of the restores that have failed.
    failed_points: BTreeSet<PointId>,
}

/// The jobs of an earlier request.
#[derive(Clone, Copy)]
struct Run {
    id: JobId,
    /// The [`position`] of its first job.
    start: (u64, u64),
    /// The [`position`] of its last job.
    end: (u64, u64),
    /// That of its last command.
    confirmation: RunConfirmation,
}

impl Run {
    /// A later job counts, too: an operator may restore a VM alone that the run has failed at.
    fn covers(self, job: &Job) -> bool {
        position(job) >= self.start
    }

    /// Whether the job existed when the last command of the run had created its own.
    fn has_seen(self, job: &Job) -> bool {
        (self.start..=self.end).contains(&position(job))
    }
}

impl<'a> EarlierJobs<'a> {
    pub(super) fn new(
        inputs: PlanInputs<'a>,
        intents: &[RestoreIntent],
        unresolved_vms: usize,
    ) -> Self {
        let mut earlier = Self {
            inputs,
            by_workload: BTreeMap::new(),
            selection_digest: selection_digest(intents, unresolved_vms),
            latest_run: None,
            unfinished_run: None,
            other_runs: BTreeSet::new(),
            failed_points: BTreeSet::new(),
        };

        let wanted_workloads = BTreeSet::from_iter(intents.iter().map(|intent| &intent.workload));
        for job in inputs.state.jobs.iter() {
            earlier.add(job, &wanted_workloads);
        }
        for jobs in earlier.by_workload.values_mut() {
            jobs.sort_by_key(|(job, _)| std::cmp::Reverse(position(job)));
        }

        earlier.latest_run = earlier.find_latest_run(intents);
        earlier.unfinished_run = earlier.latest_run.filter(|run| match run.confirmation {
            RunConfirmation::Received => false,
            RunConfirmation::Expected => true,
            RunConfirmation::NotExpected => {
                unresolved_vms > 0 || !intents.iter().all(|intent| earlier.is_done_in(*run, intent))
            }
        });
        earlier
    }

    fn add(&mut self, job: &'a Job, wanted_workloads: &BTreeSet<&WorkloadId>) {
        let Work::Restore(restore) = &job.work else { return };
        let workload = self.inputs.state.workload_id(&job.vm);

        if restore.kind == RestoreKind::Vm
            && matches!(job.stage, JobStage::Ended { end: JobEnd::Failed, .. })
        {
            self.failed_points.insert(restore.point);
        }

        if let Some(turn) = &restore.turn {
            let has_other_digest =
                !turn.selection.is_empty() && turn.selection != self.selection_digest;
            if has_other_digest || !wanted_workloads.contains(&workload) {
                self.other_runs.insert(turn.run);
            }
        }

        // A failback is nothing that an operator could be repeating.
        let is_failback = restore.options.is_failback();
        let has_left_vm_when_undone = job.has_ended() && job.restored_vm.is_some();
        let makes_vm = restore.leaves_vm() || restore.undo.is_some() && has_left_vm_when_undone;
        if !is_failback && (makes_vm || job.test_restore().is_some()) {
            self.by_workload.entry(workload).or_default().push((job, &**restore));
        }
    }

    /// The id of the interrupted run that this request repeats.
    pub(super) fn run(&self) -> Option<JobId> {
        self.resumed_run().map(|run| run.id)
    }

    fn resumed_run(&self) -> Option<Run> {
        self.unfinished_run.filter(|run| !self.other_runs.contains(&run.id))
    }

    /// Whether a restore of the same point has failed, and may have kept disks for this one.
    pub(super) fn has_failed(&self, intent: &RestoreIntent) -> bool {
        intent.spec.kind == RestoreKind::Vm && self.failed_points.contains(&intent.point.id)
    }

    pub(super) fn skip(&self, intent: &RestoreIntent) -> Option<Skip> {
        if intent.purpose == RestorePurpose::Test {
            return self.running_test(intent);
        }

        let starts_anew = intent.spec.request.again && intent.spec.options.overwrite;
        let ended_restore =
            || self.abandoned_restore(intent).or_else(|| self.finished_restore(intent));

        self.running_restore(intent)
            .or_else(|| ended_restore().filter(|_| !starts_anew))
            .or_else(|| self.not_a_vm(intent))
            .or_else(|| self.existing_vm(intent))
    }

    pub(super) fn jobs_of(&self, intent: &RestoreIntent) -> &[(&'a Job, &'a Restore)] {
        self.by_workload.get(&intent.workload).map(Vec::as_slice).unwrap_or_default()
    }

    /// What a VM that is replaced has written since an earlier restore. A command that is repeated by
    /// mistake looks like any other; for many VMs, a backup in between may have changed its points.
    pub(super) fn discarded_work(&self, intent: &RestoreIntent) -> Option<String> {
        let RestorePurpose::Replace(key) = &intent.purpose else { return None };
        let mut jobs = self.jobs_of(intent).iter();
        let (job, earlier) = jobs.find(|(job, earlier)| {
            job.restored_vm.as_ref() == Some(key) && !(earlier.is_duplicate() && job.vm == *key)
        })?;

        let occasion = if earlier.point == intent.point.id {
            "from this recovery point"
        } else if intent.spec.selection != Selection::Only
            && self.is_recent(job)
            && intent.point.way_back.is_none()
        {
            "recently"
        } else {
            return None;
        };
        has_run_since(self.inputs.state, job, earlier).then(|| {
            format!(
                "the VM was already restored {occasion}, and has run since: restoring it again \
                 would discard what it has written"
            )
        })
    }

    fn running_test(&self, intent: &RestoreIntent) -> Option<Skip> {
        let (job, restore) = self.jobs_of(intent).iter().find(|(job, restore)| {
            job.test_restore().is_some() && !job.has_ended() && !restore.only_discards()
        })?;

        let wanted_check = intent.spec.options.boot_check.as_ref();
        let is_same_test = restore.point == intent.point.id
            && intent.spec.allows_host(&restore.host)
            && wanted_check.is_none_or(|check| restore.options.boot_check.as_ref() == Some(check));
        if !is_same_test {
            let reason = format!(
                "job {} is testing it in another way: {}",
                job.id,
                way_to_end(job, restore)
            );
            return Some(Skip::new(Step::Blocked, &restore.host, reason));
        }

        let reason = "a test restore of it runs already".to_owned();
        Some(Skip::new(Step::UnderWay(job.id), &restore.host, reason))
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
                "job {id} is restoring another recovery point as {:?}: {}",
                intent.name,
                way_to_end(job, restore)
            );
            return Some(Skip::new(Step::Blocked, &host, reason));
        }

        let is_on_wanted_host = intent.spec.allows_host(&host)
            || job.attempts.iter().any(|attempt| intent.spec.allows_host(&attempt.host));
        let difference = if is_on_wanted_host {
            unmet_option(self.inputs.state, intent, job, restore)
        } else {
            Some("on another host")
        };
        if let Some(difference) = difference {
            let reason = format!(
                "job {id} is restoring it from this point, but {difference}: {}",
                way_to_end(job, restore)
            );
            return Some(Skip::new(Step::Blocked, &host, reason));
        }

        let reason = if answers(self.inputs.state, self.inputs.live, &host) {
            format!("job {id} restores it already: {}", way_to_end(job, restore))
        } else {
            format!(
                "its restore waits for host {host}, which does not answer: to restore it \
                 elsewhere, cancel job {id} and repeat the command"
            )
        };
        Some(Skip::new(Step::UnderWay(id), &host, reason))
    }

    /// A job that has not succeeded may have left its VM, which may be in service by now.
    fn abandoned_restore(&self, intent: &RestoreIntent) -> Option<Skip> {
        if !intent.spec.options.overwrite || intent.spec.selection == Selection::Only {
            return None;
        }

        let (job, restore) = self.jobs_of(intent).iter().find(|(job, restore)| {
            let is_same_vm = |vm| vm == intent.existing_vm() || restore.name == intent.name;
            job.restored_vm.as_ref().is_some_and(is_same_vm)
        })?;

        let is_repeated = restore.point == intent.point.id || is_backed_up_since(intent, job);
        let is_abandoned = job.has_ended() && !job.has_succeeded() && self.is_recent(job);
        if !is_repeated || !is_abandoned || !self.has_its_vm(intent, job, restore) {
            return None;
        }

        let reason = format!(
            "job {} did not succeed, but has restored it, so it may hold new data: start it if it \
             is off",
            job.id
        );
        Some(Skip::repetition(restore, reason))
    }

    /// A VM that is replaced may have been damaged again since, so there only the jobs of an
    /// unfinished request count.
    fn finished_restore(&self, intent: &RestoreIntent) -> Option<Skip> {
        let (job, restore) = self.same_restore(intent).filter(|(job, _)| has_completed(job))?;

        if !self.has_its_vm(intent, job, restore) {
            return None;
        }

        if self.has_time_moved_on(intent, restore) && !is_backed_up_since(intent, job) {
            self.unfinished_run.filter(|run| run.covers(job))?;

            let reason = format!(
                "job {} has restored it from an earlier recovery point, for a command that is \
                 unfinished: repeat that command with a fixed time for --before",
                job.id
            );
            return Some(Skip::repetition(restore, reason));
        }

        if intent.spec.options.overwrite
            && self.is_recent(job)
            && self.is_of_other_command(job, restore)
        {
            let reason = format!(
                "job {} has restored it recently, for a command with other VMs, points or options: \
                 leave it out to keep what it has written since",
                job.id
            );
            return Some(Skip::repetition(restore, reason));
        }

        let is_resumed = self.resumed_run().is_some_and(|run| run.covers(job));
        if intent.spec.options.overwrite && !is_resumed {
            return None;
        }

        // With --overwrite, a request for a copy would aim at the original.
        let way_to_repeat = if intent.purpose == RestorePurpose::Copy {
            "another --name"
        } else {
            "--overwrite --again"
        };

        if let Some(difference) = unmet_option(self.inputs.state, intent, job, restore) {
            let reason = format!(
                "job {} has restored it already, but {difference}: change that in the \
                 hypervisor, or restore this VM with {way_to_repeat}",
                job.id
            );
            return Some(Skip::new(Step::Blocked, &restore.host, reason));
        }

        if restore.point != intent.point.id {
            let reason = format!(
                "job {} has restored it already, and it was backed up since: it is left as it is; \
                 --again replaces it again",
                job.id
            );
            return Some(Skip::new(Step::There(None), &restore.host, reason));
        }

        // A request for lost VMs only wants them to exist. Any other wants the data of its point.
        let wants_point =
            intent.spec.name.is_some() || intent.spec.selection == Selection::ListedWithPoint;
        let is_repeated =
            is_resumed || run_of(restore).is_some_and(|run| !self.other_runs.contains(&run));
        if wants_point && !is_repeated {
            let reason = format!(
                "job {} has restored it as {:?} for another command, and it may have changed \
                 since: leave it out, remove that VM, or choose another --name",
                job.id, intent.name
            );
            return Some(Skip::new(Step::Blocked, &restore.host, reason));
        }

        let reason =
            format!("it was restored already from this point; {way_to_repeat} does it again");
        let step = Step::There(Some(job.id));
        Some(Skip::new(step, &restore.host, reason))
    }

    /// Whether a request with `--overwrite` can neither count this job as its own, nor repeat it.
    fn is_of_other_command(&self, job: &Job, restore: &Restore) -> bool {
        let own_run = self.latest_run.filter(|run| !self.other_runs.contains(&run.id));
        let is_since_own_run = own_run.is_some_and(|run| run.covers(job));

        match run_of(restore) {
            Some(run) if self.other_runs.contains(&run) => true,
            // A command that only recovers lost VMs selects the same ones.
            Some(_) => !restore.options.overwrite && is_since_own_run && self.run().is_some(),
            None => !is_since_own_run && has_run_since(self.inputs.state, job, restore),
        }
    }

    /// A relative time, such as `--before 6h`, may mean a later point when its command is repeated.
    fn has_time_moved_on(&self, intent: &RestoreIntent, restore: &Restore) -> bool {
        let restored_point = self.inputs.state.points.get(&restore.point);

        is_in_place(intent)
            && intent.spec.pins_point
            && intent.point.way_back.is_none()
            && restore.turn.is_some()
            && restored_point.is_some_and(|point| point.committed_ms < intent.point.committed_ms)
    }

    /// The latest job that has made a VM of this name or is making one, if it did what is wanted now.
    fn same_restore(&self, intent: &RestoreIntent) -> Option<(&'a Job, &'a Restore)> {
        if intent.spec.selection == Selection::Only {
            return None;
        }

        let (job, restore) = *self.jobs_of(intent).iter().find(|(job, restore)| {
            // A VM that is replaced under its present name may have been renamed since.
            let is_same_vm = is_in_place(intent)
                && intent.spec.name.is_none()
                && job.restored_vm.as_ref() == Some(&intent.instance);

            (restore.name == intent.name || is_same_vm)
                && intent.spec.allows_host(&restore.host)
                && (has_completed(job) || !job.has_ended())
        })?;

        // The copy of a drill does not bring a lost VM back.
        let is_only_copy = intent.purpose != RestorePurpose::Copy
            && restore.options.continues == Continuation::Nothing;
        let is_wanted = restore.point == intent.point.id
            || is_backed_up_since(intent, job)
            || self.has_time_moved_on(intent, restore);
        (is_wanted && !is_only_copy).then_some((job, restore))
    }

    fn has_its_vm(&self, intent: &RestoreIntent, job: &Job, restore: &Restore) -> bool {
        let state = self.inputs.state;
        let Some(restored_vm) = &job.restored_vm else { return false };

        let vm = state.vms.get(state.listed_instance(restored_vm));
        let exists = match vm {
            Some(vm) => vm.gone_since_ms.is_none() || state.is_off(vm),
            None => self.age_ms(job) < LISTING_DELAY_MS,
        };
        let host = vm.and_then(|vm| vm.host.as_ref()).unwrap_or(&restore.host);
        let is_renamed_copy =
            intent.purpose == RestorePurpose::Copy && vm.is_some_and(|vm| vm.name != intent.name);

        exists && !is_renamed_copy && answers(state, self.inputs.live, host)
    }

    /// The last run that has done a part of what is wanted now, if that is recent.
    fn find_latest_run(&self, intents: &[RestoreIntent]) -> Option<Run> {
        let restores = intents.iter().filter_map(|intent| self.same_restore(intent));
        let in_runs = restores.filter_map(|(job, restore)| Some((job, run_of(restore)?)));
        let (latest_job, id) = in_runs.max_by_key(|(job, _)| position(job))?;

        let all_jobs = self.by_workload.values().flatten();
        let turns =
            all_jobs.filter_map(|(job, restore)| Some((position(job), restore.turn.as_ref()?)));
        let own_turns = BTreeMap::from_iter(turns.filter(|(_, turn)| turn.run == id));
        let (&start, _) = own_turns.first_key_value()?;
        let (&end, last_turn) = own_turns.last_key_value()?;

        let run = Run { id, start, end, confirmation: last_turn.confirmation };
        self.is_recent(latest_job).then_some(run)
    }

    /// Whether the last command of a run has succeeded for this VM, whichever point it has restored.
    fn is_done_in(&self, run: Run, intent: &RestoreIntent) -> bool {
        if let Some(skip) = self.not_a_vm(intent) {
            return skip.step != Step::Blocked;
        }

        let own_jobs =
            self.jobs_of(intent).iter().filter(|(_, restore)| run_of(restore) == Some(run.id));
        let mut jobs = own_jobs.copied().chain(self.same_restore(intent));
        jobs.any(|(job, _)| job.has_succeeded() && run.has_seen(job))
    }

    fn is_recent(&self, job: &Job) -> bool {
        self.age_ms(job) < RESUME_WINDOW_MS
    }

    /// The time since the job's end.
    fn age_ms(&self, job: &Job) -> u64 {
        match job.stage {
            JobStage::Ended { at_ms, .. } => self.inputs.now_ms.saturating_sub(at_ms),
            JobStage::Pending { .. } | JobStage::Leased(_) => 0,
        }
    }

    /// A stream or a machine has its line in a plan for many, or its group would seem to be complete.
    fn not_a_vm(&self, intent: &RestoreIntent) -> Option<Skip> {
        let spec = &intent.spec;
        if has_definition(intent) || spec.selection == Selection::Only {
            return None;
        }
        let reason = format!("it is not a VM, and is not restored: {}", way_back(&intent.point));

        // The copy of a running machine would have the identity of its agent.
        let presence = Presence::of(self.inputs.state, self.inputs.live, &intent.instance);
        let running_on = match presence {
            Presence::On(host) if spec.selection == Selection::GroupMember => Some(host),
            Presence::On(_) | Presence::Unreachable(_) | Presence::Lost => None,
        };

        if let Some(host) = running_on.filter(|host| spec.leaves_vm_alone(host)) {
            return Some(Skip::new(Step::There(None), host, reason));
        }
        let is_blocked = running_on.is_some()
            || spec.options.overwrite && spec.hosts.is_empty()
            || intent.point.vm_obstacle().is_some();
        is_blocked.then(|| Skip::new(Step::Blocked, "", reason))
    }

    fn existing_vm(&self, intent: &RestoreIntent) -> Option<Skip> {
        let state = self.inputs.state;
        let Presence::On(host) = Presence::of(state, self.inputs.live, &intent.instance) else {
            return None;
        };

        intent.spec.leaves_vm_alone(host).then(|| Skip::new(Step::There(None), host, LEFT_ALONE))
    }
}

/// The order of the VMs, and whether they are named or in a group, makes no difference.
fn selection_digest(intents: &[RestoreIntent], unresolved_vms: usize) -> String {
    let selection = intents.iter().map(|intent| {
        let point =
            if intent.spec.pins_point { intent.point.id.to_string() } else { String::new() };
        format!("{} {point}\n", intent.workload)
    });
    let lines = String::from_iter(BTreeSet::from_iter(selection)) + &unresolved_vms.to_string();

    hex::encode(&blake3::hash(lines.as_bytes()).as_bytes()[..DIGEST_BYTES])
}

/// Orders jobs by their creation. Stored jobs may lack a number, which is 0 then.
fn position(job: &Job) -> (u64, u64) {
    (job.number, job.created_ms)
}

/// Whether the VM that an ended job has restored may hold data that its point lacks.
fn has_run_since(state: &State, job: &Job, restore: &Restore) -> bool {
    let JobStage::Ended { at_ms, .. } = job.stage else { return false };
    let vm = job.restored_vm.as_ref().and_then(|key| state.vms.get(key));

    starts_vm(restore) && job.data_safe
        || vm.is_some_and(|vm| vm.state.is_running() || vm.started_ms >= Some(at_ms))
}

fn is_in_place(intent: &RestoreIntent) -> bool {
    intent.spec.options.overwrite
        && matches!(&intent.purpose, RestorePurpose::Replace(vm) if *vm == intent.instance)
}

/// Whether the request means another point now only because the restored VM was backed up.
fn is_backed_up_since(intent: &RestoreIntent, job: &Job) -> bool {
    is_in_place(intent)
        && intent.spec.selection != Selection::ListedWithPoint
        && job.has_ended()
        && intent.point.committed_ms > job.created_ms
}

fn way_to_end(job: &Job, restore: &Restore) -> String {
    if restore.kind == RestoreKind::Instant {
        return "end it with `outrider instant finish` or `outrider instant discard`".to_owned();
    }

    format!("wait for it, or cancel it with `outrider job cancel {}`", job.id)
}

/// How the VM of an earlier job differs from the one that is wanted now.
fn unmet_option(
    state: &State,
    intent: &RestoreIntent,
    job: &Job,
    restore: &Restore,
) -> Option<&'static str> {
    let wanted = &intent.spec.options;
    let done = &restore.options;
    let could_keep_guid = job.vm.guid == intent.point.origin().guid;

    // A request that only asks for lost VMs says nothing about the network of those that exist.
    let asks_for_network = intent.spec.request.connect || !wanted.switches.is_empty();
    let wants_its_network = (wanted.power_on || wanted.overwrite || asks_for_network)
        && !is_isolated(state, intent, &restore.host);

    let wants_it_at_once = intent.spec.kind == RestoreKind::Instant && !job.has_ended();
    let folder = &intent.spec.folder;
    let wants_definition = wanted.overwrite && !intent.spec.is_rollback();
    let wants_comparison = intent.spec.kind == RestoreKind::Rollback(RollbackScope::Everything);
    let differences = [
        (wants_definition && restore.is_rollback(), "as a rollback, without its configuration"),
        (wants_comparison && restore.is_quick_rollback(), "with --quick"),
        (!folder.is_empty() && *folder != restore.folder, "into another folder"),
        (wanted.keep_guid && could_keep_guid && !done.keep_guid, "without --keep-guid"),
        (intent.spec.request.new_guid && done.keep_guid, "without --new-guid"),
        (wanted.power_on && !starts_vm(restore), "without --power-on"),
        (wanted.keep_replaced && !done.keep_replaced, "without --keep-replaced"),
        (
            wanted.boot_check.is_some() && wanted.boot_check != done.boot_check,
            "without this --boot-check",
        ),
        (wanted.discard_saved_state && !done.discard_saved_state, "with its saved state"),
        (wants_it_at_once && restore.kind != RestoreKind::Instant, "without --instant"),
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
