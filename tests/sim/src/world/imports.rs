//! The product's importer takes in a history with patches, under the keys of a lost fabric.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use async_trait::async_trait;
use outrider_api as api;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, DomainId, KeyEpoch, PointId, VmGuid, VmKey, VmRole, WriterId};
use outrider_proto::layout::Layout;
use outrider_proto::page::{ChunkRef, Links, Patch};
use outrider_proto::record::Record;
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use outrider_repository::import::{IdCache, ImportCatalogue, ImportHost, Importer};
use outrider_repository::{AccessError, BackendError, ReadBackend};
use outrider_storage_client::{Limits, StoreClient};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_local};
use tonic::Status;

use super::World;
use super::vms::Checkpoint;
use crate::storage::StorageTier;
use crate::storage::backup::{CHUNKS_PER_LEAF, PATCHABLE, chunk_of, manifest};

const FITS: &str = "an import reads and stores each record once";
/// The disks of the points, oldest first. Each later chunk is a patch to the first one in its place.
const DISKS: [[u64; 4]; 4] = [[1, 2, 3, 1], [5, 2, 6, 1], [7, 9, 6, 10], [11, 9, 13, 14]];

#[derive(Default)]
pub(super) struct Imports {
    history: OnceCell<ForeignHistory>,
    /// Outlives each command, as the folder on the operator's machine does.
    ids: SharedCache,
    running: RefCell<Option<JoinHandle<()>>>,
}

struct ForeignHistory {
    keys: Arc<DomainKeys>,
    points: Vec<(rpc::Point, Vec<u64>)>,
    records: BTreeMap<ChunkId, Record>,
    read_bytes: Mutex<usize>,
}

#[derive(Clone, Default)]
struct SharedCache(Arc<Mutex<BTreeMap<Vec<u8>, Vec<u8>>>>);

struct OperatorMachine {
    storage: StorageTier,
    writer: WriterId,
}

impl Imports {
    pub(super) fn interrupt(&self) {
        self.running.take().iter().for_each(JoinHandle::abort);
    }
}

impl World {
    pub(super) async fn start_import(self: &Rc<Self>, measure: bool) {
        self.imports.interrupt();
        let import = Box::pin(Rc::clone(self).import(measure));
        match measure {
            true => import.await,
            false => _ = self.imports.running.replace(Some(spawn_local(import))),
        }
    }

    async fn import(self: Rc<Self>, measure: bool) {
        let writer = WriterId::of(self.coordinators.fabric(), "operator");
        let create = || ForeignHistory::new(writer, self.clocks.true_ms());
        let history = self.imports.history.get_or_init(create);
        let machine = OperatorMachine { storage: self.storage.clone(), writer };
        let mut sent = 0;
        for (point, _) in history.points.iter().rev() {
            // A new one each time, as if the command had been interrupted.
            let cache = Box::new(self.imports.ids.clone());
            let mut importer = Importer::new(history, &*self, &machine).with_cache(cache);
            match importer.import(point, Some(&history.keys), &|_| ()).await {
                Ok(it) if it.new => self.recorder.tell(format!("{} is imported", it.point_id)),
                Ok(_) => {}
                Err(error) if measure => self.recorder.fail(FITS, error.to_string()),
                Err(error) => self.recorder.tell(format!("an import fails: {error}")),
            }
            sent += importer.sent_bytes() as usize;
        }
        let size: usize = history.records.values().map(|record| record.bytes().len()).sum();
        let read = *history.read_bytes.lock();
        if measure && read.max(sent) > size * 12 / 10 {
            self.recorder
                .fail(FITS, format!("{size} bytes were read as {read}, and sent as {sent}"));
        }
    }
}

#[async_trait(?Send)]
impl ImportCatalogue for World {
    async fn begin(&self, request: rpc::BeginImportRequest) -> Result<rpc::ImportAccess, Status> {
        let mut points = self.imports.history.get().expect("it is being imported").points.iter();
        let (_, disk) = points.find(|it| Some(&it.0) == request.source.as_ref()).expect("its own");
        let request = api::BeginImportRequest {
            source: api::Encoded(request.source.unwrap_or_default()),
            domain: request.domain,
            has_keys: request.has_keys,
            former_fabric: request.former_fabric,
        };
        let access = self.ask(async move |it| it.begin_import(request).await).await?.access.0;
        if access.listed.is_none() {
            let checkpoint = Checkpoint {
                instance: usize::MAX,
                disk: disk.clone(),
                writes: 0,
                is_encrypted: false,
            };
            self.claims.backup_began(access.point_id.parse().expect("an id"), checkpoint);
        }
        Ok(access)
    }

