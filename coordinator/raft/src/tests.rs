//! Runs openraft's own test suite on this store, and tests what a restart finds after various
//! failures.

mod damage;
mod disk;
mod installing;
mod lossy;
mod moving;
mod starting;
mod upgrading;

use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::{StoreBuilder, Suite};
use openraft::{CommittedLeaderId, EntryPayload, RaftLogReader, RaftSnapshotBuilder, Vote};
use outrider_state::inventory::hosts::HostAttachment;
use outrider_state::{Change, Command};

use crate::log_store::LogStore;
use crate::replica::AppliedState;
use crate::state_machine::StateMachine;
use crate::store::{RaftStore, RaftStoreError};
use crate::{Entry, LogId, StorageError, Types};

struct Builder;

impl StoreBuilder<Types, LogStore, StateMachine, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError> {
        let dir = tempfile::tempdir().expect("a directory");
        let store = open(dir.path());
        Ok((dir, store.log, store.machine))
    }
}

#[test]
fn the_store_keeps_what_openraft_asks_of_it() {
    Suite::test_all(Builder).expect("the suite passes");
}

fn entry(index: u64) -> Entry {
    let attached = HostAttachment {
        host: format!("hv{index}"),
        realm: "r".into(),
        version: "1".into(),
        hypervisor: "hyperv".into(),
        capabilities: None,
        boot_id: index,
        started_ms: 0,
        key: String::new(),
    };
    let command = Command { at_ms: index, change: Change::HostAttached(attached) };
    Entry { log_id: log_id(index), payload: EntryPayload::Normal(command) }
}

fn log_id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1, 1), index)
}

fn open(dir: &std::path::Path) -> RaftStore {
    RaftStore::open(dir, 3).expect("the database opens")
}

#[tokio::test]
async fn log_vote_and_snapshot_survive_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let expected = {
        let mut store = open(dir.path());
        store.log.save_vote(&Vote::new(3, 1)).await.expect("saved");
        store.log.blocking_append((1..=10).map(entry)).await.expect("appended");
        store.log.save_committed(Some(log_id(8))).await.expect("saved");
        store.machine.apply((1..=7).map(entry)).await.expect("applied");
        let snapshot = store.machine.build_snapshot().await.expect("built");
        assert_eq!(snapshot.meta.last_log_id, Some(log_id(7)));
        store.log.purge(log_id(5)).await.expect("purged");
        store.replica.read(Clone::clone)
    };
    let mut store = open(dir.path());
    assert_eq!(store.log.read_vote().await.expect("read"), Some(Vote::new(3, 1)));
    assert_eq!(store.log.read_committed().await.expect("read"), Some(log_id(8)));
    let state = store.log.get_log_state().await.expect("read");
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(log_id(5)), Some(log_id(10))));
    let entries = store.log.try_get_log_entries(..).await.expect("read");
    assert_eq!(entries, (6..=10).map(entry).collect::<Vec<_>>());
    assert_eq!(store.machine.applied_state().await.expect("read").0, Some(log_id(7)));
    assert_eq!(store.replica.read(Clone::clone), expected);
}

#[tokio::test]
async fn a_snapshot_carries_the_whole_state_to_another_member() {
    let (a, b) = (tempfile::tempdir().expect("a"), tempfile::tempdir().expect("b"));
    let (mut from, mut to) = (open(a.path()), open(b.path()));
    from.machine.apply((1..=50).map(entry)).await.expect("applied");
    let snapshot = from.machine.build_snapshot().await.expect("built");
    to.machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await.expect("installed");
    assert_eq!(from.replica.read(Clone::clone), to.replica.read(Clone::clone));
    let kept = to.machine.get_current_snapshot().await.expect("read").expect("there");
    assert_eq!(kept.meta, snapshot.meta);
    drop(to);
    assert_eq!(open(b.path()).replica.read(|s| s.hosts.len()), 50);
}

