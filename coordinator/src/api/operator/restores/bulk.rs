//! Restores many VMs at once, or tests whether they can be restored.

mod chosen;
mod namesakes;
mod places;
mod plan;

use std::collections::BTreeMap;

use outrider_control::test_restores::{TestRestoreRequest, only_reads, recovery_plan};
use outrider_process::runtime::blocking;
use outrider_proto::error_code::{NO_LEADER, NOT_LEADER};
use outrider_proto::ids::JobId;
use outrider_proto::{rpc, status};
use outrider_state::State;
use outrider_state::jobs::{NewJob, RestoreOrder, Work};
use plan::{Plan, PlannedVm, Step};
use tokio::time::Instant;
use tonic::Status;

use crate::api::operator::OperatorService;
use crate::leader::test_job;

impl OperatorService {
    /// Asks the hosts for their free space, and plans.
    async fn plan_many(&self, request: &rpc::RestoresRequest) -> Result<Plan, Status> {
        let mut request = request.clone();
        for host in request.hosts.iter_mut().chain(request.vms.iter_mut().map(|vm| &mut vm.host)) {
            if let Ok(known) = self.read(|state| super::names::host(state, host)) {
                *host = known;
            }
        }
        // A large plan takes seconds, in which it must hold neither the state nor a worker thread.
        let input = || (self.read(State::clone), self.leader.live(), request.clone());
        let failed = |error| Status::internal(format!("planning the restores failed: {error}"));
        let (state, live, wanted) = input();
        let questions = blocking::spawn(move || plan::questions(&state, &live, &wanted));
        let rooms = self.leader.free_space(questions.await.map_err(failed)??).await;
        let now_ms = self.leader.member().clock().unix_millis();
        let (state, live, wanted) = input();
        let plan = blocking::spawn(move || plan::plan(&state, &live, &rooms, &wanted, now_ms));
        plan.await.map_err(failed)?
    }

    /// Lets the hosts check their restores, each host one at a time.
    async fn preview_many(&self, plan: &mut Plan, deadline: Instant) {
        let mut by_host: BTreeMap<String, Vec<&mut PlannedVm>> = BTreeMap::new();
        for planned in plan.vms.iter_mut().filter(|planned| planned.step == Step::Restore) {
            by_host.entry(planned.shown.host.clone()).or_default().push(planned);
        }
        let mut hosts = Vec::new();
        for (host, vms) in by_host {
            hosts.push(async move {
                let requests = vms.iter().map(|it| it.request.clone()).collect();
                let previews = self.host_previews(&host, requests, deadline).await;
                for (PlannedVm { shown, .. }, preview) in vms.into_iter().zip(previews) {
                    if !preview.obstacles.is_empty() {
                        "blocked".clone_into(&mut shown.state);
                    }
                    shown.obstacles.extend(preview.obstacles);
                    shown.remarks.extend(preview.remarks);
                    shown.effects = preview.effects;
                }
            });
        }
        futures::future::join_all(hosts).await;
    }

    /// Starts what the plan restores. A VM whose job is refused does not keep the others from being
    /// restored.
    async fn start(&self, request: &rpc::RestoresRequest, plan: &mut Plan) -> Result<(), Status> {
        let mut turns = self.read(|state| JobOrdering::of(state, plan));
        for planned in &mut plan.vms {
            if planned.step != Step::Restore {
                continue;
            }
            let created = match self.read(|state| job(state, request, planned)) {
                Ok(mut job) => {
                    turns.place(&mut job, &planned.shown);
                    self.create(job).await
                }
                Err(refused) => Err(refused),
            };
            match created {
                Ok(job) => {
                    "started".clone_into(&mut planned.shown.state);
                    planned.shown.job = Some(job);
                }
                // The caller repeats the request at the next leader, which finds the jobs that were
                // created.
                Err(error) if leads_no_more(&error) => return Err(error),
                Err(error) => {
                    "blocked".clone_into(&mut planned.shown.state);
                    planned.shown.obstacles.push(error.message().to_owned());
                }
            }
        }
        Ok(())
    }

