//! `outrider node qualify`: connects to Hyper-V, chooses the folder, and keeps the calls of the run.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_hyperv::HyperV;
use outrider_hyperv::contract::ASSUMPTIONS;
use outrider_hyperv::qualify::Qualification;
pub use outrider_hyperv::qualify::{
    EndedJob, JobChecks, JobFabric, Outcome, Progress, RestoreJob, Verdict, is_qualified,
};
use outrider_hypervisor::{Backend, HostInventory};
use outrider_node::backend::Backends;
use outrider_node::{Config, NodeError};
use outrider_process::doctor::Finding;
use outrider_process::io::fs::free_space;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::FabricId;
use outrider_proto::windows_names::NodeName;
use outrider_wmi::files::HostFiles;
use outrider_wmi::history::CallHistory;
use outrider_wmi::tape::Tape;

/// Why there is no report.
#[derive(Debug, thiserror::Error)]
pub enum QualifyError {
    /// The host has another hypervisor.
    #[error(
        "only Hyper-V hosts and Windows guests need to be qualified; check this host with `outrider node doctor`"
    )]
    NotHyperV,
    /// WMI does not answer.
    #[error("cannot reach Hyper-V: {0}")]
    Unreachable(String),
    /// There is no default folder.
    #[error(
        "this host reports no Cluster Shared Volume; name a folder for the test VMs with --dir"
    )]
    NoFolder,
    /// Backups would fail for lack of space, and the host would get the blame.
    #[error(
        "the volume of {} has less than 2 GiB of free space; name another folder with --dir",
        .0.display()
    )]
    NoSpace(PathBuf),
    /// The migrations would be left untested.
    #[error("{peer:?} is no other node of this cluster that is up; those that are up: {nodes}")]
    UnknownPeer {
        /// As it was given.
        peer: String,
        /// Their names.
        nodes: String,
    },
}

const MIN_FREE_BYTES: u64 = 2 << 30;

/// The connection to the host that is qualified.
pub struct TestHost {
    config: Config,
    /// Has the latest calls of the whole run.
    history: Arc<CallHistory>,
    /// Has all calls of [`Self::test_assumptions`].
    tape: Arc<Tape>,
    files: Arc<dyn HostFiles>,
}

impl TestHost {
    /// # Errors
    /// The host has no Hyper-V, or it does not answer.
    pub async fn connect(config: &Config) -> Result<Self, QualifyError> {
        let transport = crate::doctor::transport(config).await;
        let transport = transport.map_err(|finding| QualifyError::Unreachable(finding.detail))?;
        let (wmi, files) = transport.ok_or(QualifyError::NotHyperV)?;

        let history = Arc::new(CallHistory::new(wmi));
        let tape = Arc::new(Tape::record(history.clone()));
        Ok(Self { config: config.clone(), history, tape, files })
    }

    /// The folder of the test VMs, in `parent` or else on the shared volume with most free space.
    ///
    /// # Errors
    /// There is no such volume.
    pub async fn choose_folder(&self, parent: Option<PathBuf>) -> Result<PathBuf, QualifyError> {
        let name = format!("outrider-qualify-{}", self.config.name);
        if let Some(parent) = parent {
            return Ok(parent.join(name));
        }

        let roots = self.hyperv().storage_roots().await;
        let roots = roots.map_err(|error| QualifyError::Unreachable(error.to_string()))?;

        // Free space changes, and the VMs of a killed run must be found again.
        let folders = roots.into_iter().map(|(root, free_bytes)| (root.join(&name), free_bytes));
        let best = folders.max_by_key(|(folder, free_bytes)| (folder.exists(), *free_bytes));
        Ok(best.ok_or(QualifyError::NoFolder)?.0)
    }

    /// Refuses choices with which the verdicts would say nothing about the host. What cannot be read
    /// here is left to the checks.
    ///
    /// # Errors
    /// The volume is too full, or the peer is not up.
    pub async fn check_choices(
        &self,
        folder: &Path,
        peer: Option<&str>,
    ) -> Result<(), QualifyError> {
        // The files of a killed run take space, too, and only a run removes them.
        let free_bytes = folder.ancestors().find_map(|parent| free_space(parent).ok());
        if !folder.exists() && free_bytes.is_some_and(|bytes| bytes < MIN_FREE_BYTES) {
            return Err(QualifyError::NoSpace(folder.to_owned()));
        }

        let Some(peer) = peer else { return Ok(()) };
        let Ok(inventory) = self.hyperv().inventory().await else { return Ok(()) };
        let is_peer = |node: &str| NodeName::from(node) == NodeName::from(peer);
        if is_peer(&self.config.name) || !inventory.nodes_up.iter().any(|node| is_peer(node)) {
            let nodes = Vec::from_iter(inventory.nodes_up.iter().map(String::as_str)).join(", ");
            return Err(QualifyError::UnknownPeer { peer: peer.to_owned(), nodes });
        }
        Ok(())
    }

