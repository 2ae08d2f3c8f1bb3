//! An attack, and a recovery by the shortest commands and their messages (promise 21).

use outrider_api::BackupKind;
use outrider_lab::{HostSetup, NicSetup, VmSetup};
use outrider_proto::error_code::RISK_NOT_ACCEPTED;
use outrider_tests::command::{cli, done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::operator::Outcome;
use outrider_tests::{Fabric, Plan, eventually};

use crate::retention::unusual_change::encrypt;

/// The ids that a refusal offers for `--point`, in its order.
pub(crate) fn offered_points(refusal: &Outcome) -> Vec<&str> {
    assert_eq!(refusal.code, Some(3), "{refusal:?}");
    assert!(refusal.stderr.contains(RISK_NOT_ACCEPTED.code), "{refusal:?}");

    refusal.stderr.split("--point ").skip(1).filter_map(|rest| rest.split(' ').next()).collect()
}

fn run(fabric: &Fabric, line: &str) -> Outcome {
    cli(fabric, &Vec::from_iter(line.split(' ')))
}

fn succeed(fabric: &Fabric, line: &str) {
    let outcome = run(fabric, line);
    assert_eq!(outcome.code, Some(0), "{line}: {outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_attack_no_command_takes_encrypted_data_or_harms_a_healthy_vm() {
    let fabric = Fabric::start(Plan { hosts: vec!["alpha".into()], ..Plan::default() }).await;
    let switches = HostSetup { switches: Some(vec!["LAN".into()]), ..HostSetup::default() };
    fabric.lab.set_up_host("alpha", switches).await.expect("set up");
    let original = fabric.vm("erp", "alpha", 40 * MIB).await;
    let adapters = VmSetup { nics: vec![NicSetup::on("LAN")], ..VmSetup::default() };
    fabric.lab.set_up_vm("erp", adapters).await.expect("set up");
    fabric.vm("db", "alpha", 8 * MIB).await;
    done(&fabric, &["group", "create", "all", "--every", "0s", "--match", "*"]);

    fabric.write("erp", 20 * MIB, 1).await;
    let clean = fabric.operator.backed_up("erp", BackupKind::Full).await;
    fabric.operator.backed_up("db", BackupKind::Full).await;
    encrypt(&fabric, "erp", 20 * MIB).await;
    let encrypted = fabric.operator.backed_up("erp", BackupKind::Incremental).await;
    fabric.alarm("unusual-change").await;

    let folder = fabric.dir().join("exported");
    for line in [
        "rollback --vm erp",
        "restore --vm erp --overwrite",
        "instant start --vm erp --overwrite",
        "disk restore --vm erp --disk 1 --attach-to db",
        "files list --vm erp",
        &format!("export --vm erp --to {}", text(&folder)),
    ] {
        let refusal = run(&fabric, line);
        assert_eq!(offered_points(&refusal), [&clean.point_id, &encrypted.point_id], "{line}");
    }

    succeed(&fabric, &format!("restore --point {} --name look --power-on --wait", clean.point_id));
    assert_eq!(fabric.seen("look").await.nics[0].1, None);

    let repair = "rollback --group all --before-change --power-on --wait";
    succeed(&fabric, repair);
    assert_eq!(fabric.seen("db").await.generation_changes, 0);

    let repetition = run(&fabric, repair);
    assert!(repetition.code == Some(1) && repetition.stdout.contains("--again"), "{repetition:?}");
    assert_eq!(fabric.seen("erp").await.generation_changes, 1);

    fabric.lab.lose_vm("erp").await.expect("lost");
    eventually("the VM is known to be lost", async || {
        let vm = fabric.operator.vm("erp").await.map_err(|error| error.to_string())?;
        (vm.state == "gone").then_some(()).ok_or(vm.state)
    })
    .await;
    succeed(&fabric, "restore --vm erp --wait");

    let recovered = fabric.seen("erp").await;
    fabric.assert_disks_are(&recovered, &clean).await;
    assert_eq!((recovered.id, recovered.nics[0].1.as_deref()), (original.id, Some("LAN")));
    assert!(recovered.group.is_some(), "{recovered:?}");

    // The alarm is still raised, but no longer about this VM's data.
    fabric.operator.backed_up("erp", BackupKind::Incremental).await;
    let late = run(&fabric, "rollback --vm erp --before-change --wait");
    assert!(late.code == Some(1) && late.stdout.contains("no unusual change"), "{late:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_and_a_new_fabric_know_which_points_are_encrypted_or_discarded() {
    let one_host = || Plan { hosts: vec!["alpha".into()], ..Plan::default() };
    let mut old = Fabric::start(one_host()).await;
    let kit = old.recovery_kit().await;
    let [nas, disk, exported] = ["nas", "disk", "exported"].map(|name| old.dir().join(name));
    std::fs::create_dir(&nas).expect("a folder");
    old.vm("erp", "alpha", 40 * MIB).await;
    old.vm("db", "alpha", 8 * MIB).await;
    succeed(&old, "group create all --every 0s --vm erp --vm db");
    succeed(&old, &format!("target add nas {} --allow-local", text(&nas)));
    succeed(&old, "target policy add all --group all --to nas --keep-last 9");

    old.write("erp", 20 * MIB, 1).await;
    let clean = old.operator.backed_up("erp", BackupKind::Full).await;
    encrypt(&old, "erp", 20 * MIB).await;
    let encrypted = old.operator.backed_up("erp", BackupKind::Incremental).await;
    let kept = old.operator.backed_up("db", BackupKind::Full).await;
    old.write("db", MIB, 2).await;
    old.operator.backed_up("db", BackupKind::Incremental).await;
    old.alarm("unusual-change").await;
    succeed(&old, "target copy nas --wait");
    succeed(&old, &format!("rollback --vm db --point {} --wait", kept.point_id));
    succeed(&old, &format!("point copy --group all --to {} --allow-local", text(&disk)));

    let both = [&clean.point_id, &encrypted.point_id];
    assert_eq!(offered_points(&run(&old, "target retrieve nas --vm erp")), both);
    for copy in [&disk, &nas] {
        let from = format!("--from {} --kit {} --to {}", text(copy), text(&kit), text(&exported));
        assert_eq!(offered_points(&run(&old, &format!("export --vm erp {from}"))), both);

        eventually("the copy passes over the discarded point", async || {
            let export = run(&old, &format!("export --vm db {from}"));
            std::fs::remove_dir_all(&exported).expect("it was written");
            let is_kept_point =
                export.stderr.contains(&format!("using recovery point {}", kept.point_id));
            is_kept_point.then_some(()).ok_or(format!("{export:?}"))
        })
        .await;
    }

    let new = Fabric::start(one_host()).await;
    succeed(&new, &format!("point import --from {} --kit {}", text(&nas), text(&kit)));
    let imported = new.operator.points("erp").await;
    let refusal = run(&new, "restore --vm erp --wait");
    assert_eq!(offered_points(&refusal), [&imported[0].point_id, &imported[1].point_id]);

    let plan = done(&new, &["restore", "--vm", "erp", "--before-change", "--dry-run"]);
    assert_eq!(plan["plan"]["restores"][0]["point"]["taken_unix_ms"], clean.taken_unix_ms);
}
