//! A host and a storage node without data. They let coordinators lease and commit backups.

use std::sync::Arc;
use std::time::Duration;

use outrider_api as api;
use outrider_client::Operator;
use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_proto::frame::Space;
use outrider_proto::ids::{
    ChunkId, FabricId, JobId, NodeIncarnation, PointId, SessionId, VmGuid, Window,
};
use outrider_proto::layout::Layout;
use outrider_proto::receipt::{NamedReceipt, PgReceipt, Receipt};
use outrider_proto::role::Role;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::agent_down::What;
use outrider_proto::rpc::job_lease::Work;
use outrider_proto::rpc::storage_registry_client::StorageRegistryClient;
use outrider_proto::rpc::{self, agent_up, storage_up};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use super::site::Site;

const REALM: &str = "power";
const HOST: &str = "hv1";
const NODE: &str = "s1";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Name of the VM that is backed up repeatedly.
pub(super) const VM: &str = "ledger";
const INCARNATION: u64 = 1;
/// How long one call searches for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The host, storage node and operator of one site.
pub(super) struct SiteClients {
    fabric: FabricId,
    vm: VmGuid,
    storage: Arc<Identity>,
    as_storage: LeaderClient,
    as_host: LeaderClient,
    as_operator: Operator,
}

impl SiteClients {
    pub(super) fn new(site: &Site, members: &[String], vm: VmGuid) -> Self {
        let client =
            |identity: &Arc<Identity>| LeaderClient::new(members.to_vec(), Arc::clone(identity));
        let storage = Arc::new(site.identity(Role::Storage, NODE));
        Self {
            fabric: site.ca.fabric().parse().expect("an id"),
            vm,
            as_storage: client(&storage),
            as_host: client(&Arc::new(site.identity(Role::Node, HOST))),
            as_operator: Operator::new(
                members.to_vec(),
                Arc::new(site.identity(Role::Operator, "backup")),
                LEADER_TIMEOUT,
            ),
            storage,
        }
    }

