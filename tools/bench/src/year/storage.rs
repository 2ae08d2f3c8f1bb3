//! A storage node in this process, and what agents and the leader do with it: backups, removals,
//! garbage collection, and restores that are compared with the VM's disk.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use outrider_disk::DiskInfo;
use outrider_format::entry::{NAME_LEN, Name, PREFIX_LEN, Provenance, padded};
use outrider_format::footer::LINE_LEN;
use outrider_node::pipeline::{TreeRoot, WorkerPool};
use outrider_node::restore::{RestoreReader, export_disk};
use outrider_process::config::ByteSize;
use outrider_process::identity::Identity;
use outrider_proto::frame::Space;
use outrider_proto::ids::{
    ChunkId, JobId, LayoutEpoch, LeaseEpoch, PgId, PointId, VmGuid, VmIncarnation,
};
use outrider_proto::page::{FANOUT, Link, Links};
use outrider_proto::record::{Kind, Record};
use outrider_proto::removal::Removal;
use outrider_proto::root::Root;
use outrider_proto::seal::Sealer;
use outrider_proto::ticket::Operations;
use outrider_proto::tree;
use outrider_storage::gc::GcStep;
use outrider_storage::gc::removal::RootRemover;
use outrider_storage::{Append, DiskType, Store};

use super::guest::{Workload, ZEROS};
use super::meter::{Meter, ResourceUse};
use super::seeks::RestoreCost;
use crate::restore::described;
use crate::sample;
use crate::stages::sealer;
use crate::tier::{self, BenchIdentities, IN_FLIGHT, StorageTier};
use outrider_terminal::CommandError;

/// A recovery point, with the disk as it was.
#[derive(Debug)]
pub(super) struct Point {
    pub(super) id: PointId,
    pub(super) taken_ms: u64,
    pub(super) disk: Arc<[u32]>,
    /// The root record.
    record: ChunkId,
    manifest: ChunkId,
    /// The root page.
    root: ChunkId,
    leaves: Vec<ChunkId>,
}

/// A running backup.
pub(super) struct Backup {
    vm: usize,
    taken_ms: u64,
    disk: Arc<[u32]>,
    /// The VM's last point, whose unchanged pages are used again.
    base: Option<Arc<Point>>,
    /// The leaf pages that are done.
    leaves: Vec<ChunkId>,
}

impl Backup {
    pub(super) fn new(vm: usize, taken_ms: u64, disk: &[u32], base: Option<Arc<Point>>) -> Self {
        Self { vm, taken_ms, disk: disk.into(), base, leaves: Vec::new() }
    }
}

pub(super) struct Storage {
    workload: &'static Workload,
    /// What chunks of the workload for seeks are made from.
    template: Vec<u8>,
    tier: StorageTier,
    agent: Identity,
    remover: RootRemover,
    sealer: Sealer,
    segments: PathBuf,
    /// The chunk of each content that was ever stored.
    chunks: Vec<ChunkId>,
    /// Space that each record takes in its segment.
    sizes: HashMap<ChunkId, u64>,
    /// Chunks whose bytes were compared since they were stored.
    compared: HashSet<ChunkId>,
    /// What backups have added, bytes.
    pub(super) added: u64,
    /// What garbage collection has cost.
    pub(super) spent: ResourceUse,
}

impl Storage {
    pub(super) async fn start(
        dir: &Path,
        BenchIdentities { id: fabric, agent, nodes }: BenchIdentities,
        workload: &'static Workload,
        disk_type: DiskType,
    ) -> Result<Self, CommandError> {
        let segments = dir.join(&nodes[0].peer().name).join("segments");
        let tier = StorageTier::start_with(dir, fabric, &nodes[..1], &|config| {
            config.segment_size = ByteSize::mib(workload.segment_mib);
            config.disk_type = Some(disk_type);
        })
        .await?;
        let server = tier.first();
        let remover = RootRemover {
            store: Arc::clone(&server.store),
            locks: Arc::clone(&server.locks),
            orders: server.orders.subscribe(),
            progress: server.progress.clone(),
        };
        let mut template = vec![0; workload.chunk_size];
        sample::fill(0, &mut template);
        Ok(Self {
            workload,
            template,
            agent,
            segments,
            sealer: sealer(fabric, "bench"),
            chunks: vec![ChunkId::HOLE],
            sizes: HashMap::new(),
            compared: HashSet::new(),
            added: 0,
            spent: ResourceUse::default(),
            remover,
            tier,
        })
    }

    pub(super) async fn stop(self) -> Result<(), CommandError> {
        drop(self.remover);
        self.tier.stop().await
    }

    fn store(&self) -> &Arc<Store> {
        &self.tier.first().store
    }

    fn provenance(&self) -> Provenance {
        Provenance {
            layout_epoch: LayoutEpoch(1),
            incarnation: self.store().incarnation(),
            job: JobId::from_bytes([1; 16]),
            pg: PgId(0),
        }
    }

