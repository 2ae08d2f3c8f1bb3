//! QEMU's stream job, which copies the data of a recovery point into the image of a running VM. Pure.
//!
//! When such a job is finalized, QEMU removes the backing file from the image's header before it
//! writes the tables that it has cached. A crash in between loses the copied data. So the job waits
//! after copying, and the image is flushed first.

use serde::Deserialize;
use serde_json::{Value, json};

/// Begins the ids of the jobs.
const JOB_PREFIX: &str = "outrider-fill-";

/// The stream job of one disk. Its methods return the arguments of monitor commands.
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

/// An entry of `query-block-jobs`.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct BlockJobInfo {
    device: String,
    status: String,
    io_status: String,
    len: u64,
    offset: u64,
}

impl StreamJob {
    /// The job that fills the block node `node`. `disk` tells the disks of a VM apart.
    pub fn new(disk: impl std::fmt::Display, node: &str) -> Self {
        Self { id: format!("{JOB_PREFIX}{disk}"), node: node.to_owned() }
    }

    /// Finds the job in the reply to `query-block-jobs`.
    #[must_use]
    pub fn status(&self, jobs: &Value) -> StreamStatus {
        let jobs = Vec::<BlockJobInfo>::deserialize(jobs).unwrap_or_default();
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

    /// For `block-stream`. The job has to dismiss itself: QEMU 7.2 crashes when block nodes are listed
    /// before that.
    #[must_use]
    pub fn start(&self) -> Value {
        json!({
            "job-id": self.id, "device": self.node, "on-error": "stop", "auto-finalize": false, "auto-dismiss": true,
        })
    }

    /// For `human-monitor-command`, which does not report a flush that fails.
    #[must_use]
    pub fn flush(&self) -> Value {
        json!({ "command-line": format!("qemu-io \"{}\" \"flush\"", self.node) })
    }

    /// For `job-resume`, `job-finalize` and `job-cancel`.
    #[must_use]
    pub fn id(&self) -> Value {
        json!({ "id": self.id })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paused_job_is_stopped_also_after_its_error_was_cleared() {
        for (status, io_status, expected) in [
            ("running", "ok", StreamStatus::Copying(3)),
            ("pending", "ok", StreamStatus::Copied),
            ("paused", "failed", StreamStatus::Stopped("an input or output error")),
            ("paused", "ok", StreamStatus::Stopped("QEMU has paused it")),
        ] {
            let jobs = json!([{
                "device": "outrider-fill-vda", "status": status, "io-status": io_status, "len": 4, "offset": 1,
            }]);
            assert_eq!(StreamJob::new("vda", "top").status(&jobs), expected);
        }
    }
}
