//! Starts the backups that a restore asks for, and reports their results.

use std::time::Duration;

use outrider_control::way_back::{self, WayBackRequest, WayBackStep};
use outrider_control::wire;
use outrider_process::identity::PeerName;
use outrider_proto::model::parse;
use outrider_proto::rpc;
use outrider_state::{Change, Outcome};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{AgentService, superseded};
use crate::leader::RandomIds;

/// A reply waits this long for the end of the backup. The agent then asks again.
const MAX_WAIT: Duration = Duration::from_secs(3);

impl AgentService {
    pub(super) async fn advance_way_back(
        &self,
        peer: &PeerName,
        message: rpc::StoreWayBackRequest,
    ) -> Result<rpc::StoreWayBackReply, Status> {
        const MESSAGE: &str = "StoreWayBackRequest";
        let (restore, epoch) = wire::held(MESSAGE, &message.job_id, message.lease_epoch)?;
        let vm = parse(MESSAGE, "vm", &message.vm)?;
        let request = WayBackRequest { restore, epoch, vm, is_halted: message.is_halted };

        // A member that lags would not know the lease, or the backup.
        self.prove().await?;
        self.lease_holder(peer, restore, epoch.0)?;

        let deadline = Instant::now() + if message.waits { MAX_WAIT } else { Duration::ZERO };
        let live = self.leader.live();
        let mut changes = self.leader.member().replica().changes();
        loop {
            match self.read(|state| way_back::next_step(state, &live, request, &RandomIds)) {
                WayBackStep::Ended(reply) => return Ok(reply),
                WayBackStep::Superseded(reason) => return Err(superseded(&reason)),
                WayBackStep::Begin(job) => {
                    let outcome = self.leader.propose(Change::CreateJob(job)).await;
                    let outcome =
                        outcome.map_err(|error| crate::api::proposal(&self.leader, error))?;

                    // A repeated request may have created the job, or the lease may have ended.
                    let step =
                        self.read(|state| way_back::next_step(state, &live, request, &RandomIds));
                    if let (Outcome::Refused(refusal), WayBackStep::Begin(_)) = (outcome, step) {
                        return Ok(way_back::failure(refusal.to_string()));
                    }
                }
                WayBackStep::UnderWay => {
                    if !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                        return Ok(rpc::StoreWayBackReply::default());
                    }
                }
            }
        }
    }
}
