//! Detects that a command of an administrator waits for a backup job.
//!
//! While a domain has a backup job, libvirt lets migrations, snapshots, reverts and saves wait, and
//! fails them after 30 seconds. It has no event for that. But a waiting command occupies a worker
//! thread of the daemon, and the daemon's administration interface counts those.

use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use crate::client::daemon_name;
use crate::rpc::{Connection, Procedure, RpcError, XdrWriter};

/// How long a worker has to be occupied to count as waiting. Ordinary calls are shorter.
const MIN_WAIT: Duration = Duration::from_secs(1);
const ADMIN_PROGRAM: u32 = 0x0690_0690;
/// `VIR_TYPED_PARAM_UINT`.
const UNSIGNED_PARAMETER: u32 = 2;

/// A connection to the daemon's administration interface.
pub(crate) struct AdminClient {
    connection: Connection,
    /// `libvirtd` or `virtqemud`.
    server: &'static str,
}

impl AdminClient {
    pub(crate) async fn connect() -> Result<Self, RpcError> {
        let server = daemon_name();
        let socket = match server {
            "virtqemud" => "/run/libvirt/virtqemud-admin-sock",
            _ => "/run/libvirt/libvirt-admin-sock",
        };
        let mut connection = Connection::connect(Path::new(socket)).await?;
        connection
            .call(Procedure { program: ADMIN_PROGRAM, number: 1 }, &XdrWriter::default().u32(0))
            .await?;
        Ok(Self { connection, server })
    }

    pub(crate) fn is_open(&self) -> bool {
        self.connection.is_open()
    }

    pub(crate) async fn busy_workers(&mut self) -> Result<u64, RpcError> {
        let procedure = Procedure { program: ADMIN_PROGRAM, number: 6 };
        let mut reply = self
            .connection
            .call(procedure, &XdrWriter::default().string(self.server).u32(0))
            .await?;
        let parameters = reply.list(|r| match (r.string()?, r.u32()?) {
            (name, UNSIGNED_PARAMETER) => Ok((name, r.u32()?)),
            _ => Err(RpcError::Malformed),
        })?;
        let get = |wanted| {
            parameters
                .iter()
                .find(|(name, _)| name == wanted)
                .map(|(_, n)| *n)
                .ok_or(RpcError::Malformed)
        };
        Ok(get("nWorkers")?.saturating_sub(get("freeWorkers")?).into())
    }
}

/// The daemon's workers at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WorkerSample {
    pub(crate) busy: u64,
    /// Calls of the agent that may have been among them.
    pub(crate) own: u64,
}

/// The workers that other clients occupy during one backup job. Pure.
#[derive(Debug)]
pub(crate) struct Contention {
    /// Workers that have been busy since before the job, so that they do not wait for it.
    baseline: u64,
    /// Since when more than these have been busy.
    since: Option<Instant>,
}

impl Contention {
    pub(crate) fn new(before_job: Option<WorkerSample>) -> Self {
        Self {
            baseline: before_job.map_or(0, |sample| sample.busy.saturating_sub(sample.own)),
            since: None,
        }
    }

    /// Returns whether a command may be waiting for the job.
    pub(crate) fn observe(&mut self, sample: WorkerSample, now: Instant) -> bool {
        if sample.busy <= self.baseline {
            (self.baseline, self.since) = (sample.busy, None);
        }
        sample.busy.saturating_sub(sample.own) > self.baseline
            && now - *self.since.get_or_insert(now) >= MIN_WAIT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a wait is detected, with a sample every quarter of a second.
    fn detects(before: u64, samples: &[(u64, u64)]) -> bool {
        let mut contention = Contention::new(Some(WorkerSample { busy: before, own: 0 }));
        let times = (0..).map(|n| MIN_WAIT / 4 * n);
        let start = Instant::now();
        samples
            .iter()
            .zip(times)
            .any(|(&(busy, own), at)| contention.observe(WorkerSample { busy, own }, start + at))
    }

    #[test]
    fn only_a_lasting_call_that_began_during_the_job_counts() {
        assert!(
            detects(0, &[(1, 0), (1, 1), (2, 1), (1, 1), (1, 0)]),
            "among the agent's own calls"
        );
        assert!(!detects(0, &[(1, 1); 9]), "the agent's own calls");
        assert!(!detects(0, &[(1, 0), (1, 0), (0, 0), (1, 0), (1, 0), (1, 0)]), "short calls");
        assert!(!detects(1, &[(1, 0); 9]), "a long call from before");
        assert!(
            detects(1, &[(0, 0), (1, 0), (1, 0), (1, 0), (1, 0), (1, 0)]),
            "after that one ended"
        );
    }
}
