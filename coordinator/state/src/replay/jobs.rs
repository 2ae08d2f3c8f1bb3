//! Jobs, from their creation to their end.

use outrider_proto::ids::{JobId, LeaseEpoch, PointId, VmKey};
use outrider_proto::model::legacy::tracking_notice;

use super::{V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, missing_disks};
use crate::jobs::{AttemptReport, Job, JobEnd, NewJob, Restore, Work};
use crate::standby::{Advance, StandbyChange, Step};
use crate::{Change, Outcome, Refusal, State};

/// Applies a change that may create jobs.
pub(super) fn create(state: &mut State, mut change: Change, now: u64) -> Outcome {
    let mut new_jobs = Vec::new();
    for job in jobs_of(&mut change) {
        if let Work::Restore(restore) = &mut job.work {
            restore.options.way_back = Default::default();
        }
        if state.jobs.get(job.id).is_none() {
            new_jobs.push(job.clone());
        }
    }

    // An urgent job gives way to no restore, and an uncommitted one is not dropped.
    let staying_jobs =
        Vec::from_iter(new_jobs.iter().filter_map(|new| undisplaced_job(state, new)));
    let log_jobs = Vec::from_iter(new_jobs.iter().filter_map(|new| last_log_job(state, new)));
    for id in &staying_jobs {
        edit(state, *id, |job| job.is_urgent = true);
    }
    for (id, _) in &log_jobs {
        edit(state, *id, |job| job.committed = None);
    }

    let outcome = state.change(change, now);

    for id in staying_jobs {
        edit(state, id, |job| job.is_urgent = false);
    }
    for (id, point) in log_jobs {
        edit(state, id, |job| job.committed = Some(point));
    }
    for new in new_jobs {
        drop_later_facts(state, &new);
    }
    outcome
}

fn jobs_of(change: &mut Change) -> &mut [NewJob] {
    match change {
        Change::CreateJob(job) => std::slice::from_mut(job),
        Change::RunGroup { jobs, .. } => jobs,
        Change::Standby(change) => match &mut **change {
            StandbyChange::Advance { by: Advance::StartJob(job), .. } => std::slice::from_mut(job),
            _ => &mut [],
        },
        _ => &mut [],
    }
}

/// A job that would give way to a restore today. Agents before 0.6 would replace the VM without
/// removing the checkpoint of a cancelled backup.
fn undisplaced_job(state: &State, new: &NewJob) -> Option<JobId> {
    let Work::Restore(restore) = &new.work else { return None };
    let job = state.job_displaced_by(&new.vm, restore)?;

    let would_leave_checkpoint =
        !job.attempts.is_empty() && state.has_agent_before(&restore.host, (0, 6));
    (state.predates(V0_6) || would_leave_checkpoint).then_some(job.id)
}

/// The job of the previous WAL file, which is kept like any other.
fn last_log_job(state: &State, new: &NewJob) -> Option<(JobId, PointId)> {
    let job =
        state.jobs.last_backup(&new.vm).filter(|_| new.vm.is_log() && state.predates(V0_4))?;
    Some((job.id, job.committed?))
}

fn drop_later_facts(state: &mut State, new: &NewJob) {
    let Some(job) = state.jobs.get(new.id) else { return };

    if state.predates(V0_5) && job.is_urgent {
        let job = Job { is_urgent: false, ..job.clone() };
        state.jobs.insert(job);
    }
    if state.predates(V0_1) {
        state.jobs.forget_number(new.id);
        state.jobs.created = 0;
    }
    if state.predates(V0_6) {
        state.set_kept_group(&new.vm, None);
    }
    edit(state, new.id, |job| job.supersedes = None);
}

pub(super) fn apply(state: &mut State, before: &State, change: Change, now: u64) -> Outcome {
    match change {
        Change::Cancel { job: id, .. } if state.predates(V0_1) => {
            let outcome = state.change(change, now);
            let vm = state.jobs.get(id).map(|job| &job.vm);
            let is_clean = vm.is_some_and(|vm| !state.has_open_cleanup_tasks(vm));
            end_without_undo(state, before, id, is_clean, now);
            outcome
        }
        // The former reference point gets no cleanup task.
        Change::Bind { .. } if state.predates(V0_3) => {
            let outcome = state.change(change, now);
            state.cleanup_tasks.clone_from(&before.cleanup_tasks);
            outcome
        }
        Change::RaiseIncarnation { job: id, epoch, vm, why } if state.predates(V0_5) => {
            let outcome = state.raise_incarnation(id, epoch, &vm);
            if matches!(outcome, Outcome::Incarnation(_)) {
                edit(state, id, |job| job.warnings.push(tracking_notice(&vm, &why)));
            }
            if state.predates(V0_1) {
                edit(state, id, |job| job.in_place = false);
                state.cleanup_tasks.clone_from(&before.cleanup_tasks);
            }
            outcome
        }
        Change::TakeOverRestore { job: id, .. } if cannot_follow_its_vm(state, id) => {
            Refusal::NotLeasable(id).into()
        }
        change => state.change(change, now),
    }
}

