//! The calls that plan and start restores.
//!
//! A call for one VM and a call for many differ only in the shape of their answers. Both take the
//! same way: `request` resolves the names into intents, `planning` asks the hosts and runs the
//! planner of [`outrider_control::restores`], `answers` describes the plan, and `decision` binds
//! its confirmation to it.

mod answers;
mod cancel;
mod decision;
mod disk;
mod files;
mod namesakes;
mod planning;
mod preview;
mod request;
mod rollbacks;
mod selection;
#[cfg(test)]
mod tests;
mod unmeant;

use outrider_api as api;
use outrider_control::restores::{PlanRefusal, PlannedVm, Step};
use outrider_proto::error_code::{self, BAD_REQUEST, NO_LEADER, NOT_LEADER};
use outrider_proto::ids::JobId;
use outrider_proto::status::{self, status};
use outrider_state::Change;
use outrider_state::jobs::RollbackScope;
use tokio::time::Instant;
use tonic::Status;

pub(super) use self::cancel::{is_undone, may_cancel};
pub use self::files::FileDestination;
use self::planning::PlanUse;
use self::preview::{preview_deadline, time_for_many};
use self::request::RestoreCall;
use super::OperatorService;
use crate::leader::RandomIds;

impl OperatorService {
    pub async fn plan_restore(
        &self,
        request: api::RestoreRequest,
        skip_preview: bool,
    ) -> Result<api::RestorePlanAnswer, Status> {
        self.plan_one(self.one_vm(request, None)?, skip_preview).await
    }

    pub async fn restore(&self, request: api::RestoreRequest) -> Result<api::JobAnswer, Status> {
        self.start_one(self.one_vm(request, None)?).await
    }

    pub async fn plan_restores(
        &self,
        request: api::BulkRestoreRequest,
        skip_preview: bool,
    ) -> Result<api::BulkRestorePlanAnswer, Status> {
        let skip_preview = skip_preview || request.test;

        self.plan_many(many_vms(request, None)?, skip_preview).await
    }

    pub async fn start_restores(
        &self,
        request: api::BulkRestoreRequest,
    ) -> Result<api::StartedRestores, Status> {
        self.start_many(many_vms(request, None)?).await
    }

    pub async fn choose_points(
        &self,
        request: api::BulkRestoreRequest,
    ) -> Result<api::BulkRestorePlanAnswer, Status> {
        let request =
            api::BulkRestoreRequest { options: api::RestoreRequest::default(), ..request };

        self.plan_many(RestoreCall::Lookup(request), true).await
    }

    /// Finishes the command that has waited for these jobs, so that its repetition is a new restore.
    pub async fn confirm_restores(
        &self,
        request: api::ConfirmedRestores,
    ) -> Result<api::Empty, Status> {
        let jobs = request.job_ids.iter().map(|id| self.job_id(id)).collect::<Result<_, _>>()?;

        self.propose(Change::ConfirmRestores { jobs }).await?;
        Ok(api::Empty {})
    }

    /// Binds the request to a recovery point that the caller may see. Planning sees all VMs.
    fn one_vm(
        &self,
        request: api::RestoreRequest,
        rollback: Option<RollbackScope>,
    ) -> Result<RestoreCall, Status> {
        if request.point_id.is_empty() && request.vm.is_empty() {
            let message = "name a recovery point (`point_id`), or a VM for its newest one (`vm`)";
            return Err(status(&BAD_REQUEST, message));
        }
        check_boot_options(&request)?;

        let visible = self.visible_state();
        if !request.replace.is_empty() {
            visible.knows_id(&request.replace)?;
        }
        let point = visible.requested_point(&request.point_id, &request.vm, request.last_clean)?;
        let point_id = point.id.to_string();

        Ok(RestoreCall::One(api::RestoreRequest { point_id, ..request }, rollback))
    }

    async fn plan_one(
        &self,
        call: RestoreCall,
        skip_preview: bool,
    ) -> Result<api::RestorePlanAnswer, Status> {
        let deadline = preview_deadline();
        let planned = self.plan(call, PlanUse::Preview, deadline).await?;
        let vm = planned.only_vm()?;
        if let (None, Some(refusal)) = (&vm.restore, &vm.findings.refusal) {
            return Err(refused(refusal));
        }

        let mut row =
            self.read(|state| answers::row(state, vm, planned.request.remarks_on(&vm.intent)));
        self.read(|state| decision::of_one_vm(state, vm, &row))?;
        if !skip_preview {
            self.add_previews(vec![(vm, &mut row)], planned.number, deadline).await;
        }
        Ok(api::RestorePlanAnswer { plan: self.read(|state| answers::of_one_vm(state, row)) })
    }

