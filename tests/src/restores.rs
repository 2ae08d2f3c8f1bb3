//! Restore requests and their results.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use outrider_api as api;
use outrider_lab::GroupSetup;

use crate::operator::Operator;
use crate::process::Process;
use crate::{Fabric, eventually};

/// A request for a running, connected copy of the VM on this host, under another name.
#[must_use]
pub fn copy_to(point: &api::RecoveryPoint, host: &str, name: &str) -> api::RestoreRequest {
    api::RestoreRequest {
        point_id: point.point_id.clone(),
        to_host: host.to_owned(),
        name: name.to_owned(),
        power_on: true,
        connect: true,
        ..Default::default()
    }
}

/// A request that restores the VM itself in place, also repeatedly, without starting it.
#[must_use]
pub fn in_place(point: &api::RecoveryPoint) -> api::RestoreRequest {
    api::RestoreRequest {
        point_id: point.point_id.clone(),
        overwrite: true,
        again: true,
        ..Default::default()
    }
}

/// Runs a restore, and returns its job after it has ended.
pub async fn restored(fabric: &Fabric, request: api::RestoreRequest) -> api::Job {
    let job = fabric.operator.restore(request).await.expect("the restore starts");
    fabric.operator.ended(&job.job_id).await
}

/// Runs a restore that must succeed, and returns its report as one text.
pub async fn report(fabric: &Fabric, request: api::RestoreRequest) -> String {
    let job = restored(fabric, request).await;
    assert!(job.state.starts_with("completed") && job.error_code.is_empty(), "{job:?}");
    job.warnings.join("\n")
}

/// Cancels a job, and waits until the agent that runs it knows.
pub async fn cancel_on(agent: &Process, operator: &Operator, job_id: &str) {
    operator.cancel(job_id).await.expect("cancelled");

    eventually("the agent has lost its lease", async || {
        let log = std::fs::read_to_string(agent.log()).expect("a log");
        // An attempt that waits for its way back learns it from the leader's answer.
        let is_notice = |line: &str| {
            line.contains(job_id) && (line.contains("was ended") || line.contains("was reassigned"))
        };
        log.lines().any(is_notice).then_some(()).ok_or_else(|| "it has logged nothing".to_owned())
    })
    .await;
}

/// All files below the volumes that a restore could have written.
#[must_use]
pub fn files_of_restores(fabric: &Fabric) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![fabric.dir().join("Volume1"), fabric.dir().join("Volume2")];
    while let Some(folder) = folders.pop() {
        let entries = std::fs::read_dir(&folder).into_iter().flatten().flatten();
        for entry in entries {
            if entry.path().is_dir() {
                folders.push(entry.path());
            } else {
                found.push(entry.path());
            }
        }
    }
    found.sort();
    found
}

/// A file that exists now. A restore may put another one at its path.
#[derive(Debug)]
pub struct OldFile {
    path: PathBuf,
    identity: FileIdentity,
}

/// The inode and the time of creation, as far as the system has them.
type FileIdentity = (u64, Option<SystemTime>);

impl OldFile {
    /// Panics if there is no such file.
    #[must_use]
    pub fn at(path: impl AsRef<Path>) -> Self {
        let path = path.as_ref().to_owned();
        Self { identity: identity(&path).expect("the file exists"), path }
    }

    /// Where it was found.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether it is neither at its path, nor where it waits for its deletion.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        let path = self.path();
        let neighbours =
            path.parent().and_then(|folder| folder.read_dir().ok()).into_iter().flatten();
        let name = path.file_name().unwrap_or_default();
        let waiting_paths =
            neighbours.flatten().map(|entry| entry.path().join("Replaced VM").join(name));

        waiting_paths.chain([path.to_owned()]).all(|path| identity(&path) != Some(self.identity))
    }
}

fn identity(path: &Path) -> Option<FileIdentity> {
    let metadata = path.metadata().ok()?;

    #[cfg(unix)]
    let inode = std::os::unix::fs::MetadataExt::ino(&metadata);
    #[cfg(not(unix))]
    let inode = 0;
    Some((inode, metadata.created().ok()))
}

/// Planned VMs of the simulated cluster, as host and name.
pub async fn planned(fabric: &Fabric) -> Vec<(String, String)> {
    fabric.lab.state().await.expect("the lab").planned
}

/// Settings of a cluster group that all differ from the defaults.
#[must_use]
pub fn group() -> GroupSetup {
    GroupSetup {
        values: vec![
            ("Priority".into(), 3000),
            ("FailoverThreshold".into(), 3),
            ("FailoverPeriod".into(), 12),
            ("AutoFailbackType".into(), 1),
            ("FailbackWindowStart".into(), 2),
            ("FailbackWindowEnd".into(), 4),
            ("PersistentState".into(), 1),
        ],
        anti_affinity: vec!["databases".into()],
        preferred_owners: vec!["beta".into(), "alpha".into()],
        name: Some("Accounting".into()),
        excluded_owners: Vec::new(),
        offline_action: Some(2),
        affinity_rules: vec!["apart from the mirror".into()],
        group_sets: vec!["databases first".into()],
        stale_folder: None,
    }
}
