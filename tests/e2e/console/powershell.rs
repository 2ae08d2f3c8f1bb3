//! The PowerShell module, in PowerShell 7 against a real fabric.

use std::path::Path;
use std::process::Command;

use outrider_proto::role::Role;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

use super::http::{console, user};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_administrator_protects_and_restores_vms_with_pipelines() {
    let Some(pwsh) = outrider_prerequisites::cached("powershell/bin/pwsh") else { return };
    let hosts = ["alpha", "beta", "gamma"].map(str::to_owned).to_vec();
    let mut fabric = Fabric::start(Plan { hosts, ..Plan::default() }).await;
    for name in ["web", "sql1", "sql2"] {
        fabric.vm(name, "alpha", 4 * MIB).await;
    }
    fabric.agent("gamma").stop().await;
    user(&fabric, "ann", "admin").await;
    let [admin, viewer] = ["admin", "viewer"].map(|role| {
        let made =
            fabric.operator.cli(&["--json", "user", "token", "create", role, "--role", role]);
        made.json()["token"]["token"].as_str().unwrap_or_else(|| panic!("{made:?}")).to_owned()
    });
    let other_ca = fabric.dir().join("other.pem");
    let other = rcgen::generate_simple_self_signed(["other".to_owned()]).expect("a certificate");
    std::fs::write(&other_ca, other.cert.pem()).expect("written");

    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::new(pwsh)
        .args(["-NoProfile", "-NonInteractive", "-File"])
        .arg(root.join("tests/e2e/console/powershell.ps1"))
        .arg(root.join("packaging/powershell/Outrider"))
        .arg(format!("https://{}", console(&mut fabric, 0).await))
        .args([fabric.identity(Role::Node, "alpha").join("ca.pem"), other_ca])
        .arg(viewer)
        .envs([("POWERSHELL_TELEMETRY_OPTOUT", "1"), ("POWERSHELL_UPDATECHECK", "Off")])
        .env("OUTRIDER_API_TOKEN", admin)
        .env("HOME", fabric.dir())
        .env("NO_PROXY", "127.0.0.1")
        .output()
        .expect("PowerShell runs");
    let printed = String::from_utf8_lossy(&output.stdout);
    let passed = concat!("passed with version ", env!("CARGO_PKG_VERSION"));
    assert!(printed.contains(passed), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    fabric.seen("web-copy").await;
}

#[test]
fn the_host_test_fails_without_hyperv_keeps_its_results_and_removes_its_folder() {
    let Some(pwsh) = outrider_prerequisites::cached("powershell/bin/pwsh") else { return };
    let [home, work] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    let output = Command::new(pwsh)
        .args(["-NoProfile", "-NonInteractive", "-File"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/windows/Test-HyperVHost.ps1"))
        .args(["-Program", env!("CARGO_BIN_EXE_outrider"), "-WorkDir"])
        .arg(work.path())
        .envs([("POWERSHELL_TELEMETRY_OPTOUT", "1"), ("POWERSHELL_UPDATECHECK", "Off")])
        .env("HOME", home.path())
        .current_dir(home.path())
        .output()
        .expect("PowerShell runs");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let log = std::fs::read_to_string(home.path().join("outrider-results/transcript.txt"))
        .expect("a transcript");
    assert!(log.contains("FAILED: Start Hyper-V") && log.contains("Failed steps: 1."), "{log}");
    assert_eq!(work.path().read_dir().expect("a folder").count(), 0);
}

#[test]
fn a_wait_outlasts_an_outage_and_never_guesses_the_outcome() {
    let Some(pwsh) = outrider_prerequisites::cached("powershell/bin/pwsh") else { return };
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let home = tempfile::tempdir().expect("a folder");
    let output = Command::new(pwsh)
        .args(["-NoProfile", "-NonInteractive", "-File"])
        .arg(root.join("tests/e2e/console/powershell-outage.ps1"))
        .arg(root.join("packaging/powershell/Outrider"))
        .envs([("POWERSHELL_TELEMETRY_OPTOUT", "1"), ("POWERSHELL_UPDATECHECK", "Off")])
        .env("HOME", home.path())
        .output()
        .expect("PowerShell runs");

    let printed = String::from_utf8_lossy(&output.stdout);
    let expected =
        ["outage: completed, 1 warning", "refusal: OUT-C-0005", "timeout: OutcomeUnknown"];
    assert_eq!(printed.lines().collect::<Vec<_>>(), expected, "{output:?}");
}
