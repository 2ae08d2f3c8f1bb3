//! The agent in an emulated guest with real LVM.

mod busy_volumes;
mod debian;
mod failures;
mod guest;
mod in_place;
mod installer_layouts;
mod omitted_volumes;
mod recorded_errors;
mod restores;
mod shared_disks;
mod whole_machine;

use std::process::Command;

use outrider_api::BackupKind;
use outrider_lab::{CreateVm, DiskSource};
use outrider_prerequisites::have;
use outrider_tests::command::{cli, done, refused};
use outrider_tests::power::machine::MACHINE_TIMEOUT;
use outrider_tests::wait::within;
use outrider_tests::{Fabric, Plan};

use self::guest::{Guest, GuestPlan};
use super::{
    NAME, WRITER, assert_one_instant, ended, export, fabric, held_backup, output, release,
};

/// With time for an emulated agent.
const LEASE_MS: [u64; 3] = [50_000, 2000, 48_000];
const VOLUMES: [&str; 4] = ["/first", "/thin", "/second", "/plain"];
const SETUP: &str = "
mkdir /first /thin /second /plain /efi
lvm vgcreate -s 1m data /dev/vda
lvm lvcreate -L 32m -n first data
lvm lvcreate -L 16m -n second data
lvm lvcreate -L 48m -T data/pool -V 16m -n thin
for it in first thin second; do mkfs.ext4 -q /dev/data/$it && mount -t ext4 /dev/data/$it /$it; done
mkfs.ext4 -q /dev/vdb && mount -t ext4 /dev/vdb /plain
mount -t vfat /dev/vdc /efi && echo loader >/efi/boot
lvm lvcreate -s -L 8m -n foreign data/second
lvm lvcreate -L 1m -n stray data && echo rows >/dev/data/stray
";
const VM_DISK: &str = "mkdir -p erp/srv/site erp/first erp/plain; seq 90000 >erp/srv/site/page
chmod 640 erp/srv/site/page; touch -d @1000000000 erp/srv/site/page
mkfs.ext4 -q -d erp erp.img 16M
for it in 'uid 12' 'gid 34'; do echo sif srv/site/page $it; done | debugfs -wf - erp.img
qemu-img convert -f raw -O vhdx erp.img erp.vhdx";

/// Only the foreign snapshot is left, and all volumes accept writes.
fn assert_clean(guest: &Guest) {
    let listed = guest.sh("lvm lvs --noheadings -o lv_name 2>/dev/null; dmsetup ls | grep outrider || touch /first /thin /second /plain");
    assert_eq!(
        Vec::from_iter(listed.split_whitespace()),
        ["first", "foreign", "pool", "second", "stray", "thin"]
    );
}

async fn assert_backs_up(fabric: &Fabric, guest: &Guest) {
    let written_before = guest.sh("wc -l </plain/journal");
    let job = ended(fabric, &fabric.operator.backup(NAME, BackupKind::Incremental).await).await;
    assert!(job.data_safe && job.host_clean, "{job:?}");
    assert_one_instant(&VOLUMES.map(|volume| journal(fabric, volume)), &written_before);
}

