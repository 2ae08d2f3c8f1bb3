//! `outrider bench compare`: four days of five disks and their restore, by Outrider and by other
//! programs. The agent's code and real storage nodes run in this process and talk over QUIC.

mod disks;
mod limits;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use outrider_disk::{RangeSet, ReadDisk, compare, open_disk};
use outrider_node::pipeline::{DiskPlan, TreeRoot, WorkerPool};
use outrider_node::restore::{RestoreReader, export_disk};
use outrider_process::identity::Identity;
use outrider_proto::manifest::DiskManifest;
use outrider_proto::page::Link;
use outrider_proto::seal::Sealer;
use outrider_proto::ticket::Operations;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};

use self::disks::CloneDisks;
use self::limits::StageCosts;
use super::peers::{Peer, Repository};
use super::sample::CHUNK;
use super::tier::{BenchIdentities, IN_FLIGHT, StorageTier};
use super::{end_to_end, files, restore, stages};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Also measure this backup program, which has to be installed; may be given several times
    #[arg(long, value_enum, value_name = "PROGRAM")]
    beside: Vec<Peer>,
    /// Size of each disk; the run needs about 20 times as much free space
    #[arg(long, default_value = "1 GiB")]
    size: bytesize::ByteSize,
    /// Fill the disks with the files of this folder; it must hold twice the size
    #[arg(long, value_name = "DIR", default_value = "/usr")]
    from: PathBuf,
    /// Where disks, storage nodes and repositories are written
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// The seconds that one piece of work took.
#[derive(Default, serde::Serialize)]
struct ComparisonRow {
    work: &'static str,
    seconds: f64,
    /// Processors that were busy on average, if the system says.
    busy_cores: Option<f64>,
    /// Hashing, compression and encryption alone.
    processor_seconds: Option<f64>,
    /// Copying the disks from memory and sending each replica over QUIC, on all processors.
    transfer_seconds: Option<f64>,
    /// Writing the same number of bytes alone.
    disk_seconds: f64,
    peers: Vec<(&'static str, f64)>,
}

/// The start of a piece of work, by the clock and in processor time.
struct Stopwatch(Instant, Option<f64>);

impl Stopwatch {
    fn start() -> Self {
        Self(Instant::now(), outrider_process::telemetry::metrics::cpu_seconds())
    }

