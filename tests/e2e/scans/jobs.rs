//! A scan from its start to its end, also when coordinators or storage fail.

use std::collections::BTreeSet;

use outrider_api as api;
use outrider_proto::role::Role;
use outrider_tests::command::{cli, done, refused};
use outrider_tests::corruption::corrupt_data;
use outrider_tests::fabric::MIB;
use outrider_tests::http::{get, metric};
use outrider_tests::https::Client;
use outrider_tests::{Fabric, Plan};
use serde_json::{Value, json};

use super::scene::{
    STAND_IN, TOOL, back_up_days, counts, found, one_host, report_when, scan, start, tool_rules,
    yara_rule,
};
use crate::backup::page_files::have_tools;
use crate::console::http::console;

async fn scanned_points(fabric: &mut Fabric, place: usize) -> Option<f64> {
    let metrics = get(fabric.coordinators[place].observability().await, "/metrics");

    metric(&metrics, "outrider_coordinator_scan_points_total{outcome=\"scanned\"}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_shortest_scan_finds_a_tool_that_is_gone_and_names_the_last_clean_point() {
    if !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(one_host()).await;
    let points = back_up_days(&fabric, "web", &[false, false, true, true, false]).await;
    let rules = tool_rules(&fabric);

    let printed = cli(&fabric, &["scan", "run", "--vm", "web", "--rules", &rules, "--wait"]);
    assert_eq!(printed.code, Some(1), "{printed:?}");
    let last_clean = format!("web: the last clean point is {}", points[1]);
    for part in ["stand_in", TOOL, &points[2][..8], &points[3][..8], &last_clean] {
        assert!(printed.stdout.contains(part), "{part}: {printed:?}");
    }
    let audit = done(&fabric, &["audit"]).to_string();
    assert_eq!(audit.matches("web (5 recovery points) with rules.yar").count(), 1, "{audit}");
    assert!(!audit.contains("advance scans") && !audit.contains("read recovery point"), "{audit}");

    let repeated = scan(&fabric, &["--vm", "web", "--all-points", "--rules", &rules]);
    assert_eq!(found(&repeated), [["web", "stand_in", &points[2], &points[3]]]);
    assert_eq!((counts(&repeated).reused_points, repeated.unread_count), (5, 0));
    assert_eq!(scanned_points(&mut fabric, 0).await, Some(5.0));

    let infected = scan(&fabric, &["--point", &points[3], "--rules", &rules, "--again"]);
    assert_eq!((found(&infected).len(), counts(&infected).reused_points), (1, 0));
    assert!(scan(&fabric, &["--point", &points[1], "--rules", &rules]).is_clean);
    assert!(scan(&fabric, &["--vm", "web", "--newest", "--rules", &rules]).is_clean);

    let jobs = done(&fabric, &["job", "list", "--vm", "web", "--limit", "6"]);
    let types = Vec::from_iter((0..6).map(|place| &jobs["jobs"][place]["type"]));
    assert_eq!(types, ["scan", "scan", "scan", "scan", "scan", "backup"]);
    assert_eq!(jobs["jobs"][4]["state"], "completed with warnings");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_can_be_cancelled_and_continues_after_a_restart() {
    if !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(one_host()).await;
    let points = back_up_days(&fabric, "web", &[false, true, true]).await;
    let rules = tool_rules(&fabric);
    let all_points = ["--vm", "web", "--rules", &rules];
    scan(&fabric, &["--point", &points[0], "--rules", &rules]);

    fabric.storage[0].pause();
    let cancelled = start(&fabric, &all_points);
    report_when(&fabric, &cancelled, |job| job.state == "running").await;
    assert_eq!(done(&fabric, &["job", "cancel", &cancelled])["jobs"][0]["state"], "cancelled");
    assert!(!report_when(&fabric, &cancelled, api::Job::has_ended).await.is_clean);
    refused(&fabric, &["job", "cancel", &cancelled], "has ended already");

    let id = start(&fabric, &all_points);
    let running = report_when(&fabric, &id, |job| job.state == "running").await;
    assert_eq!(counts(&running).done_points, 1);
    fabric.coordinators[0].kill();
    fabric.storage[0].resume();
    fabric.start_coordinator(0).await;

    let report = report_when(&fabric, &id, api::Job::has_ended).await;
    assert_eq!(found(&report), [["web", "stand_in", &points[1], &points[2]]]);
    assert_eq!(scanned_points(&mut fabric, 0).await, Some(2.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_coordinators_share_a_group_and_two_finish_it_without_their_leader() {
    if !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(Plan { coordinators: 3, ..one_host() }).await;
    let mut histories = Vec::new();
    for vm in ["app", "db", "web"] {
        histories.push((vm, back_up_days(&fabric, vm, &[false, true]).await));
    }
    done(&fabric, &["group", "create", "all", "--every", "0s", "--match", "*"]);
    let leader_id = fabric.operator.status().await.expect("a leader").leader_id;
    let rules = tool_rules(&fabric);

    fabric.storage[0].pause();
    let id = start(&fabric, &["--group", "all", "--rules", &rules]);
    report_when(&fabric, &id, |job| job.host.split(", ").count() == 3).await;
    fabric.coordinators[usize::try_from(leader_id).expect("small") - 1].kill();
    fabric.storage[0].resume();

    let report = report_when(&fabric, &id, api::Job::has_ended).await;
    let expected = histories.iter().map(|(vm, points)| [*vm, "stand_in", &points[1], &points[1]]);
    assert_eq!(BTreeSet::from_iter(found(&report)), expected.collect());
    assert_eq!(counts(&report).unread_points, 0);
    let coordinators = BTreeSet::from_iter(report.vms.iter().flat_map(|vm| &vm.coordinators));
    assert_eq!(coordinators.len(), 2, "{coordinators:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_volume_and_a_damaged_point_are_unread_and_never_clean() {
    if !have_tools() {
        return;
    }
    let fabric = Fabric::start(one_host()).await;
    let rules = tool_rules(&fabric);

    fabric.vm("noise", "alpha", 4 * MIB).await;
    fabric.operator.backed_up("noise", api::BackupKind::Full).await;
    let report = scan(&fabric, &["--vm", "noise", "--rules", &rules]);
    assert!(!report.is_clean && !report.unread[0].is_whole_point, "{report:?}");
    assert_eq!(report.vms[0].last_clean, None);

    let points = back_up_days(&fabric, "web", &[true]).await;
    assert!(corrupt_data(&fabric.storage_dir(0)) > 0);
    let report = scan(&fabric, &["--vm", "web", "--rules", &rules]);
    assert_eq!((&*report.job.state, &*report.job.error_code), ("failed", "OUT-C-0263"));
    assert!(report.unread[0].is_whole_point && report.unread[0].point_id == points[0]);
    assert_eq!(report.vms[0].last_clean, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scoped_user_scans_and_sees_only_their_vms_and_a_viewer_sees_no_path() {
    if !have_tools() || !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let mut fabric = Fabric::start(one_host()).await;
    back_up_days(&fabric, "web", &[true]).await;
    let foreign_point = back_up_days(&fabric, "payroll", &[true]).await.remove(0);
    done(&fabric, &["group", "create", "mine", "--every", "0s", "--vm", "web"]);
    done(&fabric, &["group", "create", "theirs", "--every", "0s", "--vm", "payroll"]);
    let foreign_scan = start(&fabric, &["--vm", "payroll", "--rules", &tool_rules(&fabric)]);

    let stranger =
        Client::new(console(&mut fabric, 0).await, &fabric.identity(Role::Operator, "op"));
    let [operator, viewer] = ["restore-operator", "viewer"].map(|role| {
        let create = ["user", "token", "create", role, "--role", role, "--group", "mine"];
        let bearer = format!("authorization: Bearer {}", cli(&fabric, &create).stdout.trim());
        stranger.with(bearer).with("content-type: application/json")
    });
    let files = json!([{ "name": "pasted", "text": yara_rule("stand_in", STAND_IN) }]);
    let ask = |client: &Client, key: &str, name: &str| {
        client.ask("POST", "/api/v1/scans", Some(&json!({ key: name, "files": files }).to_string()))
    };

    for (key, name) in [("vm", "payroll"), ("group", "theirs"), ("point", &foreign_point)] {
        assert_eq!(ask(&operator, key, name).status, 404, "{key}");
    }
    let foreign_path = format!("/api/v1/scans/{foreign_scan}");
    assert_eq!(operator.ask("GET", &foreign_path, None).status, 404);
    let cancel = format!("/api/v1/jobs/{foreign_scan}/cancel");
    assert_eq!(operator.ask("POST", &cancel, Some("{}")).status, 404);
    assert_eq!(ask(&viewer, "vm", "web").status, 403);

    let started = ask(&operator, "group", "mine");
    let id = started.json()["job"]["job_id"].as_str().unwrap_or(&started.text).to_owned();
    report_when(&fabric, &id, api::Job::has_ended).await;
    let jobs = operator.call("GET", "/api/v1/jobs?kind=scan", &Value::Null)["jobs"].take();
    assert_eq!((jobs[0]["job_id"].as_str(), &jobs[1]), (Some(&*id), &Value::Null));

    let shown = |client: &Client| client.ask("GET", &format!("/api/v1/scans/{id}"), None).text;
    assert!(shown(&operator).contains(TOOL));
    assert!(shown(&viewer).contains("stand_in") && !shown(&viewer).contains("update.bin"));
}
