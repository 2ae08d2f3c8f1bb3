//! The raise to the floor, and the snapshots after a raise and at a stop.

use std::path::Path;
use std::time::Duration;

use openraft::storage::{RaftLogStorageExt, RaftStateMachine};
use openraft::{RaftSnapshotBuilder, ServerState};
use outrider_state::Change;
use outrider_state::levels::{FLOOR, LEVEL};

use super::lossy::LossyDisk;
use super::starting::{create_alone, start_alone};
use super::{entry, log_id, open};
use crate::{Member, ProposeError, RaftStore};

const DEADLINE: Duration = Duration::from_secs(60);

async fn elect(data: &Path) -> Member {
    let member = start_alone(data).await;
    member.raft().trigger().elect().await.expect("Raft runs");
    let wait = member.raft().wait(Some(DEADLINE));
    wait.state(ServerState::Leader, "it is alone").await.expect("elected");
    member
}

fn advertise() -> Change {
    Change::Advertise { member: 1, address: "127.0.0.1:1".into() }
}

fn applied_index(member: &Member) -> Option<u64> {
    member.replica().with_applied(|applied| applied.last.map(|id| id.index))
}

#[tokio::test]
async fn a_leader_writes_nothing_before_it_has_raised_the_level() {
    let data = tempfile::tempdir().expect("a directory");
    create_alone(data.path(), FLOOR - 1);
    let member = elect(data.path()).await;

    let early = member.propose(advertise()).await;
    assert!(matches!(early, Err(ProposeError::NotLeader { .. })), "{early:?}");

    member.confirm_leadership().await.expect("it leads");
    assert_eq!(member.reached_level(), FLOOR);
    assert_eq!(applied_index(&member), Some(9), "the leader's blank entry, and the raise");
    member.propose(advertise()).await.expect("accepted");
    member.shutdown().await;
}

#[tokio::test]
async fn each_raise_is_followed_by_a_snapshot() {
    let data = tempfile::tempdir().expect("a directory");
    create_alone(data.path(), 0);
    let member = elect(data.path()).await;
    let snapshot_follows = async || {
        let raise = applied_index(&member);
        member.snapshot_if_due().await;
        let wait = member.raft().wait(Some(DEADLINE));
        let written = wait.metrics(|now| now.snapshot.map(|id| id.index) == raise, "a snapshot");
        written.await.expect("written");
        member.snapshots().level()
    };

    member.confirm_leadership().await.expect("it leads");
    assert_eq!(snapshot_follows().await, FLOOR);

    member.write(Change::RaiseLevel { level: LEVEL }).await.expect("raised");
    assert_eq!(snapshot_follows().await, LEVEL);
    member.shutdown().await;
}

#[tokio::test]
async fn a_stop_leaves_a_snapshot_from_which_the_next_start_continues() {
    let data = tempfile::tempdir().expect("a directory");
    create_alone(data.path(), FLOOR);
    let member = elect(data.path()).await;
    member.propose(advertise()).await.expect("accepted");

    member.shutdown().await;
    member.write_last_snapshot(DEADLINE).await;

    // Opening a store applies no entry.
    let state = member.replica().read(Clone::clone);
    assert_eq!(state.advertised.len(), 1);
    assert_eq!(open(data.path()).replica.read(Clone::clone), state);

    let member = elect(data.path()).await;
    member.propose(advertise()).await.expect("accepted again");
    member.shutdown().await;
}

#[tokio::test]
async fn a_stop_below_the_floor_writes_no_snapshot() {
    let data = tempfile::tempdir().expect("a directory");
    create_alone(data.path(), FLOOR - 1);
    let member = elect(data.path()).await;
    let wait = member.raft().wait(Some(DEADLINE));
    wait.applied_index(Some(8), "the leader's blank entry").await.expect("applied");

    member.shutdown().await;
    member.write_last_snapshot(DEADLINE).await;

    assert_eq!(open(data.path()).replica.with_applied(|applied| applied.last), Some(log_id(7)));
}

#[tokio::test]
async fn a_snapshot_that_was_given_up_never_becomes_the_current_one() {
    let data = tempfile::tempdir().expect("a directory");
    let mut store = open(data.path());
    store.machine.apply((0..=4).map(entry)).await.expect("applied");
    store.machine.build_snapshot().await.expect("built");
    store.machine.apply((5..=9).map(entry)).await.expect("applied");

    store.machine.snapshots().close();
    store.machine.build_snapshot().await.map(drop).expect_err("closed");
    drop(store);

    assert_eq!(open(data.path()).replica.with_applied(|applied| applied.last), Some(log_id(4)));
}

#[tokio::test]
async fn a_power_cut_during_the_last_snapshot_loses_no_entry() {
    for syncs in 0.. {
        let data = tempfile::tempdir().expect("a directory");
        let mut store = open(data.path());
        store.log.blocking_append((0..=9).map(entry)).await.expect("appended");
        store.machine.apply((0..=4).map(entry)).await.expect("applied");
        store.machine.build_snapshot().await.expect("built");
        store.admission.close();
        drop(store);

        let disk = LossyDisk::until(syncs, u64::from(syncs));
        let mut is_written = false;
        if let Ok(mut store) = RaftStore::open_on(&disk.shared(), data.path(), 1) {
            store.machine.apply((5..=9).map(entry)).await.expect("applied");
            store.admission.close();
            is_written = store.machine.build_snapshot().await.is_ok();
        }
        disk.cut();

        let found = RaftStore::look(data.path()).expect("readable");
        assert_eq!(found.damage, None, "cut at sync {syncs}");
        assert_eq!(found.applied.state.hosts.len(), 10, "cut at sync {syncs}");
        if is_written {
            assert!(syncs > 1, "{syncs}: a snapshot rests on syncs");
            return;
        }
    }
}
