//! Holds, locks, deletion and retention policies.

use outrider_proto::rpc;
use outrider_proto::rpc::retention_client::RetentionClient;
use tonic::Status;

use super::Operator;
use crate::call::{ask, ask_once};

impl Operator {
    /// Deletes recovery points; they can be undeleted until they are removed.
    pub async fn delete_points(
        &self,
        request: rpc::PointsRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask_once!(self, RetentionClient, delete_points, request)
    }

    /// Reverts the deletion of recovery points.
    pub async fn undelete_points(
        &self,
        request: rpc::PointsRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask_once!(self, RetentionClient, undelete_points, request)
    }

    /// Exempts recovery points from retention.
    pub async fn hold_points(
        &self,
        request: rpc::PointsRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask!(self, RetentionClient, hold_points, request)
    }

    /// Ends holds.
    pub async fn release_points(
        &self,
        request: rpc::PointsRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask!(self, RetentionClient, release_points, request)
    }

    /// Makes recovery points immutable for a time.
    pub async fn lock_points(
        &self,
        request: rpc::PointsRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask!(self, RetentionClient, lock_points, request)
    }

    /// Recovery points that are deleted but not yet removed: of one VM, or of all if `vm` is empty.
    pub async fn deleted_points(&self, vm: &str) -> Result<Vec<rpc::KeptPoint>, Status> {
        let request = rpc::ListDeletedPointsRequest { vm: vm.to_owned() };
        Ok(ask!(self, RetentionClient, list_deleted_points, request)?.points)
    }

    /// Which points a retention policy keeps, and why.
    pub async fn explain_retention(
        &self,
        request: rpc::ExplainRetentionRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask!(self, RetentionClient, explain_retention, request)
    }

    /// The retention policy of each group.
    pub async fn retention_rules(&self) -> Result<Vec<rpc::GroupRetention>, Status> {
        Ok(ask!(self, RetentionClient, list_retention, rpc::ListRetentionRequest {})?.groups)
    }

    /// Declares the leader's clock right, and the points that are dated after it misdated.
    pub async fn confirm_clock(&self) -> Result<rpc::ConfirmClockReply, Status> {
        ask!(self, RetentionClient, confirm_clock, rpc::ConfirmClockRequest {})
    }

    /// Changes a group's retention policy.
    pub async fn set_retention(
        &self,
        request: rpc::SetRetentionRequest,
    ) -> Result<rpc::GroupRetention, Status> {
        ask!(self, RetentionClient, set_retention, request)
    }

    /// Ends the alarm about a VM's unusual change, and the hold on the point before it.
    pub async fn clear_unusual_change(
        &self,
        request: rpc::ClearUnusualChangeRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        ask!(self, RetentionClient, clear_unusual_change, request)
    }

    /// Accepts a pending expiry of recovery points.
    pub async fn accept_retention(
        &self,
        request: rpc::AcceptRetentionRequest,
    ) -> Result<rpc::GroupRetention, Status> {
        ask!(self, RetentionClient, accept_retention, request)
    }
}
