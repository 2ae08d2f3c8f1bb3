//! A member that is killed while it installs a leader's snapshot.

use std::time::Duration;

use openraft::RaftSnapshotBuilder;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine, Snapshot};

use super::{entry, log_id, open};
use crate::Types;
use crate::store::RaftStore;

/// A member with five entries that has received, but not installed, a snapshot of fifty.
async fn receiving(dir: &std::path::Path) -> (RaftStore, Snapshot<Types>) {
    let other = tempfile::tempdir().expect("a directory");
    let mut leader = open(other.path());
    leader.machine.apply((1..=50).map(entry)).await.expect("applied");
    let snapshot = leader.machine.build_snapshot().await.expect("built");
    let mut member = open(dir);
    member.log.blocking_append((1..=5).map(entry)).await.expect("appended");
    member.machine.begin_receiving_snapshot().await.expect("a file");
    (member, snapshot)
}

/// Opens the database as the only member, for which damage is an error.
async fn reopened(dir: &std::path::Path) -> (Option<u64>, Option<u64>) {
    let mut store = RaftStore::open(dir, 1).expect("not damaged");
    let state = store.log.get_log_state().await.expect("read");
    (state.last_purged_log_id.map(|id| id.index), state.last_log_id.map(|id| id.index))
}

#[tokio::test]
async fn a_member_that_is_killed_before_the_snapshot_is_durable_keeps_its_log() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut member, _snapshot) = receiving(dir.path()).await;
    let purge = tokio::time::timeout(Duration::ZERO, member.log.purge(log_id(50))).await;
    assert!(purge.is_err(), "it waits");
    drop(member);
    assert_eq!(reopened(dir.path()).await, (None, Some(5)));
}

#[tokio::test]
async fn the_log_is_purged_once_the_snapshot_is_durable() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut member, snapshot) = receiving(dir.path()).await;
    let (purged, installed) = tokio::join!(
        member.log.purge(log_id(50)),
        member.machine.install_snapshot(&snapshot.meta, snapshot.snapshot)
    );
    purged.and(installed).expect("installed and purged");
    drop(member);
    assert_eq!(reopened(dir.path()).await, (Some(50), Some(50)));
}

#[tokio::test]
async fn a_snapshot_that_cannot_be_installed_purges_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut member, snapshot) = receiving(dir.path()).await;
    let empty = member.machine.begin_receiving_snapshot().await.expect("a file");
    let (purged, installed) = tokio::join!(
        member.log.purge(log_id(50)),
        member.machine.install_snapshot(&snapshot.meta, empty)
    );
    assert!(purged.is_err() && installed.is_err());
    drop(member);
    assert_eq!(reopened(dir.path()).await, (None, Some(5)));
}
