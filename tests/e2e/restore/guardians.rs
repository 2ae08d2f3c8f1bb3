//! A VM with a virtual TPM on a host that lacks its guardian certificates.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{HostSetup, VmSetup};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, files_of_restores, report, restored};
use outrider_tests::{Fabric, Plan, eventually};

const VM: &str = "desktop";

async fn until_alarm(fabric: &Fabric, is_active: bool) {
    let what = format!("the alarm is active: {is_active}");
    eventually(&what, async || {
        let alarms = fabric.operator.status().await.map_err(|e| e.to_string())?.alarm_list;
        let found = alarms.iter().any(|alarm| alarm.code == "guardians-unsaved");
        let vm = fabric.operator.vm(VM).await.map_err(|e| e.to_string())?;
        let is_incomplete = vm.condition == "incomplete";
        (found == is_active && is_incomplete == is_active)
            .then_some(())
            .ok_or(format!("{alarms:?}"))
    })
    .await;
}

async fn back_up(fabric: &Fabric) -> (api::RecoveryPoint, String) {
    let job = fabric.operator.backup(VM, BackupKind::Incremental).await;
    let job = fabric.operator.done(&job.job_id).await;
    (fabric.operator.point(VM, &job.point_id).await, job.warnings.join("\n"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guardian_keys_are_kept_or_raise_an_alarm_and_a_restore_checks_them_first() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 8 * MIB).await;
    fabric.lab.set_up_vm(VM, VmSetup { tpm: true, ..VmSetup::default() }).await.expect("set up");
    let created = done(&fabric, &["group", "create", "desktops", "--vm", VM, "--every", "0s"]);
    assert_eq!(created["group"]["policy"]["keep_guardians"], true);
    done(&fabric, &["group", "edit", "desktops", "--keep-guardians=false"]);
    let exportable = |yes| HostSetup { exportable_keys: Some(yes), ..HostSetup::default() };

    let (without_keys, _) = back_up(&fabric).await;
    until_alarm(&fabric, true).await;
    assert_eq!(done(&fabric, &["vm", "confirm-guardians", VM])["vm"]["guardian_keys"], "confirmed");
    until_alarm(&fabric, false).await;
    assert_eq!(back_up(&fabric).await.1, "");
    done(&fabric, &["vm", "confirm-guardians", VM, "--withdraw"]);

    done(&fabric, &["group", "edit", "desktops", "--keep-guardians"]);
    fabric.lab.set_up_host("alpha", exportable(false)).await.expect("set up");
    let (_, warnings) = back_up(&fabric).await;
    assert!(warnings.contains("Key not valid"), "{warnings}");
    until_alarm(&fabric, true).await;
    fabric.lab.set_up_host("alpha", exportable(true)).await.expect("set up");
    let (with_keys, warnings) = back_up(&fabric).await;
    assert_eq!(warnings, "");
    until_alarm(&fabric, false).await;

    // No VM is deleted for one that cannot start.
    let replace = fabric.vm("spare", "beta", 8 * MIB).await.id.to_string();
    let before = files_of_restores(&fabric);
    let job = restored(
        &fabric,
        api::RestoreRequest { replace, ..copy_to(&without_keys, "beta", "spare") },
    )
    .await;
    assert!(job.state == "failed" && job.reason.contains("beta cannot open"), "{job:?}");
    assert_eq!((files_of_restores(&fabric), fabric.seen("spare").await.enabled_state), (before, 2));

    let reported = report(&fabric, copy_to(&with_keys, "beta", "survivor")).await;
    assert!(reported.contains("were imported"), "{reported}");
    assert_eq!(fabric.seen("survivor").await.enabled_state, 2);
    // The older point needs the same guardian, which WMI may not list.
    let reported = report(&fabric, copy_to(&without_keys, "beta", "older")).await;
    assert!(!reported.contains("virtual TPM"), "{reported}");
}
