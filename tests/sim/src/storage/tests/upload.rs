//! Stores a recovery point without an agent.

use std::collections::BTreeMap;

use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, JobId, LeaseEpoch, PointId, VmIncarnation, VmKey};
use outrider_proto::manifest::Manifest;
use outrider_proto::page::Links;
use outrider_proto::record::{Kind, Record};
use outrider_proto::root::Root;
use outrider_proto::seal::Sealer;
use outrider_storage_client::JobStore;

use crate::storage::backup::{CHUNKS_PER_LEAF, chunk_of, manifest};

/// What a backup stores.
pub(super) struct BackupInput {
    pub(super) job: JobId,
    pub(super) point: PointId,
    pub(super) vm: VmKey,
    pub(super) incarnation: VmIncarnation,
    pub(super) lease_epoch: LeaseEpoch,
    pub(super) taken_unix_ms: u64,
    pub(super) disk: Vec<u64>,
    pub(super) sealer: Sealer,
}

/// Returns the id of the manifest.
pub(super) async fn upload(store: &JobStore, input: &BackupInput) -> ChunkId {
    let (manifest, id, records) = seal_tree(input);
    for record in records.into_values() {
        store.put(record).await.expect("stored");
    }
    store.barrier().await.expect("durable");
    let root = Root::of_import(&manifest, id, input.job, input.lease_epoch).seal(&input.sealer);
    let key = input.point.to_bytes().to_vec();
    store
        .put_named(Space::Root, key, input.lease_epoch.0, root.expect("sealed"))
        .await
        .expect("stored");
    id
}

/// The manifest, its id, and all records.
fn seal_tree(input: &BackupInput) -> (Manifest, ChunkId, BTreeMap<ChunkId, Record>) {
    let (sealer, mut records) = (&input.sealer, BTreeMap::new());
    let mut seal = |kind, id, clear: &[u8], plain: &[u8]| {
        records.insert(id, sealer.seal(kind, id, clear, plain).expect("sealed"));
        id
    };
    let plain = input.disk.iter().map(|content| chunk_of(*content));
    let chunks: Vec<_> = plain.map(|p| seal(Kind::Data, sealer.chunk_id(&p), &[], &p)).collect();
    let mut page = |level, children: &[ChunkId]| {
        let clear = Links::Page { level, children: children.to_vec() }.encode();
        seal(Kind::Page, sealer.id_of(Kind::Page, &clear, &[]), &clear, &[])
    };
    let leaves: Vec<_> = chunks.chunks(CHUNKS_PER_LEAF).map(|leaf| page(1, leaf)).collect();
    let manifest = Manifest {
        job: input.job,
        incarnation: input.incarnation,
        ..manifest(input.point, &input.vm, input.taken_unix_ms, page(2, &leaves))
    };
    let record = manifest.seal(sealer).expect("sealed");
    let id = record.id();
    records.insert(id, record);
    (manifest, id, records)
}
