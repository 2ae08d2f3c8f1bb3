//! Tests that connections use only the networks that the operator allows. Each test runs in
//! its own network namespace with addresses in several networks.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use outrider_process::identity::Identity;
use outrider_process::identity::ca::FabricCa;
use outrider_process::net::leader::LeaderClient;
use outrider_process::net::network::{Network, NetworkConfig};
use outrider_proto::ids::{FabricId, LayoutEpoch, NodeIncarnation, SessionId};
use outrider_proto::layout::StorageNode;
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::rpc::discovery_client::DiscoveryClient;
use outrider_storage_client::quic::QuicTransport;
use outrider_storage_client::transport::{ChunkTransport, SessionRequest};
use outrider_storage_client::{ClientRole, Limits};

const DEADLINE: Duration = Duration::from_secs(30);
/// Addresses in the namespace. 10.79.0.1 and fd79::1 stand for other machines; the rest are the
/// host's own.
const ADDRESSES: [&str; 6] =
    ["10.77.0.1/16", "10.78.0.1/16", "10.79.0.1/16", "fd77::1/64", "fd78::1/64", "fd79::1/64"];

fn ip(args: &str) {
    let program = outrider_prerequisites::program("ip").expect("found before");
    let status = Command::new(program).args(args.split(' ')).status().expect("iproute2");
    assert!(status.success(), "ip {args}");
}

fn network(text: &str) -> Network {
    let path = std::path::Path::new("network.toml");
    let config = outrider_process::config::parse::<NetworkConfig>(path, text, |_| None);
    Network::new(config.unwrap_or_else(|e| panic!("{e}")))
}

fn identity(dir: &std::path::Path) -> Identity {
    let ca = FabricCa::create("f").expect("a CA");
    let issued = ca.issue(Role::Node, "hv1", Duration::from_secs(3600)).expect("issued");
    issued.save(dir).expect("saved");
    Identity::load(dir).expect("loads")
}

fn node(addresses: Vec<String>) -> StorageNode {
    StorageNode {
        name: "s1".into(),
        addresses,
        zone: "z".into(),
        capacity_bytes: 1,
        receipt_key: vec![1; 32],
        incarnation: NodeIncarnation(1),
        online: true,
    }
}

/// Returns the source address of the first connection to one of these sockets, and the index of
/// that socket.
async fn knock(transport: &QuicTransport, at: &[&str]) -> (IpAddr, usize) {
    let mut sockets = Vec::new();
    for address in at {
        let address: IpAddr = address.parse().expect("an address");
        sockets.push(tokio::net::UdpSocket::bind((address, 0)).await.expect("an address of ours"));
    }
    let addresses = sockets.iter().map(|s| s.local_addr().expect("bound").to_string()).collect();
    let opening = SessionRequest {
        session: SessionId::random(),
        layout_epoch: LayoutEpoch(1),
        ticket: bytes::Bytes::new(),
    };
    let node = node(addresses);
    let mut buffers = vec![[0u8; 2048]; sockets.len()];
    let knocks = sockets.iter().zip(&mut buffers).enumerate().map(|(place, (socket, buffer))| {
        Box::pin(async move { (socket.recv_from(buffer).await.expect("a datagram").1.ip(), place) })
    });
    let received = tokio::time::timeout(DEADLINE, async {
        tokio::select! {
            (first, ..) = futures::future::select_all(knocks) => Ok(first),
            opened = transport.open(&node, opening) => Err(opened.map(drop)),
        }
    });
    received.await.expect("a packet in time").unwrap_or_else(|e| panic!("no packet arrived: {e:?}"))
}

#[tokio::test]
async fn connections_leave_from_the_preferred_network_and_never_through_a_forbidden_one() {
    if !outrider_prerequisites::in_network_namespace() {
        return;
    }
    for address in ADDRESSES {
        let nodad = if address.contains(':') { " nodad" } else { "" };
        ip(&format!("addr add {address} dev lo{nodad}"));
    }
    let dir = tempfile::tempdir().expect("a folder");
    let identity = Arc::new(identity(dir.path()));
    let limits = Limits { connect: Duration::from_secs(5), ..Limits::default() };
    let transport = |text: &str| {
        QuicTransport::new(&identity, FabricId::random(), ClientRole::Agent, &limits)
            .expect("a transport")
            .over(network(text))
    };
    let from = |text: &str| text.parse::<IpAddr>().expect("an address");

    // QUIC, both families.
    let preferring = transport("source = [\"10.78.0.0/16\", \"fd78::/64\"]");
    assert_eq!(knock(&preferring, &["10.79.0.1"]).await.0, from("10.78.0.1"));
    assert_eq!(knock(&preferring, &["fd79::1"]).await.0, from("fd78::1"));
    let other = transport("source = [\"10.77.0.0/16\"]");
    assert_eq!(knock(&other, &["10.79.0.1"]).await.0, from("10.77.0.1"));
    // Among several advertised addresses, the one in the preferred network is tried first.
    let (_, place) = knock(&preferring, &["10.79.0.1", "10.77.0.1", "10.78.0.1"]).await;
    assert_eq!(place, 2);

    // Connections to a forbidden network are refused, and the message gives the reason.
    let avoiding = transport("avoid = [\"10.79.0.0/16\"]");
    let opening = SessionRequest {
        session: SessionId::random(),
        layout_epoch: LayoutEpoch(1),
        ticket: bytes::Bytes::new(),
    };
    let error = avoiding.open(&node(vec!["10.79.0.1:1".into()]), opening).await.map(drop);
    let error = error.expect_err("forbidden").to_string();
    assert!(error.contains("may be used"), "{error}");

    // gRPC.
    let listener = tokio::net::TcpListener::bind("10.79.0.1:0").await.expect("bound");
    let address = listener.local_addr().expect("bound");
    let dial = async |text: &str, to: SocketAddr| {
        let leader = LeaderClient::new(vec![to.to_string()], identity.clone()).over(network(text));
        let channel = leader.channel().await?;
        DiscoveryClient::new(channel).check_writable(rpc::CheckWritableRequest {}).await.map(drop)
    };
    let received = tokio::time::timeout(DEADLINE, async {
        tokio::select! {
            accepted = listener.accept() => accepted.expect("somebody").1.ip(),
            answer = dial("source = [\"10.78.0.0/16\"]", address) => panic!("{answer:?}"),
        }
    });
    assert_eq!(received.await.expect("a connection in time"), from("10.78.0.1"));
    let refused = dial("source = [\"10.99.0.0/16\"]", address).await.expect_err("no such address");
    assert!(refused.message().contains("10.99.0.0/16"), "{refused}");
}

#[tokio::test]
async fn an_attempt_without_an_answer_is_repeated_from_another_port() {
    let dir = tempfile::tempdir().expect("a folder");
    let limits = Limits { connect: Duration::from_millis(200), ..Limits::default() };
    let transport =
        QuicTransport::new(&identity(dir.path()), FabricId::random(), ClientRole::Agent, &limits);
    let transport = transport.expect("a transport");
    let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let node = node(vec![silent.local_addr().expect("bound").to_string()]);
    for _ in 0..2 {
        let (session, ticket) = (SessionId::random(), bytes::Bytes::new());
        let opening = SessionRequest { session, layout_epoch: LayoutEpoch(1), ticket };
        assert!(transport.open(&node, opening).await.is_err());
    }
    let source = async || silent.recv_from(&mut [0; 2048]).await.expect("a datagram").1;
    let two_ports = async {
        let first = source().await;
        while source().await == first {}
    };
    tokio::time::timeout(DEADLINE, two_ports).await.expect("a packet from a second port");
}
