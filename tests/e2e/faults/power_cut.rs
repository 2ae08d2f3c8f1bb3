//! Acknowledged data survives a power cut at any moment: see `outrider_tests::power`.
//!
//! `OUTRIDER_POWER_CUTS` sets the number of cuts in the long runs, and `OUTRIDER_POWER_SEED`
//! selects them.
#![cfg(target_os = "linux")]

use outrider_tests::power::campaign::{CampaignPlan, run};
use outrider_tests::power::coordinators::Coordinators;
use outrider_tests::power::disk_faults::{DiskFault, assert_exits_without_loss};
use outrider_tests::power::machine::Tools;
use outrider_tests::power::site::FileSystem::{Ext4, Xfs};
use outrider_tests::power::storage::StorageNodes;

/// Number of cuts per storm in a long run.
const CUTS: usize = 48;

fn setting(name: &str, or: u64) -> u64 {
    std::env::var(name).map_or(or, |text| text.parse().expect("a number"))
}

/// The plan of a long run, from the environment.
fn long() -> CampaignPlan {
    let cuts = setting("OUTRIDER_POWER_CUTS", 500) as usize;
    let seed = setting("OUTRIDER_POWER_SEED", 1);
    CampaignPlan { seed, storms: cuts.div_ceil(CUTS), cuts: CUTS.min(cuts) }
}

fn short(cuts: usize) -> CampaignPlan {
    CampaignPlan { seed: setting("OUTRIDER_POWER_SEED", 1), storms: 1, cuts }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_nodes_return_every_record_that_they_gave_a_receipt_for() {
    let Some(tools) = Tools::find() else { return };
    run(&StorageNodes::new(&[Ext4, Xfs], 16), &tools, short(10)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_knows_every_change_that_it_acknowledged() {
    let Some(tools) = Tools::find() else { return };
    run(&Coordinators::new(&[Ext4], 200, 0), &tools, short(12)).await;
}

/// All three coordinators lose power at the same time, while they commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "three members in one emulated processor need a quiet machine; see docs/internals/testing.md"]
async fn three_coordinators_know_every_point_that_they_committed() {
    let Some(tools) = Tools::find() else { return };
    run(&Coordinators::new(&[Ext4, Xfs, Xfs], 40, 6), &tools, short(4)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_ends_when_its_disk_fails_and_has_lost_nothing() {
    let Some(tools) = Tools::find() else { return };
    let subject = Coordinators::new(&[Ext4], usize::MAX, 0);
    assert_exits_without_loss(&tools, &subject, DiskFault::Errors).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_ends_when_its_disk_is_full_and_has_lost_nothing() {
    let Some(tools) = Tools::find() else { return };
    let subject = Coordinators::new(&[Ext4], usize::MAX, 0);
    assert_exits_without_loss(&tools, &subject, DiskFault::Full).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; see docs/internals/testing.md"]
async fn storage_nodes_survive_many_power_cuts() {
    let Some(tools) = Tools::find() else { return };
    run(&StorageNodes::new(&[Ext4, Xfs], 400), &tools, long()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; see docs/internals/testing.md"]
async fn a_coordinator_survives_many_power_cuts() {
    let Some(tools) = Tools::find() else { return };
    let plan = long();
    // With all cuts of a storm, these are enough changes for a snapshot.
    run(&Coordinators::new(&[Ext4], 50 * plan.cuts, plan.cuts), &tools, plan).await;
    run(&Coordinators::new(&[Xfs], 50 * plan.cuts, plan.cuts), &tools, plan).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; see docs/internals/testing.md"]
async fn three_coordinators_survive_many_simultaneous_power_cuts() {
    let Some(tools) = Tools::find() else { return };
    let plan = long();
    run(&Coordinators::new(&[Ext4, Xfs, Ext4], 20 * plan.cuts, plan.cuts), &tools, plan).await;
}