#[tokio::test]
async fn one_snapshot_stays_on_disk_and_an_older_one_never_takes_its_place() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut store = open(dir.path());
    store.machine.apply((1..=5).map(entry)).await.expect("applied");
    let older = store.machine.build_snapshot().await.expect("built");
    for last in 6..=9 {
        store.machine.apply([entry(last)]).await.expect("applied");
        store.machine.build_snapshot().await.expect("built");
    }
    store.machine.install_snapshot(&older.meta, older.snapshot).await.expect("read");
    let kept = store.machine.get_current_snapshot().await.expect("read").expect("there");
    assert_eq!(kept.meta.last_log_id, Some(log_id(9)));
    let files = std::fs::read_dir(dir.path().join("raft")).expect("a folder");
    let names = files.map(|file| file.expect("an entry").file_name().into_string().expect("text"));
    assert_eq!(names.filter(|name| name.ends_with(".json")).count(), 1);
}

/// The leader has purged its log before the snapshot, so no entries can be compared.
#[tokio::test]
async fn a_snapshot_without_entries_that_are_committed_here_is_refused_and_the_next_start_is_a_new_one()
 {
    let by = |term, index| {
        let log_id = LogId::new(CommittedLeaderId::new(term, 1), index);
        Entry { log_id, ..entry(index) }
    };
    let (a, b) = (tempfile::tempdir().expect("a"), tempfile::tempdir().expect("b"));
    let (mut leader, mut member) = (open(a.path()), open(b.path()));
    leader.machine.apply((0..=5).map(|i| by(1, i))).await.expect("applied");
    member.machine.apply((0..=7).map(|i| by(1, i))).await.expect("applied");
    leader.machine.apply((6..=9).map(|i| by(2, i))).await.expect("applied");
    let snapshot = leader.machine.build_snapshot().await.expect("built");
    let refused = member.machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await;
    refused.expect_err("entries 6 and 7 are others");
    assert_eq!(member.replica.read(|state| state.hosts.len()), 8);
    drop(member);
    let member = open(b.path());
    assert_eq!(member.admission.participation(), crate::admission::Participation::Empty);
    let kept = std::fs::read_dir(b.path()).expect("a folder").map(|e| e.expect("one").file_name());
    assert!(kept.into_iter().any(|n| n.to_string_lossy().starts_with("raft-contradicted-")));
}

#[tokio::test]
async fn a_database_that_was_made_from_a_state_continues_behind_it() {
    let (from, to) = (tempfile::tempdir().expect("a"), tempfile::tempdir().expect("b"));
    {
        let mut store = open(from.path());
        store.log.blocking_append((0..=9).map(entry)).await.expect("appended");
        store.machine.apply((0..=4).map(entry)).await.expect("applied");
        store.machine.build_snapshot().await.expect("built");
    }
    let found = RaftStore::look(from.path()).expect("read");
    assert_eq!((found.applied.last, found.damage), (Some(log_id(9)), None), "with all entries");
    assert_eq!(found.applied.state.hosts.len(), 10);

    let last = Some(LogId::new(CommittedLeaderId::new(1000, 2), 10));
    RaftStore::create(to.path(), AppliedState { last, ..found.applied.clone() }).expect("created");
    let again = RaftStore::create(to.path(), found.applied.clone()).expect_err("one is there");
    assert!(matches!(again, RaftStoreError::Exists { .. }), "{again}");
    let mut store = open(to.path());
    let state = store.log.get_log_state().await.expect("read");
    assert_eq!((state.last_purged_log_id, state.last_log_id), (last, last));
    assert_eq!(store.log.read_vote().await.expect("read"), Some(Vote::new(1000, 2)));
    assert_eq!(store.replica.read(Clone::clone), found.applied.state);
    drop(store);

    assert_eq!(RaftStore::set_aside(to.path(), "replaced").expect("renamed").len(), 2);
    RaftStore::create(to.path(), found.applied).expect("created again");
}
