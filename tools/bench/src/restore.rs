//! `outrider bench restore`: how fast disks come back, with the agent's code and a real storage node in
//! this process. All rates are in bytes of real data, without holes and zeros.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use outrider_disk::vhdx::VhdxWriter;
use outrider_disk::{DiskInfo, RangeSet, ReadDisk, compare, open_disk};
use outrider_files::PointDisk;
use outrider_node::pipeline::{DiskPlan, TreeRoot, WorkerPool};
use outrider_node::restore::{RestoreReader, export_disk};
use outrider_process::identity::Identity;
use outrider_process::runtime::blocking;
use outrider_proto::ids::{
    CheckpointId, DiskId, JobId, PointId, VmGuid, VmIncarnation, VmKey, VmRole,
};
use outrider_proto::manifest::{
    CheckpointTree, DiskManifest, ImageFormat, Layer, Machine, Manifest,
};
use outrider_proto::seal::Sealer;
use outrider_proto::ticket::Operations;
use outrider_terminal::output::bytes;
use outrider_terminal::{CommandError, CommandResult};

use super::measure::{self, Measurement};
use super::sample::{CHUNK, fill, synthesize};
use super::tier::{BenchIdentities, IN_FLIGHT, StorageTier};
use super::{end_to_end, files, peers, stages};
use crate::facts::Facts;

/// Goals: data per second of a restore on two cores, and what must be left of the rate.
const RATE_GOAL: f64 = 1000.0 * MIB;
const AGED_SHARE_GOAL: f64 = 0.5;
const PARALLEL_SHARE_GOAL: f64 = 0.9;
const INSTANT_SHARE_GOAL: f64 = 0.5;
const FIRST_READ_GOAL: Duration = Duration::from_millis(500);
const PEER_FACTOR_GOAL: f64 = 2.0;
const MIB: f64 = 1_048_576.0;
/// Bytes of one read of a running VM, and reads at a time.
const READ_BYTES: u64 = 256 << 10;
const READERS: u64 = 4;
/// Memory for chunks that were read lately, as an agent has for a VM.
const CACHE_BYTES: usize = 64 << 20;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A VHDX (with its parents) or raw disk; it is only read
    file: Option<PathBuf>,
    /// Without a file: make a disk of this size
    #[arg(long, value_name = "SIZE", default_value = "2 GiB", conflicts_with = "file")]
    synthetic: bytesize::ByteSize,
    /// Daily backups before the last restore; each day 1% of the disk changes
    #[arg(long, default_value_t = 30)]
    days: u32,
    /// Restores at the same time
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=100))]
    at_once: u32,
    /// Also measure this backup program, which has to be installed; may be given several times
    #[arg(long, value_enum, value_name = "PROGRAM")]
    beside: Vec<peers::Peer>,
    /// Where the storage node and the restored disks are written
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Worker threads; without it one for each processor
    #[arg(long)]
    workers: Option<usize>,
    /// Fail when a goal is missed
    #[arg(long)]
    check: bool,
}

/// A storage node, and what agents need to use it.
struct RestoreBench {
    tier: StorageTier,
    agent: Identity,
    sealer: Sealer,
    workers: usize,
    dir: PathBuf,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let scratch = tempfile::Builder::new().prefix("outrider-bench-").tempdir_in(&dir)?;
    let BenchIdentities { id, agent, nodes } = BenchIdentities::create(scratch.path())?;
    let workers = args
        .workers
        .unwrap_or_else(|| std::thread::available_parallelism().map_or(2, std::num::NonZero::get));
    let world = RestoreBench {
        tier: StorageTier::start(&scratch.path().join("store"), id, &nodes[..1]).await?,
        agent,
        sealer: stages::sealer(id, "bench"),
        workers,
        dir: scratch.path().to_owned(),
    };
    let measures = Box::pin(world.measure(&args)).await;
    world.tier.stop().await?;
    let note = format!(
        "rates are bytes of real data per second, until they are durable; {workers} workers"
    );
    Ok::<ExitCode, CommandError>(measure::show(measures?, args.check, json, &note))
}

