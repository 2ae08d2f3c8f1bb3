//! Runs the node agent's jobs against the simulated cluster, with storage and coordinator in
//! memory.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use outrider_hyperv::HyperV;
use outrider_hypervisor::Backend;
use outrider_hypervisor::config::JobTimes;
use outrider_hypervisor::lease::Lease;
use outrider_lab::{
    CheckpointOnMigration, CreateVm, CsvConfig, Delays, DiskSource, GuestWrite, LabConfig,
    LabControl, TruthConfig, VmState, WaitFor,
};
use outrider_node::agent::attempt;
use outrider_node::config::Limits;
use outrider_node::fakes::{MemoryCoordinator, MemoryStore, sealer};
use outrider_node::hooks::HookReports;
use outrider_node::job::sources::SourceSet;
use outrider_node::job::{AttemptProgress, JobContext};
use outrider_node::metrics::NodeMetrics;
use outrider_node::pipeline::WorkerPool;
use outrider_node::restore::{self, ImageKind, RestoreReader};
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_proto::ids::{JobId, LeaseEpoch, PointId, VmGuid, VmKey, VmRole};
use outrider_proto::rpc::job_lease::Work;
use outrider_proto::rpc::{self, BackupKind, BackupWork, Consistency, DutyState, JobLease};
use outrider_wmi::lab::{LabFiles, LabWmi};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub(crate) const DEADLINE: Duration = Duration::from_secs(60);
pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const CHUNK: u32 = 64 << 10;

pub(crate) struct World {
    pub(crate) folder: tempfile::TempDir,
    pub(crate) addr: SocketAddr,
    pub(crate) lab: LabControl,
    pub(crate) coordinator: MemoryCoordinator,
    pub(crate) store: MemoryStore,
    pub(crate) vm: VmState,
    /// The role of the VM in its realm.
    pub(crate) role: VmRole,
    /// Workers and memory of the agents, shared by all jobs. Both are small.
    pub(crate) pool: WorkerPool,
    /// When the backup windows of the next attempts close, after their start.
    pub(crate) stop_after_ms: Option<u64>,
}

/// A job, which may have several attempts.
#[derive(Clone, Copy)]
pub(crate) struct Job {
    pub(crate) id: JobId,
    pub(crate) point: PointId,
    pub(crate) kind: BackupKind,
}

impl Job {
    pub(crate) fn new(kind: BackupKind) -> Self {
        Self { id: JobId::random(), point: PointId::random(), kind }
    }
}

/// One attempt at a job. For the hypervisor and storage, aborting it looks like a killed agent.
pub(crate) struct Attempt {
    pub(crate) task: JoinHandle<bool>,
    pub(crate) progress: watch::Receiver<AttemptProgress>,
    pub(crate) sources: SourceSet,
}

impl Attempt {
    pub(crate) async fn end(self) -> bool {
        tokio::time::timeout(DEADLINE, self.task).await.expect("ends in time").expect("no panic")
    }

    /// Waits until the job is in this phase.
    pub(crate) async fn reaches(&mut self, phase: &str) {
        let there = self.progress.wait_for(|p| p.phase == phase);
        tokio::time::timeout(DEADLINE, there).await.expect("in time").expect("the job lives");
    }

    pub(crate) async fn kill(self) {
        self.task.abort();
        let _ = self.task.await;
        self.sources.close().await;
    }
}

/// Maximum number of bytes that a job has in progress, limited by its pool. After a kill these may
/// be sent again, because they may be stored but not yet durable.
pub(crate) const IN_HAND: u64 = 8 << 20;