    fn with_jobs(&self, plan: Plan) -> rpc::RestoresPlan {
        let with_job = |mut planned: PlannedVm| {
            if let Step::UnderWay(job) | Step::There(Some(job)) = planned.step {
                planned.shown.job = self.job(job).ok();
            }
            planned.shown
        };
        rpc::RestoresPlan {
            restores: plan.vms.into_iter().map(with_job).collect(),
            volumes: plan.volumes,
        }
    }

    pub async fn restore_files(
        &self,
        request: rpc::RestoreFilesRequest,
    ) -> Result<rpc::Job, Status> {
        let job = self.read(|state| super::files::job(state, request))?;
        self.create(job).await
    }

    pub async fn restore_disk(&self, request: rpc::RestoreDiskRequest) -> Result<rpc::Job, Status> {
        let job = self.read(|state| super::disk::job(state, request))?;
        self.create(job).await
    }

    pub async fn plan_restores(
        &self,
        request: rpc::RestoresRequest,
    ) -> Result<rpc::RestoresPlan, Status> {
        let deadline = self.preview_deadline();
        let mut plan = self.plan_many(&request).await?;
        // Without options, the caller only looks for the recovery points.
        if !request.test && request.options.is_some_and(|options| !options.skip_preview) {
            self.preview_many(&mut plan, deadline).await;
        }
        Ok(self.with_jobs(plan))
    }

    pub async fn start_restores(
        &self,
        request: rpc::RestoresRequest,
    ) -> Result<rpc::RestoresPlan, Status> {
        let mut plan = self.plan_many(&request).await?;
        self.start(&request, &mut plan).await?;
        Ok(self.with_jobs(plan))
    }
}

fn leads_no_more(error: &Status) -> bool {
    let code = status::detail(error).map(|detail| detail.code);
    code.is_some_and(|code| code == NOT_LEADER.code || code == NO_LEADER.code)
}

/// The job that restores or tests a planned VM.
fn job(
    state: &State,
    request: &rpc::RestoresRequest,
    planned: &PlannedVm,
) -> Result<NewJob, Status> {
    let mut job = super::job(state, planned.request.clone())?;
    let Work::Restore(restore) = &mut job.work else { return Ok(job) };
    if request.test {
        let point = state.points.get(&restore.point);
        let reads = point.is_some_and(|point| {
            only_reads(state, point, &restore.host) && recovery_plan(state, point).is_none()
        });
        let test = TestRestoreRequest {
            point: restore.point,
            manifest: restore.manifest,
            host: restore.host.clone(),
            folder: restore.folder.clone(),
            boot: !request.disks_only && !reads,
        };
        return Ok(test_job(job.vm, None, test));
    }
    if restore.folder.is_empty() {
        restore.options.volume.clone_from(&planned.shown.volume);
    }
    Ok(job)
}

/// Puts the jobs of a plan into their order.
struct JobOrdering {
    /// Whether any restore waits for another one.
    ordered: bool,
    /// The id that all jobs share, once it is known.
    run: Option<JobId>,
}

impl JobOrdering {
    /// If an earlier call has created some of the jobs, the new ones join them.
    fn of(state: &State, plan: &Plan) -> Self {
        let earlier = plan.vms.iter().find_map(|planned| match planned.step {
            Step::UnderWay(job) => match &state.jobs.get(job)?.work {
                Work::Restore(restore) => restore.turn.as_ref().map(|turn| turn.run),
                _ => None,
            },
            _ => None,
        });
        let mut orders: Vec<_> = plan.vms.iter().map(|planned| planned.shown.order).collect();
        orders.sort_unstable();
        orders.dedup();
        Self { ordered: orders.len() > 1, run: earlier }
    }

    fn place(&mut self, job: &mut NewJob, planned: &rpc::PlannedRestore) {
        if let Work::Restore(restore) = &mut job.work
            && self.ordered
        {
            restore.turn = Some(RestoreOrder {
                run: *self.run.get_or_insert(job.id),
                order: planned.order.unwrap_or(u32::MAX),
                delay_ms: planned.delay_ms,
            });
        }
    }
}
