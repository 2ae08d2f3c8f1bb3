//! How jobs reach a target, the storage nodes and the leader. The simulator has its own way.

use std::sync::Arc;

use async_trait::async_trait;
use outrider_offsite::{OffsiteError, ProbeReport, Repository, TargetConfig, initialize};
use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_proto::ids::FabricId;
use outrider_proto::layout::Layout;
use outrider_proto::rpc;
use outrider_proto::rpc::retrievals_client::RetrievalsClient;
use outrider_storage_client::{ClientRole, Limits, StoreClient, TransportError};
use tokio::sync::watch;
use tonic::Status;

use super::CALL_TIMEOUT;

/// The connections of a [`super::TargetWorker`].
#[async_trait]
pub trait TargetEnvironment: Send + Sync {
    /// As [`Repository::open`].
    async fn open(&self, config: TargetConfig) -> Result<Repository, OffsiteError>;

    /// As [`initialize`].
    async fn probe(&self, config: TargetConfig) -> Result<ProbeReport, OffsiteError>;

    /// A client of the fabric's storage nodes, this one included.
    ///
    /// # Errors
    /// No socket can be opened.
    fn client(&self, layout: watch::Receiver<Layout>) -> Result<StoreClient, TransportError>;

    /// Calls `Retrievals.BeginRetrieval` of the leader.
    async fn begin_retrieval(
        &self,
        request: rpc::BeginRetrievalRequest,
    ) -> Result<rpc::RetrievalAccess, Status>;

    /// Calls `Retrievals.CommitRetrieval` of the leader.
    async fn commit_retrieval(
        &self,
        request: rpc::CommitImportRequest,
    ) -> Result<rpc::CommitReply, Status>;
}

pub(crate) struct NetworkEnvironment {
    pub(crate) fabric: FabricId,
    pub(crate) identity: Arc<Identity>,
    pub(crate) leader: Arc<LeaderClient>,
}

#[async_trait]
impl TargetEnvironment for NetworkEnvironment {
    async fn open(&self, config: TargetConfig) -> Result<Repository, OffsiteError> {
        Repository::open(config).await
    }

    async fn probe(&self, config: TargetConfig) -> Result<ProbeReport, OffsiteError> {
        initialize(&config).await
    }

    fn client(&self, layout: watch::Receiver<Layout>) -> Result<StoreClient, TransportError> {
        StoreClient::new(
            &self.identity,
            self.fabric,
            layout,
            ClientRole::Storage,
            Limits::default(),
        )
    }

    async fn begin_retrieval(
        &self,
        request: rpc::BeginRetrievalRequest,
    ) -> Result<rpc::RetrievalAccess, Status> {
        let begin = |channel| {
            let request = request.clone();
            async move { RetrievalsClient::new(channel).begin_retrieval(request).await }
        };
        Ok(self.leader.call(CALL_TIMEOUT, begin).await?.into_inner())
    }

    async fn commit_retrieval(
        &self,
        request: rpc::CommitImportRequest,
    ) -> Result<rpc::CommitReply, Status> {
        let commit = |channel| {
            let request = request.clone();
            async move { RetrievalsClient::new(channel).commit_retrieval(request).await }
        };
        Ok(self.leader.call(CALL_TIMEOUT, commit).await?.into_inner())
    }
}
