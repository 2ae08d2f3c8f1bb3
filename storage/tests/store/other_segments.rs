//! The tables answer for the segment files that are there now, whichever they have seen before.

use std::ops::Range;

use outrider_storage::store::ReopenReason;

use super::*;

fn open(dir: &Path) -> Store {
    Store::open(dir, config(IndexKind::Disk)).expect("opened")
}

/// One start, which stores these records, and a name that ends with the first number.
async fn store(dir: &Path, numbers: Range<u8>) {
    let store = open(dir);
    put(&store, numbers.start.into()..numbers.end.into()).await;
    let name = Name { space: Space::Journal as u8, key: vec![numbers.start], fence: 3 };
    store.put_named(name, append(record(1)).provenance, journal()).await.expect("kept");
}

async fn assert_holds(dir: &Path, starts: &[&Range<u8>]) {
    let store = open(dir);
    for n in 0..120_u8 {
        let (id, is_stored) =
            (record(n.into()).id(), starts.iter().any(|start| start.contains(&n)));
        assert_eq!(store.contains(&id), Ok(is_stored), "record {n}");
        assert_eq!(store.get(id).await.expect("asked").is_some(), is_stored, "record {n}");
    }
    let names = store.list_named(Space::Journal, &[]).expect("listed");
    assert!(
        names.iter().map(|name| name.key[0]).eq(starts.iter().map(|start| start.start)),
        "{names:?}"
    );
    assert_eq!(store.status().damaged, 0);
}

fn swap(dir: &Path, part: &str) {
    std::fs::create_dir_all(dir.join("other")).expect("created");
    for (from, to) in [(part, "moving"), ("other", part), ("moving", "other")] {
        std::fs::rename(dir.join(from), dir.join(to)).expect("renamed");
    }
}

#[tokio::test]
async fn segments_that_return_are_not_taken_for_others_with_their_numbers() {
    for (old, meanwhile) in [(0..40, 60..100), (0..40, 60..62), (0..2, 60..100)] {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        store(dir, old.clone()).await;
        swap(dir, "segments");
        store(dir, meanwhile.clone()).await;
        for held in [old, meanwhile] {
            swap(dir, "segments");
            assert_holds(dir, &[&held]).await;
        }
    }
}

#[tokio::test]
async fn two_copies_of_a_disk_that_have_grown_apart_are_told_apart() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    store(dir, 0..2).await;
    std::fs::create_dir(dir.join("other")).expect("created");
    for file in std::fs::read_dir(dir.join("segments")).expect("a folder").flatten() {
        std::fs::copy(file.path(), dir.join("other").join(file.file_name())).expect("copied");
    }
    store(dir, 10..50).await;
    swap(dir, "segments");
    store(dir, 60..100).await;
    swap(dir, "segments");
    assert_holds(dir, &[&(0..2), &(10..50)]).await;
}

/// A record that has left the index shows whether the index was rebuilt.
#[tokio::test]
async fn an_index_is_kept_across_starts_unless_it_has_missed_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    store(dir, 0..40).await;
    let (first, id) = (dir.join("segments/000000000001.seg"), record(0).id());
    flip(&first, 400);
    assert!(open(dir).get(id).await.expect("asked").is_none());
    flip(&first, 400);
    store(dir, 40..80).await;
    assert_eq!(open(dir).contains(&id), Ok(false));
    swap(dir, "index");
    assert_eq!(open(dir).contains(&id), Ok(true), "a backup may rely on this");
    swap(dir, "index");
    assert_holds(dir, &[&(0..40), &(40..80)]).await;
}

#[tokio::test]
async fn a_rebuild_keeps_the_records_behind_a_damaged_header() {
    let dir = tempfile::tempdir().expect("a directory");
    store(dir.path(), 0..40).await;
    flip(&newest(dir.path(), "seg"), 10);
    swap(dir.path(), "index");
    assert_eq!(open(dir.path()).status().chunks, 40);
}

#[tokio::test]
async fn a_running_store_writes_nothing_to_a_disk_that_is_mounted_over_its_segments() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    store(dir, 0..2).await;
    swap(dir, "segments");
    let running = Arc::new(open(dir));
    swap(dir, "segments");
    assert!(running.append(vec![append(record(9))]).await.is_err());
    assert_eq!(running.watch_disk().await, ReopenReason::FolderChanged);
    drop(running);
    assert_holds(dir, &[&(0..2)]).await;
}

fn flip(path: &Path, offset: usize) {
    let mut bytes = std::fs::read(path).expect("read");
    bytes[offset] ^= 1;
    std::fs::write(path, bytes).expect("written");
}
