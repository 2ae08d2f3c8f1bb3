//! The network stage: sends sealed records from a client to a server over QUIC with mutual TLS, on
//! loopback.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrider_process::identity::Identity;
use outrider_proto::record::Record;
use outrider_storage_client::quic::{endpoint, tuning};

use outrider_terminal::CommandError;
use tokio::runtime::Handle;

/// Number of parallel streams.
const LANES: usize = 4;
/// Flow-control window of the connection.
const WINDOW: u32 = 64 << 20;
const ALPN: &[&[u8]] = &[b"outrider-bench/1"];

/// Where the tasks of a transfer run.
pub(super) struct QuicRuntimes {
    /// Takes the packets from the server's socket.
    pub(super) endpoint: Handle,
    /// The server's connection, which decrypts them.
    pub(super) receiver: Handle,
    /// The client's connection, which encrypts and sends them.
    pub(super) sender: Handle,
}

/// Sends all records once and waits until the server has received them.
pub(super) async fn quic(
    server: &Identity,
    client: &Identity,
    records: &[Record],
) -> Result<Duration, CommandError> {
    let [endpoint, receiver, sender] = [(); 3].map(|()| Handle::current());
    quic_on(&QuicRuntimes { endpoint, receiver, sender }, None, server, client, records).await
}

/// Likewise, with packets of a fixed size if one is given.
pub(super) async fn quic_on(
    on: &QuicRuntimes,
    packet: Option<u16>,
    server: &Identity,
    client: &Identity,
    records: &[Record],
) -> Result<Duration, CommandError> {
    let transport = || {
        let mut config = tuning::server(WINDOW);
        if let Some(packet) = packet {
            config.initial_mtu(packet).min_mtu(packet).mtu_discovery_config(None);
        }
        Arc::new(config)
    };
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let listening = {
        let _runtime = on.endpoint.enter();
        endpoint(Some(UdpSocket::bind(any)?), Some(server.quinn_server(ALPN, transport())?))?
    };
    let address = listening.local_addr()?;
    let receiver = on.receiver.spawn(async move {
        let connection = match listening.accept().await {
            Some(incoming) => incoming.await.map_err(|e| e.to_string())?,
            None => return Err("the endpoint was closed".to_owned()),
        };
        let mut lanes = tokio::task::JoinSet::new();
        for _ in 0..LANES {
            let (mut answer, mut stream) =
                connection.accept_bi().await.map_err(|e| e.to_string())?;
            lanes.spawn(async move {
                let mut got = 0_u64;
                while let Some(chunk) =
                    stream.read_chunk(1 << 20, true).await.map_err(|e| e.to_string())?
                {
                    got += chunk.bytes.len() as u64;
                }
                answer.write_all(&got.to_le_bytes()).await.map_err(|e| e.to_string())?;
                answer.finish().map_err(|e| e.to_string())
            });
        }
        while let Some(lane) = lanes.join_next().await {
            lane.map_err(|e| e.to_string())??;
        }
        connection.closed().await;
        Ok(())
    });
    let mut calling = endpoint(Some(UdpSocket::bind(any)?), None)?;
    calling.set_default_client_config(client.quinn_client(ALPN, transport())?);
    let name = server.peer().role.server_name();
    let connecting = {
        let _runtime = on.sender.enter();
        calling.connect(address, &name)?
    };
    let connection = connecting.await?;
    let began = Instant::now();
    let lanes = (0..LANES).map(|lane| {
        let connection = connection.clone();
        async move {
            let (mut stream, mut answer) = connection.open_bi().await?;
            let mut sent = 0_u64;
            for record in records.iter().skip(lane).step_by(LANES) {
                stream.write_chunk(record.bytes().clone()).await?;
                sent += record.bytes().len() as u64;
            }
            stream.finish()?;
            let mut got = [0; 8];
            answer.read_exact(&mut got).await?;
            if u64::from_le_bytes(got) == sent {
                Ok(())
            } else {
                Err(CommandError::new("the server received fewer bytes than were sent"))
            }
        }
    });
    futures::future::try_join_all(lanes).await?;
    let took = began.elapsed();
    connection.close(0_u32.into(), b"done");
    calling.wait_idle().await;
    receiver.await?.map_err(CommandError::new)?;
    Ok(took)
}
