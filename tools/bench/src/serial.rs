//! The processor time of each stage that only one thread can run. Its bytes per second are a
//! ceiling that more cores do not raise. Only Linux reports these times.

use std::path::Path;
use std::sync::Arc;

use outrider_disk::{ReadDisk, open_disk};
use outrider_node::pipeline::{DiskPlan, WorkerPool};
use outrider_node::restore::{RestoreReader, export_disk};
use outrider_process::io::buffers::BufferPool;
use outrider_proto::manifest::DiskManifest;
use outrider_proto::record::Record;
use outrider_proto::ticket::Operations;
use outrider_terminal::CommandError;

use crate::end_to_end::{EndToEndRun, capture};
use crate::network::{self, QuicRuntimes};
use crate::sample::CHUNK;
use crate::tier::{IN_FLIGHT, StorageTier};

/// The UDP payload with an MTU of 1500, and with jumbo frames.
const PACKETS: [(u16, u16); 2] = [(1500, 1452), (9000, 6500)];
const QUIC_STAGES: [&str; 3] = ["endpoint", "receiver", "sender"];
/// A restore writes this many parts of this size at once.
const BATCH: (usize, usize) = (4, 4 << 20);

#[derive(serde::Serialize)]
pub(super) struct SerialStage {
    pub(super) name: String,
    pub(super) mb_per_cpu_second: f64,
}

/// The stages, and the bytes that have passed through each in so many nanoseconds.
#[derive(Default)]
struct Ceilings(Vec<SerialStage>);

impl Ceilings {
    fn add(&mut self, name: &str, bytes: u64, nanoseconds: u64) {
        if nanoseconds > 0 {
            let mb_per_cpu_second = bytes as f64 * 1e3 / nanoseconds as f64;
            self.0.push(SerialStage { name: name.to_owned(), mb_per_cpu_second });
        }
    }
}

/// It has to run on a thread of its own, such as that of `block_on`.
pub(super) async fn measure(
    run: &EndToEndRun<'_>,
    records: &[Record],
) -> Result<Vec<SerialStage>, CommandError> {
    let mut all = Ceilings::default();
    let sealed = records.iter().map(|record| record.bytes().len() as u64).sum();
    for (mtu, packet) in PACKETS {
        let names = QUIC_STAGES.map(|stage| format!("{stage}-{mtu}"));
        let start = |name| {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            builder.worker_threads(1).thread_name(name).enable_all().build()
        };
        let runtimes = names.iter().map(start).collect::<Result<Vec<_>, _>>()?;
        let [endpoint, receiver, sender] = [0, 1, 2].map(|at| runtimes[at].handle().clone());
        let on = QuicRuntimes { endpoint, receiver, sender };
        let sent = network::quic_on(&on, Some(packet), &run.storage, run.agent, records).await;
        for (stage, name) in QUIC_STAGES.iter().zip(&names) {
            all.add(&format!("QUIC {stage}, MTU {mtu} (stored bytes)"), sealed, time_of(name));
        }
        runtimes.into_iter().for_each(tokio::runtime::Runtime::shutdown_background);
        sent?;
    }

    let dir = run.dir.join("serial");
    let tier = StorageTier::start(&dir, run.fabric, std::slice::from_ref(&run.storage)).await?;
    let source: Arc<dyn ReadDisk> = Arc::from(open_disk(run.disk)?);
    let plan = DiskPlan::full(source.info().size, CHUNK as u32, &source.allocated()?);
    let (pool, sealer) = (WorkerPool::new(run.workers, IN_FLIGHT), run.sealer.clone());
    let before = own_time();
    let backup = capture(&tier, run.agent, sealer.clone(), pool.clone(), source.clone(), plan);
    let backup = backup.await?;
    let data = backup.stats.read_bytes - backup.stats.zero_bytes;
    all.add("backup task", data, own_time() - before);
    all.add("committer (stored bytes)", backup.stats.sent_bytes, time_of("store-commit"));

    let opened = tier.open(run.agent, sealer.domain(), Operations::RESTORE)?;
    let store = Arc::new(opened.store.clone());
    let reader = RestoreReader { store, sealer, pool, stats: Arc::default() };
    let (disk, before) = (crate::restore::described(source.info(), backup.root), own_time());
    export_disk(&reader, &disk, CHUNK as u32, &dir.join("restored.vhdx")).await?;
    all.add("restore task", data, own_time() - before);
    drop(reader);
    opened.close().await;
    tier.stop().await?;

    let before = own_time();
    let written = write(&dir.join("written.vhdx"), &disk, data)?;
    all.add("disk writer", written, own_time() - before);
    Ok(all.0)
}

/// Writes up to `bytes` as a restore does, and returns their number.
fn write(path: &Path, disk: &DiskManifest, bytes: u64) -> Result<u64, CommandError> {
    let mut file = outrider_hypervisor::new_image(path, disk, false)?;
    let part = &Arc::<BufferPool>::default().join(std::iter::once(&vec![7; BATCH.1][..]))[..];
    let len = part.len() as u64;
    let writes = Vec::from_iter((0..bytes / len).map(|number| (number * len, part)));
    file.bypass_cache();
    writes.chunks(BATCH.0).try_for_each(|batch| file.write_batch(batch))?;
    file.finish()?;
    Ok(writes.len() as u64 * len)
}

/// Nanoseconds that the living threads of this name have run.
fn time_of(name: &str) -> u64 {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let is_named = |thread: &std::fs::DirEntry| {
        std::fs::read_to_string(thread.path().join("comm")).is_ok_and(|it| it.trim() == name)
    };
    threads.filter(is_named).map(|thread| run_time(&thread.path())).sum()
}

fn own_time() -> u64 {
    run_time(Path::new("/proc/thread-self"))
}

fn run_time(thread: &Path) -> u64 {
    let times = std::fs::read_to_string(thread.join("schedstat")).unwrap_or_default();
    times.split(' ').next().and_then(|time| time.parse().ok()).unwrap_or(0)
}
