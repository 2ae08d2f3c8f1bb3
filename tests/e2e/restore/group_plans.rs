//! The dry run of a group reads each host once, and passes only the VMs that were checked.

use std::ops::Range;

use outrider_disk::DiskWriter;
use outrider_lab::{CreateVm, DiskSource, Fault, FaultKind};
use outrider_tests::command::{cli, done};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::OldFile;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

const RESTORE: [&str; 6] = ["restore", "--group", "gold", "--overwrite", "--dry-run", "--check"];
const ROLLBACK: [&str; 5] = ["rollback", "--group", "gold", "--dry-run", "--check"];
const HOSTS: [&str; 2] = ["alpha", "beta"];
/// The agent takes this code for an outage, which is not a verdict on the VM.
const WBEM_E_PROVIDER_FAILURE: u32 = 0x8004_1004;

/// What all hosts have answered.
#[derive(Debug, Clone, Copy)]
struct WmiLoad {
    requests: u64,
    listed_objects: u64,
}

async fn fabric_with_group(plan: Plan, members: usize) -> Fabric {
    let fabric = Fabric::start(plan).await;
    done(&fabric, &["group", "create", "gold", "--match", "member*"]);
    add_members(&fabric, 0..members).await;
    fabric
}

async fn add_members(fabric: &Fabric, numbers: Range<usize>) {
    add_vms(fabric, "member", numbers).await;
    done(fabric, &["backup", "run", "--group", "gold", "--wait"]);
}

/// Each host gets as many VMs that run as VMs that are off.
async fn add_vms(fabric: &Fabric, prefix: &str, numbers: Range<usize>) {
    for number in numbers {
        let name = format!("{prefix}{number}");
        fabric.vm(&name, HOSTS[number % 2], MIB).await;
        if number % 4 >= 2 {
            fabric.lab.stop_vm(&name).await.expect("stopped");
        }
    }
}

async fn load_so_far(fabric: &Fabric) -> WmiLoad {
    let hosts = fabric.lab.state().await.expect("a state").hosts;

    WmiLoad {
        requests: hosts.iter().map(|host| host.requests).sum(),
        listed_objects: hosts.iter().map(|host| host.listed_objects).sum(),
    }
}

async fn load_of(fabric: &Fabric, command: &[&str]) -> WmiLoad {
    let before = load_so_far(fabric).await;
    let plan = done(fabric, command);
    let after = load_so_far(fabric).await;

    assert!(rows(&plan).iter().all(|row| row["effects"]["files"][0].is_object()), "{plan}");
    WmiLoad {
        requests: after.requests - before.requests,
        listed_objects: after.listed_objects - before.listed_objects,
    }
}

/// The agents also read their hosts by themselves, so one run may count too much.
async fn load_within(fabric: &Fabric, command: &[&str], limit: WmiLoad) -> WmiLoad {
    eventually("a dry run stays within its limit", async || {
        let load = load_of(fabric, command).await;
        if load.requests <= limit.requests && load.listed_objects <= limit.listed_objects {
            Ok(load)
        } else {
            Err(format!("{command:?} took {load:?}, and may take {limit:?}"))
        }
    })
    .await
}

fn rows(plan: &Value) -> &[Value] {
    plan["plan"]["restores"].as_array().expect("a list")
}

