//! A real store on a disk with bad sectors.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use outrider_format::entry::Provenance;
use outrider_format::fsck::{self, Verdict};
use outrider_proto::ids::{
    DomainId, FabricId, JobId, KeyEpoch, LayoutEpoch, NodeIncarnation, PgId, WriterId,
};
use outrider_proto::record::{Kind, Record};
use outrider_proto::seal::{DomainKeys, Key32, Sealer};

use super::*;
use crate::index::{Batch, IndexError, MemoryTable, Row, Table};
use crate::losses::LossState;
use crate::segment::bad_sectors::BadSectors;
use crate::store::{Append, IndexKind, StoreConfig};

/// They fill one segment and most of a second one, which stays open.
const RECORDS: u32 = 5;

fn record(number: u32) -> Record {
    let keys = DomainKeys {
        domain: DomainId::from_bytes([1; 16]),
        id_key: Key32([2; 32]),
        data_keys: [(KeyEpoch(1), Key32([3; 32]))].into(),
        current: KeyEpoch(1),
    };
    let sealer = Sealer::new(Arc::new(keys), WriterId([4; 16]));
    let mut plain = vec![0; 9000];
    blake3::Hasher::new().update(&number.to_le_bytes()).finalize_xof().fill(&mut plain);
    sealer.seal(Kind::Data, sealer.chunk_id(&plain), &[], &plain).expect("sealed")
}

async fn put(store: &Store, number: u32) -> Location {
    let provenance = Provenance {
        layout_epoch: LayoutEpoch(1),
        incarnation: NodeIncarnation(1),
        job: JobId::from_bytes([1; 16]),
        pg: PgId(0),
    };
    store.append(vec![Append { provenance, record: record(number) }]).await.expect("taken");
    store.sync().await.expect("synced");
    store.place(&record(number).id()).expect("asked").expect("stored")
}

async fn can_read(store: &Store, number: u32) -> bool {
    store.get(record(number).id()).await.expect("asked").is_some()
}

fn offers(store: &Store, number: u32) -> bool {
    store.contains(&record(number).id()).expect("asked")
}

struct Folder {
    dir: tempfile::TempDir,
    sectors: Arc<BadSectors>,
    config: StoreConfig,
    places: Vec<Location>,
}

impl Folder {
    async fn filled(index: IndexKind) -> (Self, Store) {
        let sectors = Arc::new(BadSectors::default());
        let config = StoreConfig {
            segment_size: 32 << 10,
            min_free: 32 << 10,
            index,
            medium: sectors.medium(),
            ..StoreConfig::new(FabricId::from_bytes([7; 16]), "s1")
        };
        let dir = tempfile::tempdir().expect("a folder");
        let mut folder = Self { dir, sectors, config, places: Vec::new() };

        let store = folder.open();
        for number in 0..RECORDS {
            folder.places.push(put(&store, number).await);
        }
        assert_eq!(store.status().segments, 2);
        (folder, store)
    }

    fn open(&self) -> Store {
        Store::open(self.dir.path(), self.config.clone()).expect("it starts")
    }

    fn segments(&self) -> Vec<PathBuf> {
        fsck::segments(&self.dir.path().join("segments")).expect("listed")
    }
}

#[tokio::test]
async fn a_put_replaces_an_unreadable_record_and_a_passing_error_loses_nothing() {
    let (folder, store) = Folder::filled(IndexKind::Disk).await;
    for number in [0, 2] {
        folder.sectors.hit(folder.places[number as usize]);
        assert!(!can_read(&store, number).await && !can_read(&store, number).await);
        assert!(!offers(&store, number), "no backup may rely on it");
    }
    assert_eq!((store.status().damaged, store.losses().of(LossState::Damaged).len()), (2, 2));

    assert_ne!(put(&store, 0).await, folder.places[0]);
    assert!(offers(&store, 0) && can_read(&store, 0).await);

    // What was lost is not offered after a restart either.
    store.losses().give_up(&[record(2).id()]);
    store.losses().save().expect("saved");
    store.close();
    let store = folder.open();
    assert!(!offers(&store, 2));

    folder.sectors.heal();
    assert!(can_read(&store, 2).await && offers(&store, 2));
}

#[tokio::test]
async fn a_put_replaces_a_record_whose_file_is_missing() {
    let (folder, store) = Folder::filled(IndexKind::Memory).await;
    std::fs::remove_file(&folder.segments()[0]).expect("removed");
    assert!(!can_read(&store, 0).await && !offers(&store, 0));

    put(&store, 0).await;
    assert!(can_read(&store, 0).await);
}

#[tokio::test]
async fn a_disk_that_fails_every_read_says_nothing_about_a_record() {
    let (folder, store) = Folder::filled(IndexKind::Memory).await;
    folder.sectors.add(folder.places[0].segment.to_string(), 0);
    assert!(!can_read(&store, 0).await);
    assert!(!store.is_behind_disk_outage(&record(0).id()).await);

    folder.sectors.add(watermark::FILE_NAME, 0);
    assert!(store.is_behind_disk_outage(&record(0).id()).await);
}

