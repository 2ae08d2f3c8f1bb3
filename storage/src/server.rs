//! The QUIC listener: authenticates connections, checks the permissions of sessions, and runs one
//! task per request.

mod access;
mod handshake;
mod local;
mod named;
mod read;
mod receive_budget;
mod streams;
mod write;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_all};
use outrider_process::causes::with_causes;
use outrider_process::identity::{Identity, key_of_connection, peer_of_connection};
use outrider_process::runtime::clock::Clock;
use outrider_process::runtime::tasks::{TaskGroup, TaskSpawner};
use outrider_process::telemetry::set_parent;
use outrider_proto::frame::{ALPN, Frame, Refusal, close};
use outrider_proto::ids::FabricId;
use outrider_proto::layout::Layout;
use outrider_storage_client::frame_io::{FrameIoError, FrameReader, finish_with};
use outrider_storage_client::quic::tuning;
use quinn::{Connection, Endpoint, SendStream};
use tokio::sync::watch;
use tracing::Instrument;

use crate::empty_folder::EmptyFolderGate;
use crate::error::StoreError;
use crate::locks::PointLocks;
use crate::metrics::StorageMetrics;
use crate::node::ReceiptSigner;
use crate::peers::Peers;
use crate::put_windows::PutWindows;
use crate::quotas::DailyQuotas;
use crate::revoked::RevokedCertificates;
use crate::state_backups::{StateBackupError, StateBackups};
use crate::store::Store;

use self::access::SessionAccess;
pub use self::local::LocalSession;
use self::receive_budget::{MIN_SHARE, ReceiveBudget};
use self::streams::{FrameSink, FrameSource};

/// Time limit for a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A request may outlive its connection by this long. On a hung disk, they would fill the memory.
const ABANDONED_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The parts of the node that requests use.
pub struct RequestContext {
    /// Id of the fabric.
    pub fabric: FabricId,
    /// Name of this node.
    pub name: String,
    /// Signs receipts.
    pub signer: Arc<dyn ReceiptSigner>,
    /// The node's segments and tables.
    pub store: Arc<Store>,
    /// Backups of the coordinators' state.
    pub state_backups: Arc<StateBackups>,
    /// Locks of recovery points.
    pub locks: Arc<PointLocks>,
    /// Closed while the disk may not be mounted.
    pub gate: EmptyFolderGate,
    /// Put windows that are open or were confirmed.
    pub windows: PutWindows,
    /// What guests have written today.
    pub quotas: DailyQuotas,
    /// Other nodes.
    pub peers: Arc<Peers>,
    /// The current layout.
    pub layout: watch::Receiver<Layout>,
    /// Public key that verifies tickets; `None` until a coordinator has sent it.
    pub ticket_key: watch::Receiver<Option<[u8; 32]>>,
    /// Revoked certificates.
    pub refused: watch::Receiver<RevokedCertificates>,
    /// Whether data may be missing on this node.
    pub catching_up: watch::Receiver<bool>,
    /// Clock for checking tickets.
    pub clock: Arc<dyn Clock>,
    /// The process's metrics.
    pub metrics: StorageMetrics,
    /// Maximum time that a barrier waits for other replicas.
    pub barrier: Duration,
    /// Time limit for a request to other replicas.
    pub peer_request: Duration,
}

/// Why a request ends without a normal answer.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// The request is refused, and the client receives the reason.
    Refused(Refusal, String),
    /// The stream or connection is lost.
    Broken(FrameIoError),
}

impl RequestError {
    fn into_refusal(self) -> (Refusal, String) {
        match self {
            Self::Refused(refusal, message) => (refusal, message),
            Self::Broken(error) => (Refusal::Unavailable, error.to_string()),
        }
    }
}

impl From<FrameIoError> for RequestError {
    fn from(error: FrameIoError) -> Self {
        if error.is_protocol() {
            Self::Refused(Refusal::Protocol, error.to_string())
        } else {
            Self::Broken(error)
        }
    }
}

impl From<StoreError> for RequestError {
    fn from(error: StoreError) -> Self {
        let refusal = match &error {
            StoreError::Full { .. } | StoreError::Failed { out_of_space: true, .. } => {
                Refusal::Full
            }
            StoreError::Failed { .. } | StoreError::ReadOnly { .. } | StoreError::Tables { .. } => {
                Refusal::Io
            }
            StoreError::Fenced { .. } => Refusal::Fenced,
            StoreError::Closed { .. } => Refusal::Unavailable,
        };
        Self::Refused(refusal, error.to_string())
    }
}

