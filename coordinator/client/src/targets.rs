//! Off-site targets, copy policies and copies.

use outrider_proto::rpc;
use outrider_proto::rpc::targets_client::TargetsClient;
use tonic::{Code, Status};

use super::Operator;
use crate::call::{ask, ask_once};

impl Operator {
    /// The target of this name, or all if it is empty.
    pub async fn targets(&self, target: &str) -> Result<rpc::ListTargetsReply, Status> {
        ask!(
            self,
            TargetsClient,
            list_targets,
            rpc::ListTargetsRequest { target: target.to_owned() }
        )
    }

    /// Adds, changes or removes a target.
    pub async fn change_target(
        &self,
        request: rpc::ChangeTargetRequest,
    ) -> Result<rpc::ChangeTargetReply, Status> {
        ask_once!(self, TargetsClient, change_target, request)
    }

    /// Has a storage node test a target.
    pub async fn test_target(&self, target: &str) -> Result<rpc::TargetProbe, Status> {
        ask!(self, TargetsClient, test_target, rpc::TestTargetRequest { target: target.to_owned() })
    }

    /// Adds, changes or removes a copy policy.
    pub async fn change_copy_policy(
        &self,
        request: rpc::ChangeCopyPolicyRequest,
    ) -> Result<rpc::ChangeCopyPolicyReply, Status> {
        ask_once!(self, TargetsClient, change_copy_policy, request)
    }

    /// The copies that a change would stop. A leader of an older release reports none.
    pub async fn preview_copy_loss(
        &self,
        change: rpc::preview_copy_loss_request::Change,
    ) -> Result<rpc::CopyLoss, Status> {
        let request = rpc::PreviewCopyLossRequest { change: Some(change) };
        match ask!(self, TargetsClient, preview_copy_loss, request) {
            Err(status) if status.code() == Code::Unimplemented => Ok(rpc::CopyLoss::default()),
            result => result,
        }
    }

    /// Confirms that VMs are no longer copied to a target.
    pub async fn confirm_copy_stop(
        &self,
        request: rpc::ConfirmCopyStopRequest,
    ) -> Result<rpc::CopyLoss, Status> {
        ask!(self, TargetsClient, confirm_copy_stop, request)
    }

    /// Starts copies, a maintenance or a verification.
    pub async fn run_target(&self, request: rpc::RunTargetRequest) -> Result<rpc::Target, Status> {
        ask_once!(self, TargetsClient, run_target, request)
    }

    /// The recovery points on a target.
    pub async fn copies(
        &self,
        request: rpc::ListCopiesRequest,
    ) -> Result<rpc::ListCopiesReply, Status> {
        ask!(self, TargetsClient, list_copies, request)
    }

    /// Has copies removed once their locks have ended.
    pub async fn delete_copies(
        &self,
        request: rpc::DeleteCopiesRequest,
    ) -> Result<rpc::ListCopiesReply, Status> {
        ask_once!(self, TargetsClient, delete_copies, request)
    }

    /// Starts to bring a recovery point back from a target.
    pub async fn retrieve_point(
        &self,
        request: rpc::RetrievePointRequest,
    ) -> Result<rpc::RetrievePointReply, Status> {
        ask_once!(self, TargetsClient, retrieve_point, request)
    }
}