    /// Stores the next leaf page of a backup with its chunks, unless the base has the same.
    pub(super) async fn advance(&mut self, backup: &mut Backup) -> Result<(), CommandError> {
        let at = backup.leaves.len();
        let range = at * FANOUT..(at + 1) * FANOUT;
        let disk = Arc::clone(&backup.disk);
        let part = &disk[range.clone()];
        if let Some(base) = &backup.base
            && base.disk[range] == *part
            && self.store().contains(&base.leaves[at])?
        {
            backup.leaves.push(base.leaves[at]);
            return Ok(());
        }
        let mut records = Vec::new();
        let mut children = Vec::with_capacity(FANOUT);
        for &content in part {
            children.push(self.chunk(content, &mut records)?);
        }
        backup.leaves.push(self.page(&Links::Page { level: 1, children }, &mut records)?);
        self.append(records).await
    }

    /// The chunk of a content. It is sealed if the store lacks it.
    fn chunk(&mut self, content: u32, records: &mut Vec<Record>) -> Result<ChunkId, CommandError> {
        let known = self.chunks.get(content as usize).copied().unwrap_or(ChunkId::HOLE);
        if content == ZEROS || !known.is_hole() && self.store().contains(&known)? {
            return Ok(known);
        }
        let plain = self.plain(content);
        let id = self.sealer.chunk_id(&plain);
        if self.chunks.len() <= content as usize {
            self.chunks.resize(content as usize + 1, ChunkId::HOLE);
        }
        self.chunks[content as usize] = id;
        records.push(self.sealer.seal(Kind::Data, id, &[], &plain)?);
        Ok(id)
    }

    fn page(&self, links: &Links, records: &mut Vec<Record>) -> Result<ChunkId, CommandError> {
        let page = self.sealer.seal_links(links)?;
        let id = page.id();
        if !self.store().contains(&id)? {
            records.push(page);
        }
        Ok(id)
    }

    async fn append(&mut self, records: Vec<Record>) -> Result<(), CommandError> {
        let provenance = self.provenance();
        records.iter().for_each(|record| self.count(record, PREFIX_LEN));
        let records = records.into_iter().map(|record| Append { provenance, record }).collect();
        Ok(self.store().append(records).await?)
    }

    fn count(&mut self, record: &Record, head: usize) {
        let size = padded(head + record.bytes().len()) + LINE_LEN as u64;
        self.sizes.insert(record.id(), size);
        self.added += size;
    }

    /// Ends a backup: the remaining pages, the manifest and the root record.
    pub(super) async fn commit(&mut self, mut backup: Backup) -> Result<Arc<Point>, CommandError> {
        while backup.leaves.len() < self.workload.leaves {
            self.advance(&mut backup).await?;
        }
        let mut records = Vec::new();
        let links = Links::Page { level: 2, children: backup.leaves.clone() };
        let root = self.page(&links, &mut records)?;
        let manifest = Links::Manifest(vec![Link { level: 2, id: root }]);
        let manifest = self.page(&manifest, &mut records)?;
        self.append(records).await?;
        self.store().sync().await?;
        let root_record = Root {
            point: PointId::random(),
            job: JobId::random(),
            vm_hash: blake3::hash(&backup.vm.to_le_bytes()).into(),
            vm_guid: VmGuid::random(),
            incarnation: VmIncarnation(1),
            manifest,
            taken_unix_ms: backup.taken_ms,
            lock_until_unix_ms: 0,
            lease_epoch: LeaseEpoch(1),
        };
        let (id, record) = (root_record.point, root_record.seal(&self.sealer)?);
        let name = Name { space: Space::Root as u8, key: id.to_bytes().to_vec(), fence: 1 };
        self.count(&record, PREFIX_LEN + NAME_LEN);
        let record_id = record.id();
        self.store().put_named(name, self.provenance(), record).await?;
        let Backup { taken_ms, disk, leaves, .. } = backup;
        Ok(Arc::new(Point { id, taken_ms, disk, record: record_id, manifest, root, leaves }))
    }

    /// Replaces root records by removal records.
    pub(super) async fn remove(
        &self,
        points: &[Arc<Point>],
        now_ms: u64,
    ) -> Result<(), CommandError> {
        let mut records = Vec::with_capacity(points.len());
        for point in points {
            let removal = Removal { point: point.id, removed_unix_ms: now_ms };
            records.push(removal.seal(&self.sealer)?.bytes().clone());
        }
        let answer = self.remover.remove(records).await;
        match answer.kept.first() {
            None => Ok(()),
            Some(kept) => Err(CommandError::new(format!(
                "the storage node keeps recovery point {}: {}",
                kept.point_id, kept.why
            ))),
        }
    }

