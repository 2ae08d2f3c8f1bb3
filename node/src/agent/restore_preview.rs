//! Answers the leader's question what a restore or a failover would do on this host.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use outrider_hypervisor::lease::Lease;
use outrider_proto::ids::{JobId, LeaseEpoch, WriterId};
use outrider_proto::model::required;
use outrider_proto::rpc::{RestorePreview, RestorePreviewRequest};
use outrider_proto::seal::{DomainKeys, Sealer};
use outrider_proto::ticket;
use outrider_storage_client::JobAccess;

use super::Agent;
use crate::job::JobError;
use crate::restore::{PlanReadings, RestoreReader, hypervisor_of, preview, rollback, standby};

/// The leader has stopped waiting by then.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn answer(
    agent: Arc<Agent>,
    plan: Option<Arc<PlanReadings>>,
    request: RestorePreviewRequest,
) -> RestorePreview {
    let mut answer = RestorePreview { number: request.number, ..RestorePreview::default() };
    let checks = JobError::catch_panic(check(&agent, plan, &request, &mut answer).boxed());
    match tokio::time::timeout(PREVIEW_TIMEOUT, checks).await {
        Ok(Ok(Ok(()))) => {}
        Err(_) => {
            answer.unchecked = format!("its checks took over {} s", PREVIEW_TIMEOUT.as_secs());
        }
        Ok(Ok(Err(JobError::Risk(risk)))) => {
            answer.obstacles.push(risk.to_string());
            answer.risk_options.push(risk.option.trim_start_matches('-').to_owned());
        }
        Ok(Ok(Err(error))) if !error.retry() => answer.obstacles.push(error.to_string()),
        Ok(Ok(Err(error)) | Err(error)) => answer.unchecked = error.to_string(),
    }
    answer
}

async fn check(
    agent: &Agent,
    plan: Option<Arc<PlanReadings>>,
    request: &RestorePreviewRequest,
    answer: &mut RestorePreview,
) -> Result<(), JobError> {
    let config = &agent.config;
    let source = agent.source.cached();
    let hypervisor = hypervisor_of(&source, &config.name)?;
    let lease =
        Lease::granted(JobId::random(), LeaseEpoch(0), PREVIEW_TIMEOUT, false, agent.clock.clone());
    lease.renew(agent.clock.monotonic());
    let state_dir = config.state_dir();
    if let Some(work) = &request.standby {
        let reader = request.keys.as_ref().map(|_| reader(agent, request)).transpose()?;
        let host = (config.name.as_str(), state_dir.as_path(), &lease);
        match standby::preview(hypervisor, host, &request.standby_vm, reader.as_ref(), work).await {
            Ok(items) => answer.items = items,
            Err(error) => answer.obstacles.push(error.to_string()),
        }
        answer.items.extend(standby::missing_hook(&agent.commands, &config.name, work));
        return Ok(());
    }

    let reader = reader(agent, request)?;
    let readings = plan.unwrap_or_else(|| PlanReadings::new(&agent.source));
    if let Some(work) = &request.rollback {
        let hypervisor = hypervisor_of(&readings.source, &config.name)?;
        return rollback::preview(hypervisor, &state_dir, &reader, request, work, answer).await;
    }
    let host = preview::PreviewHost {
        hypervisor,
        readings: &readings,
        name: &config.name,
        state_dir: &state_dir,
        lease: &lease,
        trials: &agent.trials,
    };
    preview::run(host, &reader, request, answer).await
}

fn reader(agent: &Agent, request: &RestorePreviewRequest) -> Result<RestoreReader, JobError> {
    let keys =
        DomainKeys::try_from(required("RestorePreviewRequest", "keys", request.keys.as_ref())?)?;
    let sealer = Sealer::new(Arc::new(keys), WriterId::of(agent.fabric, &agent.config.name));
    let access = JobAccess {
        // Storage nodes refuse a ticket that names no job.
        job: ticket::job_of(&request.ticket).unwrap_or_else(JobId::random),
        ticket: request.ticket.clone().into(),
        lease_epoch: LeaseEpoch(0),
    };
    let store = Arc::new(agent.storage.open_job(access).with_keys(sealer.clone()));
    Ok(RestoreReader { store, sealer, pool: agent.pool.clone(), stats: Arc::default() })
}
