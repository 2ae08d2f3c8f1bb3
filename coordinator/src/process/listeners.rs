//! Two listeners share one port. The server name in the TLS handshake (SNI) selects one. Members
//! show a certificate of the fabric and can reach all services. Machines that join prove a token
//! and can reach enrolment only.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use outrider_process::identity::join_tls::JOIN_SERVER_NAME;
use outrider_process::identity::{Identity, IdentityError};
use outrider_process::runtime::tasks::TaskSpawner;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;

/// Time limit for a handshake, so that an idle client does not hold it open.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent handshakes. More connections wait in the listener's backlog. After
/// a leader ends, all members connect at once.
const MAX_HANDSHAKES: usize = 128;
/// Number of accepted connections that wait for their server.
const MAX_BACKLOG: usize = 16;

/// Connections with a completed handshake.
pub(crate) type Incoming = ReceiverStream<std::io::Result<TlsStream<TcpStream>>>;

/// The two listeners of the port.
pub(crate) struct Listeners {
    /// Connections of members with a valid certificate.
    pub(crate) members: Incoming,
    /// Connections of machines with a valid token.
    pub(crate) joining: Incoming,
}

/// Opens the listeners. Returns them, and the future that serves them until it is dropped.
///
/// # Errors
/// [`IdentityError::Tls`].
pub(crate) fn open(
    listener: TcpListener,
    identity: &Identity,
    tasks: TaskSpawner,
) -> Result<(Listeners, impl Future<Output = ()> + use<>), IdentityError> {
    let (members, member_queue) = mpsc::channel(MAX_BACKLOG);
    let (joining, joining_queue) = mpsc::channel(MAX_BACKLOG);
    let member_listener = Listener { config: identity.rustls_server(&[b"h2"])?, queue: members };
    let joining_listener = Listener { config: identity.joining_server(&[b"h2"])?, queue: joining };
    let listeners = Listeners {
        members: ReceiverStream::new(member_queue),
        joining: ReceiverStream::new(joining_queue),
    };
    let serve = async move {
        let room = Arc::new(Semaphore::new(MAX_HANDSHAKES));
        loop {
            let Ok(permit) = room.clone().acquire_owned().await else { return };
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    // Usually the process is out of file descriptors. Other connections will close
                    // and free some.
                    tracing::warn!(%error, "a connection was not accepted");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let (member, joining) = (member_listener.clone(), joining_listener.clone());
            let stop = tasks.token();
            tasks.spawn("handshake", async move {
                let _permit = permit;
                let passing =
                    tokio::time::timeout(HANDSHAKE_TIMEOUT, pass(stream, member, joining));
                let passed = tokio::select! {
                    passed = passing => passed,
                    () = stop.cancelled() => return,
                };
                match passed {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => tracing::debug!(%error, "a connection was refused"),
                    Err(_) => tracing::debug!("a connection did not finish its handshake"),
                }
            });
        }
    };
    Ok((listeners, serve))
}

#[derive(Clone)]
struct Listener {
    config: Arc<ServerConfig>,
    queue: mpsc::Sender<std::io::Result<TlsStream<TcpStream>>>,
}

async fn pass(stream: TcpStream, members: Listener, joining: Listener) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
    let joins = hello.client_hello().server_name() == Some(JOIN_SERVER_NAME);
    let listener = if joins { joining } else { members };
    let proven = hello.into_stream(listener.config).await?;
    // The queue is closed only while the process is ending.
    let _ = listener.queue.send(Ok(proven)).await;
    Ok(())
}
