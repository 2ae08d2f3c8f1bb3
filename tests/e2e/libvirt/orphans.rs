//! What `host orphans` says about domains.

use outrider_api::BackupKind;
use outrider_lab::DiskSource;
use outrider_tests::command::{done, text};
use outrider_tests::{Fabric, Plan, eventually};

use super::fixture::LibvirtFabric;
use super::in_place::shell;
use super::tracked_vm::TrackedVm;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_domain_whose_bitmaps_cannot_be_listed_is_not_shown_as_clean() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let vm = TrackedVm::install(&fabric, "mail", 1, 1).await;
    vm.back_up().await;
    vm.virsh("destroy VM");

    let survey_ends_with = async |code: i32, text: &str| {
        eventually(text, async || {
            let survey = fabric.operator().cli(&["host", "orphans"]);
            let is_expected = survey.code == Some(code) && survey.stderr.contains(text);
            if is_expected { Ok(()) } else { Err(format!("{survey:?}")) }
        })
        .await;
    };

    let (base, shelter) = (fabric.image("mail-base.qcow2"), fabric.image("shelter"));
    std::fs::rename(&base, &shelter).expect("hidden");
    survey_ends_with(1, "its dirty bitmaps cannot be listed").await;

    std::fs::rename(&shelter, &base).expect("shown");
    survey_ends_with(0, "nothing unexplained was found").await;
}

/// A reference point of a fabric that the tests do not have.
const FOREIGN_BITMAP: &str = "outrider-0123abcd-00112233445566778899aabbccddeeff";

/// Adds a bitmap to the image of a domain that is off.
fn add_bitmap(vm: &TrackedVm<'_>, name: &str) {
    let image = vm.daemon().disk(vm.name, "vda");
    shell(vm.fabric, &format!("qemu-img bitmap --add {image} {name}"));
}

/// What `host orphans` advises for the only orphan; `None` if there is none.
fn advice(fabric: &LibvirtFabric) -> Option<String> {
    let output = fabric.outrider("host orphans");
    let (_, advice) = output.split_once("  next  ")?;

    assert!(output.contains("another fabric") && !advice.contains("  next  "), "{output}");
    advice.lines().next().map(str::to_owned)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_bitmap_of_another_fabric_is_listed_with_the_command_that_removes_it() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut vm = TrackedVm::install(&fabric, "mail", 8, 1).await;
    vm.back_up().await;
    vm.virsh("destroy VM");

    for state in ["off", "running"] {
        add_bitmap(&vm, FOREIGN_BITMAP);
        if state == "running" {
            vm.virsh("start VM");
        }
        fabric.known("mail", 0, state).await;
        vm.write();
        vm.back_up_incrementally("another fabric's backup").await;

        let next = advice(&fabric).expect("a backup leaves it alone");
        shell(&fabric, next.split('`').nth(1).expect("a command"));
        assert_eq!(advice(&fabric), None, "{state}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_bitmap_of_another_fabric_prevents_neither_a_resize_nor_a_revert() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let vm = TrackedVm::install(&fabric, "mail", 1, 1).await;
    let succeeds = async |command: &str| {
        eventually(command, async || vm.daemon().try_virsh(command)).await;
    };

    vm.virsh("destroy VM");
    add_bitmap(&vm, FOREIGN_BITMAP);
    vm.virsh("start VM");
    shell(&fabric, "kill -KILL $(cat /run/libvirt/qemu/mail.pid)");
    succeeds("start mail").await;
    succeeds("blockresize mail vda 64M").await;

    vm.virsh("destroy VM");
    add_bitmap(&vm, FOREIGN_BITMAP);
    vm.virsh("snapshot-create-as VM before-update");
    succeeds("snapshot-revert mail before-update").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_removes_the_bitmaps_of_a_fabric_whose_points_were_all_imported() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut former = Fabric::start(Plan::default()).await;
    let disk = DiskSource::Empty { size: 4 << 20, block_size: 1 << 20 };
    former.vm_with("ledger", "alpha", vec![disk]).await;
    former.operator.backed_up("ledger", BackupKind::Full).await;

    let (kit, folder) = (former.recovery_kit().await, former.dir().join("copy"));
    done(&former, &["point", "copy", "--vm", "ledger", "--to", text(&folder)]);
    let import = ["point", "import", "--from", text(&folder), "--kit", text(&kit)];

    let mut vm = TrackedVm::install(&fabric, "mail", 8, 1).await;
    let former_bitmap = FOREIGN_BITMAP.replace("0123abcd", &former.ca.fabric().to_string()[..8]);
    vm.virsh("destroy VM");
    add_bitmap(&vm, FOREIGN_BITMAP);
    add_bitmap(&vm, &former_bitmap);
    vm.virsh("start VM");

    done(&fabric.fabric, &[&import[..], &["--vm", "ledger"]].concat());
    vm.back_up().await;
    assert!(fabric.outrider("host orphans").contains(&former_bitmap), "that fabric may still work");

    done(&fabric.fabric, &import);
    vm.write();
    vm.back_up_incrementally("an import").await;
    let orphans = fabric.outrider("host orphans");
    assert!(orphans.contains(FOREIGN_BITMAP) && !orphans.contains(&former_bitmap), "{orphans}");
}
