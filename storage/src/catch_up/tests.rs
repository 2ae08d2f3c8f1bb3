use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use outrider_process::runtime::clock::SystemClock;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_process::telemetry::metrics::Metrics;
use outrider_proto::digest::{Digest, IdRange};
use outrider_proto::frame::Presence;
use outrider_proto::ids::{FabricId, LayoutEpoch, LeaseEpoch, NodeIncarnation};
use outrider_proto::journal::{JournalClear, JournalEntry};
use outrider_proto::record::Record;
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use outrider_storage_client::transport::{
    ChunkTransport, NamedRecord, NamedStream, NumberedRecord, SessionInfo, SessionRequest,
    WindowHead,
};
use parking_lot::Mutex;

use super::name_comparison::FULL_COMPARISON_EVERY;
use super::*;
use crate::peers::PeerLimits;
use crate::store::{IndexKind, StoreConfig};

/// A fake storage node that has only names. It returns each record only after the previous one has
/// been stored.
struct Other {
    store: Arc<Store>,
    names: Mutex<Vec<NamedRecord>>,
    lists: AtomicU32,
    records: AtomicU32,
    ahead: AtomicBool,
}

struct Link {
    other: Arc<Other>,
    opened: SessionInfo,
    closed: Arc<AtomicBool>,
}

struct Transport {
    other: Arc<Other>,
    last: Mutex<Arc<AtomicBool>>,
}

#[async_trait]
impl ChunkTransport for Transport {
    async fn open(
        &self,
        node: &StorageNode,
        opening: SessionRequest,
    ) -> Result<Arc<dyn ChunkSession>, TransportError> {
        let opened = SessionInfo {
            fabric: FabricId::from_bytes([7; 16]),
            node: node.name.clone(),
            incarnation: node.incarnation,
            layout_epoch: opening.layout_epoch,
        };
        let closed = Arc::new(AtomicBool::new(false));
        *self.last.lock() = Arc::clone(&closed);
        Ok(Arc::new(Link { other: Arc::clone(&self.other), opened, closed }))
    }
}

impl Link {
    fn never<T>(&self) -> Result<T, TransportError> {
        Err(TransportError::Lost { node: self.opened.node.clone(), why: "not asked".to_owned() })
    }
}

#[async_trait]
impl ChunkSession for Link {
    fn opened(&self) -> &SessionInfo {
        &self.opened
    }
    async fn put(&self, _: WindowHead, _: Vec<NumberedRecord>) -> Result<u32, TransportError> {
        self.never()
    }
    async fn have(&self, _: WindowHead, _: Vec<ChunkId>) -> Result<Vec<Presence>, TransportError> {
        self.never()
    }
    async fn have_local(&self, _: Vec<ChunkId>) -> Result<Vec<Presence>, TransportError> {
        self.never()
    }
    async fn verify_local(
        &self,
        _: LayoutEpoch,
        _: Vec<ChunkId>,
    ) -> Result<Vec<Presence>, TransportError> {
        self.never()
    }
    async fn get(&self, _: Vec<ChunkId>) -> Result<Vec<Option<Record>>, TransportError> {
        self.never()
    }
    async fn barrier(
        &self,
        _: WindowHead,
        _: Vec<(PgId, u32)>,
    ) -> Result<Vec<Bytes>, TransportError> {
        self.never()
    }
    async fn put_named(
        &self,
        _: Space,
        _: Vec<u8>,
        _: u64,
        _: Record,
    ) -> Result<Bytes, TransportError> {
        self.never()
    }
    fn stream_named(&self, space: Space, prefix: Vec<u8>) -> NamedStream<'_> {
        if space != Space::Journal {
            return futures::stream::empty().boxed();
        }
        let mut names = self.other.names.lock().clone();
        names.retain(|named| named.key.starts_with(&prefix));
        // The next record is requested only after the previous one has been stored.
        let keys: Vec<_> = names.iter().map(|named| named.key.clone()).collect();
        let kept = move |n: usize| {
            let found = |key| self.other.store.find_named(Space::Journal, key).expect("asked");
            n.checked_sub(1).is_none_or(|before| found(&keys[before]).is_some())
        };
        futures::stream::iter(names.into_iter().enumerate())
            .map(move |(n, named)| {
                self.other.records.fetch_add(1, Ordering::SeqCst);
                self.other.ahead.fetch_or(!kept(n), Ordering::SeqCst);
                Ok(named)
            })
            .boxed()
    }
    async fn list_names(
        &self,
        space: Space,
        after: Vec<u8>,
    ) -> Result<Vec<(Vec<u8>, u64)>, TransportError> {
        if space != Space::Journal {
            return Ok(Vec::new());
        }
        if after.is_empty() {
            self.other.lists.fetch_add(1, Ordering::SeqCst);
        }
        let names = self.other.names.lock();
        let later = names.iter().filter(|named| named.key > after);
        Ok(later.take(2).map(|named| (named.key.clone(), named.fence)).collect())
    }
    async fn list_pg(&self, _: PgId, _: ChunkId) -> Result<Vec<ChunkId>, TransportError> {
        self.never()
    }
    async fn digests(&self, ranges: Vec<IdRange>) -> Result<Vec<Digest>, TransportError> {
        Ok(vec![Digest::default(); ranges.len()])
    }
    async fn list_ids(&self, _: ChunkId, _: ChunkId) -> Result<Vec<ChunkId>, TransportError> {
        self.never()
    }
    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }
    fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }
}

