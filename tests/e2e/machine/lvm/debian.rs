//! Debian with its own kernel and GRUB is backed up while it writes, comes back from a target and
//! the kit alone, and boots. `debian.sh` has the steps that run inside it.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use outrider_api as api;
use outrider_prerequisites::{cached, have};
use outrider_qemulab::process::Process;
use outrider_tests::binary::outrider;
use outrider_tests::command::{done, text};
use outrider_tests::fabric::free_address;
use outrider_tests::power::site::strip;
use outrider_tests::wait::within;
use outrider_tests::{Fabric, Plan};
use tempfile::TempDir;

use super::guest::remote_sh;
use crate::machine::{NAME, output};

const LEASE_MS: [u64; 3] = [120_000, 5000, 100_000];
const STEP_TIMEOUT: Duration = Duration::from_secs(1800);
const QEMU: &str = "qemu-system-x86_64";

macro_rules! layouts {
    ($($test:ident: $layout:expr;)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "takes minutes; `.ci/full machines` runs it"]
        async fn $test() {
            Box::pin(comes_back($layout)).await;
        }
    )*};
}

layouts! {
    a_root_on_a_partition_boots_again: Layout { is_uefi: true, by_live_system: true, ..PLAIN };
    a_root_on_a_full_volume_group_boots_again: Layout { name: "lvm", ..PLAIN };
    a_root_on_btrfs_boots_again: Layout { name: "btrfs", ..PLAIN };
    a_root_on_raid_boots_again: Layout { name: "raid", disks: 4, ..PLAIN };
    a_root_on_luks_boots_again: Layout { name: "luks", disks: 2, ..PLAIN };
}

struct Layout {
    name: &'static str,
    disks: usize,
    is_uefi: bool,
    /// `disk write` in a live system restores it. `export` is faster, as it is not emulated.
    by_live_system: bool,
}

const PLAIN: Layout = Layout { name: "partition", disks: 1, is_uefi: false, by_live_system: false };

async fn comes_back(layout: Layout) {
    let Some(images) = cached("debian").filter(|_| have(&[QEMU, "mke2fs"])) else { return };
    let dir = tempfile::tempdir().expect("a folder");
    let server = Server { layout, images, dir, shell: free_address() };
    server.sh("mkdir stick stick/target old new");
    std::fs::copy("tests/e2e/machine/lvm/debian.sh", server.path("stick/run")).expect("copied");
    strip(outrider(), &server.path("stick/outrider"));
    server.prepare("old");
    server.run_live("old", "install_system").await;

    let written_before = Box::pin(back_up(&server)).await;

    if server.layout.by_live_system {
        server.prepare("new");
        server.run_live("new", "restore").await;
    } else {
        let from = "--from stick/target --kit stick/kit";
        server.sh(&format!("stick/outrider export {from} --vm {NAME} --format raw --to new"));
    }
    server.sh("cp -r new checked");
    server.run_live("checked", "check_file_systems").await;
    let _machine = server.boot("new").await;
    server.step(&format!("check_system {written_before}"));
}

/// Leaves a target and the kit on the stick. Returns the length of the journal before the backup.
async fn back_up(server: &Server) -> String {
    let _machine = server.boot("old").await;
    let mut fabric = Fabric::start(Plan { lease_ms: LEASE_MS, ..Plan::default() }).await;
    std::fs::copy(fabric.recovery_kit().await, server.path("stick/kit")).expect("the kit");
    let run = |line: &str| done(&fabric, &Vec::from_iter(line.split(' ')));
    done(&fabric, &["target", "add", "--allow-local", "stick", text(&server.path("stick/target"))]);
    let token = run("fabric token create --role guest --name server");
    server.step(&format!("install_agent {}", token["join"]));
    within(STEP_TIMEOUT, "the machine is known", async || {
        fabric.operator.vm(NAME).await.map_err(|e| e.to_string())
    })
    .await;
    run(&format!("group create servers --vm {NAME}"));
    run("target policy add all --group servers --to stick");

    let written_before = server.step("start_writing");
    let job = fabric.operator.backup(NAME, api::BackupKind::Incremental).await;
    let job = within(STEP_TIMEOUT, "the backup ends", async || {
        let job = fabric.operator.job(&job.job_id).await.map_err(|e| e.to_string())?;
        if job.ended_unix_ms == 0 { Err(format!("{job:?}")) } else { Ok(job) }
    })
    .await;
    server.step("stop_writing");
    assert!(job.data_safe && job.warnings.is_empty() && job.omitted_disks.is_empty(), "{job:?}");
    run("target copy stick --wait --timeout 10m");

    for to in ["/etc", "/home"] {
        run(&format!("files restore --vm {NAME} {to}/site --into-vm --to {to} --in-place"));
    }
    server.step("check_files");
    written_before
}

