//! Links that are slow, but carry data all the time.

use std::net::SocketAddr;
use std::time::Duration;

use outrider_proto::ids::{JobId, LayoutEpoch, SessionId, Window};
use outrider_proto::ticket::Operations;
use outrider_storage_client::ClientRole;
use outrider_storage_client::transport::{
    ChunkTransport, NumberedRecord, SessionRequest, WindowHead,
};
use tokio::net::UdpSocket;

use crate::cluster::{Cluster, record};

const BYTES_PER_SECOND: f64 = 200_000.0;

/// Passes the packets of one client on to a node slowly, and its answers back at once.
async fn relay(front: UdpSocket, node: SocketAddr) {
    let back = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
    let client = tokio::sync::watch::Sender::new(node);

    let forth = async {
        let mut packet = vec![0; 1 << 16];
        while let Ok((len, from)) = front.recv_from(&mut packet).await {
            client.send_replace(from);
            back.send_to(&packet[..len], node).await.expect("sent");
            tokio::time::sleep(Duration::from_secs_f64(len as f64 / BYTES_PER_SECOND)).await;
        }
    };
    let answers = async {
        let mut packet = vec![0; 1 << 16];
        while let Ok(len) = back.recv(&mut packet).await {
            let to = *client.borrow();
            front.send_to(&packet[..len], to).await.expect("sent");
        }
    };
    tokio::join!(forth, answers);
}

/// The records need twice as long as a node waits for another one's receipt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_barrier_waits_for_records_on_a_slow_link_between_replicas() {
    let mut cluster = Cluster::start(2, 2, 2).await;
    let front = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
    let address = front.local_addr().expect("bound").to_string();
    let link = tokio::spawn(relay(front, cluster.nodes["s2"].address));
    cluster.nodes.get_mut("s2").expect("it runs").described.addresses = vec![address];
    // The restart ends the connections that bypass the relay.
    cluster.stop_node("s1").await;
    cluster.publish(2);
    cluster.start_node("s1").await;
    cluster.publish(2);
    let layout = cluster.layout.borrow().clone();

    let (job, session, layout_epoch) = (JobId::random(), SessionId::random(), LayoutEpoch(2));
    let ticket = cluster.access(job, "hv1", Operations::BACKUP).ticket.current();
    let transport = cluster.transport(&cluster.agent("hv1"), ClientRole::Agent);
    let opening = SessionRequest { session, layout_epoch, ticket };
    let node = transport.open(&layout.nodes[0], opening).await.expect("opened");

    let pg = layout.pg_of(&record(0).id()).expect("a group");
    let of_pg = (0..).map(record).filter(|record| layout.pg_of(&record.id()) == Some(pg));
    let numbered =
        (1..=150).zip(of_pg).map(|(sequence, record)| NumberedRecord { pg, sequence, record });
    let head = WindowHead { job, session, window: Window(1), layout_epoch };
    let taken = node.put(head, numbered.collect()).await.expect("taken");

    let receipts = node.barrier(head, vec![(pg, taken)]).await.expect("answered");
    assert_eq!(receipts.len(), 2);
    link.abort();
    cluster.shutdown().await;
}
