//! Checks whether a storage node can be reached, and the maximum packet size on the path. No
//! request is sent to the node.

use std::time::Duration;

use outrider_process::identity::{Identity, peer_of_connection};
use outrider_process::net::network::Network;
use outrider_proto::frame::close;
use outrider_proto::ids::FabricId;
use outrider_proto::layout::StorageNode;
use outrider_proto::role::Role;
use quinn::{Connection, MtuDiscoveryConfig};
use tokio::time::Instant;

use super::{QuicTransport, tuning};
use crate::error::TransportError;
use crate::limits::Limits;
use crate::transport::ClientRole;

/// Interval between packets. It is short because a lost probe is detected by the packets that
/// follow it.
const PACKET_INTERVAL: Duration = Duration::from_millis(50);
/// The packet size counts as final if it has not grown for this long.
const MTU_SETTLE_TIME: Duration = Duration::from_millis(1500);
/// Time limit for a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum UDP payload on an Ethernet without jumbo frames, given the headers of IPv6 and UDP.
const ETHERNET_PAYLOAD: u16 = 1452;
/// A probe tries larger packets than transfers use, so that it shows whether jumbo frames pass.
const MAX_PROBE_PAYLOAD: u16 = 16_336;

/// The properties of a working path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathProperties {
    /// Round-trip time.
    pub rtt: Duration,
    /// Largest UDP payload that was transmitted, bytes.
    pub packet: u16,
    /// Whether the search was incomplete, so that larger packets may work as well.
    pub at_least: bool,
}

impl PathProperties {
    /// Whether the packet size is smaller than on an ordinary network.
    #[must_use]
    pub fn is_narrow(&self) -> bool {
        self.packet < ETHERNET_PAYLOAD && !self.at_least
    }
}

/// Probes paths to storage nodes.
#[derive(Debug)]
pub struct Prober(QuicTransport);

impl Prober {
    /// Creates a prober that presents `identity` and connects only over these networks.
    ///
    /// # Errors
    /// As [`QuicTransport::new`].
    pub fn new(
        identity: &Identity,
        fabric: FabricId,
        role: ClientRole,
        network: Network,
    ) -> Result<Self, TransportError> {
        let limits = Limits::default();
        let mut config = tuning::client(&limits);
        let mut search = MtuDiscoveryConfig::default();
        search.upper_bound(MAX_PROBE_PAYLOAD);
        config.keep_alive_interval(Some(PACKET_INTERVAL)).mtu_discovery_config(Some(search));
        Ok(Self(QuicTransport::with(identity, fabric, role, &limits, config)?.over(network)))
    }

    /// Probes one advertised address of a node.
    ///
    /// # Errors
    /// [`TransportError::Unreachable`] if there is no answer; [`TransportError::WrongPeer`] if
    /// another server answers.
    pub async fn try_path(
        &self,
        node: &StorageNode,
        address: &str,
    ) -> Result<PathProperties, TransportError> {
        let connection = self.0.connect(node, address).await?;
        let peer = peer_of_connection(&connection);
        let named = peer.as_ref().is_ok_and(|p| {
            p.name == node.name && p.role == Role::Storage && p.fabric == self.0.fabric.to_string()
        });
        let path = if named {
            Ok(measured(&connection).await)
        } else {
            Err(TransportError::WrongPeer {
                node: node.name.clone(),
                address: address.to_owned(),
                found: peer.map_or_else(|e| e.to_string(), |p| format!("{p} of {}", p.fabric)),
            })
        };
        connection.close(close::DONE.into(), b"");
        path
    }
}

/// Waits until the connection has determined the maximum packet size.
async fn measured(connection: &Connection) -> PathProperties {
    let begun = Instant::now();
    let mut best = (connection.stats().path.current_mtu, begun);
    loop {
        let now = connection.stats().path.current_mtu;
        if now > best.0 {
            best = (now, Instant::now());
        }
        let settled = best.1.elapsed() >= MTU_SETTLE_TIME.max(connection.rtt() * 8);
        if settled || begun.elapsed() >= PROBE_TIMEOUT {
            return PathProperties { rtt: connection.rtt(), packet: best.0, at_least: !settled };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes a path in a sentence, with a remedy if there is a problem.
#[must_use]
pub fn describe(tried: &Result<PathProperties, TransportError>) -> String {
    match tried {
        Ok(path) if path.is_narrow() => format!(
            "answers over UDP in {:.1} ms, and packets of more than {} bytes do not pass: look for a tunnel or a wrong MTU on the \
             way; backups work, slower than they could",
            path.rtt.as_secs_f64() * 1000.0,
            path.packet
        ),
        Ok(path) => format!(
            "answers over UDP in {:.1} ms; packets of {}{} bytes pass",
            path.rtt.as_secs_f64() * 1000.0,
            if path.at_least { "at least " } else { "" },
            path.packet
        ),
        Err(error @ TransportError::Unreachable { .. }) => format!(
            "{error}: UDP to this address is blocked, the node is down, or packets of 1200 bytes do not pass; let UDP to its port \
             through every firewall between, both ways"
        ),
        Err(error) => error.to_string(),
    }
}
