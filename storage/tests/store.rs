//! Tests the store alone: crashes, damage, full and failing disks.

mod cluster;
#[path = "store/crash_disk.rs"]
mod crash_disk;
#[path = "store/hard_disks.rs"]
mod hard_disks;
#[path = "store/other_segments.rs"]
mod other_segments;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use outrider_format::entry::{Name, Provenance};
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, FabricId, JobId, LayoutEpoch, NodeIncarnation, PgId};
use outrider_proto::record::Record;
use outrider_storage::{Append, IndexKind, OpenError, Store, StoreConfig, StoreError};

use cluster::{corrupt, record};
use crash_disk::CrashDisk;

fn config(index: IndexKind) -> StoreConfig {
    StoreConfig {
        segment_size: 64 << 10,
        min_free: 0,
        index,
        ..StoreConfig::new(FabricId::from_bytes([7; 16]), "s1")
    }
}

fn append(record: Record) -> Append {
    let provenance = Provenance {
        layout_epoch: LayoutEpoch(1),
        incarnation: NodeIncarnation(1),
        job: JobId::from_bytes([1; 16]),
        pg: PgId(0),
    };
    Append { provenance, record }
}

async fn put(store: &Store, numbers: std::ops::Range<u32>) -> Vec<ChunkId> {
    let records: Vec<_> = numbers.map(record).collect();
    let ids = records.iter().map(Record::id).collect();
    store.append(records.into_iter().map(append).collect()).await.expect("taken");
    ids
}

fn all_there(store: &Store, ids: &[ChunkId]) -> bool {
    ids.iter().all(|id| store.contains(id).expect("asked"))
}

#[tokio::test]
async fn an_id_is_known_only_after_its_bytes_are_synced_and_a_crash_takes_only_the_rest() {
    for index in [IndexKind::Disk, IndexKind::Memory] {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = CrashDisk::default();
        let open = || Store::open_on(dir.path(), config(index), Arc::new(disk.clone()));
        let store = open().expect("opened");
        let first = put(&store, 0..20).await;
        let before = disk.syncs.load(Ordering::SeqCst);
        assert!(!store.contains(&first[19]).expect("asked"), "known before it is durable");
        store.sync().await.expect("synced");
        assert!(disk.syncs.load(Ordering::SeqCst) > before, "no sync, no promise");
        assert!(all_there(&store, &first));
        let second = put(&store, 20..21).await;
        // Makes syncs fail, because the store's thread would otherwise sync at its end, which does
        // not happen in a power failure.
        disk.fail_syncs(Some(io::ErrorKind::Other));
        store.close();
        disk.fail_syncs(None);
        disk.crash(&dir.path().join("segments"));
        let store = open().expect("recovered");
        assert!(all_there(&store, &first), "{index:?}");
        assert!(second.iter().all(|id| !store.contains(id).expect("asked")), "claimed, but gone");
        assert_eq!(store.status().damaged, 0);
        for id in &first {
            assert!(store.get(*id).await.expect("asked").is_some());
        }
        put(&store, 20..21).await;
        store.sync().await.expect("synced");
        assert!(all_there(&store, &second));
    }
}

/// Otherwise, receipts from before would cover data that no longer exists.
#[test]
fn a_folder_that_was_emptied_or_set_back_is_another_incarnation() {
    let dir = tempfile::tempdir().expect("a directory");
    let folder = dir.path().join("store");
    let file = folder.join("incarnation");
    let open = || Store::open(&folder, config(IndexKind::Memory)).expect("opened").incarnation();
    let first = open();
    let snapshot = std::fs::read(&file).expect("written");
    let second = open();
    let later = || {
        let mut now = std::time::SystemTime::now();
        let reached = std::time::UNIX_EPOCH + std::time::Duration::from_millis(second.0 + 1);
        while now < reached {
            std::thread::yield_now();
            now = std::time::SystemTime::now();
        }
    };
    later();
    std::fs::remove_dir_all(&folder).expect("emptied");
    let emptied = open();
    assert!(first < second && second < emptied, "{first:?} {second:?} {emptied:?}");
    std::fs::write(&file, snapshot).expect("set back");
    let set_back = open();
    assert!(set_back > second, "{set_back:?}");
    // The clock is behind the last incarnation, so it cannot tell a folder that was set back.
    let ahead = u64::MAX / 2;
    let [one, other] = [(); 2].map(|()| {
        std::fs::write(&file, ahead.to_string()).expect("written");
        open().0
    });
    assert!(one > ahead && other > ahead && one != other, "{one} {other}");
}

