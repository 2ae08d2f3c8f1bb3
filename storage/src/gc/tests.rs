//! Tests garbage collection on a real store with random jobs, deletions, restarts and a full disk.

mod defragment;
mod interleavings;
mod lost_pages;
mod read_errors;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use outrider_format::entry::{Name, Provenance};
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::{
    DomainId, FabricId, KeyEpoch, LayoutEpoch, LeaseEpoch, NodeIncarnation, PgId, PointId, VmGuid,
    VmIncarnation, WriterId,
};
use outrider_proto::layout::StorageNode;
use outrider_proto::page::{Link, Links};
use outrider_proto::record::{Kind, Record};
use outrider_proto::removal::{REMOVAL_FENCE, Removal};
use outrider_proto::root::Root;
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use outrider_storage_client::TransportError;
use outrider_storage_client::transport::{ChunkSession, ChunkTransport, SessionRequest};

use super::*;
use crate::peers::PeerLimits;
use crate::segment::bad_sectors::BadSectors;
use crate::segment::disk::{Disk, DiskFile, SystemDisk};
use crate::store::{Append, DiskType, IndexKind, StoreConfig};

/// A disk with a limited size and fast syncs.
struct SmallDisk {
    size: AtomicU64,
}

struct UnsyncedFile(Box<dyn DiskFile>);

impl Disk for SmallDisk {
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(UnsyncedFile(SystemDisk.open(path)?)))
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }
    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }
    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        Ok(self.size.load(Ordering::SeqCst).saturating_sub(used(dir)))
    }
}

impl DiskFile for UnsyncedFile {
    fn write_at(&mut self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.0.write_at(offset, parts)
    }
    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
    fn set_len(&mut self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }
}

fn used(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).expect("a folder");
    files.filter_map(|file| file.ok()?.metadata().ok()).map(|file| file.len()).sum()
}

/// A transport without any other nodes.
struct NoPeers;

#[async_trait]
impl ChunkTransport for NoPeers {
    async fn open(
        &self,
        node: &StorageNode,
        _opening: SessionRequest,
    ) -> Result<Arc<dyn ChunkSession>, TransportError> {
        unreachable!("{} is not in the layout", node.name)
    }
}

pub(super) fn sealer() -> Sealer {
    let keys = DomainKeys {
        domain: DomainId::from_bytes([1; 16]),
        id_key: Key32([2; 32]),
        data_keys: BTreeMap::from([(KeyEpoch(1), Key32([3; 32]))]),
        current: KeyEpoch(1),
    };
    Sealer::new(Arc::new(keys), WriterId([4; 16]))
}

fn page(links: &Links) -> Record {
    let (sealer, clear) = (sealer(), links.encode());
    sealer.seal(Kind::Page, sealer.id_of(Kind::Page, &clear, &[]), &clear, &[]).expect("sealed")
}

/// A store with its collector, and the state that a leader would have.
struct World {
    dir: tempfile::TempDir,
    disk: Arc<SmallDisk>,
    sectors: Arc<BadSectors>,
    index: IndexKind,
    disk_type: DiskType,
    chunk: usize,
    node: Option<(GarbageCollector, TaskGroup)>,
    work: GcRun,
    stage: GcStep,
    collections: u64,
    waits_for: Vec<u32>,
    jobs: Vec<Job>,
    /// The jobs that the leader names in its orders.
    open_jobs: Arc<BTreeSet<JobId>>,
    next_job: u32,
    points: Vec<Point>,
    /// The VM that is backed up, and the time, which is also the id of the job.
    vm: u8,
    now: u8,
}

/// A running backup.
struct Job {
    /// The number of its first attempt.
    id: u32,
    /// The number of its current attempt.
    number: u32,
    chunks: Vec<ChunkId>,
    /// A page of the base that the job reuses as a whole.
    reused: Option<ChunkId>,
}

