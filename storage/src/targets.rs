//! Runs the leader's jobs against off-site targets. The node has a target's credentials in memory
//! only, and never any key of the data.
//!
//! The jobs of a stream end with it, because the next leader may give them to another node.

mod environment;
mod error;
mod jobs;
mod pull;
mod repositories;
mod retrieval;

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use outrider_process::runtime::tasks::panic_text;
use outrider_proto::ids::FabricId;
use outrider_proto::layout::Layout;
use outrider_proto::rpc::{self, storage_up, target_order};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

pub(crate) use self::environment::NetworkEnvironment;
pub use self::environment::{SourceFabric, TargetEnvironment};
pub use self::error::TargetJobError;
use self::repositories::OpenTarget;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Number of copies in one report, which keeps it far below gRPC's limit of 4 MiB.
const COPIES_PER_REPORT: usize = 200;
/// Time limit for a call to coordinators.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// What all jobs of a node share.
pub struct TargetWorker {
    fabric: FabricId,
    /// Of the storage node.
    name: String,
    environment: Box<dyn TargetEnvironment>,
    layout: watch::Receiver<Layout>,
    /// Its folder `offsite` holds a cache of each target's indexes.
    data_dir: PathBuf,
    /// By the id of the target.
    targets: Mutex<HashMap<String, Arc<OpenTarget>>>,
}

/// The jobs of one stream to the leader. Dropping it ends them.
pub(crate) struct TargetJobs {
    worker: Option<Arc<TargetWorker>>,
    up: mpsc::Sender<rpc::StorageUp>,
    tasks: JoinSet<()>,
    running: HashMap<String, AbortHandle>,
}

/// Reports the results of one job to the leader.
struct JobReporter {
    job_id: String,
    up: mpsc::Sender<rpc::StorageUp>,
    done_bytes: AtomicU64,
    total_bytes: AtomicU64,
}

impl TargetWorker {
    /// A worker that has no target open.
    #[must_use]
    pub fn new(
        config: &crate::Config,
        environment: Box<dyn TargetEnvironment>,
        layout: watch::Receiver<Layout>,
    ) -> Self {
        let (fabric, data_dir) = (config.fabric, config.data_dir.clone());
        let name = config.name.clone();
        Self { fabric, name, environment, layout, data_dir, targets: Mutex::default() }
    }

    fn target(&self, id: &str) -> Arc<OpenTarget> {
        Arc::clone(self.targets.lock().entry(id.to_owned()).or_default())
    }

    async fn run(self: Arc<Self>, job: rpc::TargetJob, reporter: JobReporter) {
        let access = job.target.unwrap_or_default();
        let newest = job.newest_point.parse().ok();
        let work = AssertUnwindSafe(Box::pin(self.work(&access, job.work, newest, &reporter)))
            .catch_unwind();
        let progress = async {
            loop {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
                reporter.send(rpc::TargetJobReport::default()).await;
            }
        };
        let result = tokio::select! {
            result = work => result,
            () = progress => return,
        };
        let result = result
            .unwrap_or_else(|panic| Err(TargetJobError::Panic(panic_text(&*panic).to_owned())));
        let mut outcome = result.unwrap_or_else(Into::into);
        outcome.usage = Some(self.target(&access.target_id).take_usage().into());
        reporter.send(rpc::TargetJobReport { outcome: Some(outcome), ..Default::default() }).await;
    }
}

impl TargetJobs {
    /// Without a worker, the leader sends no orders.
    pub(crate) fn new(worker: Option<Arc<TargetWorker>>, up: mpsc::Sender<rpc::StorageUp>) -> Self {
        Self { worker, up, tasks: JoinSet::new(), running: HashMap::new() }
    }

    pub(crate) fn follow(&mut self, order: rpc::TargetOrder) {
        while self.tasks.try_join_next().is_some() {}
        self.running.retain(|_, task| !task.is_finished());
        let (Some(worker), Some(order)) = (&self.worker, order.what) else { return };
        match order {
            target_order::What::Start(job) => {
                let job_id = job.job_id.clone();
                let reporter = JobReporter {
                    job_id: job_id.clone(),
                    up: self.up.clone(),
                    done_bytes: 0.into(),
                    total_bytes: 0.into(),
                };
                self.running
                    .insert(job_id, self.tasks.spawn(Arc::clone(worker).run(*job, reporter)));
            }
            target_order::What::Stop(job) => {
                self.running.remove(&job).iter().for_each(AbortHandle::abort);
            }
            target_order::What::Rate(rate) => {
                worker.target(&rate.target_id).bandwidth.set(rate.bytes_per_second);
            }
        }
    }
}

impl JobReporter {
    fn progress(&self, done_bytes: u64) {
        self.done_bytes.store(done_bytes, Ordering::Relaxed);
    }

    /// For a job that knows how much it has to transfer.
    fn expect(&self, total_bytes: u64) {
        self.total_bytes.store(total_bytes, Ordering::Relaxed);
    }

    async fn copies(&self, copies: &[rpc::StoredCopy]) {
        for page in copies.chunks(COPIES_PER_REPORT) {
            self.send(rpc::TargetJobReport { copies: page.to_vec(), ..Default::default() }).await;
        }
    }

    async fn notes(&self, notes: &[rpc::CopyNote]) {
        for page in notes.chunks(COPIES_PER_REPORT) {
            self.send(rpc::TargetJobReport { notes: page.to_vec(), ..Default::default() }).await;
        }
    }

    async fn send(&self, report: rpc::TargetJobReport) {
        let report = rpc::TargetJobReport {
            job_id: self.job_id.clone(),
            done_bytes: self.done_bytes.load(Ordering::Relaxed),
            total_bytes: self.total_bytes.load(Ordering::Relaxed),
            ..report
        };
        // If the stream has ended, the job is about to be dropped.
        let _ = self
            .up
            .send(rpc::StorageUp { what: Some(storage_up::What::TargetJob(Box::new(report))) })
            .await;
    }
}
