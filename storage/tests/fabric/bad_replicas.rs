//! Replicas that answer, but lie or cannot write.

use std::io;
use std::path::Path;
use std::sync::Arc;

use outrider_format::entry::Provenance;
use outrider_process::io::disk::{Disk, DiskFile, SystemDisk};
use outrider_proto::ids::{JobId, LayoutEpoch};
use outrider_proto::record::{HEADER_LEN, Header, Record};
use outrider_proto::ticket::Operations;
use outrider_storage::Append;
use outrider_storage_client::ClientRole;
use tokio::sync::Mutex;

use crate::cluster::{Cluster, DEADLINE, corrupt, record, sealer, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_forges_a_record_and_its_checksums_is_passed_over() {
    let cluster = Cluster::start(2, 2, 2).await;
    let (good, layout) = (record(1), cluster.layout.borrow().clone());
    let payload = vec![7; good.bytes().len() - HEADER_LEN];
    let header = Header { payload_hash: blake3::hash(&payload).into(), ..good.header().clone() };
    let forged =
        Record::decode([&header.encode()[..], &payload].concat().into()).expect("well-formed");
    let pg = layout.pg_of(&good.id()).expect("a group");
    for (node, record) in layout.replicas_of(pg).zip([forged, good.clone()]) {
        let provenance = Provenance {
            layout_epoch: LayoutEpoch(1),
            incarnation: node.incarnation,
            job: JobId::random(),
            pg,
        };
        cluster.nodes[&node.name]
            .store
            .append(vec![Append { provenance, record }])
            .await
            .expect("written");
    }
    for node in cluster.nodes.values() {
        node.store.sync().await.expect("durable");
    }
    let client = cluster.client(&cluster.agent("hv1"), ClientRole::Agent);
    let store = cluster.job(&client, "hv1", Operations::RESTORE);
    let first = store.get(&[good.id()]).await.expect("read");
    assert!(sealer().open(&first[0]).is_err(), "the first replica lies");
    let store = store.with_keys(sealer());
    assert_eq!(store.get_unverified(&[good.id()]).await.expect("read"), first);
    let read = store.get(&[good.id()]).await.expect("read");
    assert_eq!(read[0].bytes(), good.bytes());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_record_is_not_passed_while_its_only_node_does_not_answer() {
    let mut cluster = Cluster::start(1, 1, 1).await;
    let client = cluster.client(&cluster.agent("hv1"), ClientRole::Agent);
    let store = cluster.job(&client, "hv1", Operations::BACKUP);
    let ids = [record(1).id()];
    store.put(record(1)).await.expect("sent");
    store.barrier().await.expect("durable");
    corrupt(&cluster.config("s1").data_dir, &record(1));
    assert_eq!(store.unreadable(&ids).await, Ok(ids.into()));

    cluster.stop_node("s1").await;
    let unverified = store.unreadable(&ids).await.expect_err("nothing was verified");
    assert!(unverified.may_succeed_later(), "{unverified}");
    cluster.shutdown().await;
}

/// A disk that creates no segment while it is locked.
struct Stalling(Mutex<()>);

impl Disk for Stalling {
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let _turn = self.0.blocking_lock();
        SystemDisk.open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        SystemDisk.rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        SystemDisk.sync_dir(dir)
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        SystemDisk.free_space(dir)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_disk_does_not_hold_the_barriers_of_the_other_nodes() {
    let mut cluster = Cluster::start(2, 2, 2).await;
    let disk = Arc::new(Stalling(Mutex::default()));
    cluster.start_node_on(disk.clone(), cluster.config("slow")).await;
    // No timeout is to end a wait of this node for the slow one.
    let mut may_wait = cluster.config("s1");
    may_wait.limits.barrier = DEADLINE * 10;
    cluster.stop_node("s1").await;
    cluster.start_node_on(Arc::new(SystemDisk), may_wait).await;
    cluster.replicas = 3;
    cluster.publish(2);
    let stalled = disk.0.lock().await;

    let layout = cluster.layout.borrow().clone();
    let first = |record: &Record| {
        Some(layout.replicas_of(layout.pg_of(&record.id())?).next()?.name.as_str())
    };
    let client = cluster.client(&cluster.agent("hv1"), ClientRole::Agent);
    let store = cluster.job(&client, "hv1", Operations::BACKUP);
    for record in (0..1000).map(record).filter(|record| first(record) == Some("s1")).take(20) {
        store.put(record).await.expect("taken");
    }
    tokio::time::timeout(DEADLINE / 2, store.barrier()).await.expect("not held").expect("durable");
    let chunks = |name| cluster.nodes[name].store.status().chunks;
    assert_eq!(["s1", "s2", "slow"].map(chunks), [20, 20, 0]);
    drop(stalled);
    until("the third copy", || chunks("slow") == 20).await;
    cluster.shutdown().await;
}
