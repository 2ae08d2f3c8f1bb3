//! How jobs reach a target, the storage nodes and the leader. The simulator has its own way.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_offsite::{
    FolderReport, OffsiteError, ProbeReport, Repository, TargetConfig, examine_folder, initialize,
};
use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_proto::ids::FabricId;
use outrider_proto::layout::Layout;
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::rpc::pulls_client::PullsClient;
use outrider_proto::rpc::retrievals_client::RetrievalsClient;
use outrider_storage_client::{ClientRole, Limits, StoreClient, TransportError};
use tokio::sync::watch;
use tonic::Status;

use super::{CALL_TIMEOUT, TargetJobError};

/// The connections of a [`super::TargetWorker`].
#[async_trait]
pub trait TargetEnvironment: Send + Sync {
    /// As [`Repository::open`].
    async fn open(&self, config: TargetConfig) -> Result<Repository, OffsiteError>;

    /// As [`examine_folder`].
    async fn examine(
        &self,
        config: &TargetConfig,
        work: rpc::ProbeWork,
        data_dir: PathBuf,
    ) -> Result<FolderReport, OffsiteError>;

    /// The fabric from which a target pulls. No connection is opened yet.
    ///
    /// # Errors
    /// The reader's identity cannot be used.
    fn source(&self, source: &rpc::PullSource) -> Result<Box<dyn SourceFabric>, TargetJobError>;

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

/// Another fabric, as its reader reaches it.
#[async_trait]
pub trait SourceFabric: Send + Sync {
    /// Its objects lie below this id on the target.
    fn id(&self) -> FabricId;

    /// Calls `Pulls.Pull` of its leader.
    async fn pull(&self, request: &rpc::PullRequest) -> Result<rpc::PullReply, Status>;

    /// A client of its storage nodes.
    ///
    /// # Errors
    /// No socket can be opened.
    fn reader(&self, layout: watch::Receiver<Layout>) -> Result<StoreClient, TransportError>;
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

    async fn examine(
        &self,
        config: &TargetConfig,
        work: rpc::ProbeWork,
        data_dir: PathBuf,
    ) -> Result<FolderReport, OffsiteError> {
        examine_folder(config, work, data_dir).await
    }

    /// The identity is read for each job, so it can be replaced.
    fn source(&self, source: &rpc::PullSource) -> Result<Box<dyn SourceFabric>, TargetJobError> {
        let identity = Arc::new(Identity::load(Path::new(&source.identity_dir))?);
        if identity.peer().role != Role::Reader {
            return Err(TargetJobError::NotAReader(identity.peer().to_string()));
        }
        let leader = LeaderClient::new(source.coordinators.clone(), Arc::clone(&identity));
        let leader = Arc::new(leader.remembering(identity.dir()));
        Ok(Box::new(Self { fabric: identity.peer().fabric.parse()?, identity, leader }))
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

#[async_trait]
impl SourceFabric for NetworkEnvironment {
    fn id(&self) -> FabricId {
        self.fabric
    }

    async fn pull(&self, request: &rpc::PullRequest) -> Result<rpc::PullReply, Status> {
        let ask = |channel| {
            let request = request.clone();
            async move { PullsClient::new(channel).pull(request).await }
        };
        Ok(self.leader.call(CALL_TIMEOUT, ask).await?.into_inner())
    }

    fn reader(&self, layout: watch::Receiver<Layout>) -> Result<StoreClient, TransportError> {
        StoreClient::new(
            &self.identity,
            self.fabric,
            layout,
            ClientRole::Operator,
            Limits::default(),
        )
    }
}
