//! A clone of a QEMU VM never takes over the history of the original (rule F18), with real QEMU
//! processes.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_qemulab::Installation;
use outrider_tests::Plan;
use outrider_tests::idle_vm::IdleVm;
use outrider_tests::qemu::QemuFabric;
use outrider_tests::wait::eventually;
use serde_json::Value;
use uuid::Uuid;

const SIZE: usize = 1 << 20;
const UUID: Uuid = Uuid::from_u128(0x6c1a_0f6e_0000_4000_8000_0000_0000_0001);

/// Starts a VM whose disk is filled with the first byte of its name.
fn start(fabric: &QemuFabric, name: &str, uuid: Uuid, host: &str, socket: &str) -> IdleVm {
    let disk = fabric.dir().join(format!("{name}.raw"));
    if !disk.exists() {
        std::fs::write(&disk, vec![name.as_bytes()[0]; SIZE]).expect("a disk");
    }
    let sockets = &fabric.cluster.places(host).expect("a host").sockets;
    IdleVm::start_as(name, uuid, disk, &sockets.join(format!("{socket}.qmp"))).expect("QEMU")
}

fn cli(fabric: &QemuFabric, args: &[&str]) -> Value {
    let outcome = tokio::task::block_in_place(|| fabric.operator.cli(args));
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    outcome.json()
}

/// Waits until exactly these VMs run, as (name, host, whether it has the original's id).
async fn running(fabric: &QemuFabric, expected: &[(&str, &str, bool)]) {
    eventually("the expected VMs run", async || {
        let listed = cli(fabric, &["vm", "list", "--json"]);
        let all = listed["vms"].as_array().into_iter().flatten();
        let here = all.filter(|vm| vm["state"] != "off" && vm["state"] != "gone");
        let mut found: Vec<(&str, &str, bool)> = here
            .map(|vm| {
                let [name, host, id] =
                    ["name", "host", "vm"].map(|k| vm[k].as_str().expect("a text"));
                (name, host, id.ends_with(&UUID.to_string()))
            })
            .collect();
        found.sort_unstable();
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

/// Backs a VM up, and checks that the point holds the disk of the VM with this name.
async fn back_up(fabric: &QemuFabric, name: &str) -> api::RecoveryPoint {
    let point = fabric.operator.backed_up(name, BackupKind::Incremental).await;
    let to = fabric.dir().join(&point.point_id).display().to_string();
    let args = ["export", "--json", "--point", &point.point_id, "--to", &to, "--format", "raw"];
    let exported = std::fs::read(cli(fabric, &args)["files"][0].as_str().expect("a file"));
    assert!(exported.expect("exported") == vec![name.as_bytes()[0]; SIZE], "the disk of {name}");
    point
}

async fn alarm_names(fabric: &QemuFabric, text: &str) {
    eventually("an alarm names the clone", async || {
        let alarms = fabric.operator.status().await.map_err(|e| e.to_string())?.alarms;
        if alarms.iter().any(|alarm| alarm.contains(text)) {
            Ok(())
        } else {
            Err(format!("{alarms:?}"))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_original_keeps_its_history_through_restarts_and_on_the_host_of_its_clone() {
    let Some(installation) = Installation::for_test() else { return };
    let mut fabric = QemuFabric::start(Plan::default(), &installation, "").await;
    let original = start(&fabric, "shop", UUID, "alpha", "shop");
    running(&fabric, &[("shop", "alpha", true)]).await;
    let first = back_up(&fabric, "shop").await;
    let _clone = start(&fabric, "test", UUID, "beta", "test");
    running(&fabric, &[("shop", "alpha", true), ("test", "beta", false)]).await;
    alarm_names(&fabric, "has the UUID of VM \"shop\"").await;

    drop(original);
    running(&fabric, &[("test", "beta", false)]).await;
    // The agent of the clone's host has never seen the original, and finds both when it starts.
    fabric.agent("beta").kill();
    let original = start(&fabric, "shop", UUID, "beta", "shop");
    fabric.agent("beta").restart();
    running(&fabric, &[("shop", "beta", true), ("test", "beta", false)]).await;
    assert_eq!(back_up(&fabric, "shop").await.vm, first.vm);

    drop(original);
    running(&fabric, &[("test", "beta", false)]).await;
    assert_eq!(cli(&fabric, &["vm", "inherit", "test", "--from", "shop", "--json"])["points"], 2);
    running(&fabric, &[("test", "beta", true)]).await;
    assert_eq!(back_up(&fabric, "test").await.vm, first.vm);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_with_the_monitor_path_of_the_original_is_shown() {
    let Some(installation) = Installation::for_test() else { return };
    let fabric = QemuFabric::start(Plan::default(), &installation, "").await;
    let _original = start(&fabric, "shop", UUID, "alpha", "shop");
    running(&fabric, &[("shop", "alpha", true)]).await;
    let copy = start(&fabric, "test", Uuid::new_v4(), "alpha", "shop");
    running(&fabric, &[("shop", "alpha", true), ("test", "alpha", false)]).await;
    alarm_names(&fabric, "is also that of VM \"shop\"").await;
    back_up(&fabric, "shop").await;
    drop(copy);
    running(&fabric, &[("shop", "alpha", true)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_copy_that_is_off_is_listed_at_once_and_starts() {
    let Some(installation) = Installation::for_test() else { return };
    let fabric = QemuFabric::start(Plan::default(), &installation, "").await;
    let _original = start(&fabric, "shop", UUID, "alpha", "shop");
    running(&fabric, &[("shop", "alpha", true)]).await;
    back_up(&fabric, "shop").await;

    let arguments = ["restore", "--vm", "shop", "--name", "copy", "--wait"];
    let restored = tokio::task::block_in_place(|| fabric.operator.cli(&arguments));
    assert_eq!(restored.code, Some(0), "{restored:?}");
    assert!(!restored.stderr.contains("has not reported it"), "{restored:?}");

    cli(&fabric, &["vm", "start", "copy", "--json"]);
    running(&fabric, &[("copy", "alpha", false), ("shop", "alpha", true)]).await;
}
