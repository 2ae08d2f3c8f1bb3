//! The storage client of a process: one transport, the current layout, and one store per job.

use std::sync::Arc;

use futures::future::join_all;
use outrider_process::identity::Identity;
use outrider_process::net::network::Network;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::{FabricId, JobId, LeaseEpoch, SessionId};
use outrider_proto::layout::Layout;
use outrider_proto::rpc;
use tokio::sync::{Semaphore, watch};

use crate::error::TransportError;
use crate::health::NodeHealth;
use crate::job::{ClaimFolder, JobStore};
use crate::job_ticket::JobTicket;
use crate::limits::Limits;
use crate::quic::QuicTransport;
use crate::transport::{ChunkTransport, ClientRole, SessionRequest};

/// The credentials that a job presents to storage nodes.
#[derive(Debug, Clone)]
pub struct JobAccess {
    /// Id of the job.
    pub job: JobId,
    /// The ticket, which the coordinators renew while the job runs.
    pub ticket: JobTicket,
    /// Lease epoch of the job, which fences its journal.
    pub lease_epoch: LeaseEpoch,
}

/// Opens stores for jobs.
pub struct StoreClient {
    pub(crate) transport: Arc<dyn ChunkTransport>,
    pub(crate) layout: watch::Receiver<Layout>,
    pub(crate) limits: Limits,
    pub(crate) in_flight: Arc<Semaphore>,
    pub(crate) health: Arc<NodeHealth>,
    pub(crate) tasks: TaskGroup,
    /// Held while unreachable nodes are tried again.
    recheck: Arc<Semaphore>,
}

impl StoreClient {
    /// Creates a client that uses QUIC.
    ///
    /// # Errors
    /// [`TransportError::Unreachable`] if the system cannot provide a UDP socket, or if the
    /// identity cannot be used for TLS.
    pub fn new(
        identity: &Identity,
        fabric: FabricId,
        layout: watch::Receiver<Layout>,
        role: ClientRole,
        limits: Limits,
    ) -> Result<Self, TransportError> {
        Self::through(identity, fabric, layout, role, limits, Network::default())
    }

    /// Creates a client that uses QUIC and connects only over these networks.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn through(
        identity: &Identity,
        fabric: FabricId,
        layout: watch::Receiver<Layout>,
        role: ClientRole,
        limits: Limits,
        network: Network,
    ) -> Result<Self, TransportError> {
        let transport = QuicTransport::new(identity, fabric, role, &limits)?.over(network);
        Ok(Self::over(Arc::new(transport), layout, limits))
    }

    /// Creates a client that uses any transport.
    #[must_use]
    pub fn over(
        transport: Arc<dyn ChunkTransport>,
        layout: watch::Receiver<Layout>,
        limits: Limits,
    ) -> Self {
        let in_flight = Arc::new(Semaphore::new(limits.in_flight.max(1)));
        let (tasks, recheck) = (TaskGroup::new("storage-client"), Arc::new(Semaphore::new(1)));
        Self { transport, layout, limits, in_flight, health: Arc::default(), tasks, recheck }
    }

    /// Opens the store of one job. Connections are made when they are needed.
    #[must_use]
    pub fn open_job(&self, access: JobAccess) -> JobStore {
        JobStore::new(self, access, None)
    }

    /// As [`Self::open_job`], for a job that may run for a long time: its claims are folded from
    /// time to time.
    #[must_use]
    pub fn open_long_job(&self, access: JobAccess, folder: Arc<dyn ClaimFolder>) -> JobStore {
        JobStore::new(self, access, Some(folder))
    }

    /// The nodes that jobs have found unreachable or slow. Unreachable ones are tried again in the
    /// background, so that a fault lasts as long as its cause, also without jobs.
    #[must_use]
    pub fn check_paths(&self) -> Vec<rpc::PathFault> {
        let (faults, layout) = (self.health.faults(), self.layout.borrow());
        let unreachable = faults.iter().filter(|fault| !fault.error.is_empty());
        let nodes = unreachable.filter_map(|fault| layout.node(&fault.node).cloned());
        let attempts = Vec::from_iter(nodes.map(|node| {
            let (transport, health) = (Arc::clone(&self.transport), Arc::clone(&self.health));
            let (session, ticket) = (SessionId::random(), bytes::Bytes::new());
            let opening = SessionRequest { session, layout_epoch: layout.epoch, ticket };
            async move { health.connected(&node.name, &transport.open(&node, opening).await) }
        }));
        if !attempts.is_empty()
            && let Ok(turn) = Arc::clone(&self.recheck).try_acquire_owned()
        {
            self.tasks.spawn("recheck", async move {
                join_all(attempts).await;
                drop(turn);
            });
        }
        faults
    }

    /// The current layout.
    #[must_use]
    pub fn layout(&self) -> Layout {
        self.layout.borrow().clone()
    }

    /// Stops all stores of this client and waits for their tasks.
    pub async fn shutdown(self, grace: std::time::Duration) {
        let report = self.tasks.shutdown(grace).await;
        tracing::debug!(%report, "storage client closed");
    }
}

impl std::fmt::Debug for StoreClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreClient").field("limits", &self.limits).finish_non_exhaustive()
    }
}
