//! `outrider node qualify`: tests the [assumptions](crate::contract::ASSUMPTIONS) on a host, with VMs of
//! its own and the code that backups and restores use.
//!
//! Everything that it learns of the host passes through a [`Tape`], so a recording of a real host
//! can be replayed in a test. [`JobChecks`] then runs whole jobs, which are not recorded.

mod backup;
mod cluster;
mod guest;
mod jobs;
mod rates;
mod report;
mod restore;
mod security;
mod test_vm;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrider_hypervisor::config::JobTimes;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HostInventory, InstantRecovery, PlannedVms, RestoreTarget};
use outrider_process::doctor::{self, Finding};
use outrider_process::runtime::blocking;
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_proto::ids::{JobId, LeaseEpoch, VmGuid};
use outrider_proto::test_vms::{QUALIFICATION_PREFIX, is_qualification_vm};
use outrider_wmi::files::HostFiles;
use outrider_wmi::tape::Tape;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use guest::boot_sector;
pub use jobs::{EndedJob, JobChecks, JobFabric, RestoreJob};
use report::{Failure, tested_assumption};
pub use report::{Outcome, Progress, Verdict, is_qualified};

use crate::HyperV;
use crate::contract::{ASSUMPTIONS, Assumption, MANUAL_ASSUMPTIONS};

/// More VMs than a run ever has.
const MAX_VMS: usize = 16;

/// What was seen, or why the assumption does not hold.
type Answer<T = String> = Result<T, Failure>;

/// One run on one host.
pub struct Qualification {
    hyperv: HyperV,
    tape: Arc<Tape>,
    lease: Lease,
    /// Holds the files of all test VMs, and nothing else.
    folder: PathBuf,
    /// Size of the disk with which the volume's rates are measured.
    sample_bytes: u64,
    outcomes: Mutex<Vec<Outcome>>,
    /// Those of the test that is running.
    warnings: Mutex<Vec<String>>,
    progress: Box<dyn Fn(Progress<'_>) + Send + Sync>,
}

impl Qualification {
    /// `folder` is created, and removed with everything in it.
    pub fn new(
        tape: Arc<Tape>,
        files: Arc<dyn HostFiles>,
        times: JobTimes,
        folder: PathBuf,
        progress: impl Fn(Progress<'_>) + Send + Sync + 'static,
    ) -> Self {
        // No coordinator takes part, so nobody else gets this job.
        let (clock, day) = (Arc::new(SystemClock::new()), Duration::from_secs(86_400));
        let lease = Lease::granted(JobId::random(), LeaseEpoch(1), day, false, clock.clone());
        lease.renew(clock.monotonic());
        let hyperv = HyperV::new(tape.clone(), files, times);
        Self {
            hyperv,
            tape,
            lease,
            folder,
            sample_bytes: rates::DEFAULT_SAMPLE_BYTES,
            outcomes: Mutex::default(),
            warnings: Mutex::default(),
            progress: Box::new(progress),
        }
    }

    /// Measures the volume's rates with a disk of about this size.
    #[must_use]
    pub fn with_sample_bytes(self, sample_bytes: u64) -> Self {
        Self { sample_bytes, ..self }
    }

    /// Tests all assumptions, until `stop` completes, and cleans up. Returns an outcome for each.
    ///
    /// `peer` is the host that a test VM migrates to; any other node that is up by default.
    pub async fn run(self, peer: Option<&str>, stop: impl Future<Output = ()>) -> Vec<Outcome> {
        tokio::select! {
            () = Box::pin(self.test_all(peer)) => {}
            () = stop => {}
        }
        self.test("cleanup", self.clean_up()).await;

        let manual = MANUAL_ASSUMPTIONS
            .iter()
            .map(|manual| Outcome::of(manual, Err(Failure::not_tested(manual.otherwise))));
        self.outcomes_of(ASSUMPTIONS).into_iter().chain(manual).collect()
    }

    fn outcomes_of(&self, assumptions: &[Assumption]) -> Vec<Outcome> {
        let tested = self.outcomes.lock();
        let outcome_of = |assumption: &Assumption| {
            let found = tested.iter().find(|outcome| outcome.id == assumption.id).cloned();
            found.unwrap_or_else(|| {
                Outcome::of(assumption, Err(Failure::not_tested("the run ended before it")))
            })
        };
        assumptions.iter().map(outcome_of).collect()
    }

    async fn test_all(&self, peer: Option<&str>) {
        self.test("classes", async { judge(&self.hyperv.check_classes().await) }).await;
        let Some(vm) = self.step("test-vm", self.start_test_vm(Vec::new())).await else { return };
        self.test(
            "harmless-calls",
            self.observed(async { judge(&self.hyperv.check_calls().await) }),
        )
        .await;
        self.test("events", self.observed(self.events(vm))).await;
        self.test("screen", async { Ok(format!("{} bytes", self.hyperv.screen(vm).await?.len())) })
            .await;
        let Some(mut base) = self.test_first_backup(vm).await else { return };
        self.test_changes(vm, &mut base).await;
        self.test("storage-move", self.storage_move(vm, &mut base)).await;
        self.test("checkpoints-disabled", self.checkpoints_disabled(vm)).await;
        self.test_cluster(vm, &mut base, peer).await;
        self.test("applied-checkpoint", self.applied_checkpoint(vm, &mut base)).await;
        self.test("rollback", self.rollback_mark(vm)).await;
        Box::pin(self.test_restores(vm)).await;
        self.test_generation_2().await;
        self.test("volume-rates", self.volume_rates()).await;
    }

    /// Tests an assumption.
    async fn test(&self, id: &str, test: impl Future<Output = Answer>) {
        let began = self.begin(id);
        self.note(id, began, Box::pin(test).await);
    }

    /// Tests an assumption whose result later tests need.
    async fn step<T>(&self, id: &str, step: impl Future<Output = Answer<T>>) -> Option<T> {
        let began = self.begin(id);
        let result = Box::pin(step).await;
        self.note(id, began, result.as_ref().map(|_| String::new()).map_err(Failure::clone));
        result.ok()
    }

    fn begin(&self, id: &str) -> Instant {
        if let Some(assumption) = tested_assumption(id) {
            (self.progress)(Progress::Started(assumption));
        }
        Instant::now()
    }

    fn note(&self, id: &str, began: Instant, answer: Answer) {
        let Some(assumption) = tested_assumption(id) else { return };
        let outcome = Outcome {
            warnings: std::mem::take(&mut self.warnings.lock()),
            duration_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
            ..Outcome::of(assumption, answer)
        };

        (self.progress)(Progress::Ended(&outcome));
        self.outcomes.lock().push(outcome);
    }

    /// Adds warnings to the outcome of the test that is running.
    fn warn(&self, warnings: impl IntoIterator<Item = String>) {
        self.warnings.lock().extend(warnings);
    }

    /// Work that needs more than WMI. A replay takes its result from the recording.
    async fn observed<T: Serialize + DeserializeOwned>(
        &self,
        work: impl Future<Output = Answer<T>>,
    ) -> Answer<T> {
        self.observed_as("host", work).await
    }

    /// Work that contains other observed work needs a label of its own.
    async fn observed_as<T: Serialize + DeserializeOwned>(
        &self,
        label: &str,
        work: impl Future<Output = Answer<T>>,
    ) -> Answer<T> {
        let result = self.tape.observe(label, Box::pin(work)).await;
        result.unwrap_or_else(|| Err(Failure::error("the recording has no result of this step")))
    }

    /// Work on files.
    async fn local<T: Serialize + DeserializeOwned + Send + 'static>(
        &self,
        work: impl FnOnce() -> Answer<T> + Send + 'static,
    ) -> Answer<T> {
        self.observed(blocking(work)).await
    }

