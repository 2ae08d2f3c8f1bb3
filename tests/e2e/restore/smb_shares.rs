//! Folders on a Samba server as targets and sources. The command line or an agent runs in an
//! emulated machine, whose kernel mounts the share.

use std::ffi::OsString;
use std::path::Path;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::Comparison;
use outrider_prerequisites::program;
use outrider_proto::role::Role;
use outrider_qemulab::process::Process;
use outrider_tests::binary::outrider;
use outrider_tests::fabric::{MIB, free_address};
use outrider_tests::power::machine::{Machine, Port, Tools};
use outrider_tests::restores::{copy_to, report};
use outrider_tests::{Fabric, Plan, eventually};

const MODULES: [&str; 7] = ["cmac", "ctr", "ccm", "gcm", "sha512_generic", "nls_utf8", "cifs"];

/// The machine sends what is addressed to its loopback to that of this machine, where the fabric runs.
const MOUNT: &str = r#"
    set -e
    ip addr flush dev lo
    echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet
    ip route add 127.0.0.1/32 via 10.0.2.2
    mkdir -p "$SHARE"
    mount -t cifs //10.0.2.2/share "$SHARE" -o "ip=10.0.2.2,port=$PORT,sec=none,vers=3.0$OPTIONS"
"#;

const COMMANDS: &str = r#"
    outrider export --point "$POINT" --to /share/exported
    outrider point copy --vm ledger --to /share/points
    outrider point copy --vm ledger --to /share/points --check --json | grep '"copied_bytes": *0'
    outrider storage fsck /share/points/data
    outrider restore --offline --kit /kit --from /share/points --vm ledger --to /share/restored
    umount /share
    echo ALL DONE
"#;

/// Starts a machine that mounts the share and runs `job`, with these files and folders under new names.
fn client(
    tools: &Tools,
    dir: &Path,
    variables: &str,
    job: &str,
    files: &[(&str, &Path)],
) -> Machine {
    let job = format!("export {variables}\n({MOUNT}{job})\npoweroff -f\n");
    let read = |path: &Path| std::fs::read(path).expect("readable");
    let initramfs = tools.initramfs_with(&MODULES, &job, |archive| {
        for (name, path) in files {
            let Ok(folder) = std::fs::read_dir(path) else {
                archive.file(name, 0o600, &read(path));
                continue;
            };
            for file in folder.flatten() {
                archive.file(
                    &format!("{name}/{}", file.file_name().display()),
                    0o600,
                    &read(&file.path()),
                );
            }
        }
        archive.program("bin/outrider", outrider())
    });
    // The machine has a network only if it has a port.
    let ports = [Port::Tcp(free_address().port())];
    Machine::start(tools, dir, "client", &initramfs.expect("built"), &[], &ports)
        .expect("it starts")
}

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
    // The simulated cluster opens the same files in the server's folder, where case matters.
    config += "case sensitive = yes\n";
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

    let variables = format!(
        "OUTRIDER_COORDINATORS={} OUTRIDER_IDENTITY=/identity POINT={} PORT={port} SHARE=/share",
        fabric.addresses[0], point.point_id
    );
    let identity = fabric.identity(Role::Operator, "op");
    let files = [("kit", kit.as_path()), ("identity", &identity)];
    let mut machine = client(&tools, fabric.dir(), &variables, COMMANDS, &files);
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

/// The agent has the share at the path where the simulated cluster has the server's own folder.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and samba"]
async fn a_vm_is_restored_onto_a_share_and_backed_up_from_it() {
    let Some(tools) = Tools::find() else { return };
    let mut fabric =
        Fabric::start(Plan { lease_ms: [30_000, 2000, 20_000], ..Plan::default() }).await;
    fabric.vm("ledger", "alpha", 16 * MIB).await;
    let point = fabric.operator.backed_up("ledger", BackupKind::Full).await;
    let (_server, port) = samba(fabric.dir()).await;
    fabric.agent("beta").kill();

    let (share, identity) = (fabric.dir().join("share"), fabric.identity(Role::Node, "beta"));
    // The cluster changes files behind the server's back, so the client must cache nothing.
    let variables =
        format!("PORT={port} SHARE={} OPTIONS=,cache=none,actimeo=0,nolease", share.display());
    let job = "sed -i s/127.0.0.1:0/0.0.0.0:0/ /node.toml\noutrider node --config /node.toml\n";
    let config = fabric.dir().join("node-beta.toml");
    let place = identity.to_str().expect("Unicode").trim_start_matches('/');
    let files = [("node.toml", config.as_path()), (place, &identity)];
    let _machine = client(&tools, fabric.dir(), &variables, job, &files);

    let target_folder = share.join("copy").display().to_string();
    report(
        &fabric,
        api::RestoreRequest { folder: target_folder, ..copy_to(&point, "beta", "copy") },
    )
    .await;
    let copy = fabric.seen("copy").await;
    assert!(copy.disks[0].chain[0].starts_with(&share), "{copy:?}");
    fabric.assert_disks_are(&copy, &point).await;
    for (seed, kind, name) in
        [(7, BackupKind::Full, "full"), (8, BackupKind::Incremental, "incremental")]
    {
        fabric.write("copy", 2 * MIB, seed).await;
        let point = fabric.operator.backed_up("copy", kind).await;
        assert_eq!(point.kind, name);
        fabric.assert_restores_exactly(&point, "alpha").await;
    }
}
