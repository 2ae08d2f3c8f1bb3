//! What the shortest unplanned failover starts, and when it refuses.

use outrider_tests::command::text;

use super::switches::encrypt;
use super::{Sites, host_is_lost, refuses, run};

const FAILOVER: &str = "standby failover --vm web --unplanned";

#[tokio::test(flavor = "multi_thread")]
async fn no_standby_starts_while_the_cluster_runs_an_original_whose_agent_has_stopped() {
    let mut sites = Sites::with_hosts(vec!["alpha".into(), "beta".into()]).await;
    run(&sites.fabric, "standby enable gold --to-host dr1");
    sites.assert_follows(1).await;
    sites.fabric.agent("alpha").kill();
    let fabric = &sites.fabric;
    host_is_lost(fabric, "alpha").await;

    let config = fabric.dir().join("node-dr1.toml");
    for line in [
        FAILOVER,
        "standby failover --group gold --unplanned --before 1ms",
        "standby failover --group gold --unplanned --dry-run",
        &format!("node standby --config {} --failover web", text(&config)),
    ] {
        refuses(fabric, line, "its cluster runs VM \"web\"");
    }
    refuses(fabric, FAILOVER, "--force accepts this");
    assert_eq!(sites.running().await, [true, false]);

    fabric.lab.stop_vm("web").await.expect("stopped");
    run(fabric, FAILOVER);
    assert_eq!(sites.running().await, [false, true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn during_an_attack_a_standby_starts_only_with_a_chosen_point_and_needs_no_storage_for_its_own()
 {
    let mut sites = Sites::with_standby("").await;
    let clean = sites.assert_follows(2).await;
    let encrypted = encrypt(&sites.fabric).await;
    sites.fabric.agent("alpha").kill();
    host_is_lost(&sites.fabric, "alpha").await;

    for line in [FAILOVER, &format!("{FAILOVER} --point latest")] {
        for point in [&clean, &encrypted] {
            refuses(&sites.fabric, line, &format!("--point {}", point.point_id));
        }
    }

    sites.fabric.storage[0].kill();
    run(&sites.fabric, &format!("{FAILOVER} --point {}", clean.point_id));
    assert!(sites.running().await[1]);

    let undo = "standby undo --vm web";
    sites.fabric.storage[0].restart();
    sites.fabric.agent("alpha").restart();
    sites.fabric.plan.hosts.push("dr1".into());
    sites.fabric.settled().await;
    refuses(&sites.fabric, undo, "--accept-loss accepts this");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_first_gets_the_point_that_a_rollback_has_returned_to() {
    let mut sites = Sites::with_standby("").await;
    let kept = sites.assert_follows(2).await;
    sites.assert_follows(3).await;
    run(&sites.fabric, &format!("rollback --point {} --wait", kept.point_id));
    sites.fabric.agent("alpha").kill();
    host_is_lost(&sites.fabric, "alpha").await;

    run(&sites.fabric, FAILOVER);
    sites.fabric.assert_disks_are(&sites.standby().await, &kept).await;
}