/// Agents before 0.5 continue only a restore that was offered.
fn cannot_follow_its_vm(state: &State, id: JobId) -> bool {
    let Some(job) = state.jobs.get(id) else { return false };
    let Work::Restore(restore) = &job.work else { return false };

    let is_offered =
        restore.offer.is_some_and(|offer| offer.epoch == job.lease_epoch && !offer.withdrawn);
    let mut hosts = state.new_owner(job).into_iter().chain([&restore.host]);
    !is_offered && hosts.any(|host| state.has_agent_before(host, (0, 5)))
}

/// Before 0.2, only the text of an attempt says that its lease was lost.
pub(super) fn drop_lost_leases(state: &mut State, before: &State) {
    if !state.predates(V0_2) {
        return;
    }

    for job in before.jobs.unfinished().filter(|job| job.lease().is_some()) {
        edit(state, job.id, |job| job.attempts.iter_mut().for_each(|own| own.lease_lost = false));
    }
}

/// The steps of [`State::finish`], as far as the release has them.
pub(super) fn finish(
    state: &mut State,
    before: &State,
    id: JobId,
    epoch: LeaseEpoch,
    mut report: AttemptReport,
    retry_at_ms: Option<u64>,
    now: u64,
) -> Outcome {
    let Some(job) = before.jobs.get(id).filter(|job| job.current(epoch).is_some()) else {
        if state.predates(V0_3) {
            report.hooks.clear();
        }
        return state.finish(id, epoch, report, retry_at_ms, now);
    };

    state.settle_rollback(id, &mut report);
    if !state.predates(V0_1) {
        state.note_restored(id, &report, now);
    }
    if !state.predates(V0_5) {
        note_written_disks(state, job, &report, now);
    }
    if job.test_restore().is_some() {
        return state.finish_test_restore(id, epoch, report, retry_at_ms, now);
    }

    state.note_replaced_vm(id, &report);
    if !state.predates(V0_4) {
        state.note_restored_vm(id, &report, now);
    }
    if state.predates(V0_5) {
        state.retention.holds.clone_from(&before.retention.holds);
    }

    let disk_warning = job.committed.and_then(|point| missing_disks::warning(state, point));
    report.warnings.splice(..0, disk_warning);
    if !state.predates(V0_3) {
        report.warnings.extend(state.earlier_hook_failures(id, &report.hooks));
    }
    if !state.predates(V0_1) {
        return state.end_attempt(id, epoch, report, retry_at_ms, now);
    }

    // Every job answers for the cleanup tasks of its VM.
    let is_clean = report.host_clean && !state.has_open_cleanup_tasks(&job.vm);
    let report = AttemptReport { host_clean: is_clean, ..report };
    let outcome = state.end_attempt(id, epoch, report, retry_at_ms, now);
    end_without_undo(state, before, id, is_clean, now);
    if !job.work.occupies_vm() {
        state.cleaned(&job.vm, is_clean, false, now);
    }
    outcome
}

/// Ends a restore at once whose host would remove its files today.
fn end_without_undo(state: &mut State, before: &State, id: JobId, is_clean: bool, now: u64) {
    let Some((job, earlier)) = state.jobs.get_mut(id).zip(before.jobs.get(id)) else { return };
    let Work::Restore(restore) = &mut job.work else { return };
    let Some(end) = restore.undo.take() else { return };

    job.host_clean = is_clean;
    job.failures = earlier.failures + u32::from(end == JobEnd::Failed);
    // Its last attempt has its text already.
    state.end_job(id, end, "", now);
}

/// A duplicate counts for the disks of its original, and a restore that was given up for none.
fn note_written_disks(state: &mut State, job: &Job, report: &AttemptReport, now: u64) {
    let own_vm = report.data_safe.then_some(&job.vm);
    let restored_vm = report.restored_vm.as_ref();

    let (vm, point) = match &job.work {
        Work::Restore(restore) if restore.is_rollback() => (restored_vm, Some(restore.point)),
        Work::Restore(restore) if restore.leaves_vm() => {
            (restored_vm.or(own_vm.filter(|_| job.in_place)), Some(restore.point))
        }
        Work::Standby(work) if matches!(work.step, Step::WriteBack | Step::Revert) => {
            (own_vm, work.point())
        }
        _ => return,
    };
    let Some((vm, point)) = vm.zip(point) else { return };

    let revision = state.workloads.revision;
    state.note_disk_source(vm, point, now);
    if !raises_revision(state, point) {
        state.workloads.revision = revision;
    }
    if let Some(source) = state.disk_sources.get_mut(vm) {
        source.is_assumed = job.rollback().is_some_and(Restore::is_quick_rollback);
    }
}

/// Whether disks that are written from this point make a state backup due.
pub(super) fn raises_revision(state: &State, point: PointId) -> bool {
    let vm: Option<&VmKey> = state.stored_point(&point).map(|point| &point.vm);
    !state.predates(V0_5) && vm.is_some_and(|vm| state.unusual_change_of(vm).is_some())
}

fn edit(state: &mut State, id: JobId, edit: impl FnOnce(&mut Job)) {
    if let Some(job) = state.jobs.get_mut(id) {
        edit(job);
    }
}
