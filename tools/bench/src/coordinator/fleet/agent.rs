//! One simulated agent.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_proto::ids::{ChunkId, PointId};
use outrider_proto::layout::Layout;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::agent_down::What;
use outrider_proto::rpc::job_lease::Work;
use outrider_proto::rpc::{self, agent_up, vm_change};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use super::{FleetState, REALM, name_of};
use outrider_terminal::CommandError;

/// Delay before the next attempt to attach; the minimum that real agents use.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// How long a call searches for the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Polling interval for the result of a claim. It is short compared with the target, but long
/// enough that polling adds little load.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct SimulatedAgent {
    host: u32,
    name: String,
    leader: LeaderClient,
    world: Arc<FleetState>,
    /// The sending half of the stream, and when it was opened.
    up: Mutex<Option<(mpsc::Sender<rpc::AgentUp>, Instant)>>,
}

impl SimulatedAgent {
    pub(super) fn new(
        host: u32,
        members: &[String],
        identity: Arc<Identity>,
        world: Arc<FleetState>,
    ) -> Self {
        let leader = LeaderClient::new(members.to_vec(), identity);
        Self { host, name: name_of(host), leader, world, up: Mutex::default() }
    }

    /// Attaches, works, and attaches again after a disconnect, until it is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            match self.attach().await {
                Ok(down) => self.serve(down).await,
                Err(status) => {
                    self.leader.learn(&status);
                }
            }
            self.up.lock().take();
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    async fn attach(&self) -> Result<Streaming<rpc::AgentDown>, Status> {
        let (up, messages) = mpsc::channel(256);
        let hello = agent_up::What::Hello(rpc::Hello {
            host: self.name.clone(),
            realm: REALM.into(),
            version: env!("CARGO_PKG_VERSION").into(),
            hypervisor: "hyperv".into(),
            boot_id: 1,
            host_started_unix_ms: 0,
            renews_tickets: true,
            capabilities: None,
        });
        let closed = |_| Status::internal("the stream closed");
        up.send(rpc::AgentUp { what: Some(hello) }).await.map_err(closed)?;
        let mut client = AgentClient::new(self.leader.channel().await?);
        let down = client.attach(ReceiverStream::new(messages)).await?.into_inner();
        let own = |(vm, place): (usize, &std::sync::atomic::AtomicU32)| {
            (place.load(Ordering::Relaxed) == self.host).then(|| self.facts(vm))
        };
        let inventory = rpc::Inventory {
            vms: self.world.places.iter().enumerate().filter_map(own).collect(),
            nodes_up: vec![self.name.clone()],
            nodes_down: Vec::new(),
        };
        let inventory = agent_up::What::Inventory(inventory);
        up.send(rpc::AgentUp { what: Some(inventory) }).await.map_err(closed)?;
        *self.up.lock() = Some((up, Instant::now()));
        Ok(down)
    }

    async fn serve(self: &Arc<Self>, mut down: Streaming<rpc::AgentDown>) {
        let mut jobs = JoinSet::new();
        let mut beats = tokio::time::interval(Duration::from_secs(5));
        let mut beat = 0;
        loop {
            let message = tokio::select! {
                _ = beats.tick() => {
                    beat += 1;
                    self.say(agent_up::What::Heartbeat(rpc::Heartbeat { beat, ..Default::default() })).await;
                    continue;
                }
                Some(_) = jobs.join_next() => continue,
                message = down.message() => message,
            };
            match message {
                Ok(Some(message)) => {
                    if let Some(What::Lease(lease)) = message.what {
                        jobs.spawn(Arc::clone(self).back_up(lease));
                    }
                }
                Ok(None) | Err(_) => return,
            }
        }
    }

    async fn say(&self, what: agent_up::What) {
        let up = self.up.lock().as_ref().map(|(up, _)| up.clone());
        if let Some(up) = up {
            // Without a stream, the next inventory reports it.
            let _ = up.send(rpc::AgentUp { what: Some(what) }).await;
        }
    }

    pub(super) fn attached_since(&self, moment: Instant) -> bool {
        self.up.lock().as_ref().is_some_and(|(up, at)| *at >= moment && !up.is_closed())
    }

    /// Reports that the VM now runs on this host. Returns how long the leader took to accept that,
    /// or `None` after a timeout.
    pub(super) async fn take_over(&self, vm: usize, source: &Self) -> Option<Duration> {
        self.world.places[vm].store(self.host, Ordering::Relaxed);
        let claimed = Instant::now();
        let change = |what| agent_up::What::Change(rpc::VmChange { what: Some(what) });
        self.say(change(vm_change::What::Seen(self.facts(vm)))).await;
        source.say(change(vm_change::What::Gone(self.key(vm)))).await;
        while claimed.elapsed() < LEADER_TIMEOUT {
            // The coordinator answers this call only for the host that has the VM.
            let asked = rpc::AskRequest {
                job_id: String::new(),
                vm: Some(self.key(vm)),
                ..Default::default()
            };
            let answer =
                self.call(asked, async |mut client, request| client.ask(request).await).await;
            if answer.is_ok() {
                return Some(claimed.elapsed());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Backs up a VM without data, with each call that a real backup makes to the coordinator.
    async fn back_up(self: Arc<Self>, lease: rpc::JobLease) {
        // On an error the lease was superseded or the leader is gone. The coordinator then leases
        // the job again.
        if let Ok(commit) = self.steps(&lease).await {
            let _ = self.world.commits.send(commit).await;
        }
    }

    async fn steps(&self, lease: &rpc::JobLease) -> Result<Duration, CommandError> {
        let Some(Work::Backup(work)) = &lease.work else {
            return Err(CommandError::new("no backup"));
        };
        let (job_id, lease_epoch) = (lease.job_id.clone(), lease.lease_epoch);
        let duty = rpc::RecordDutyRequest {
            job_id: job_id.clone(),
            lease_epoch,
            attempt: lease.attempt,
            checkpoint_name: format!("outrider {job_id} {}", lease.attempt),
        };
        let duty = self.call(duty, async |mut c, request| c.record_duty(request).await).await?;
        let step = |state: rpc::DutyState| rpc::UpdateDutyRequest {
            job_id: job_id.clone(),
            lease_epoch,
            duty_id: duty.duty.as_ref().map(|duty| duty.duty_id.clone()).unwrap_or_default(),
            state: state.into(),
            ..Default::default()
        };
        let created = step(rpc::DutyState::Created);
        self.call(created, async |mut c, request| c.update_duty(request).await).await?;

        let point: PointId = work.point_id.parse()?;
        let mut manifest = [0; 32];
        manifest[..16].copy_from_slice(&point.to_bytes());
        let manifest = ChunkId(manifest);
        let layout = lease.layout.as_ref().ok_or_else(|| CommandError::new("no layout"))?;
        let layout = Layout::try_from(layout)?;
        let (claim, roots) = self.world.signers.sign(&layout, job_id.parse()?, point, manifest);
        let commit = rpc::CommitRequest {
            job_id: job_id.clone(),
            lease_epoch,
            placement_epoch: lease.placement_epoch,
            point_id: work.point_id.clone(),
            manifest_id: manifest.to_string(),
            windows: vec![claim],
            root_receipts: roots,
            achieved: rpc::Consistency::Application.into(),
            kind: rpc::BackupKind::Full.into(),
            taken_unix_ms: 1,
            checkpoint_id: "checkpoint".into(),
            ..Default::default()
        };
        let asked = Instant::now();
        let reply = self.call(commit, async |mut c, request| c.commit(request).await).await?;
        let took = asked.elapsed();
        if reply.outcome() != rpc::CommitOutcome::Committed {
            return Err(CommandError::new(reply.reason));
        }
        let binding = rpc::Binding {
            point_id: work.point_id.clone(),
            manifest_id: manifest.to_string(),
            reference_point_id: "reference point".into(),
            ..Default::default()
        };
        let bind = rpc::BindRequest { job_id: job_id.clone(), lease_epoch, binding: Some(binding) };
        self.call(bind, async |mut c, request| c.bind(request).await).await?;
        let done = step(rpc::DutyState::Done);
        self.call(done, async |mut c, request| c.update_duty(request).await).await?;
        let finish = rpc::FinishRequest {
            job_id: job_id.clone(),
            lease_epoch,
            data_safe: true,
            host_clean: true,
            ..Default::default()
        };
        self.call(finish, async |mut c, request| c.finish(request).await).await?;
        Ok(took)
    }

    async fn call<Q: Clone, A, Fut>(
        &self,
        request: Q,
        call: impl Fn(AgentClient<Channel>, Q) -> Fut,
    ) -> Result<A, Status>
    where
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        let answer = self
            .leader
            .call(LEADER_TIMEOUT, |channel| call(AgentClient::new(channel), request.clone()));
        Ok(answer.await?.into_inner())
    }

    fn key(&self, vm: usize) -> rpc::VmKey {
        rpc::VmKey {
            realm: REALM.into(),
            guid: self.world.guids[vm].to_string(),
            role: rpc::VmRole::Primary.into(),
        }
    }

    fn facts(&self, vm: usize) -> rpc::VmFacts {
        let disk = |disk: u32| rpc::DiskIdentity {
            disk_id: uuid::Uuid::from_u128((vm as u128) << 32 | u128::from(disk)).to_string(),
            size_bytes: 64 << 30,
            slot: format!("scsi 0:{disk}"),
        };
        rpc::VmFacts {
            vm: Some(self.key(vm)),
            name: format!("vm-{vm:06}"),
            state: "running".into(),
            clustered: true,
            cluster_owner: self.name.clone(),
            generation: 2,
            config_version: "9.0".into(),
            disks: vec![disk(0), disk(1)],
            realized: true,
            ..rpc::VmFacts::default()
        }
    }
}
