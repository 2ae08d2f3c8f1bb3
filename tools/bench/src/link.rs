//! A long network link for one client, simulated by a UDP relay on loopback.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Bytes per second in each direction.
pub(super) const RATE: f64 = 125e6;
const ONE_WAY_DELAY: Duration = Duration::from_millis(75);
/// A packet that would wait longer than this for the link is dropped.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(100);
/// The largest UDP payload on Ethernet.
const MAX_PACKET_BYTES: usize = 1472;

/// The relay. It ends when this is dropped.
pub(super) struct WanLink {
    pub(super) address: SocketAddr,
    _relay: AbortOnDropHandle<io::Result<()>>,
}

impl WanLink {
    /// Starts a link to a server that loses this share of the packets.
    pub(super) async fn to(server: SocketAddr, loss: f64) -> io::Result<Self> {
        let socket = UdpSocket::bind("127.0.0.1:0").await?.into_std()?;
        outrider_storage_client::quic::enlarge_buffers(&socket);
        let address = socket.local_addr()?;
        let relay = tokio::spawn(relay(UdpSocket::from_std(socket)?, server, loss));
        Ok(Self { address, _relay: AbortOnDropHandle::new(relay) })
    }
}

/// One direction: where it leads, and its packets with their times of arrival.
struct Direction {
    to: SocketAddr,
    packets: VecDeque<(Instant, Vec<u8>)>,
}

async fn relay(socket: UdpSocket, server: SocketAddr, loss: f64) -> io::Result<()> {
    let (mut buffer, random) = (vec![0; 1 << 16], RandomState::new());
    let (_, client) = socket.peek_from(&mut buffer).await?;
    let mut directions = [server, client].map(|to| Direction { to, packets: VecDeque::new() });
    loop {
        tokio::time::sleep(Duration::from_micros(500)).await;
        while let Ok((len, from)) = socket.try_recv_from(&mut buffer) {
            let packets = &mut directions[usize::from(from == server)].packets;
            let earliest = Instant::now() + ONE_WAY_DELAY;
            let free = packets.back().map_or(earliest, |(arrival, _)| earliest.max(*arrival));
            let is_lost = (random.hash_one(earliest) as f64) < loss * u64::MAX as f64;
            if len <= MAX_PACKET_BYTES && free <= earliest + MAX_QUEUE_DELAY && !is_lost {
                let arrival = free + Duration::from_secs_f64(len as f64 / RATE);
                packets.push_back((arrival, buffer[..len].to_vec()));
            }
        }
        let now = Instant::now();
        for Direction { to, packets } in &mut directions {
            while let Some((_, packet)) = packets.pop_front_if(|(arrival, _)| *arrival <= now) {
                socket.send_to(&packet, *to).await?;
            }
        }
    }
}
