//! Backups that leave disks out on purpose.

use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::DiskAttachment;
use outrider_hypervisor::lease::Lease;
use outrider_node::fakes::sealer;
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_proto::ids::{JobId, LeaseEpoch, VmGuid};
use outrider_proto::manifest::Manifest;
use outrider_proto::rpc::{self, BackupKind, BackupWork};

use crate::hyperv::fixture::{Job, MIB, World, work};

async fn back_up_without(world: &World, id: &str) -> (Job, rpc::CommitRequest) {
    let job = Job::new(BackupKind::Incremental);
    let policy = BackupWork { excluded_disks: vec![id.to_owned()], ..work() };
    let good = world.attempt_of(job, "alpha", 1, policy).await.end().await;
    assert!(good, "{:?}", world.coordinator.with(|d| d.finished.last().cloned()));
    (job, world.commit(job))
}

async fn attach(world: &World, file: &std::path::Path) {
    let clock = Arc::new(SystemClock::new());
    let lease = Lease::granted(
        JobId::random(),
        LeaseEpoch(1),
        Duration::from_secs(3600),
        false,
        clock.clone(),
    );
    lease.renew(clock.monotonic());
    let host = world.hypervisor("alpha").await;
    for _ in 0..2 {
        host.attach_disk(&lease, VmGuid(world.vm.id), file, None).await.expect("attached once");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_exclusion_follows_its_disk_into_another_slot_and_never_covers_two_disks() {
    let world = World::small().await;
    let scratch = world.commit(world.back_up("alpha", BackupKind::Full).await).disks[1].clone();
    let file = world.vm.disks[1].chain[0].clone();
    let [moved, copy] = ["moved.vhdx", "copy.vhdx"].map(|name| file.with_file_name(name));
    for target in [&moved, &copy] {
        std::fs::copy(&file, target).expect("copied");
    }
    world.lab.remove_disk(&world.name(), 1).await.expect("detached");
    attach(&world, &moved).await;
    let (job, commit) = back_up_without(&world, &scratch.disk_id).await;
    world.judge_disks(job, 1).await;
    let [excluded] = commit.excluded_disks.as_slice() else { panic!("{commit:?}") };
    assert!(excluded.disk_id == scratch.disk_id && excluded.slot != scratch.slot, "{excluded:?}");
    assert_eq!(commit.omitted, []);

    attach(&world, &copy).await;
    let (job, commit) = back_up_without(&world, &scratch.disk_id).await;
    world.judge_disks(job, 3).await;
    assert_eq!(commit.excluded_disks, []);
    assert!(
        commit.reasons.iter().any(|r| r.contains("another disk of the VM has that id")),
        "{commit:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_excluded_disk_is_in_no_user_checkpoint_and_is_exact_when_it_is_included_again() {
    let world = World::small().await;
    let scratch = world.commit(world.back_up("alpha", BackupKind::Full).await).disks[1].clone();
    world.lab.user_checkpoint(&world.name(), "before").await.expect("made");
    world.write(3 * MIB, 7).await;
    let (_, commit) = back_up_without(&world, &scratch.disk_id).await;
    let id = commit.manifest_id.parse().expect("an id");
    let record = outrider_repository::get_one(&world.store, id).await.expect("stored");
    let manifest = Manifest::open(&sealer(), &record).expect("it opens");
    assert_eq!((manifest.excluded_disks.len(), manifest.tree.checkpoints.len()), (1, 1));
    assert_eq!(manifest.at("before").expect("kept").disks.len(), 1);

    world.write(3 * MIB, 8).await;
    world.judge(world.back_up("alpha", BackupKind::Incremental).await).await;
}
