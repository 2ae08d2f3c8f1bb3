//! Databases of the release that kept Raft in sled: format 1, as it wrote them.

use std::path::Path;
use std::time::{Duration, Instant};

use openraft::storage::RaftLogStorage;
use openraft::{RaftLogReader, Vote};

use super::log_id;
use super::lossy::LossyDisk;
use crate::admission::{Participation, ReturnBounds};
use crate::sled_migration::SledDatabase;
use crate::store::{RaftStore, RaftStoreError};

const HOSTS: u64 = 1500;

/// A member that has a snapshot of its first 1500 entries, has purged the first 1400, and holds ten
/// more.
fn write_old(dir: &Path) {
    let id = |index: u64| format!(r#"{{"leader_id":{{"term":1,"node_id":1}},"index":{index}}}"#);
    let members = r#"{"configs":[[1,2,3]],"nodes":{"1":{"addr":"a:1"},"2":{"addr":"b:1"},"3":{"addr":"c:1"}}}"#;
    let membership = format!(
        r#"{{"log_id":{{"leader_id":{{"term":0,"node_id":0}},"index":0}},"membership":{members}}}"#
    );
    let hosts: Vec<String> = (1..=HOSTS)
        .map(|n| {
            format!(
                r#""hv{n}":{{"realm":"r","version":"0.1.0","hypervisor":"hyperv","boot_id":{n},"up":true,"since_ms":1,"attached_ms":{n}}}"#
            )
        })
        .collect();
    let content = format!(
        r#"{{"last":{},"membership":{membership},"state":{{"hosts":{{{}}}}}}}"#,
        id(HOSTS),
        hosts.join(",")
    );
    let meta = format!(
        r#"{{"last_log_id":{},"last_membership":{membership},"snapshot_id":"1-1-{HOSTS}"}}"#,
        id(HOSTS)
    );
    let db = sled::open(dir.join("db")).expect("a database");
    let tree = |name: &str| db.open_tree(name).expect("a tree");
    let marks = tree("meta");
    for (name, value) in [
        ("format", "1".to_owned()),
        ("vote", r#"{"leader_id":{"term":2,"node_id":3},"committed":true}"#.to_owned()),
        ("purged", id(HOSTS - 100)),
        ("committed", id(HOSTS + 8)),
        ("returning", r#"{"term":2,"last_log":1505}"#.to_owned()),
    ] {
        marks.insert(name, value.as_bytes()).expect("written");
    }
    tree("snapshot").insert("meta", meta.as_bytes()).expect("written");
    tree("snapshot").insert("content", content.as_bytes()).expect("written");
    // The process was killed while purging, between the mark and the removal.
    for index in HOSTS - 105..=HOSTS + 10 {
        let entry = format!(
            r#"{{"log_id":{},"payload":{{"Normal":{{"at_ms":{index},"change":{{"HostAttached":{{"host":"hv{index}","realm":"r","version":"1","hypervisor":"hyperv","boot_id":{index},"started_ms":0,"key":""}}}}}}}}}}"#,
            id(index)
        );
        tree("log").insert(index.to_be_bytes(), entry.as_bytes()).expect("written");
    }
    db.flush().expect("flushed");
}

/// sled releases its lock a moment after its last handle is dropped, without a notification.
fn released<T>(mut open: impl FnMut() -> Result<T, RaftStoreError>) -> Result<T, RaftStoreError> {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        match open() {
            Err(RaftStoreError::Sled { .. }) if Instant::now() < deadline => {
                std::thread::yield_now();
            }
            opened => return opened,
        }
    }
}

async fn assert_moved(dir: &Path, when: &str) {
    let mut store = released(|| RaftStore::open(dir, 3)).expect(when);
    let state = store.log.get_log_state().await.expect("read");
    let ends = (state.last_purged_log_id, state.last_log_id);
    assert_eq!(ends, (Some(log_id(HOSTS - 100)), Some(log_id(HOSTS + 10))), "{when}");
    let entries = store.log.try_get_log_entries(..).await.expect("read");
    assert_eq!(entries.len(), 110, "{when}");
    assert_eq!(entries[109], super::entry(HOSTS + 10), "{when}");
    assert_eq!(store.log.read_vote().await.expect("read"), Some(Vote::new_committed(2, 3)));
    assert_eq!(store.log.read_committed().await.expect("read"), Some(log_id(HOSTS + 8)));
    assert_eq!(store.replica.read(|state| state.hosts.len()), 1500, "{when}");
    let bounds = ReturnBounds { term: 2, last_log: Some(1505) };
    assert_eq!(store.admission.participation(), Participation::Returning(bounds), "{when}");
    drop(store);
    let guard = released(|| SledDatabase::open(&dir.join("db")).map_err(|_| locked(dir)));
    assert!(guard.expect("opens").is_guard().expect("read"), "{when}: only the guard is left");
}

fn locked(dir: &Path) -> RaftStoreError {
    let source = sled::Error::Unsupported("locked".to_owned());
    RaftStoreError::Sled { path: dir.to_owned(), source }
}

#[tokio::test]
async fn a_folder_of_the_release_before_is_moved_over_wherever_a_crash_stopped_that() {
    let dir = tempfile::tempdir().expect("a directory");
    write_old(dir.path());
    assert_moved(dir.path(), "at once").await;
    assert_moved(dir.path(), "at the next start").await;

    let dir = tempfile::tempdir().expect("a directory");
    write_old(dir.path());
    let old =
        released(|| SledDatabase::open(&dir.path().join("db")).map_err(|_| locked(dir.path())));
    old.expect("opens").refuse().expect("written");
    std::fs::create_dir(dir.path().join("raft.new")).expect("made");
    std::fs::write(dir.path().join("raft.new/log-000000000001"), "half").expect("written");
    assert_moved(dir.path(), "after a crash before the new folder was complete").await;

    std::fs::remove_dir_all(dir.path().join("db")).expect("removed");
    write_old(dir.path());
    std::fs::remove_file(dir.path().join("raft/guarded")).expect("removed");
    assert_moved(dir.path(), "after a crash before the old database was emptied").await;
    let left: u64 = sizes(&dir.path().join("db"));
    assert!(left < 1 << 20, "{left} bytes are left of the old database");
}

#[tokio::test]
async fn a_power_cut_while_an_old_folder_is_moved_over_loses_nothing() {
    let old = tempfile::tempdir().expect("a directory");
    write_old(old.path());
    for syncs in 0.. {
        let dir = tempfile::tempdir().expect("a directory");
        copy(&old.path().join("db"), &dir.path().join("db"));
        let disk = LossyDisk::until(syncs, u64::from(syncs));
        let moved = released(|| RaftStore::open_on(&disk.shared(), dir.path(), 3)).map(drop);
        disk.cut();
        assert_moved(dir.path(), &format!("after a power cut at sync {syncs}")).await;
        if moved.is_ok() {
            assert!(syncs > 5, "{syncs}: the move rests on syncs");
            return;
        }
    }
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("made");
    for entry in std::fs::read_dir(from).expect("a folder") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy(&path, &target);
        } else {
            std::fs::copy(&path, &target).expect("copied");
        }
    }
}

