//! `outrider node qualify` with its jobs, on a host whose agent belongs to a running fabric.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use outrider_api::BackupKind;
use outrider_hyperv::contract::JOB_CHECKS;
use outrider_hyperv::qualify::{JobChecks, Qualification};
use outrider_hypervisor::HostInventory;
use outrider_hypervisor::config::{HyperVConfig, JobTimes};
use outrider_lab::{CheckpointOnMigration, Fault, FaultKind, HoldSpec, WaitFor, When};
use outrider_proto::ids::VmGuid;
use outrider_tests::binary::Program;
use outrider_tests::command::{done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::wait::within;
use outrider_tests::{Fabric, Plan};
use outrider_wmi::files::PlainFiles;
use outrider_wmi::lab::LabWmi;
use outrider_wmi::tape::Tape;
use serde_json::Value;

const RUN_TIMEOUT: Duration = Duration::from_secs(240);

/// The files of a support bundle, by name.
struct Archive(BTreeMap<String, String>);

impl Archive {
    fn read(fabric: &Fabric) -> Self {
        let file = std::fs::File::open(archive_path(fabric)).expect("the archive");
        let mut archive = zip::ZipArchive::new(file).expect("a zip file");

        let mut files = BTreeMap::new();
        for index in 0..archive.len() {
            let mut entry = archive.by_index(index).expect("an entry");
            let mut content = String::new();
            entry.read_to_string(&mut content).expect("text");
            files.insert(String::from_utf8_lossy(entry.name_raw()).into_owned(), content);
        }
        Self(files)
    }

    fn json(&self, name: &str) -> Value {
        self.0[name].parse().expect("JSON")
    }
}

fn archive_path(fabric: &Fabric) -> PathBuf {
    fabric.dir().join("qualification.zip")
}

fn arguments(fabric: &Fabric) -> Vec<String> {
    let config = fabric.dir().join("node-alpha.toml");
    let archive = archive_path(fabric);
    let words =
        ["node", "qualify", "--json", "--config", text(&config), "--bundle", text(&archive)];
    words.map(str::to_owned).into()
}

/// Runs it to its end. Returns its JSON and its progress.
fn qualify(fabric: &Fabric, program: &Program) -> (Value, String) {
    let mut command = program.command();
    let output = tokio::task::block_in_place(|| command.args(arguments(fabric)).output());
    let output = output.expect("the program runs");

    let progress = String::from_utf8_lossy(&output.stderr).into_owned();
    let report: Value = serde_json::from_slice(&output.stdout).expect(&progress);
    assert_eq!(report["ok"], output.status.success(), "{report}");
    (report, progress)
}

/// A run in the background, which is killed when it is dropped.
struct BackgroundRun {
    child: tokio::process::Child,
    progress_file: PathBuf,
}

impl BackgroundRun {
    /// Starts a run, and returns it with a hold on the first call of `method` in the check `id`.
    async fn held_in(fabric: &Fabric, id: &str, method: &str) -> (Self, u64) {
        let spec = HoldSpec { method: method.into(), vm: None, host: None, when: When::After };
        let mut hold = fabric.lab.hold(spec.clone()).await.expect("in force");

        let progress_file = fabric.dir().join("progress.txt");
        let mut command = tokio::process::Command::from(Program::native().command());
        command.args(arguments(fabric)).kill_on_drop(true).stdout(Stdio::piped());
        command.stderr(std::fs::File::create(&progress_file).expect("a file"));
        let run = Self { child: command.spawn().expect("the program runs"), progress_file };

        loop {
            let held = fabric.lab.wait(WaitFor::MethodHeld { hold }, RUN_TIMEOUT).await;
            held.unwrap_or_else(|error| panic!("{error}: {}", run.progress()));
            if run.progress().contains(&format!("{id}: testing")) {
                return (run, hold);
            }

            let next_hold = fabric.lab.hold(spec.clone()).await.expect("in force");
            fabric.lab.release(std::mem::replace(&mut hold, next_hold)).await.expect("released");
        }
    }

    fn progress(&self) -> String {
        std::fs::read_to_string(&self.progress_file).expect("the progress")
    }

    async fn report(self) -> Value {
        let output = self.child.wait_with_output().await.expect("the run ends");
        serde_json::from_slice(&output.stdout).expect("JSON")
    }
}

fn outcomes(report: &Value) -> &[Value] {
    report["assumptions"].as_array().unwrap_or_else(|| panic!("no outcomes: {report}"))
}

fn outcome<'a>(report: &'a Value, id: &str) -> &'a Value {
    outcomes(report).iter().find(|outcome| outcome["id"] == id).expect("an outcome")
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let entries = folder.read_dir().expect("a folder");
    entries.map(|entry| entry.expect("an entry").path()).collect()
}

/// The names of all VMs, and what the roots of the volumes hold.
async fn cluster_content(fabric: &Fabric) -> (Vec<String>, Vec<PathBuf>) {
    let vms = fabric.lab.state().await.expect("the state").vms;
    let mut files = ["Volume1", "Volume2"].map(|name| entries(&fabric.dir().join(name))).concat();

    files.sort();
    (vms.into_iter().map(|vm| vm.name).collect(), files)
}

