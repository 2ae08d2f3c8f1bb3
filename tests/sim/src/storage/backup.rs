//! Writes and reads recovery points of tiny disks, through the product's storage client.
//!
//! A disk is a list of numbers, each the content of one chunk. The tree has the product's format and
//! two levels of pages, but only a few chunks in each leaf page.

use std::collections::BTreeMap;

use outrider_proto::frame::{Presence, Space};
use outrider_proto::ids::{
    CheckpointId, ChunkId, DiskId, JobId, LeaseEpoch, PointId, VmIncarnation, VmKey,
};
use outrider_proto::manifest::{DiskManifest, Layer, Manifest, ManifestError};
use outrider_proto::page::{FANOUT, Links};
use outrider_proto::record::{Kind, Record};
use outrider_proto::root::Root;
use outrider_proto::rpc;
use outrider_proto::seal::{SealError, Sealer};
use outrider_proto::tree::{self, PageError};
use outrider_storage_client::{BarrierError, ClientError, JobStore};

use crate::oracle::{Oracle, PointContent};

const CHUNK_SIZE: u32 = 64 << 10;
const CHUNKS_PER_LEAF: usize = 2;
/// Number of times that lost records are sent again.
const MAX_RESEND_ROUNDS: usize = 4;

/// What a backup stores.
pub struct BackupInput {
    /// The job.
    pub job: JobId,
    /// The new recovery point.
    pub point: PointId,
    /// Its VM.
    pub vm: VmKey,
    /// Incarnation of the VM.
    pub incarnation: VmIncarnation,
    /// The job's lease.
    pub lease_epoch: LeaseEpoch,
    /// Time of the checkpoint.
    pub taken_unix_ms: u64,
    /// Content of each chunk.
    pub disk: Vec<u64>,
    /// Keys of the dedup domain.
    pub sealer: Sealer,
}

/// What a commit needs.
pub struct Upload {
    /// Id of the manifest.
    pub manifest_id: ChunkId,
    /// The manifest's description of the disk.
    pub disks: Vec<rpc::DiskIdentity>,
    /// Receipts for chunks and pages.
    pub windows: Vec<rpc::WindowClaim>,
    /// Receipts for the root record.
    pub root_receipts: Vec<Vec<u8>>,
}