#[tokio::test]
async fn a_lost_index_is_rebuilt_with_the_same_answers_and_incarnations_grow() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(dir.path(), config(IndexKind::Disk)).expect("opened");
    let ids = put(&store, 0..60).await;
    let name = Name { space: Space::Journal as u8, key: vec![5; 20], fence: 3 };
    store.put_named(name.clone(), append(record(1)).provenance, journal()).await.expect("kept");
    store.sync().await.expect("synced");
    let (incarnation, status) = (store.incarnation(), store.status());
    assert!(status.segments > 3, "several were sealed: {status:?}");
    store.close();
    std::fs::remove_dir_all(dir.path().join("tables")).expect("removed");
    let store = Store::open(dir.path(), config(IndexKind::Disk)).expect("rebuilt");
    assert!(store.incarnation() > incarnation, "grows with each start");
    assert!(all_there(&store, &ids));
    assert_eq!(store.status().chunks, 60);
    let named = store.list_named(Space::Journal, &[5; 16]).expect("listed");
    assert_eq!((named.len(), named[0].fence), (1, 3));
    assert!(store.get_named(Space::Journal, &named[0]).await.is_some());
    let stale = Name { fence: 2, ..name };
    let refused = store.put_named(stale, append(record(1)).provenance, journal()).await;
    assert_eq!(refused, Err(StoreError::Fenced { seen: 3, given: 2 }), "fences survive, too");
}

/// A GC run would take the chunks of roots that are not in the table for garbage.
#[tokio::test]
async fn names_and_chunks_come_back_whichever_of_their_tables_is_lost_or_damaged() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = StoreConfig { segment_size: 1, ..config(IndexKind::Disk) };
    let open = || Store::open(dir.path(), config.clone()).expect("opened");
    let store = open();
    let ids = put(&store, 0..3).await;
    for n in 0..3 {
        let name = Name { space: Space::Journal as u8, key: vec![n; 20], fence: 3 };
        store.put_named(name, append(record(1)).provenance, journal()).await.expect("kept");
    }
    store.close();
    open().close();
    for harmed in ["tables", "index", "index/version", "index/damaged", "index/0.jnl"] {
        let path = dir.path().join(harmed);
        std::fs::remove_dir_all(&path).or_else(|_| std::fs::write(&path, "?")).expect("harmed");
        let store = open();
        assert!(all_there(&store, &ids) && store.status().chunks == 3, "{harmed}");
        assert_eq!(store.list_named(Space::Journal, &[]).expect("listed").len(), 3, "{harmed}");
    }
}

/// After a power cut, the table of names may be older than the index.
#[tokio::test]
async fn a_name_goes_with_its_segment_even_if_the_index_does_not_know_that_segment() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || Store::open(dir.path(), config(IndexKind::Disk)).expect("opened");
    let store = open();
    let name = Name { space: Space::Journal as u8, key: vec![5; 20], fence: 3 };
    store.put_named(name, append(record(1)).provenance, journal()).await.expect("kept");
    store.close();
    std::fs::remove_file(newest(dir.path(), "open")).expect("removed");
    std::fs::remove_dir_all(dir.path().join("index")).expect("removed");
    assert_eq!(open().list_named(Space::Journal, &[]).expect("listed"), []);
}

