//! Storage nodes: layout, verification and garbage collection.

use outrider_proto::rpc;
use outrider_proto::rpc::retention_client::RetentionClient;
use outrider_proto::rpc::storage_layout_client::StorageLayoutClient;
use tonic::Status;

use super::Operator;
use crate::call::{ask, ask_once};

impl Operator {
    /// Starts a check in which storage nodes read everything, or all that one point needs. Repeated
    /// calls return its progress.
    pub async fn verify_storage(
        &self,
        request: rpc::VerifyStorageRequest,
    ) -> Result<rpc::VerifyStorageReply, Status> {
        ask!(self, RetentionClient, verify_storage, request)
    }

    /// The storage layout.
    pub async fn show_layout(&self) -> Result<rpc::LayoutReply, Status> {
        ask!(self, StorageLayoutClient, show_layout, rpc::ShowLayoutRequest {})
    }

    /// Changes the storage layout.
    pub async fn change_layout(
        &self,
        request: rpc::ChangeLayoutRequest,
    ) -> Result<rpc::LayoutReply, Status> {
        ask_once!(self, StorageLayoutClient, change_layout, request)
    }

    /// Lets a storage node continue with an empty data folder.
    pub async fn accept_empty_node(&self, node: &str) -> Result<rpc::LayoutReply, Status> {
        let request = rpc::AcceptEmptyNodeRequest { node: node.to_owned() };
        ask!(self, StorageLayoutClient, accept_empty_node, request)
    }

    /// How many replicas of a recovery point are reachable now.
    pub async fn count_copies(&self, point: &str) -> Result<rpc::CountCopiesReply, Status> {
        let request = rpc::CountCopiesRequest { point_id: point.to_owned() };
        ask!(self, StorageLayoutClient, count_copies, request)
    }

    /// The state of garbage collection.
    pub async fn collection(
        &self,
        request: rpc::CollectionRequest,
    ) -> Result<rpc::CollectionReply, Status> {
        ask!(self, RetentionClient, collection, request)
    }
}
