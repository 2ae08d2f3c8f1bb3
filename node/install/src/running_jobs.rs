//! An agent is not stopped while a job runs. Otherwise its checkpoint would stay longer than
//! necessary.

use std::path::Path;
use std::time::Duration;

use outrider_node::agent::status::AgentStatus;
use tokio::time::Instant;

use crate::InstallError;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until no job runs, or refuses the upgrade.
pub(crate) async fn wait_for_jobs(
    file: &Path,
    timeout: Duration,
    progress: impl Fn(&str),
) -> Result<(), InstallError> {
    let until = Instant::now() + timeout;
    let mut reported = false;
    loop {
        let jobs = AgentStatus::read(file).filter(|s| !s.ended).map_or(0, |s| s.jobs);
        if jobs == 0 {
            return Ok(());
        }
        if Instant::now() >= until {
            return Err(InstallError::JobsRunning(jobs));
        }
        if !reported {
            reported = true;
            progress(&format!("waiting for {jobs} job(s) on this host to end"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(file: &Path, jobs: i64, ended: bool) {
        let status = AgentStatus {
            pid: 1,
            version: "0.1.0".into(),
            name: "hv1".into(),
            connected: true,
            reason: String::new(),
            jobs,
            ended,
            since_unix_ms: 0,
        };
        let json = serde_json::to_vec(&status).expect("serialises");
        outrider_process::io::fs::write_atomic(file, &json).expect("written");
    }

    #[tokio::test]
    async fn an_agent_with_running_jobs_is_waited_for_or_left_alone() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("status.json");
        let wait = |timeout| wait_for_jobs(&file, timeout, |_| ());
        wait(Duration::ZERO).await.expect("no agent has ever run");
        write(&file, 2, false);
        let refused = wait(Duration::ZERO).await.expect_err("at work");
        assert!(refused.to_string().contains("2 job(s)"), "{refused}");
        let waiting = wait(Duration::from_secs(60));
        let ending = async { write(&file, 0, false) };
        let (waited, ()) = tokio::join!(waiting, ending);
        waited.expect("its jobs have ended");
        write(&file, 2, true);
        wait(Duration::ZERO).await.expect("an agent that died at work holds nothing up");
    }
}