fn journal() -> Record {
    use outrider_proto::ids::{CheckpointId, LeaseEpoch};
    use outrider_proto::journal::{JournalClear, JournalEntry};
    let clear = JournalClear {
        sequence: 1,
        job: JobId::from_bytes([5; 16]),
        checkpoint: CheckpointId::from_bytes([6; 16]),
        lease_epoch: LeaseEpoch(3),
    };
    JournalEntry::Leaves(vec![]).seal(&cluster::sealer(), &clear).expect("sealed")
}

fn newest(dir: &Path, extension: &str) -> PathBuf {
    let mut files: Vec<_> = std::fs::read_dir(dir.join("segments"))
        .expect("a folder")
        .map(|e| e.expect("an entry").path())
        .filter(|p| p.extension().is_some_and(|e| e == extension))
        .collect();
    files.sort();
    files.pop().expect("there is one")
}

#[tokio::test]
async fn a_torn_tail_is_cut_and_damage_below_the_watermark_is_reported() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(dir.path(), config(IndexKind::Disk)).expect("opened");
    let ids = put(&store, 0..4).await;
    store.sync().await.expect("synced");
    store.close();
    let path = newest(dir.path(), "open");
    let whole = std::fs::read(&path).expect("read");
    std::fs::write(&path, [whole.as_slice(), b"OSR1 torn"].concat()).expect("written");
    let store = Store::open(dir.path(), config(IndexKind::Disk)).expect("opened");
    assert_eq!(store.status().damaged, 0);
    store.close();
    assert_eq!(std::fs::metadata(&path).expect("there").len(), whole.len() as u64);

    let mut bytes = whole.clone();
    bytes[400] ^= 1;
    std::fs::write(&path, &bytes).expect("written");
    let store = Store::open(dir.path(), config(IndexKind::Disk)).expect("opened");
    assert_eq!(store.status().damaged, 1);
    assert!(!store.contains(&ids[0]).expect("asked"), "damaged bytes are not answered with yes");
    assert!(all_there(&store, &ids[1..]));
    put(&store, 0..1).await;
    store.sync().await.expect("synced");
    assert!(store.get(ids[0]).await.expect("asked").is_some(), "sent again, it is there again");
    store.close();
    assert!(std::fs::metadata(&path).expect("there").len() >= whole.len() as u64, "never cut");
}

#[tokio::test]
async fn a_full_disk_is_a_refusal_and_costs_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let disk = CrashDisk::default();
    let store = Store::open_on(dir.path(), config(IndexKind::Memory), Arc::new(disk.clone()));
    let store = store.expect("opened");
    let first = put(&store, 0..3).await;
    disk.full.store(true, Ordering::SeqCst);
    let refused = store.append(vec![append(record(3))]).await;
    assert!(matches!(refused, Err(StoreError::Full { .. })), "{refused:?}");
    disk.full.store(false, Ordering::SeqCst);
    let second = put(&store, 3..6).await;
    store.sync().await.expect("synced");
    assert!(all_there(&store, &first) && all_there(&store, &second));
    store.close();
    let store = Store::open(dir.path(), config(IndexKind::Memory)).expect("opened");
    assert!(all_there(&store, &first) && all_there(&store, &second));
    assert_eq!(store.status().damaged, 0);
}

#[tokio::test]
async fn a_bad_last_block_ends_its_segment_and_not_the_writes_of_the_node() {
    for index in [IndexKind::Disk, IndexKind::Memory] {
        let dir = tempfile::tempdir().expect("a folder");
        let disk = CrashDisk::default();
        let store = Store::open_on(dir.path(), config(index), Arc::new(disk.clone()));
        let store = store.expect("opened");
        let mut ids = put(&store, 0..2).await;
        store.sync().await.expect("synced");
        ids.extend(put(&store, 2..3).await);

        let bad_segment = newest(dir.path(), "open");
        disk.bad_tails.lock().push(bad_segment.clone());
        ids.extend(put(&store, 3..6).await);
        store.sync().await.expect("synced");
        assert!(all_there(&store, &ids) && !bad_segment.exists());

        store.close();
        disk.crash(&dir.path().join("segments"));
        let store = Store::open(dir.path(), config(index)).expect("opened");
        for id in ids {
            assert!(store.get(id).await.expect("asked").is_some(), "{index:?}");
        }
    }
}

