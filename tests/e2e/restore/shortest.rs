//! An attack, and a recovery by the shortest commands and their messages (promise 21).

use outrider_lab::{HostSetup, NicSetup, VmSetup};
use outrider_proto::error_code::RISK_NOT_ACCEPTED;
use outrider_proto::rpc::BackupKind;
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
}