#[derive(Clone)]
struct Point {
    id: PointId,
    manifest: ChunkId,
    pages: Vec<ChunkId>,
    chunks: Vec<ChunkId>,
}

impl World {
    fn new(index: IndexKind, size: u64, chunk: usize) -> Self {
        Self::on(DiskType::Ssd, index, size, chunk)
    }

    fn on(disk_type: DiskType, index: IndexKind, size: u64, chunk: usize) -> Self {
        let disk = Arc::new(SmallDisk { size: AtomicU64::new(size) });
        let mut world = Self {
            dir: tempfile::tempdir().expect("a folder"),
            disk,
            sectors: Arc::default(),
            index,
            disk_type,
            chunk,
            node: None,
            work: GcRun::default(),
            stage: GcStep::None,
            collections: 0,
            waits_for: Vec::new(),
            jobs: Vec::new(),
            open_jobs: Arc::default(),
            next_job: 0,
            points: Vec::new(),
            vm: 0,
            now: 0,
        };
        world.start();
        world
    }

    fn start(&mut self) {
        let config = StoreConfig {
            segment_size: 64 << 10,
            min_free: 256 << 10,
            index: self.index,
            disk_type: Some(self.disk_type),
            medium: self.sectors.medium(),
            ..StoreConfig::new(FabricId::from_bytes([7; 16]), "s1")
        };
        let disk = Arc::clone(&self.disk) as Arc<dyn Disk>;
        let store = Arc::new(Store::open_on(self.dir.path(), config, disk).expect("opened"));
        let node = StorageNode {
            name: "s1".to_owned(),
            addresses: vec![],
            zone: "s1".to_owned(),
            capacity_bytes: 1,
            receipt_key: vec![],
            incarnation: NodeIncarnation(1),
            online: true,
        };
        let layout = Layout {
            epoch: LayoutEpoch(1),
            replicas: 1,
            min_durable: 1,
            nodes: vec![node],
            pgs: vec![vec![0]; 4],
            ..Layout::default()
        };
        let (_, layout) = watch::channel(layout);
        let tasks = TaskGroup::new("test");
        let pauses = (Duration::from_millis(1), Duration::from_millis(1));
        let limits = PeerLimits { queue_bytes: 1, queue_timeout: Duration::ZERO, pauses };
        let peers = Peers::new(Arc::new(NoPeers), layout.clone(), limits, tasks.child("peers"));
        let collector = GarbageCollector {
            name: "s1".to_owned(),
            store,
            peers: Arc::new(peers),
            layout,
            orders: watch::channel(GcOrder::default()).1,
            progress: watch::channel(GcProgress::default()).0,
            dir: self.dir.path().to_owned(),
            memory: 1 << 20,
            rate: u64::MAX,
        };
        self.node = Some((collector, tasks));
    }

    fn collector(&self) -> &GarbageCollector {
        &self.node.as_ref().expect("it runs").0
    }

    fn store(&self) -> &Arc<Store> {
        &self.collector().store
    }

    /// Restarts the process, which loses the state of a GC run.
    async fn restart(&mut self) {
        let (collector, tasks) = self.node.take().expect("it runs");
        tasks.shutdown(Duration::from_secs(5)).await;
        drop(collector);
        (self.work, self.stage) = (GcRun::default(), GcStep::None);
        self.start();
        // Receipts are void after a restart, so jobs ask for all chunks again.
        for mut job in std::mem::take(&mut self.jobs) {
            for id in std::mem::take(&mut job.chunks) {
                let number = (0..CHUNKS).find(|n| self.chunk(*n).id() == id).expect("a chunk");
                job.chunks.push(self.send(self.chunk(number)).await.expect("room"));
            }
            let there = |id| self.store().contains(&id).expect("asked");
            if job.reused.is_none_or(there) {
                self.jobs.push(job);
            }
        }
    }

    fn chunk(&self, number: u32) -> Record {
        let sealer = sealer();
        let mut plain = vec![0; self.chunk];
        blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof().fill(&mut plain);
        sealer.seal(Kind::Data, sealer.chunk_id(&plain), &[], &plain).expect("sealed")
    }