impl From<StateBackupError> for RequestError {
    fn from(error: StateBackupError) -> Self {
        let refusal = match &error {
            StateBackupError::Name => Refusal::Protocol,
            StateBackupError::Generation(_)
            | StateBackupError::Outdated
            | StateBackupError::KeyExists => Refusal::Denied,
            StateBackupError::Fs(_) | StateBackupError::Unlistable { .. } => Refusal::Io,
            StateBackupError::Closed => Refusal::Unavailable,
        };
        Self::Refused(refusal, with_causes(&error))
    }
}

/// Refuses a request with a message for the client.
pub(crate) fn refuse<T>(refusal: Refusal, message: impl Into<String>) -> Result<T, RequestError> {
    Err(RequestError::Refused(refusal, message.into()))
}

/// Accepts connections until the group is stopped. `budget` is the total receive window of all
/// connections, and `window` the maximum for one connection, in bytes.
pub fn serve(
    context: Arc<RequestContext>,
    endpoints: Vec<Endpoint>,
    budget: u64,
    window: u32,
    tasks: &TaskGroup,
) {
    let (spawner, token) = (tasks.spawner(), tasks.token());
    let budget = ReceiveBudget::new(budget, window);
    tasks.spawn("accept", async move {
        loop {
            let accept = select_all(endpoints.iter().map(|it| Box::pin(it.accept())));
            let incoming = tokio::select! {
                (incoming, ..) = accept => incoming,
                () = token.cancelled() => None,
            };
            let Some(incoming) = incoming else { break };
            let (context, spawner_of, stop) =
                (Arc::clone(&context), spawner.clone(), token.clone());
            let budget = Arc::clone(&budget);
            spawner.spawn("connection", async move {
                let Ok(Ok(connection)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, incoming).await
                else {
                    return;
                };
                let _share = budget.join(connection.clone());
                tokio::select! {
                    () = converse(&context, &connection, &spawner_of) => {}
                    () = stop.cancelled() => {
                        connection.close(close::GOING_AWAY.into(), b"this node is shutting down");
                    }
                }
            });
        }
        for endpoint in &endpoints {
            endpoint.close(close::GOING_AWAY.into(), b"this node is shutting down");
        }
        join_all(endpoints.iter().map(Endpoint::wait_idle)).await;
    });
}

/// Creates the listener's configuration. `window` limits each stream; the limit for a whole
/// connection is its share of the budget.
///
/// # Errors
/// [`IdentityError`](outrider_process::identity::IdentityError) if the identity cannot be used for
/// TLS.
pub fn listener(
    identity: &Identity,
    window: u32,
) -> Result<quinn::ServerConfig, outrider_process::identity::IdentityError> {
    let mut settings = tuning::server(window);
    settings.receive_window(MIN_SHARE.into());
    identity.quinn_server(&[ALPN], Arc::new(settings))
}

async fn converse(context: &Arc<RequestContext>, connection: &Connection, tasks: &TaskSpawner) {
    let access = match tokio::time::timeout(HANDSHAKE_TIMEOUT, greet(context, connection)).await {
        Ok(Ok(access)) => Arc::new(access),
        Ok(Err(RequestError::Refused(refusal, message))) => {
            context.metrics.refused.inc();
            // Peers retry each second while the disk is missing, which the registry has logged.
            if refusal != Refusal::Unavailable || !context.gate.is_closed() {
                tracing::warn!(?refusal, message, peer = %connection.remote_address(), "connection refused");
            }
            let code = if refusal == Refusal::Protocol { close::PROTOCOL } else { close::DENIED };
            // The refusal has been sent. Wait briefly for the peer to read it and close the
            // connection.
            let _ = tokio::time::timeout(Duration::from_secs(1), connection.closed()).await;
            connection.close(code.into(), message.as_bytes());
            return;
        }
        Ok(Err(RequestError::Broken(_))) | Err(_) => return,
    };
    tracing::debug!(peer = %access, "session opened");
    while let Ok((send, recv)) = connection.accept_bi().await {
        let (context, access) = (Arc::clone(context), Arc::clone(&access));
        let connection = connection.clone();
        tasks.spawn("request", async move {
            let abandoned = async {
                connection.closed().await;
                tokio::time::sleep(ABANDONED_REQUEST_TIMEOUT).await;
            };
            tokio::select! {
                biased;
                () = answer(&context, &access, send, FrameReader::new(recv)) => {}
                () = abandoned => {}
            }
        });
    }
}

