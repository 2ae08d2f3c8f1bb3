//! Restores of domains with a Linux guest. A restored guest boots from its own disk, compares its
//! data with its journal, and prints the result to its console.

use std::os::unix::fs::MetadataExt;
use std::process::Command;

use outrider_api::BackupKind;
use outrider_qemulab::{Format, Guest, image};
use outrider_tests::eventually;
use outrider_tests::fabric::MIB;
use outrider_tests::restores::OldFile;

use super::boot_disk;
use super::daemon::IMAGES;
use super::fixture::LibvirtFabric;

/// Installs `web`, whose boot disk has a backing file and whose data disk is raw, and lets it write.
/// Returns its guest, and what a restored guest prints if it has all that was written.
pub(super) async fn install(fabric: &LibvirtFabric, options: &str) -> (Guest, String) {
    boot_disk::create(&fabric.image("template.raw"), &fabric.installation, 2);
    image::create(&fabric.image("data.img"), Format::Raw, 32 * MIB).expect("a disk");
    let port = format!("{}/web", fabric.socket_folder("ports"));
    let options = format!(
        "--disk size=0.0625,backing_store={IMAGES}/template.raw,backing_format=raw --disk {IMAGES}/data.img \
         --serial pty --serial unix,path={port}.sock,log.file={port}.log {options}"
    );
    fabric.hosts[0].install("web", 256, &options);
    let mut guest =
        Guest::everything("web", &fabric.image("ports/web.sock"), &fabric.image("ports/web.log"));
    guest.verified().await.expect("it boots");
    guest.write(1, 2 * MIB).await.expect("it writes");
    let verified = format!("verified_committed={}_", guest.stop().await.expect("it stops"));
    eventually("its guest agent answers", async || fabric.hosts[0].try_virsh("domtime web")).await;
    fabric.known("web", 0, "running").await;
    (guest, verified)
}

fn assert_boots(fabric: &LibvirtFabric, options: &str, verified: &str) {
    let output = fabric
        .outrider(&format!("restore --wait {options} --boot-check 4m --boot-text {verified}"));
    assert!(output.contains("has booted"), "{output}");
}

