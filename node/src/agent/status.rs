//! Writes the agent's status to a file: for `outrider node status`, for installers that wait until
//! a host is connected, and for upgrades, which must not interrupt a checkpoint.
//!
//! The file is written when something changes, and once more when the agent stops. If no process
//! with its process id exists, it is out of date.

use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_process::io::fs;
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_process::telemetry::observability::Readiness;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::metrics::NodeMetrics;

/// Interval for checking values that change without an event.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The content of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentStatus {
    /// Process id of the agent.
    pub pid: u32,
    /// Version of the agent.
    pub version: String,
    /// Name of its host.
    pub name: String,
    /// Whether the coordinators' leader has accepted the agent.
    pub connected: bool,
    /// Why it is not connected.
    pub reason: String,
    /// Number of running jobs. Each may have a checkpoint or a half-restored VM.
    pub jobs: i64,
    /// Whether the agent has stopped.
    pub ended: bool,
    /// Time of the last change, Unix milliseconds.
    pub since_unix_ms: u64,
}

impl AgentStatus {
    /// Reads the file; `None` if it is missing or unreadable.
    #[must_use]
    pub fn read(path: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    }

    fn differs(&self, other: &Self) -> bool {
        Self { since_unix_ms: 0, ..self.clone() } != Self { since_unix_ms: 0, ..other.clone() }
    }
}

/// Writes the file until cancelled.
pub(crate) async fn maintain(
    path: PathBuf,
    name: String,
    mut readiness: watch::Receiver<Readiness>,
    metrics: NodeMetrics,
    token: CancellationToken,
) {
    let clock = SystemClock::new();
    let mut written: Option<AgentStatus> = None;
    let mut has_failed = false;
    loop {
        let ended = token.is_cancelled();
        let (connected, reason) = match &*readiness.borrow_and_update() {
            Readiness::Ready => (true, String::new()),
            Readiness::NotReady(reason) => (false, reason.clone()),
        };
        let now = AgentStatus {
            pid: std::process::id(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            name: name.clone(),
            connected: connected && !ended,
            reason: if ended { "the agent has ended".to_owned() } else { reason },
            jobs: metrics.jobs_running.get(),
            ended,
            since_unix_ms: clock.unix_millis(),
        };
        let is_new = written.as_ref().is_none_or(|before| before.differs(&now));
        // Windows refuses to replace a file that is being read.
        if is_new || has_failed {
            let json = serde_json::to_vec_pretty(&now).expect("texts and numbers always serialise");
            let error = fs::write_atomic(&path, &json).err();
            has_failed = error.is_some();
            if let Some(error) = error.filter(|_| is_new) {
                tracing::warn!(%error, "cannot write the status file");
            }
            written = Some(now);
        }
        if ended {
            return;
        }
        tokio::select! {
            () = token.cancelled() => {}
            _ = readiness.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use outrider_process::runtime::tasks::TaskGroup;

    use super::*;

    async fn until(path: &Path, what: impl Fn(&AgentStatus) -> bool) -> AgentStatus {
        let poll = async {
            loop {
                if let Some(status) = AgentStatus::read(path).filter(&what) {
                    return status;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), poll).await.expect("the file says so")
    }

    #[tokio::test]
    async fn a_failed_write_is_repeated() {
        let dir = tempfile::tempdir().expect("a folder");
        let (folder, path) = (dir.path().join("agent"), dir.path().join("agent/status.json"));
        std::fs::write(&folder, "").expect("an obstacle");
        let (_sender, readiness) = watch::channel(Readiness::Ready);
        let (metrics, token) = (NodeMetrics::default(), CancellationToken::new());
        let reader = async {
            std::fs::remove_file(&folder).expect("removed");
            std::fs::create_dir(&folder).expect("a folder");
            until(&path, |status| status.connected).await
        };
        tokio::select! {
            biased;
            () = maintain(path.clone(), "hv1".into(), readiness, metrics, token) => unreachable!(),
            status = reader => assert!(!status.ended),
        }
    }

    #[tokio::test]
    async fn the_file_follows_the_agent_to_its_end() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("status.json");
        let (sender, readiness) = watch::channel(Readiness::starting());
        let metrics = NodeMetrics::default();
        let tasks = TaskGroup::new("test");
        tasks.spawn(
            "status",
            maintain(path.clone(), "hv1".into(), readiness, metrics.clone(), tasks.token()),
        );
        until(&path, |s| !s.connected && !s.reason.is_empty()).await;
        sender.send_replace(Readiness::Ready);
        until(&path, |s| s.connected && s.jobs == 0 && s.pid == std::process::id()).await;
        metrics.jobs_running.inc();
        until(&path, |s| s.jobs == 1).await;
        assert!(tasks.shutdown(Duration::from_secs(10)).await.is_clean());
        let last = AgentStatus::read(&path).expect("written");
        assert!(last.ended && !last.connected, "{last:?}");
    }
}
