//! A VM that is reported as protected can be restored. For any other VM, the reason is reported.

use outrider_api::BackupKind;
use outrider_lab::{CreateVm, DiskSource, VmShape};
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

/// Waits until `status --check` reports an alarm with this code; empty: none at all.
async fn until_check(fabric: &Fabric, code: &str) {
    eventually(&format!("the check reports {code:?}"), async || {
        let check = fabric.operator.cli(&["status", "--check"]);
        let found = match code {
            "" => check.code == Some(0),
            code => {
                check.code == Some(5) && check.stdout.lines().any(|line| line.starts_with(code))
            }
        };
        if found { Ok(()) } else { Err(format!("{check:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_drops_out_is_left_out_or_loses_its_storage_is_never_green() {
    let mut fabric = Fabric::start(Plan::default()).await;
    let notes = |text: &str| VmShape { notes: Some(text.into()), ..VmShape::default() };
    for name in ["web", "db", "old"] {
        fabric.vm(name, "alpha", 4 * MIB).await;
    }
    let members = ["--match", "*", "--except-label", "backup=none", "--every", "4h"];
    good(&fabric, &[&["group", "create", "all"][..], &members].concat());
    good(&fabric, &["backup", "run", "--group", "all", "--wait"]);
    until_condition(&fabric, "web", "protected").await;

    fabric.lab.shape_vm("db", notes("backup=none")).await.expect("changed");
    until_check(&fabric, "backup-missing vm/").await;
    good(&fabric, &["group", "edit", "all", "--remove-vm", "db"]);
    until_check(&fabric, "").await;

    fabric.lab.delete_vm("old").await.expect("deleted");
    until_condition(&fabric, "old", "gone").await;
    let ran = fabric.operator.cli(&["backup", "run", "--group", "all", "--wait"]);
    assert!(ran.code == Some(1) && ran.stderr.contains("did not back up old"), "{ran:?}");

    fabric.storage[0].kill();
    until_condition(&fabric, "web", "unavailable").await;
    let plan = ["restore", "--vm", "web", "--name", "copy", "--dry-run", "--json"];
    let plan = fabric.operator.cli(&plan).json();
    assert_eq!((&plan["ok"], &plan["plan"]["expected_ms"]), (&false.into(), &0.into()), "{plan}");
    assert!(plan["plan"]["obstacles"][0].to_string().contains("start s1"), "{plan}");

    let killed_ms = u64::try_from(jiff::Timestamp::now().as_millisecond()).expect("after 1970");
    fabric.agent("beta").kill();
    until_check(&fabric, "host-silent host/beta").await;
    let hosts = fabric.operator.hosts().await.expect("listed");
    let beta = hosts.iter().find(|host| host.name == "beta").expect("known");
    assert!(beta.last_heard_unix_ms + 8_000 > killed_ms, "{beta:?}, killed at {killed_ms}");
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
    let vm = until_condition(&fabric, "sql", "incomplete").await;
    assert_eq!(vm["condition_why"], "is backed up without 1 of its disks");
    let status = good(&fabric, &["status", "--json"]).json()["status"].take();
    assert_eq!((&status["vms_protected"], &status["vms_lacking_disks"]), (&0.into(), &1.into()));
    let check = fabric.operator.cli(&["status", "--check"]);
    assert!(
        check.code == Some(5) && check.stdout.starts_with("backup-incomplete vm/"),
        "{check:?}"
    );
    good(&fabric, &["group", "edit", "strict", "--only-for", "sql", "--accept-incomplete"]);
    until_check(&fabric, "").await;
    assert_eq!(listed(&fabric, "sql")["condition"], "incomplete");

    let points = good(&fabric, &["point", "list", "--vm", "sql"]);
    assert!(points.stdout.contains("1 disk missing"), "{points:?}");
    let points = good(&fabric, &["point", "list", "--vm", "sql", "--json"]).json();
    let point = points["points"].as_array().and_then(|all| all.last()).expect("the newest");
    assert_eq!(point["missing"].as_array().map(Vec::len), Some(1), "{point}");
    let shown = good(&fabric, &["point", "show", point["point_id"].as_str().expect("an id")]);
    assert!(shown.stdout.lines().any(|line| line.starts_with("missing     disk")), "{shown:?}");
    let job = good(&fabric, &["job", "show", point["job_id"].as_str().expect("an id")]);
    for start in ["missing     disk", "attempt     1 on alpha", "cause       a run of its group"] {
        assert!(job.stdout.lines().any(|line| line.starts_with(start)), "{start}: {job:?}");
    }
    let again = fabric.operator.cli(&["backup", "run", "--group", "strict", "--failed"]);
    assert!(again.code != Some(0) && again.stderr.contains("nothing to repeat"), "{again:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_waits_for_storage_reports_it_and_blocks_no_command() {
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