    fn provenance(&self) -> Provenance {
        Provenance {
            layout_epoch: LayoutEpoch(1),
            incarnation: self.store().incarnation(),
            job: JobId::from_bytes([self.now; 16]),
            pg: PgId(0),
        }
    }

    /// Works like an agent: asks for the chunk and sends it if it is missing.
    async fn send(&self, record: Record) -> Result<ChunkId, StoreError> {
        let id = record.id();
        if !self.store().contains(&id)? {
            let provenance = self.provenance();
            self.store().append(vec![Append { provenance, record }]).await?;
        }
        Ok(id)
    }

    fn begin(&mut self, base: Option<usize>) {
        let base = base.and_then(|base| self.points.get(base));
        let reused = base.map(|base| base.pages[0]);
        // Asks only for the page. The base guarantees that everything below it exists.
        let reused = reused.filter(|page| self.store().contains(page).expect("asked"));
        self.next_job += 1;
        self.jobs.push(Job {
            id: self.next_job,
            number: self.next_job,
            chunks: Vec::new(),
            reused,
        });
    }

    async fn back_up(&mut self, job: usize, number: u32) -> Result<(), StoreError> {
        if job < self.jobs.len() {
            let id = self.send(self.chunk(number)).await?;
            self.jobs[job].chunks.push(id);
        }
        Ok(())
    }

    async fn commit(&mut self, job: usize) -> Result<(), StoreError> {
        if job >= self.jobs.len() {
            return Ok(());
        }
        let job = self.jobs.swap_remove(job);
        let own = page(&Links::Page { level: 1, children: job.chunks.clone() });
        let mut pages: Vec<ChunkId> = job.reused.into_iter().collect();
        pages.push(self.send(own).await?);
        let links = pages.iter().map(|&id| Link { level: 1, id }).collect();
        let manifest = self.send(page(&Links::Manifest(links))).await?;
        self.store().sync().await?;
        let root = Root {
            point: PointId::random(),
            job: self.provenance().job,
            vm_hash: [self.vm; 32],
            vm_guid: VmGuid::random(),
            incarnation: VmIncarnation(1),
            manifest,
            taken_unix_ms: self.now.into(),
            lock_until_unix_ms: 0,
            lease_epoch: LeaseEpoch(1),
        };
        let key = root.point.to_bytes().to_vec();
        let name = Name { space: Space::Root as u8, key, fence: 1 };
        let record = root.seal(&sealer()).expect("sealed");
        self.store().put_named(name, self.provenance(), record).await?;
        let mut chunks = job.chunks;
        if let Some(page) = job.reused {
            let base = self.store().get(page).await?.expect("the page of the base");
            let links = outrider_proto::tree::children(&base).expect("links");
            chunks.extend(links.iter().map(|link| link.id));
        }
        self.points.push(Point { id: root.point, manifest, pages, chunks });
        Ok(())
    }

    /// Removes a point. This works only while no GC run is running.
    async fn remove(&mut self, point: usize) -> Result<(), StoreError> {
        if self.stage != GcStep::None || point >= self.points.len() {
            return Ok(());
        }
        let point = self.points.swap_remove(point).id;
        let removal = Removal { point, removed_unix_ms: 1 }.seal(&sealer()).expect("sealed");
        let key = point.to_bytes().to_vec();
        let name = Name { space: Space::Root as u8, key, fence: REMOVAL_FENCE };
        self.store().put_named(name, self.provenance(), removal).await
    }