    /// Backs up the VM `times` times. Calls `committed` with each point as soon as its commit is
    /// acknowledged.
    pub(super) async fn back_up(&self, times: usize, committed: impl Fn(PointId)) {
        let asking = async {
            loop {
                // The request fails while a backup runs, and before the VM is registered.
                let run = api::BackupRequest { vm: VM.to_owned(), ..Default::default() };
                let _ = self.as_operator.run_backup(run).await;
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        let (points, mut done) = mpsc::channel(1);
        let working = async {
            loop {
                if let Err(status) = self.work(&points).await {
                    self.as_host.learn(&status);
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        let counting = async {
            for _ in 0..times {
                committed(done.recv().await.expect("the host works on"));
            }
        };
        tokio::select! {
            () = counting => {}
            () = asking => {}
            () = working => {}
            () = self.register() => {}
        }
    }

    /// Keeps the storage node attached.
    async fn register(&self) {
        let node = rpc::StorageNode {
            name: NODE.to_owned(),
            // No process listens on this port.
            addresses: vec!["127.0.0.1:9".to_owned()],
            zone: NODE.to_owned(),
            capacity_bytes: 1 << 40,
            receipt_key: self.storage.signing_key().public_key().to_vec(),
            incarnation: INCARNATION,
            online: true,
        };
        loop {
            let (up, messages) = mpsc::channel(8);
            let hello = rpc::StorageHello {
                node: Some(node.clone()),
                version: env!("CARGO_PKG_VERSION").into(),
                ..Default::default()
            };
            let hello = rpc::StorageUp { what: Some(storage_up::What::Hello(hello)) };
            up.send(hello).await.expect("there is room");
            let attached = async {
                let channel = self.as_storage.channel().await?;
                let mut client = StorageRegistryClient::new(channel);
                let mut down = client.attach(ReceiverStream::new(messages)).await?.into_inner();
                while down.message().await?.is_some() {}
                Ok::<_, Status>(())
            };
            if let Err(status) = attached.await {
                self.as_storage.learn(&status);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Attaches as the host, and runs the jobs that it gets until the stream ends.
    async fn work(&self, points: &mpsc::Sender<PointId>) -> Result<(), Status> {
        let (up, messages) = mpsc::channel(8);
        let say = async |what| up.send(rpc::AgentUp { what: Some(what) }).await.expect("room");
        say(agent_up::What::Hello(rpc::Hello {
            host: HOST.to_owned(),
            realm: REALM.to_owned(),
            version: env!("CARGO_PKG_VERSION").into(),
            hypervisor: "hyperv".to_owned(),
            boot_id: rand::random(),
            host_started_unix_ms: 0,
            renews_tickets: true,
            capabilities: None,
        }))
        .await;
        say(agent_up::What::Inventory(rpc::Inventory {
            vms: vec![self.facts()],
            nodes_up: vec![HOST.to_owned()],
            nodes_down: Vec::new(),
        }))
        .await;
        let mut client = AgentClient::new(self.as_host.channel().await?);
        let mut down: Streaming<rpc::AgentDown> =
            client.attach(ReceiverStream::new(messages)).await?.into_inner();
        let mut heartbeats = tokio::time::interval(HEARTBEAT_INTERVAL);
        let mut heartbeat = rpc::Heartbeat::default();
        loop {
            let message = tokio::select! {
                message = down.message() => message?,
                _ = heartbeats.tick() => {
                    heartbeat.beat += 1;
                    let what = Some(agent_up::What::Heartbeat(heartbeat.clone()));
                    // The answers show whether the stream has ended.
                    let _ = up.try_send(rpc::AgentUp { what });
                    continue;
                }
            };
            let Some(message) = message else { return Ok(()) };

            if let Some(What::Lease(lease)) = message.what
                && let Err(status) = self.carry_out(&lease, points).await
            {
                // The coordinator will lease the job again.
                println!("job {}: {}", lease.job_id, status.message());
                return Err(status);
            }
        }
    }

    /// Makes each call of a backup to the coordinators.
    async fn carry_out(
        &self,
        lease: &rpc::JobLease,
        points: &mpsc::Sender<PointId>,
    ) -> Result<(), Status> {
        let (job_id, lease_epoch) = (lease.job_id.clone(), lease.lease_epoch);
        if let Some(Work::Backup(work)) = &lease.work {
            let duty = rpc::RecordDutyRequest {
                job_id: job_id.clone(),
                lease_epoch,
                attempt: lease.attempt,
                checkpoint_name: format!("outrider {job_id} {}", lease.attempt),
            };
            let duty = self.call(duty, async |mut c, request| c.record_duty(request).await).await?;
            let commit = self.commit(lease, &work.point_id);
            let reply = self.call(commit, async |mut c, request| c.commit(request).await).await?;
            if reply.outcome() != rpc::CommitOutcome::Committed {
                return Err(Status::aborted(reply.reason));
            }
            let _ = points.send(work.point_id.parse().expect("an id")).await;
            let removed = rpc::UpdateDutyRequest {
                job_id: job_id.clone(),
                lease_epoch,
                duty_id: duty.duty.map(|duty| duty.duty_id).unwrap_or_default(),
                state: rpc::DutyState::Done.into(),
                ..Default::default()
            };
            self.call(removed, async |mut c, request| c.update_duty(request).await).await?;
        }
        let finish = rpc::FinishRequest {
            job_id,
            lease_epoch,
            data_safe: true,
            host_clean: true,
            ..Default::default()
        };
        self.call(finish, async |mut c, request| c.finish(request).await).await.map(drop)
    }

    /// A commit of one small window and a root record, with the storage node's receipts.
    fn commit(&self, lease: &rpc::JobLease, point_id: &str) -> rpc::CommitRequest {
        let point: PointId = point_id.parse().expect("an id");
        let job: JobId = lease.job_id.parse().expect("an id");
        let mut manifest = [0; 32];
        manifest[..16].copy_from_slice(&point.to_bytes());
        let (manifest, session) = (ChunkId(manifest), SessionId::random());
        let layout = Layout::try_from(lease.layout.as_ref().expect("a layout")).expect("a layout");
        let pg = layout.pg_of(&manifest).expect("PGs");
        let (fabric, node) = (self.fabric, NODE.to_owned());
        let (incarnation, key) = (NodeIncarnation(INCARNATION), self.storage.signing_key());
        let receipt = Receipt {
            fabric,
            job,
            session,
            window: Window(1),
            node: node.clone(),
            incarnation,
            layout_epoch: layout.epoch,
            pgs: vec![PgReceipt { pg, puts_through: 1, haves: 0 }],
        };
        let root = NamedReceipt {
            fabric,
            node,
            incarnation,
            space: Space::Root as u8,
            key: point.to_bytes().to_vec(),
            id: ChunkId([5; 32]),
        };
        let claim = rpc::WindowClaim {
            session: session.to_string(),
            window: 1,
            pg: vec![pg.0.into()],
            puts: vec![1],
            haves: vec![0],
            receipt: vec![receipt.sign(key.pair())],
        };
        rpc::CommitRequest {
            job_id: lease.job_id.clone(),
            lease_epoch: lease.lease_epoch,
            placement_epoch: lease.placement_epoch,
            point_id: point_id.to_owned(),
            manifest_id: manifest.to_string(),
            windows: vec![claim],
            root_receipts: vec![root.sign(key.pair())],
            achieved: rpc::Consistency::Application.into(),
            kind: rpc::BackupKind::Full.into(),
            taken_unix_ms: 1,
            checkpoint_id: "checkpoint".to_owned(),
            ..Default::default()
        }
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
            .as_host
            .call(LEADER_TIMEOUT, |channel| call(AgentClient::new(channel), request.clone()));
        Ok(answer.await?.into_inner())
    }

    fn facts(&self) -> rpc::VmFacts {
        rpc::VmFacts {
            vm: Some(rpc::VmKey {
                realm: REALM.to_owned(),
                guid: self.vm.to_string(),
                role: rpc::VmRole::Primary.into(),
            }),
            name: VM.to_owned(),
            state: "running".to_owned(),
            clustered: true,
            cluster_owner: HOST.to_owned(),
            generation: 2,
            config_version: "9.0".to_owned(),
            disks: Vec::new(),
            realized: true,
            ..rpc::VmFacts::default()
        }
    }
}