pub(crate) async fn passes_beside_a_fabric(program: &Program) {
    let fabric = Fabric::start(Plan::default()).await;
    let web = fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    let content_before = cluster_content(&fabric).await;
    let calls_before = fabric.lab.call_log(None).await.expect("the calls").len();

    let (report, progress) = qualify(&fabric, program);
    assert_eq!(report["ok"], true, "{report}");
    for check in JOB_CHECKS {
        assert_eq!(
            outcome(&report, check.id)["verdict"],
            "holds",
            "{}",
            outcome(&report, check.id)
        );
        assert!(progress.contains(&format!("{}: holds", check.id)), "{progress}");
    }
    assert_eq!(outcome(&report, "job-in-place")["detail"], "", "the VM had a role");
    assert_eq!(outcome(&report, "restore")["warnings"], serde_json::json!([]));

    // The other VM was only read, and the other fabric has not noticed the test VMs.
    assert_eq!(cluster_content(&fabric).await, content_before);
    let calls = fabric.lab.call_log(None).await.expect("the calls").split_off(calls_before);
    let changes_web =
        calls.iter().find(|it| it.vm == Some(web.id) && !it.method.starts_with("Get"));
    assert!(changes_web.is_none(), "{changes_web:?}");
    assert_eq!(done(&fabric, &["vm", "list"])["vms"].as_array().map(Vec::len), Some(1));
    fabric.assert_next_incremental_is_exact("web", 7).await;

    let archive = Archive::read(&fabric);
    assert!(archive.0["summary.json"].contains(env!("CARGO_PKG_VERSION")));
    assert!(archive.0["node-1/wmi-classes.jsonl"].contains("BuildNumber"));
    assert!(archive.0["logs/1-qualification.log"].contains("job phase"));
    assert_eq!(archive.json("summary.json")["missing"], serde_json::json!([]));
    assert_eq!(archive.json("qualification.json")["assumptions"], report["assumptions"]);
    assert_eq!(archive.json("fabric/jobs.json").as_array().map(Vec::len), Some(6));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_job_holds_and_neither_another_vm_nor_its_fabric_is_touched() {
    passes_beside_a_fabric(&Program::native()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_peer_or_a_file_that_exists_is_refused_before_anything_changes() {
    // It is JSON, as a recording is.
    const KEY: &str = r#"{"key": "secret"}"#;

    let fabric = Fabric::start(Plan::default()).await;
    let content_before = cluster_content(&fabric).await;
    let config = fabric.dir().join("node-alpha.toml");
    let key = fabric.dir().join("important.key");
    std::fs::write(&key, KEY).expect("written");

    let cases = [
        ("a.zip", ["--peer", "nosuch"], "no other node of this cluster"),
        ("b.zip", ["--peer", "ALPHA"], "no other node of this cluster"),
        ("c.zip", ["--record", text(&key)], "exists already"),
        ("important.key", ["--peer", "beta"], "exists already"),
    ];
    for (name, [flag, value], reason) in cases {
        let archive = fabric.dir().join(name);
        let words =
            ["node", "qualify", "--config", text(&config), "--bundle", text(&archive), flag, value];
        refused(&fabric, &words, reason);
    }

    assert_eq!(std::fs::read_to_string(&key).expect("the key"), KEY);
    assert_eq!(cluster_content(&fabric).await, content_before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_temporary_agent_finds_only_test_vms() {
    let mut fabric = Fabric::start(Plan::default()).await;
    let web = VmGuid(fabric.vm("web", "alpha", 4 * MIB).await.id);
    fabric.operator.backed_up("web", BackupKind::Full).await;
    fabric.lab.rename_vm("web", "Outrider qualification 1").await.expect("renamed");

    let address = fabric.lab_process.ready().await.addresses["lab"];
    let wmi = Arc::new(LabWmi::connect(address, "alpha").await.expect("the host answers"));
    let tape = Arc::new(Tape::record(wmi.clone()));
    let folder = fabric.dir().join("unused");
    let host = Qualification::new(tape, Arc::new(PlainFiles), JobTimes::default(), folder, |_| {});
    let hyperv = JobChecks::new(host).hypervisor(wmi, HyperVConfig::default());

    let found = async || {
        let listed = hyperv.inventory().await.expect("an inventory").vms.len();
        let with_artifacts = hyperv.artifacts().await.expect("a scan").len();
        (listed, with_artifacts, hyperv.vm(web).await.is_ok())
    };
    assert_eq!(found().await, (1, 1, true));

    fabric.lab.rename_vm("Outrider qualification 1", "web").await.expect("renamed");
    assert_eq!(found().await, (0, 0, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_that_is_killed_in_a_restore_leaves_its_archive_and_the_next_one_cleans_up() {
    let fabric = Fabric::start(Plan::default()).await;
    let content_before = cluster_content(&fabric).await;
    let (mut run, hold) = BackgroundRun::held_in(&fabric, "job-in-place", "DestroyGroup").await;
    within(RUN_TIMEOUT, "the archive shows the restore's calls", async || {
        let calls = Archive::read(&fabric).0.remove("node-1/wmi-calls/job-in-place.jsonl");
        let has_read_role = calls.is_some_and(|calls| calls.contains("GetPossibleOwners"));
        if has_read_role { Ok(()) } else { Err(run.progress()) }
    })
    .await;

    let config = fabric.dir().join("node-alpha.toml");
    let second_archive = fabric.dir().join("second.zip");
    let words = ["node", "qualify", "--config", text(&config), "--bundle", text(&second_archive)];
    refused(&fabric, &words, "another qualification is running");
    run.child.kill().await.expect("killed");
    fabric.lab.release(hold).await.expect("released");

    let record = Archive::read(&fabric).json("qualification.json");
    assert_eq!(record["running"][0]["id"], "job-in-place", "{record}");
    assert!(record["qualified"].is_null(), "{record}");
    assert!(outcome(&record, "job-full")["duration_ms"].as_u64() > Some(0), "{record}");
    assert_ne!(cluster_content(&fabric).await, content_before);

    std::fs::remove_file(archive_path(&fabric)).expect("removed");
    let (report, progress) = qualify(&fabric, &Program::native());
    assert!(progress.contains("an earlier run has left VMs"), "{progress}");
    assert_eq!(report["ok"], true, "{report}");
    assert_eq!(cluster_content(&fabric).await, content_before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_warnings_of_restores_are_reported_with_their_calls() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.lab.set_fault(Fault::new(FaultKind::GrantsFail)).await.expect("in force");

    let (report, _) = qualify(&fabric, &Program::native());
    let archive = Archive::read(&fabric);
    for id in ["restore", "job-copy"] {
        let outcome = outcome(&report, id);
        assert!(outcome["warnings"].to_string().contains("icacls"), "{outcome}");
        assert!(archive.0[&format!("node-1/wmi-calls/{id}.jsonl")].contains("RealizePlanned"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_succeeds_with_one_wrong_byte_fails_the_host() {
    let fabric = Fabric::start(Plan::default()).await;
    let (run, hold) = BackgroundRun::held_in(&fabric, "job-copy", "RealizePlannedSystem").await;

    let copy = fabric.lab.vm("Outrider qualification 3").await.expect("the copy");
    let file = &copy.disks[1].chain[0];
    let mut bytes = std::fs::read(file).expect("its data disk");
    let marked = bytes.chunks_mut(512).find(|sector| sector.starts_with(b"Outrider qualification"));
    marked.expect("a sector of data")[100] ^= 1;
    std::fs::write(file, bytes).expect("written");
    fabric.lab.release(hold).await.expect("released");

    let report = run.report().await;
    let copy = outcome(&report, "job-copy");
    assert_eq!(report["ok"], false);
    assert_eq!(copy["verdict"], "fails", "{copy}");
    assert!(
        copy["detail"].to_string().contains("differs from the original at byte 8388708"),
        "{copy}"
    );
    assert_eq!(outcome(&report, "job-cleanup")["verdict"], "holds");
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interruption_while_the_vm_is_on_another_node_removes_everything() {
    let fabric = Fabric::start(Plan::default()).await;
    let content_before = cluster_content(&fabric).await;
    let (run, hold) = BackgroundRun::held_in(&fabric, "job-migration", "MoveToNewNodeParams").await;
    let moved = WaitFor::VmOnHost { vm: "Outrider qualification 1".into(), host: "beta".into() };
    fabric.lab.wait(moved, RUN_TIMEOUT).await.expect("the VM leaves");

    let pid = run.child.id().expect("it runs").to_string();
    let sent = std::process::Command::new("kill").args(["-INT", &pid]).status();
    assert!(sent.expect("kill runs").success());
    within(RUN_TIMEOUT, "the run stops", async || {
        if run.progress().contains("stopping") { Ok(()) } else { Err(run.progress()) }
    })
    .await;
    fabric.lab.release(hold).await.expect("released");

    let report = run.report().await;
    assert_eq!(report["ok"], false);
    assert_eq!(outcome(&report, "job-copy")["verdict"], "not_tested");
    assert_eq!(outcome(&report, "job-cleanup")["verdict"], "holds", "{report}");
    assert_eq!(cluster_content(&fabric).await, content_before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_that_the_backup_blocks_differs_and_the_other_jobs_hold() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.lab.set_checkpoint_on_migration(CheckpointOnMigration::Blocks).await.expect("set");

    let (report, _) = qualify(&fabric, &Program::native());
    for check in JOB_CHECKS {
        let expected = if check.id == "job-migration" { "differs" } else { "holds" };
        assert_eq!(
            outcome(&report, check.id)["verdict"],
            expected,
            "{}",
            outcome(&report, check.id)
        );
    }
}
