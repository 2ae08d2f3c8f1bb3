//! All operations in a random order. `OUTRIDER_TEST_SEED` repeats a run, and `OUTRIDER_TEST_ROUNDS` sets
//! its length.

use rand::RngExt;

use super::Operation::*;
use super::site::Step::*;
use super::site::{Site, Step};
use crate::libvirt::fixture::LibvirtFabric;
use crate::libvirt::tracked_vm::TrackedVm;

/// Those that keep the next backup incremental are more frequent: only such a backup can miss a change.
const STEPS: &[Step] = &[
    Admin(Nothing),
    Admin(ExternalSnapshot),
    Admin(ExternalSnapshot),
    Admin(Commit),
    Admin(Pull),
    Admin(InternalSnapshotAndRevert),
    Admin(Resize),
    Admin(ManagedSave),
    Admin(TogglePower),
    Admin(TogglePower),
    Admin(KillQemu),
    Admin(Clone),
    Admin(Redefine),
    Admin(RestartDaemon),
    Admin(Migrate),
    Shrink,
    ShrinkAndGrow,
    ShrinkAndGrow,
    ShrinkAndGrow,
    Discard,
    Discard,
    SwapImage,
    ShareImage,
    LinkedClone,
    RestoreInPlace,
    InstantInPlace,
    InstantCopy,
    KillDaemonInBackup,
    KillQemuInBackup,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes; .ci/full runs it"]
async fn random_operations_never_lead_to_a_wrong_point() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seed = number("OUTRIDER_TEST_SEED").unwrap_or_else(rand::random);
    println!("OUTRIDER_TEST_SEED={seed}");
    let Some(mut fabric) = LibvirtFabric::start(2, "").await else { return };
    let mut agents = std::mem::take(&mut fabric.agents);
    let mut site = Site::new(TrackedVm::install(&fabric, "web", 8, seed).await);
    site.back_up().await;
    for _ in 0..number("OUTRIDER_TEST_ROUNDS").unwrap_or(100) {
        for _ in 0..site.vm.random.random_range(1..=3) {
            let step = STEPS[site.vm.random.random_range(0..STEPS.len())];
            site.take(step).await;
        }
        if site.vm.random.random_ratio(1, 10) {
            println!("the agent is killed in a backup");
            let (job, agent) = (site.begin_backup().await, &mut agents[site.vm.host]);
            agent.kill();
            agent.restart();
            agent.ready().await;
            site.end_interrupted_backup(&job).await;
        }
        site.back_up().await;
    }
}
