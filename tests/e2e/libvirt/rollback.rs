//! Rollbacks of real domains.

use outrider_api::BackupKind;
use outrider_tests::fabric::MIB;

use super::daemon::IMAGES;
use super::fixture::LibvirtFabric;
use super::in_place::shell;
use super::tracked_vm::TrackedVm;
use super::{boot_disk, restore};

/// The domain's XML without its generation ID, and that ID.
fn definition(fabric: &LibvirtFabric, name: &str) -> (Vec<String>, Vec<String>) {
    let xml = fabric.hosts[0].virsh(&format!("dumpxml --inactive {name}"));
    xml.lines().map(str::to_owned).partition(|line| !line.contains("<genid"))
}

fn assert_holds(vm: &TrackedVm<'_>, image: &str, expected: &[u8]) {
    let copy = format!("{IMAGES}/copy.raw");
    shell(vm.fabric, &format!("qemu-img convert -U -O raw {image} {copy}"));
    assert!(std::fs::read(vm.fabric.image(&copy)).expect("read") == expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_whose_files_are_destroyed_is_rolled_back_and_boots_with_them() {
    let Some(fabric) = LibvirtFabric::start(1, "").await.filter(|_| boot_disk::is_possible())
    else {
        return;
    };
    let host = &fabric.hosts[0];
    let options = "--autostart --metadata genid=43dc0cf8-809b-4adb-9bea-a9abb5f3d90e";
    let (_guest, verified) = restore::install(&fabric, options).await;
    fabric.operator().backed_up("web", BackupKind::Full).await;
    let (settings, generation_id) = definition(&fabric, "web");

    for options in ["--quick", ""] {
        for device in ["virtio-disk0", "virtio-disk1"] {
            host.virsh(&format!(
                "qemu-monitor-command web --hmp 'qemu-io -d /machine/peripheral/{device}/\
                 virtio-backend \"write -q -f -P 66 0 {}\"'",
                24 * MIB
            ));
        }

        let output = fabric.outrider(&format!(
            "rollback --vm web --again --wait --boot-check 4m --boot-text {verified} {options}"
        ));
        assert!(output.contains("has booted") && !output.contains("was compared"), "{output}");
    }

    let (later_settings, later_generation_id) = definition(&fabric, "web");
    assert_eq!(later_settings, settings);
    assert_ne!(later_generation_id, generation_id);
    assert_eq!(host.virsh("list --autostart --name"), "web");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_backup_is_incremental_and_the_replaced_state_can_be_kept() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut vm = TrackedVm::install(&fabric, "db", 24, 1).await;
    let image = vm.daemon().disk("db", "vda");
    let point = vm.back_up().await.point_id;
    let good_content = vm.content.clone();

    vm.write();
    vm.back_up().await;
    vm.write();
    fabric.outrider(&format!("rollback --point {point} --wait --power-on"));
    vm.content.clone_from(&good_content);
    assert_holds(&vm, &image, &good_content);
    vm.back_up_incrementally("a rollback").await;

    // A domain that is off, with discarded data.
    vm.write();
    vm.virsh("destroy VM");
    vm.qemu_io("write -q -z -u 1M 1M");
    vm.content[1 << 20..2 << 20].fill(0);
    let output = fabric
        .outrider(&format!("rollback --point {point} --again --wait --quick --keep-replaced"));
    let description = shell(&fabric, &format!("qemu-img info {image}"));
    let bitmaps = description.matches("name: outrider-").count();
    assert_eq!(bitmaps, 1, "only the base of the next backup is left: {description}");
    assert!(!output.contains("was compared") && !vm.is_running(), "{output}");
    assert_holds(&vm, &image, &good_content);

    let undo = output.lines().find_map(|line| line.split_once("to undo: outrider "));
    fabric.outrider(&format!("{} --wait", undo.expect("a way back").1));
    assert_holds(&vm, &image, &vm.content);

    // Another image of the same size, whose data is in no backup.
    let other_image = format!("{IMAGES}/archive.qcow2");
    shell(
        &fabric,
        &format!(
            "qemu-img create -q -f qcow2 {other_image} $(qemu-img info {image} | \
             sed -n 's/^virtual size.*(\\(.*\\) bytes)/\\1/p')
             virsh detach-disk db vda --config
             virsh attach-disk db {other_image} vda --subdriver qcow2 --config"
        ),
    );
    let outcome = fabric.operator().cli(&["rollback", "--point", &point, "--again", "--wait"]);
    assert!(outcome.code == Some(1) && format!("{outcome:?}").contains("in the place of"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_that_a_snapshot_was_merged_into_is_rolled_back_but_a_template_is_not() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut vm = TrackedVm::install(&fabric, "db", 4, 1).await;
    let image = vm.daemon().disk("db", "vda");
    vm.virsh("snapshot-create-as VM before-update --disk-only --no-metadata");
    vm.write();
    let point = vm.back_up().await.point_id;
    let good_content = vm.content.clone();

    vm.virsh("blockcommit VM vda --shallow --active --pivot --wait");
    vm.write();
    fabric.outrider(&format!("rollback --point {point} --wait"));
    assert_holds(&vm, &image, &good_content);

    let template = format!("{IMAGES}/db-base.qcow2");
    shell(&fabric, &format!("qemu-img create -q -f qcow2 -F qcow2 -b {template} clone.qcow2"));
    for other_image in [template, format!("{IMAGES}/clone.qcow2")] {
        vm.virsh("detach-disk VM vda --config");
        vm.virsh(&format!("attach-disk VM {other_image} vda --subdriver qcow2 --config"));

        let outcome = fabric.operator().cli(&["rollback", "--point", &point, "--again", "--wait"]);
        assert!(outcome.code == Some(1), "{outcome:?}");
        assert!(format!("{outcome:?}").contains("in the place of"), "{outcome:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_domain_on_a_block_device_is_rolled_back() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let host = &fabric.hosts[0];
    let device = shell(
        &fabric,
        "head -c 4M /dev/urandom >good.raw; cp good.raw lv.raw; losetup --find --show lv.raw",
    );
    let xml = format!(
        "<domain type='qemu'><name>lv</name><memory unit='MiB'>32</memory>\
         <os><type arch='x86_64'>hvm</type></os><devices><disk type='block'><driver type='raw'/>\
         <source dev='{device}'/><target dev='vda'/></disk></devices></domain>"
    );
    std::fs::write(fabric.image("new.xml"), xml).expect("written");
    host.virsh(&format!("define {IMAGES}/new.xml; start lv"));

    // The device now goes when its last user has closed it.
    let holder = std::fs::File::open(&device).expect("opened");
    shell(&fabric, &format!("losetup --detach {device}"));
    fabric.known("lv", 0, "running").await;
    fabric.operator().backed_up("lv", BackupKind::Full).await;
    let before = definition(&fabric, "lv");

    shell(&fabric, &format!("dd if=/dev/zero of={device} bs=1M seek=1 count=1 conv=fsync"));
    fabric.outrider("rollback --vm lv --wait --power-on");

    shell(&fabric, &format!("cmp good.raw {device}"));
    assert_eq!(definition(&fabric, "lv"), before);
    assert_eq!(host.virsh("domstate lv"), "running");
    drop(holder);
}
