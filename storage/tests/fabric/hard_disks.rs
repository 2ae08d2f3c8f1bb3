//! The seeks that a repair costs the hard disk that it reads.

use outrider_process::io::disk::SystemDisk;
use outrider_proto::ids::PgId;
use outrider_proto::layout::{Move, Source};
use outrider_storage::{Config, DiskType};

use super::*;

/// Ten segments, and a few records in the unsealed one.
const RECORDS: u32 = 1250;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_replica_and_a_new_node_are_filled_in_the_order_of_the_disk() {
    for is_move in [false, true] {
        let mut cluster = Cluster::start(0, 1, 1).await;
        let config = Config { disk_type: Some(DiskType::Hdd), ..cluster.config("s1") };
        cluster.start_node_on(Arc::new(SystemDisk), config).await;
        cluster.publish(1);
        let client = cluster.client(&cluster.agent("hv1"), ClientRole::Agent);
        let store = cluster.job(&client, "hv1", BACKUP);
        put_all(&store, 0..RECORDS).await;
        make_durable(&store, 0..RECORDS).await;
        assert_eq!(cluster.nodes["s1"].store.status().commits, 1, "one group commit for all");

        cluster.start_node("s2").await;
        let mut layout = cluster.layout.borrow().clone();
        (layout.epoch, layout.replicas) = (LayoutEpoch(2), 2);
        layout.nodes.push(cluster.nodes["s2"].described.clone());
        for (pg, nodes) in (0..).map(PgId).zip(&mut layout.pgs) {
            let (sources, to, since) = (vec![Source::new(vec![0], 1)], vec![0, 1], layout.epoch);
            match is_move {
                true => layout.moves.push(Move { pg, sources, to, switched: false, since }),
                false => *nodes = to,
            }
        }
        for server in cluster.nodes.values() {
            server.layout.send_replace(layout.clone());
        }
        let status = |name: &str| cluster.nodes[name].store.status();
        until("the second node has everything", || status("s2").chunks == u64::from(RECORDS)).await;
        let reads = status("s1").reads;
        assert!(reads.seeks <= 20 && reads.bytes < 14 << 20, "move: {is_move}, {reads:?}");
        cluster.shutdown().await;
    }
}
