//! A host was compromised: what it could have forged is marked, and no later backup builds on it.

use outrider_api::{BackupKind, RecoveryPoint};
use outrider_settings::policy::PolicyChanges;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_backups_share_nothing_with_a_distrusted_host_and_its_points_are_suspect() {
    let mut fabric = Fabric::start(Plan::default()).await;
    let (kit, operator) = (fabric.recovery_kit().await, &fabric.operator);
    let cli = |args: &[&str]| tokio::task::block_in_place(|| operator.cli(args));
    let distrust = |host, since, last| cli(&["host", "distrust", host, "--since", since, last]);
    let suspicion = async |point: &RecoveryPoint| {
        operator.point(&point.vm_name, &point.point_id).await.suspicion
    };
    fabric.vm("near", "alpha", 8 * MIB).await;
    fabric.vm("far", "beta", 8 * MIB).await;
    operator.group("all", &["near", "far"], PolicyChanges::default()).await;
    let before = operator.backed_up("near", BackupKind::Full).await;
    let since = jiff::Timestamp::now().to_string();
    let near = operator.backed_up("near", BackupKind::Incremental).await;
    let far = operator.backed_up("far", BackupKind::Full).await;

    for (host, since, why) in
        [("alpah", "1h", "alpah"), ("alpha", "2999-01-01", "future"), ("alpha", "lately", "3days")]
    {
        let refused = distrust(host, since, "--dry-run");
        assert!(refused.code != Some(0) && refused.stderr.contains(why), "{refused:?}");
    }
    let plan = distrust("alpha", &since, "--dry-run");
    assert!(plan.stdout.contains("suspect points  2"), "{plan:?}");
    assert_eq!(suspicion(&near).await, "");

    let done = distrust("alpha", &since, "--json").json();
    assert_eq!((&done["vms"], &done["full_backups"]), (&["near"].into(), &2.into()), "{done}");
    assert!(operator.hosts().await.expect("a list").iter().all(|host| host.name != "alpha"));
    assert_eq!(suspicion(&before).await, "");
    assert!(suspicion(&far).await.contains("outrider verify restore"));
    let chosen = cli(&[
        "restore",
        "--vm",
        "near",
        "--name",
        "copy",
        "--to-host",
        "beta",
        "--dry-run",
        "--json",
    ]);
    assert_eq!(chosen.json()["plan"]["point"]["point_id"], before.point_id);
    eventually("a suspect point protects nothing", async || {
        let why = operator.vm("far").await.expect("known").condition_why;
        if why.contains("distrusted host alpha") { Ok(()) } else { Err(why) }
    })
    .await;

    let read = cli(&["files", "list", "--point", &near.point_id]);
    assert!(read.stderr.contains("is suspect: distrusted host alpha"), "{read:?}");

    let checked = cli(&["verify", "restore", "--point", &far.point_id]);
    assert_eq!(checked.code, Some(0), "{checked:?}");
    assert_eq!(suspicion(&far).await, "");
    fabric.assert_restores_exactly(&near, "beta").await;
    assert!(suspicion(&near).await.contains("forged"), "the host itself has computed these ids");

    let fresh = operator.backed_up("far", BackupKind::Incremental).await;
    let stats = fresh.stats.expect("measured");
    assert!(fresh.kind == "full" && fresh.suspicion.is_empty(), "{fresh:?}");
    assert!(stats.known_bytes == 0 && stats.sent_bytes > MIB, "nothing is shared: {stats:?}");

    // Repeated with an earlier time, it needs no further keys.
    assert_eq!(distrust("alpha", "1h", "--json").json()["suspect_points"], 2);
    let next = fabric.assert_next_incremental_is_exact("far", 3).await;

    fabric.lose_coordinator(0);
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    fabric.assert_restores_exactly(&next, "beta").await;
    assert!(fabric.operator.point("near", &near.point_id).await.suspicion.contains("forged"));
}
