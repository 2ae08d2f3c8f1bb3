//! What the audit log and the report say about an attack, and about the search for its traces.

use outrider_api::BackupKind;
use outrider_tests::command::{cli, done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

use super::unusual_change::encrypt;

/// Runs a command, whatever its result, and returns the audit entries that it has made.
fn entries_of(fabric: &Fabric, command: &str) -> Vec<String> {
    let last_number = done(fabric, &["audit"])["entries"][0]["number"].as_u64();
    let _outcome = cli(fabric, &Vec::from_iter(command.split(' ')));

    let log = done(fabric, &["audit"]);
    let entries = log["entries"].as_array().expect("entries").iter();
    let line = |entry: &Value| {
        let words = ["category", "action", "object"].map(|key| entry[key].as_str().expect("text"));
        words.join("|")
    };
    entries.filter(|entry| entry["number"].as_u64() > last_number).map(line).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_makes_one_audit_entry_however_many_points_it_reads() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("erp", "alpha", 4 * MIB).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    let web = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    for _ in 0..3 {
        fabric.operator.backed_up("erp", BackupKind::Full).await;
    }

    let folder = fabric.dir().join("out");
    let folder = text(&folder);
    let search = "search files|erp: tool.exe (3 recovery points)";
    let verification = "verify recovery point|erp, web (2 recovery points)";
    let table = [
        ("files find tool.exe --vm erp --all-points", search),
        ("files find tool.exe --vm erp --all-points", search),
        ("files versions /a --vm erp", "list file versions|erp: /a (3 recovery points)"),
        ("files diff --vm erp", "compare files|erp (2 recovery points)"),
        ("verify presence --vm erp --vm web", verification),
        ("verify content --vm erp --vm web", verification),
        (
            &format!("export --vm web --to {folder}"),
            &format!("export recovery point|web (1 recovery point, {web})"),
        ),
        (
            &format!("point copy --vm erp --vm web --to {folder}-copy"),
            &format!("copy recovery point|erp, web: to {folder}-copy (2 recovery points)"),
        ),
    ];
    for (command, entry) in table {
        assert_eq!(entries_of(&fabric, command), [format!("read|{entry}")], "{command}");
    }

    eventually("the coordinator's log has the entries", async || {
        let log = std::fs::read_to_string(fabric.coordinators[0].log()).expect("a log");
        let searches = log.matches("erp: tool.exe (3 recovery points)").count();
        if searches == 2 { Ok(()) } else { Err(format!("{searches} searches")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_report_shows_an_attack_and_a_test_of_its_point_proves_no_restore() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("erp", "alpha", 40 * MIB).await;
    fabric.operator.backed_up("erp", BackupKind::Full).await;
    done(&fabric, &["group", "create", "all", "--schedule", "daily at 22:00", "--vm", "erp"]);
    encrypt(&fabric, "erp", 20 * MIB).await;
    let encrypted = fabric.operator.backed_up("erp", BackupKind::Incremental).await.point_id;
    fabric.alarm("unusual-change").await;
    done(&fabric, &["verify", "restore", "--point", &encrypted]);

    let reported = || done(&fabric, &["report"])["report"].take();
    let proven_ms = async || {
        let vm = fabric.operator.vm("erp").await.expect("known");
        [vm.recovery.expect("a status").restored_unix_ms, vm.proof.expect("a test").proven_unix_ms]
    };
    let report = reported();
    assert_eq!(report["vms"][0]["threats"][0]["outcome"], "open", "{report}");
    assert_eq!(report["restores"][0]["is_doubtful"], true, "{report}");
    assert_eq!([&report["proven"], &report["since_first_backup"]], [0, 0], "{report}");
    assert_eq!(proven_ms().await, [0, 0]);
    eventually("the alarm is audited", async || {
        let log = done(&fabric, &["audit", "--search", "detect unusual change erp"]);
        if log["entries"][0].is_object() { Ok(()) } else { Err(log.to_string()) }
    })
    .await;

    done(&fabric, &["vm", "clear-change", "erp", "--expected"]);
    assert!(proven_ms().await.iter().all(|at_ms| *at_ms > 0));
    let report = reported();
    assert_eq!([&report["proven"], &report["threatened"]], [1, 1], "{report}");
    assert_eq!(report["vms"][0]["throughout"], false, "{report}");

    for command in [&["report"][..], &["report", "--csv"], &["report", "--html"]] {
        let shown = cli(&fabric, command).stdout;
        assert!(shown.contains("unusual change at") && shown.contains("as expected"), "{shown}");
    }
}
