//! One attempt of a job. The data takes the product's way to storage; the order of the calls is that of
//! the real agent.

use std::sync::Arc;
use std::time::Duration;

use outrider_proto::frame::Refusal;
use outrider_proto::ids::{ChunkId, LeaseEpoch, PgId, PointId, VmIncarnation, VmKey, WriterId};
use outrider_proto::role::Role;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::job_lease::Work;
use outrider_proto::rpc::{self, CommitOutcome, DutyState, agent_up};
use outrider_proto::seal::{DomainKeys, Sealer};
use outrider_proto::{error_code, status};
use outrider_storage_client::{BarrierError, JobAccess, JobStore, JobTicket};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::Agent;
use crate::storage::backup::{BackupInput, read_back, upload};
use crate::world::rpc::{Method, method};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long an attempt tries to reach a leader, or to store its data.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

type AttemptError = Box<dyn std::error::Error>;

struct Attempt<'a> {
    agent: &'a Agent,
    lease: &'a rpc::JobLease,
    vm: VmKey,
    store: JobStore,
    sealer: Sealer,
}

/// Returns whether the leader has recorded the end of the attempt.
pub(super) async fn run(agent: &Agent, lease: rpc::JobLease, ticket: JobTicket) -> bool {
    let (job, lease_epoch) =
        (lease.job_id.parse().expect("a job id"), LeaseEpoch(lease.lease_epoch));
    let keys = lease.keys.as_ref().and_then(|keys| DomainKeys::try_from(keys).ok());
    let writer = WriterId::of(agent.world.coordinators.fabric(), &agent.host);
    let attempt = Attempt {
        agent,
        lease: &lease,
        vm: lease.vm.as_ref().and_then(|vm| vm.try_into().ok()).expect("a VM"),
        store: agent.storage.open_job(JobAccess { job, ticket, lease_epoch }),
        sealer: Sealer::new(Arc::new(keys.expect("keys")), writer),
    };
    let result = attempt.work().await;
    let message = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
    if result.is_err() {
        agent
            .world
            .recorder
            .tell(format!("a job of {} fails on {}: {message}", lease.vm_name, agent.host));
    }
    let finish = rpc::FinishRequest {
        job_id: lease.job_id.clone(),
        lease_epoch: lease.lease_epoch,
        data_safe: result.is_ok(),
        host_clean: true,
        retry: result.is_err(),
        message,
        ..Default::default()
    };
    attempt.call(method!(AgentClient::finish), finish).await.is_ok()
}

