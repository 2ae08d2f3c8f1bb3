//! Folders on a Samba server as targets and sources (R2, R6). The command line runs in an emulated
//! machine, whose kernel mounts the share.

use std::ffi::OsString;
use std::path::Path;

use outrider_lab::Comparison;
use outrider_process::identity::Role;
use outrider_proto::rpc::BackupKind;
use outrider_qemulab::install::program;
use outrider_qemulab::process::Process;
use outrider_tests::binary::outrider;
use outrider_tests::fabric::{MIB, free_address};
use outrider_tests::power::machine::{Machine, Port, Tools};
use outrider_tests::{Fabric, Plan, eventually};

const MODULES: [&str; 7] = ["cmac", "ctr", "ccm", "gcm", "sha512_generic", "nls_utf8", "cifs"];

/// The machine sends what is addressed to its loopback to that of this machine, where the fabric runs.
const JOB: &str = r#"
run() {
    set -e
    ip addr flush dev lo
    echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet
    ip route add 127.0.0.1/32 via 10.0.2.2
    mkdir /share
    mount -t cifs //10.0.2.2/share /share -o "ip=10.0.2.2,port=$PORT,sec=none,vers=3.0"
    outrider export --point "$POINT" --to /share/exported
    outrider point copy --vm ledger --to /share/points
    outrider point copy --vm ledger --to /share/points --check --json | grep '"copied_bytes": *0'
    outrider storage fsck /share/points/data
    outrider restore --offline --kit /kit --from /share/points --vm ledger --to-dir /share/restored
    umount /share
    echo ALL DONE
}
(run)
poweroff -f
"#;

/// Shares `dir/share` on loopback, and returns the port.
async fn samba(dir: &Path) -> (Process, u16) {
    let (state, share, address) = (dir.join("samba"), dir.join("share"), free_address());
    [&state, &share].map(std::fs::create_dir).into_iter().for_each(|made| made.expect("a folder"));
    let mut config = format!(
        "[global]\ninterfaces = 127.0.0.1\nbind interfaces only = yes\nsmb ports = {}\n\
         disable netbios = yes\nload printers = no\nmap to guest = bad user\nguest account = root\n",
        address.port()
    );
    for key in [
        "private dir",
        "lock directory",
        "state directory",
        "cache directory",
        "pid directory",
        "ncalrpc dir",
    ] {
        config += &format!("{key} = {}\n", state.display());
    }
    config += &format!("[share]\npath = {}\nguest ok = yes\nread only = no\n", share.display());
    std::fs::write(state.join("smb.conf"), config).expect("written");
    let line: [OsString; 5] = [
        program("smbd").expect("samba is installed").into(),
        "--foreground".into(),
        "--debug-stdout".into(),
        "--configfile".into(),
        state.join("smb.conf").into(),
    ];
    let server = Process::start(&line, &state.join("log")).expect("smbd starts");
    eventually("Samba listens", async || {
        std::net::TcpStream::connect(address).map_err(|e| e.to_string())
    })
    .await;
    (server, address.port())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and samba"]
async fn disks_and_recovery_points_go_to_a_share_and_come_back_from_it() {
    let Some(tools) = Tools::find() else { return };
    let mut fabric = Fabric::start(Plan::default()).await;
    let kit = fabric.recovery_kit().await;
    fabric.vm("ledger", "alpha", 16 * MIB).await;
    let point = fabric.operator.backed_up("ledger", BackupKind::Full).await;
    let (_server, port) = samba(fabric.dir()).await;

    let job = format!(
        "export OUTRIDER_COORDINATORS={} OUTRIDER_IDENTITY=/identity POINT={} PORT={port}{JOB}",
        fabric.addresses[0], point.point_id
    );
    let read = |path: &Path| std::fs::read(path).expect("readable");
    let initramfs = tools.initramfs_with(&MODULES, &job, |archive| {
        archive.file("kit", 0o600, &read(&kit));
        let identity = std::fs::read_dir(fabric.identity(Role::Operator, "op")).expect("a folder");
        for file in identity.flatten() {
            let name = format!("identity/{}", file.file_name().display());
            archive.file(&name, 0o600, &read(&file.path()));
        }
        archive.program("bin/outrider", outrider())
    });
    // The machine has a network only if it has a port.
    let ports = [Port::Tcp(free_address().port())];
    let initramfs = initramfs.expect("built");
    let mut machine =
        Machine::start(&tools, fabric.dir(), "client", &initramfs, &[], &ports).expect("it starts");
    machine.off().await;
    assert!(machine.console().contains("ALL DONE"));

    let checkpoint = point.checkpoint_id.parse().expect("a GUID");
    for folder in ["share/exported", "share/restored"] {
        let files = std::fs::read_dir(fabric.dir().join(folder)).expect("made").flatten();
        let mut disks = files.map(|file| file.path());
        let disk = disks.find(|path| path.extension() == Some("vhdx".as_ref())).expect("a disk");
        let compared = fabric.lab.compare_disk(&disk, checkpoint, 0).await.expect("compared");
        assert_eq!(compared, Comparison::Identical, "{folder}");
    }
}
