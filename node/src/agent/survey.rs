//! Surveys for the leader, one at a time, in the order of the requests. The stream continues
//! meanwhile.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Hypervisor, HypervisorError, VmSearchResult};
use outrider_proto::ids::{JobId, LeaseEpoch, VmGuid};
use outrider_proto::rpc;

use super::Agent;
use super::messages::MessageEncoder;
use crate::job::JobError;
use crate::restore::{hypervisor_of, in_place, kept_folders, left_files};

/// Maximum number of queued requests. The leader repeats those that were dropped.
const MAX_QUEUED_REQUESTS: usize = 16;

/// How long the start of a VM may take.
const VM_START_TIMEOUT: Duration = Duration::from_secs(60);

/// The surveys of one stream.
pub(super) struct SurveyQueue {
    agent: Arc<Agent>,
    waiting: VecDeque<rpc::SurveyRequest>,
    running: Option<BoxFuture<'static, rpc::Survey>>,
}

impl SurveyQueue {
    pub(super) fn new(agent: &Arc<Agent>) -> Self {
        Self { agent: agent.clone(), waiting: VecDeque::new(), running: None }
    }

    /// Queues a request.
    pub(super) fn submit(&mut self, question: rpc::SurveyRequest) {
        if self.waiting.len() < MAX_QUEUED_REQUESTS {
            self.waiting.push_back(question);
        }
    }

    /// The next answer; pending while there is no request.
    ///
    /// # Cancel safety
    /// Cancel safe: a survey that has begun continues with the next call.
    pub(super) async fn next(&mut self) -> rpc::Survey {
        if self.running.is_none()
            && let Some(question) = self.waiting.pop_front()
        {
            self.running = Some(survey(self.agent.clone(), question).boxed());
        }
        match &mut self.running {
            Some(running) => {
                let answer = running.await;
                self.running = None;
                answer
            }
            None => std::future::pending().await,
        }
    }
}

async fn survey(agent: Arc<Agent>, question: rpc::SurveyRequest) -> rpc::Survey {
    let number = question.number;
    let started = !question.start.is_empty();
    if started && let Err(error) = start(&agent, &question.start).await {
        return rpc::Survey { number, error, ..rpc::Survey::default() };
    }

    let mut survey = rpc::Survey { number, started, ..rpc::Survey::default() };

    // They come first, because a hidden disk may make the rest fail.
    match unfinished_writes(&agent).await {
        Ok(writes) => survey.unfinished_writes = writes,
        Err(error) => survey.error = format!("cannot list the unfinished writes: {error}"),
    }

    match agent.source.artifacts().await {
        Ok(vms) => {
            let wire = MessageEncoder { realm: agent.config.realm.clone() };
            survey.vms = vms.into_iter().map(|vm| wire.artifacts(vm)).collect();
            survey.search = search(&agent, &question.sought).await;
            if let Err(error) = add_restore_files(&agent, &question.discard, &mut survey).await {
                survey.error = error.to_string();
            }
        }
        Err(e) => {
            tracing::warn!(error = %e, "cannot scan for orphaned checkpoints");
            survey.error = e.to_string();
        }
    }
    survey
}

/// Lists what rollbacks and failbacks have left, and has the agent settle it. The record of a write
/// may have arrived with a VM from another host.
async fn unfinished_writes(agent: &Agent) -> Result<Vec<rpc::UnfinishedWrite>, JobError> {
    let Some(hypervisor) = agent.source.hypervisor() else { return Ok(Vec::new()) };

    let writes = in_place::unfinished(hypervisor, &agent.config.state_dir()).await?;
    if !writes.is_empty() {
        agent.write_interrupted.notify_one();
    }

    let wire = MessageEncoder { realm: agent.config.realm.clone() };
    Ok(writes.into_iter().map(|write| wire.unfinished_write(write)).collect())
}

/// Adds the files that restores have left. A host without a hypervisor has none.
async fn add_restore_files(
    agent: &Agent,
    discard: &[String],
    survey: &mut rpc::Survey,
) -> Result<(), JobError> {
    let Ok(hypervisor) = hypervisor_of(&agent.source, &agent.config.name) else { return Ok(()) };
    let state_dir = agent.config.state_dir();

    survey.restore_folders = kept_folders::survey(hypervisor.as_ref(), &state_dir, discard).await?;
    survey.left_files = left_files::survey(hypervisor.as_ref(), &state_dir, discard).await?;
    Ok(())
}

/// Starts a VM at an operator's request.
async fn start(agent: &Agent, vm: &str) -> Result<(), String> {
    let vm: VmGuid = vm.parse().map_err(|_| format!("{vm:?} is not the GUID of a VM"))?;
    // No job works on the VM, so there is no lease that another host could have got.
    let clock = agent.clock.clone();
    let lease = Lease::granted(JobId::random(), LeaseEpoch(0), VM_START_TIMEOUT, false, clock);
    lease.renew(agent.clock.monotonic());
    tracing::info!(%vm, "starting a VM at an operator's request");
    let hypervisor =
        hypervisor_of(&agent.source, &agent.config.name).map_err(|error| error.to_string())?;
    hypervisor.start_vm(&lease, vm).await.map_err(|error| error.to_string())
}

/// Finds traces on this host of VMs that no host reports; `None` when the hypervisor cannot give a
/// certain answer.
async fn search(agent: &Agent, sought: &[String]) -> Option<rpc::Search> {
    if sought.is_empty() {
        return None;
    }
    let vms: Vec<VmGuid> = sought.iter().map(|vm| vm.parse().ok()).collect::<Option<_>>()?;
    let hypervisor = agent.source.hypervisor()?;
    let answer = match hypervisor.cluster() {
        Some(cluster) => cluster.search(&vms).await,
        None => search_definitions(hypervisor.as_ref(), &vms).await,
    };
    match answer {
        Ok(found) => found.map(|found| rpc::Search {
            found: found.vms.iter().map(ToString::to_string).collect(),
            cluster_hosts: found.cluster_hosts,
        }),
        Err(e) => {
            tracing::warn!(error = %e, "cannot determine whether missing VMs are on this host");
            None
        }
    }
}

/// For a hypervisor without a cluster database. One that lists only running VMs proves nothing.
async fn search_definitions(
    hypervisor: &dyn Hypervisor,
    sought: &[VmGuid],
) -> Result<Option<VmSearchResult>, HypervisorError> {
    if !hypervisor.capabilities().lists_stopped_vms {
        return Ok(None);
    }

    let mut result = VmSearchResult::default();
    for &vm in sought {
        match hypervisor.local_vm(vm).await {
            Ok(_) => result.vms.push(vm),
            Err(error) if error.is_absent() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Some(result))
}