#[tokio::test]
async fn a_node_stores_no_more_than_its_quota() {
    let dir = tempfile::tempdir().expect("a folder");
    let config = StoreConfig { quota: 20_000, ..config(IndexKind::Memory) };
    let store = Store::open(dir.path(), config).expect("opens");
    let mut taken = 0;
    let refused = loop {
        match store.append(vec![append(record(taken))]).await {
            Ok(_) => taken += 1,
            Err(refused) => break refused,
        }
    };
    assert!(matches!(refused, StoreError::Full { .. }) && taken > 0, "{refused} after {taken}");
    let status = store.status();
    assert!(status.full && status.stored_bytes <= 20_000, "{status:?}");
    assert_eq!(status.free_bytes, 20_000 - status.stored_bytes);
}

#[tokio::test]
async fn a_failed_sync_is_never_tried_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let disk = CrashDisk::default();
    let store = Store::open_on(dir.path(), config(IndexKind::Memory), Arc::new(disk.clone()));
    let store = store.expect("opened");
    let ids = put(&store, 0..3).await;
    disk.fail_syncs(Some(io::ErrorKind::Other));
    assert!(matches!(store.sync().await, Err(StoreError::Failed { .. })));
    disk.fail_syncs(None);
    assert!(matches!(store.sync().await, Err(StoreError::Failed { .. })), "it worked, as if");
    assert!(!store.awaits_space(), "a failing disk is left to the operator");
    let more = store.append(vec![append(record(9))]).await;
    assert!(matches!(more, Err(StoreError::Failed { .. })));
    assert!(ids.iter().all(|id| !store.contains(id).expect("asked")));
}

/// Sealing also syncs. If that fails, the error is reported only once, regardless of its type.
#[tokio::test]
async fn space_that_a_sync_lacks_is_a_failed_sync() {
    for kind in [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded] {
        // The first append creates a segment, and the ninth one seals it.
        for before in [0, 7] {
            let dir = tempfile::tempdir().expect("a directory");
            let disk = CrashDisk::default();
            let open =
                || Store::open_on(dir.path(), config(IndexKind::Memory), Arc::new(disk.clone()));
            let store = open().expect("opened");
            let ids = put(&store, 0..before).await;
            disk.fail_syncs(Some(kind));
            let refused = store.append(vec![append(record(9))]).await;
            assert!(matches!(refused, Err(StoreError::Failed { .. })), "{before}: {refused:?}");
            assert!(store.awaits_space(), "its node reopens it when there is space");
            disk.fail_syncs(None);
            let synced = store.sync().await;
            assert!(matches!(synced, Err(StoreError::Failed { .. })), "it worked, as if");
            assert!(ids.iter().all(|id| !store.contains(id).expect("asked")));
        }
    }
}

/// After a failed write, the system no longer tries to write the data, but still returns it to
/// readers.
#[tokio::test]
async fn bytes_that_a_failed_sync_left_in_memory_are_on_the_disk_before_a_restart_answers_for_them()
{
    // With eight more records, the sync that fails is the one for sealing, and the footer can also
    // be read.
    for more in [3, 8] {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = CrashDisk::default();
        let open = || Store::open_on(dir.path(), config(IndexKind::Memory), Arc::new(disk.clone()));
        let store = open().expect("opened");
        let mut ids = put(&store, 0..2).await;
        store.sync().await.expect("synced");
        disk.fail_syncs(Some(io::ErrorKind::Other));
        let records: Vec<_> = (2..2 + more).map(record).collect();
        ids.extend(records.iter().map(Record::id));
        let appended = store.append(records.into_iter().map(append).collect()).await;
        assert_eq!(appended.is_err(), more == 8, "{appended:?}");
        assert!(matches!(store.sync().await, Err(StoreError::Failed { .. })));
        store.close();
        disk.fail_syncs(None);

        let store = open().expect("started again");
        let claimed: Vec<_> =
            ids.into_iter().filter(|id| store.contains(id).expect("asked")).collect();
        assert!(claimed.len() > 2, "the test is about what was not synced before");
        store.close();
        disk.crash(&dir.path().join("segments"));
        let store = open().expect("started after a power cut");
        assert_eq!(store.status().damaged, 0, "{more}");
        for id in &claimed {
            assert!(store.get(*id).await.expect("asked").is_some(), "{more}: it was answered for");
        }
    }
}