    /// Performs one step of a GC run, if the leader would allow it.
    async fn collect(&mut self) {
        let mut work = std::mem::take(&mut self.work);
        let manifests = self.points.iter().map(|point| point.manifest).collect();
        let order = GcOrder {
            collection: self.collections,
            manifests,
            open_jobs: Arc::clone(&self.open_jobs),
            ..GcOrder::default()
        };
        match self.stage {
            GcStep::None => {
                self.collections += 1;
                let order = GcOrder { collection: self.collections, ..order };
                self.collector().mark(&order, &mut work).await.expect("marked");
                self.stage = GcStep::Mark;
            }
            GcStep::Mark => {
                let condemned = work.condemned.clone().expect("marked");
                self.store().condemn(condemned);
                self.waits_for = self.jobs.iter().map(|job| job.number).collect();
                self.stage = GcStep::Condemn;
            }
            GcStep::Condemn | GcStep::Sweep => {
                if !self.jobs.iter().any(|job| self.waits_for.contains(&job.number)) {
                    self.collector().sweep(&order, &mut work).await.expect("swept");
                    self.stage = GcStep::None;
                }
            }
        }
        self.work = work;
    }

    /// Checks that every point is complete.
    async fn check(&self) {
        for point in &self.points {
            let ids = [&[point.manifest], point.pages.as_slice(), &point.chunks].concat();
            for id in ids {
                let found = self.store().get(id).await.expect("read");
                assert!(found.is_some(), "{} of a recovery point is gone", id.short());
            }
        }
    }
}

#[tokio::test]
async fn marking_waits_for_the_layout_of_its_order() {
    let mut world = World::new(IndexKind::Memory, u64::MAX / 2, 3000);
    let (layouts, followed) = watch::channel(world.collector().layout.borrow().clone());
    world.node.as_mut().expect("it runs").0.layout = followed;
    let order = GcOrder { collection: 1, layout: LayoutEpoch(2), ..GcOrder::default() };
    let mut work = GcRun::default();
    let announce = async { layouts.send_modify(|layout| layout.epoch = order.layout) };
    let (marked, ()) = tokio::join!(biased; world.collector().mark(&order, &mut work), announce);
    marked.expect("marked");
    world.collector().sweep(&order, &mut work).await.expect("swept");
}

#[tokio::test]
async fn placement_groups_that_the_node_does_not_keep_are_left_alone() {
    let mut world = World::new(IndexKind::Memory, u64::MAX / 2, 3000);
    world.begin(None);
    for number in 0..CHUNKS {
        world.back_up(0, number).await.expect("room");
    }
    world.jobs.clear();
    let mut layout = world.collector().layout.borrow().clone();
    // Another node holds the last two of the four groups.
    let other = StorageNode { name: "s2".to_owned(), ..layout.nodes[0].clone() };
    layout.nodes.push(other);
    layout.pgs[2..].fill(vec![1]);
    let foreign = (0..CHUNKS)
        .map(|n| world.chunk(n).id())
        .filter(|id| !layout.keeps("s1", layout.pg_of(id).expect("a group")));
    let foreign: BTreeSet<ChunkId> = foreign.collect();
    assert!(!foreign.is_empty() && foreign.len() < CHUNKS as usize);
    let boundary = world.store().boundary().await.expect("synced");
    let marks = Arc::new(MarkSet::new(0, 0, 1));
    let groups = vec![PgRole::Kept, PgRole::Elsewhere, PgRole::Unsure, PgRole::Unsure];
    let condemned = CondemnedSet::new(boundary, marks, groups);
    for (id, at) in world.store().entries(ChunkId::HOLE, ChunkId([255; 32]), 100).expect("listed") {
        assert_eq!(condemned.holds(&id, &at), !foreign.contains(&id));
    }
}

