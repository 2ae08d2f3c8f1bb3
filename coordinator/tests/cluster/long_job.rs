//! A job with tens of thousands of barriers, during a change of leader and restarts of storage
//! nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_proto::frame::{Presence, Space};
use outrider_proto::ids::{
    ChunkId, DomainId, KeyEpoch, LeaseEpoch, PgId, PointId, VmGuid, WriterId,
};
use outrider_proto::record::{Kind, Record};
use outrider_proto::role::Role;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::{self, CommitOutcome, job_lease::Work};
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use outrider_storage_client::memory::{MemoryTier, MemoryTransport};
use outrider_storage_client::{ClaimFolder, JobAccess, JobStore, Limits, StoreClient};
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::fabric::Fabric;
use crate::fake::{self, Agent, eventually};

const BARRIERS: u32 = 20_000;
/// The product's default. The job renews it only between barriers, which take longer on busy processors.
const LEASE: Duration = Duration::from_secs(30);
/// Small, so that claims are folded as often as in a job that is a hundred times as long.
const FOLD_AT: usize = 64 << 10;

/// Folds claims at the last connected coordinator. Without an answer, the claims are kept.
struct Folds {
    client: watch::Receiver<AgentClient<Channel>>,
    lease: rpc::JobLease,
}

#[async_trait]
impl ClaimFolder for Folds {
    async fn fold(&self, windows: Vec<rpc::WindowClaim>) -> Option<rpc::WindowClaim> {
        let request = rpc::FoldClaimsRequest {
            job_id: self.lease.job_id.clone(),
            lease_epoch: self.lease.lease_epoch,
            windows,
        };
        let mut client = self.client.borrow().clone();
        client.fold_claims(request).await.ok()?.into_inner().window
    }
}

fn record(n: u32) -> Record {
    let keys = DomainKeys {
        domain: DomainId::from_bytes([1; 16]),
        id_key: Key32([2; 32]),
        data_keys: BTreeMap::from([(KeyEpoch(1), Key32([3; 32]))]),
        current: KeyEpoch(1),
    };
    let sealer = Sealer::new(Arc::new(keys), WriterId([4; 16]));
    let plain = n.to_le_bytes();
    sealer.seal(Kind::Data, sealer.chunk_id(&plain), &[], &plain).expect("sealed")
}

async fn client(fabric: &Fabric) -> AgentClient<Channel> {
    let leader = fabric.leader().await;
    AgentClient::new(fabric.channel(leader, &fabric.identity(Role::Node, "hv1")).await)
}

async fn register(fabric: &Fabric, tier: &MemoryTier) -> Vec<fake::Registered> {
    let mut streams = Vec::new();
    for node in rpc::Layout::from(&tier.layout()).nodes {
        let name = node.name.clone();
        streams.push(
            eventually("the storage node attaches", async || {
                fake::register(fabric, &name, node.clone()).await.ok()
            })
            .await,
        );
    }
    streams
}

struct Job {
    store: JobStore,
    ids: Vec<ChunkId>,
}

impl Job {
    async fn barriers(&mut self, agent: &Agent, numbers: std::ops::Range<u32>) {
        for n in numbers {
            if n % 64 == 0 {
                agent.beat(u64::from(n)).await;
            }
            let record = record(n);
            self.ids.push(record.id());
            self.store.put(record).await.expect("taken");
            self.store.barrier().await.expect("durable");
        }
    }

    /// Size of the receipts that the commit would send, bytes.
    fn claimed(&self) -> usize {
        self.store.claims().iter().flat_map(|c| &c.receipt).map(Vec::len).sum()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tens_of_thousands_of_barriers_commit_and_a_void_receipt_among_them_is_found() {
    let mut fabric = Fabric::start_with(3, None, LEASE).await;
    let tier = MemoryTier::of_fabric(fabric.id, 3, 64, 3, 2);
    let mut first = register(&fabric, &tier).await;
    let (_keep, layout) = watch::channel(fake::next_layout(&mut first[0].1).await);
    let mut hv1 = Agent::attach(&fabric, "hv1", 1).await;
    let vm = VmGuid::random();
    hv1.inventory(&[("db", vm, "hv1")]).await;
    fabric.vm_on("db", "hv1").await;
    fabric.back_up("db").await.expect("runs");
    let lease = hv1.lease().await;
    let Some(Work::Backup(work)) = lease.work.clone() else { panic!("no backup") };

    let (connected, at_leader) = watch::channel(client(&fabric).await);
    let limits = Limits { fold_claims: FOLD_AT, ..Limits::default() };
    let stores = StoreClient::over(Arc::new(MemoryTransport(Arc::clone(&tier))), layout, limits);
    let access = JobAccess {
        job: lease.job_id.parse().expect("an id"),
        ticket: lease.ticket.clone().into(),
        lease_epoch: LeaseEpoch(lease.lease_epoch),
    };
    let folds = Folds { client: at_leader, lease: lease.clone() };
    let mut job = Job { store: stores.open_long_job(access, Arc::new(folds)), ids: Vec::new() };

    job.barriers(&hv1, 0..BARRIERS / 2).await;
    assert!(job.claimed() < 2 * FOLD_AT, "{} bytes after half of them", job.claimed());

    let old = fabric.leader().await;
    fabric.stop(old).await;
    hv1 = Agent::attach(&fabric, "hv1", 1).await;
    hv1.inventory(&[("db", vm, "hv1")]).await;
    let still = hv1.lease().await;
    assert_eq!((still.job_id, still.lease_epoch), (lease.job_id.clone(), lease.lease_epoch));
    connected.send_replace(client(&fabric).await);
    drop(first);
    let second = register(&fabric, &tier).await;
    job.barriers(&hv1, BARRIERS / 2..BARRIERS).await;
    assert!(job.claimed() < 2 * FOLD_AT, "{} bytes in the end", job.claimed());

    let manifest = *job.ids.last().expect("there are some");
    let point: PointId = work.point_id.parse().expect("an id");
    let mut request = fake::commit_request(&lease, &work.point_id, manifest);
    let key = point.to_bytes().to_vec();
    let commit = async |agent: &mut Agent, job: &Job, request: &mut rpc::CommitRequest| {
        // The next attempt reconnects to restarted nodes.
        let root = eventually("the root record is kept", async || {
            job.store.put_named(Space::Root, key.clone(), 1, record(0)).await.ok()
        });
        request.root_receipts = root.await.iter().map(|r| r.to_vec()).collect();
        request.windows = job.store.claims();
        agent.commit(request.clone()).await.expect("answers")
    };

    // Two of three nodes restart. Their receipts are void, and every window depends on at least one
    // of them.
    tier.restart("s1");
    tier.restart("s2");
    drop(second);
    let _third = register(&fabric, &tier).await;
    let reply = commit(&mut hv1, &job, &mut request).await;
    assert_eq!(reply.outcome(), CommitOutcome::ReceiptsLacking, "{reply:?}");
    let pgs: Vec<PgId> = reply.lacking_pgs.iter().map(|pg| PgId(*pg as u16)).collect();
    assert_eq!(pgs.len(), 64, "every PG had a window that rests on them");
    job.store.drop_claims(&pgs);
    let asked = eventually("storage answers", async || job.store.have(&job.ids).await.ok());
    let answers = asked.await;
    assert!(answers.iter().all(|answer| *answer == Presence::Yes), "nothing is lost");
    job.store.barrier().await.expect("confirmed again");
    let reply = commit(&mut hv1, &job, &mut request).await;
    assert_eq!(reply.outcome(), CommitOutcome::Committed, "{reply:?}");
    fabric.shutdown().await;
}