pub(super) fn mac_address(fabric: &LibvirtFabric, host: usize, vm: &str) -> String {
    let list = fabric.hosts[host].virsh(&format!("domiflist {vm}"));
    list.split_whitespace().last().expect("an adapter").to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_domain_is_restored_as_new_elsewhere_instantly_in_place_and_for_a_test() {
    let Some(fabric) = LibvirtFabric::start(2, "").await.filter(|_| boot_disk::is_possible())
    else {
        return;
    };
    let [first, second] = &fabric.hosts[..] else { unreachable!("two hosts") };
    let (mut guest, verified) = install(&fabric, "--autostart").await;
    let point = fabric.operator().backed_up("web", BackupKind::Full).await;
    assert_eq!(point.consistency, "file system", "{point:?}");
    guest.write(2, MIB).await.expect("it was thawed");
    let outcome = fabric.operator().cli(&[
        "files",
        "restore",
        "--vm",
        "web",
        "/etc",
        "--into-vm",
        "--to",
        "/tmp",
    ]);
    assert!(outcome.stderr.contains("runs libvirt, and cannot"), "{outcome:?}");
    let (uuid, mac) = (first.virsh("domuuid web"), mac_address(&fabric, 0, "web"));

    assert_boots(&fabric, "--vm web --name copy --to-host kvm2", &verified);
    assert_ne!(second.virsh("domuuid copy"), uuid);
    assert_ne!(mac_address(&fabric, 1, "copy"), mac);
    second.virsh("destroy copy");
    let disk = fabric.image(&second.disk("copy", "vda")).metadata().expect("a disk");
    assert_eq!((disk.uid(), disk.mode() & 0o777), (65534, 0o600), "it belongs to QEMU's user");

    assert_boots(&fabric, "--vm web --name instant --instant", &verified);
    first.virsh("destroy instant");
    for target in ["vda", "vdb"] {
        let [instant, copy] = [first.disk("instant", target), second.disk("copy", target)];
        assert!(!first.run(&["qemu-img", "info", &instant]).contains("backing"), "it is complete");
        if target == "vda" {
            boot_disk::run(
                Command::new("qemu-img")
                    .arg("compare")
                    .args([fabric.image(&instant), fabric.image(&copy)]),
            );
        }
    }

    // Its guest agent is the sign.
    let domains = first.virsh("list --all --name");
    let output = fabric.outrider("restore --wait --vm web --test boot");
    assert!(output.contains("guest agent answers"), "{output}");
    assert_eq!(first.virsh("list --all --name"), domains, "the test VM is removed");

    // The original has written more since the point.
    let old_disk = OldFile::at(fabric.image("data.img"));
    assert_boots(&fabric, "--vm web --overwrite --keep-guid", &verified);
    assert_eq!((first.virsh("domuuid web"), mac_address(&fabric, 0, "web")), (uuid, mac));
    assert_eq!(first.virsh("list --autostart --name"), "web");
    assert!(
        old_disk.is_deleted() && old_disk.path().exists() && fabric.image("template.raw").exists()
    );
    let verdict = guest.verified().await.expect("it checks its journal");
    assert_eq!((verdict.bad, verdict.errors), (0, 0), "{verdict:?}");
    fabric.operator().backed_up("web", BackupKind::Incremental).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uefi_variables_and_tpm_state_are_those_of_the_point() {
    let Some(fabric) = LibvirtFabric::start(1, "").await.filter(|_| boot_disk::is_possible())
    else {
        return;
    };
    let host = &fabric.hosts[0];
    // The tests' kernel has no signed boot loader.
    let uefi =
        "--boot uefi,firmware.feature0.name=secure-boot,firmware.feature0.enabled=no --tpm default";
    let (_guest, verified) = install(&fabric, uefi).await;
    let running = fabric.operator().backed_up("web", BackupKind::Full).await;
    assert!(running.omitted_disks.is_empty(), "firmware is not a disk: {running:?}");
    host.virsh("destroy web");
    let point = fabric.operator().backed_up("web", BackupKind::Incremental).await;
    assert_eq!(point.consistency, "off", "{point:?}");
    let state_of = |vm: &str| {
        let nvram = host.virsh(&format!("dumpxml {vm} --xpath //nvram"));
        let nvram = nvram.split(['>', '<']).nth(2).map(str::to_owned);
        let nvram = nvram.unwrap_or_else(|| format!("/var/lib/libvirt/qemu/nvram/{vm}_VARS.fd"));
        let tpm = format!(
            "/var/lib/libvirt/swtpm/{}/tpm2/tpm2-00.permall",
            host.virsh(&format!("domuuid {vm}"))
        );
        [nvram, tpm].map(|file| host.run(&["sh", "-c", "sha256sum <\"$0\"", &file]))
    };
    let state = state_of("web");
    let exported = fabric.export(&point.point_id);
    assert_eq!(
        std::fs::read_to_string(exported.join("domain.xml")).expect("the XML").trim(),
        host.virsh("dumpxml web --security-info")
    );
    assert!(exported.join("nvram.fd").exists());

    host.virsh("undefine web --nvram --remove-all-storage");
    fabric.outrider(&format!("restore --wait --point {} --keep-guid", point.point_id));
    assert_eq!(state_of("web"), state);
    fabric.outrider(&format!("restore --wait --point {} --name copy", point.point_id));
    assert_eq!(state_of("copy"), state);
    assert_boots(
        &fabric,
        &format!("--point {} --overwrite --keep-guid", running.point_id),
        &verified,
    );
    assert_eq!(state_of("copy"), state, "they share no file");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_of_a_point_is_attached_to_a_running_and_to_a_stopped_domain() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut vm = super::tracked_vm::TrackedVm::install(&fabric, "web", 4, 9).await;
    let (point, content) = (vm.back_up().await.point_id, vm.content.clone());
    vm.write();
    let attach = format!("disk restore --wait --point {point} --disk 1 --attach-to web");
    fabric.outrider(&attach);
    let host = vm.daemon();
    assert!(
        host.virsh("qemu-monitor-command web --hmp info block").contains(&host.disk("web", "vdb"))
    );
    host.virsh("destroy web");
    fabric.outrider(&attach);
    std::fs::write(fabric.image("expected.raw"), content).expect("written");
    for target in ["vdb", "vdc"] {
        host.run(&[
            "qemu-img",
            "compare",
            &host.disk("web", target),
            &format!("{IMAGES}/expected.raw"),
        ]);
    }
    host.virsh("start web");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn autostart_passes_to_a_replacement_and_not_to_a_copy_with_the_same_uuid() {
    let Some(fabric) = LibvirtFabric::start(2, "").await else { return };
    let vm = super::tracked_vm::TrackedVm::install(&fabric, "web", 1, 9).await;
    vm.virsh("autostart web");
    let point = vm.back_up().await.point_id;

    fabric
        .outrider(&format!("restore --wait --point {point} --keep-guid --connect --to-host kvm2"));
    assert_eq!(fabric.hosts[1].virsh("list --all --autostart --name"), "");
    fabric.hosts[1].virsh("undefine web");

    fabric.outrider(&format!("restore --wait --point {point} --overwrite"));
    assert_eq!(vm.virsh("list --all --autostart --name"), "web");

    // The setting of the replaced VM counts, and not that of the recovery point.
    vm.virsh("autostart web --disable");
    fabric.outrider(&format!("restore --wait --point {point} --overwrite --keep-guid"));
    assert_eq!(vm.virsh("list --all --autostart --name"), "");
}
