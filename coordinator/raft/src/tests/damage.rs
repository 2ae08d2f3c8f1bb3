//! Files that were changed or truncated while no coordinator was running.

use std::path::{Path, PathBuf};

use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{RaftLogReader, RaftSnapshotBuilder, Vote};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{entry, log_id, open};
use crate::admission::Participation;
use crate::store::{RaftStore, RaftStoreError};

/// A closed folder with a vote, a snapshot of 30 entries, and 40 entries after the 20 that were
/// purged.
async fn fill(dir: &Path) {
    let mut store = open(dir);
    store.log.save_vote(&Vote::new(3, 1)).await.expect("saved");
    for index in 0..60 {
        if index == 50 {
            store.machine.apply((0..30).map(entry)).await.expect("applied");
            store.machine.build_snapshot().await.expect("built");
            store.log.purge(log_id(19)).await.expect("purged");
        }
        store.log.blocking_append([entry(index)]).await.expect("appended");
    }
}

async fn is_intact(store: &mut RaftStore) -> bool {
    let entries = store.log.try_get_log_entries(..).await.expect("read");
    entries == (20..60).map(entry).collect::<Vec<_>>()
        && store.log.read_vote().await.expect("read") == Some(Vote::new(3, 1))
        && store.replica.read(|state| state.hosts.len()) == 30
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(dir.join("raft")).expect("a folder");
    let mut files: Vec<_> = files.map(|file| file.expect("an entry").path()).collect();
    files.sort();
    files
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to.join("raft")).expect("made");
    for file in files(from) {
        std::fs::copy(&file, to.join("raft").join(file.file_name().expect("a name")))
            .expect("copied");
    }
}

/// Opens a folder after it was changed. Returns true if it opens as intact. Otherwise the damage
/// must be reported, and the member must not vote.
async fn judge(dir: &Path, what: &str) -> bool {
    if let Err(error) = RaftStore::open(dir, 1) {
        assert!(matches!(error, RaftStoreError::Damaged(_)), "{what}: {error}");
        assert!(error.to_string().contains("coordinator force-new"), "{error}");
        // If there are other members, they refill this one, and the damaged files are kept.
        let store = open(dir);
        assert_eq!(store.admission.participation(), Participation::Empty, "{what}");
        assert!(store.admission.votes().is_err(), "{what}");
        let names = std::fs::read_dir(dir).expect("a folder");
        let mut names =
            names.map(|e| e.expect("an entry").file_name().into_string().expect("text"));
        assert!(names.any(|name| name.starts_with("raft-damaged-")), "{what}");
        return false;
    }
    assert!(is_intact(&mut open(dir)).await, "{what}: another log was taken for the intact one");
    true
}

#[tokio::test]
async fn one_changed_byte_never_makes_a_shorter_log() {
    let intact = tempfile::tempdir().expect("a directory");
    fill(intact.path()).await;
    let (mut random, mut noticed) = (StdRng::seed_from_u64(6), 0);
    for round in 0..80 {
        let dir = tempfile::tempdir().expect("a directory");
        copy(intact.path(), dir.path());
        let files = files(dir.path());
        let file = &files[random.random_range(0..files.len())];
        let mut bytes = std::fs::read(file).expect("read");
        if bytes.is_empty() {
            continue;
        }
        let at = random.random_range(0..bytes.len());
        bytes[at] ^= 1 << random.random_range(0..8);
        std::fs::write(file, bytes).expect("written");
        let what = format!("round {round}, byte {at} of {}", file.display());
        noticed += u32::from(!judge(dir.path(), &what).await);
    }
    assert!(noticed > 30, "{noticed}: only unused bytes and the older mark change nothing");
}

#[tokio::test]
async fn a_file_that_was_cut_or_is_missing_is_damage_and_no_torn_end() {
    let intact = tempfile::tempdir().expect("a directory");
    fill(intact.path()).await;
    for file in files(intact.path()) {
        let name = file.file_name().expect("a name").to_str().expect("text").to_owned();
        let bytes = std::fs::read(&file).expect("read");
        for left in [None, Some(0), Some(bytes.len() / 2), Some(bytes.len().saturating_sub(1))] {
            let dir = tempfile::tempdir().expect("a directory");
            copy(intact.path(), dir.path());
            let path = dir.path().join("raft").join(&name);
            match left {
                None => std::fs::remove_file(&path).expect("removed"),
                Some(len) => std::fs::write(&path, &bytes[..len]).expect("written"),
            }
            let opened = judge(dir.path(), &format!("{name} with {left:?} bytes")).await;
            // A missing `guarded` file is created again, and half of the mark file still holds one
            // mark.
            assert!(!opened || name == "guarded" || name == "mark", "{name} with {left:?} bytes");
        }
    }
}

#[tokio::test]
async fn what_can_be_read_of_a_damaged_folder_is_shown_and_nothing_is_changed() {
    let dir = tempfile::tempdir().expect("a directory");
    fill(dir.path()).await;
    let last = files(dir.path()).into_iter().rfind(|f| f.to_string_lossy().contains("log-"));
    let last = last.expect("a log");
    let bytes = std::fs::read(&last).expect("read");
    std::fs::write(&last, &bytes[..bytes.len() - 1]).expect("written");
    let found = RaftStore::look(dir.path()).expect("read");
    assert_eq!((found.applied.last, found.applied.state.hosts.len()), (Some(log_id(58)), 59));
    assert_eq!(found.vote, Some(Vote::new(3, 1)));
    assert_eq!(found.damage.expect("noticed").path, last);
    assert_eq!(std::fs::read(&last).expect("read").len(), bytes.len() - 1);
}
