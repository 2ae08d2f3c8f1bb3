//! Runs the product's jobs on a test VM, through a fabric that the caller provides.
//!
//! A job's own result is not enough. Its recovery point, or the VM that it has restored, is compared
//! with the bytes that a checkpoint of the original held.
//!
//! | file | job |
//! | --- | --- |
//! | `backups`, `restores` | the checks |
//! | `images` | the bytes of a VM's disks, and their comparison |
//! | `own_vms` | hides all other VMs from the fabric's agent |
//! | `read_gate` | holds a backup in mid-read, so that a migration falls into it |

mod backups;
mod images;
mod own_vms;
mod read_gate;
mod restores;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use outrider_hypervisor::config::HyperVConfig;
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc;
use outrider_proto::test_vms::QUALIFICATION_REALM;
use outrider_wmi::Wmi;

use self::images::DiskImages;
use self::own_vms::OwnVms;
use self::read_gate::{GatedFiles, ReadGate};
use super::{Answer, Failure, Outcome, Qualification};
use crate::HyperV;
use crate::contract::JOB_CHECKS;
use crate::provider::poll;

/// The operator's side of a fabric whose only agent has [`JobChecks::hypervisor`]. Errors are sentences.
#[async_trait(?Send)]
pub trait JobFabric {
    /// Waits until the fabric can run jobs.
    async fn ready(&self) -> Result<(), String>;

    /// Whether the coordinator knows the VM to be on this host.
    async fn has_vm(&self, vm: VmGuid) -> Result<bool, String>;

    /// Runs a backup, and returns the job when it has ended.
    async fn back_up(&self, vm: VmGuid, kind: rpc::BackupKind) -> Result<EndedJob, String>;

    /// Runs a restore or a rollback, and returns the job when it has ended.
    async fn restore(&self, point_id: &str, job: RestoreJob) -> Result<EndedJob, String>;

    /// Writes the disks of a recovery point into a new folder, under their file names.
    async fn export(&self, point_id: &str, folder: &Path) -> Result<Vec<PathBuf>, String>;
}

/// What a job does with a recovery point.
#[derive(Debug)]
pub enum RestoreJob {
    /// Restores a copy beside the VM.
    Copy {
        /// Of the copy.
        name: String,
        /// For its files.
        folder: String,
    },
    /// Rolls the VM's disks back.
    Rollback,
    /// Replaces the VM, although it has run since it was rolled back to the same point.
    InPlace {
        /// For the new files.
        folder: String,
    },
}

/// What the checks need to know of a job that has ended.
#[derive(Debug)]
pub struct EndedJob {
    /// How it has failed, as a sentence. `None`: it has succeeded.
    pub failure: Option<String>,
    /// Its own, and one for each failed attempt of a job that has succeeded.
    pub warnings: Vec<String>,
    /// Including the last one.
    pub attempt_count: usize,
    /// The recovery point that a backup has made.
    pub point_id: String,
    /// Whether that point is incremental.
    pub is_incremental: bool,
    /// Why a backup has read everything.
    pub reasons: Vec<String>,
    /// The VM that a restore has made.
    pub restored_vm: Option<VmGuid>,
}

/// The checks of [`JOB_CHECKS`] on one host.
pub struct JobChecks {
    /// Prepares and examines the VMs, beside the agent.
    host: Qualification,
    gate: Arc<ReadGate>,
}

/// The checks, with the fabric that runs their jobs.
struct JobRun<'a> {
    host: &'a Qualification,
    gate: &'a ReadGate,
    fabric: &'a dyn JobFabric,
}

/// A recovery point that was found to hold `images`.
struct VerifiedPoint {
    id: String,
    images: DiskImages,
}

impl JobChecks {
    /// `host` must not have run. Its tape cannot be replayed, because the agent's calls are not on it.
    #[must_use]
    pub fn new(host: Qualification) -> Self {
        Self { host, gate: Arc::default() }
    }

