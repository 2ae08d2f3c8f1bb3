//! The calls that plan and start restores.
//!
//! A call for one VM and a call for many differ only in the shape of their answers. Both take the
//! same way: `request` resolves the names into intents, `planning` asks the hosts and runs the
//! planner of [`outrider_control::restores`], and `answers` describes the plan.

mod answers;
mod cancel;
mod disk;
mod files;
mod namesakes;
mod planning;
mod preview;
mod request;
mod selection;
#[cfg(test)]
mod tests;
mod unmeant;

use outrider_control::restores::{PlanRefusal, PlannedVm, Step};
use outrider_proto::error_code::{self, NO_LEADER, NOT_LEADER};
use outrider_proto::ids::JobId;
use outrider_proto::rpc;
use outrider_proto::status::{self, status};
use outrider_state::Change;
use tokio::time::Instant;
use tonic::Status;

pub(super) use self::cancel::{is_undone, may_cancel};
use self::request::RestoreCall;
use super::OperatorService;
use crate::leader::RandomIds;

impl OperatorService {
    pub async fn plan_restore(
        &self,
        request: rpc::RestoreRequest,
    ) -> Result<rpc::RestorePlan, Status> {
        let deadline = self.preview_deadline();
        let wants_preview = !request.skip_preview;

        let planned = self.plan(RestoreCall::One(request), deadline).await?;
        let vm = planned.only_vm()?;
        if let (None, Some(refusal)) = (&vm.restore, &vm.findings.refusal) {
            return Err(refused(refusal));
        }

        let mut row =
            self.read(|state| answers::row(state, vm, planned.request.remarks_on(&vm.intent)));
        if wants_preview {
            self.add_previews(vec![(vm, &mut row)], planned.number, deadline).await;
        }
        Ok(self.read(|state| answers::of_one_vm(state, row)))
    }

    /// Only a refusal or a risk stops this call. With another obstacle, the job waits for its host, or fails
    /// there before it has changed anything.
    pub async fn restore(&self, request: rpc::RestoreRequest) -> Result<rpc::Job, Status> {
        let deadline = self.preview_deadline();
        let planned = self.plan(RestoreCall::One(request), deadline).await?;
        let vm = planned.only_vm()?;

        let mut rows = self.rows(&planned);
        self.check_before_cancelling(&planned, &mut rows, deadline).await;
        if let Some(obstacle) = rows.iter().flat_map(|row| &row.obstacles).next()
            && vm.cancels_backup
        {
            let vm = vm.intent.name.clone();
            return Err(refused(&PlanRefusal::KeepsBackup { vm, obstacle: obstacle.clone() }));
        }

        self.start_job(vm, None).await
    }

    pub async fn plan_restores(
        &self,
        request: rpc::RestoresRequest,
    ) -> Result<rpc::RestoresPlan, Status> {
        let deadline = self.preview_deadline();
        let options = request.options.as_ref();
        let wants_preview = !request.test && options.is_some_and(|options| !options.skip_preview);

        // Without options, the caller only looks for the recovery points.
        let call = if options.is_some() {
            RestoreCall::Many(request)
        } else {
            RestoreCall::Lookup(request)
        };
        let planned = self.plan(call, deadline).await?;

        let mut rows = self.rows(&planned);
        if wants_preview {
            let deadline = deadline + self.time_for_many(&planned.plan.vms);
            let vms = planned.plan.vms.iter().zip(&mut rows).collect();
            self.add_previews(vms, planned.number, deadline).await;
        }
        Ok(answers::of_many_vms(planned, rows))
    }

    /// A VM with an obstacle gets no job, and does not keep the others from being restored.
    pub async fn start_restores(
        &self,
        request: rpc::RestoresRequest,
    ) -> Result<rpc::RestoresPlan, Status> {
        let deadline = self.preview_deadline();
        let planned = self.plan(RestoreCall::Many(request), deadline).await?;
        let mut run = planned.plan.resumed_run;

        let mut rows = self.rows(&planned);
        self.check_before_cancelling(&planned, &mut rows, deadline).await;

        for (vm, row) in planned.plan.vms.iter().zip(&mut rows) {
            if vm.step != Step::Restore || !row.obstacles.is_empty() {
                continue;
            }

            match self.start_job(vm, run).await {
                Ok(job) => {
                    run = run.or_else(|| job.job_id.parse().ok());
                    answers::mark_started(row, job);
                }
                // The caller repeats the request at the next leader, which finds these jobs.
                Err(error) if has_lost_leadership(&error) => return Err(error),
                Err(error) => answers::mark_blocked(row, [error.message().to_owned()]),
            }
        }
        Ok(answers::of_many_vms(planned, rows))
    }

