//! What every backend must do. A new one is a fixture and a line in `suite!`.

use std::collections::BTreeMap;
use std::sync::Arc;

use outrider_folder::{FolderRepository, OpenMode};
use outrider_proto::frame::Presence;
use outrider_proto::ids::{
    ChunkId, DomainId, FabricId, JobId, KeyEpoch, LeaseEpoch, PointId, WriterId,
};
use outrider_proto::page::{Link, Links};
use outrider_proto::record::{Kind, Record};
use outrider_proto::rpc;
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use outrider_repository::{
    CopyError, CopyStats, OpenPoint, WriteBackend, copy_point, get_one, missing_records,
};
use outrider_storage_client::memory::{MemoryTier, MemoryTransport};
use outrider_storage_client::{JobAccess, JobTicket, Limits, StoreClient};
use tokio::sync::watch;

macro_rules! suite {
    ($($backend:ident),*) => {$(
        mod $backend {
            suite!(@tests $backend:
                records_are_durable_after_a_barrier_and_come_back_in_order,
                an_absent_record_fails_the_read_as_lost,
                missing_records_are_counted_down_to_the_first_missing_page,
                a_second_point_copies_only_what_has_changed,
                a_record_that_the_keys_do_not_open_is_not_copied
            );
        }
    )*};
    (@tests $backend:ident: $($test:ident),*) => {$(
        #[tokio::test]
        async fn $test() {
            super::$test(super::$backend()).await;
        }
    )*};
}

suite!(cluster, folder);

/// An empty backend, and what has to live as long as it does.
struct Fixture {
    backend: Arc<dyn WriteBackend>,
    _resources: Box<dyn Send + Sync>,
}

fn cluster() -> Fixture {
    let tier = MemoryTier::new(3, 16, 3, 2);
    let layout = watch::channel(tier.layout()).1;
    let client = StoreClient::over(Arc::new(MemoryTransport(tier)), layout, Limits::default());
    let access = JobAccess {
        job: JobId::random(),
        ticket: JobTicket::default(),
        lease_epoch: LeaseEpoch(1),
    };
    Fixture { backend: Arc::new(client.open_job(access)), _resources: Box::new(client) }
}

fn folder() -> Fixture {
    let dir = tempfile::tempdir().expect("a folder");
    Fixture { backend: open_folder(dir.path()).backend(), _resources: Box::new(dir) }
}

async fn records_are_durable_after_a_barrier_and_come_back_in_order(fixture: Fixture) {
    let records = [3, 1, 2, 1].map(chunk);
    let ids = records.each_ref().map(Record::id);
    assert_eq!(fixture.backend.have(&ids).await.expect("answered"), [Presence::No; 4]);
    fixture.store(&records).await;
    assert_eq!(fixture.backend.have(&ids).await.expect("answered"), [Presence::Yes; 4]);
    let read = fixture.backend.get(&ids).await.expect("read");
    let plain = |record| sealer(1).open(record).expect("intact");
    assert!(read.iter().map(plain).eq(records.iter().map(plain)));
    assert!(fixture.backend.get(&[]).await.expect("nothing to read").is_empty());
}

async fn an_absent_record_fails_the_read_as_lost(fixture: Fixture) {
    fixture.store(&[chunk(1)]).await;
    let error = fixture.backend.get(&[chunk(1).id(), chunk(2).id()]).await.expect_err("absent");
    assert!(error.is_lost(), "{error}");
}

async fn missing_records_are_counted_down_to_the_first_missing_page(fixture: Fixture) {
    let records = tree([1, 2, 3]);
    let missing =
        async || missing_records(&*fixture.backend, records[0].id()).await.expect("counted");
    // The manifest; the root page; two leaves; three chunks; nothing.
    for (stored, expected) in [(0, 1), (1, 1), (2, 2), (4, 3), (7, 0)] {
        fixture.store(&records[..stored]).await;
        assert_eq!(missing().await, expected, "with {stored} records");
    }
}

async fn a_second_point_copies_only_what_has_changed(fixture: Fixture) {
    let (first, second) = (tree([1, 2, 3]), tree([1, 2, 4]));
    let size = |record: &Record| record.bytes().len() as u64;
    let source = cluster();
    let stats =
        copy_point(&source.point(&first).await, &*fixture.backend, false).await.expect("copied");
    assert_eq!(stats, CopyStats { copied_bytes: first.iter().map(size).sum(), known_records: 0 });

    let point = source.point(&second).await;
    let stats = copy_point(&point, &*fixture.backend, true).await.expect("copied");
    let changed = [0, 1, 3, 6].map(|at| size(&second[at])).iter().sum();
    assert_eq!(stats, CopyStats { copied_bytes: changed, known_records: 3 });
    assert_eq!(point.fetched_bytes(), changed, "nothing else is read from the source");

    // The backend as the source of a copy.
    let (point, target) = (fixture.open(&second[0]), folder());
    copy_point(&point, &*target.backend, false).await.expect("copied");
    assert_eq!(missing_records(&*target.backend, point.manifest_id).await.expect("counted"), 0);
}

