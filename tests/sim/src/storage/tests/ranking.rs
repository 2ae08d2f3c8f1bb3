//! How a client ranks storage nodes.

use futures::future::join_all;
use outrider_proto::ids::NodeIncarnation;
use outrider_storage_client::health::NodeHealth;

use super::*;

fn nodes() -> [StorageNode; 3] {
    ["s1", "s2", "s3"].map(|name| StorageNode {
        name: name.to_owned(),
        addresses: Vec::new(),
        zone: String::new(),
        capacity_bytes: 0,
        receipt_key: Vec::new(),
        incarnation: NodeIncarnation(1),
        online: true,
    })
}

/// Asks all nodes again and again, and waits for the slowest, as a job does.
async fn work(health: &NodeHealth, latency_ms: [u64; 3], seconds: u64) {
    let ask = async |(node, ms): (StorageNode, u64)| {
        let request = async {
            sleep(Duration::from_millis(ms)).await;
            Ok(())
        };
        health.measure(&node.name, 8, request).await
    };
    let rounds = async {
        loop {
            join_all(nodes().into_iter().zip(latency_ms).map(&ask)).await;
        }
    };
    let watch = async {
        for _ in 0..seconds {
            sleep(Duration::from_secs(1)).await;
            preferred(health);
        }
    };
    tokio::select! {
        _ = rounds => {}
        () = watch => {}
    }
}

fn preferred(health: &NodeHealth) -> [bool; 3] {
    nodes().map(|node| health.is_preferred(&node))
}

#[test]
fn a_node_that_becomes_slow_or_hangs_is_asked_last_and_then_reported() {
    let story = || async {
        for latency_ms in [2_000, 1_000_000] {
            let health = NodeHealth::default();
            work(&health, [20; 3], 60).await;
            work(&health, [latency_ms, 20, 20], 10).await;
            assert_eq!((preferred(&health), health.faults()), ([false, true, true], vec![]));
            assert_eq!(health.order(&nodes())[2].name, "s1");
            work(&health, [latency_ms, 20, 20], 30).await;
            assert_eq!(health.faults()[0].node, "s1");
            sleep(Duration::from_secs(300)).await;
            assert_eq!((preferred(&health), health.faults()), ([true; 3], vec![]));
        }
    };
    runtime::run(1, story).expect("it ends");
}

#[test]
fn shared_slowness_and_one_fast_node_cost_no_node_its_place() {
    let story = || async {
        let health = NodeHealth::default();
        for latency_ms in [[20; 3], [9_000, 6_000, 12_000], [5, 500, 600], [20; 3]] {
            work(&health, latency_ms, 50).await;
            assert_eq!(preferred(&health), [true; 3], "{latency_ms:?}");
        }
    };
    runtime::run(1, story).expect("it ends");
}

#[test]
fn a_distant_node_is_asked_last_without_a_report() {
    let story = || async {
        let health = NodeHealth::default();
        work(&health, [1, 150, 1], 60).await;
        assert_eq!((preferred(&health), health.faults()), ([true, false, true], vec![]));
    };
    runtime::run(1, story).expect("it ends");
}

#[test]
fn a_penalty_grows_and_ends_with_a_restart() {
    let story = || async {
        let (health, [mut node, ..]) = (NodeHealth::default(), nodes());
        for is_over in [true, false] {
            health.penalise("s1");
            sleep(Duration::from_secs(60)).await;
            assert_eq!(health.is_preferred(&node), is_over);
        }
        node.incarnation = NodeIncarnation(2);
        assert!(health.is_preferred(&node));
    };
    runtime::run(1, story).expect("it ends");
}