impl World {
    pub(crate) async fn new(switch: CheckpointOnMigration, disks: Vec<DiskSource>) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let csv = |name: &str| CsvConfig { name: name.into(), path: folder.path().join(name) };
        let config = LabConfig {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            address_file: None,
            strict: false,
            realm: "cluster".into(),
            hosts: vec!["alpha".into(), "beta".into()],
            csvs: vec![csv("Volume1"), csv("Volume2")],
            seed: 1,
            delays: Delays { job_ms: 1, migration_ms: 1, merge_ms: 1, job_retention_ms: 300_000 },
            checkpoint_on_migration: switch,
            truth: TruthConfig { dir: folder.path().join("truth"), keep: 50, disabled: false },
        };
        let (sender, ready) = tokio::sync::oneshot::channel();
        tokio::spawn(outrider_lab::run(config, CancellationToken::new(), Some(sender)));
        let addr = ready.await.expect("the lab listens");
        let lab = LabControl::connect(addr).await.expect("the lab answers");
        let vm = lab
            .create_vm(CreateVm::new("장부 <1>", "alpha", "Volume1", disks))
            .await
            .expect("the VM is made");
        Self {
            folder,
            addr,
            lab,
            coordinator: MemoryCoordinator::new(),
            store: MemoryStore::new(),
            vm,
            role: VmRole::Primary,
            pool: WorkerPool::new(2, 8 << 20),
            stop_after_ms: None,
        }
    }

    /// Creates another VM in the same cluster, on another volume, that is backed up by the same
    /// agents.
    pub(crate) async fn neighbour(&self, volume: &str) -> Self {
        let disks = vec![DiskSource::Empty { size: 8 * MIB, block_size: 1 << 20 }];
        let new = CreateVm::new("neighbour", "alpha", volume, disks);
        let other = Self {
            folder: tempfile::tempdir().expect("a temporary folder"),
            addr: self.addr,
            lab: LabControl::connect(self.addr).await.expect("the lab answers"),
            coordinator: MemoryCoordinator::new(),
            store: MemoryStore::new(),
            vm: self.lab.create_vm(new).await.expect("the VM is made"),
            role: VmRole::Primary,
            pool: self.pool.clone(),
            stop_after_ms: None,
        };
        other.write(4 * MIB, 2).await;
        other
    }

    pub(crate) async fn small() -> Self {
        // Sizes that are not multiples of the chunk.
        let disk = |size, block_size| DiskSource::Empty { size, block_size };
        let world = Self::new(
            CheckpointOnMigration::Travels,
            vec![disk(40 * MIB + 512, 1 << 20), disk(9 * MIB, 32 << 20)],
        )
        .await;
        world.write(6 * MIB, 1).await;
        world
    }

    pub(crate) fn name(&self) -> String {
        self.vm.id.to_string()
    }

    pub(crate) fn key(&self) -> VmKey {
        VmKey { realm: "cluster".into(), guid: VmGuid(self.vm.id), role: self.role }
    }

    pub(crate) async fn write(&self, bytes: u64, seed: u64) {
        let write = GuestWrite::scattered(&self.name(), bytes, seed);
        self.lab.guest_write(write).await.expect("the guest writes");
    }

    pub(crate) async fn hypervisor(&self, host: &str) -> Arc<HyperV> {
        self.hypervisor_with(host, times()).await
    }

    pub(crate) async fn hypervisor_with(&self, host: &str, times: JobTimes) -> Arc<HyperV> {
        let wmi = LabWmi::connect(self.addr, host).await.expect("the host answers");
        let files = LabFiles::new(self.addr, host);
        Arc::new(HyperV::new(Arc::new(wmi), Arc::new(files), times))
    }

    pub(crate) async fn attempt(&self, job: Job, host: &str, epoch: u64) -> Attempt {
        self.attempt_of(job, host, epoch, work()).await
    }

    /// Starts an attempt with another policy.
    pub(crate) async fn attempt_of(
        &self,
        job: Job,
        host: &str,
        epoch: u64,
        policy: BackupWork,
    ) -> Attempt {
        self.attempt_with(job, host, epoch, policy, times()).await
    }

    /// Starts an attempt with another policy and other timeouts.
    pub(crate) async fn attempt_with(
        &self,
        job: Job,
        host: &str,
        epoch: u64,
        policy: BackupWork,
        times: JobTimes,
    ) -> Attempt {
        let hypervisor = self.hypervisor_with(host, times.clone()).await;
        self.attempt_on(hypervisor, job, host, epoch, policy, times).await
    }

    /// Starts an attempt of an agent that has seen this host before.
    pub(crate) async fn attempt_on(
        &self,
        hypervisor: Arc<HyperV>,
        job: Job,
        host: &str,
        epoch: u64,
        policy: BackupWork,
        times: JobTimes,
    ) -> Attempt {
        let clock = Arc::new(SystemClock::new());
        let lease = Lease::granted(
            job.id,
            LeaseEpoch(epoch),
            Duration::from_secs(3600),
            false,
            clock.clone(),
        );
        lease.renew(clock.monotonic());
        self.coordinator.with(|d| d.lease_epoch = epoch);
        let progress = watch::Sender::new(AttemptProgress::default());
        let source = Backend::Hypervisor(hypervisor.clone());
        let sources = SourceSet::new(source.clone(), times.volume_patience);
        let context = JobContext {
            source,
            coordinator: Arc::new(self.coordinator.clone()),
            store: Arc::new(self.store.clone()),
            sealer: sealer(),
            lease,
            sources: sources.clone(),
            pool: self.pool.clone(),
            limits: Limits {
                read_size: outrider_hypervisor::config::ByteCount(256 << 10),
                ..Limits::default()
            },
            times,
            clock,
            host: host.into(),
            scratch: self.folder.path().to_owned(),
            state_dir: self.folder.path().to_owned(),
            progress: progress.clone(),
            metrics: NodeMetrics::default(),
            commands: Arc::default(),
            command_reports: HookReports::default(),
            streams: Default::default(),
        };
        let message = JobLease {
            job_id: job.id.to_string(),
            attempt: u32::try_from(epoch).expect("small"),
            lease_epoch: epoch,
            vm: Some((&self.key()).into()),
            vm_name: self.vm.name.clone(),
            incarnation: self.coordinator.with(|d| d.incarnation),
            chunk_size: CHUNK,
            work: Some(Work::Backup(BackupWork {
                kind: job.kind.into(),
                point_id: job.point.to_string(),
                ..policy
            })),
            stop_after_ms: self.stop_after_ms,
            ..JobLease::default()
        };
        let task = tokio::spawn(async move { attempt::run(context, message).await });
        Attempt { task, sources, progress: progress.subscribe() }
    }

    /// Runs a complete job on one host. The data must be safe and the host clean.
    pub(crate) async fn back_up(&self, host: &str, kind: BackupKind) -> Job {
        let job = Job::new(kind);
        let good = self.attempt(job, host, 1).await.end().await;
        assert!(good, "{:?}", self.coordinator.with(|d| d.finished.last().cloned()));
        job
    }

    /// Waits until everything sent so far is durable. Barriers are sent even while reads are
    /// blocked.
    pub(crate) async fn until_settled(&self) {
        let settled = async {
            while !self.store.settled() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(DEADLINE, settled).await.expect("a barrier comes");
    }

    pub(crate) fn commit(&self, job: Job) -> rpc::CommitRequest {
        self.coordinator
            .with(|d| d.commits.get(&job.id.to_string()).cloned())
            .expect("it committed")
    }

    /// Restores the disks of a job's recovery point and compares them with its checkpoint. Returns
    /// the files, which stay as long as the world exists.
    pub(crate) async fn judge(&self, job: Job) -> Vec<PathBuf> {
        self.judge_disks(job, self.vm.disks.len()).await
    }

    /// The same for a VM that has fewer disks than at first.
    pub(crate) async fn judge_disks(&self, job: Job, disks: usize) -> Vec<PathBuf> {
        let commit = self.commit(job);
        let reader = RestoreReader {
            store: Arc::new(self.store.clone()),
            sealer: sealer(),
            pool: WorkerPool::new(2, 8 << 20),
            stats: Arc::default(),
        };
        let id = commit.manifest_id.parse().expect("an id");
        let manifest = restore::fetch_manifest(&reader, id).await.expect("the manifest opens");
        let dir = self.folder.path().join(format!("restored-{}", job.id));
        std::fs::create_dir_all(&dir).expect("a folder");
        let files: Vec<PathBuf> = restore::export_disks(
            &reader,
            &manifest,
            None,
            ImageKind::Original,
            outrider_backends::create_image,
            &dir,
        )
        .await
        .expect("it restores");
        assert_eq!(files.len(), disks);
        for (index, file) in files.iter().enumerate() {
            let checkpoint = commit.checkpoint_id.parse().expect("a GUID");
            let compared =
                self.lab.compare_disk(file, checkpoint, index).await.expect("comparable");
            assert!(
                compared == outrider_lab::Comparison::Identical,
                "disk {index} differs: {compared:?}"
            );
        }
        files
    }

    /// Asserts that Outrider has left only one bound reference point.
    pub(crate) async fn assert_clean(&self) {
        self.lab.wait(WaitFor::NoMerge { vm: self.name() }, DEADLINE).await.expect("merged");
        let vm = self.lab.vm(&self.name()).await.expect("it is there");
        assert_eq!(vm.checkpoints.len(), 0, "a checkpoint is left");
        for disk in &vm.disks {
            assert!(disk.chain.len() <= 1, "a chain is longer than it was");
        }
        let bound = self.coordinator.with(|d| d.binding.clone()).map(|b| b.reference_point_id);
        match bound {
            Some(bound) => {
                assert_eq!(vm.reference_points.len(), 1, "{:?}", vm.reference_points);
                let id = vm.reference_points[0].id.to_string().to_uppercase();
                assert!(bound.to_uppercase().ends_with(&id), "{bound} is bound, {id} exists");
            }
            None => assert!(vm.reference_points.is_empty(), "an unbound reference point is left"),
        }
        let open = self
            .coordinator
            .with(|d| d.duties.iter().filter(|k| k.state() != DutyState::Done).count());
        assert_eq!(open, 0, "a cleanup task is open");
    }
}

/// A policy that requests application consistency and accepts any.
pub(crate) fn work() -> BackupWork {
    BackupWork {
        wanted: Consistency::Application.into(),
        minimum: Consistency::Crash.into(),
        ..BackupWork::default()
    }
}

pub(crate) fn times() -> JobTimes {
    JobTimes {
        busy_first: Duration::from_millis(5),
        busy_ceiling: Duration::from_millis(50),
        busy_patience: Duration::from_secs(20),
        merge_wait: Duration::from_secs(20),
        barrier_interval: Duration::from_millis(100),
        ..JobTimes::default()
    }
}