    fn hyperv(&self) -> HyperV {
        HyperV::new(self.history.clone(), self.files.clone(), self.config.jobs.clone())
    }

    /// Tests the assumptions until `stop` completes, and cleans up.
    pub async fn test_assumptions(
        &self,
        folder: &Path,
        peer: Option<&str>,
        progress: impl Fn(Progress<'_>) + Send + Sync + 'static,
        stop: impl Future<Output = ()>,
    ) -> Vec<Outcome> {
        Box::pin(self.qualification(self.tape.clone(), folder, progress).run(peer, stop)).await
    }

    /// The checks of whole jobs, and the backend for the agent that runs those jobs.
    pub fn job_checks(
        &self,
        folder: &Path,
        progress: impl Fn(Progress<'_>) + Send + Sync + 'static,
    ) -> (JobChecks, Arc<dyn Backends>) {
        let unsaved_tape = Arc::new(Tape::record(self.history.clone()));
        let checks = JobChecks::new(self.qualification(unsaved_tape, folder, progress));
        let hypervisor = checks.hypervisor(self.history.clone(), self.config.hyperv);

        (checks, Arc::new(TestBackend(hypervisor)))
    }

    fn qualification(
        &self,
        tape: Arc<Tape>,
        folder: &Path,
        progress: impl Fn(Progress<'_>) + Send + Sync + 'static,
    ) -> Qualification {
        let times = self.config.jobs.clone();
        Qualification::new(tape, self.files.clone(), times, folder.to_owned(), progress)
    }

    /// The calls that were answered within the last `period`, as lines of JSON without secrets.
    #[must_use]
    pub fn recent_calls(&self, period: Duration) -> String {
        self.history.within(period)
    }

    /// The calls of [`Self::test_assumptions`] so far, with names masked.
    ///
    /// # Errors
    /// A call has no JSON form.
    pub fn recording(&self, folder: &Path) -> std::io::Result<String> {
        Ok(self.tape.masked(folder, &[&self.config.name])?)
    }
}

/// Whether these lines are those of a [recording](TestHost::recording).
#[must_use]
pub fn is_recording(lines: &str) -> bool {
    Tape::replay(lines, Path::new("")).is_ok()
}

/// All outcomes in the order of the report, which ends with the assumptions that are tested by hand.
#[must_use]
pub fn report(mut of_assumptions: Vec<Outcome>, of_jobs: Vec<Outcome>) -> Vec<Outcome> {
    let manual = of_assumptions.split_off(ASSUMPTIONS.len().min(of_assumptions.len()));
    [of_assumptions, of_jobs, manual].concat()
}

struct TestBackend(HyperV);

#[async_trait]
impl Backends for TestBackend {
    async fn connect(
        &self,
        _config: &Config,
        _fabric: FabricId,
        _tasks: &TaskGroup,
    ) -> Result<Backend, NodeError> {
        Ok(Backend::Hypervisor(Arc::new(self.0.clone())))
    }

    async fn examine(&self, config: &Config) -> Vec<Finding> {
        crate::doctor::examine(config).await
    }
}

/// Qualifies a Windows machine without a hypervisor.
#[cfg(windows)]
pub async fn shadow_copies(config: &Config) -> Outcome {
    let began = std::time::Instant::now();
    let machine = config.machine.clone();
    let result = tokio::task::spawn_blocking(|| {
        outrider_machine::qualify(machine).map_err(|error| error.to_string())
    })
    .await;
    let (verdict, detail, consequence) = match result.unwrap_or_else(|panic| Err(panic.to_string()))
    {
        Ok(seen) => (Verdict::Holds, seen, ""),
        Err(why) => (Verdict::Fails, why, "do not rely on backups of this machine's volumes"),
    };
    Outcome {
        id: "shadow-copy".into(),
        assumption: "The used blocks of a shadow copy hold each file as it was at the snapshot."
            .into(),
        verdict,
        detail,
        consequence: consequence.into(),
        warnings: Vec::new(),
        duration_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
    }
}