    /// Finishes the command that has waited for these jobs, so that its repetition is a new restore.
    pub async fn confirm_restores(&self, job_ids: &[String]) -> Result<(), Status> {
        let jobs = job_ids.iter().map(|id| self.job_id(id)).collect::<Result<_, _>>()?;
        self.propose(Change::ConfirmRestores { jobs }).await.map(drop)
    }

    pub async fn restore_files(
        &self,
        request: rpc::RestoreFilesRequest,
    ) -> Result<rpc::Job, Status> {
        let job = self.read(|state| files::job(state, request))?;

        self.create(job).await
    }

    /// Adds the obstacles that the hosts find to the rows of restores that would cancel a backup. A
    /// job finds them only after it has done that.
    async fn check_before_cancelling(
        &self,
        planned: &planning::Planned,
        rows: &mut [rpc::PlannedRestore],
        deadline: Instant,
    ) {
        let vms = planned.plan.vms.iter().zip(rows).filter(|(vm, _)| vm.cancels_backup);
        let mut checks = Vec::from_iter(vms.map(|(vm, row)| (vm, row.clone(), row)));

        let copies = checks.iter_mut().map(|(vm, checked_row, _)| (*vm, checked_row));
        self.add_previews(copies.collect(), planned.number, planning::halfway_to(deadline)).await;

        for (_, checked_row, row) in checks {
            if !checked_row.obstacles.is_empty() {
                answers::mark_blocked(row, checked_row.obstacles);
            }
        }
    }

    async fn start_job(&self, vm: &PlannedVm, run: Option<JobId>) -> Result<rpc::Job, Status> {
        // One option may accept several risks, so the operator sees them all.
        let risks = Vec::from_iter(vm.findings.risks.iter().map(ToString::to_string));
        if !risks.is_empty() {
            return Err(status(&error_code::RISK_NOT_ACCEPTED, risks.join(". Also, ")));
        }
        if let Some(refusal) = &vm.findings.refusal {
            return Err(refused(refusal));
        }

        match vm.job(run, &RandomIds) {
            Some(job) => {
                // A script may have asked for no plan.
                let mut job = self.create(job).await?;
                job.warnings.extend_from_slice(&vm.findings.warnings);
                Ok(job)
            }
            // Another job is restoring the VM under this name.
            None => {
                let reasons = [&vm.findings.obstacles[..], &vm.findings.remarks[..]].concat();
                Err(status(&error_code::BUSY, reasons.join("; ")))
            }
        }
    }

    /// A row for each VM of the plan, with the job that an earlier request has created for it.
    fn rows(&self, planned: &planning::Planned) -> Vec<rpc::PlannedRestore> {
        let rows = planned.plan.vms.iter().map(|vm| {
            let remarks = planned.request.remarks_on(&vm.intent);
            let mut row = self.read(|state| answers::row(state, vm, remarks));

            if let Step::UnderWay(job) | Step::There(Some(job)) = vm.step {
                row.job = self.job(job).ok();
            }
            row
        });
        rows.collect()
    }
}

fn refused(refusal: &PlanRefusal) -> Status {
    let message = refusal.to_string();

    match refusal {
        PlanRefusal::NoHost { .. } => status(&error_code::UNKNOWN_HOST, message),
        PlanRefusal::KeepsBackup { .. } => status(&error_code::BUSY, message),
        PlanRefusal::ReplacesElsewhere { .. } => Status::invalid_argument(message),
        PlanRefusal::CannotKeepGuid { .. }
        | PlanRefusal::MayStillRun { .. }
        | PlanRefusal::NoVmInPoint { .. }
        | PlanRefusal::NoHypervisor { .. }
        | PlanRefusal::MissingFeature { .. }
        | PlanRefusal::MachineInPlace
        | PlanRefusal::Rollback(_)
        | PlanRefusal::NoSpace { .. } => Status::failed_precondition(message),
    }
}

fn has_lost_leadership(error: &Status) -> bool {
    status::detail(error)
        .is_some_and(|detail| detail.code == NOT_LEADER.code || detail.code == NO_LEADER.code)
}