fn named(n: u8) -> NamedRecord {
    let keys = DomainKeys {
        domain: outrider_proto::ids::DomainId::from_bytes([1; 16]),
        id_key: Key32([2; 32]),
        data_keys: [(outrider_proto::ids::KeyEpoch(1), Key32([3; 32]))].into(),
        current: outrider_proto::ids::KeyEpoch(1),
    };
    let sealer = Sealer::new(Arc::new(keys), outrider_proto::ids::WriterId([4; 16]));
    let clear = JournalClear {
        sequence: u32::from(n),
        job: JobId::from_bytes([n; 16]),
        checkpoint: outrider_proto::ids::CheckpointId::from_bytes([6; 16]),
        lease_epoch: LeaseEpoch(3),
    };
    let record = JournalEntry::Leaves(vec![]).seal(&sealer, &clear).expect("sealed");
    NamedRecord { key: vec![n; 20], fence: 3, record }
}

fn described(name: &str) -> StorageNode {
    StorageNode {
        name: name.to_owned(),
        addresses: vec![],
        zone: name.to_owned(),
        capacity_bytes: 1,
        receipt_key: vec![],
        incarnation: NodeIncarnation(1),
        online: true,
    }
}

#[tokio::test]
async fn names_are_taken_one_by_one_and_compared_only_where_some_may_be_missing() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = StoreConfig {
        min_free: 0,
        index: IndexKind::Memory,
        ..StoreConfig::new(FabricId::from_bytes([7; 16]), "s1")
    };
    let store = Arc::new(Store::open(dir.path(), config).expect("opened"));
    let other = Arc::new(Other {
        store: Arc::clone(&store),
        names: Mutex::new((1..=5).map(named).collect()),
        lists: AtomicU32::new(0),
        records: AtomicU32::new(0),
        ahead: AtomicBool::new(false),
    });
    let layout = Layout {
        epoch: LayoutEpoch(1),
        replicas: 2,
        min_durable: 2,
        nodes: vec![described("s1"), described("s2")],
        pgs: vec![vec![0, 1]],
        ..Layout::default()
    };
    let (_layout, view) = watch::channel(layout);
    let transport = Arc::new(Transport { other: Arc::clone(&other), last: Mutex::default() });
    let limits = PeerLimits {
        queue_bytes: 1,
        queue_timeout: Duration::ZERO,
        pauses: (Duration::from_millis(1), Duration::from_millis(1)),
    };
    let tasks = TaskGroup::new("test");
    let peers = Peers::new(Arc::clone(&transport) as _, view.clone(), limits, tasks.child("peers"));
    let catch_up = CatchUp {
        name: "s1".to_owned(),
        store: Arc::clone(&store),
        locks: Arc::new(
            PointLocks::open(dir.path(), Arc::new(SystemClock::new())).expect("opened"),
        ),
        peers: Arc::new(peers),
        layout: view,
        incomplete: watch::channel(true).0,
        behind: watch::channel(true).0,
        followed: watch::Sender::default(),
        metrics: StorageMetrics::register(&mut Metrics::new("storage", "s1")),
        rate: u64::MAX,
        every: Duration::ZERO,
    };
    let mut compared = NameComparisons::default();
    let here = |n: u8| store.find_named(Space::Journal, &[n; 20]).expect("asked");
    let lists = || other.lists.load(Ordering::SeqCst);

    assert!(catch_up.look(&mut compared).await, "after a start");
    assert!((1..=5).all(|n| here(n).is_some()));
    assert!(!other.ahead.load(Ordering::SeqCst), "one was sent before the one before was kept");
    for _ in 0..FULL_COMPARISON_EVERY {
        assert!(catch_up.look(&mut compared).await);
    }
    assert_eq!(lists(), 1, "nothing can have been missed");
    assert!(catch_up.look(&mut compared).await);
    assert_eq!(lists(), 2, "but rarely it is made sure");

    other.names.lock().push(named(6));
    transport.last.lock().store(true, Ordering::SeqCst);
    assert!(catch_up.look(&mut compared).await, "after a lost session");
    assert_eq!((lists(), here(6).is_some()), (3, true));

    for file in std::fs::read_dir(dir.path().join("segments")).expect("a folder") {
        let path = file.expect("an entry").path();
        let mut bytes = std::fs::read(&path).expect("read");
        let at = bytes.windows(32).position(|w| w == named(2).record.id().0);
        if let Some(at) = at {
            bytes[at] ^= 1;
            std::fs::write(&path, bytes).expect("corrupted");
        }
    }
    let corrupted = here(2).expect("listed");
    assert!(store.get_named(Space::Journal, &corrupted).await.is_none());
    assert!(catch_up.look(&mut compared).await, "after damage");
    let repaired = here(2).expect("there again");
    assert!(store.get_named(Space::Journal, &repaired).await.is_some());
    assert!(catch_up.look(&mut compared).await);
    assert_eq!(lists(), 4);
    tasks.shutdown(Duration::from_secs(5)).boxed().await;
    // Each record is read once, except for the repaired one, which is read twice.
    assert_eq!(other.records.load(Ordering::SeqCst), 7);
}