    fn row(&self) -> ComparisonRow {
        let seconds = self.0.elapsed().as_secs_f64();
        let busy = Self::start().1.zip(self.1).map(|(now, then)| now - then);
        ComparisonRow {
            seconds,
            busy_cores: busy.map(|busy| busy / seconds),
            ..ComparisonRow::default()
        }
    }
}

#[derive(serde::Serialize)]
struct ComparisonReport {
    rows: Vec<ComparisonRow>,
    data_bytes: u64,
    stored_bytes: Vec<(&'static str, u64)>,
    /// After the earlier days were removed.
    left_bytes: Vec<(&'static str, u64)>,
}

/// A host with its VMs.
struct SimulatedHost {
    disks: CloneDisks,
    agent: Identity,
    sealer: Sealer,
    pool: WorkerPool,
    limits: StageCosts,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let scratch = files::scratch(args.dir.as_deref())?;
    show(&Box::pin(measure(&args, scratch.path())).await?, json);
    Ok(ExitCode::SUCCESS)
}

async fn measure(args: &Args, dir: &Path) -> Result<ComparisonReport, CommandError> {
    let peers = args.beside.iter().map(|peer| Repository::create(*peer, dir));
    let mut peers = peers.collect::<Result<Vec<_>, _>>()?;
    let BenchIdentities { id, agent, nodes } = BenchIdentities::create(dir)?;
    let workers = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    let (source, sealer) = (dir.join("disks"), stages::sealer(id, "bench"));
    let disks = CloneDisks::create(&source, args.size.as_u64(), &args.from)?;
    let limits = StageCosts::measure(&disks, &sealer, (&nodes[0], &agent), workers, dir).await?;
    let pool = WorkerPool::new(workers, IN_FLIGHT);
    let host = SimulatedHost { disks, agent, sealer, pool, limits };
    let back_up = |peer: &mut Repository| peer.back_up(&source);

    let (all, single) =
        (&host.disks.paths[..], StorageTier::start(&dir.join("single"), id, &nodes[..1]).await?);
    let (alone, _) = host.back_up(&single, &all[..1], None).await?;
    single.stop().await?;
    std::fs::remove_dir_all(dir.join("single"))?;
    let three = StorageTier::start(&dir.join("three"), id, &nodes).await?;
    let (copies, _) = host.back_up(&three, all, None).await?;
    three.stop().await?;
    std::fs::remove_dir_all(dir.join("three"))?;
    let one = StorageTier::start(&dir.join("one"), id, &nodes[..1]).await?;
    let (full, mut roots) = host.back_up(&one, all, None).await?;
    let first = times(&mut peers, back_up)?;
    let mut rows = vec![
        ComparisonRow { work: "first backup", peers: first.clone(), ..full },
        ComparisonRow { work: "first backup, three replicas", peers: first, ..copies },
        ComparisonRow { work: "first backup, one VM alone", ..alone },
    ];
    for (day, work) in (2..).zip(["day 2", "day 3", "day 4"]) {
        let changed = host.disks.change(day)?;
        let (row, next) = host.back_up(&one, all, Some((&roots, &changed))).await?;
        rows.push(ComparisonRow { work, peers: times(&mut peers, back_up)?, ..row });
        roots = next;
    }
    // Backups are rarely in memory when they are needed.
    files::forget(dir)?;
    let restored = host.restore(&one, &roots, dir).await?;
    rows.push(ComparisonRow {
        work: "restore",
        peers: times(&mut peers, |peer| peer.restore())?,
        ..restored
    });
    let sizes = |peers: &[Repository]| {
        let others = peers.iter().map(|r| (r.peer.name(), files::size_of(&r.path())));
        [("outrider", files::size_of(&dir.join("one/s1/segments")))]
            .into_iter()
            .chain(others)
            .collect()
    };
    let (stored_bytes, watch) = (sizes(&peers), Stopwatch::start());
    let newest = roots.iter().map(|root| Link { level: root.level, id: root.id }).collect();
    one.keep_only(&host.agent, &host.sealer, newest).await?;
    let pruned = watch.row();
    one.stop().await?;
    rows.push(ComparisonRow {
        work: "removing days 1 to 3",
        peers: times(&mut peers, |peer| peer.prune())?,
        ..pruned
    });
    Ok(ComparisonReport {
        rows,
        data_bytes: host.disks.bytes(),
        stored_bytes,
        left_bytes: sizes(&peers),
    })
}

fn times(
    peers: &mut [Repository],
    work: impl Fn(&mut Repository) -> Result<Duration, CommandError>,
) -> Result<Vec<(&'static str, f64)>, CommandError> {
    peers.iter_mut().map(|r| Ok((r.peer.name(), work(r)?.as_secs_f64()))).collect()
}

impl SimulatedHost {
    /// Backs these disks up at once: what has changed since these roots, or everything.
    async fn back_up(
        &self,
        tier: &StorageTier,
        paths: &[PathBuf],
        since: Option<(&[TreeRoot], &RangeSet)>,
    ) -> Result<(ComparisonRow, Vec<TreeRoot>), CommandError> {
        let watch = Stopwatch::start();
        let jobs = paths.iter().enumerate().map(async |(n, path)| {
            let source: Arc<dyn ReadDisk> = Arc::from(open_disk(path)?);
            let (size, chunk) = (source.info().size, CHUNK as u32);
            let plan = match since {
                Some((roots, changed)) => DiskPlan::incremental(size, chunk, changed, roots[n].id),
                None => DiskPlan::full(size, chunk, &source.allocated()?),
            };
            end_to_end::capture(
                tier,
                &self.agent,
                self.sealer.clone(),
                self.pool.clone(),
                source,
                plan,
            )
            .await
        });
        let jobs = try_join_all(jobs).await?;
        let mut row = watch.row();
        let limits = &self.limits;
        for stats in jobs.iter().map(|job| &job.stats) {
            let hashed = (stats.read_bytes - stats.zero_bytes) as f64;
            // Each storage node receives its copy, checks its hash, and writes it.
            let stored = stats.sent_bytes as f64 * tier.copies() as f64;
            *row.processor_seconds.get_or_insert_default() +=
                (hashed + stored) * limits.hash + (hashed - stats.known_bytes as f64) * limits.seal;
            *row.transfer_seconds.get_or_insert_default() +=
                stats.read_bytes as f64 * limits.read + stored * limits.quic;
            row.disk_seconds += stored * limits.disk;
        }
        Ok((row, jobs.iter().map(|job| job.root).collect()))
    }

    /// Restores all disks at once, and then compares them with the originals.
    async fn restore(
        &self,
        tier: &StorageTier,
        roots: &[TreeRoot],
        dir: &Path,
    ) -> Result<ComparisonRow, CommandError> {
        let opened = tier.open(&self.agent, self.sealer.domain(), Operations::RESTORE)?;
        let (store, sealer) = (Arc::new(opened.store.clone()), self.sealer.clone());
        let reader =
            RestoreReader { store, sealer, pool: self.pool.clone(), stats: Arc::default() };
        let target = |n: usize| dir.join(format!("restored-{n}.vhdx"));
        let watch = Stopwatch::start();
        let jobs = self.disks.paths.iter().enumerate().map(async |(n, path)| {
            let disk = restore::described(open_disk(path)?.info(), roots[n]);
            let disk = DiskManifest { block_size: 32 << 20, ..disk };
            Ok::<_, CommandError>(export_disk(&reader, &disk, CHUNK as u32, &target(n)).await?)
        });
        let written: u64 = try_join_all(jobs).await?.iter().sum();
        let (row, fetched) = (watch.row(), opened.store.stats().got_bytes as f64);
        opened.close().await;
        for (n, path) in self.disks.paths.iter().enumerate() {
            if let Some(at) =
                compare::first_difference(&*open_disk(path)?, &*open_disk(target(n))?)?
            {
                return Err(CommandError::new(format!(
                    "the restored {} differs at byte {at}",
                    path.display()
                )));
            }
            std::fs::remove_file(target(n))?;
        }
        let StageCosts { hash, open, read, quic, .. } = self.limits;
        Ok(ComparisonRow {
            // The storage node and the host both check the hash of a record.
            processor_seconds: Some(fetched * (2.0 * hash + open)),
            transfer_seconds: Some(written as f64 * read + fetched * quic),
            disk_seconds: limits::write_file(dir, written)?,
            ..row
        })
    }
}

fn show(report: &ComparisonReport, json: bool) {
    if json {
        return output::result(true, report);
    }
    let ComparisonReport { rows, data_bytes, stored_bytes, left_bytes } = report;
    let time = |seconds: f64| format!("{seconds:.2} s");
    let rows = rows.iter().map(|row| {
        let best = row.peers.iter().map(|(_, seconds)| *seconds).reduce(f64::min);
        let peers: Vec<_> =
            row.peers.iter().map(|(name, s)| format!("{name} {}", time(*s))).collect();
        [
            row.work.to_owned(),
            time(row.seconds),
            row.busy_cores.map(|busy| format!("{busy:.1}")).unwrap_or_default(),
            row.processor_seconds.map(time).unwrap_or_default(),
            row.transfer_seconds.map(time).unwrap_or_default(),
            if row.disk_seconds > 0.0 { time(row.disk_seconds) } else { String::new() },
            peers.join(", "),
            best.map(|best| format!("{:.2}", best / row.seconds)).unwrap_or_default(),
        ]
    });
    let head = [
        "work",
        "outrider",
        "busy cores",
        "cpu alone",
        "copy and quic",
        "disk alone",
        "others",
        "times as fast",
    ];
    println!("{}", output::table(head, rows.collect()));
    println!("\n{} of disks", bytes(*data_bytes));
    for (when, sizes) in [("day 4", stored_bytes), ("the removal", left_bytes)] {
        let sizes: Vec<_> =
            sizes.iter().map(|(name, n)| format!("{name} {} MiB", n >> 20)).collect();
        println!("stored after {when}: {}", sizes.join(", "));
    }
    eprintln!("all times are until the data is durable; the other programs write one copy");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_disks_come_back_after_four_days_and_a_small_folder_is_refused() {
        let folder = || tempfile::tempdir().expect("a folder");
        let (from, size) = (folder(), bytesize::ByteSize::mib(12));
        let args = Args { beside: vec![], size, from: from.path().to_owned(), dir: None };
        assert!(Box::pin(measure(&args, folder().path())).await.is_err());
        std::fs::write(from.path().join("file"), "outrider ".repeat(3 << 20)).expect("written");
        let report = Box::pin(measure(&args, folder().path())).await.expect("exact disks");
        assert_eq!((report.rows.len(), report.data_bytes), (8, 60 << 20));
        assert!((1..report.data_bytes / 2).contains(&report.stored_bytes[0].1));
    }
}
