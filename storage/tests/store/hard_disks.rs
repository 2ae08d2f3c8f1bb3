//! Read-ahead, and the index on another disk.

use outrider_storage::DiskType;

use super::*;

#[tokio::test]
async fn announced_records_cost_a_hard_disk_one_seek_a_segment_and_corruption_is_found() {
    for disk_type in [DiskType::Hdd, DiskType::Ssd] {
        let dir = tempfile::tempdir().expect("a directory");
        let config = StoreConfig { disk_type: Some(disk_type), ..config(IndexKind::Memory) };
        let store = Store::open(dir.path(), config).expect("opened");
        let mut ids = put(&store, 0..20).await;
        store.sync().await.expect("synced");
        corrupt(dir.path(), &record(2));
        ids.reverse();
        store.read_ahead(ids.clone()).await;
        let ahead = store.status();
        let is_hdd = disk_type == DiskType::Hdd;
        assert_eq!(ahead.reads.seeks, if is_hdd { ahead.segments } else { 0 });
        for id in ids.iter().filter(|id| **id != record(2).id()) {
            let found = store.get_all(&[*id]).await.expect("asked");
            assert_eq!(found[0].as_ref().map(Record::id), Some(*id));
        }
        assert_eq!(store.status().reads == ahead.reads, is_hdd);
        assert_eq!(store.get_all(&[record(2).id()]).await.expect("asked"), [None]);
        assert_eq!((store.status().damaged, store.status().chunks), (1, 19));
    }
}

#[tokio::test]
async fn an_index_on_another_disk_never_answers_for_other_segments() {
    let [dir, other, fast] = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
    let open = |dir: &tempfile::TempDir, is_separate: bool, start: u64| {
        let index_dir = is_separate.then(|| fast.path().to_owned());
        // Two folders that start within a millisecond would get the same incarnation.
        let registered_incarnation = NodeIncarnation(start << 48);
        let config = StoreConfig { index_dir, registered_incarnation, ..config(IndexKind::Disk) };
        Store::open(dir.path(), config)
    };
    let mut stored = Vec::new();
    for (start, is_separate) in (1_u32..).zip([false, true, true, false, true]) {
        let store = open(&dir, is_separate, u64::from(start)).expect("opened");
        assert_eq!(dir.path().join("index").exists(), !is_separate);
        assert!(all_there(&store, &stored));
        stored.extend(put(&store, start * 20..start * 20 + 20).await);
        store.sync().await.expect("synced");
        assert_eq!(open(&other, true, 0).is_err(), is_separate, "one process at a time");
    }
    // The data disk was not mounted for one start, and segments of the same numbers were written.
    let store = open(&other, true, 6).expect("opened");
    let elsewhere = put(&store, 200..300).await;
    store.sync().await.expect("synced");
    drop(store);
    let store = open(&dir, true, 7).expect("opened");
    assert!(all_there(&store, &stored));
    assert!(!elsewhere.iter().any(|id| store.contains(id).expect("asked")));
}
