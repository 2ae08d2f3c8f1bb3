//! The seam for the console and the HTTP API. They are a crate above this one, so the program hands
//! them to [`run`](crate::run).

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::BoxFuture;
use outrider_process::identity::{Identity, IdentityError};
use outrider_process::net::ports::BindError;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::rpc;
use tonic::service::Routes;

use crate::config::Config;
use crate::leader::Leader;

/// Serves users and scripts beside the gRPC services.
#[async_trait]
pub trait Frontend: Send + Sync {
    /// Binds ports and loads certificates. It runs before Raft starts, so that a wrong setting does
    /// not leave a candidate behind.
    ///
    /// # Errors
    /// [`FrontendError`].
    async fn bind(&self, config: &Config) -> Result<Box<dyn BoundFrontend>, FrontendError>;
}

/// A frontend that has its ports, and waits for the coordinator.
pub trait BoundFrontend: Send {
    /// Serves until the coordinator's tasks stop.
    ///
    /// # Errors
    /// The coordinator's identity cannot serve TLS.
    fn start(
        self: Box<Self>,
        context: FrontendContext<'_>,
    ) -> Result<RunningFrontend, IdentityError>;
}

/// What a frontend gets from the coordinator.
pub struct FrontendContext<'a> {
    pub config: &'a Config,
    pub leader: &'a Arc<Leader>,
    pub identity: &'a Arc<Identity>,
    pub tasks: &'a TaskGroup,
}

impl FrontendContext<'_> {
    /// Lets the leader compare the files of an earlier and a later point. This crate reads no disks.
    pub fn compare_files_with(&self, compare: Box<CompareFiles>) {
        let reader = self.identity.peer().name.clone();
        self.leader
            .file_comparisons
            .comparer
            .get_or_init(|| Arc::new(FileComparer { reader, compare }));
    }
}

/// Yields `None` if the files cannot be read.
pub type CompareFiles =
    dyn Fn([rpc::ReadAccessReply; 2]) -> BoxFuture<'static, Option<rpc::FileChanges>> + Send + Sync;

pub(crate) struct FileComparer {
    /// The name in the certificate with which it reads.
    pub(crate) reader: String,
    pub(crate) compare: Box<CompareFiles>,
}

/// What the coordinator gets from a started frontend.
#[derive(Default)]
pub struct RunningFrontend {
    /// Services for the coordinator's gRPC port.
    pub routes: Routes,
    /// The address of the console. `None` if it has no port.
    pub address: Option<SocketAddr>,
    /// Its further address for browsers on this machine.
    pub loopback: Option<SocketAddr>,
}

/// Why a frontend cannot start.
#[derive(Debug, thiserror::Error)]
pub enum FrontendError {
    /// Its port cannot be used.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// Its certificate cannot be used.
    #[error(transparent)]
    Certificate(Box<dyn Error + Send + Sync>),
}
