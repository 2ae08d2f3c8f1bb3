//! An emulated machine with LVM, an agent and a shell.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use outrider_prerequisites::{have, program};
use outrider_proto::role::Role;
use outrider_proto::time::DAY;
use outrider_tests::Fabric;
use outrider_tests::binary::outrider;
use outrider_tests::fabric::free_address;
use outrider_tests::power::machine::{AttachedDisk, MACHINE_TIMEOUT, Machine, Port, Tools};
use outrider_tests::power::site::strip;
use outrider_tests::wait::within;

use crate::machine::config_of;

const PROGRAMS: [&str; 6] = ["lvm", "dmsetup", "lsblk", "findmnt", "mkfs.ext4", "xfs_io"];
pub(super) const LVM_SETUP: &str = r#"
export DM_DISABLE_UDEV=1 PATH=/bin
mkdir -p /etc/lvm /run/lock
echo 'global { thin_check_executable = "" } activation { monitoring = 0 }' >/etc/lvm/lvm.conf
"#;
/// QEMU passes packets for 127.0.0.1 to the loopback of the test.
const NETWORK: &str = "
ip addr del 127.0.0.1/8 dev lo
echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet
ip route add 127.0.0.1/32 via 10.0.2.2
";
const AGENT: &str = "(while :; do sh -c 'echo $$ >/agent.pid; exec chroot ${ROOT:-/} outrider node --config /etc/node.toml'; done) &";

pub(super) fn tools() -> Option<Tools> {
    Tools::find().filter(|_| have(&PROGRAMS) && have(&["mkfs.fat", "mtype"]))
}

pub(super) struct GuestPlan<'a> {
    pub(super) name: &'a str,
    /// Files in the fabric's folder.
    pub(super) images: &'a [&'a str],
    /// Runs before the agent.
    pub(super) setup: &'a str,
    /// Of `[machine]`.
    pub(super) settings: &'a str,
}

/// Dropping it cuts its power.
pub(super) struct Guest {
    shell: SocketAddr,
    _machine: Machine,
}

impl Guest {
    pub(super) async fn boot(tools: &Tools, fabric: &Fabric, plan: GuestPlan<'_>) -> Self {
        Self::boot_with(tools, fabric, plan, &[]).await
    }

    /// With further kernel modules.
    pub(super) async fn boot_with(
        tools: &Tools,
        fabric: &Fabric,
        plan: GuestPlan<'_>,
        modules: &[&str],
    ) -> Self {
        let GuestPlan { name, images, setup, settings } = plan;
        let (dir, shell) = (fabric.dir(), free_address());
        let identity = dir.join(name);
        fabric.ca.issue(Role::Node, name, DAY).expect("issued").save(&identity).expect("saved");
        strip(outrider(), &dir.join("outrider"));
        let timeout =
            if settings.contains("freeze_timeout") { "" } else { "freeze_timeout = '5m'" };
        let settings = format!("{settings}\nsnapshot_percent = 20\n{timeout}");
        let config = config_of(
            name,
            fabric,
            Path::new("/etc/identity"),
            Path::new("/tmp/scratch"),
            &settings,
        );
        let job = format!("{LVM_SETUP}{NETWORK}{setup}\n{AGENT}\nnc -ll -p {} -e sh", shell.port());
        let initramfs = tools.initramfs_with(
            &[&["dm_snapshot", "dm_thin_pool", "vfat", "nls_cp437"], modules].concat(),
            &job,
            |archive| {
                let operator = fabric.identity(Role::Operator, "op");
                for (name, folder) in [("identity", identity), ("operator", operator)] {
                    for file in std::fs::read_dir(folder).expect("a folder").flatten() {
                        let content = std::fs::read(file.path()).expect("a file");
                        archive.file(
                            &format!("etc/{name}/{}", file.file_name().display()),
                            0o600,
                            &content,
                        );
                    }
                }
                archive.file("etc/node.toml", 0o600, config.as_bytes());
                let btrfs = modules.contains(&"btrfs").then_some("btrfs");
                for name in PROGRAMS.into_iter().chain(btrfs) {
                    archive.program(&format!("bin/{name}"), &program(name).expect("installed"))?;
                }
                archive.program("bin/outrider", &dir.join("outrider"))
            },
        );
        let images: Vec<_> = images.iter().map(|name| dir.join(name)).collect();
        let disks: Vec<_> = images.iter().map(|image| AttachedDisk::Image(image)).collect();
        let machine = Machine::start(
            tools,
            dir,
            name,
            &initramfs.expect("an initramfs"),
            &disks,
            &[Port::Tcp(shell.port())],
        );
        let guest = Self { shell, _machine: machine.expect("QEMU starts") };
        within(MACHINE_TIMEOUT, "the machine is known", async || {
            fabric.operator.vm(name).await.map_err(|e| e.to_string())
        })
        .await;
        guest
    }

    pub(super) fn sh(&self, script: &str) -> String {
        remote_sh(self.shell, script)
    }
}

/// The output of a script that succeeds in a machine's shell.
pub(super) fn remote_sh(address: SocketAddr, script: &str) -> String {
    let (mut shell, mut output) = (TcpStream::connect(address).expect("a shell"), String::new());
    shell.set_read_timeout(Some(MACHINE_TIMEOUT)).expect("a timeout");
    shell
        .write_all(
            format!("(set -e\n{script}\n) </dev/null 2>&1; echo \"exit $?\"; exit\n").as_bytes(),
        )
        .expect("sent");
    shell.read_to_string(&mut output).expect(script);
    output
        .strip_suffix("exit 0\n")
        .unwrap_or_else(|| panic!("{script}: {output}"))
        .trim()
        .to_owned()
}
