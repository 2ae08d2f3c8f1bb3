//! A group that scans each new recovery point with stored rules.

use outrider_api as api;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::{Fabric, eventually};
use serde_json::json;

use super::scene::{back_up_days, found, one_host, report_when, tool_rules, write, yara_rule};
use crate::backup::page_files::have_tools;

/// Waits for the end of the scan with this number, counted from 1.
async fn automatic_scan(fabric: &Fabric, number: usize) -> api::ScanReport {
    let id = eventually("the group has started a scan", async || {
        let list = done(fabric, &["scan", "list"]);
        let jobs = list["jobs"].as_array().filter(|jobs| jobs.len() == number);
        Ok(jobs.ok_or(list.to_string())?[0]["job_id"].as_str().expect("an id").to_owned())
    })
    .await;

    report_when(fabric, &id, api::Job::has_ended).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_new_point_is_scanned_and_new_rules_are_applied_to_the_newest() {
    if !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(one_host()).await;
    let kit = fabric.recovery_kit().await;
    let old_points = back_up_days(&fabric, "web", &[false, false]).await;
    let harmless = write(fabric.dir(), "old.yar", yara_rule("absent", "no file has this"));
    let create =
        ["group", "create", "gold", "--every", "0s", "--vm", "web", "--scan-with", "tools"];
    refused(&fabric, &create, "no rules named \"tools\"");
    done(&fabric, &["scan", "rules", "add", "tools", "--rules", text(&harmless)]);
    done(&fabric, &create);

    let first = automatic_scan(&fabric, 1).await;
    assert!(first.is_clean && first.job.point_id == old_points[1], "{first:?}");
    let infected = back_up_days(&fabric, "web", &[true]).await.remove(0);
    let second = automatic_scan(&fabric, 2).await;
    assert!(second.is_clean && second.job.point_id == infected, "{second:?}");

    done(&fabric, &["scan", "rules", "add", "Tools", "--rules", &tool_rules(&fabric)]);
    let third = automatic_scan(&fabric, 3).await;
    assert_eq!(found(&third), [["web", "stand_in", &infected, &infected]]);
    fabric.alarm("scan-finding").await;
    refused(&fabric, &["scan", "rules", "remove", "tools"], "protection group \"gold\" scans");

    let exported = cli(&fabric, &["settings", "export"]);
    let settings = write(fabric.dir(), "settings.json", exported.stdout);
    let ended = done(&fabric, &["group", "edit", "gold", "--scan-with", ""]);
    assert_eq!(ended["copy_loss"]["protections"][0]["kind"], "scans", "{ended}");
    done(&fabric, &["settings", "apply", text(&settings)]);

    // This waits for a state backup.
    done(&fabric, &["group", "retention", "set", "gold", "--keep-last", "9"]);
    fabric.lose_coordinator(0);
    assert_eq!(fabric.recover(&kit, 0).code, Some(0));
    fabric.start_coordinator(0).await;
    fabric.settled().await;
    assert_eq!(done(&fabric, &["scan", "rules", "show", "tools"])["groups"], json!(["gold"]));
    let latest = back_up_days(&fabric, "web", &[true]).await.remove(0);
    assert_eq!(found(&automatic_scan(&fabric, 4).await), [["web", "stand_in", &infected, &latest]]);
}
