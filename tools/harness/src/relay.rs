//! A TCP relay on loopback. It delays data, and can freeze connections without closing them, like a
//! lost network.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

/// Maximum number of delayed reads in one direction. When the queue is full the sender waits, as on
/// a real link.
const MAX_IN_TRANSIT: usize = 1024;

/// Forwards connections until it is dropped.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    /// A change freezes the connections that were accepted before it.
    freezes: watch::Sender<()>,
    task: JoinHandle<()>,
}

impl Relay {
    /// Forwards to `target`, with `delay` in each direction.
    pub async fn start(target: SocketAddr, delay: Duration) -> io::Result<Self> {
        Self::limited(target, delay, None).await
    }

    /// As [`Self::start`]; all connections together carry at most this rate in each direction.
    pub async fn limited(
        target: SocketAddr,
        delay: Duration,
        bytes_per_second: Option<u64>,
    ) -> io::Result<Self> {
        let link = || Link { delay, bytes_per_second, free_at: Mutex::new(Instant::now()) };
        let links = Arc::new([link(), link()]);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let freezes = watch::Sender::new(());
        let task = tokio::spawn(accept(listener, target, links, freezes.clone()));
        Ok(Self { address, freezes, task })
    }

    /// The address that stands in for the target.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops all existing connections without closing them. New ones work.
    pub fn freeze(&self) {
        self.freezes.send_replace(());
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// One direction of all connections.
struct Link {
    delay: Duration,
    bytes_per_second: Option<u64>,
    /// When all earlier data has been sent.
    free_at: Mutex<Instant>,
}

impl Link {
    /// Waits for a place in the link's queue, and returns when the data will arrive.
    async fn arrival(&self, bytes: usize) -> Instant {
        let Some(rate) = self.bytes_per_second else { return Instant::now() + self.delay };
        let mut free_at = self.free_at.lock().await;
        *free_at =
            Instant::now().max(*free_at) + Duration::from_secs_f64(bytes as f64 / rate as f64);
        let sent = *free_at;
        drop(free_at);
        // The queue holds what the link sends during its delay.
        tokio::time::sleep_until(sent - self.delay).await;
        sent + self.delay
    }
}

async fn accept(
    listener: TcpListener,
    target: SocketAddr,
    links: Arc<[Link; 2]>,
    freezes: watch::Sender<()>,
) {
    let mut connections = JoinSet::new();
    while let Ok((near, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let (frozen, links) = (freezes.subscribe(), links.clone());
        connections.spawn(async move {
            let Ok(far) = TcpStream::connect(target).await else { return };
            // Nagle's algorithm would delay small messages a second time.
            if near.set_nodelay(true).is_err() || far.set_nodelay(true).is_err() {
                return;
            }
            let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
            tokio::join!(
                forward(near_in, far_out, &links[0], &frozen),
                forward(far_in, near_out, &links[1], &frozen)
            );
        });
    }
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    link: &Link,
    frozen: &watch::Receiver<()>,
) {
    let (sender, mut in_transit) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_IN_TRANSIT);
    let read = async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            if sender.send((link.arrival(count).await, buffer[..count].to_vec())).await.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, data)) = in_transit.recv().await {
            tokio::time::sleep_until(due).await;
            if frozen.has_changed().unwrap_or(true) {
                // Keep the connection open, so that neither end notices.
                std::future::pending::<()>().await;
            }
            if to.write_all(&data).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn data_arrives_unchanged_and_a_round_trip_late() {
        let echo = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let target = echo.local_addr().expect("bound");
        let _echo = tokio::spawn(async move {
            let (mut stream, _) = echo.accept().await.expect("connected");
            let (mut read, mut write) = stream.split();
            tokio::io::copy(&mut read, &mut write).await
        });
        let relay = Relay::start(target, Duration::from_millis(20)).await.expect("bound");
        let mut stream = TcpStream::connect(relay.address()).await.expect("connected");
        let began = Instant::now();
        stream.write_all(b"there and back").await.expect("sent");
        let mut back = [0; 14];
        stream.read_exact(&mut back).await.expect("received");
        assert_eq!(&back, b"there and back");
        assert!(began.elapsed() >= Duration::from_millis(40));
    }
}
