//! Many VMs are restored at once: planned, in their order, and not twice.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_settings::policy::TestRestoreMode;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

/// VMs of a plan with their states.
fn states(plan: &Value) -> Vec<(String, String)> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let restores = plan["plan"]["restores"].as_array().expect("a list");
    restores.iter().map(|r| (text(&r["vm_name"]), text(&r["state"]))).collect()
}

async fn restores(fabric: &Fabric) -> Vec<api::Job> {
    // Without a name, because the restored VMs have the names of the lost ones.
    let mut jobs = fabric.operator.jobs("").await;
    jobs.retain(|job| job.kind == "restore");
    jobs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_vms_come_back_in_their_order_and_a_repeated_command_restores_nothing_twice() {
    let fabric = Fabric::start(Plan::default()).await;
    for (vm, host) in [("dc", "alpha"), ("db", "alpha"), ("web", "beta")] {
        fabric.vm(vm, host, 8 * MIB).await;
        fabric.operator.backed_up(vm, BackupKind::Full).await;
    }
    let created = fabric.operator.cli(&["group", "create", "nightly", "--match", "*"]);
    assert_eq!(created.code, Some(0), "{created:?}");
    for vm in ["dc", "db"] {
        fabric.lab.delete_vm(vm).await.expect("deleted");
        eventually("it is gone", async || {
            let seen = fabric.operator.vm(vm).await.map_err(|e| e.to_string())?;
            if seen.state == "gone" { Ok(()) } else { Err(seen.state) }
        })
        .await;
    }

    let group = ["restore", "--group", "nightly"];
    let planned = fabric.operator.cli(&[&group[..], &["--dry-run", "--json"]].concat()).json();
    let expected = [("db", "restore"), ("dc", "restore"), ("web", "there")];
    assert_eq!(states(&planned), expected.map(|(vm, s)| (vm.to_owned(), s.to_owned())));
    let volume = &planned["plan"]["volumes"][0];
    assert!(volume["free_bytes"].as_u64() > volume["needed_bytes"].as_u64(), "{planned}");
    assert!(volume["needed_bytes"].as_u64() >= Some(MIB), "{planned}");
    assert_eq!(restores(&fabric).await, [], "a plan starts nothing");

    // As a spreadsheet saves it. One of the VMs does not exist.
    let rows = "VM;Host;Order;Network;Owner\r\ndb;;2;;ann\r\ndc;beta;1;-;bob\r\nghost;;;;\r\n";
    let mut text = vec![0xff, 0xfe];
    text.extend(rows.encode_utf16().flat_map(u16::to_le_bytes));
    let map = fabric.dir().join("map.csv");
    std::fs::write(&map, text).expect("written");
    let map = map.display().to_string();
    let ended = fabric.operator.cli(&["restore", "--map", &map, "--power-on", "--wait"]);
    assert_eq!(ended.code, Some(1), "one of them could not be restored: {ended:?}");
    for line in ["completed", "blocked", "ghost"] {
        assert!(ended.stdout.contains(line), "{line}: {ended:?}");
    }
    assert!(ended.stderr.contains("Owner"), "a column without a meaning: {ended:?}");
    let dc = fabric.seen("dc").await;
    assert_eq!((dc.host.as_str(), dc.enabled_state), ("beta", 2), "{dc:?}");
    assert!(dc.nics.iter().all(|(_, switch)| switch.is_none()), "{dc:?}");
    assert_eq!(fabric.seen("db").await.enabled_state, 2);
    let jobs = restores(&fabric).await;
    let job = |vm: &str| jobs.iter().find(|job| job.vm_name == vm).expect("restored");
    assert!(job("dc").ended_unix_ms <= job("db").attempts[0].started_unix_ms, "{jobs:?}");

    let again = fabric.operator.cli(&[&group[..], &["--wait", "--json"]].concat());
    assert_eq!((again.code, &again.json()["ok"]), (Some(0), &json!(true)), "{again:?}");
    assert!(states(&again.json()).iter().all(|(_, state)| state == "there"), "{again:?}");
    assert_eq!(restores(&fabric).await.len(), 2);

    // A test on demand leaves its result with the recovery point.
    let test = ["restore", "--vm", "web", "--test", "disks", "--wait"];
    let tested = fabric.operator.cli(&test);
    assert_eq!(tested.code, Some(0), "{tested:?}");
    let proof = fabric.operator.vm("web").await.expect("known").proof.expect("a proof");
    assert_eq!(
        (proof.result.as_str(), proof.checked),
        ("proven", TestRestoreMode::Disks),
        "{proof:?}"
    );
    assert_eq!(fabric.lab.state().await.expect("the lab").vms.len(), 3, "the test VM is removed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forgotten_vm_comes_back_under_its_guid_as_its_plan_and_its_job_say() {
    let fabric = Fabric::start(Plan::default()).await;
    let original = fabric.vm("db", "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up("db", BackupKind::Full).await;

    fabric.lab.delete_vm("db").await.expect("deleted");
    eventually("it is forgotten", async || {
        let forgotten = fabric.operator.cli(&["vm", "forget", "db"]);
        if forgotten.code == Some(0) { Ok(()) } else { Err(forgotten.stderr) }
    })
    .await;

    // The lab's volumes are on one disk, so which of them has more space changes by the second.
    let folder = fabric.dir().join("Volume2").join("back").display().to_string();
    let restore = ["restore", "--json", "--vm", "db", "--to", &folder, "--keep-guid"];
    let plan = fabric.operator.cli(&[&restore[..], &["--dry-run"]].concat()).json();
    let ended = fabric.operator.cli(&[&restore[..], &["--wait"]].concat());
    assert_eq!(ended.code, Some(0), "{ended:?}");

    let restored = fabric.seen("db").await;
    assert_eq!(restored.id, original.id);
    fabric.assert_disks_are(&restored, &point).await;

    let mut outline = plan["plan"]["outline"].clone();
    assert_eq!(outline["intent"], "recover");
    assert_eq!(outline["disks"][0]["path"], json!(restored.disks[0].chain[0]));

    // Only a dry run asks the host for the names of the files.
    outline["disks"][0]["path"] = json!("");
    outline["folder"] = json!("");
    let job_id = restores(&fabric).await.remove(0).job_id;
    let job = fabric.operator.cli(&["job", "show", "--json", &job_id]).json();
    assert_eq!(job["job"]["outline"], outline, "{job}");
}
