//! The agent in an emulated guest with real LVM.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use outrider_lab::DiskSource;
use outrider_prerequisites::{have, program};
use outrider_proto::rpc::BackupKind;
use outrider_tests::binary::outrider;
use outrider_tests::command::done;
use outrider_tests::fabric::free_address;
use outrider_tests::power::machine::{AttachedDisk, MACHINE_TIMEOUT, Machine, Port, Tools};
use outrider_tests::power::site::strip;
use outrider_tests::wait::within;
use outrider_tests::{Fabric, Plan};

use super::{
    NAME, WRITER, assert_fails, assert_one_instant, config, ended, export, fabric, held_backup,
    output, release,
};

const PROGRAMS: [&str; 5] = ["lvm", "dmsetup", "lsblk", "findmnt", "mkfs.ext4"];
const VOLUMES: [&str; 4] = ["/first", "/thin", "/second", "/plain"];
const SETUP: &str = r#"
export DM_DISABLE_UDEV=1 PATH=/bin
mkdir -p /etc/lvm /run/lock /first /thin /second /plain /efi
echo 'global { thin_check_executable = "" } activation { monitoring = 0 }' >/etc/lvm/lvm.conf
# QEMU passes packets for 127.0.0.1 to the loopback of the test.
ip addr del 127.0.0.1/8 dev lo
echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet
ip route add 127.0.0.1/32 via 10.0.2.2
lvm vgcreate -s 1m data /dev/vda
lvm lvcreate -L 32m -n first data
lvm lvcreate -L 16m -n second data
lvm lvcreate -L 48m -T data/pool -V 16m -n thin
for it in first thin second; do mkfs.ext4 -q /dev/data/$it && mount -t ext4 /dev/data/$it /$it; done
mkfs.ext4 -q /dev/vdb && mount -t ext4 /dev/vdb /plain
mount -t vfat /dev/vdc /efi && echo loader >/efi/boot
lvm lvcreate -s -L 8m -n foreign data/second
(while :; do sh -c 'echo $$ >/agent.pid; exec outrider node --config /node.toml'; done) &
"#;

struct Guest {
    shell: SocketAddr,
    _machine: Machine,
}

impl Guest {
    async fn boot(tools: &Tools, fabric: &Fabric, identity: &Path) -> Self {
        let (dir, shell) = (fabric.dir(), free_address());
        output(
            Command::new("sh"),
            &format!("cd {dir:?}; truncate -s 192M vda; truncate -s 16M vdb; mkfs.fat -C vdc 2048"),
        );
        strip(outrider(), &dir.join("outrider"));
        let settings = "snapshot_percent = 20\nfreeze_timeout = '5m'";
        let config = config(fabric, "/identity".as_ref(), "/scratch".as_ref(), settings);
        let job = format!("{SETUP}\nnc -ll -p {} -e sh", shell.port());
        let initramfs = tools.initramfs_with(
            &["dm_snapshot", "dm_thin_pool", "vfat", "nls_cp437"],
            &job,
            |archive| {
                for file in std::fs::read_dir(identity).expect("a folder").flatten() {
                    let content = std::fs::read(file.path()).expect("a file");
                    archive.file(
                        &format!("identity/{}", file.file_name().display()),
                        0o600,
                        &content,
                    );
                }
                archive.file("node.toml", 0o600, config.as_bytes());
                for name in PROGRAMS {
                    archive.program(&format!("bin/{name}"), &program(name).expect("installed"))?;
                }
                archive.program("bin/outrider", &dir.join("outrider"))
            },
        );
        let images = ["vda", "vdb", "vdc"].map(|name| dir.join(name));
        let disks = images.each_ref().map(|image| AttachedDisk::Image(image));
        let machine = Machine::start(
            tools,
            dir,
            "server",
            &initramfs.expect("an initramfs"),
            &disks,
            &[Port::Tcp(shell.port())],
        );
        let guest = Self { shell, _machine: machine.expect("QEMU starts") };
        within(MACHINE_TIMEOUT, "the machine is known", async || {
            fabric.operator.vm(NAME).await.map_err(|e| e.to_string())
        })
        .await;
        guest
    }

    fn sh(&self, script: &str) -> String {
        let (mut shell, mut output) =
            (TcpStream::connect(self.shell).expect("a shell"), String::new());
        shell.set_read_timeout(Some(MACHINE_TIMEOUT)).expect("a timeout");
        shell
            .write_all(
                format!("(set -e\n{script}\n) </dev/null 2>&1; echo \"exit $?\"; exit\n")
                    .as_bytes(),
            )
            .expect("sent");
        shell.read_to_string(&mut output).expect(script);
        output
            .strip_suffix("exit 0\n")
            .unwrap_or_else(|| panic!("{script}: {output}"))
            .trim()
            .to_owned()
    }

