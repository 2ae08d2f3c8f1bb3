//! Defragmentation of stores in which each chunk lies in a segment of its own.

use outrider_format::entry::padded;

use super::*;
use crate::index::Location;

/// Backs up two clones: chunks 0 to 9 are in both, and each has ten more.
async fn scattered_clones(disk_type: DiskType) -> World {
    let mut world = World::on(disk_type, IndexKind::Memory, u64::MAX / 2, 500);
    for vm in 1..=2 {
        world.vm = vm;
        world.begin(None);
        for number in (0..10).flat_map(|n| [n, n + 10 * u32::from(vm)]) {
            world.back_up(0, number).await.expect("room");
            world.store().sync().await.expect("synced");
            world
                .store()
                .seal(places(&world, number..number + 1)[0].segment)
                .await
                .expect("sealed");
        }
        world.commit(0).await.expect("committed");
    }
    world
}

fn places(world: &World, numbers: std::ops::Range<u32>) -> Vec<Location> {
    let place = |n| world.store().place(&world.chunk(n).id()).expect("asked").expect("stored");
    numbers.map(place).collect()
}

async fn collect(world: &mut World) {
    for _ in 0..3 {
        world.collect().await;
    }
    world.check().await;
}

#[tokio::test]
async fn clones_get_one_run_for_what_they_share_and_one_each_and_then_stay() {
    let mut world = scattered_clones(DiskType::Hdd).await;
    collect(&mut world).await;
    let moved = places(&world, 0..30);
    for run in moved.chunks(10) {
        let follows = |a: &Location, b: &Location| {
            a.segment == b.segment && b.offset == a.offset + padded(a.len as usize)
        };
        assert!(run.is_sorted_by(follows), "{run:?}");
    }
    assert_eq!(world.store().status().segments, 3, "data, pages and roots");
    world.restart().await;
    collect(&mut world).await;
    assert_eq!(places(&world, 0..30), moved);
}

#[tokio::test]
async fn nothing_is_defragmented_on_ssds_or_into_reserved_space() {
    for (disk_type, free) in [(DiskType::Ssd, 1 << 30), (DiskType::Hdd, 256 << 10)] {
        let mut world = scattered_clones(disk_type).await;
        world.disk.size.store(used(&world.store().segments_dir()) + free, Ordering::SeqCst);
        world.restart().await;
        let (before, throttle) = (places(&world, 0..30), GcThrottle::new(world.store()));
        let work = GcRun { layout: world.collector().layout.borrow().clone(), ..GcRun::default() };
        let (marks, boundary) =
            (MarkSet::new(0, 0, 0), world.store().boundary().await.expect("synced"));
        let walk = world.collector().walk(&work, &marks, &throttle);
        let (mut last_pass, mut live) = (None, compact::LiveSpace::new(&boundary));
        let defragmenter = Defragmenter { walk: &walk, memory: 0, rate: u64::MAX };
        defragmenter.run(&mut last_pass, &mut live).await.expect("no failure");
        assert_eq!((places(&world, 0..30), last_pass), (before, None));
    }
}
