//! Lists and plans name each disk that a switch leaves behind, and no switch loses its data.

use outrider_api::RecoveryPoint;
use outrider_tests::command::done;
use outrider_tests::{Fabric, eventually};

use super::switches::empty;
use super::{Sites, reaches, refuses, run};

/// Returns the standby's recovery point, which still has the disk.
async fn exclude_second_disk(sites: &Sites) -> RecoveryPoint {
    sites.fabric.lab.add_disk("web", empty(2)).await.expect("added");
    run(&sites.fabric, "standby enable gold --to-host dr1");
    let point = sites.assert_follows(1).await;
    lists(&sites.fabric, "vm disks web", &point.disks[1].disk_id).await;
    run(&sites.fabric, "vm exclude-disk web 2");
    point
}

async fn lists(fabric: &Fabric, line: &str, expected: &str) {
    eventually(&format!("`{line}` shows {expected}"), async || {
        let answer = run(fabric, line).to_string();
        if answer.contains(expected) { Ok(()) } else { Err(answer) }
    })
    .await;
}

async fn turn_original_off(fabric: &Fabric) {
    fabric.lab.stop_vm("web").await.expect("stopped");
    lists(fabric, "vm list", r#""state":"off""#).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_stayed_behind_is_still_missing_after_the_failback() {
    let sites = Sites::start().await;
    let fabric = &sites.fabric;
    exclude_second_disk(&sites).await;
    run(fabric, "standby failover --vm web --planned");

    let plan = run(fabric, "standby failback --vm web --dry-run").to_string();
    assert!(plan.contains("it stays as it is, because it is excluded"), "{plan}");
    run(fabric, "standby failback --vm web");
    assert_eq!(reaches(fabric, "ready").await["missing_disks"], 1);

    turn_original_off(fabric).await;
    let plan = run(fabric, "standby failover --vm web --unplanned --dry-run").to_string();
    assert!(plan.contains("lacks 1 of the original's disks"), "{plan}");

    run(fabric, "vm include-disk web 2");
    assert_eq!(reaches(fabric, "ready").await["missing_disks"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_does_not_end_while_a_disk_of_the_standby_is_excluded() {
    let sites = Sites::start().await;
    let fabric = &sites.fabric;
    let point = exclude_second_disk(&sites).await;
    let disk_id = &point.disks[1].disk_id;
    turn_original_off(fabric).await;
    run(fabric, "standby failover --vm web --unplanned");
    lists(fabric, "vm disks web", "disk2-").await;

    let other_point = format!("standby failover --vm web --unplanned --point {}", point.point_id);
    for line in ["standby undo --vm web", &other_point] {
        refuses(fabric, line, "no recovery point would keep its changes");
    }
    refuses(fabric, "standby failback --vm web", "would not be copied back");
    assert_eq!(sites.running().await, [false, true]);

    run(fabric, "vm include-disk web 2");
    refuses(fabric, "standby failback --vm web", "to have it backed up and then overwritten");
    done(fabric, &["vm", "include-disk", "web (original)", disk_id]);
    run(fabric, "standby failback --vm web");
    assert_eq!(reaches(fabric, "ready").await["missing_disks"], 0);
}
