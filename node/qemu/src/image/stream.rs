//! QEMU's stream job, which copies the data of a recovery point into the image of a running VM. Pure.
//!
//! When such a job is finalized, QEMU removes the backing file from the image's header before it
//! writes the tables that it has cached. A crash in between loses the copied data. So the job waits
//! after copying, and the image is flushed first.

use crate::monitor::commands;
use crate::monitor::replies::BlockJobInfo;
use crate::monitor::wire::Command;

/// Begins the ids of the jobs.
const JOB_PREFIX: &str = "outrider-fill-";

/// The stream job of one disk.
#[derive(Debug)]
pub struct StreamJob {
    id: String,
    node: String,
}

/// How far a [`StreamJob`] is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamStatus {
    /// QEMU has no such job.
    Absent,
    /// It still has to look at so many bytes.
    Copying(u64),
    /// It waits to be finalized or cancelled.
    Copied,
    /// It was paused for this reason, and has to be resumed.
    Stopped(&'static str),
}

impl StreamJob {
    /// The job that fills the block node `node`. `disk` tells the disks of a VM apart.
    pub fn new(disk: impl std::fmt::Display, node: &str) -> Self {
        Self { id: format!("{JOB_PREFIX}{disk}"), node: node.to_owned() }
    }

    /// Finds the job in the reply to `query-block-jobs`.
    #[must_use]
    pub fn status(&self, jobs: &[BlockJobInfo]) -> StreamStatus {
        let Some(job) = jobs.iter().find(|job| job.device == self.id) else {
            return StreamStatus::Absent;
        };
        match job.io_status.as_str() {
            "ok" if job.status == "pending" => StreamStatus::Copied,
            // Resuming the VM clears the error of a job, and leaves the job paused.
            "ok" if job.status == "paused" => StreamStatus::Stopped("QEMU has paused it"),
            "ok" => StreamStatus::Copying(job.len.saturating_sub(job.offset)),
            "nospace" => StreamStatus::Stopped("its volume has no space left"),
            _ => StreamStatus::Stopped("an input or output error"),
        }
    }

    /// The command that starts the job.
    pub fn start(&self) -> Command {
        commands::block_stream(&self.id, &self.node)
    }

    /// The commands that pause all stream jobs that are copying, and no job of another program.
    #[must_use]
    pub fn pause_all(jobs: &[BlockJobInfo]) -> Vec<Command> {
        let is_copying =
            |job: &&BlockJobInfo| job.device.starts_with(JOB_PREFIX) && job.status == "running";
        jobs.iter().filter(is_copying).map(|job| commands::job_pause(&job.device)).collect()
    }

    /// The command that flushes the image. It does not report a flush that fails.
    pub fn flush(&self) -> Command<String> {
        commands::human_monitor_command(&format!("qemu-io \"{}\" \"flush\"", self.node))
    }

    /// For `job-resume`, `job-finalize` and `job-cancel`.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_jobs_that_are_copying_are_paused() {
        let paused = |device: &str, status: &str| {
            let jobs = serde_json::json!([{
                "device": device, "status": status, "io-status": "ok", "len": 4, "offset": 1,
            }]);
            let jobs: Vec<BlockJobInfo> = serde_json::from_value(jobs).expect("jobs");
            StreamJob::pause_all(&jobs).len()
        };
        assert_eq!(paused("outrider-fill-vda", "running"), 1);
        assert_eq!(paused("outrider-fill-vda", "pending"), 0);
        assert_eq!(paused("mirror-vda", "running"), 0);
    }

    #[test]
    fn a_paused_job_is_stopped_also_after_its_error_was_cleared() {
        for (status, io_status, expected) in [
            ("running", "ok", StreamStatus::Copying(3)),
            ("pending", "ok", StreamStatus::Copied),
            ("paused", "failed", StreamStatus::Stopped("an input or output error")),
            ("paused", "ok", StreamStatus::Stopped("QEMU has paused it")),
        ] {
            let jobs = serde_json::json!([{
                "device": "outrider-fill-vda", "status": status, "io-status": io_status, "len": 4, "offset": 1,
            }]);
            let jobs: Vec<BlockJobInfo> = serde_json::from_value(jobs).expect("jobs");
            assert_eq!(StreamJob::new("vda", "top").status(&jobs), expected);
        }
    }
}
