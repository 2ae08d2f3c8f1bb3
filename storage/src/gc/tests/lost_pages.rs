//! Garbage collection while a recovery point has lost a page.

use std::io::{Seek, SeekFrom, Write};
use std::ops::Range;

use outrider_format::segment;

use super::*;

impl World {
    /// Backs up a VM whose disk has these chunks.
    pub(super) async fn point_of(&mut self, vm: u8, chunks: Range<u32>) -> Point {
        (self.vm, self.now) = (vm, self.now + 1);
        self.begin(None);
        for number in chunks {
            self.back_up(0, number).await.expect("room");
        }
        self.commit(0).await.expect("room");
        self.points.last().expect("committed").clone()
    }

    pub(super) async fn remove_point(&mut self, point: &Point) {
        let place = self.points.iter().position(|other| other.id == point.id).expect("listed");
        self.remove(place).await.expect("removed");
    }

    /// Corrupts a record, and returns what it was.
    async fn lose(&self, id: ChunkId) -> Record {
        let record = self.store().get(id).await.expect("read").expect("stored");
        let at = self.store().place(&id).expect("asked").expect("stored");
        let open = |sealed| {
            let path = segment::path(&self.store().segments_dir(), at.segment, sealed);
            std::fs::OpenOptions::new().write(true).open(path)
        };
        let mut file = open(true).or_else(|_| open(false)).expect("its segment");
        file.seek(SeekFrom::Start(at.offset + u64::from(at.len) - 8)).expect("within the file");
        file.write_all(b"corrupt!").expect("written");
        assert!(self.store().get(id).await.expect("read").is_none());
        record
    }

    pub(super) async fn bring_back(&self, record: Record) {
        self.send(record).await.expect("room");
        self.store().sync().await.expect("synced");
    }

    /// Runs a GC run to its end.
    pub(super) async fn collect_all(&mut self) {
        self.collect().await;
        while self.stage != GcStep::None {
            self.collect().await;
        }
    }

    fn stored(&self, chunks: Range<u32>) -> usize {
        chunks.filter(|n| self.store().contains(&self.chunk(*n).id()).expect("asked")).count()
    }
}

fn world() -> World {
    World::new(IndexKind::Memory, u64::MAX / 2, 3000)
}

#[tokio::test]
async fn other_points_go_and_the_damaged_one_is_intact_when_its_page_returns() {
    for is_manifest in [false, true] {
        let mut world = world();
        let other = world.point_of(1, 100..110).await;
        let earlier = world.point_of(2, 0..10).await;
        let damaged = world.point_of(2, 5..15).await;
        let later = world.point_of(2, 10..20).await;
        let lost = world.lose(if is_manifest { damaged.manifest } else { damaged.pages[0] }).await;
        for point in [&other, &earlier, &later] {
            world.remove_point(point).await;
        }
        for _ in 0..2 {
            world.collect_all().await;
            assert_eq!(world.stored(100..110), 0, "another VM's point");
            assert_eq!(world.stored(15..20), 0, "sent after the damaged point");
            assert_eq!(world.stored(0..15), 15, "may lie below the lost page");
            assert!(world.collector().progress.borrow().retained_bytes > 15 * 3000);
            world.restart().await;
        }
        world.bring_back(lost).await;
        world.collect_all().await;
        world.check().await;
        assert_eq!(world.stored(0..5), 0, "known to be garbage now");
    }
}

#[tokio::test]
async fn the_data_of_a_damaged_point_goes_with_it() {
    let mut world = world();
    let damaged = world.point_of(1, 0..10).await;
    world.lose(damaged.pages[0]).await;
    world.collect_all().await;
    world.remove_point(&damaged).await;
    world.collect_all().await;
    assert_eq!(world.store().status().chunks, 0);
}

#[tokio::test]
async fn nothing_goes_while_the_vm_of_a_damaged_point_is_unknown() {
    let mut world = world();
    let removed = world.point_of(1, 0..10).await;
    world.remove_point(&removed).await;
    // The catalogue lists a point of which the node has neither the root record nor the manifest.
    let manifest = ChunkId([9; 32]);
    let of_vm = |vm| vec![DamagedTree { manifest, vm_hash: [vm; 32], taken_ms: 2 }];
    for (damaged, left) in [(vec![], 10), (of_vm(1), 10), (of_vm(2), 0)] {
        let (manifests, damaged) = ([manifest].into(), damaged.into());
        let order = GcOrder { collection: 1, manifests, damaged, ..GcOrder::default() };
        let mut work = GcRun::default();
        world.collector().mark(&order, &mut work).await.expect("marked");
        world.store().condemn(work.condemned.clone().expect("marked"));
        world.collector().sweep(&order, &mut work).await.expect("swept");
        assert_eq!(world.stored(0..10), left);
    }
}

#[tokio::test]
async fn a_page_that_is_lost_during_gc_keeps_its_chunks() {
    let mut world = world();
    let removed = world.point_of(1, 0..10).await;
    world.remove_point(&removed).await;
    world.collect().await;
    // The backup finds its chunks, which are unmarked, and commits before they are condemned.
    let damaged = world.point_of(2, 0..9).await;
    let lost = world.lose(damaged.pages[0]).await;
    world.collect_all().await;
    world.bring_back(lost).await;
    world.check().await;
}

#[tokio::test]
async fn a_page_that_returns_between_the_marks_keeps_its_chunks() {
    let mut world = world();
    let removed = world.point_of(1, 0..10).await;
    let damaged = world.point_of(2, 0..9).await;
    world.remove_point(&removed).await;
    let lost = world.lose(damaged.pages[0]).await;
    // The first mark takes the shared chunks for those of the removed point.
    world.collect().await;
    world.bring_back(lost).await;
    world.collect_all().await;
    world.check().await;
    assert_eq!(world.stored(9..10), 0);
}

#[tokio::test]
async fn a_point_whose_clock_was_ahead_does_not_count_as_later_than_the_damaged_one() {
    let mut world = world();
    world.now = 100;
    let ahead = world.point_of(1, 0..10).await;
    world.now = 0;
    let damaged = world.point_of(1, 5..15).await;
    let lost = world.lose(damaged.pages[0]).await;
    world.remove_point(&ahead).await;
    world.collect_all().await;
    world.bring_back(lost).await;
    world.check().await;
}
