//! Off-site copies stop only if that is asked for or accepted. An alarm follows, and a policy catches up.

use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

use super::targets::{backed_up, listed, next_point, target};

#[track_caller]
fn assert_warns(fabric: &Fabric, command: &str) {
    let result = cli(fabric, &Vec::from_iter(command.split(' ')));
    let warning = r#"warning: this stops the off-site copies of "ledger" to target "nas""#;
    assert!(result.code == Some(0) && result.stderr.contains(warning), "{result:?}");
}

/// Waits for one alarm with each of these texts, and no other.
async fn alarms_say(fabric: &Fabric, texts: &[&str]) {
    eventually("the alarms are as expected", async || {
        let mut alarms = fabric.operator.status().await.expect("a status").alarm_list;
        alarms.retain(|alarm| alarm.code == "copy-stopped");
        let is_said = |text: &&str| alarms.iter().any(|alarm| alarm.what.contains(text));
        let fits = alarms.len() == texts.len() && texts.iter().all(is_said);
        if fits { Ok(()) } else { Err(format!("{alarms:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_stop_only_with_a_warning_and_an_alarm_and_catch_up_afterwards() {
    let fabric = Fabric::start(Plan::default()).await;
    backed_up(&fabric, 4 * MIB).await;
    target(&fabric, "add nas", &[text(&fabric.dir().join("nas"))]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    for command in [
        "group remove nightly",
        "group edit nightly --remove-vm ledger --match db*",
        "target policy remove p",
        "target remove nas",
    ] {
        let command = format!("{command} --dry-run");
        assert_warns(&fabric, &command);
        let answer = done(&fabric, &Vec::from_iter(command.split(' ')));
        assert_eq!(answer["copy_loss"]["vms"][0]["target"], "nas", "{command}");
    }
    alarms_say(&fabric, &[]).await;

    refused(&fabric, &["group", "create", "prod", "--vm", "ledger", "--move"], "off-site copies");
    assert_warns(&fabric, "group create prod --vm ledger --move --reduce-protection");
    alarms_say(&fabric, &[r#"group "prod" has no copy policy"#]).await;
    let report = cli(&fabric, &["report"]).stdout;
    assert!(report.contains("no longer copied to off-site target nas"), "{report}");
    let meanwhile = next_point(&fabric, 2).await;
    done(&fabric, &["group", "edit", "nightly", "--vm", "ledger", "--move"]);
    eventually("the point is copied without a command", async || {
        let copies = listed(&fabric, "nas");
        if copies.contains(&meanwhile.point_id) { Ok(()) } else { Err(format!("{copies:?}")) }
    })
    .await;

    assert_warns(&fabric, "group remove nightly --keep-points");
    done(&fabric, &["group", "create", "nightly", "--vm", "ledger"]);
    alarms_say(&fabric, &["has no copy policy", "its protection group was deleted"]).await;
    refused(&fabric, &["target", "copy", "nas", "--wait"], "were deleted");
    target(&fabric, "policy edit p --group nightly", &[]);
    alarms_say(&fabric, &[]).await;
    assert_warns(&fabric, "target policy edit p --group prod --dry-run");
    refused(&fabric, &["target", "policy", "edit", "p", "--group", "prod"], "--reduce-protection");

    assert_warns(&fabric, "target remove nas");
    alarms_say(&fabric, &["the target was removed"]).await;
    refused(&fabric, &["target", "confirm-stop", "tape"], "no target");
    assert_eq!(target(&fabric, "confirm-stop nas --vm ledger", &[])["vms"][0]["name"], "ledger");
    alarms_say(&fabric, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_in_place_keeps_a_vm_in_its_copied_group() {
    let fabric = Fabric::start(Plan::default()).await;
    backed_up(&fabric, 4 * MIB).await;
    target(&fabric, "add nas", &[text(&fabric.dir().join("nas"))]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    let warns = |options: &str| {
        let command = format!("restore --vm ledger {options}");
        let result = cli(&fabric, &Vec::from_iter(command.split(' ')));
        assert_eq!(result.code, Some(0), "{result:?}");
        let warning = r#"stops the off-site copies of "ledger" to target "nas""#;
        result.stdout.contains(warning) || result.stderr.contains(warning)
    };
    assert!(!warns("--overwrite --keep-guid --name books --dry-run"), "the group has its id");
    assert!(!warns("--overwrite --dry-run"), "its new id continues the workload");
    done(&fabric, &["group", "edit", "nightly", "--remove-vm", "ledger", "--match", "led*"]);
    assert!(!warns("--overwrite --dry-run"), "the group has its name");
    assert!(!warns("--name books --dry-run"), "the original stays");

    // The new name matches no pattern, so the group lists the VM.
    assert!(!warns("--overwrite --keep-guid --name books --wait"));
    eventually("the renamed VM is in its group", async || {
        let vms = done(&fabric, &["vm", "list"]);
        let vm = &vms["vms"][0];
        (vm["name"] == "books" && vm["group_name"] == "nightly")
            .then_some(())
            .ok_or_else(|| vms.to_string())
    })
    .await;
    alarms_say(&fabric, &[]).await;
}
