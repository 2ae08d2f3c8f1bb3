//! One test suite for all tables.

use proptest::prelude::*;

use super::*;

fn id(n: u8) -> ChunkId {
    ChunkId([n; 32])
}

fn at(segment: u64, offset: u64) -> Location {
    Location { segment: SegmentNumber(segment), offset, len: 100 }
}

fn list(index: &ChunkIndex, after: ChunkId, last: ChunkId, limit: usize) -> Vec<ChunkId> {
    let entries = index.entries(after, last, limit).expect("read");
    for (id, place) in &entries {
        assert_eq!(index.get(id), Ok(Some(*place)));
    }
    entries.into_iter().map(|(id, _)| id).collect()
}

fn suite(index: &ChunkIndex) {
    assert_eq!(index.get(&id(1)), Ok(None));
    let entries = [(id(3), at(1, 64)), (id(1), at(1, 200)), (id(2), at(2, 64))];
    let marks = [(SegmentNumber(1), 400), (SegmentNumber(2), 200)];
    index.insert(&entries, &marks).expect("inserted");
    assert_eq!(index.get(&id(1)), Ok(Some(at(1, 200))));
    assert_eq!(index.count(), 3);
    assert_eq!(index.through().expect("read"), marks);
    assert_eq!(list(index, ChunkId::HOLE, id(255), 10), [id(1), id(2), id(3)]);
    assert_eq!(list(index, id(1), id(2), 10), [id(2)], "after is exclusive, last is not");
    assert_eq!(list(index, id(1), id(255), 1), [id(2)]);
    assert_eq!(list(index, id(9), id(3), 1), []);

    // The second copy replaces the first one, and cutting the first position does not remove it.
    index.insert(&[(id(1), at(2, 300))], &[(SegmentNumber(2), FULLY_INDEXED)]).expect("inserted");
    assert_eq!(index.count(), 3);
    let within = |segment, from, to| index.within(SegmentNumber(segment), from, to).expect("read");
    assert_eq!(within(1, 0, u64::MAX), [id(3)], "the other copy counts");
    assert_eq!(within(2, 64, 300), [id(2)]);
    index.cut(SegmentNumber(1), 100, 400).expect("cut");
    assert_eq!(index.get(&id(1)), Ok(Some(at(2, 300))));
    index.cut(SegmentNumber(1), 64, 65).expect("cut");
    assert_eq!(index.get(&id(3)), Ok(None), "an entry that begins in the range is cut");
    assert_eq!(index.remove(&id(1), &at(1, 200)), Ok(false), "a copy elsewhere stays");
    assert_eq!(index.remove(&id(2), &at(2, 64)), Ok(true));
    assert_eq!((index.get(&id(2)), index.count()), (Ok(None), 1));
    assert_eq!(index.remove(&id(2), &at(2, 64)), Ok(false), "once");
    index.forget(SegmentNumber(2)).expect("forgotten");
    assert_eq!(index.count(), 0);
    assert_eq!(index.through().expect("read"), [(SegmentNumber(1), 400)]);
    index.flush().expect("flushed");
}

#[test]
fn memory_keeps_the_promises_of_an_index() {
    suite(&ChunkIndex::open(MemoryTable::default()).expect("opened"));
}

#[test]
fn sled_keeps_the_promises_of_an_index() {
    let dir = tempfile::tempdir().expect("a directory");
    suite(&SledTable::open(dir.path(), 1 << 20).and_then(ChunkIndex::open).expect("opened"));
}

#[test]
fn the_lsm_tree_keeps_the_promises_of_an_index_also_after_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || LsmTable::open(dir.path(), 1 << 20).and_then(ChunkIndex::open).expect("opened");
    suite(&open());
    open().insert(&[(id(7), at(3, 64))], &[]).expect("inserted");
    let index = open();
    assert_eq!((index.count(), list(&index, ChunkId::HOLE, id(255), 9)), (1, vec![id(7)]));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn answers_digests_and_count_follow_every_change_with_any_memory(
        memory in 0u64..4,
        steps in prop::collection::vec((0u8..6, 1u8..12, 1u64..4, 0u16..3200, 0u16..3200), 1..60),
    ) {
        let index = ChunkIndex::open(MemoryTable::default()).expect("opened").with_memory(memory);
        // Several ids share a list in memory.
        let id = |n: u8| ChunkId(std::array::from_fn(|at| if at < 2 { n / 4 * 4 } else { n }));
        let mut model = BTreeMap::new();
        for (offset, (what, n, segment, first, last)) in (0..).zip(steps) {
            let here = at(segment, offset);
            match what {
                0 => {
                    index.forget(here.segment)?;
                    model.retain(|_, at: &mut Location| at.segment != here.segment);
                }
                1 => drop(index.remove(&id(n), &model.remove(&id(n)).unwrap_or(here))?),
                _ => {
                    index.insert(&[(id(n), here), (id(n), here)], &[])?;
                    model.insert(id(n), here);
                }
            }
            let mut expected = Digest::default();
            let inside = |id: &&ChunkId| (first..=last).contains(&outrider_proto::digest::prefix_of(id));
            model.keys().filter(inside).for_each(|id| expected.add(id));
            prop_assert_eq!(index.digest(IdRange { first, last })?, expected);
            prop_assert_eq!(index.count(), model.len() as u64);
            for id in (1..12).map(id) {
                prop_assert_eq!(index.contains(&id)?, model.contains_key(&id));
                prop_assert_eq!(index.get(&id)?, model.get(&id).copied());
            }
        }
    }
}