    async fn commit(&self, request: rpc::CommitImportRequest) -> Result<rpc::CommitReply, Status> {
        let request = api::CommitImportRequest { commit: api::Encoded(request) };
        Ok(self.ask(async move |it| it.commit_import(request).await).await?.outcome.0)
    }
}

impl ImportHost for OperatorMachine {
    fn client(&self, layout: Option<&rpc::Layout>) -> Result<StoreClient, AccessError> {
        let layout = watch::channel(Layout::try_from(&layout.cloned().unwrap_or_default())?).1;
        let transport = self.storage.transport("operator", Role::Operator);
        Ok(StoreClient::over(transport, layout, Limits::default()))
    }

    fn sealer(&self, keys: Arc<DomainKeys>) -> Result<Sealer, AccessError> {
        Ok(Sealer::new(keys, self.writer))
    }
}

impl IdCache for SharedCache {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.0.lock().get(key).cloned()
    }

    fn insert(&mut self, key: &[u8], value: Vec<u8>) {
        self.0.lock().insert(key.to_vec(), value);
    }
}

impl ForeignHistory {
    fn new(writer: WriterId, now_ms: u64) -> Self {
        let keys = Arc::new(DomainKeys {
            domain: DomainId::from_bytes([1; 16]),
            id_key: Key32([2; 32]),
            data_keys: [(KeyEpoch(1), Key32([3; 32]))].into(),
            current: KeyEpoch(1),
        });
        let vm = VmKey { realm: "lost".into(), guid: VmGuid::random(), role: VmRole::Primary };
        let (sealer, mut records) = (Sealer::new(keys.clone(), writer), BTreeMap::new());
        let seal = |plain: &[u8]| sealer.seal_base(sealer.chunk_id(plain), plain).expect("sealed");
        let mut add = |record: Record| records.entry(record.id()).or_insert(record).id();
        let (disks, mut points) = (DISKS.map(|disk| disk.map(|it| it | PATCHABLE)), Vec::new());
        for (disk, taken_unix_ms) in disks.iter().zip(now_ms - 1000..) {
            let mut chunks = Vec::new();
            for (content, first) in disk.iter().zip(disks[0]) {
                let (plain, whole) = (chunk_of(*content), seal(&chunk_of(first)));
                let (blocks, base) = (sealer.diff(whole.id(), whole.clear(), &plain), add(whole));
                let patch = blocks.map(|blocks| Patch { base, blocks: add(seal(&blocks)) });
                chunks.push(ChunkRef { id: sealer.chunk_id(&plain), patch });
            }
            let mut page = |links| add(sealer.seal_links(&links).expect("sealed"));
            let leaves = chunks.chunks(CHUNKS_PER_LEAF).map(|it| page(Links::Leaf(it.to_vec())));
            let (children, id) = (leaves.collect(), PointId::random());
            let manifest =
                manifest(id, &vm, taken_unix_ms, page(Links::Page { level: 2, children }));
            let point = rpc::Point {
                point_id: id.to_string(),
                manifest_id: add(manifest.seal(&sealer).expect("sealed")).to_string(),
                vm: Some((&vm).into()),
                taken_unix_ms,
                ..Default::default()
            };
            points.push((point, disk.to_vec()));
        }
        Self { keys, points, records, read_bytes: Mutex::default() }
    }
}

#[async_trait]
impl ReadBackend for ForeignHistory {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        Ok(ids
            .iter()
            .map(|id| self.records.get(id).map_or(Presence::No, |_| Presence::Yes))
            .collect())
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        let read = |&id| {
            let record = self.records.get(&id).ok_or(BackendError::Missing { id })?;
            *self.read_bytes.lock() += record.bytes().len();
            Ok(record.clone())
        };
        ids.iter().map(read).collect()
    }
}
