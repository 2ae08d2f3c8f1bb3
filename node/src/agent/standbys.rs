//! Surveys the standby VMs of this host, and reports them to the leader.

use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::Hypervisor;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::rpc::StandbyReports;
use outrider_proto::rpc::agent_up::What;
use tokio::sync::mpsc;

use super::Agent;
use crate::restore::standby::LocalStandbys;

const MIN_SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// Each standby costs a few calls to the hypervisor.
const INTERVAL_PER_STANDBY: Duration = Duration::from_millis(500);
/// A plan costs several times as many.
const SURVEYS_PER_PLAN: u32 = 5;

pub(super) fn start_surveys(agent: &Arc<Agent>, tasks: &TaskGroup) {
    let Some(hypervisor) =
        agent.source.hypervisor().filter(|it| it.standby_host().is_some()).cloned()
    else {
        return;
    };
    let (agent, stop) = (agent.clone(), tasks.token());
    let surveying = async move {
        let standbys = LocalStandbys {
            hypervisor,
            state_dir: agent.config.state_dir(),
            clock: agent.clock.clone(),
        };
        for number in (0..SURVEYS_PER_PLAN).cycle() {
            match standbys.survey_with(number == 0).await {
                Ok(all) => drop(agent.standbys.send_replace(StandbyReports { all })),
                Err(error) => tracing::warn!(%error, "cannot list the standby VMs; will retry"),
            }
            let count = agent.standbys.borrow().all.len() as u32;
            tokio::time::sleep(MIN_SURVEY_INTERVAL + INTERVAL_PER_STANDBY * count).await;
        }
    };
    tasks.spawn("standbys", async move {
        stop.run_until_cancelled(Box::pin(surveying)).await;
    });
}

/// Sends each new survey on one stream to the leader.
pub(super) async fn report(agent: &Agent, up: mpsc::Sender<What>) {
    if agent.source.feature(Hypervisor::standby_host).is_none() {
        return;
    }
    let (mut surveys, mut was_empty) = (agent.standbys.subscribe(), false);
    while surveys.changed().await.is_ok() {
        let reports = surveys.borrow_and_update().clone();
        let is_repeated = std::mem::replace(&mut was_empty, reports.all.is_empty()) && was_empty;
        if !is_repeated && up.send(What::Standbys(reports)).await.is_err() {
            return;
        }
    }
}
