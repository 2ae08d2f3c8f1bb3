//! Tests the folding of claims during a job, with storage nodes in memory and a simulated leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use outrider_proto::ids::{
    ChunkId, DomainId, JobId, KeyEpoch, LeaseEpoch, PgId, SessionId, WriterId,
};
use outrider_proto::record::{Kind, Record};
use outrider_proto::rpc::WindowClaim;
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use outrider_storage_client::memory::{MemoryTier, MemoryTransport};
use outrider_storage_client::{ClaimFolder, JobAccess, JobStore, JobTicket, Limits, StoreClient};
use tokio::sync::{mpsc, oneshot, watch};

type Asked = (Vec<WindowClaim>, oneshot::Sender<Option<WindowClaim>>);

/// Passes each request on to the test, which answers it.
struct Played(mpsc::Sender<Asked>);

#[async_trait]
impl ClaimFolder for Played {
    async fn fold(&self, windows: Vec<WindowClaim>) -> Option<WindowClaim> {
        let (answer, answered) = oneshot::channel();
        self.0.send((windows, answer)).await.ok()?;
        answered.await.ok()?
    }
}

fn store(limits: Limits) -> (JobStore, mpsc::Receiver<Asked>, impl Sized) {
    let tier = MemoryTier::new(3, 16, 3, 2);
    let (sender, layout) = watch::channel(tier.layout());
    let client = StoreClient::over(Arc::new(MemoryTransport(tier)), layout, limits);
    let access = JobAccess {
        job: JobId::random(),
        ticket: JobTicket::default(),
        lease_epoch: LeaseEpoch(1),
    };
    let (asks, asked) = mpsc::channel(1);
    (client.open_long_job(access, Arc::new(Played(asks))), asked, (client, sender))
}

async fn put(store: &JobStore, numbers: std::ops::Range<u32>) -> Vec<ChunkId> {
    let keys = DomainKeys {
        domain: DomainId::from_bytes([1; 16]),
        id_key: Key32([2; 32]),
        data_keys: BTreeMap::from([(KeyEpoch(1), Key32([3; 32]))]),
        current: KeyEpoch(1),
    };
    let sealer = Sealer::new(Arc::new(keys), WriterId([4; 16]));
    let mut ids = Vec::new();
    for n in numbers {
        let plain = n.to_le_bytes();
        let record: Record =
            sealer.seal(Kind::Data, sealer.chunk_id(&plain), &[], &plain).expect("sealed");
        ids.push(record.id());
        store.put(record).await.expect("taken");
    }
    ids
}

fn sum(windows: &[WindowClaim]) -> WindowClaim {
    let mut pg: Vec<u32> = windows.iter().flat_map(|w| w.pg.iter().copied()).collect();
    pg.sort_unstable();
    pg.dedup();
    let ones = vec![1; pg.len()];
    WindowClaim {
        session: SessionId::random().to_string(),
        window: 0,
        puts: ones.clone(),
        haves: ones,
        pg,
        receipt: vec![b"folded".to_vec()],
    }
}

fn pgs(claims: &[WindowClaim]) -> Vec<u32> {
    sum(claims).pg
}

#[tokio::test]
async fn a_folded_claim_takes_the_place_of_many_and_what_was_dropped_meanwhile_stays_dropped() {
    let (store, mut asked, _keep) = store(Limits { fold_claims: 1, ..Limits::default() });
    put(&store, 0..200).await;
    let barrier = tokio::spawn({
        let store = store.clone();
        async move { store.barrier().await }
    });
    let (windows, answer) = asked.recv().await.expect("it folds");
    assert_eq!(pgs(&windows), (0..16).collect::<Vec<_>>());
    assert_eq!(store.claims(), windows, "nothing is missing while it waits");
    store.drop_claims(&[PgId(3)]);
    answer.send(Some(sum(&windows))).expect("it waits");
    barrier.await.expect("no panic").expect("durable");
    let claims = store.claims();
    assert_eq!((claims.len(), claims[0].receipt.len()), (1, 1));
    assert_eq!(pgs(&claims), (0..16).filter(|pg| *pg != 3).collect::<Vec<_>>());
}

#[tokio::test]
async fn claims_are_kept_when_no_one_folds_them_or_the_answer_leaves_something_out() {
    let (store, mut asked, _keep) = store(Limits { fold_claims: 1, ..Limits::default() });
    for (round, spoil) in [
        |_| None,
        |mut claim: WindowClaim| {
            claim.pg.pop();
            Some(claim)
        },
    ]
    .into_iter()
    .enumerate()
    {
        put(&store, 200 * round as u32..200 * (round as u32 + 1)).await;
        let (barrier, ()) = tokio::join!(store.barrier(), async {
            let (windows, answer) = asked.recv().await.expect("it folds");
            answer.send(spoil(sum(&windows))).expect("it waits");
        });
        barrier.expect("durable all the same");
        assert!(store.claims().iter().all(|c| c.receipt[0] != b"folded"), "round {round}");
    }
}

#[tokio::test]
async fn asking_for_many_ids_closes_windows_before_they_hold_too_many() {
    let (store, _asked, _keep) = store(Limits { window_ids: 500, ..Limits::default() });
    let ids = put(&store, 0..100).await;
    store.barrier().await.expect("durable");
    let before = store.claims().len();
    for _ in 0..50 {
        store.have(&ids).await.expect("asked");
    }
    assert!(store.claims().len() >= before + 9, "{} windows", store.claims().len());
    store.barrier().await.expect("durable");
    let haves: u32 = store.claims().iter().flat_map(|c| &c.haves).sum();
    assert_eq!(haves, 5_000, "each answer is claimed once");
}