/// Why a recovery point cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A record is missing, or no node answers.
    #[error(transparent)]
    Storage(#[from] ClientError),
    /// The manifest does not open.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// A page does not open.
    #[error(transparent)]
    Page(#[from] PageError),
    /// A chunk does not open.
    #[error(transparent)]
    Chunk(#[from] SealError),
}

/// Stores what storage lacks of a disk, and then the root record.
///
/// # Errors
/// [`BarrierError`]: the caller may try again.
pub async fn upload(
    store: &JobStore,
    input: &BackupInput,
    oracle: &Oracle,
) -> Result<Upload, BarrierError> {
    let (manifest, manifest_id, records) = seal_tree(input);
    let ids_of = |kind| {
        records.values().filter(|r| r.header().kind == kind).map(|r| r.id().0).collect::<Vec<_>>()
    };
    let content = PointContent {
        disk: input.disk.clone(),
        domain: input.sealer.domain().to_bytes(),
        pages: ids_of(Kind::Page),
        chunks: ids_of(Kind::Data),
    };
    let ids: Vec<ChunkId> = records.keys().copied().collect();
    oracle.upload_began(input.point.to_bytes(), manifest_id.0, content);
    let answers = ids.iter().zip(store.have(&ids).await?);
    let missing = answers.filter(|(_, answer)| *answer != Presence::Yes).map(|(id, _)| *id);
    let mut missing: Vec<ChunkId> = missing.collect();
    for round in 0.. {
        // After an error, a barrier may also ask for the records of an earlier upload.
        for record in missing.iter().filter_map(|id| records.get(id)) {
            store.put(record.clone()).await?;
        }
        match store.barrier().await {
            Ok(()) => break,
            Err(BarrierError::Lost { ids, .. }) if round < MAX_RESEND_ROUNDS => missing = ids,
            Err(error) => return Err(error),
        }
    }
    let root = Root {
        point: input.point,
        job: input.job,
        vm_hash: Root::vm_hash(&input.vm),
        vm_guid: input.vm.guid,
        incarnation: input.incarnation,
        manifest: manifest_id,
        taken_unix_ms: input.taken_unix_ms,
        lock_until_unix_ms: 0,
        lease_epoch: input.lease_epoch,
    };
    let (key, record) = (input.point.to_bytes().to_vec(), root.seal(&input.sealer));
    let receipts = store.put_named(Space::Root, key, input.lease_epoch.0, record.expect("sealed"));
    let root_receipts = receipts.await?.into_iter().map(Vec::from).collect();
    let identity = |disk: DiskManifest| rpc::DiskIdentity {
        disk_id: disk.disk_id.to_string(),
        size_bytes: disk.size,
        slot: disk.slot,
    };
    let disks = manifest.disks.into_iter().map(identity).collect();
    Ok(Upload { manifest_id, disks, windows: store.claims(), root_receipts })
}

/// Restores the disk of a recovery point.
///
/// # Errors
/// [`ReadError`].
pub async fn read_back(
    store: &JobStore,
    sealer: &Sealer,
    manifest: ChunkId,
) -> Result<Vec<u64>, ReadError> {
    let manifest = Manifest::open(sealer, &store.get(&[manifest]).await?[0])?;
    let mut ids = vec![manifest.disks[0].layers[0].root];
    for level in [2, 1] {
        let pages = store.get(&ids).await?;
        for (id, page) in std::mem::take(&mut ids).into_iter().zip(&pages) {
            ids.extend(tree::open_page(sealer, page, id, level)?);
        }
    }
    store.read_ahead(&ids).await;
    let mut disk = Vec::new();
    for chunk in store.get(&ids).await? {
        disk.push(u64::from_le_bytes(sealer.open(&chunk)?.try_into().expect("a number")));
    }
    Ok(disk)
}

/// The manifest, its id, and all records.
fn seal_tree(input: &BackupInput) -> (Manifest, ChunkId, BTreeMap<ChunkId, Record>) {
    let (sealer, mut records) = (&input.sealer, BTreeMap::new());
    let mut seal = |kind, id, clear: &[u8], plain: &[u8]| {
        records.insert(id, sealer.seal(kind, id, clear, plain).expect("sealed"));
        id
    };
    let plain = input.disk.iter().map(|content| content.to_le_bytes());
    let chunks: Vec<_> = plain.map(|p| seal(Kind::Data, sealer.chunk_id(&p), &[], &p)).collect();
    let mut page = |level, children: &[ChunkId]| {
        let clear = Links::Page { level, children: children.to_vec() }.encode();
        seal(Kind::Page, sealer.id_of(Kind::Page, &clear, &[]), &clear, &[])
    };
    let leaves: Vec<_> = chunks.chunks(CHUNKS_PER_LEAF).map(|leaf| page(1, leaf)).collect();
    let manifest = manifest(input, page(2, &leaves));
    let record = manifest.seal(sealer).expect("sealed");
    let id = record.id();
    records.insert(id, record);
    (manifest, id, records)
}

fn manifest(input: &BackupInput, root: ChunkId) -> Manifest {
    let disk = DiskManifest {
        disk_id: DiskId::from_bytes([1; 16]),
        slot: "SCSI 0:0".to_owned(),
        file_name: "disk.vhdx".to_owned(),
        size: (FANOUT * FANOUT) as u64 * u64::from(CHUNK_SIZE),
        logical_sector: 512,
        physical_sector: 4096,
        block_size: 32 << 20,
        fixed: false,
        layers: vec![Layer { root_level: 2, root }],
        excluded: Vec::new(),
        format: Default::default(),
    };
    Manifest {
        point: input.point,
        job: input.job,
        vm: input.vm.clone(),
        vm_name: input.vm.guid.to_string(),
        incarnation: input.incarnation,
        checkpoint: CheckpointId::from_bytes(input.point.to_bytes()),
        taken_unix_ms: input.taken_unix_ms,
        chunk_size: CHUNK_SIZE,
        consistency: "CRASH".to_owned(),
        reasons: Vec::new(),
        tracking_unproven: false,
        config: Vec::new(),
        disks: vec![disk],
        machine: Default::default(),
        tree: Default::default(),
        omitted: Vec::new(),
        disks_only: String::new(),
        tracking: Vec::new(),
        excluded_disks: Vec::new(),
        guardian_keys: Vec::new(),
    }
}