/// The file `journal` of a volume of the newest point, whose file system is clean.
fn journal(fabric: &Fabric, volume: &str) -> String {
    let image = export(fabric, volume);
    sh(fabric, &format!("e2fsck -fn {image:?} >&2; debugfs -R 'cat journal' {image:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn lvm_volumes_give_an_exact_point_or_a_clear_failure_and_keep_no_snapshot() {
    let Some(tools) = guest::tools().filter(|_| have(&["qemu-img"])) else { return };
    let (fabric, _) = fabric(Plan { lease_ms: LEASE_MS, ..Plan::default() }).await;
    sh(&fabric, "truncate -s 192M vda; truncate -s 16M vdb; mkfs.fat -C vdc 2048");
    let settings = "restore_in_place = ['/srv', '/plain']";
    let plan = GuestPlan { name: NAME, images: &["vda", "vdb", "vdc"], setup: SETUP, settings };
    let guest = Guest::boot(&tools, &fabric, plan).await;
    guest.sh(&format!(
        "{WRITER}\ntouch writing /plain/journal; (exec >/dev/null 2>&1; write {}) &",
        VOLUMES.join(" ")
    ));

    assert_backs_up(&fabric, &guest).await;
    assert_eq!(
        output(Command::new("sh"), &format!("mtype -i {:?} ::boot", export(&fabric, "/efi"))),
        "loader"
    );
    assert_eq!(cli(&fabric, &["files", "get", "--vm", NAME, "/efi/boot"]).stdout, "loader\n");
    assert_clean(&guest);

    println!("its VM has the first disk as a pass-through disk");
    sh(&fabric, VM_DISK);
    let disk = DiskSource::CopyOf(fabric.dir().join("erp.vhdx"));
    let vm = CreateVm::new("erp", "alpha", "Volume1", vec![disk, DiskSource::PassThrough]);
    fabric.lab.create_vm(vm).await.expect("created");
    fabric.operator.placed_on("erp", "alpha").await;
    done(&fabric, &["group", "create", "all", "--vm", "erp", "--vm", NAME]);
    fabric.operator.backed_up("erp", BackupKind::Full).await;
    vm_shows(&fabric, "--role guest --vm erp").await;
    done(&fabric, &["host", "link", NAME, "--vm", "erp"]);
    // Unlike the foreign snapshot, the stray volume holds data that is in no backup.
    vm_shows(&fabric, "backs up: /dev/vda").await;
    assert_restores_files_of_vm(&fabric, &guest);

    println!("the snapshot overflows");
    guest.sh("dd if=/dev/urandom of=/first/large bs=1M count=20");
    let job = held_backup(&fabric).await;
    guest.sh("until [ -e /dev/data/outrider-*-2 ]; do sleep 1; done");
    guest.sh("dd if=/dev/zero of=/first/large bs=1M count=20 conv=notrunc,fsync; rm /first/large");
    release(&fabric);
    let job = ended(&fabric, &job).await;
    assert!(job.data_safe && job.host_clean, "{job:?}");
    let lack = "lacks volume /first: its LVM snapshot has overflowed";
    assert!(job.warnings.concat().contains(lack), "{job:?}");
    assert_one_instant(&["/thin", "/second", "/plain"].map(|volume| journal(&fabric, volume)), "1");
    assert_clean(&guest);

    println!("a volume has grown, and the agent is killed between two snapshots");
    guest.sh(
        r#"lvm lvextend -L 40m data/first; mkdir /real; mv /bin/lvm /real
        printf '%s\n' '#!/bin/sh' 'case "$*" in lvcreate*second) mv /real/lvm /bin; kill -9 $(cat /agent.pid); exit;; esac' 'exec /real/lvm "$@"' >/bin/lvm
        chmod +x /bin/lvm"#,
    );
    let agent = guest.sh("cat /agent.pid");
    assert_backs_up(&fabric, &guest).await;
    assert_ne!(guest.sh("cat /agent.pid"), agent);
    assert_eq!(fabric.operator.points(NAME).await.len(), 3);
    assert_eq!(export(&fabric, "/first").metadata().expect("an image").len(), 40 << 20);
    assert_clean(&guest);

    guest.sh("lvm lvremove -y data/stray; lvm lvrename data second renamed");
    assert_backs_up(&fabric, &guest).await;
    vm_shows(&fabric, "\"on-demand\"").await;
    done(&fabric, &["vm", "pause", NAME]);
    vm_shows(&fabric, "relies for /dev/vda").await;
    assert_refuses_clone(&fabric, &guest).await;
}

async fn assert_refuses_clone(fabric: &Fabric, guest: &Guest) {
    guest.sh("(echo 'state_dir = \"/tmp/clone\"'; cat /etc/node.toml; echo 'volumes = []') >/clone
        rm writing; outrider node --config /clone >/clone.log 2>&1 &");
    within(MACHINE_TIMEOUT, "the clone is known", async || {
        let alarms = cli(fabric, &["alarm", "list", "--json"]).stdout;
        if alarms.contains("two machines") { Ok(()) } else { Err(alarms) }
    })
    .await;
    guest.sh("old=$(cat /agent.pid); kill $old; while [ -e /proc/$old ]; do sleep 1; done");
    let restore = ["files", "restore", "--vm", NAME, "/efi/boot", "--into-vm", "--to=/plain"];
    done(fabric, &restore);
    assert!(!guest.sh("cat /clone.log").contains("attached to the leader"));
}

fn assert_restores_files_of_vm(fabric: &Fabric, guest: &Guest) {
    let restore =
        |path, to| ["files", "restore", "--vm=erp", path, "--into-vm", "--to", to, "--in-place"];
    guest.sh("mkdir -p /srv/site; echo new >/srv/site/page");
    done(fabric, &restore("/srv/site", "/srv")[..7]);
    refused(fabric, &restore("/srv/site/page", "/srv"), "where they were");
    for (path, why) in [("/first", "restore_in_place"), ("/plain", "a mount or a link differs")] {
        let run = cli(fabric, &restore(path, "/"));
        assert!((run.stdout + &run.stderr).contains(why), "{path}");
    }
    assert_eq!(guest.sh("cat /srv/site/page"), "new");
    done(fabric, &restore("/srv", "/"));
    for file in ["/srv/site/page", "/srv/outrider-*/site/page"] {
        let check = format!("seq 90000 | cmp - {file}; stat -c '%u:%g %a %Y' {file}");
        assert_eq!(guest.sh(&check), "12:34 640 1000000000");
    }
}

async fn vm_shows(fabric: &Fabric, text: &str) {
    within(MACHINE_TIMEOUT, text, async || {
        let shown = done(fabric, &["vm", "show", "erp"]).to_string();
        if shown.contains(text) { Ok(()) } else { Err(shown) }
    })
    .await;
}

fn sh(fabric: &Fabric, script: &str) -> String {
    output(Command::new("sh"), &format!("cd {:?}\n{script}", fabric.dir()))
}