#[tokio::test]
async fn what_an_unfinished_backup_has_stored_is_kept_until_it_ends() {
    let mut world = World::new(IndexKind::Memory, u64::MAX / 2, 3000);
    world.begin(None);
    for number in 0..CHUNKS {
        world.back_up(0, number).await.expect("room");
    }
    let stored = world.jobs.remove(0).chunks;
    let job = world.provenance().job;

    // The clock of the file system is far behind, and that of the leader far ahead.
    world.store().sync().await.expect("synced");
    for entry in std::fs::read_dir(world.store().segments_dir()).expect("a folder") {
        let file = std::fs::File::options().write(true).open(entry.expect("listed").path());
        file.and_then(|file| file.set_modified(std::time::UNIX_EPOCH)).expect("dated");
    }
    let open_since_ms = 1 << 43;

    for (collection, open_jobs, expected) in
        [(1, BTreeSet::from([job]), CHUNKS), (2, BTreeSet::from([JobId::random()]), 0)]
    {
        let order = GcOrder {
            collection,
            open_jobs: Arc::new(open_jobs),
            open_since_ms,
            ..GcOrder::default()
        };
        let mut work = GcRun::default();
        world.collector().mark(&order, &mut work).await.expect("marked");
        world.store().condemn(work.condemned.expect("marked"));
        let kept = stored.iter().filter(|id| world.store().contains(id).expect("asked"));
        assert_eq!(kept.count(), expected as usize);
        world.store().pardon();
    }
}

/// Number of different chunks.
const CHUNKS: u32 = 24;

#[tokio::test]
async fn a_full_store_gets_back_to_work() {
    let mut world = World::new(IndexKind::Disk, 4 << 20, 30_000);
    let mut number = 0;
    // Makes backups until the disk is full. The last one fails.
    let full = 'full: loop {
        world.begin(None);
        for _ in 0..10 {
            number += 1;
            if let Err(error) = world.back_up(0, number).await {
                break 'full error;
            }
        }
        world.commit(0).await.expect("a commit is small");
    };
    assert!(matches!(full, StoreError::Full { .. }), "{full}");
    assert!(world.store().status().full);
    world.jobs.clear();
    let (stored, count) = (used(&world.store().segments_dir()), world.points.len());
    assert!(count >= 5, "{count} points");
    // Removal also needs space, which must be available. Every other point stays, so that segments
    // contain both garbage and live data.
    for point in (0..count).rev().step_by(2) {
        world.remove(point).await.expect("there is a reserve");
    }
    for _ in 0..3 {
        world.collect().await;
    }
    world.check().await;
    let left = used(&world.store().segments_dir());
    assert!(left * 4 < stored * 3, "{left} of {stored} bytes are left");
    assert!(!world.store().status().full, "it takes data again");
    world.begin(None);
    for _ in 0..10 {
        number += 1;
        world.back_up(0, number).await.expect("there is room again");
    }
    world.commit(0).await.expect("committed");
    world.check().await;
}

#[tokio::test]
async fn a_root_record_that_a_later_attempt_replaces_protects_its_new_tree() {
    let mut world = World::new(IndexKind::Memory, u64::MAX / 2, 3000);
    world.begin(None);
    world.back_up(0, 0).await.expect("sent");
    world.commit(0).await.expect("committed");
    for _ in 0..3 {
        world.collect().await;
    }
    // The catalogue lacks the point, so only the root record protects it.
    let key = world.points.remove(0).id.to_bytes().to_vec();
    let store = Arc::clone(world.store());
    let entry = store.find_named(Space::Root, &key).expect("asked").expect("an entry");
    let first = store.get_named(Space::Root, &entry).await.expect("a record");
    let chunk = world.send(world.chunk(1)).await.expect("sent");
    let links = Links::Manifest(vec![Link { level: 0, id: chunk }]);
    let manifest = world.send(page(&links)).await.expect("sent");
    let root = Root { manifest, ..Root::decode(first.clear()).expect("a root record") };
    let name = Name { space: Space::Root as u8, key, fence: 2 };
    store
        .put_named(name, world.provenance(), root.seal(&sealer()).expect("sealed"))
        .await
        .expect("stored");
    for _ in 0..3 {
        world.collect().await;
    }
    assert!(store.contains(&chunk).expect("asked"));
    assert!(!store.contains(&world.chunk(0).id()).expect("asked"), "the first tree is garbage");
}
