//! Recovery points of the simulated Hyper-V cluster, with a bootable Linux VHDX, on a libvirt host.

use std::process::Command;

use outrider_api::BackupKind;
use outrider_lab::{CreateVm, DiskSource};
use outrider_qemulab::{Format, image};
use outrider_tests::eventually;
use outrider_tests::fabric::MIB;

use super::boot_disk;
use super::fixture::LibvirtFabric;

/// Backs up a Hyper-V VM with a boot disk and a data disk. Its guest waits for `disks` disks.
async fn back_up(fabric: &LibvirtFabric, name: &str, generation: u8, disks: usize) {
    let [boot, data] =
        ["boot", "data"].map(|disk| fabric.fabric.dir().join(format!("{name}-{disk}.raw")));
    boot_disk::create(&boot, &fabric.installation, disks);
    image::create(&data, Format::Raw, 16 * MIB).expect("a disk");
    let disks = [boot, data].map(|raw| {
        let vhdx = raw.with_extension("vhdx");
        boot_disk::run(
            Command::new("qemu-img")
                .args(["convert", "-O", "vhdx", "-o", "block_size=1M"])
                .args([&raw, &vhdx]),
        );
        DiskSource::CopyOf(vhdx)
    });
    let vm = CreateVm { generation, ..CreateVm::new(name, "hyperv", "Volume1", disks.into()) };
    fabric.fabric.lab.create_vm(vm).await.expect("created");
    eventually("the VM is known", async || {
        fabric.operator().vm(name).await.map_err(|e| e.to_string())
    })
    .await;
    fabric.operator().backed_up(name, BackupKind::Full).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn points_of_both_generations_boot() {
    let Some(fabric) = LibvirtFabric::start(1, "").await.filter(|_| boot_disk::is_possible())
    else {
        return;
    };
    let host = &fabric.hosts[0];
    back_up(&fabric, "old", 1, 2).await;
    let plan = fabric.outrider("restore --vm old --to-host kvm1 --name old-kvm --dry-run");
    assert!(plan.contains("converted") && plan.contains("TPM"), "{plan}");
    fabric.outrider(
        "restore --wait --vm old --to-host kvm1 --name old-kvm --boot-check 4m --boot-text disks=clean,none;",
    );
    assert!(host.virsh("dumpxml old-kvm").contains("bus='ide'"));
    host.virsh("destroy old-kvm");

    // The tests' kernel has no driver for SATA. The firmware loads it from that disk.
    back_up(&fabric, "new", 2, 0).await;
    fabric.outrider("restore --wait --vm new --to-host kvm1 --name new-kvm --instant --boot-check 4m --boot-text guest:_ready");
    let xml = host.virsh("dumpxml new-kvm --inactive");
    assert!(xml.contains("bus='sata'") && xml.contains("firmware='efi'"), "{xml}");
}