/// An index in memory is lost with each stop.
#[tokio::test]
async fn a_bad_sector_anywhere_costs_a_start_only_its_records_and_only_while_it_lasts() {
    let (sample, _store) = Folder::filled(IndexKind::Memory).await;
    let mut sectors = Vec::new();
    for path in sample.segments().into_iter().chain([sample.dir.path().join("segments/WATERMARKS")])
    {
        let len = path.metadata().expect("a file").len();
        let stem = path.file_stem().expect("a name").to_str().expect("text");
        sectors.extend((0..len).step_by(4096).map(|offset| (stem.to_owned(), offset)));
    }

    for index in [IndexKind::Disk, IndexKind::Memory] {
        for (stem, offset) in &sectors {
            let case = format!("{index:?}, {stem} at {offset}");
            let (folder, store) = Folder::filled(index).await;
            store.close();
            let bad = folder.sectors.add(stem, *offset);

            let store = folder.open();
            for (number, at) in (0..).zip(&folder.places) {
                let is_hit = at.segment.to_string() == *stem
                    && at.offset < bad.end
                    && bad.start < at.offset + u64::from(at.len);
                assert_eq!(can_read(&store, number).await, !is_hit, "{case}: {number}");
                assert_eq!(offers(&store, number), !is_hit, "{case}: {number}");
                assert!(!is_hit || store.must_keep(at.segment).expect("asked"), "{case}");
            }
            put(&store, RECORDS).await;
            store.close();

            folder.sectors.heal();
            let store = folder.open();
            for number in 0..=RECORDS {
                assert!(can_read(&store, number).await, "{case}: {number}");
            }
        }
    }
}

#[cfg(unix)]
#[tokio::test]
async fn a_sealed_segment_that_does_not_open_costs_only_its_records_and_only_while_that_lasts() {
    for index in [IndexKind::Disk, IndexKind::Memory] {
        let (folder, store) = Folder::filled(index).await;
        store.close();
        let path = folder.segments().remove(0);
        let shelter = folder.dir.path().join("shelter");
        // A link to itself is listed, and does not open.
        std::fs::rename(&path, &shelter).expect("moved");
        std::os::unix::fs::symlink(&path, &path).expect("linked");

        let store = folder.open();
        assert!(!can_read(&store, 0).await && can_read(&store, RECORDS - 1).await, "{index:?}");
        put(&store, RECORDS).await;
        store.close();

        std::fs::rename(&shelter, &path).expect("moved back");
        let store = folder.open();
        for number in 0..=RECORDS {
            assert!(can_read(&store, number).await, "{index:?}: {number}");
        }
    }
}

#[tokio::test]
async fn an_unreadable_slot_does_not_make_the_older_watermark_count() {
    for slot in [0, 4096] {
        let (folder, store) = Folder::filled(IndexKind::Memory).await;
        store.close();
        let path = folder.segments().pop().expect("the open segment");
        let mut bytes = std::fs::read(&path).expect("read");
        bytes[folder.places[4].offset as usize] ^= 1;
        std::fs::write(&path, &bytes).expect("written");

        folder.sectors.add(watermark::FILE_NAME, slot);
        assert_eq!(folder.open().status().damaged, 1, "it is not taken for a torn write");
        assert!(std::fs::read(&path).expect("read") == bytes);
    }
}

#[tokio::test]
async fn fsck_reports_a_bad_sector_anywhere_and_changes_nothing() {
    let (folder, store) = Folder::filled(IndexKind::Memory).await;
    store.close();
    let medium = folder.sectors.medium();

    for path in folder.segments() {
        let bytes = std::fs::read(&path).expect("read");
        for offset in (0..bytes.len() as u64).step_by(4096) {
            folder.sectors.add(path.file_stem().expect("a name"), offset);
            let result = fsck::check_on(&medium, &path).expect("it finishes");
            assert!(result.verdict >= Verdict::Damaged, "{offset}: {result:?}");
            assert_eq!(fsck::repair_on(&medium, &path).expect("it finishes"), None);
            folder.sectors.heal();
        }
        assert!(std::fs::read(&path).expect("read") == bytes);
    }
}

/// A table that opens, but whose ranges cannot be read.
struct UnreadableTable(MemoryTable);

impl Table for UnreadableTable {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        self.0.get(key)
    }

    fn range(&self, _first: &[u8], _last: &[u8], _limit: usize) -> Result<Vec<Row>, IndexError> {
        Err(IndexError("Input/output error".to_owned()))
    }

    fn apply(&self, batch: Batch) -> Result<(), IndexError> {
        self.0.apply(batch)
    }

    fn flush(&self) -> Result<(), IndexError> {
        Ok(())
    }
}

#[tokio::test]
async fn a_start_rebuilds_tables_that_fail_after_they_have_opened() {
    let (mut folder, store) = Folder::filled(IndexKind::Memory).await;
    store.close();
    let is_first = AtomicBool::new(true);
    folder.config.tables = Some(Arc::new(move |_| -> Box<dyn Table> {
        if is_first.swap(false, Ordering::Relaxed) {
            Box::new(UnreadableTable(MemoryTable::default()))
        } else {
            Box::<MemoryTable>::default()
        }
    }));

    let store = folder.open();
    assert!((0..RECORDS).all(|number| offers(&store, number)));
}
