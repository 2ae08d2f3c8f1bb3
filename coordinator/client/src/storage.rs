//! The calls about storage nodes and coordinators that many commands make.

use outrider_api as api;
use tonic::Status;

use crate::Operator;

impl Operator {
    /// The storage layout.
    pub async fn show_layout(&self) -> Result<api::StorageLayout, Status> {
        self.call(api::layout_calls::show(), &()).await
    }

    /// All members of the Raft group.
    pub async fn coordinators(&self) -> Result<Vec<api::RaftMember>, Status> {
        Ok(self.call(api::coordinator_calls::membership(), &()).await?.coordinators)
    }
}