async fn a_record_that_the_keys_do_not_open_is_not_copied(fixture: Fixture) {
    let (mut records, source) = (tree([1, 2, 3]), folder());
    let id = records[6].id();
    records[6] = sealer(2).seal(Kind::Data, id, &[], b"forged").expect("sealed");
    let copied = copy_point(&source.point(&records).await, &*fixture.backend, false).await;
    assert!(matches!(copied, Err(CopyError::Corrupt { id: found }) if found == id), "{copied:?}");
    fixture.backend.barrier().await.expect("durable");
    assert_eq!(fixture.backend.have(&[id]).await.expect("answered"), [Presence::No]);
}

#[tokio::test]
async fn a_check_replaces_a_record_that_is_corrupt_in_a_folder() {
    let (dir, source, records) =
        (tempfile::tempdir().expect("a folder"), cluster(), tree([1, 2, 3]));
    let (point, target) = (source.point(&records).await, open_folder(dir.path()).backend());
    copy_point(&point, &*target, false).await.expect("copied");
    let victim = records[4].bytes();
    for file in std::fs::read_dir(dir.path().join("data/segments")).expect("segments") {
        let path = file.expect("a file").path();
        let mut bytes = std::fs::read(&path).expect("read");
        if let Some(at) = bytes.windows(victim.len()).position(|window| window == &victim[..]) {
            bytes[at + victim.len() - 1] ^= 1;
            std::fs::write(&path, bytes).expect("written");
        }
    }
    assert_eq!(copy_point(&point, &*target, false).await.expect("copied").copied_bytes, 0);
    let stats = copy_point(&point, &*target, true).await.expect("copied");
    assert_eq!(stats.copied_bytes, victim.len() as u64);
    assert_eq!(get_one(&*target, records[4].id()).await.expect("repaired").bytes(), victim);
}

impl Fixture {
    async fn store(&self, records: &[Record]) {
        for record in records {
            self.backend.put(record.clone()).await.expect("accepted");
        }
        self.backend.barrier().await.expect("durable");
    }

    /// Stores a tree, and opens it as a recovery point.
    async fn point(&self, records: &[Record]) -> OpenPoint {
        self.store(records).await;
        self.open(&records[0])
    }

    fn open(&self, manifest: &Record) -> OpenPoint {
        let (point_id, manifest_id) = (PointId::random().to_string(), manifest.id().to_string());
        let point = rpc::Point { point_id, manifest_id, ..rpc::Point::default() };
        OpenPoint::new(&point, self.backend.clone(), sealer(1)).expect("valid ids")
    }
}

fn open_folder(dir: &std::path::Path) -> FolderRepository {
    let mode = OpenMode::Create(FabricId::random());
    FolderRepository::open(dir, mode, &mut |skipped| panic!("{skipped}")).expect("a new folder")
}

/// A manifest, its root page, two leaves, and the chunks: two in the first leaf, one in the second.
fn tree(contents: [u8; 3]) -> [Record; 7] {
    let page = |links: Links| {
        let (sealer, clear) = (sealer(1), links.encode());
        sealer.seal(Kind::Page, sealer.id_of(Kind::Page, &clear, &[]), &clear, &[]).expect("sealed")
    };
    let [a, b, c] = contents.map(chunk);
    let first = page(Links::Page { level: 1, children: vec![a.id(), ChunkId::HOLE, b.id()] });
    let second = page(Links::Page { level: 1, children: vec![c.id()] });
    let root = page(Links::Page { level: 2, children: vec![first.id(), second.id()] });
    [page(Links::Manifest(vec![Link { level: 2, id: root.id() }])), root, first, second, a, b, c]
}

fn chunk(content: u8) -> Record {
    let (sealer, plain) = (sealer(1), [content; 100]);
    sealer.seal(Kind::Data, sealer.chunk_id(&plain), &[], &plain).expect("sealed")
}

/// The keys of one domain; `data_key` makes them differ.
fn sealer(data_key: u8) -> Sealer {
    let keys = DomainKeys {
        domain: DomainId::from_bytes([1; 16]),
        id_key: Key32([9; 32]),
        data_keys: BTreeMap::from([(KeyEpoch(1), Key32([data_key; 32]))]),
        current: KeyEpoch(1),
    };
    Sealer::new(Arc::new(keys), WriterId([4; 16]))
}