    /// Takes one step of a GC run. Returns the bytes that no point refers to.
    pub(super) async fn collect<'a>(
        &mut self,
        step: GcStep,
        points: impl Iterator<Item = &'a Arc<Point>>,
    ) -> Result<u64, CommandError> {
        let (manifests, meter) = (points.map(|point| point.manifest).collect(), Meter::start());
        let progress = tier::collect(self.tier.first(), step, manifests).await?;
        self.spent += meter.read();
        Ok(progress.reclaimable_bytes)
    }

    /// Bytes of all segment files.
    pub(super) fn stored(&self) -> Result<u64, CommandError> {
        let mut bytes = 0;
        for file in std::fs::read_dir(&self.segments)? {
            bytes += file?.metadata()?.len();
        }
        Ok(bytes)
    }

    /// Bytes of the records that these points refer to, each counted once. Forgets the sizes of all
    /// others.
    pub(super) fn live<'a>(&mut self, points: impl Iterator<Item = &'a Arc<Point>>) -> u64 {
        let mut left = HashMap::with_capacity(self.sizes.len());
        for point in points {
            let mut keep = |id: &ChunkId| match self.sizes.get(id) {
                Some(size) => left.insert(*id, *size).is_none(),
                None => false,
            };
            keep(&point.record);
            keep(&point.manifest);
            keep(&point.root);
            for (leaf, part) in point.leaves.iter().zip(point.disk.chunks(FANOUT)) {
                if keep(leaf) {
                    part.iter().for_each(|content| {
                        keep(&self.chunks[*content as usize]);
                    });
                }
            }
        }
        self.compared.retain(|id| left.contains_key(id));
        self.sizes = left;
        self.sizes.values().sum()
    }

    /// Restores a point and compares it with the VM's disk at that time. Bytes of a chunk that were
    /// compared before are not read again. Returns what differs.
    pub(super) async fn compare(&mut self, point: &Point) -> Result<Option<String>, CommandError> {
        let differs = |what: String| Ok(Some(format!("recovery point {}: {what}", point.id)));
        let mut ids = vec![point.manifest];
        for (level, name) in [(None, "manifest"), (Some(2), "root page"), (Some(1), "leaf page")] {
            let mut below = Vec::new();
            for id in ids {
                let Some(record) = self.store().get(id).await? else {
                    return differs(format!("its {name} {} is gone", id.short()));
                };
                match level {
                    Some(level) => {
                        below.extend(tree::page_slots(&record, level)?.iter().map(|it| it.id));
                    }
                    None => below.extend(tree::children(&record)?.iter().map(|link| link.id)),
                }
            }
            ids = below;
        }
        for (place, (content, id)) in point.disk.iter().zip(&ids).enumerate() {
            if *id != self.chunks[*content as usize] {
                return differs(format!("chunk {place} is another one"));
            }
            if id.is_hole() || self.compared.contains(id) && self.store().contains(id)? {
                continue;
            }
            let Some(record) = self.store().get(*id).await? else {
                return differs(format!("chunk {place} is gone"));
            };
            if self.sealer.open(&record)? != self.plain(*content) {
                return differs(format!("chunk {place} has other bytes"));
            }
            self.compared.insert(*id);
        }
        Ok((ids.len() != point.disk.len()).then(|| format!("{} has another size", point.id)))
    }

    /// Restores a point with the agent's code, which checks each chunk against its id.
    pub(super) async fn restore(&self, point: &Point) -> Result<RestoreCost, CommandError> {
        let chunk_size = self.workload.chunk_size;
        let info = DiskInfo::raw((point.disk.len() * chunk_size) as u64);
        let disk = described(&info, TreeRoot { id: point.root, level: 2 });
        let opened = self.tier.open(&self.agent, self.sealer.domain(), Operations::RESTORE)?;
        let reader = RestoreReader {
            store: Arc::new(opened.store.clone()),
            sealer: self.sealer.clone(),
            pool: WorkerPool::new(4, IN_FLIGHT),
            stats: Arc::default(),
        };
        // Not beside the store, whose disk is measured.
        let target = tempfile::tempdir()?;
        let (before, began) = (self.store().status().reads, Instant::now());
        export_disk(&reader, &disk, chunk_size as u32, &target.path().join("disk.vhdx")).await?;
        let (after, took) = (self.store().status().reads, began.elapsed());
        let stored_bytes = opened.store.stats().got_bytes;
        drop(reader);
        opened.close().await;
        let chunks = point.disk.iter().filter(|content| **content != ZEROS).count();
        Ok(RestoreCost {
            restored_bytes: (chunks * chunk_size) as u64,
            stored_bytes,
            read_bytes: after.bytes - before.bytes,
            // In a large store, each leaf page may lie somewhere else.
            seeks: after.seeks - before.seeks + point.leaves.len() as u64,
            took,
        })
    }

    /// The bytes of a content.
    fn plain(&self, content: u32) -> Vec<u8> {
        let mut bytes = vec![0; self.workload.chunk_size];
        if self.workload.counts_seeks {
            // Records of a quarter to a half of a chunk.
            let len = bytes.len() / 8 * (4 + content as usize % 5);
            bytes[..len].copy_from_slice(&self.template[..len]);
            bytes[..4].copy_from_slice(&content.to_le_bytes());
        } else {
            sample::fill(u64::from(content), &mut bytes);
        }
        bytes
    }
}
