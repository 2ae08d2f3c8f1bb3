//! Tests of the simulated machines and the oracle, with a fixed layout instead of a leader.

mod listing;
mod ranking;
mod upload;

use outrider_process::runtime::clock::ManualClock;
use outrider_proto::ids::{
    ChunkId, DomainId, JobId, KeyEpoch, LayoutEpoch, LeaseEpoch, PointId, VmGuid, VmIncarnation,
    VmKey, VmRole, WriterId,
};
use outrider_proto::layout::{Layout, StorageNode, assign};
use outrider_proto::record::Kind;
use outrider_proto::rpc::storage_down::What;
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use outrider_proto::ticket::{Operations, Ticket};
use outrider_storage_client::{JobAccess, JobStore, Limits, StoreClient};
use tokio::sync::watch;
use tokio::time::sleep;

use self::upload::{BackupInput, upload};
use super::backup::{chunk_of, read_back};
use super::*;
use crate::runtime;

const NODES: [&str; 3] = ["s1", "s2", "s3"];

struct FastLinks;

impl Links for FastLinks {
    fn delivery(&self, _from: &str, _to: &str) -> Delivery {
        Delivery::After(Duration::from_millis(rand::random_range(1..5)))
    }
}

/// Three nodes with two replicas of one point.
struct Fixture {
    tier: StorageTier,
    store: JobStore,
    input: BackupInput,
    manifest: ChunkId,
    _client: StoreClient,
}

impl Fixture {
    async fn start() -> Self {
        Self::start_with(Arc::new(FastLinks), 2).await
    }

    async fn start_with(links: Arc<dyn Links>, min_durable: u8) -> Self {
        let (fabric, oracle) = (FabricId::random(), Oracle::new(|| 0));
        let (tier, mut calls) = StorageTier::new(fabric, links, oracle);
        let key = SigningKey::from_pkcs8(SigningKey::generate_pkcs8().expose()).expect("a key");
        let mut nodes = Vec::new();
        for name in NODES {
            tier.add(name, name, DiskType::Ssd, Arc::new(ManualClock::at(1)));
            tier.start(name).await;
            let hello = calls.recv().await.expect("a call").up.recv().await.expect("a message");
            let Some(rpc::storage_up::What::Hello(hello)) = hello.what else { panic!("{hello:?}") };
            nodes.push(StorageNode::try_from(&hello.node.expect("a node")).expect("valid"));
        }
        let (epoch, pgs) = (LayoutEpoch(1), assign(&nodes, 8, 2));
        let layout = Layout { epoch, replicas: 2, min_durable, nodes, pgs, ..Layout::default() };
        let facts = rpc::FabricFacts {
            fabric: fabric.to_string(),
            ticket_key: key.public_key().into(),
            ..Default::default()
        };
        let greeting = [
            What::Facts(facts),
            What::Layout((&layout).into()),
            What::Catalogue(Default::default()),
        ];
        tokio::spawn(async move {
            while let Some(Attachment { mut up, accept, .. }) = calls.recv().await {
                let (down, messages) = mpsc::unbounded_channel();
                for what in greeting.clone() {
                    down.send(Ok(rpc::StorageDown { what: Some(what) })).expect("open");
                }
                accept.send(Ok(messages)).ok();
                tokio::spawn(
                    async move { while up.recv().await.is_some() && !down.is_closed() {} },
                );
            }
        });
        sleep(Duration::from_secs(5)).await;
        let input = input();
        let ticket = Ticket {
            operations: Operations(Operations::BACKUP.0 | Operations::GET_DATA.0),
            fabric,
            job: input.job,
            vm: input.vm.guid,
            domain: input.sealer.domain(),
            lease_epoch: input.lease_epoch,
            not_after_unix_ms: u64::MAX,
            host: "h1".to_owned(),
            quota: 0,
        };
        let transport = tier.transport("h1", Role::Node);
        let client = StoreClient::over(transport, watch::channel(layout).1, Limits::default());
        let (job, ticket) = (input.job, ticket.sign(key.pair()).into());
        let store = client.open_job(JobAccess { job, ticket, lease_epoch: input.lease_epoch });
        let manifest = upload(&store, &input).await;
        tier.oracle.completed(input.point.to_bytes(), manifest.0);
        Self { tier, store, input, manifest, _client: client }
    }

