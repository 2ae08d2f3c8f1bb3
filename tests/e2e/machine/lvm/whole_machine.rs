//! A machine comes back as a VM, and boots from its own boot loader and volume group.

use outrider_api::BackupKind;
use outrider_prerequisites::{have, program};
use outrider_qemulab::machine::KERNEL_OPTIONS;
use outrider_settings::policy::TestRestoreMode;
use outrider_tests::Plan;
use outrider_tests::command::refused;
use outrider_tests::power::machine::MACHINE_TIMEOUT;
use outrider_tests::wait::within;

use super::guest::{self, Guest, GuestPlan, LVM_SETUP};
use super::{LEASE_MS, sh};
use crate::libvirt::fixture::LibvirtFabric;
use crate::machine::{NAME, ended};

/// The partitions are not aligned to chunks, and the third disk holds no volume.
const DISKS: &str = "truncate -s 128M vda; truncate -s 32M vdb vdc
printf '%s\\n' 'label: gpt' 'start=2050, size=98304, type=uefi, attrs=LegacyBIOSBootable' 'start=100361, size=150000, type=lvm' | sfdisk -q vda
mkfs.fat -C boot 49152; mcopy -i boot linux initrd syslinux.cfg ::; syslinux --install boot
dd if=boot of=vda seek=2050 conv=notrunc; dd if=/usr/lib/SYSLINUX/gptmbr.bin of=vda conv=notrunc";

/// The root volume runs backwards, and over two disks.
const SETUP: &str = r#"
lvm vgcreate -s 1m system /dev/vda2 /dev/vdb /dev/vdc
lvm lvcreate -l 8 -n root system /dev/vda2:40-47; lvm lvextend system/root /dev/vdb:3-10; lvm lvextend system/root /dev/vda2:0-7
lvm lvcreate -l 4 -n swap system /dev/vda2; mkswap /dev/system/swap
lvm lvcreate -l 4 -n unused system /dev/vda2
lvm lvcreate -l 8 -i 2 -n striped system /dev/vda2 /dev/vdb
export ROOT=/machine
mkdir $ROOT; mkfs.ext4 -q /dev/system/root; mount -t ext4 /dev/system/root $ROOT; cd $ROOT
mkdir boot srv; mount -t vfat /dev/vda1 boot; mkfs.ext4 -q -L srv /dev/system/striped; mount -t ext4 /dev/system/striped srv
dd if=/dev/urandom of=rows bs=1M count=18; md5sum rows >srv/sums
for it in bin dev etc lib lib64 proc run sys tmp usr/lib; do mkdir -p $it; mount --bind /$it $it; done
"#;

const CHECK: &str = "lvm vgchange -ay --activationmode complete && lvm vgck && ! lvm lvs | grep outrider && swapon /dev/system/swap &&
mkdir /machine && mount -t ext4 /dev/system/root /machine && cd /machine && mount -t ext4 /dev/vdd srv && md5sum -c srv/sums || poweroff -f
printf 'server login: '; exec cat";

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_boots_as_a_new_vm() {
    let Some(tools) = guest::tools().filter(|_| have(&["sfdisk", "syslinux"])) else { return };
    let Some(site) =
        LibvirtFabric::start_with(Plan { lease_ms: LEASE_MS, ..Plan::default() }, 1, "").await
    else {
        return;
    };
    let fabric = &site.fabric;
    let lvm = program("lvm").expect("installed");
    let initrd = tools.initramfs_with(&["dm_mod"], &format!("{LVM_SETUP}{CHECK}"), |it| {
        it.program("bin/lvm", &lvm)
    });
    std::fs::write(fabric.dir().join("initrd"), initrd.expect("an initramfs")).expect("written");
    sh(fabric, &format!("echo default linux initrd=initrd {KERNEL_OPTIONS} >syslinux.cfg"));
    sh(fabric, &format!("cp {:?} linux\n{DISKS}", tools.installation.kernel));
    let plan = GuestPlan { name: NAME, images: &["vda", "vdb", "vdc"], setup: SETUP, settings: "" };
    let guest = Guest::boot(&tools, fabric, plan).await;
    let job = ended(fabric, &fabric.operator.backup(NAME, BackupKind::Incremental).await).await;
    assert!(job.data_safe && job.host_clean, "{job:?}");
    assert_eq!(
        fabric.operator.points(NAME).await[0].content.as_str(),
        "machine",
        "{job:?} {}",
        guest.sh("chroot /machine findmnt")
    );
    site.outrider(&format!(
        "group create servers --vm {NAME} --test-restore-every 30d --test-restore-host kvm1"
    ));
    let proof = within(MACHINE_TIMEOUT, "its group has booted it", async || {
        let vm = fabric.operator.vm(NAME).await.map_err(|e| e.to_string())?;
        vm.proof.ok_or_else(|| "no test restore has ended".to_owned())
    })
    .await;
    assert_eq!((&*proof.result, proof.checked), ("proven", TestRestoreMode::Boot), "{proof:?}");
    drop(guest);

    refused(
        fabric,
        &["restore", "--vm", NAME, "--to-host", "kvm1", "--instant"],
        "only as a new VM",
    );
    let plan = site.outrider(&format!("restore --vm {NAME} --to-host kvm1 --dry-run"));
    assert!(plan.contains("system-unused") && plan.contains("a disk of its own"), "{plan}");
    site.outrider(&format!("restore --wait --vm {NAME} --to-host kvm1 --switch lan=default --boot-check 4m --boot-text rows:_OK"));
    assert!(site.hosts[0].virsh("domiflist server-restored").contains("default"));
    site.hosts[0].virsh("destroy server-restored");

    site.outrider(&format!("restore --wait --vm {NAME} --to-host kvm1 --name cold"));
    site.outrider(&format!("restore --wait --vm {NAME} --to-host hyperv --name other"));
    let other = fabric.lab.vm("other").await.expect("a VM");
    assert_eq!(other.disks.len(), 4);
    for (disk, target) in other.disks.iter().zip(["vda", "vdb", "vdc", "vdd"]) {
        sh(
            fabric,
            &format!(
                "qemu-img compare {:?} {:?}",
                disk.chain[0],
                site.image(&site.hosts[0].disk("cold", target))
            ),
        );
    }
    let tables = sh(
        fabric,
        &format!("qemu-img convert {:?} back; sfdisk --verify back 2>&1", other.disks[0].chain[0]),
    );
    assert!(tables.starts_with("back:\nNo errors"), "{tables}");
}
