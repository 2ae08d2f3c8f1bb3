//! The storage client of a process: one transport, the current layout, and one store per job.

use std::sync::Arc;

use outrider_process::identity::Identity;
use outrider_process::net::network::Network;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::{FabricId, JobId, LeaseEpoch};
use outrider_proto::layout::Layout;
use tokio::sync::{Semaphore, watch};

use crate::error::TransportError;
use crate::job::{ClaimFolder, JobStore};
use crate::job_ticket::JobTicket;
use crate::limits::Limits;
use crate::quic::QuicTransport;
use crate::transport::{ChunkTransport, ClientRole};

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
    transport: Arc<dyn ChunkTransport>,
    layout: watch::Receiver<Layout>,
    limits: Limits,
    in_flight: Arc<Semaphore>,
    tasks: TaskGroup,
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
        Self { transport, layout, limits, in_flight, tasks: TaskGroup::new("storage-client") }
    }

    /// Opens the store of one job. Connections are made when they are needed.
    #[must_use]
    pub fn open_job(&self, access: JobAccess) -> JobStore {
        self.open(access, None)
    }

    /// As [`Self::open_job`], for a job that may run for a long time: its claims are folded from
    /// time to time.
    #[must_use]
    pub fn open_long_job(&self, access: JobAccess, folder: Arc<dyn ClaimFolder>) -> JobStore {
        self.open(access, Some(folder))
    }

    fn open(&self, access: JobAccess, folder: Option<Arc<dyn ClaimFolder>>) -> JobStore {
        JobStore::new(
            Arc::clone(&self.transport),
            self.layout.clone(),
            self.limits.clone(),
            Arc::clone(&self.in_flight),
            access,
            folder,
            self.tasks.child("job"),
        )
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