impl Attempt<'_> {
    async fn work(&self) -> Result<(), AttemptError> {
        for task in &self.lease.duties {
            self.end_cleanup_task(task).await?;
        }
        match &self.lease.work {
            Some(Work::Backup(work)) => self.back_up(work).await,
            Some(Work::Restore(work)) => self.restore(work).await,
            _ => Ok(()),
        }
    }

    async fn back_up(&self, work: &rpc::BackupWork) -> Result<(), AttemptError> {
        let (job_id, lease_epoch) = (self.lease.job_id.clone(), self.lease.lease_epoch);
        let (attempt, checkpoint_name) = (self.lease.attempt, format!("{job_id}/{lease_epoch}"));
        let task = rpc::RecordDutyRequest {
            job_id: job_id.clone(),
            lease_epoch,
            attempt,
            checkpoint_name,
        };
        let task =
            self.call(method!(AgentClient::record_duty), task).await?.duty.unwrap_or_default();
        let result = async {
            let manifest = self.commit(work).await?;
            let binding = Some(rpc::Binding {
                point_id: work.point_id.clone(),
                manifest_id: manifest.to_string(),
                reference_point_id: task.duty_id.clone(),
                ..Default::default()
            });
            self.call(
                method!(AgentClient::bind),
                rpc::BindRequest { job_id, lease_epoch, binding },
            )
            .await?;
            Ok(())
        };
        let result = result.await;
        self.end_cleanup_task(&task).await?;
        result
    }

    /// Stores the checkpoint and commits it. Returns the manifest.
    async fn commit(&self, work: &rpc::BackupWork) -> Result<ChunkId, AttemptError> {
        let (Agent { world, host, clock, .. }, lease) = (self.agent, self.lease);
        let point: PointId = work.point_id.parse()?;
        let checkpoint =
            world.vms.checkpoint((host, self.vm.guid, &work.images), point, clock.unix_millis());
        let checkpoint = checkpoint.ok_or("the VM is not on this host")?;
        let input = BackupInput {
            job: self.store.access().job,
            point,
            vm: self.vm.clone(),
            incarnation: VmIncarnation(lease.incarnation),
            lease_epoch: LeaseEpoch(lease.lease_epoch),
            taken_unix_ms: checkpoint.taken_ms,
            disk: checkpoint.disk.clone(),
            sealer: self.sealer.clone(),
        };
        let stats = Some(checkpoint.stats());
        world.claims.backup_began(point, checkpoint);
        let (mut deadline, mut awaited_since) = (Instant::now() + RETRY_TIMEOUT, None);
        loop {
            let stored = match upload(&self.store, &input, &world.oracle).await {
                Ok(stored) => stored,
                Err(error) => {
                    if matches!(&error, BarrierError::Store(error) if error.refusal() == Some(Refusal::Full))
                    {
                        deadline = Instant::now() + RETRY_TIMEOUT;
                        self.report_lack_of_space(&mut awaited_since).await;
                    } else if Instant::now() >= deadline {
                        return Err(error.into());
                    } else {
                        awaited_since = None;
                    }
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            let request = rpc::CommitRequest {
                job_id: lease.job_id.clone(),
                lease_epoch: lease.lease_epoch,
                placement_epoch: lease.placement_epoch,
                point_id: work.point_id.clone(),
                manifest_id: stored.manifest_id.to_string(),
                windows: stored.windows,
                disks: stored.disks,
                root_receipts: stored.root_receipts,
                achieved: rpc::Consistency::Application.into(),
                kind: work.kind,
                stats,
                taken_unix_ms: input.taken_unix_ms,
                ..Default::default()
            };
            let reply = self.call(method!(AgentClient::commit), request).await?;
            match reply.outcome() {
                CommitOutcome::Committed => return Ok(stored.manifest_id),
                CommitOutcome::ReceiptsLacking if Instant::now() < deadline => {
                    world.recorder.reach("a commit lacked receipts");
                    let pgs = reply.lacking_pgs.iter().filter_map(|pg| u16::try_from(*pg).ok());
                    self.store.drop_claims(&pgs.map(PgId).collect::<Vec<_>>());
                    sleep(RETRY_INTERVAL).await;
                }
                _ => return Err(reply.reason.into()),
            }
        }
    }

    async fn report_lack_of_space(&self, awaited_since: &mut Option<Instant>) {
        let (job_id, lease_epoch) = (self.lease.job_id.clone(), self.lease.lease_epoch);
        let waits = "storage is full".to_owned();
        let progress = rpc::JobProgress { job_id, lease_epoch, waits, ..Default::default() };
        self.agent.send(agent_up::What::Progress(progress));
        self.agent.world.check_waiting_backup(&self.lease.job_id, awaited_since).await;
    }

    async fn restore(&self, work: &rpc::RestoreWork) -> Result<(), AttemptError> {
        let (world, lease) = (&self.agent.world, self.lease);
        let request = rpc::RaiseIncarnationRequest {
            job_id: lease.job_id.clone(),
            lease_epoch: lease.lease_epoch,
            vm: lease.vm.clone(),
            why: "a restore".to_owned(),
        };
        self.call(method!(AgentClient::raise_incarnation), request).await?;
        let disk = read_back(&self.store, &self.sealer, work.manifest_id.parse()?).await?;
        if let Some(instance) = world.claims.check_disk(work.point_id.parse()?, &disk) {
            world.recorder.reach("a point was restored");
            world.restore_vm(instance, &self.agent.host, disk);
        }
        Ok(())
    }

    async fn end_cleanup_task(&self, task: &rpc::Duty) -> Result<(), Status> {
        let request = rpc::UpdateDutyRequest {
            job_id: self.lease.job_id.clone(),
            lease_epoch: self.lease.lease_epoch,
            duty_id: task.duty_id.clone(),
            state: DutyState::Done.into(),
            ..Default::default()
        };
        self.call(method!(AgentClient::update_duty), request).await.map(drop)
    }

    /// Repeats the call while no leader answers it.
    async fn call<Q: Clone + 'static, A: 'static>(
        &self,
        method: Method<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let caller = (Role::Node, self.agent.host.as_str());
            let answer = self.agent.world.call(caller, method, request.clone()).await;
            let may_repeat = |error: &Status| {
                error.code() == Code::Unavailable
                    || status::detail(error)
                        .is_some_and(|detail| detail.code == error_code::NOT_LEADER.code)
            };
            if !answer.as_ref().is_err_and(may_repeat) || Instant::now() >= deadline {
                return answer;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