    /// The Hyper-V for the fabric's agent, in which only test VMs exist.
    #[must_use]
    pub fn hypervisor(&self, wmi: Arc<dyn Wmi>, config: HyperVConfig) -> HyperV {
        let files = GatedFiles { files: self.host.hyperv.files.clone(), gate: self.gate.clone() };
        let times = self.host.hyperv.provider.times.clone();

        HyperV::new(Arc::new(OwnVms(wmi)), Arc::new(files), times)
            .with_config(config)
            .in_realm(QUALIFICATION_REALM)
    }

    /// The agent's scratch folder. It lies among the test VMs, so that the cleanup finds trial imports.
    #[must_use]
    pub fn scratch_dir(&self) -> PathBuf {
        self.host.folder.join("scratch")
    }

    /// Runs the checks. It may be dropped at any time; [`Self::finish`] must follow.
    pub async fn run(&self, fabric: &dyn JobFabric, peer: Option<&str>) {
        let run = JobRun { host: &self.host, gate: &self.gate, fabric };
        let Some(vm) = self.host.step("job-fabric", run.start_vm(&self.scratch_dir())).await else {
            return;
        };
        let Some(point) = Box::pin(run.test_backups(vm, peer)).await else { return };

        self.host.test("job-copy", run.copy(&point)).await;
        self.host.test("job-rollback", run.rollback(vm, &point)).await;
        self.host.test("job-in-place", run.in_place(vm, &point)).await;
    }

    /// Records that the fabric did not start, or has ended by itself.
    pub fn note_fabric_failure(&self, reason: &str) {
        self.host.outcomes.lock().retain(|outcome| outcome.id != "job-fabric");
        self.host.note("job-fabric", Instant::now(), Err(Failure::error(reason)));
    }

    /// Cleans up, and returns an outcome for each check. The agent must have stopped.
    pub async fn finish(&self) -> Vec<Outcome> {
        self.host.test("job-cleanup", self.host.clean_up()).await;
        self.host.outcomes_of(JOB_CHECKS)
    }
}

impl JobRun<'_> {
    /// A running VM whose guest has written, with a cluster role if it can get one.
    async fn start_vm(&self, scratch_dir: &Path) -> Answer<VmGuid> {
        self.fabric.ready().await.map_err(Failure::Error)?;
        let vm = self.host.start_test_vm(read_gate::disk_data()).await?;
        std::fs::create_dir_all(scratch_dir)?;

        let first_boot = self.host.snapshot_after(vm, 0).await?;
        self.host.discard(vm, &first_boot.checkpoint).await?;

        if let Err(Failure::Error(reason)) = self.host.cluster_role(vm).await {
            self.host.warn([format!("the test VM did not get its whole cluster role: {reason}")]);
        }
        if !self.until_listed(vm, true).await? {
            return Err(Failure::error("the agent does not report the test VM"));
        }
        Ok(vm)
    }

    /// Waits until the coordinator knows that the VM is here, or that it is not. False after a timeout.
    async fn until_listed(&self, vm: VmGuid, is_here: bool) -> Answer<bool> {
        // Without events, a change is noticed only by the next inventory.
        let timeout = self.host.hyperv.provider.times.inventory_interval + self.host.patience();
        let is_known = || async {
            let has_vm = self.fabric.has_vm(vm).await.map_err(Failure::Error)?;
            Answer::Ok((has_vm == is_here).then_some(()))
        };
        Ok(poll(timeout, is_known).await?.is_some())
    }

    /// Reports the warnings of a job that has ended, and fails unless it has succeeded.
    fn succeeded(&self, job: Result<EndedJob, String>) -> Answer<EndedJob> {
        let job = job.map_err(Failure::Error)?;
        self.host.warn(job.warnings.iter().cloned());

        match job.failure {
            Some(failure) => Err(Failure::Error(failure)),
            None => Ok(job),
        }
    }
}