    /// Only the foreign snapshot is left, and all volumes accept writes.
    fn assert_clean(&self) {
        let listed = self.sh("lvm lvs --noheadings -o lv_name 2>/dev/null; dmsetup ls | grep outrider || touch /first /thin /second /plain");
        assert_eq!(
            Vec::from_iter(listed.split_whitespace()),
            ["first", "foreign", "pool", "second", "thin"]
        );
    }
}

async fn assert_backs_up(fabric: &Fabric, guest: &Guest) {
    let written_before = guest.sh("wc -l </plain/journal");
    let job = ended(fabric, &fabric.operator.backup(NAME, BackupKind::Incremental).await).await;
    assert!(job.data_safe && job.host_clean, "{job:?}");
    let journal = |volume| {
        let image = export(fabric, volume);
        output(
            Command::new("sh"),
            &format!("e2fsck -fn {image:?} >&2; debugfs -R 'cat journal' {image:?}"),
        )
    };
    assert_one_instant(&VOLUMES.map(journal), &written_before);
}

#[tokio::test(flavor = "multi_thread")]
async fn lvm_volumes_give_an_exact_point_or_a_clear_failure_and_keep_no_snapshot() {
    let Some(tools) = Tools::find().filter(|_| have(&PROGRAMS) && have(&["mkfs.fat", "mtype"]))
    else {
        return;
    };
    let (fabric, identity) =
        fabric(Plan { lease_ms: [20_000, 2000, 18_000], ..Plan::default() }).await;
    let guest = Guest::boot(&tools, &fabric, &identity).await;
    guest.sh(&format!(
        "{WRITER}\ntouch writing /plain/journal; (exec >/dev/null 2>&1; write {}) &",
        VOLUMES.join(" ")
    ));

    assert_backs_up(&fabric, &guest).await;
    assert_eq!(
        output(Command::new("sh"), &format!("mtype -i {:?} ::boot", export(&fabric, "/efi"))),
        "loader"
    );
    guest.assert_clean();

    println!("its VM has the first disk as a pass-through disk");
    let disk = |size| DiskSource::Empty { size, block_size: 1 << 20 };
    fabric.vm_with("erp", "alpha", vec![disk(16 << 20), DiskSource::PassThrough]).await;
    done(&fabric, &["group", "create", "all", "--vm", "erp", "--vm", NAME]);
    fabric.operator.backed_up("erp", BackupKind::Full).await;
    vm_shows(&fabric, "--role guest --vm erp").await;
    done(&fabric, &["host", "link", NAME, "--vm", "erp"]);
    // The foreign snapshot is in no backup.
    vm_shows(&fabric, "backs up: /dev/vda").await;

    println!("the snapshot overflows");
    guest.sh("dd if=/dev/urandom of=/first/large bs=1M count=20");
    let job = held_backup(&fabric).await;
    guest.sh("dd if=/dev/zero of=/first/large bs=1M count=20 conv=notrunc,fsync; rm /first/large");
    release(&fabric);
    assert_fails(&fabric, &job, "overflowed").await;
    guest.assert_clean();

    println!("a volume has grown, and the agent is killed between two snapshots");
    guest.sh(
        r#"lvm lvextend -L 40m data/first; mkdir /real; mv /bin/lvm /real
        printf '%s\n' '#!/bin/sh' 'case "$*" in lvcreate*second) mv /real/lvm /bin; kill -9 $(cat /agent.pid); exit;; esac' 'exec /real/lvm "$@"' >/bin/lvm
        chmod +x /bin/lvm"#,
    );
    let agent = guest.sh("cat /agent.pid");
    assert_backs_up(&fabric, &guest).await;
    assert_ne!(guest.sh("cat /agent.pid"), agent);
    assert_eq!(fabric.operator.points(NAME).await.len(), 2);
    assert_eq!(export(&fabric, "/first").metadata().expect("an image").len(), 40 << 20);
    guest.assert_clean();

    guest.sh("lvm lvremove -y data/foreign");
    assert_backs_up(&fabric, &guest).await;
    vm_shows(&fabric, "\"on-demand\"").await;
    done(&fabric, &["vm", "pause", NAME]);
    vm_shows(&fabric, "relies for /dev/vda").await;
}

async fn vm_shows(fabric: &Fabric, text: &str) {
    within(MACHINE_TIMEOUT, text, async || {
        let shown = done(fabric, &["vm", "show", "erp"]).to_string();
        if shown.contains(text) { Ok(()) } else { Err(shown) }
    })
    .await;
}