    fn unsettled(&self) -> Option<String> {
        self.tier.oracle.unsettled(&self.tier.names(), 2, &[])
    }

    fn serves_restore(&self) -> bool {
        NODES.iter().any(|node| {
            let listener = self.tier.machine(node).process.as_ref().and_then(Process::listener);
            listener.expect("it runs").store.upgrade().expect("it is open").status().serves_restore
        })
    }

    fn must_be_readable(&self) -> bool {
        !self.tier.oracle.must_be_readable(&self.tier.names()).is_empty()
    }
}

fn input() -> BackupInput {
    let keys = DomainKeys {
        domain: DomainId::random(),
        id_key: Key32(rand::random()),
        data_keys: [(KeyEpoch(1), Key32(rand::random()))].into(),
        current: KeyEpoch(1),
    };
    BackupInput {
        job: JobId::random(),
        point: PointId::random(),
        vm: VmKey { realm: "cluster".to_owned(), guid: VmGuid::random(), role: VmRole::Primary },
        incarnation: VmIncarnation(1),
        lease_epoch: LeaseEpoch(1),
        taken_unix_ms: 1,
        disk: (1..=24).collect(),
        sealer: Sealer::new(Arc::new(keys), WriterId([1; 16])),
    }
}

#[test]
fn each_disk_fault_is_seen_and_repaired_and_a_seed_replays_exactly() {
    let story = || async {
        let fabric = Fixture::start().await;
        let Fixture { tier, store, input, .. } = &fabric;
        for fault in [DiskFault::Empty, DiskFault::Corrupt(3), DiskFault::BadSector(5)] {
            assert_eq!(fabric.unsettled(), None);
            tier.crash("s1").await;
            tier.disk_fault("s1", fault).await;
            assert!(fabric.unsettled().is_some_and(|why| why.contains("1 of 2 copies")));
            tier.start("s1").await;
            sleep(Duration::from_secs(20)).await;
        }
        assert_eq!((fabric.unsettled(), tier.oracle.violations()), (None, Vec::new()));
        assert!(fabric.must_be_readable());
        let disk = read_back(store, &input.sealer, fabric.manifest, "").await;
        assert_eq!(disk.expect("readable"), input.disk);
        format!("{:?}", (NODES.map(|node| tier.oracle.ledger(node)), rand::random::<u64>()))
    };
    assert_eq!(runtime::run(1, story).expect("it ends"), runtime::run(1, story).expect("it ends"));
}

#[test]
fn a_loss_by_faults_is_excused_and_one_by_the_product_is_not() {
    let story = || async {
        let fabric = Fixture::start().await;
        let oracle = &fabric.tier.oracle;
        fabric.tier.lose_page(0);
        assert!(!fabric.must_be_readable() && oracle.violations().is_empty());
        assert!(read_back(&fabric.store, &fabric.input.sealer, fabric.manifest, "").await.is_err());
        let key = [&b"i"[..], &fabric.input.sealer.chunk_id(&chunk_of(1)).0].concat();
        NODES.iter().for_each(|node| oracle.row_changed(node, "chunks", &key, None));
        oracle.violations()
    };
    let violations = runtime::run(1, story).expect("it ends");
    assert!(matches!(&violations[..], [one] if one.invariant == "the last copy stays"));
}

#[test]
fn a_node_gives_way_only_while_a_restore_reads_much() {
    let story = || async {
        let fabric = Fixture::start().await;
        let Fixture { store, input, .. } = &fabric;
        let mut noise = vec![0_u8; 256 << 10];
        rand::fill(&mut noise[..]);
        let id = input.sealer.chunk_id(&noise);
        let record = input.sealer.seal(Kind::Data, id, &[], &noise).expect("sealed");
        store.put(record).await.expect("stored");
        store.barrier().await.expect("durable");

        store.get(&[id]).await.expect("readable");
        assert!(!fabric.serves_restore());
        for _ in 0..32 {
            store.get(&[id]).await.expect("readable");
        }
        assert!(fabric.serves_restore());
        sleep(Duration::from_secs(2)).await;
        assert!(!fabric.serves_restore());
    };
    runtime::run(1, story).expect("it ends");
}
