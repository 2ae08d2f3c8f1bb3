//! A workload outlives its instances.

use outrider_api::BackupKind;
use outrider_lab::DiskSource;
use outrider_tests::command::text;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

use super::{Sites, content, holds, reaches, refuses, run};

/// Returns the id of the one VM, which has its policy and so many points, here and on the target.
async fn assert_one_web(fabric: &Fabric, first_id: &str, points: usize) -> Value {
    let rows = |line: &str, key: &str| {
        let answer = run(fabric, line);
        answer[key].as_array().unwrap_or_else(|| panic!("{line}: {answer}")).clone()
    };
    let web =
        eventually("one VM is listed, in its group", async || match &rows("vm list", "vms")[..] {
            [web] if web["group_name"] == "gold" => Ok(web.clone()),
            all => Err(format!("{all:?}")),
        })
        .await;
    assert!(web["name"] == "web" && web["instances"][0] == first_id, "{web}");
    assert_eq!(fabric.operator.points(first_id).await.len(), points);
    eventually("the target has its history", async || {
        run(fabric, "target copy nas --wait");
        let copies = rows("target points nas --vm web", "points");
        let is_whole = copies.len() == points && copies.iter().all(|copy| copy["vm"] == web["vm"]);
        if is_whole { Ok(()) } else { Err(format!("{copies:?}")) }
    })
    .await;
    let report = run(fabric, "report").to_string();
    assert_eq!(report.matches("longest_gap_ms").count(), 1, "{report}");
    assert_eq!(rows("standby list", "standbys").len(), 1);
    assert!(web["standby_host"] == "dr1" && web["guests"][0] == "guest:inside", "{web}");
    let oldest = fabric.operator.points("web").await.remove(0).point_id;
    assert!(run(fabric, &format!("point why {oldest}")).to_string().contains("held by"));
    web["vm"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_is_one_row_when_it_is_replaced_failed_over_failed_back_and_imported() {
    let mut sites = Sites::with_standby("").await;
    let (kit, nas) = (sites.fabric.recovery_kit().await, tempfile::tempdir().expect("a folder"));
    let add_target = format!("target add nas {}", text(nas.path()));
    let fabric = &sites.fabric;
    let first = fabric.operator.points("web").await.remove(0);
    let id = run(fabric, "vm list")["vms"][0]["vm"].as_str().expect("an id").to_owned();
    run(fabric, "fabric token create --role guest --name inside --vm web");
    run(fabric, &format!("point hold {} --why audit", first.point_id));
    run(fabric, &add_target);
    run(fabric, "target policy add all --group gold --to nas --keep-last 20");
    assert_one_web(fabric, &id, 1).await;

    // The second time, the point is of an earlier instance.
    run(fabric, "restore --vm web --overwrite --new-guid --power-on --wait");
    let renamed = "restore --vm web --overwrite --again --keep-guid --name twin";
    refuses(fabric, renamed, "exists on host alpha");
    run(fabric, "restore --vm web --overwrite --again --power-on --wait");
    sites.assert_follows(2).await;
    let replaced = assert_one_web(fabric, &id, 2).await;
    assert_ne!(replaced, id);

    run(fabric, "standby failover --vm web --planned");
    assert_ne!(assert_one_web(fabric, &id, 4).await, replaced);

    let written = sites.standby_writes(3).await;
    run(fabric, "standby failback --vm web");
    assert_eq!(assert_one_web(fabric, &id, 6).await, replaced);
    let plan = run(fabric, "restore --group gold --overwrite --dry-run").to_string();
    assert!(!plan.contains("restored already"), "{plan}");
    sites.fabric.coordinators[0].kill();
    sites.fabric.storage[0].kill();

    let new = Fabric::start(Plan { hosts: vec!["alpha".into()], ..Plan::default() }).await;
    let _second = new.second_cluster("dr", "dr1").await;
    let from = format!("--from {} --kit {}", text(nas.path()), text(&kit));
    run(&new, &format!("point import {from}"));
    run(&new, "restore --vm web --to-host alpha --wait");
    assert!(content(&new.seen("web").await) == written);
    run(&new, &add_target);
    run(&new, &format!("settings apply {from}"));
    holds(&new, "web", &new.operator.backed_up("web", BackupKind::Incremental).await).await;
    assert_one_web(&new, &id, 7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_was_set_back_too_far_is_not_restarted_with_the_same_data() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    run(fabric, "standby failover --vm web --planned");
    let earlier = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    let later = fabric.operator.backed_up("web", BackupKind::Incremental).await.point_id;
    let after_later = jiff::Timestamp::now();

    let failover = "standby failover --vm web --unplanned";
    run(fabric, &format!("{failover} --point {earlier}"));
    reaches(fabric, "failed-over").await;

    let remedy = format!("outrider restore --point {later}");
    refuses(fabric, &format!("{failover} --point {later}"), &remedy);
    refuses(fabric, &format!("{failover} --before {after_later}"), &remedy);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_over_vm_goes_back_to_an_earlier_point_and_can_still_fail_back() {
    let mut sites = Sites::with_standby("").await;
    let (kit, nas) = (sites.fabric.recovery_kit().await, sites.fabric.dir().join("nas"));
    let fabric = &sites.fabric;
    run(fabric, &format!("target add nas {}", text(&nas)));
    run(fabric, "target policy add all --group gold --to nas --keep-last 20");
    let good = fabric.operator.points("web").await.remove(0);
    let later = sites.assert_follows(2).await;
    run(fabric, "standby failover --vm web --planned");
    run(fabric, "target copy nas --wait");
    run(fabric, &format!("standby failover --vm web --unplanned --point {}", good.point_id));
    reaches(fabric, "failed-over").await;
    // The bad points were copied as the latest ones, and no backup has followed.
    run(fabric, "target copy nas --wait");
    let list = format!("point list --vm web --from {} --kit {}", text(&nas), text(&kit));
    let copied = run(fabric, &list)["points"].take();
    assert!(copied[0]["point_id"] == good.point_id && copied[1].is_null(), "{copied}");
    let discarded = fabric.operator.points("web (standby)").await.remove(0).point_id;
    for point in [&later, &good] {
        run(fabric, &format!("standby failover --vm web --unplanned --point {}", point.point_id));
        fabric.assert_disks_are(&sites.standby().await, point).await;
    }
    run(fabric, "standby failback --vm web");
    fabric.assert_disks_are(&fabric.seen("web").await, &good).await;

    run(fabric, &format!("restore --point {discarded} --name web --overwrite --wait"));
    let vms = run(fabric, "vm list")["vms"].take();
    assert!(vms[0]["points"] == 3 && vms[1].is_null(), "{vms}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_new_ids_of_restored_disks_end_no_exclusion_and_hold_no_point() {
    let fabric = Fabric::start(Plan { hosts: vec!["alpha".into()], ..Plan::default() }).await;
    let disks = [(); 2].map(|()| DiskSource::Empty { size: 4 << 20, block_size: 1 << 20 });
    fabric.vm_with("web", "alpha", disks.into()).await;
    let first = fabric.operator.backed_up("web", BackupKind::Full).await;
    run(&fabric, "vm exclude-disk web 2");
    run(&fabric, "restore --vm web --overwrite --wait");
    let next = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    assert_eq!((next.disks.len(), &next.excluded_disks[0].slot), (1, &first.disks[1].slot));
    let why = run(&fabric, &format!("point why {}", first.point_id)).to_string();
    assert!(!why.contains("held by"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_knows_what_the_current_instance_holds_and_where_it_is() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 << 20).await;
    run(&fabric, "group create gold --vm web");
    let first = fabric.operator.backed_up("web", BackupKind::Full).await;
    let latest = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    for point in [latest, first] {
        run(&fabric, &format!("restore --point {} --overwrite --wait", point.point_id));
        let plan = run(&fabric, "restore --group gold --overwrite --dry-run").to_string();
        assert!(plan.contains(r#""intent":"replace""#), "no request was interrupted: {plan}");
    }
    for option in ["--overwrite", "--power-on"] {
        let plan = run(&fabric, &format!("restore --vm web {option} --to-host beta --dry-run"));
        assert!(plan.to_string().contains("is on host alpha"), "{plan}");
    }
}
