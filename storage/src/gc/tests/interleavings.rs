//! Random sequences of backups, deletions, restarts and GC steps.

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Action {
    Begin(Option<usize>),
    BackUp(usize, u32),
    Commit(usize),
    Fail(usize),
    Resume(usize),
    Remove(usize),
    Collect,
    Restart,
}

fn act() -> impl Strategy<Value = Action> {
    prop_oneof![
        3 => prop::option::of(0usize..4).prop_map(Action::Begin),
        12 => (0usize..3, 0..CHUNKS).prop_map(|(job, chunk)| Action::BackUp(job, chunk)),
        4 => (0usize..3).prop_map(Action::Commit),
        1 => (0usize..3).prop_map(Action::Fail),
        2 => (0usize..3).prop_map(Action::Resume),
        3 => (0usize..4).prop_map(Action::Remove),
        8 => Just(Action::Collect),
        1 => Just(Action::Restart),
    ]
}

fn id_byte(job: &Job) -> u8 {
    u8::try_from(job.id).expect("few jobs")
}

/// Begins the next attempt, for which no GC run waits yet. It adopts what the store confirms.
fn resume(world: &mut World, job: usize) {
    let store = Arc::clone(world.store());
    let Some(job) = world.jobs.get_mut(job) else { return };

    world.next_job += 1;
    job.number = world.next_job;
    job.reused = None;
    job.chunks.retain(|id| store.contains(id).expect("asked"));
}

async fn play(disk_type: DiskType, index: IndexKind, acts: Vec<Action>) {
    // With a segment for each chunk, defragmentation always finds work.
    let chunk = if disk_type == DiskType::Hdd { 33_000 } else { 3000 };
    let mut world = World::on(disk_type, index, u64::MAX / 2, chunk);
    for act in acts {
        match act {
            Action::Begin(base) => world.begin(base),
            Action::BackUp(job, chunk) => {
                world.now = world.jobs.get(job).map_or(0, id_byte);
                world.back_up(job, chunk).await.expect("room");
            }
            Action::Resume(job) => resume(&mut world, job),
            Action::Commit(job) => world.commit(job).await.expect("room"),
            Action::Fail(job) => {
                if job < world.jobs.len() {
                    world.jobs.swap_remove(job);
                }
            }
            Action::Remove(point) => world.remove(point).await.expect("room"),
            Action::Collect => {
                let ids = world.jobs.iter().map(|job| JobId::from_bytes([id_byte(job); 16]));
                world.open_jobs = Arc::new(ids.collect());
                world.collect().await;
                world.check().await;
            }
            Action::Restart => world.restart().await,
        }
    }
    world.check().await;
    // Without running jobs, a complete GC run leaves little more than the data that points
    // refer to.
    world.jobs.clear();
    world.open_jobs = Arc::default();
    while world.stage != GcStep::None {
        world.collect().await;
    }
    for _ in 0..3 {
        world.collect().await;
    }
    world.check().await;
    let live: BTreeSet<ChunkId> = world
        .points
        .iter()
        .flat_map(|point| [&[point.manifest], point.pages.as_slice(), &point.chunks].concat())
        .collect();
    assert_eq!(world.store().status().chunks, live.len() as u64);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn no_interleaving_removes_what_a_point_refers_to(
        acts in prop::collection::vec(act(), 1..120),
        in_memory in any::<bool>(),
        disk_type in prop::sample::select(&[DiskType::Ssd, DiskType::Hdd][..]),
    ) {
        let index = if in_memory { IndexKind::Memory } else { IndexKind::Disk };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(play(disk_type, index, acts));
    }
}
