//! A disk of 1 TiB in storage: listing and reading transfer only the data that they need.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use outrider_disk::{RawDisk, ReadDisk};
use outrider_files::{VolumeSelector, Volumes};
use outrider_proto::ids::{
    CheckpointId, ChunkId, DiskId, DomainId, JobId, KeyEpoch, LeaseEpoch, PointId, VmGuid,
    VmIncarnation, VmKey, VmRole, WriterId,
};
use outrider_proto::manifest::{
    CheckpointTree, DiskManifest, ImageFormat, Layer, Machine, Manifest,
};
use outrider_proto::page::{ChunkRef, FANOUT, Links, Patch};
use outrider_proto::record::Kind;
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use outrider_storage_client::memory::{MemoryTier, MemoryTransport};
use outrider_storage_client::{JobAccess, JobStore, JobTicket, Limits, StoreClient};

use super::made::{have, noise, run, text};

const CHUNK: u32 = 256 << 10;
const SIZE: u64 = 1 << 40;

fn sealer() -> Sealer {
    let keys = DomainKeys {
        domain: DomainId::from_bytes([1; 16]),
        id_key: Key32([2; 32]),
        data_keys: BTreeMap::from([(KeyEpoch(1), Key32([3; 32]))]),
        current: KeyEpoch(1),
    };
    Sealer::new(Arc::new(keys), WriterId([4; 16]))
}

/// Opens jobs on one storage node in memory.
fn storage() -> impl Fn() -> JobStore {
    let tier = MemoryTier::new(1, 16, 1, 1);
    let (_, layout) = tokio::sync::watch::channel(tier.layout());
    let client = StoreClient::over(Arc::new(MemoryTransport(tier)), layout, Limits::default());
    move || {
        client.open_job(JobAccess {
            job: JobId::random(),
            ticket: JobTicket::default(),
            lease_epoch: LeaseEpoch(1),
        })
    }
}

async fn put(store: &JobStore, kind: Kind, clear: &[u8], plain: &[u8]) -> ChunkId {
    let sealer = sealer();
    let id = sealer.id_of(kind, clear, plain);
    store.put(sealer.seal(kind, id, clear, plain).expect("sealed")).await.expect("taken");
    id
}

/// Stores an image as a backup does: without zeros, with a tree of pages.
async fn store_disk(store: &JobStore, image: &Path) -> Layer {
    let disk = RawDisk::open(image).expect("opens");
    let mut level: BTreeMap<u64, ChunkId> = BTreeMap::new();
    let mut bytes = vec![0; CHUNK as usize];
    for range in &disk.allocated().expect("known").align_out(CHUNK.into(), SIZE) {
        for start in (range.start..range.end()).step_by(CHUNK as usize) {
            disk.read_at(start, &mut bytes).expect("reads");
            if bytes.iter().any(|b| *b != 0) {
                level.insert(start / u64::from(CHUNK), put(store, Kind::Data, &[], &bytes).await);
            }
        }
    }
    let root_level = outrider_proto::page::root_level(SIZE, CHUNK);
    for page_level in 1..=root_level {
        let mut pages: BTreeMap<u64, Vec<ChunkId>> = BTreeMap::new();
        for (at, id) in level {
            let children = pages.entry(at / FANOUT as u64).or_insert(vec![ChunkId::HOLE; FANOUT]);
            children[(at % FANOUT as u64) as usize] = id;
        }
        level = BTreeMap::new();
        for (at, children) in pages {
            let links = Links::Page { level: page_level, children }.encode();
            level.insert(at, put(store, Kind::Page, &links, &[]).await);
        }
    }
    Layer { root_level, root: level[&0] }
}

fn manifest(layer: Layer) -> Manifest {
    let vm = VmKey { realm: "r".into(), guid: VmGuid::random(), role: VmRole::Primary };
    Manifest {
        point: PointId::random(),
        job: JobId::random(),
        vm,
        vm_name: "big".into(),
        incarnation: VmIncarnation(1),
        checkpoint: CheckpointId::random(),
        taken_unix_ms: 1,
        chunk_size: CHUNK,
        consistency: "CRASH".into(),
        reasons: Vec::new(),
        omitted: Vec::new(),
        content: Default::default(),
        excluded_disks: Vec::new(),
        guardian_keys: Vec::new(),
        way_back: None,
        tracking_unproven: false,
        config: Vec::new(),
        disks: vec![DiskManifest {
            disk_id: DiskId::random(),
            slot: "0".into(),
            file_name: "big.vhdx".into(),
            size: SIZE,
            logical_sector: 512,
            physical_sector: 4096,
            block_size: 1 << 20,
            fixed: false,
            layers: vec![layer],
            excluded: Vec::new(),
            format: ImageFormat::Vhdx,
        }],
        machine: Machine::default(),
        tree: CheckpointTree::default(),
        tracking: Vec::new(),
        stream: None,
    }
}