struct Server {
    layout: Layout,
    /// What `.ci/tools debian` has made.
    images: PathBuf,
    dir: TempDir,
    shell: SocketAddr,
}

impl Server {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn sh(&self, script: &str) -> String {
        output(Command::new("sh"), &format!("cd {:?}\n{script}", self.dir.path()))
    }

    fn step(&self, step: &str) -> String {
        let output = remote_sh(self.shell, &format!("bash /mnt/run {} {step}", self.layout.name));
        println!("{output}");
        output
    }

    fn disks(&self, folder: &str) -> Vec<String> {
        ('a'..='z').take(self.layout.disks).map(|it| format!("{folder}/vd{it}.raw")).collect()
    }

    /// Makes empty disks in a folder, and the image of the stick.
    fn prepare(&self, folder: &str) {
        let disks = self.disks(folder).join(" ");
        self.sh(&format!("truncate -s 448M {disks}; mke2fs -qF -L stick -d stick stick.img 1G"));
    }

    async fn run_live(&self, disks: &str, step: &str) {
        let (images, name) = (self.images.display(), self.layout.name);
        let options = [
            "-kernel",
            &format!("{images}/vmlinuz"),
            "-initrd",
            &format!("{images}/initrd.img"),
            "-drive",
            &format!("if=virtio,format=raw,snapshot=on,file={images}/live.img"),
            "-append",
            &format!(
                "console=ttyS0 quiet no_timer_check mitigations=off panic=-1 root=LABEL=live rw \
                 norandmaps init=/bin/sh -- \
                 -c \"mount -rL stick /mnt; bash /mnt/run {name} live {step}\""
            ),
        ];
        self.start(disks, &options).await;
    }

    async fn boot(&self, disks: &str) -> Process {
        let port = self.shell.port();
        let network = format!("user,model=virtio-net-pci,hostfwd=tcp:127.0.0.1:{port}-:23");
        let uefi = ["-drive", "if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE.fd"];
        let mut options = vec!["-nic", &network];
        options.extend(uefi.into_iter().filter(|_| self.layout.is_uefi));
        self.start(disks, &options).await
    }

    /// Returns when the console says `READY`.
    async fn start(&self, disks: &str, options: &[&str]) -> Process {
        let fixed = "-nodefaults -machine q35 -cpu Westmere -m 1536 -display none -no-reboot \
            -device virtio-rng-pci -serial";
        let mut line =
            Vec::from_iter([QEMU].into_iter().chain(fixed.split(' ')).map(OsString::from));
        line.push(format!("file:{}", self.path("console").display()).into());
        for disk in self.disks(disks).iter().map(String::as_str).chain(["stick.img"]) {
            let drive =
                format!("if=virtio,format=raw,cache=unsafe,file={}", text(&self.path(disk)));
            line.extend(["-drive".into(), OsString::from(drive)]);
        }
        line.extend(options.iter().map(OsString::from));
        self.sh(": >console");
        let mut machine = Process::start(&line, &self.path("qemu")).expect("QEMU starts");
        within(STEP_TIMEOUT, "the machine is ready", async || {
            let runs = machine.runs();
            let console = std::fs::read(self.path("console")).expect("a file");
            let console = String::from_utf8_lossy(&console).into_owned();
            if console.contains("@READY") {
                return Ok(());
            }
            assert!(runs, "{console}{}", self.sh("cat qemu"));
            Err(console)
        })
        .await;
        machine
    }
}