fn sizes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).expect("a folder").map(|entry| entry.expect("an entry"));
    let size = |entry: std::fs::DirEntry| match entry.path().is_dir() {
        true => sizes(&entry.path()),
        false => entry.metadata().expect("there").len(),
    };
    entries.map(size).sum()
}

#[tokio::test]
async fn a_lost_folder_is_missed_beside_the_plain_file_and_beside_a_sled_guard() {
    for was_migrated in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        if was_migrated {
            write_old(dir.path());
        }
        drop(released(|| RaftStore::open(dir.path(), 1)).expect("opens"));
        assert_eq!(dir.path().join("db").is_file(), !was_migrated);

        std::fs::remove_dir_all(dir.path().join("raft")).expect("removed");
        let error = released(|| RaftStore::open(dir.path(), 1)).map(drop).expect_err("it had one");
        assert!(matches!(error, RaftStoreError::Damaged(_)), "{error}");
        let error = released(|| RaftStore::look(dir.path())).expect_err("nothing to read");
        assert!(matches!(error, RaftStoreError::Damaged(_)), "{error}");

        let store = released(|| RaftStore::open(dir.path(), 3)).expect("the others rebuild it");
        assert_eq!(store.admission.participation(), Participation::Empty);
        assert!(dir.path().join("db").is_file());
    }
}

#[test]
fn a_database_of_a_later_release_is_refused_and_stays_as_it_is() {
    let dir = tempfile::tempdir().expect("a directory");
    let db = sled::open(dir.path().join("db")).expect("a database");
    db.open_tree("meta").expect("a tree").insert("format", "999").expect("written");
    drop(db);
    let error = released(|| RaftStore::open(dir.path(), 3)).map(drop).expect_err("refused");
    assert!(matches!(error, RaftStoreError::Newer { found: 999, .. }), "{error}");
    assert!(!dir.path().join("raft").exists());
}