fn row<'a>(plan: &'a Value, vm: &str) -> &'a Value {
    rows(plan).iter().find(|row| row["vm_name"] == vm).expect("it is planned")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wmi_load_of_a_plan_grows_in_proportion_to_the_vms() {
    let commands = [&RESTORE[..], &ROLLBACK[..]];
    let fabric = fabric_with_group(Plan::default(), 4).await;
    let mut loads_of_four = Vec::new();
    for command in commands {
        loads_of_four.push(load_of(&fabric, command).await);
    }

    add_members(&fabric, 4..12).await;
    let mut loads_of_twelve = Vec::new();
    for (command, load) in commands.into_iter().zip(loads_of_four) {
        let limit =
            WmiLoad { requests: 3 * load.requests, listed_objects: 3 * load.listed_objects };
        loads_of_twelve.push(load_within(&fabric, command, limit).await);
    }

    // The disk of a VM outside the group is read once, and not once for each member.
    add_vms(&fabric, "bystander", 0..8).await;
    for (command, load) in commands.into_iter().zip(loads_of_twelve) {
        let limit =
            WmiLoad { requests: load.requests + 3 * 8, listed_objects: 2 * load.listed_objects };
        load_within(&fabric, command, limit).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_later_plan_nor_a_job_uses_the_reading_of_a_plan() {
    let fabric = fabric_with_group(Plan::default(), 4).await;
    let first_plan = done(&fabric, &RESTORE).to_string();
    assert!(!first_plan.contains(r#""action":"keep""#), "{first_plan}");

    // Both clones are on the host of `member2`. `member3` is on the other one.
    let mut parents = Vec::new();
    for vm in ["member2", "member3"] {
        let parent = fabric.seen(vm).await.disks[0].chain[0].clone();
        let child = fabric.dir().join(format!("Volume1/clone of {vm}.vhdx"));
        DiskWriter::create_child(&child, &parent, None).expect("made").close().expect("closed");

        let disks = vec![DiskSource::InPlace(child)];
        let clone = CreateVm::new(&format!("clone of {vm}"), "alpha", "Volume1", disks);
        fabric.lab.create_vm(CreateVm { start: false, ..clone }).await.expect("created");
        parents.push((vm, parent));
    }

    let second_plan = done(&fabric, &RESTORE);
    for (vm, parent) in &parents {
        let files = row(&second_plan, vm)["effects"]["files"].as_array().expect("a list");
        let disk = files.iter().find(|file| file["path"] == parent.to_str().expect("a text"));
        assert_eq!(disk.expect("it is listed")["action"], "keep", "{vm}: {files:?}");
    }

    let replaced_disks = Vec::from_iter(parents.iter().map(|(_, parent)| OldFile::at(parent)));
    done(&fabric, &["restore", "--group", "gold", "--overwrite", "--wait"]);
    assert!(replaced_disks.iter().all(|disk| !disk.is_deleted()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_its_host_has_not_checked_fails_the_check_and_is_named() {
    let node_settings = "[jobs]\nbusy_timeout = \"1s\"".to_owned();
    let fabric = fabric_with_group(Plan { node_settings, ..Plan::default() }, 3).await;

    let guid = fabric.seen("member0").await.id.to_string().to_uppercase();
    let containing = format!("Msvm_VssComponent WHERE SystemName='{guid}'");
    let outage = Fault::new(FaultKind::QueryFails { containing, code: WBEM_E_PROVIDER_FAILURE });
    let outage = fabric.lab.set_fault(outage).await.expect("in force");

    for command in [&RESTORE[..], &ROLLBACK[..]] {
        let outcome = cli(&fabric, &[command, &["--json"]].concat());
        let plan = outcome.json();
        assert_eq!((outcome.code, &plan["ok"]), (Some(3), &Value::Bool(false)), "{plan}");

        let reason = row(&plan, "member0")["unchecked"].as_str().expect("a text");
        assert!(reason.contains("Host alpha") && reason.contains("WMI provider"), "{reason}");
        assert_eq!(row(&plan, "member0")["state"], "restore", "it may still be started");
        for vm in ["member1", "member2"] {
            assert_eq!(row(&plan, vm)["unchecked"], "", "{plan}");
        }
    }

    let shown = cli(&fabric, &RESTORE).stdout;
    assert!(shown.contains("unchecked member0: Host alpha"), "{shown}");
    assert!(shown.contains("1 of 3 VMs were not checked"), "{shown}");

    let alone = cli(&fabric, &["rollback", "--vm", "member0", "--dry-run", "--check"]);
    assert!(alone.code == Some(3) && alone.stdout.contains("unchecked Host alpha"), "{alone:?}");
    assert_eq!(cli(&fabric, &["rollback", "--group", "gold", "--dry-run"]).code, Some(0));

    fabric.lab.clear_fault(outage).await.expect("cleared");
    done(&fabric, &RESTORE);
}