    /// Only a refusal or a risk stops this call. With another obstacle, the job waits for its host, or fails
    /// there before it has changed anything.
    async fn start_one(&self, call: RestoreCall) -> Result<api::JobAnswer, Status> {
        let deadline = preview_deadline();
        let planned = self.plan(call, PlanUse::Start, deadline).await?;
        let vm = planned.only_vm()?;

        let mut rows = self.rows(&planned);
        self.read(|state| decision::of_one_vm(state, vm, &rows[0]))?;
        self.check_before_cancelling(&planned, &mut rows, deadline).await;
        if let Some(obstacle) = rows.iter().flat_map(|row| &row.obstacles).next()
            && vm.cancels_backup
        {
            let vm = vm.intent.name.clone();
            return Err(refused(&PlanRefusal::KeepsBackup { vm, obstacle: obstacle.clone() }));
        }

        Ok(api::JobAnswer { job: self.start_job(vm, None).await? })
    }

    async fn plan_many(
        &self,
        call: RestoreCall,
        skip_preview: bool,
    ) -> Result<api::BulkRestorePlanAnswer, Status> {
        let deadline = preview_deadline();
        let planned = self.plan(call, PlanUse::Preview, deadline).await?;

        let mut rows = self.rows(&planned);
        if !skip_preview {
            let deadline = deadline + time_for_many(&planned.plan.vms);
            let vms = planned.plan.vms.iter().zip(&mut rows).collect();
            self.add_previews(vms, planned.number, deadline).await;
        }

        self.read(|state| decision::preview_many(state, &planned.plan.vms, &rows))?;
        Ok(api::BulkRestorePlanAnswer { plan: answers::of_many_vms(planned, rows) })
    }

    /// A VM with an obstacle gets no job, and does not keep the others from being restored.
    async fn start_many(&self, call: RestoreCall) -> Result<api::StartedRestores, Status> {
        let deadline = preview_deadline();
        let planned = self.plan(call, PlanUse::Start, deadline).await?;
        let mut run = planned.plan.resumed_run;

        let mut rows = self.rows(&planned);
        self.read(|state| decision::confirm_many(state, &planned.plan.vms, &mut rows))?;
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

        let plan = answers::of_many_vms(planned, rows);
        let jobs = plan.restores.iter().filter_map(|row| row.job.clone()).collect();
        Ok(api::StartedRestores { jobs, plan })
    }

    /// Adds the obstacles that the hosts find to the rows of restores that would cancel a backup. A
    /// job finds them only after it has done that.
    async fn check_before_cancelling(
        &self,
        planned: &planning::Planned,
        rows: &mut [api::PlannedRestore],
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

    async fn start_job(&self, vm: &PlannedVm, run: Option<JobId>) -> Result<api::Job, Status> {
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
    fn rows(&self, planned: &planning::Planned) -> Vec<api::PlannedRestore> {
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

fn many_vms(
    request: api::BulkRestoreRequest,
    rollback: Option<RollbackScope>,
) -> Result<RestoreCall, Status> {
    check_boot_options(&request.options)?;

    let last_clean = request.last_clean || request.options.last_clean;
    Ok(RestoreCall::Many(api::BulkRestoreRequest { last_clean, ..request }, rollback))
}

/// A check that was asked for must not be skipped silently.
fn check_boot_options(request: &api::RestoreRequest) -> Result<(), Status> {
    let has_options =
        request.boot_screen || !request.boot_text.is_empty() || !request.boot_port.is_empty();

    if has_options && request.boot_check_seconds == 0 {
        let message = "`boot_text`, `boot_port` and `boot_screen` need `boot_check_seconds`";
        return Err(status(&BAD_REQUEST, message));
    }
    Ok(())
}

fn refused(refusal: &PlanRefusal) -> Status {
    let message = refusal.to_string();

    match refusal {
        PlanRefusal::NoHost { .. } => status(&error_code::UNKNOWN_HOST, message),
        PlanRefusal::KeepsBackup { .. } | PlanRefusal::NameUnderWay { .. } => {
            status(&error_code::BUSY, message)
        }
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
