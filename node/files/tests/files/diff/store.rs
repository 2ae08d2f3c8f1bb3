//! Keeps recovery points of images in a folder as a backup does: sealed, deduplicated and with patches.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use outrider_disk::{RawDisk, ReadDisk};
use outrider_files::{OpenedPoint, PointCache};
use outrider_proto::frame::Presence;
use outrider_proto::ids::{
    ChunkId, DiskId, DomainId, JobId, KeyEpoch, PointId, VmGuid, VmKey, VmRole, WriterId,
};
use outrider_proto::manifest::{DiskManifest, ImageFormat, Layer, Manifest};
use outrider_proto::page::{ChunkRef, FANOUT, Links, Patch, root_level};
use outrider_proto::record::{Kind, Record};
use outrider_proto::seal::{DomainKeys, Key32, Sealer, is_zero};
use outrider_repository::{BackendError, ReadBackend};

const CHUNK_BYTES: u32 = 256 << 10;

pub(crate) struct Store {
    folder: PathBuf,
    pub(crate) sealer: Sealer,
    /// Number of records that were asked for.
    pub(crate) reads: AtomicU64,
    /// All reads after this many fail.
    pub(crate) reads_until_outage: AtomicU64,
}

/// The id of a chunk, and the base and the blocks of its patch.
type SavedChunk = (ChunkId, Option<(ChunkId, ChunkId)>);

impl Store {
    pub(crate) fn new(folder: &Path) -> Arc<Self> {
        let keys = DomainKeys {
            domain: DomainId::from_bytes([1; 16]),
            id_key: Key32([2; 32]),
            data_keys: BTreeMap::from([(KeyEpoch(1), Key32([3; 32]))]),
            current: KeyEpoch(1),
        };
        fs::create_dir_all(folder).expect("a folder");

        Arc::new(Self {
            folder: folder.to_owned(),
            sealer: Sealer::new(Arc::new(keys), WriterId([4; 16])),
            reads: AtomicU64::new(0),
            reads_until_outage: AtomicU64::new(u64::MAX),
        })
    }

    /// Stores an image as the next version of the disk in a slot.
    pub(crate) fn add(&self, slot: &str, image: &Path) -> DiskManifest {
        let disk = RawDisk::open(image).expect("an image");
        let size = disk.info().size;
        let chunk_bytes = u64::from(CHUNK_BYTES);
        let list = self.folder.join(format!("{slot}.chunks"));
        let previous: Vec<SavedChunk> = fs::read(&list)
            .map(|bytes| postcard::from_bytes(&bytes).expect("a list"))
            .unwrap_or_default();

        let mut chunks = vec![ChunkRef::HOLE; size.div_ceil(chunk_bytes) as usize];
        for range in &disk.allocated().expect("known").align_out(chunk_bytes, size) {
            for start in (range.start..range.end()).step_by(CHUNK_BYTES as usize) {
                let mut bytes = vec![0; chunk_bytes.min(size - start) as usize];
                disk.read_at(start, &mut bytes).expect("readable");

                let index = (start / chunk_bytes) as usize;
                let (id, patch) = previous.get(index).copied().unwrap_or((ChunkId::HOLE, None));
                let patch = patch.map(|(base, blocks)| Patch { base, blocks });
                if !is_zero(&bytes) {
                    chunks[index] = self.add_chunk(&bytes, ChunkRef { id, patch });
                }
            }
        }

        let save =
            |chunk: &ChunkRef| (chunk.id, chunk.patch.map(|patch| (patch.base, patch.blocks)));
        let saved: Vec<SavedChunk> = chunks.iter().map(save).collect();
        fs::write(list, postcard::to_vec(&saved).expect("a list")).expect("written");
        DiskManifest {
            disk_id: DiskId::random(),
            slot: slot.into(),
            file_name: format!("{slot}.vhdx"),
            size,
            logical_sector: 512,
            physical_sector: 4096,
            block_size: 1 << 20,
            fixed: false,
            layers: vec![self.add_tree(&chunks, root_level(size, CHUNK_BYTES))],
            excluded: Vec::new(),
            format: ImageFormat::Vhdx,
        }
    }

    fn add_chunk(&self, bytes: &[u8], previous: ChunkRef) -> ChunkRef {
        let id = self.sealer.chunk_id(bytes);
        if id == previous.id {
            return previous;
        }

        let base = previous.base();
        let stored = self.record(base).ok();
        let Some(patch) = stored.and_then(|stored| self.sealer.diff(base, stored.clear(), bytes))
        else {
            return self.put(&self.sealer.seal_base(id, bytes).expect("sealed")).into();
        };
        let sealed = self.sealer.seal(Kind::Data, self.sealer.chunk_id(&patch), &[], &patch);
        ChunkRef { id, patch: Some(Patch { base, blocks: self.put(&sealed.expect("sealed")) }) }
    }

    fn add_tree(&self, chunks: &[ChunkRef], root_level: u8) -> Layer {
        let put = |links| self.put(&self.sealer.seal_links(&links).expect("sealed"));
        let mut pages =
            Vec::from_iter(chunks.chunks(FANOUT).map(|leaf| put(Links::Leaf(leaf.into()))));
        for level in 2..=root_level {
            let page = |children: &[ChunkId]| put(Links::Page { level, children: children.into() });
            pages = pages.chunks(FANOUT).map(page).collect();
        }
        Layer { root_level, root: pages[0] }
    }

    fn put(&self, record: &Record) -> ChunkId {
        fs::write(self.folder.join(record.id().to_string()), record.bytes()).expect("written");
        record.id()
    }

    fn record(&self, id: ChunkId) -> Result<Record, BackendError> {
        let bytes = fs::read(self.folder.join(id.to_string()));
        let bytes = bytes.map_err(|_| BackendError::Missing { id })?;
        Ok(Record::decode_unverified(bytes.into()).expect("a record"))
    }

    /// Needs a runtime. Blocks.
    pub(crate) fn open(self: &Arc<Self>, manifest: &Manifest, cache: &PointCache) -> OpenedPoint {
        OpenedPoint::open(self.clone(), self.sealer.clone(), manifest, cache)
    }
}

pub(crate) fn manifest(disks: Vec<DiskManifest>) -> Manifest {
    let vm = VmKey { realm: "r".into(), guid: VmGuid::random(), role: VmRole::Primary };
    let empty = Manifest::empty(PointId::random(), JobId::random(), vm, "vm".into(), CHUNK_BYTES);
    Manifest { disks, ..empty }
}

#[async_trait]
impl ReadBackend for Store {
    async fn have(&self, _: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        Err(BackendError::Unavailable { reason: "it only gives records".into() })
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        let reads = self.reads.fetch_add(ids.len() as u64, Ordering::Relaxed);
        if reads >= self.reads_until_outage.load(Ordering::Relaxed) {
            return Err(BackendError::Unavailable { reason: "an outage".into() });
        }
        ids.iter().map(|id| self.record(*id)).collect()
    }
}
