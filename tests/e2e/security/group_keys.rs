//! A group can have encryption keys of its own: it shares no stored data, and all its recovery
//! points open, also after the loss of all coordinators.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

const VM: &str = "payroll";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_with_keys_of_its_own_stores_everything_again_and_all_its_points_open() {
    let settings = "[state_backups]\nevery = \"1h\"\n".to_owned();
    let plan = Plan { coordinator_settings: settings, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    let kit = fabric.recovery_kit().await;
    let cli = |args: &[&str]| {
        let outcome = tokio::task::block_in_place(|| fabric.operator.cli(args));
        assert_eq!(outcome.code, Some(0), "{args:?}: {outcome:?}");
        outcome.json()
    };
    fabric.vm(VM, "alpha", 32 * MIB).await;
    cli(&["group", "create", "staff", "--vm", VM, "--json"]);
    let shared = fabric.operator.backed_up(VM, BackupKind::Full).await;

    let edited = cli(&["group", "edit", "staff", "--own-keys", "--json"]);
    assert_eq!(edited["group"]["own_keys"], true, "{edited}");
    let first = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    assert_eq!(first.kind, "full", "other keys encrypt the base: {first:?}");
    assert!(first.reasons.iter().any(|why| why.contains("other encryption keys")), "{first:?}");
    let sent = |point: &api::RecoveryPoint| point.stats.expect("measured").sent_bytes;
    assert!(sent(&first) * 10 > sent(&shared) * 9, "nothing is shared: {first:?}");

    fabric.write(VM, 2 * MIB, 5).await;
    cli(&["group", "edit", "staff", "--own-keys", "--remarks", "same keys", "--json"]);
    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    assert_eq!(next.kind, "incremental", "the keys stay: {next:?}");
    for point in [&shared, &first, &next] {
        fabric.assert_restores_exactly(point, "beta").await;
    }

    // The catalogue of the copy ends before these points. Their root records bring them back.
    fabric.lose_coordinator(0);
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    assert_eq!(recovered.json()["points"], 3, "{recovered:?}");
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    fabric.settled().await;
    for point in [&shared, &first, &next] {
        fabric.assert_restores_exactly(point, "beta").await;
    }
    let groups = fabric.operator.groups().await;
    assert!(groups.iter().any(|group| group.own_keys), "{groups:?}");
}
