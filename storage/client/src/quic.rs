//! Implements [`ChunkTransport`] over QUIC: mutual TLS, one connection per session, and one
//! bidirectional stream per request.

mod congestion;
mod connection;
pub mod probe;
mod socket;
pub mod tuning;

use std::collections::HashMap;
use std::iter::Cycle;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use outrider_process::identity::{Identity, peer_of_connection};
use outrider_process::net::network::{Network, NetworkError};
use outrider_proto::frame::{ALPN, close};
use outrider_proto::ids::FabricId;
use outrider_proto::layout::StorageNode;
use outrider_proto::role::Role;
use parking_lot::Mutex;
use quinn::{Connection, Endpoint};

use crate::error::TransportError;
use crate::limits::Limits;
use crate::session::{FrameSession, Handshake};
use crate::transport::{ChunkSession, ChunkTransport, ClientRole, SessionRequest};

use self::connection::QuicConnection;
pub use self::socket::{endpoint, enlarge_buffers, share_port};

/// Time limit for resolving a name. It lets the resolver pass over one dead name server.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(8);
/// For this long, an address that did not answer is tried after the node's other addresses.
const ADDRESS_PENALTY: Duration = Duration::from_secs(60);

/// Connects to storage nodes over QUIC. Connections take turns among a few UDP sockets. If the
/// operator restricts the source networks, each local address in use has its own.
///
/// After a connection attempt without an answer, new connections get a new socket. NAT and
/// firewalls keep a broken flow for as long as its source port keeps sending.
#[derive(Debug)]
pub struct QuicTransport {
    config: quinn::ClientConfig,
    network: Network,
    /// By source address (`None`: any) and number.
    bound: Mutex<HashMap<(Option<IpAddr>, usize), Endpoint>>,
    socket_numbers: Mutex<Cycle<Range<usize>>>,
    /// When each address last failed to answer.
    timeouts: Mutex<HashMap<SocketAddr, Instant>>,
    fabric: FabricId,
    role: ClientRole,
    limits: Limits,
}

/// Why this host cannot connect to a storage node.
#[derive(Debug, thiserror::Error)]
enum NoEndpoint {
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error("no socket on {}: {error}", address.map_or("this host".into(), |ip| ip.to_string()))]
    Socket { address: Option<IpAddr>, error: std::io::Error },
}

impl QuicTransport {
    /// Creates a transport that presents `identity`.
    ///
    /// # Errors
    /// [`TransportError::Unreachable`] if the system cannot provide a UDP socket or the identity
    /// cannot be used for TLS.
    pub fn new(
        identity: &Identity,
        fabric: FabricId,
        role: ClientRole,
        limits: &Limits,
    ) -> Result<Self, TransportError> {
        Self::with(identity, fabric, role, limits, tuning::client(limits))
    }

    /// As [`Self::new`], with additional settings.
    fn with(
        identity: &Identity,
        fabric: FabricId,
        role: ClientRole,
        limits: &Limits,
        settings: quinn::TransportConfig,
    ) -> Result<Self, TransportError> {
        let unusable = |why: String| TransportError::Unreachable {
            node: "any".to_owned(),
            address: "the local UDP socket".to_owned(),
            why,
        };
        let config = identity
            .quinn_client(&[ALPN], Arc::new(settings))
            .map_err(|e| unusable(e.to_string()))?;
        let endpoint = endpoint(None, None).map_err(|e| unusable(e.to_string()))?;
        let (network, timeouts) = (Network::default(), Mutex::default());
        let bound = Mutex::new([((None, 0), endpoint)].into());
        let (socket_numbers, limits) = (Mutex::new((0..limits.sockets).cycle()), limits.clone());
        Ok(Self { config, network, bound, socket_numbers, timeouts, fabric, role, limits })
    }

    /// Restricts connections to these networks.
    #[must_use]
    pub fn over(mut self, network: Network) -> Self {
        self.network = network;
        self
    }

    /// The local endpoint for connections to `remote`.
    fn endpoint_to(&self, remote: IpAddr) -> Result<Endpoint, NoEndpoint> {
        let source = self.network.source_for(remote)?;
        let key = (source, self.socket_numbers.lock().next().unwrap_or(0));
        let mut bound = self.bound.lock();
        if let Some(endpoint) = bound.get(&key) {
            return Ok(endpoint.clone());
        }
        let socket = source.map(|source| UdpSocket::bind((source, 0))).transpose();
        let made = socket.and_then(|socket| endpoint(socket, None));
        let made = made.map_err(|error| NoEndpoint::Socket { address: source, error })?;
        bound.insert(key, made.clone());
        Ok(made)
    }