impl RestoreBench {
    async fn measure(&self, args: &Args) -> Result<Vec<Measurement>, CommandError> {
        let path = match &args.file {
            Some(file) => file.clone(),
            None => synthesize(&self.dir, args.synthetic.as_u64())?,
        };
        let root = self.back_up(&path, None).await?;
        let disk = described(open_disk(&path)?.info(), root);

        let (data, took) = self.restore(&disk, 1).await?;
        let one = data as f64 / took.as_secs_f64();
        let restored = self.dir.join("restored-0.vhdx");
        let (original, copy) = (open_disk(&path)?, open_disk(&restored)?);
        if let Some(at) = compare::first_difference(&*original, &*copy)? {
            return Err(CommandError::new(format!("the restored disk differs at byte {at}")));
        }
        let measure = rated("one restore", one, Facts::Restore { bytes_per_s: one, bytes: data });
        let mut all = vec![measure.goal(format!("{:.0} MiB/s", RATE_GOAL / MIB), one >= RATE_GOAL)];

        let (data, took) = self.restore(&disk, args.at_once).await?;
        let sum = data as f64 / took.as_secs_f64();
        let several = rated(
            "several restores at once, in sum",
            sum,
            Facts::ParallelRestores { bytes_per_s: sum, restores: args.at_once },
        );
        all.push(share(several, sum, one, PARALLEL_SHARE_GOAL));

        let (first, through) = self.read_as_a_vm(&disk).await?;
        all.push(
            Measurement::time("first read from a recovery point", first, None)
                .goal(format!("{} ms", FIRST_READ_GOAL.as_millis()), first < FIRST_READ_GOAL),
        );
        let read = rated(
            "reading through a recovery point, as a VM does",
            through,
            Facts::InstantRecovery { bytes_per_s: through },
        );
        all.push(share(read, through, one, INSTANT_SHARE_GOAL));

        for peer in &args.beside {
            let source = self.dir.join("source");
            if !source.exists() {
                std::fs::create_dir(&source)?;
                outrider_disk::export::to_raw(&*open_disk(&path)?, source.join("disk.raw"))?;
            }
            let mut repository = peers::Repository::create(*peer, &self.dir).await?;
            repository.back_up(&source).await?;
            let target = files::temporary_in(&self.dir)?;
            let took = repository.restore(target.path()).await?.took;
            let rate = data as f64 / f64::from(args.at_once) / took.as_secs_f64();
            let peer = rated(
                peer.name(),
                rate,
                Facts::PeerRestore { bytes_per_s: rate, seconds: took.as_secs_f64() },
            );
            let goal = format!("at most 1/{PEER_FACTOR_GOAL:.0} of one restore");
            all.push(peer.goal(goal, rate * PEER_FACTOR_GOAL <= one));
        }

        if args.days > 0 && args.file.is_none() {
            let root = self.live(&path, args.days, root).await?;
            let disk = described(open_disk(&path)?.info(), root);
            let (data, took) = self.restore(&disk, 1).await?;
            let old = data as f64 / took.as_secs_f64();
            let after = rated(
                "one restore, after the daily backups",
                old,
                Facts::AgedRestore { bytes_per_s: old, days: args.days },
            );
            all.push(share(after, old, one, AGED_SHARE_GOAL));
        }
        Ok(all)
    }

    /// Backs up what changed since `parent`, or everything.
    async fn back_up(
        &self,
        path: &Path,
        parent: Option<(TreeRoot, &RangeSet)>,
    ) -> Result<TreeRoot, CommandError> {
        let source: Arc<dyn ReadDisk> = Arc::from(open_disk(path)?);
        let (size, chunk) = (source.info().size, CHUNK as u32);
        let plan = match parent {
            Some((root, changed)) => DiskPlan::incremental(size, chunk, changed, root.id),
            None => DiskPlan::full(size, chunk, &source.allocated()?),
        };
        let (sealer, pool) = (self.sealer.clone(), WorkerPool::new(self.workers, IN_FLIGHT));
        let captured = end_to_end::capture(&self.tier, &self.agent, sealer, pool, source, plan);
        Ok(captured.await?.root)
    }

    /// Days on which a hundredth of the disk changes, each with a backup.
    async fn live(&self, path: &Path, days: u32, root: TreeRoot) -> Result<TreeRoot, CommandError> {
        let chunks = open_disk(path)?.info().size / CHUNK as u64;
        let (mut root, mut buf) = (root, vec![0; CHUNK]);
        // Coprime to any size that people choose, so that the changes spread over the disk.
        let mut at = 0;
        for day in 0..u64::from(days) {
            let (mut disk, mut changed) = (VhdxWriter::open(path)?, RangeSet::new());
            for n in 0..(chunks / 100).max(1) {
                at = (at + 7_919) % chunks;
                fill((day << 40) + n, &mut buf);
                disk.write_at(at * CHUNK as u64, &buf)?;
                changed.insert(at * CHUNK as u64, CHUNK as u64);
            }
            disk.close()?;
            root = self.back_up(path, Some((root, &changed))).await?;
        }
        Ok(root)
    }

    /// Restores the disk `times` times at once. Returns the bytes that were written, and the time.
    async fn restore(
        &self,
        disk: &DiskManifest,
        times: u32,
    ) -> Result<(u64, Duration), CommandError> {
        let opened = self.tier.open(&self.agent, self.sealer.domain(), Operations::RESTORE)?;
        let reader = RestoreReader {
            store: Arc::new(opened.store.clone()),
            sealer: self.sealer.clone(),
            pool: WorkerPool::new(self.workers, IN_FLIGHT),
            stats: Arc::default(),
        };
        let files: Vec<PathBuf> =
            (0..times).map(|n| self.dir.join(format!("restored-{n}.vhdx"))).collect();
        for file in &files {
            // Of an earlier measurement.
            let _ = std::fs::remove_file(file);
        }
        let began = Instant::now();
        // Different disks have no chunks to share, so these restores must not share any.
        let restores = files.iter().map(async |file| {
            let reader =
                RestoreReader { pool: reader.pool.with_own_budget(IN_FLIGHT), ..reader.clone() };
            export_disk(&reader, disk, CHUNK as u32, file).await
        });
        let written = try_join_all(restores).await;
        let took = began.elapsed();
        drop(reader);
        opened.close().await;
        Ok((written?.into_iter().sum(), took))
    }

