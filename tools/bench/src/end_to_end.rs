//! Measures the whole pipeline: the agent's code reads a disk and sends it to one storage node with
//! its real server.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrider_disk::{ReadDisk, open_disk};
use outrider_hypervisor::lease::Lease;
use outrider_node::pipeline::{
    DiskJob, DiskPlan, JobCounters, Pipeline, PipelineLimits, StatsSnapshot, TreeRoot, WorkerPool,
};
use outrider_process::identity::Identity;
use outrider_process::runtime::clock::SystemClock;
use outrider_proto::ids::{FabricId, LeaseEpoch};
use outrider_proto::seal::Sealer;
use outrider_proto::ticket::Operations;
use outrider_proto::time::DAY;
use outrider_terminal::CommandError;

use super::sample::CHUNK;
use super::tier::{IN_FLIGHT, StorageTier};

/// Size of one read; the agent's default.
const READ_BYTES: usize = 4 << 20;
const BARRIER_BYTES: u64 = 256 << 20;
const BARRIER_INTERVAL: Duration = Duration::from_secs(5);

/// Inputs of a run.
pub(super) struct EndToEndRun<'a> {
    pub(super) disk: &'a Path,
    pub(super) dir: &'a Path,
    pub(super) fabric: FabricId,
    pub(super) storage: Arc<Identity>,
    pub(super) agent: &'a Identity,
    pub(super) sealer: Sealer,
    pub(super) workers: usize,
}

impl EndToEndRun<'_> {
    /// Captures the disk once, until everything is durable. Returns the number of guest bytes read,
    /// and the time.
    pub(super) async fn run(&self) -> Result<(u64, Duration), CommandError> {
        let tier =
            StorageTier::start(self.dir, self.fabric, std::slice::from_ref(&self.storage)).await?;
        let source: Arc<dyn ReadDisk> = Arc::from(open_disk(self.disk)?);
        let plan = DiskPlan::full(source.info().size, CHUNK as u32, &source.allocated()?);
        let pool = WorkerPool::new(self.workers, IN_FLIGHT);
        let captured = capture(&tier, self.agent, self.sealer.clone(), pool, source, plan).await;
        tier.stop().await?;
        captured.map(|captured| (captured.stats.read_bytes, captured.took))
    }
}

/// What a backup of a disk did.
pub(super) struct CaptureResult {
    pub(super) stats: StatsSnapshot,
    pub(super) took: Duration,
    /// The disk in storage.
    pub(super) root: TreeRoot,
}

/// Backs a disk up, until everything is durable.
pub(super) async fn capture(
    tier: &StorageTier,
    agent: &Identity,
    sealer: Sealer,
    pool: WorkerPool,
    source: Arc<dyn ReadDisk>,
    plan: DiskPlan,
) -> Result<CaptureResult, CommandError> {
    let opened = tier.open(agent, sealer.domain(), Operations::BACKUP)?;
    let clock = Arc::new(SystemClock::new());
    let lease = Lease::granted(opened.job, LeaseEpoch(1), DAY, false, clock);
    let stats = Arc::new(JobCounters::default());
    let bounds = PipelineLimits {
        read_size: READ_BYTES,
        barrier_bytes: BARRIER_BYTES,
        barrier_interval: BARRIER_INTERVAL,
    };
    let pipeline = Pipeline::new(
        Arc::new(opened.store.clone()),
        sealer,
        pool,
        lease,
        Arc::clone(&stats),
        bounds,
        CHUNK as u32,
        vec![DiskJob { source, plan }],
    );
    let began = Instant::now();
    let roots = pipeline.capture().await?;
    let durable = pipeline.flush().await?;
    let took = began.elapsed();
    drop(pipeline);
    opened.close().await;
    match roots.first() {
        Some(root) if durable => Ok(CaptureResult { stats: stats.snapshot(), took, root: *root }),
        _ => Err(CommandError::new("the storage node lost records on the way; its log says why")),
    }
}
