//! The coordinators, and who may join the fabric.

use outrider_proto::rpc;
use outrider_proto::rpc::keys_client::KeysClient;
use outrider_proto::rpc::operator_client::OperatorClient;
use outrider_proto::rpc::revocations_client::RevocationsClient;
use tonic::Status;

use super::Operator;
use crate::call::{ask, ask_once};

impl Operator {
    /// All members of the Raft group.
    pub async fn coordinators(&self) -> Result<Vec<rpc::Coordinator>, Status> {
        Ok(ask!(self, list_coordinators, rpc::ListCoordinatorsRequest {})?.coordinators)
    }

    /// Returns what the new coordinator still has to wait for. An empty list means that it votes.
    pub async fn add_coordinator(&self, id: u64, address: &str) -> Result<Vec<String>, Status> {
        let request = rpc::AddCoordinatorRequest { id, address: address.to_owned() };
        Ok(ask!(self, add_coordinator, request)?.waits)
    }

    /// Removes a member from the Raft group.
    pub async fn remove_coordinator(&self, id: u64) -> Result<(), Status> {
        ask!(self, remove_coordinator, rpc::RemoveCoordinatorRequest { id }).map(drop)
    }

    /// `to`: id of the new leader, or 0 for any other coordinator. Returns the id of the new
    /// leader.
    pub async fn transfer_leader(&self, to: u64) -> Result<u64, Status> {
        Ok(ask_once!(self, transfer_leader, rpc::TransferLeaderRequest { id: to })?.leader)
    }

    /// Confirms a recovery. Returns whether one was waiting for confirmation.
    pub async fn confirm_recovery(&self) -> Result<bool, Status> {
        Ok(ask!(self, confirm_recovery, rpc::ConfirmRecoveryRequest {})?.confirmed)
    }

    /// The key-encryption keys by id, and which coordinator has which.
    pub async fn keys(&self) -> Result<rpc::KeyStatus, Status> {
        ask!(self, KeysClient, show_keys, rpc::ShowKeysRequest {})
    }

    /// Activates the newest key of a recovery kit.
    pub async fn rotate_key(
        &self,
        request: rpc::RotateKeyRequest,
    ) -> Result<rpc::KeyStatus, Status> {
        ask_once!(self, KeysClient, rotate_key, request)
    }

    /// Creates a join token.
    pub async fn create_join_token(
        &self,
        request: rpc::CreateJoinTokenRequest,
    ) -> Result<rpc::JoinToken, Status> {
        ask!(self, create_join_token, request)
    }

    /// All join tokens.
    pub async fn join_tokens(&self) -> Result<Vec<rpc::JoinToken>, Status> {
        Ok(ask!(self, list_join_tokens, rpc::ListJoinTokensRequest {})?.tokens)
    }

    /// Invalidates a join token.
    pub async fn revoke_join_token(&self, id: &str) -> Result<rpc::JoinToken, Status> {
        let request = rpc::RevokeJoinTokenRequest { token_id: id.to_owned() };
        ask!(self, revoke_join_token, request)
    }

    /// Revokes an operator's certificates.
    pub async fn revoke(&self, request: rpc::RevokeRequest) -> Result<rpc::RevokeReply, Status> {
        ask!(self, RevocationsClient, revoke, request)
    }

    /// All revoked certificates.
    pub async fn revoked(&self) -> Result<Vec<rpc::RevokedCertificate>, Status> {
        let request = rpc::ListRevokedRequest {};
        Ok(ask!(self, RevocationsClient, list_revoked, request)?.revoked)
    }
}
