//! Simulates distance between coordinators: a loopback relay that forwards all data after a delay.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum number of delayed parts in one direction. When the queue is full the sender waits, as on
/// a real line.
const ON_THE_WAY: usize = 1024;

/// Relays connections to `to`, with `delay` in each direction, until the future is dropped.
pub(super) async fn relay(listener: TcpListener, to: SocketAddr, delay: Duration) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((near, _)) = listener.accept().await else { return };
        while connections.try_join_next().is_some() {}
        connections.spawn(async move {
            let Ok(far) = TcpStream::connect(to).await else { return };
            // Nagle's algorithm would delay small messages a second time.
            if near.set_nodelay(true).is_err() || far.set_nodelay(true).is_err() {
                return;
            }
            let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
            tokio::join!(carry(near_in, far_out, delay), carry(far_in, near_out, delay));
        });
    }
}

async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) {
    let (sent, mut line) = mpsc::channel::<(Instant, Vec<u8>)>(ON_THE_WAY);
    let read = async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            if sent.send((Instant::now() + delay, buffer[..count].to_vec())).await.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, part)) = line.recv().await {
            tokio::time::sleep_until(due).await;
            if to.write_all(&part).await.is_err() {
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
    async fn what_comes_through_is_the_same_and_a_round_trip_late() {
        let echo = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let (to, near) = (echo.local_addr().expect("bound"), TcpListener::bind("127.0.0.1:0"));
        let near = near.await.expect("bound");
        let address = near.local_addr().expect("bound");
        let _echo = tokio::spawn(async move {
            let (mut stream, _) = echo.accept().await.expect("connected");
            let (mut read, mut write) = stream.split();
            tokio::io::copy(&mut read, &mut write).await
        });
        let _relay = tokio::spawn(relay(near, to, Duration::from_millis(20)));
        let mut stream = TcpStream::connect(address).await.expect("connected");
        let began = Instant::now();
        stream.write_all(b"there and back").await.expect("sent");
        let mut back = [0; 14];
        stream.read_exact(&mut back).await.expect("received");
        assert_eq!(&back, b"there and back");
        assert!(began.elapsed() >= Duration::from_millis(40));
    }
}
