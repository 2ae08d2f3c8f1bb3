//! Test restores that run by themselves: everybody sees the result, and no VM and no file of
//! them stays, also when the agent dies in the middle.

use std::path::PathBuf;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{Fault, FaultKind, HoldSpec, VmShape, WaitFor, When};
use outrider_settings::policy::PolicyChanges;
use outrider_settings::policy::TestRestoreMode;
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{files_of_restores, planned};
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

const VM: &str = "ledger";

fn edit(fabric: &Fabric, args: &[&str]) {
    let edited = fabric.operator.cli(&[&["group", "edit", "nightly"], args].concat());
    assert_eq!(edited.code, Some(0), "{args:?}: {edited:?}");
}

/// The VM's test restore result, once one after `last` has ended.
async fn proof_after(fabric: &Fabric, last: &str) -> api::TestRestoreResult {
    eventually("a test restore has a result", async || {
        let vm = fabric.operator.vm(VM).await.map_err(|e| e.to_string())?;
        vm.proof.filter(|proof| proof.job_id != last).ok_or_else(|| "none yet".to_owned())
    })
    .await
}

/// Waits until no test restore runs, and asserts that none has left anything.
async fn assert_nothing_stays(fabric: &Fabric, before: &[PathBuf], after: &str) {
    eventually("no restore runs", async || {
        let jobs = fabric.operator.jobs(VM).await;
        match jobs.iter().find(|job| job.kind == "restore" && job.ended_unix_ms == 0) {
            Some(job) => Err(format!("{job:?}")),
            None => Ok(()),
        }
    })
    .await;
    assert_eq!(files_of_restores(fabric), before, "{after}");
    assert_eq!(planned(fabric).await, [], "{after}");
    let vms = fabric.lab.state().await.expect("the lab").vms;
    assert_eq!(vms.len(), 1, "{after}: {vms:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_test_restores_its_vms_and_a_test_vm_is_never_taken_for_one_of_them() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let before = files_of_restores(&fabric);
    // Holds the test VM while it runs, to look at the fabric meanwhile.
    let spec = HoldSpec {
        method: "DestroySystem".into(),
        vm: None,
        host: Some("alpha".into()),
        when: When::Before,
    };
    let hold = fabric.lab.hold(spec).await.expect("a hold");
    let created = fabric.operator.cli(&[
        "group",
        "create",
        "nightly",
        "--match",
        "*",
        "--test-restore-every",
        "30d",
        "--json",
    ]);
    let rule = &created.json()["group"]["policy"]["prove"];
    assert_eq!(
        rule,
        &json!({ "every_ms": 2_592_000_000_u64, "host": "", "folder": "", "how": "boot",
            "after_backup": false })
    );
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it is to be removed");
    let vms = fabric.lab.state().await.expect("the lab").vms;
    let test = vms.iter().find(|vm| vm.name.starts_with("outrider-test-")).expect("a test VM");
    assert!(test.nics.iter().all(|(_, switch)| switch.is_none()), "no network: {test:?}");
    let listed = fabric.operator.cli(&["vm", "list", "--json"]).json();
    assert_eq!(listed["vms"].as_array().map(Vec::len), Some(1), "{listed}");
    let groups = fabric.operator.groups().await;
    assert_eq!(groups[0].vms.len(), 1, "{groups:?}");
    fabric.lab.release(hold).await.expect("released");

    let proof = proof_after(&fabric, "").await;
    assert_eq!((&*proof.result, &proof.point_id), ("proven", &point.point_id), "{proof:?}");
    let job = fabric.operator.ended(&proof.job_id).await;
    assert!(job.host_clean && job.restored_vm.is_empty(), "{job:?}");
    assert!(job.reason.contains("has booted"), "{job:?}");
    assert_eq!((job.state.as_str(), &job.warnings), ("completed", &Vec::new()));
    let guid = &point.vm_key().expect("a VM").guid.to_string();
    let screen = fabric.dir().join(format!("node-alpha/screens/{guid}.bmp"));
    assert!(job.reason.contains(&*screen.to_string_lossy()), "{job:?}");
    let picture = std::fs::read(screen).expect("a picture of the screen");
    let has_title_bar_at_top = picture.starts_with(b"BM") && picture.ends_with(&[0xd6, 0x02]);
    assert!(has_title_bar_at_top && picture.len() == 66 + 640 * 480 * 2);
    assert_nothing_stays(&fabric, &before, "booted").await;
    let list = fabric.operator.cli(&["vm", "list"]);
    assert!(list.stdout.contains("RESTORE PROVEN") && list.stdout.contains(" s ago"), "{list:?}");
    let shown = fabric.operator.cli(&["point", "show", &point.point_id]);
    assert!(shown.stdout.contains("restored and booted in"), "{shown:?}");

    // A change that does not name the rule leaves it as it is.
    let policy = PolicyChanges { no_quiesce: Some(false), ..PolicyChanges::default() };
    let kept = fabric.operator.edit_group("nightly", policy).await.policy;
    assert_eq!(kept.prove.map(|rule| rule.every_ms), Some(2_592_000_000));

    // On another host, in a folder of the operator's, without a start.
    let folder = fabric.dir().join("tests");
    std::fs::create_dir(&folder).expect("made");
    let place = folder.display().to_string();
    edit(
        &fabric,
        &[
            "--test-restore-every",
            "1s",
            "--test-restore-host",
            "beta",
            "--test-restore-folder",
            &place,
            "--test-restore-check",
            "disks",
        ],
    );
    let second = proof_after(&fabric, &proof.job_id).await;
    assert!(second.checked == TestRestoreMode::Disks && second.result == "proven", "{second:?}");
    assert_eq!(fabric.operator.ended(&second.job_id).await.host, "beta");
    edit(&fabric, &["--test-restore-folder", &format!("{place}/nowhere")]);
    let failed = eventually("it fails", async || {
        let vm = fabric.operator.vm(VM).await.map_err(|e| e.to_string())?;
        vm.proof.filter(|proof| proof.result == "failed").ok_or_else(|| "none yet".to_owned())
    })
    .await;
    assert!(failed.why.contains("nowhere") && failed.proven_unix_ms > 0, "{failed:?}");
    let status = fabric.operator.cli(&["status", "--json"]).json();
    let alarms: Vec<&Value> =
        status["status"]["alarm_list"].as_array().into_iter().flatten().collect();
    assert!(alarms.iter().any(|alarm| alarm["code"] == "proof-failed"), "{alarms:?}");
    edit(&fabric, &["--test-restore-every", "0s"]);
    assert_nothing_stays(&fabric, &before, "on another host").await;
    assert_eq!(std::fs::read_dir(&folder).expect("it stays").count(), 0);
    let wrong = fabric.operator.cli(&["group", "edit", "nightly", "--test-restore-check", "disks"]);
    assert!(wrong.code == Some(2) && wrong.stderr.contains("--test-restore-every"), "{wrong:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_stays_when_the_agent_dies_the_job_is_cancelled_or_the_removal_fails() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    let before = files_of_restores(&fabric);
    fabric.operator.group("nightly", &[VM], PolicyChanges::default()).await;
    let steps = [
        ("RealizePlannedSystem", When::Before, "killed"),
        ("RealizePlannedSystem", When::After, "killed"),
        ("DestroySystem", When::Before, "killed"),
        ("DestroySystem", When::After, "killed"),
        ("RealizePlannedSystem", When::After, "cancelled"),
    ];
    for (method, when, how) in steps {
        let at = format!("{how} at {method} {when:?}");
        eprintln!("{at}");
        let last = fabric.operator.vm(VM).await.expect("known").proof.unwrap_or_default().job_id;
        let spec = HoldSpec { method: method.into(), vm: None, host: Some("alpha".into()), when };
        let hold = fabric.lab.hold(spec).await.expect("a hold");
        edit(&fabric, &["--test-restore-every", "1s"]);
        fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it gets there");
        edit(&fabric, &["--test-restore-every", "0s"]);
        if how == "killed" {
            fabric.agent("alpha").kill();
            let _ = fabric.lab.release(hold).await;
            fabric.agent("alpha").restart();
            fabric.agent("alpha").ready().await;
        } else {
            let jobs = fabric.operator.jobs(VM).await;
            let job = jobs.iter().find(|job| job.ended_unix_ms == 0).expect("it runs");
            let cancelled = fabric.operator.cli(&["job", "cancel", &job.job_id]);
            assert_eq!(cancelled.code, Some(0), "{cancelled:?}");
            fabric.lab.release(hold).await.expect("released");
        }
        assert_nothing_stays(&fabric, &before, &at).await;
        let proof = proof_after(&fabric, &last).await;
        let expected = if how == "killed" { "proven" } else { "cancelled" };
        assert_eq!(proof.result, expected, "{at}: {proof:?}");
    }

    let last = fabric.operator.vm(VM).await.expect("known").proof.unwrap_or_default().job_id;
    let refused = FaultKind::JobFails {
        method: "DestroySystem".into(),
        code: 32768,
        description: "out of order".into(),
    };
    fabric.lab.set_fault(Fault::new(refused).times(1)).await.expect("in force");
    edit(&fabric, &["--test-restore-every", "1s"]);
    let proof = proof_after(&fabric, &last).await;
    edit(&fabric, &["--test-restore-every", "0s"]);
    assert_eq!(proof.result, "proven", "the VM booted: {proof:?}");
    let job = fabric.operator.ended(&proof.job_id).await;
    assert!(job.host_clean && job.attempts.len() == 2, "{job:?}");
    assert_nothing_stays(&fabric, &before, "after a removal that failed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_test_follows_each_backup_and_warns_of_an_outdated_guest() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let guest_os = Some(("Microsoft Windows Server 2003".into(), "5.2.3790".into()));
    fabric.lab.shape_vm(VM, VmShape { guest_os, ..VmShape::default() }).await.expect("shaped");
    let create = ["group", "create", "nightly", "--vm", VM, "--test-restore-after-backup"];
    outrider_tests::command::done(&fabric, &create);
    let mut last = String::new();
    for kind in [BackupKind::Full, BackupKind::Incremental] {
        let point = fabric.operator.backed_up(VM, kind).await;
        let proof = proof_after(&fabric, &last).await;
        assert_eq!((&*proof.result, &proof.point_id), ("proven", &point.point_id));
        let job = fabric.operator.ended(&proof.job_id).await;
        assert!(job.warnings.concat().contains("older than Hyper-V on host alpha"), "{job:?}");
        last = proof.job_id;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_takes_the_name_of_a_test_vm_is_not_removed_with_it() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let other_vm = fabric.vm("other", "alpha", 4 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;

    let method = "RequestStateChange".into();
    let spec = HoldSpec { method, vm: None, host: Some("alpha".into()), when: When::After };
    let hold = fabric.lab.hold(spec).await.expect("a hold");
    let started = fabric.operator.cli(&["restore", "--json", "--vm", VM, "--test"]).json();
    let name = started["jobs"][0]["target_name"].as_str().expect("a name");
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it is started");
    fabric.lab.rename_vm(name, "renamed").await.expect("renamed");
    fabric.lab.rename_vm("other", name).await.expect("renamed");
    fabric.lab.release(hold).await.expect("released");

    fabric.operator.ended(started["jobs"][0]["job_id"].as_str().expect("a job")).await;
    assert_eq!(fabric.lab.vm(name).await.expect("it stays").id, other_vm.id);
}
