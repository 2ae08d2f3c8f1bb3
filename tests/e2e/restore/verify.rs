//! `outrider verify`: each level finds its kind of damage, the results stay with the points, and a
//! changed report is noticed.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{Fault, FaultKind};
use outrider_settings::policy::PolicyChanges;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::corruption::corrupt_disk_chunks;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::run;
use outrider_tests::{Fabric, Plan, eventually};

/// The levels at which a point was verified, with a `!` before those that failed.
async fn results(fabric: &Fabric, point: &api::RecoveryPoint) -> Vec<String> {
    let verified = fabric.operator.point(&point.vm_name, &point.point_id).await.verified;
    let word = |v: api::VerificationResult| {
        if v.failure.is_empty() { v.level } else { format!("!{}", v.level) }
    };
    verified.into_iter().map(word).collect()
}

fn fails(fabric: &Fabric, args: &[&str], word: &str) {
    let outcome = cli(fabric, &[&["verify"], args].concat());
    assert!(outcome.code == Some(1) && outcome.stdout.contains(word), "{args:?}: {outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_fails_content_verification_and_a_check_of_the_source_repairs_it() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 8 * MIB).await;
    fails(&fabric, &["presence", "--vm", "web"], "not checked");
    fails(&fabric, &["boot", "--vm", "unknown"], "no VM");
    let point = fabric.operator.backed_up("web", BackupKind::Full).await;
    done(&fabric, &["verify", "content", "--all"]);
    assert!(corrupt_disk_chunks(&fabric.storage_dir(0)) > 0);
    done(&fabric, &["verify", "presence", "--point", &point.point_id[..8]]);
    fails(&fabric, &["content", "--vm", "web"], "FAILED");
    assert_eq!(results(&fabric, &point).await, ["presence", "!content"]);
    let list = cli(&fabric, &["point", "list"]).stdout;
    assert!(list.contains("FAILED content"), "{list}");
    fails(&fabric, &["presence", "--vm", "web"], "FAILED");

    let checked = done(&fabric, &["verify", "source", "--vm", "web"]);
    let new = fabric
        .operator
        .point("web", checked["points"][0]["point_id"].as_str().expect("an id"))
        .await;
    assert_eq!(results(&fabric, &new).await, ["source"]);
    // The storage node reports the repair some time after the backup.
    eventually("the first point is intact again", async || {
        let outcome = cli(&fabric, &["verify", "restore", "--point", &point.point_id]);
        let is_damaged = outcome.stdout.contains("not checked: it cannot be restored completely");
        assert!(is_damaged || outcome.code == Some(0), "{outcome:?}");
        if is_damaged { Err(outcome.stdout) } else { Ok(()) }
    })
    .await;
    assert_eq!(results(&fabric, &point).await, ["!presence", "!content", "restore"]);

    fabric.storage[0].stop().await;
    fails(&fabric, &["content", "--vm", "web"], "not checked");
    assert_eq!(results(&fabric, &new).await, ["source"], "nothing was learned about the point");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signed_report_has_the_results_and_the_measured_times() {
    let fabric = Fabric::start(Plan::default()).await;
    let mut points = Vec::new();
    for vm in ["db", "mail", "web"] {
        fabric.vm(vm, "alpha", 4 * MIB).await;
        points.push(fabric.operator.backed_up(vm, BackupKind::Full).await);
    }
    fabric.operator.group("shop", &["db", "web"], PolicyChanges::default()).await;
    let booted = done(&fabric, &["verify", "boot", "--group", "shop"]);
    assert_eq!(results(&fabric, &points[0]).await, ["restore", "boot"]);
    let (method, description) = ("RealizePlannedSystem".into(), "out of order".into());
    let fault = Fault::new(FaultKind::JobFails { method, code: 32768, description });
    fabric.lab.set_fault(fault).await.expect("in force");
    fails(&fabric, &["boot", "--vm", "mail"], "out of order");

    let file = fabric.dir().join("report.json");
    let made = done(&fabric, &["verify", "report", "--to", text(&file)]);
    let report = &made["report"];
    let boots = [0, 1, 2].map(|vm| report["vms"][vm]["verified"]["boot"]["ok"].as_bool());
    assert_eq!(boots, [Some(true), Some(false), Some(true)], "{report}");
    let took = [0, 1].map(|vm| booted["points"][vm]["took_ms"].as_u64().expect("measured"));
    assert!(took[0] > 0 && report["groups"]["shop"]["sum_ms"] == took[0] + took[1], "{report}");
    assert!(report["total"]["vms"] == 3 && report["total"]["measured"] == 2, "{report}");
    assert_eq!(
        done(&fabric, &["verify", "report", "--group", "shop"])["report"]["total"]["vms"],
        2
    );

    let check = ["verify", "signature", text(&file)];
    assert_eq!(&done(&fabric, &check)["report"], report);
    let with_key = |key: &str| run(&[&check[..], &["--key", key]].concat(), &[]);
    let alone = with_key(made["key"].as_str().expect("a key"));
    assert!(alone.code == Some(0) && alone.stdout.contains("2 of 3"), "{alone:?}");
    assert_eq!(with_key(&format!("{}A=", "B".repeat(42))).code, Some(1), "another key");
    let changed = std::fs::read_to_string(&file).expect("written").replace("false", "true");
    std::fs::write(&file, changed).expect("written");
    refused(&fabric, &check, "is not valid");
}