    /// Removes the VMs in the folder, then the folder. Also finds those of a run that was killed.
    async fn clean_up(&self) -> Answer {
        self.hyperv.remove_planned(&self.lease, &self.folder).await?;
        self.fetch_migrated().await?;
        for _ in 0..MAX_VMS {
            let Some(vm) = self.hyperv.realized_in(&self.folder).await? else {
                if self.hyperv.served_disks(&self.lease).await.is_ok() {
                    self.hyperv.end_export(&self.lease).await?;
                }
                let folder = self.folder.clone();
                return self.local(move || remove_folder(&folder)).await;
            };
            self.remove_vm(vm).await?;
        }
        Err(Failure::error("VMs keep appearing in the folder"))
    }

    async fn remove_vm(&self, vm: VmGuid) -> Answer<()> {
        let name = self.hyperv.vm(vm).await?.vm.name;
        if !is_qualification_vm(&name) {
            return Err(Failure::error(format!(
                "VM {name:?} has files in {}, and is no test VM",
                self.folder.display()
            )));
        }
        // The cluster would start it again.
        self.hyperv.cluster.remove(&self.lease, vm).await?;
        Ok(self.hyperv.discard_vm(&self.lease, vm).await?)
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Answer<T> + Send + 'static,
) -> Answer<T> {
    blocking::spawn(work).await.map_err(Failure::error)?
}

fn remove_folder(folder: &Path) -> Answer {
    match outrider_process::io::fs::remove_tree(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Failure::error(format!("{}: {error}", folder.display())))
        }
        _ => Ok(String::new()),
    }
}

fn judge(findings: &[Finding]) -> Answer {
    let of = |verdict| {
        let found = findings.iter().filter(|finding| finding.verdict == verdict);
        let texts: Vec<String> =
            found.map(|finding| format!("{}: {}", finding.what, finding.detail)).collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    };
    match (of(doctor::Verdict::Stops), of(doctor::Verdict::Differs)) {
        (Some(stops), _) => Err(Failure::Error(stops)),
        (None, Some(differs)) => Err(Failure::Differs(differs)),
        (None, None) => Ok(String::new()),
    }
}