#[tokio::test]
async fn without_watermarks_damage_costs_the_damaged_record_only() {
    for lose in [|p: &Path| std::fs::remove_file(p), |p: &Path| std::fs::write(p, [7; 8192])] {
        let dir = tempfile::tempdir().expect("a directory");
        let open = || Store::open(dir.path(), config(IndexKind::Disk)).expect("opened");
        let store = open();
        let ids = put(&store, 0..4).await;
        store.sync().await.expect("synced");
        store.close();
        let path = newest(dir.path(), "open");
        let mut bytes = std::fs::read(&path).expect("read");
        let whole = bytes.len();
        bytes[400] ^= 1;
        // Data left by a crash whose length is not a multiple of eight. The next record must start
        // at an aligned offset.
        bytes.extend_from_slice(b"OSR1 torn");
        std::fs::write(&path, &bytes).expect("written");
        lose(&dir.path().join("segments/WATERMARKS")).expect("lost");

        let store = open();
        assert!(store.status().damaged > 0);
        assert!(!store.contains(&ids[0]).expect("asked"));
        assert!(all_there(&store, &ids[1..]), "they were durable");
        assert!(std::fs::metadata(&path).expect("there").len() >= whole as u64, "never cut");
        let more = put(&store, 4..6).await;
        store.sync().await.expect("synced");
        store.close();
        let store = open();
        assert!(all_there(&store, &ids[1..]) && all_there(&store, &more));
        for id in ids[1..].iter().chain(&more) {
            assert!(store.get(*id).await.expect("asked").is_some());
        }
    }
}

#[tokio::test]
async fn a_corrupt_record_is_dropped_counted_once_and_accepted_again() {
    for index in [IndexKind::Disk, IndexKind::Memory] {
        let dir = tempfile::tempdir().expect("a directory");
        let open = || Store::open(dir.path(), config(index)).expect("opened");
        let store = open();
        let ids = put(&store, 0..20).await;
        store.sync().await.expect("synced");
        assert!(store.status().segments > 2, "the first ones are sealed");
        corrupt(dir.path(), &record(0));
        corrupt(dir.path(), &record(1));
        assert!(store.get(ids[0]).await.expect("asked").is_none());
        assert!(store.get(ids[0]).await.expect("asked").is_none());
        assert_eq!(store.status().damaged, 1, "once");
        assert_eq!(store.status().chunks, 19);
        assert!(!store.contains(&ids[0]).expect("asked"), "no answer for bytes that are not there");
        let listed = store.list(ChunkId::HOLE, ChunkId([255; 32]), 100).expect("listed");
        assert!(!listed.contains(&ids[0]) && listed.len() == 19);
        put(&store, 0..1).await;
        store.sync().await.expect("synced");
        assert!(store.get(ids[0]).await.expect("asked").is_some(), "{index:?}: sent again");
        // The damage was found, and the record was not sent again before the restart.
        assert!(store.get(ids[1]).await.expect("asked").is_none());
        store.close();

        let store = open();
        assert!(store.get(ids[0]).await.expect("asked").is_some(), "{index:?}: the good copy");
        // The footer of the segment still lists the record, so the first read detects the damage
        // again.
        assert!(store.get(ids[1]).await.expect("asked").is_none());
        assert!(!store.contains(&ids[1]).expect("asked"));
        put(&store, 1..2).await;
        store.sync().await.expect("synced");
        for id in &ids {
            assert!(store.get(*id).await.expect("asked").is_some());
        }
    }
}

