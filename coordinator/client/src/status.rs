//! The state of the fabric.

use std::time::Duration;

use outrider_api as api;
use outrider_proto::status;
use tonic::Status;

use crate::Operator;

/// Longest wait for a leader before `status` shows another member's view. Within a few seconds a
/// member knows whether there is a quorum.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(8);
/// Polling interval during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Code of the alarm that a coordinator without a quorum raises.
pub const NO_MAJORITY: &str = "no-majority";

impl Operator {
    /// The state of the fabric as the leader sees it. During an election this waits for a new
    /// leader. It returns another member's view (`stale`) only when that member reports that there
    /// is no quorum, or when the wait times out.
    pub async fn status(&self) -> Result<api::FabricStatus, Status> {
        let until = tokio::time::Instant::now() + self.timeout.min(ELECTION_TIMEOUT);
        loop {
            let answer = self.call(api::status_calls::status(), &()).await?.status;
            let hopeless = answer.alarm_list.iter().any(|alarm| alarm.code == NO_MAJORITY);
            if !answer.stale || hopeless || tokio::time::Instant::now() >= until {
                return Ok(answer);
            }
            // Any member answers this call, but only the leader knows which agents are connected.
            let leader = answer.members.iter().find(|m| m.id == answer.leader_id);
            self.leader.learn(&status::not_leader(leader.map_or("", |l| &l.address)));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
