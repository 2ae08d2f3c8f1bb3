//! Restores that end before they are complete. The host that began one first removes what it wrote:
//! the job is leased to it again for that, and ends afterwards.

use outrider_proto::ids::{JobId, LeaseEpoch};
use outrider_proto::model::legacy::LEASE_LOST_PREFIX;

use super::{AttemptReport, Job, JobEnd, Restore, RestoreKind, Work};
use crate::points::test_restores::removal_pause_ms;
use crate::{Outcome, Refusal, State};

impl Job {
    /// How the job ends once its host has removed what the restore wrote.
    fn undone_as(&self) -> Option<JobEnd> {
        match &self.work {
            Work::Restore(restore) => restore.undo,
            Work::Backup { .. } | Work::Cleanup { .. } | Work::Standby(_) | Work::WayBack(_) => {
                None
            }
        }
    }

    /// Whether an earlier attempt ended without a chance to clean up, and the last one did not know
    /// of it.
    fn may_have_left_files(&self) -> bool {
        matches!(self.work, Work::Restore(_))
            && self.restored_vm.is_none()
            && self.attempts.iter().any(|a| a.lease_lost || a.end.starts_with(LEASE_LOST_PREFIX))
    }
}

impl State {
    /// Ends a job that an operator cancels while its host removes what the restore wrote. `None`: the
    /// job does something else.
    pub(super) fn stop_undoing(&mut self, id: JobId, now: u64) -> Option<Outcome> {
        self.end_with_leftovers(id, "cancelled", now)
    }

    /// Ends a job although its host has not removed what the restore wrote. `None`: the job does
    /// something else.
    fn end_with_leftovers(&mut self, id: JobId, word: &str, now: u64) -> Option<Outcome> {
        let job = self.jobs.get_mut(id)?;
        let ends = job.undone_as()?;
        if let Work::Restore(restore) = &job.work {
            job.warnings.push(leftovers(restore));
        }
        self.end_job(id, ends, word, now);
        Some(Outcome::Done)
    }

    /// Whether a host has begun a restore, and has to undo it before the job ends.
    pub(super) fn must_undo_begun(&self, id: JobId) -> bool {
        let begun = |job: &Job| matches!(job.work, Work::Restore(_)) && !job.attempts.is_empty();
        self.jobs.get(id).is_some_and(begun)
    }

    /// Whether a restore that fails for good has to be undone.
    pub(super) fn must_undo(&self, id: JobId, is_clean: bool) -> bool {
        let Some(job) = self.jobs.get(id) else { return false };

        // The VM of an unfinished rollback cannot start, so its host has to go on trying.
        if is_clean { job.may_have_left_files() } else { job.rollback().is_some() }
    }

    /// Ends the lease, and lets the host remove what the restore wrote. The job then ends as `ends`.
    pub(super) fn undo_restore(&mut self, id: JobId, ends: JobEnd, word: &str, now: u64) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        if let Work::Restore(restore) = &mut job.work {
            restore.undo = Some(ends);
        }
        job.host_clean = false;
        job.failures = 0;
        self.jobs.release(id, word, 0, now);
    }

    /// Handles the end of an attempt that only removes. `None`: the job does something else.
    pub(super) fn finish_undoing(
        &mut self,
        id: JobId,
        epoch: LeaseEpoch,
        report: &AttemptReport,
        now: u64,
    ) -> Option<Outcome> {
        let ends = self.jobs.get(id)?.undone_as()?;
        if report.host_clean && !report.error_code.is_empty() {
            // The agent has refused this work and removed nothing. The VM's backups do not wait.
            let outcome = self.end_with_leftovers(id, &format!("failed: {}", report.message), now);
            self.jobs.close(id, epoch);
            return outcome;
        }
        let Some(job) = self.jobs.get_mut(id) else { return Some(Refusal::UnknownJob(id).into()) };
        job.host_clean = report.host_clean;
        job.restored_vm.clone_from(&report.restored_vm);
        for warning in &report.warnings {
            if !job.warnings.contains(warning) {
                job.warnings.push(warning.clone());
            }
        }
        if report.host_clean {
            self.end_job(id, ends, "done", now);
        } else {
            let again = now.saturating_add(removal_pause_ms(job.failures));
            job.failures = job.failures.saturating_add(1);
            self.jobs.release(id, &format!("failed: {}", report.message), again, now);
        }
        self.jobs.close(id, epoch);
        Some(Outcome::Done)
    }
}

