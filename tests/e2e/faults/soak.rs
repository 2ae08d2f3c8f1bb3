//! Random operation: guests, operators and administrators at work while members are killed, frozen or
//! lose power. Whatever is reported must be so. See `outrider_tests::soak`.
//!
//! ```sh
//! OUTRIDER_SOAK_SEED=7 cargo test --test end_to_end faults::soak:: -- --ignored --nocapture
//! ```

use outrider_tests::binary::libfaketime;
use outrider_tests::small_disk::SmallDisk;
use outrider_tests::soak::cluster;
use outrider_tests::soak::plan::{SoakPlan, SoakTarget};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "minutes; see docs/internals/testing.md"]
async fn random_operation_of_a_cluster_costs_no_byte_and_leaves_nothing() {
    if !SmallDisk::is_supported() || libfaketime().is_none() {
        return;
    }
    cluster::run(&SoakPlan::from_environment(SoakTarget::Cluster)).await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "minutes; see docs/internals/testing.md"]
async fn random_operation_of_real_vms_costs_no_byte_and_leaves_nothing() {
    use outrider_tests::soak::machines;

    let Some(installation) = outrider_qemulab::Installation::for_test() else { return };
    machines::run(&SoakPlan::from_environment(SoakTarget::Machines), &installation).await;
}