    /// The time of the first read from a recovery point, and the rate of reading through it.
    async fn read_as_a_vm(&self, disk: &DiskManifest) -> Result<(Duration, f64), CommandError> {
        let opened = self.tier.open(&self.agent, self.sealer.domain(), Operations::RESTORE)?;
        let source = Arc::new(opened.store.clone());
        let (sealer, manifest) = (self.sealer.clone(), of_one(disk.clone()));
        let reading = blocking::spawn(move || {
            let began = Instant::now();
            let disks = outrider_files::disks(source, sealer, &manifest, CACHE_BYTES);
            let disk = disks.first().ok_or_else(|| CommandError::new("no disk to read"))?;
            disk.read_at(0, &mut [0; 4096])?;
            let first = began.elapsed();
            let began = Instant::now();
            let read = read_through(disk)?;
            Ok::<_, CommandError>((first, read as f64 / began.elapsed().as_secs_f64()))
        });
        let read = reading.await.map_err(|e| CommandError::new(e.to_string()))?;
        opened.close().await;
        read
    }
}

/// Reads all data of a disk in order, several reads at a time. Returns its size.
fn read_through(disk: &PointDisk) -> Result<u64, CommandError> {
    let mut offsets = Vec::new();
    for range in &disk.allocated()? {
        offsets.extend(
            (range.start..range.end())
                .step_by(READ_BYTES as usize)
                .map(|at| (at, READ_BYTES.min(range.end() - at))),
        );
    }
    let (offsets, next) = (&offsets, &std::sync::atomic::AtomicUsize::new(0));
    let reader = move || {
        let (mut buf, mut read) = (vec![0; READ_BYTES as usize], 0);
        while let Some((at, len)) =
            offsets.get(next.fetch_add(1, std::sync::atomic::Ordering::Relaxed))
        {
            disk.read_at(*at, &mut buf[..*len as usize])?;
            read += len;
        }
        Ok::<u64, CommandError>(read)
    };
    std::thread::scope(|scope| {
        let readers: Vec<_> = (0..READERS).map(|_| scope.spawn(reader)).collect();
        let all = readers.into_iter().map(|reader| match reader.join() {
            Ok(read) => read,
            Err(_) => Err(CommandError::new("a reader failed")),
        });
        all.sum()
    })
}

fn rated(name: &'static str, rate: f64, facts: Facts) -> Measurement {
    Measurement::plain(name, format!("{}/s", bytes(rate as u64)), facts)
}

/// Compares a rate with that of one restore.
fn share(measure: Measurement, rate: f64, one: f64, goal: f64) -> Measurement {
    let value = format!("{}, {:.0}% of one", measure.value, 100.0 * rate / one);
    let measure = Measurement { value, ..measure };
    measure.goal(format!("{:.0}% of one restore", 100.0 * goal), rate >= one * goal)
}

pub(crate) fn described(info: &DiskInfo, root: TreeRoot) -> DiskManifest {
    DiskManifest {
        disk_id: DiskId(info.disk_id),
        slot: "0".into(),
        file_name: "disk.vhdx".into(),
        size: info.size,
        logical_sector: info.logical_sector,
        physical_sector: info.physical_sector,
        block_size: info.block_size,
        fixed: false,
        layers: vec![Layer { root_level: root.level, root: root.id }],
        excluded: vec![],
        format: ImageFormat::Vhdx,
    }
}

/// The manifest of a VM with this disk.
fn of_one(disk: DiskManifest) -> Manifest {
    Manifest {
        point: PointId::random(),
        job: JobId::random(),
        vm: VmKey { realm: "bench".into(), guid: VmGuid::random(), role: VmRole::Primary },
        vm_name: "bench".into(),
        incarnation: VmIncarnation(1),
        checkpoint: CheckpointId::random(),
        taken_unix_ms: 0,
        chunk_size: CHUNK as u32,
        consistency: "CRASH".into(),
        reasons: vec![],
        omitted: Vec::new(),
        content: Default::default(),
        excluded_disks: Vec::new(),
        guardian_keys: Vec::new(),
        way_back: None,
        tracking_unproven: false,
        config: vec![],
        disks: vec![disk],
        machine: Machine::default(),
        tree: CheckpointTree::default(),
        tracking: Vec::new(),
        stream: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn disks_come_back_also_after_days_of_changes() {
        let args = Args {
            file: None,
            synthetic: bytesize::ByteSize::mib(40),
            days: 2,
            at_once: 2,
            beside: vec![],
            dir: None,
            workers: Some(2),
            check: false,
        };
        assert_eq!(Box::pin(run(args, true)).await.expect("it runs"), ExitCode::SUCCESS);
    }
}
