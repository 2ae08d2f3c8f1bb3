//! A VM that is reported as protected can be restored. For any other VM, the reason is reported.

use outrider_lab::{CreateVm, DiskSource};
use outrider_proto::rpc::BackupKind;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::Outcome;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

fn good(fabric: &Fabric, args: &[&str]) -> Outcome {
    let outcome = fabric.operator.cli(args);
    assert_eq!(outcome.code, Some(0), "{args:?}: {outcome:?}");
    outcome
}

/// The VM's entry in the output of `vm list`; null if it has none.
fn listed(fabric: &Fabric, name: &str) -> Value {
    let vms = good(fabric, &["vm", "list", "--json"]).json();
    let vms = vms["vms"].as_array().expect("a list").clone();
    vms.into_iter().find(|vm| vm["name"] == name).unwrap_or_default()
}

async fn until_condition(fabric: &Fabric, name: &str, condition: &str) -> Value {
    eventually(&format!("{name} is {condition}"), async || {
        let vm = listed(fabric, name);
        if vm["condition"] == condition { Ok(vm) } else { Err(vm.to_string()) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_whose_runs_fail_is_an_alarm_until_one_succeeds_and_what_its_point_lacks_is_reported()
{
    let fabric = Fabric::start(Plan::default()).await;
    let disks =
        vec![DiskSource::Empty { size: 8 * MIB, block_size: 1 << 20 }, DiskSource::PassThrough];
    fabric.lab.create_vm(CreateVm::new("sql", "alpha", "Volume1", disks)).await.expect("made");
    until_condition(&fabric, "sql", "no-group").await;

    good(
        &fabric,
        &["group", "create", "strict", "--vm", "sql", "--every", "1s", "--require-all-disks"],
    );
    let vm = until_condition(&fabric, "sql", "failing").await;
    assert!(
        vm["condition_why"].as_str().is_some_and(|why| why.contains("cannot be captured")),
        "{vm}"
    );
    let status = fabric.operator.cli(&["status"]);
    let says = |text: &str| status.stdout.contains(text);
    assert!(
        says("1 seen, 0 protected, 1 failing") && says("alarm: VM \"sql\" failed"),
        "{status:?}"
    );
    let check = fabric.operator.cli(&["status", "--check"]);
    assert!(check.code == Some(5) && check.stdout.starts_with("backup-failing vm/"), "{check:?}");

    good(&fabric, &["group", "edit", "strict", "--require-all-disks=false", "--every", "1h"]);
    // A backup with the old policy may still be running.
    let ran = eventually("the VM can be backed up", async || {
        let ran = fabric.operator.cli(&["backup", "run", "--group", "strict", "--wait"]);
        if ran.code == Some(0) { Ok(ran) } else { Err(format!("{ran:?}")) }
    })
    .await;
    assert!(ran.stdout.contains("warning: disk") && ran.stdout.contains("not part of"), "{ran:?}");
    let vm = until_condition(&fabric, "sql", "protected").await;
    assert_eq!(vm["condition_why"], "is backed up without 1 of its disks");
    let status = good(&fabric, &["status", "--json"]).json();
    assert_eq!(status["status"]["vms_protected"], 1, "{status}");
    let alarms = status["status"]["alarm_list"].to_string();
    assert!(!alarms.contains("backup-"), "{alarms}");

    let points = good(&fabric, &["point", "list", "--vm", "sql"]);
    assert!(points.stdout.contains("1 disk missing"), "{points:?}");
    let points = good(&fabric, &["point", "list", "--vm", "sql", "--json"]).json();
    let point = points["points"].as_array().and_then(|all| all.last()).expect("the newest");
    assert_eq!(point["missing"].as_array().map(Vec::len), Some(1), "{point}");
    let shown = good(&fabric, &["point", "show", point["point_id"].as_str().expect("an id")]);
    assert!(shown.stdout.lines().any(|line| line.starts_with("missing     disk")), "{shown:?}");
    let job = good(&fabric, &["job", "show", point["job_id"].as_str().expect("an id")]);
    for start in ["missing     disk", "attempt     1 on alpha", "cause       asked for by"] {
        assert!(job.stdout.lines().any(|line| line.starts_with(start)), "{start}: {job:?}");
    }
    let again = fabric.operator.cli(&["backup", "run", "--group", "strict", "--failed"]);
    assert!(again.code != Some(0) && again.stderr.contains("nothing to repeat"), "{again:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_waits_for_storage_says_so_and_nobody_has_to_wait_for_it() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 8 * MIB).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    fabric.storage[0].kill();
    let job = fabric.operator.backup("web", BackupKind::Incremental).await;
    let reason = eventually("the job says what it waits for", async || {
        let job = fabric.operator.job(&job.job_id).await.map_err(|e| e.to_string())?;
        if job.reason.is_empty() { Err(format!("{job:?}")) } else { Ok(job.reason) }
    })
    .await;
    assert!(reason.contains("start the storage nodes that are down"), "{reason}");
    let watched = fabric.operator.cli(&["job", "watch", &job.job_id, "--timeout", "2s"]);
    assert_eq!(watched.code, Some(4), "{watched:?}");
    let goes_on = format!("follow it with `outrider job watch {}`", job.job_id);
    assert!(watched.stderr.contains(&goes_on), "{watched:?}");

    fabric.storage[0].restart();
    fabric.storage[0].ready().await;
    let ended = fabric.operator.done(&job.job_id).await;
    assert_eq!(ended.reason, "", "it went on by itself: {ended:?}");
}
