//! Garbage collection and compaction on a disk with bad sectors.

use outrider_format::segment;

use super::*;
use crate::index::Location;

/// A point with chunk 0, in a sealed segment that is garbage otherwise.
async fn sparse_segment(index: IndexKind) -> (World, Location) {
    let mut world = World::new(index, u64::MAX / 2, 9000);
    world.point_of(1, 0..1).await;
    let removed = world.point_of(2, 1..10).await;
    world.remove_point(&removed).await;

    let at = world.store().place(&world.chunk(0).id()).expect("asked").expect("stored");
    assert!(has_file(&world, at));
    (world, at)
}

fn has_file(world: &World, at: Location) -> bool {
    segment::path(&world.store().segments_dir(), at.segment, true).exists()
}

#[tokio::test]
async fn compaction_keeps_an_unreadable_record_until_it_is_read_or_replaced() {
    for is_passing in [true, false] {
        let (mut world, at) = sparse_segment(IndexKind::Disk).await;
        world.sectors.hit(at);
        assert_eq!(world.store().examine(at.segment, 0..u64::MAX).await, Ok(1), "as in a scrub");
        world.collect_all().await;
        assert!(has_file(&world, at));

        if is_passing {
            world.sectors.heal();
        } else {
            world.bring_back(world.chunk(0)).await;
        }
        world.check().await;
        world.collect_all().await;
        assert!(!has_file(&world, at));
        world.check().await;
    }
}

#[tokio::test]
async fn a_segment_is_compacted_without_its_footer() {
    let (mut world, at) = sparse_segment(IndexKind::Disk).await;
    let path = segment::path(&world.store().segments_dir(), at.segment, true);
    world.sectors.add(at.segment.to_string(), path.metadata().expect("a file").len() - 1);

    world.collect_all().await;
    assert!(!has_file(&world, at));
    world.check().await;
}

#[tokio::test]
async fn compaction_keeps_what_a_start_could_not_index() {
    let (mut world, at) = sparse_segment(IndexKind::Memory).await;
    world.sectors.add(at.segment.to_string(), 0);
    world.restart().await;
    world.collect_all().await;

    world.sectors.heal();
    world.restart().await;
    world.check().await;
}

#[tokio::test]
async fn the_data_of_an_unlisted_point_outlasts_a_read_error_of_its_root_record() {
    let mut world = World::new(IndexKind::Memory, u64::MAX / 2, 3000);
    let point = world.point_of(1, 0..3).await;
    let find = |world: &World| world.store().find_named(Space::Root, &point.id.to_bytes());
    world.sectors.hit(find(&world).expect("asked").expect("stored").location);

    let empty_catalogue = GcOrder { collection: 1, ..GcOrder::default() };
    let marked = world.collector().mark(&empty_catalogue, &mut GcRun::default()).await;
    assert!(marked.is_err(), "its chunks would be garbage");
    assert_eq!(find(&world), Ok(None), "another node's copy would be accepted");
    let names = world.store().list_all_names(Space::Root, &[], 9).expect("listed");
    assert_eq!(names.len(), 1, "the coordinators learn that it exists");

    world.sectors.heal();
    world.collector().mark(&empty_catalogue, &mut GcRun::default()).await.expect("marked");
    assert!(find(&world).expect("asked").is_some());
}