/// What the operator has to look for after a restore that was not undone.
fn leftovers(restore: &Restore) -> String {
    let Restore { host, name, point, .. } = restore;
    let incomplete =
        |what| format!("the restore of {what} may be incomplete; look into that folder");

    match &restore.kind {
        RestoreKind::Files(files) => incomplete(restore.describe_files(files)),
        RestoreKind::Disk(disk) => incomplete(restore.describe_disk(disk)),
        RestoreKind::Rollback(_) => format!(
            "the rollback on host {host} may be unfinished, and VM {name:?} may be unable to \
             start: finish it with `outrider rollback --point {point}`"
        ),
        RestoreKind::Vm | RestoreKind::Instant | RestoreKind::Test(_) => {
            let replaced = if restore.options.overwrite {
                "; look whether the VM that it was to replace runs"
            } else {
                ""
            };
            format!(
                "what the restore wrote on host {host} may still be there: look for a folder with \
                 a file `outrider-restore.json`, and remove it if no VM uses it{replaced}"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::{ChunkId, PointId, VmKey};

    use super::*;
    use crate::Change;
    use crate::jobs::JobStage;
    use crate::testing::{World, attempt, backed_up};

    fn world() -> (World, VmKey, PointId) {
        let mut w = World::new();
        let (vm, point) = backed_up(&mut w, 1, "hv1");
        (w, vm, point)
    }

    fn restore(w: &mut World, vm: &VmKey, point: PointId) -> JobId {
        let restore = Restore::copy(point, ChunkId([3; 32]), "hv1".to_owned(), "copy".to_owned());
        w.create(vm, Work::Restore(Box::new(restore))).expect("created")
    }

    fn cancel(w: &mut World, job: JobId) {
        assert_eq!(w.apply(Change::Cancel { job, by: "ann".into() }), Outcome::Done);
    }

    fn job(w: &World, id: JobId) -> &Job {
        w.state.jobs.get(id).expect("there")
    }

    fn end_of(w: &World, id: JobId) -> Option<JobEnd> {
        match job(w, id).stage {
            JobStage::Ended { end, .. } => Some(end),
            JobStage::Pending { .. } | JobStage::Leased(_) => None,
        }
    }

    fn report(clean: bool) -> AttemptReport {
        AttemptReport { host_clean: clean, message: "no access".into(), ..AttemptReport::default() }
    }

    #[test]
    fn a_cancelled_restore_ends_when_its_host_is_clean() {
        let (mut w, vm, point) = world();
        let waiting = restore(&mut w, &vm, point);
        cancel(&mut w, waiting);
        assert_eq!(end_of(&w, waiting), Some(JobEnd::Cancelled), "no host has begun it");

        let begun = restore(&mut w, &vm, point);
        w.lease(begun, "hv1");
        cancel(&mut w, begun);
        assert_eq!(end_of(&w, begun), None);
        assert!(matches!(&job(&w, begun).work, Work::Restore(restore) if restore.only_discards()));
        attempt(&mut w, begun, report(false), None);
        assert_eq!(end_of(&w, begun), None, "something is left");
        attempt(&mut w, begun, report(true), None);
        let ended = job(&w, begun);
        assert_eq!((end_of(&w, begun), ended.host_clean), (Some(JobEnd::Cancelled), true));
        assert_eq!(ended.message, "cancelled by ann");
    }

    #[test]
    fn one_cancelled_twice_ends_at_once_and_names_what_may_be_left() {
        let (mut w, vm, point) = world();
        let stuck = restore(&mut w, &vm, point);
        w.lease(stuck, "hv1");
        cancel(&mut w, stuck);
        cancel(&mut w, stuck);
        let ended = job(&w, stuck);
        assert_eq!((end_of(&w, stuck), ended.host_clean), (Some(JobEnd::Cancelled), false));
        assert!(ended.warnings.join("").contains("hv1"), "{ended:?}");
        let gone = restore(&mut w, &vm, point);
        w.lease(gone, "hv1");
        cancel(&mut w, gone);
        w.apply(Change::ForgetHost { host: "hv1".into(), by: "ann".into(), force: true });
        assert_eq!(end_of(&w, gone), Some(JobEnd::Cancelled));
    }

    #[test]
    fn an_agent_that_refuses_to_undo_a_restore_is_not_taken_for_clean() {
        let (mut w, vm, point) = world();
        let begun = restore(&mut w, &vm, point);
        w.lease(begun, "hv1");
        cancel(&mut w, begun);
        attempt(&mut w, begun, AttemptReport { error_code: "OUT".into(), ..report(true) }, None);
        let ended = job(&w, begun);
        assert_eq!((end_of(&w, begun), ended.host_clean), (Some(JobEnd::Cancelled), false));
        assert!(ended.warnings.join("").contains("hv1"), "{ended:?}");
    }

    #[test]
    fn a_failure_is_undone_only_after_an_attempt_that_could_not_clean_up() {
        let (mut w, vm, point) = world();
        let plain = restore(&mut w, &vm, point);
        attempt(&mut w, plain, report(true), None);
        assert_eq!(end_of(&w, plain), Some(JobEnd::Failed), "it removed its files itself");

        let lost = restore(&mut w, &vm, point);
        let Outcome::Leased(epoch) = w.lease(lost, "hv1") else { panic!("not leased") };
        let why = "the agent on hv1 restarted".to_owned();
        w.apply(Change::LeaseLost { job: lost, epoch, why, not_before_ms: 0 });
        attempt(&mut w, lost, report(true), None);
        assert_eq!(end_of(&w, lost), None, "the first attempt may have left files");
        attempt(&mut w, lost, report(true), None);
        assert_eq!(end_of(&w, lost), Some(JobEnd::Failed));
        assert_eq!(job(&w, lost).message, "no access");
    }

    #[test]
    fn in_a_log_at_level_0_a_cancelled_restore_ends_at_once() {
        let mut w = World::at_level(0);
        let (vm, point) = backed_up(&mut w, 1, "hv1");
        let begun = restore(&mut w, &vm, point);
        w.lease(begun, "hv1");
        cancel(&mut w, begun);
        assert_eq!(end_of(&w, begun), Some(JobEnd::Cancelled));
    }
}
