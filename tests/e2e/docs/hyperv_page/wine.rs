//! Runs the steps of the guide that need Windows with the MSI and the Windows program. Each machine
//! is a Wine prefix, so the commands keep their drives and paths.

use std::path::Path;
use std::process::Command;

use outrider_tests::command::text;

use super::{
    CLUSTER, INSTALLER, MACHINES, PAGE, assert_outputs_match, parse_blocks, read_page, run_script,
    script_of, start_cluster, write_lab_settings,
};
use crate::install::windows_service::{Machine, WINE, WINE_SETTINGS};

/// The steps before this heading install all three machines.
const FIRST_OMITTED_STEP: &str = "## 5. ";
const BACKUP_SERVER: &str = "127.0.94.11";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn the_hyperv_guide_installs_a_backup_server_and_two_nodes() {
    let Some(pwsh) = outrider_prerequisites::cached("powershell/bin/pwsh") else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let dir = folder.path();
    let (_lab_process, lab_address, _lab) = start_cluster(dir).await;

    let [server, nodes @ ..] = MACHINES.map(|name| new_machine(dir, name));
    let installer = server.c("Setup").join(INSTALLER);
    server.build_msi(env!("CARGO_PKG_VERSION"), &installer);
    for node in &nodes {
        std::fs::hard_link(&installer, node.c("Setup").join(INSTALLER)).expect("linked");
        write_lab_settings(&node.c("Setup"), lab_address);
        node.join_cluster(CLUSTER);
    }

    let backup_volume = dir.join("E");
    std::fs::create_dir(&backup_volume).expect("a folder");
    std::os::unix::fs::symlink(&backup_volume, server.c("../dosdevices/e:")).expect("a drive");

    let page = read_page(PAGE);
    let (installation, _) = page.split_once(FIRST_OMITTED_STEP).expect("the page has this step");
    let blocks = parse_blocks(installation).expect("the test accounts for every block");
    let script = adapt(&script_of(&blocks), &server);

    let mut shell = Command::new(pwsh);
    shell.env("WINE", WINE).envs(WINE_SETTINGS);
    let transcript =
        tokio::task::block_in_place(|| run_script(shell, "hyperv_page/wine", &script, dir));

    assert_outputs_match(&blocks, &transcript);
    assert_eq!(
        transcript.lines().filter(|line| line.starts_with("hv") && line.contains(CLUSTER)).count(),
        2
    );
    assert!(backup_volume.join("Backups").is_dir(), "the backups are on the chosen volume");
    assert!(server.c("Outrider/recovery-kit.txt").is_file());
    assert!(!server.c("ProgramData/Outrider/Node").exists(), "the server has no agent");
}

fn new_machine(dir: &Path, name: &str) -> Machine {
    let folder = dir.join("machines").join(name);
    std::fs::create_dir_all(&folder).expect("a folder");

    let machine = Machine::new(&folder);
    std::fs::create_dir(machine.c("Setup")).expect("a folder");
    machine
}

/// Replaces the example address, and shows PowerShell the drive of the backup server.
fn adapt(script: &str, server: &Machine) -> String {
    // Wine answers UDP from 127.0.0.1, whichever loopback address a socket is bound to.
    let storage = outrider_process::net::ports::unused([127, 0, 0, 1].into()).expect("a port");
    let script = script
        .replace("s1=10.0.0.10", &format!("s1={storage}"))
        .replace("10.0.0.10", BACKUP_SERVER);

    format!("$null = New-PSDrive C FileSystem '{}'\n{script}", text(&server.c("")))
}