#[tokio::test]
async fn records_that_are_read_together_keep_their_order_and_a_corrupt_one_fails_alone() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(dir.path(), config(IndexKind::Memory)).expect("opened");
    put(&store, 0..20).await;
    store.sync().await.expect("synced");
    corrupt(dir.path(), &record(2));
    // Backwards, across segments, with a gap, one record twice, and one that was never stored.
    let numbers: Vec<u32> = (0..20).rev().filter(|n| *n != 9).chain([11, 99]).collect();
    let ids: Vec<_> = numbers.iter().map(|n| record(*n).id()).collect();
    let found = store.get_all(&ids).await.expect("asked");
    let found: Vec<_> = found.iter().map(|record| record.as_ref().map(Record::id)).collect();
    let expected = numbers.iter().zip(ids).map(|(n, id)| (![2, 99].contains(n)).then_some(id));
    assert_eq!(found, expected.collect::<Vec<_>>());
    assert_eq!((store.status().damaged, store.status().chunks), (1, 19));
}

#[tokio::test]
async fn a_corrupt_named_record_is_accepted_again_and_its_fence_stays() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(dir.path(), config(IndexKind::Disk)).expect("opened");
    let provenance = append(record(1)).provenance;
    let name = Name { space: Space::Journal as u8, key: vec![5; 20], fence: 3 };
    let entry = journal();
    store.put_named(name.clone(), provenance, entry.clone()).await.expect("kept");
    corrupt(dir.path(), &entry);
    let find = || store.find_named(Space::Journal, &[5; 20]).expect("asked");
    let found = find().expect("not read yet");
    assert!(store.get_named(Space::Journal, &found).await.is_none());
    assert!(store.get_named(Space::Journal, &found).await.is_none());
    assert_eq!((find(), store.status().damaged), (None, 1));
    let stale = Name { fence: 2, ..name.clone() };
    let refused = store.put_named(stale, provenance, entry.clone()).await;
    assert_eq!(refused, Err(StoreError::Fenced { seen: 3, given: 2 }));
    store.put_named(name, provenance, entry).await.expect("kept again");
    let found = find().expect("there again");
    assert!(store.get_named(Space::Journal, &found).await.is_some());
}

#[tokio::test]
async fn names_are_listed_page_by_page_and_only_of_their_space() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(dir.path(), config(IndexKind::Memory)).expect("opened");
    let provenance = append(record(1)).provenance;
    for (space, keys) in [(Space::Root, 1..=2u8), (Space::Journal, 3..=7), (Space::State, 8..=9)] {
        for n in keys {
            let name = Name { space: space as u8, key: vec![n; 20], fence: u64::from(n) };
            store.put_named(name, provenance, journal()).await.expect("kept");
        }
    }
    let mut pages = Vec::new();
    let mut after = Vec::new();
    loop {
        let page = store.list_names(Space::Journal, &after, 2).expect("listed");
        let Some(last) = page.last() else { break };
        after = last.key.clone();
        pages.push(page.iter().map(|name| (name.key[0], name.fence)).collect::<Vec<_>>());
    }
    assert_eq!(pages, [vec![(3, 3), (4, 4)], vec![(5, 5), (6, 6)], vec![(7, 7)]]);
}

#[tokio::test]
async fn another_nodes_folder_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(dir.path(), config(IndexKind::Memory)).expect("opened");
    let second = Store::open(dir.path(), config(IndexKind::Memory));
    assert!(matches!(second, Err(OpenError::Fs(_))), "two stores on one folder");
    put(&store, 0..1).await;
    store.close();
    let other = StoreConfig { node: "s2".into(), ..config(IndexKind::Memory) };
    assert!(matches!(Store::open(dir.path(), other), Err(OpenError::Foreign { .. })));
}
