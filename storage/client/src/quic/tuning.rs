//! Transport settings of QUIC for clients and storage nodes.

use std::sync::Arc;
use std::time::Duration;

use quinn::{EndpointConfig, MtuDiscoveryConfig, TransportConfig, VarInt};

use crate::limits::Limits;

/// A connection counts as lost after this time without packets.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of keep-alive packets on idle connections.
const KEEP_ALIVE: Duration = Duration::from_secs(3);
/// Upper limit for the search for the maximum packet size. Loopback and jumbo frames support it; on
/// other networks, the search ends earlier.
///
/// quinn passes ten packets to the system in one call. Linux keeps them together, up to the network
/// card or the receiving socket, only if they stay below 64 KiB with their headers. Otherwise it
/// handles each by itself.
const LARGEST_PACKET: u16 = 6_500;
/// The headers of Ethernet with a VLAN tag, IPv6 and UDP, bytes.
const HEADER_BYTES: usize = 18 + 40 + 8;
const _: () = assert!(10 * LARGEST_PACKET as usize + HEADER_BYTES < 64 << 10);
/// Size of a socket's buffers, bytes. They hold the packets that arrive while the process waits for
/// a processor.
pub(super) const SOCKET_BUFFER: usize = 8 << 20;
/// Maximum number of concurrent requests on one connection.
pub const MAX_CONCURRENT_REQUESTS: u32 = 256;

/// Transport settings of a client.
#[must_use]
pub fn client(limits: &Limits) -> TransportConfig {
    let mut config = base(limits.connection_window);
    // Storage nodes never open streams.
    config.max_concurrent_bidi_streams(0u32.into());
    config
}

/// Transport settings of a storage node, for each connection.
#[must_use]
pub fn server(window: u32) -> TransportConfig {
    let mut config = base(window);
    config.max_concurrent_bidi_streams(MAX_CONCURRENT_REQUESTS.into());
    config
}

fn base(window: u32) -> TransportConfig {
    let mut config = TransportConfig::default();
    config
        .receive_window(window.into())
        .stream_receive_window((window / 2).max(1 << 20).into())
        .send_window(u64::from(window))
        .max_idle_timeout(Some(VarInt::from_u32(IDLE_TIMEOUT.as_millis() as u32).into()))
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_concurrent_uni_streams(0u32.into())
        .datagram_receive_buffer_size(None)
        // Streams are sent in order, so that nearly complete batches free their memory first.
        .send_fairness(false);
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(LARGEST_PACKET);
    config.mtu_discovery_config(Some(mtu));
    config.congestion_controller_factory(Arc::new(super::congestion::LossTolerantFactory));
    config
}

/// Endpoint settings: accepts packets of any size that the peer sends.
#[must_use]
pub fn endpoint() -> EndpointConfig {
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(65_527).expect("65527 is QUIC's own maximum");
    config
}