async fn greet(
    context: &RequestContext,
    connection: &Connection,
) -> Result<SessionAccess, RequestError> {
    let lost = |e: quinn::ConnectionError| RequestError::Broken(FrameIoError::Broken(e.into()));
    let (mut send, recv) = connection.accept_bi().await.map_err(lost)?;
    let certified = key_of_connection(connection)
        .and_then(|key| Ok((peer_of_connection(connection)?, key)))
        .or_else(|error| refuse(Refusal::Denied, error.to_string()));
    let opened =
        handshake::answer(context, certified, &mut FrameReader::new(recv), &mut send).await;
    if let Err(RequestError::Refused(refusal, message)) = &opened {
        finish_with(&mut send, &Frame::Refused { refusal: *refusal, message: message.clone() })
            .await?;
    }
    opened
}

async fn answer(
    context: &RequestContext,
    access: &SessionAccess,
    mut send: SendStream,
    mut recv: FrameReader,
) {
    let outcome = dispatch(context, access, &mut recv, &mut send).await;
    match outcome {
        Ok(()) => {}
        Err(RequestError::Refused(refusal, message)) => {
            context.metrics.refused.inc();
            tracing::info!(?refusal, message, peer = %access, "request refused");
            recv.stop(close::DENIED);
            // This fails if the client is gone, which is fine.
            let _ = finish_with(&mut send, &Frame::Refused { refusal, message }).await;
        }
        Err(RequestError::Broken(error)) => {
            tracing::debug!(%error, peer = %access, "request broken off");
        }
    }
}

/// Reads a request and writes its answer.
async fn dispatch(
    context: &RequestContext,
    access: &SessionAccess,
    recv: &mut impl FrameSource,
    send: &mut impl FrameSink,
) -> Result<(), RequestError> {
    let request = recv.expect("a request").await?;
    access.is_accepted(context)?;
    match request {
        Frame::Put { job, session, window, layout_epoch } => {
            let head = access.head(job, session, window, layout_epoch)?;
            write::put(context, access, head, recv, send).await
        }
        Frame::Have { job, session, window, layout_epoch, ids } => {
            let head = access.head(job, session, window, layout_epoch)?;
            read::have(context, access, head, ids, send).await
        }
        Frame::HaveLocal { ids } => read::have_local(context, access, &ids, send).await,
        Frame::VerifyLocal { layout_epoch, ids } => {
            read::verify_local(context, access, layout_epoch, &ids, send).await
        }
        Frame::Get { ids } => read::get(context, access, ids, send).await,
        Frame::AskFingerprints { ids } => read::fingerprints(context, access, ids, send).await,
        Frame::ReadAhead { ids } => read::read_ahead(context, access, ids, send).await,
        Frame::AskDigests { ranges } => read::digests(context, access, ranges, send).await,
        Frame::ListIds { after, last } => read::list_ids(context, access, after, last, send).await,
        Frame::ListSegment { below } => read::list_segment(context, access, below, send).await,
        Frame::ListPg { pg, after } => read::list_pg(context, access, pg, after, send).await,
        Frame::Barrier { job, session, window, layout_epoch, pgs, traceparent } => {
            let head = access.head(job, session, window, layout_epoch)?;
            let span = tracing::info_span!("barrier", job_id = %job, window = window.0);
            set_parent(&span, &traceparent);
            write::barrier(context, access, head, pgs, send).instrument(span).await
        }
        Frame::PutNamed { space, key, fence, record } => {
            named::put(context, access, space, key, fence, record, send).await
        }
        Frame::ListNamed { space, prefix } => {
            named::list(context, access, space, &prefix, send).await
        }
        Frame::ListNames { space, after } => {
            named::list_names(context, access, space, &after, send).await
        }
        other => refuse(Refusal::Protocol, format!("{} is not a request", other.name())),
    }
}
