//! The storage nodes of a fabric as a backend.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_process::identity::Identity;
use outrider_proto::frame::{Presence, Refusal};
use outrider_proto::ids::{ChunkId, FabricId, ParseIdError, WriterId};
use outrider_proto::layout::Layout;
use outrider_proto::model::{FieldError, required};
use outrider_proto::record::Record;
use outrider_proto::seal::{DomainKeys, Sealer};
use outrider_proto::{rpc, shell};
use outrider_storage_client::{
    self as client, ClientError, ClientRole, JobStore, Limits, StoreClient, TransportError,
};
use tokio::sync::watch;

use crate::backend::{BackendError, BarrierError, ReadBackend, WriteBackend};

/// How long connections to storage nodes may take to close.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the access that the coordinators granted cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// A field of their response is missing or invalid.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// An id is invalid.
    #[error(transparent)]
    Id(#[from] ParseIdError),
    /// The ticket names no job.
    #[error("the coordinator sent a malformed ticket")]
    Ticket,
    /// This machine cannot open a QUIC endpoint.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

/// A client for the duration of one command. Its layout stays fixed; reads skip a node that is gone.
pub(crate) fn client(
    identity: &Identity,
    layout: Option<&rpc::Layout>,
    limits: Limits,
) -> Result<StoreClient, AccessError> {
    let layout = Layout::try_from(required("access to storage", "layout", layout)?)?;
    let role = ClientRole::from(identity.peer().role);
    let fabric = identity.peer().fabric.parse()?;
    Ok(StoreClient::new(identity, fabric, watch::channel(layout).1, role, limits)?)
}

/// The keys of a response of the coordinators.
pub(crate) fn keys(keys: Option<&rpc::DomainKeys>) -> Result<Arc<DomainKeys>, AccessError> {
    Ok(Arc::new(DomainKeys::try_from(required("access to storage", "keys", keys)?)?))
}

/// A sealer that names this identity as the writer of its records.
pub(crate) fn sealer(identity: &Identity, keys: Arc<DomainKeys>) -> Result<Sealer, AccessError> {
    let fabric: FabricId = identity.peer().fabric.parse()?;
    Ok(Sealer::new(keys, WriterId::of(fabric, &identity.peer().name)))
}

/// Every positive answer of `have` counts in the job's current window.
#[async_trait]
impl ReadBackend for JobStore {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        Ok(Self::have(self, ids).await?)
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        Ok(Self::get(self, ids).await?)
    }

    async fn get_unverified(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        Ok(Self::get_unverified(self, ids).await?)
    }

    async fn read_ahead(&self, ids: &[ChunkId]) {
        Self::read_ahead(self, ids).await;
    }
}

#[async_trait]
impl WriteBackend for JobStore {
    async fn unreadable(&self, ids: &[ChunkId]) -> Result<HashSet<ChunkId>, BackendError> {
        Ok(Self::unreadable(self, ids).await?)
    }

    async fn put(&self, record: Record) -> Result<(), BackendError> {
        Ok(Self::put(self, record).await?)
    }

    async fn barrier(&self) -> Result<(), BarrierError> {
        Self::barrier(self).await.map_err(|error| match error {
            client::BarrierError::Lost { ids, reason } => {
                tracing::warn!(count = ids.len(), reason, "records have to be sent again");
                BarrierError::Lost { ids }
            }
            client::BarrierError::Store(error) => BarrierError::Store(error.into()),
        })
    }
}

impl From<ClientError> for BackendError {
    fn from(error: ClientError) -> Self {
        let reason = error.to_string();
        match error {
            ClientError::Fenced { .. } => Self::Fenced { reason },
            ClientError::Missing { id, last: Some(last), .. } => {
                let node =
                    if last.node().is_empty() { "NODE".into() } else { shell::quote(last.node()) };
                let reason = format!(
                    "{last}. Start that node. If it is gone for good, give it up with `outrider \
                     storage remove {node} --force`; `--zero-lost` then restores the rest"
                );
                Self::Unsure { id, reason }
            }
            ClientError::Missing { id, .. } => Self::Missing { id },
            error if error.refusal() == Some(Refusal::Full) => Self::Full { reason },
            error if error.may_succeed_later() => Self::Unavailable { reason },
            _ => Self::Refused { reason },
        }
    }
}
