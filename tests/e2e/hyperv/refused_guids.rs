//! A host does not give a restored VM its GUID.

use outrider_api::BackupKind;
use outrider_lab::{NicSetup, Quirk, VmSetup};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

/// The dynamic address of a VM's first adapter.
const MAC_ADDRESS: &str = "00155D000000";

async fn assert_vms_come_back(quirk: Quirk) {
    let fabric = Fabric::start(Plan::default()).await;
    let names = ["replaced", "lost"];
    for name in names {
        fabric.vm(name, "alpha", 4 * MIB).await;
        let setup = VmSetup { nics: vec![NicSetup::on("External")], ..VmSetup::default() };
        fabric.lab.set_up_vm(name, setup).await.expect("set up");
    }
    fabric.operator.group("nightly", &names, Default::default()).await;
    for quirk in [quirk, Quirk::NewIdClearsAddresses] {
        fabric.lab.set_fault(quirk.into()).await.expect("in force");
    }

    for name in names {
        let old_guid = fabric.seen(name).await.id;
        let point = fabric.operator.backed_up(name, BackupKind::Full).await;
        if name == "lost" {
            fabric.lab.lose_vm(name).await.expect("lost");
        }

        let command = ["restore", "--vm", name, "--overwrite", "--power-on", "--wait"];
        let answer = done(&fabric, &command).to_string();
        assert!(answer.contains("the host refused its own"), "{answer}");

        let vm = fabric.seen(name).await;
        assert_ne!(vm.id, old_guid);
        assert_eq!((vm.owner.as_deref(), vm.enabled_state), (Some("alpha"), 2), "{vm:?}");
        fabric.assert_disks_are(&vm, &point).await;

        let cluster = fabric.lab.configuration().await.expect("the lab");
        let settings = &cluster.vms.iter().find(|it| it.id == vm.id).expect("listed").settings;
        assert!(settings.values().any(|value| value == MAC_ADDRESS), "{settings:?}");
        assert!(cluster.roles.values().all(|role| !role.vms.contains(&old_guid)));

        fabric.operator.backed_up(name, BackupKind::Incremental).await;
        assert_eq!(fabric.operator.points(name).await.len(), 2);
        assert_eq!(fabric.operator.vm(name).await.expect("listed").group_name, "nightly");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_whose_guid_is_refused_keeps_its_addresses_its_role_and_its_history() {
    assert_vms_come_back(Quirk::ImportNeedsNewId).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn so_does_a_vm_whose_definition_has_the_guid_of_its_checkpoint() {
    assert_vms_come_back(Quirk::CheckpointFileHasOwnId).await;
}