/// A file system of 1 TiB with 2,000 files in one folder and a file of 8 MiB.
fn make(kind: &str, dir: &Path) -> std::path::PathBuf {
    let (image, root) = (dir.join(kind), dir.join("root"));
    File::create(&image).and_then(|f| f.set_len(SIZE)).expect("a new file");
    if !root.exists() {
        std::fs::create_dir_all(root.join("docs")).expect("a folder");
        for i in 0..2000 {
            std::fs::write(root.join(format!("docs/report {i:04}.txt")), format!("{i}"))
                .expect("written");
        }
        std::fs::write(root.join("big.bin"), noise(1, 8 << 20)).expect("written");
    }
    if kind == "ext4" {
        let args = ["-q", "-F", "-t", "ext4", "-J", "size=16", "-E", "nodiscard", "-d"];
        run("mke2fs", &[&args[..], &[text(&root), text(&image)]].concat());
    } else {
        run("mkntfs", &["-F", "-q", "-Q", text(&image)]);
        run("ntfscp", &["-q", text(&image), text(&root.join("big.bin")), "big.bin"]);
    }
    image
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_a_terabyte_moves_kilobytes() {
    if !have(&["mke2fs", "mkntfs", "ntfscp"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let open_job = storage();
    for kind in ["ext4", "ntfs"] {
        let image = make(kind, dir.path());
        let writer = open_job();
        let layer = store_disk(&writer, &image).await;
        let manifest = manifest(layer);
        writer.barrier().await.expect("durable");

        let reader = open_job();
        let (store, begun) = (reader.clone(), Instant::now());
        let disks = outrider_files::sources(Arc::new(store), sealer(), &manifest, 64 << 20);
        let worked = tokio::task::spawn_blocking(move || {
            let volumes = Volumes::open(disks);
            let fetched = || reader.stats().got_bytes;
            let root = volumes.locate(&VolumeSelector::default(), b"/", true).expect("there");
            assert!(
                outrider_files::list(&root).items.iter().any(|(e, _)| e.name == "big.bin".into())
            );
            let (listing, listed) = (fetched(), begun.elapsed());
            let file =
                volumes.locate(&VolumeSelector::default(), b"/big.bin", true).expect("there");
            let mut first = [0; 1];
            file.fs.read(file.found.id, 0, &mut first).expect("reads");
            let (byte, read) = (fetched(), begun.elapsed());
            eprintln!(
                "{kind}: root listed after {listed:?} and {listing} bytes, first byte after {read:?} and {byte} bytes"
            );
            let stat = file.stat().expect("readable");
            let mut whole = Vec::new();
            file.content(&stat).expect("readable").write_to(&mut whole).expect("whole");
            assert!(whole == noise(1, 8 << 20));
            if kind == "ext4" {
                let docs =
                    volumes.locate(&VolumeSelector::default(), b"/docs", true).expect("there");
                let before = fetched();
                assert_eq!(outrider_files::list(&docs).items.len(), 2000);
                eprintln!("{kind}: 2,000 files listed for {} more bytes", fetched() - before);
            }
            (listing, byte)
        });
        let (listing, byte) = worked.await.expect("done");
        assert!(listing < 512 << 10, "{kind}: {listing} bytes for a listing");
        assert!(byte < 1 << 20, "{kind}: {byte} bytes up to the first byte");
        std::fs::remove_file(image).expect("removed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_whole_chunk_stands_in_for_a_lost_patch_with_the_same_content() {
    let open_job = storage();
    let (store, content) = (open_job(), noise(1, CHUNK as usize));
    let id = put(&store, Kind::Data, &[], &content).await;
    let patch = Some(Patch { base: ChunkId([1; 32]), blocks: ChunkId([2; 32]) });
    let leaf = Links::Leaf(vec![id.into(), ChunkRef { id, patch }]).encode();
    let mut manifest =
        manifest(Layer { root_level: 1, root: put(&store, Kind::Page, &leaf, &[]).await });
    manifest.disks[0].size = 2 * u64::from(CHUNK);
    store.barrier().await.expect("durable");

    let disk = outrider_files::disks(Arc::new(open_job()), sealer(), &manifest, 64 << 20).remove(0);
    tokio::task::block_in_place(|| {
        let mut sector = [0; 512];
        disk.read_at(512, &mut sector).expect("the whole chunk");
        assert_eq!(sector, content[512..1024]);
        disk.read_at(CHUNK.into(), &mut sector).expect("it is stored whole, too");
        assert_eq!(sector, content[..512]);
    });
}