    async fn connect(
        &self,
        node: &StorageNode,
        address: &str,
    ) -> Result<Connection, TransportError> {
        let unreachable = |why: String| TransportError::Unreachable {
            node: node.name.clone(),
            address: address.to_owned(),
            why,
        };
        let resolved: Vec<SocketAddr> =
            tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(address))
                .await
                .unwrap_or_else(|elapsed| Err(elapsed.into()))
                .map_err(|e| unreachable(format!("the address does not resolve: {e}")))?
                .collect();
        let mut last = unreachable(
            "the name has no address, or none in a network that may be used".to_owned(),
        );
        let mut remotes = self.network.order(resolved);
        remotes.sort_by_cached_key(|remote| self.has_timed_out(*remote));
        for remote in remotes {
            let endpoint = match self.endpoint_to(remote.ip()) {
                Ok(endpoint) => endpoint,
                Err(why) => {
                    last = unreachable(why.to_string());
                    continue;
                }
            };
            let connecting = match endpoint.connect_with(
                self.config.clone(),
                remote,
                &Role::Storage.server_name(),
            ) {
                Ok(connecting) => connecting,
                Err(error) => {
                    last = unreachable(error.to_string());
                    continue;
                }
            };
            match tokio::time::timeout(self.limits.connect, connecting).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) => last = unreachable(error.to_string()),
                Err(_) => {
                    self.timeouts.lock().insert(remote, Instant::now());
                    // Their connections keep the sockets open.
                    self.bound.lock().clear();
                    last = unreachable(format!("no answer within {:?}", self.limits.connect));
                }
            }
        }
        Err(last)
    }

    /// Advertised addresses in the order to try them: addresses in preferred networks first. Host
    /// names keep their order after these.
    fn preferred<'a>(&self, addresses: &'a [String]) -> Vec<&'a String> {
        let literal = |text: &String| text.parse::<SocketAddr>().ok();
        let order = self.network.order(addresses.iter().filter_map(literal).collect());
        let rank = |text: &&String| match literal(text) {
            Some(at) => order.iter().position(|other| *other == at).unwrap_or(usize::MAX),
            None => order.len(),
        };
        let mut sorted: Vec<&String> = addresses.iter().collect();
        if !self.network.is_any() {
            sorted.sort_by_key(rank);
        }
        sorted.sort_by_cached_key(|text| literal(text).is_some_and(|at| self.has_timed_out(at)));
        sorted
    }

    fn has_timed_out(&self, address: SocketAddr) -> bool {
        let mut timeouts = self.timeouts.lock();
        timeouts.retain(|_, at| at.elapsed() < ADDRESS_PENALTY);
        timeouts.contains_key(&address)
    }

    async fn greet(
        &self,
        connection: &Connection,
        node: &StorageNode,
        address: &str,
        opening: SessionRequest,
    ) -> Result<FrameSession<QuicConnection>, TransportError> {
        let peer = peer_of_connection(connection);
        // If only an address is known, as in a recovery kit, any storage node of the fabric is
        // accepted.
        let named = peer.as_ref().is_ok_and(|p| {
            (node.name.is_empty() || p.name == node.name)
                && p.role == Role::Storage
                && p.fabric == self.fabric.to_string()
        });
        if !named {
            return Err(TransportError::WrongPeer {
                node: node.name.clone(),
                address: address.to_owned(),
                found: peer.map_or_else(|e| e.to_string(), |p| format!("{p} of {}", p.fabric)),
            });
        }
        let name = peer.map(|peer| peer.name).unwrap_or_default();
        let connection = QuicConnection { connection: connection.clone(), node: name };
        let handshake =
            Handshake { fabric: self.fabric, role: self.role, node: &node.name, address };
        handshake.open(connection, opening, self.limits.clone()).await
    }
}

#[async_trait]
impl ChunkTransport for QuicTransport {
    async fn open(
        &self,
        node: &StorageNode,
        opening: SessionRequest,
    ) -> Result<Arc<dyn ChunkSession>, TransportError> {
        let mut last = TransportError::Unreachable {
            node: node.name.clone(),
            address: "no address".to_owned(),
            why: "the node has advertised none".to_owned(),
        };
        for address in self.preferred(&node.addresses) {
            let connection = match self.connect(node, address).await {
                Ok(connection) => connection,
                Err(error) => {
                    last = error;
                    continue;
                }
            };
            let greeting = self.greet(&connection, node, address, opening.clone());
            match tokio::time::timeout(self.limits.connect, greeting).await {
                Ok(Ok(session)) => return Ok(Arc::new(session)),
                Ok(Err(error)) => {
                    connection.close(close::DONE.into(), b"");
                    last = error;
                }
                Err(_) => {
                    connection.close(close::DONE.into(), b"");
                    last = TransportError::Unreachable {
                        node: node.name.clone(),
                        address: address.clone(),
                        why: "it accepted the connection, but does not answer".to_owned(),
                    };
                }
            }
        }
        Err(last)
    }
}

impl Drop for QuicTransport {
    fn drop(&mut self) {
        for endpoint in self.bound.get_mut().values() {
            endpoint.close(close::DONE.into(), b"");
        }
    }
}
