//! What a failed restore leaves and reports. Files that a VM may use are never removed, a VM that
//! was stopped for replacement runs again, and a host with orphaned files is not reported as clean.

use std::path::{Path, PathBuf};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{
    Comparison, DiskSource, Fault, FaultKind, HoldSpec, HostSetup, Quirk, VmSetup, WaitFor, When,
};
use outrider_settings::policy::PolicyChanges;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, files_of_restores, in_place, restored};
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};

const VM: &str = "ledger";

/// Disk files in a folder and its subfolders.
fn disks_in(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .flat_map(|entry| match entry.path() {
            folder if folder.is_dir() => disks_in(&folder),
            file => vec![file],
        })
        .filter(|file| file.extension().is_some_and(|e| e == "vhdx" || e == "avhdx"))
        .collect()
}

async fn out_of_order(fabric: &Fabric, method: &str) -> u64 {
    let kind = FaultKind::JobFails {
        method: method.to_owned(),
        code: 32768,
        description: format!("{method} is out of order"),
    };
    fabric.lab.set_fault(Fault::new(kind)).await.expect("in force")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_whose_creation_was_not_reported_keeps_its_files() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    // WMI forgets the job that created the VM immediately.
    let vanishes = FaultKind::JobVanishes { method: "RealizePlannedSystem".into() };
    fabric.lab.set_fault(Fault::new(vanishes).times(1)).await.expect("in force");
    let job = restored(&fabric, copy_to(&point, "beta", "unseen")).await;
    assert!(job.state.starts_with("completed") && job.host_clean, "{job:?}");
    let made = fabric.seen("unseen").await;
    fabric.assert_disks_are(&made, &point).await;

    // WMI stops answering right after the VM is created.
    let spec = HoldSpec {
        method: "RealizePlannedSystem".into(),
        vm: None,
        host: Some("beta".into()),
        when: When::After,
    };
    let hold = fabric.lab.hold(spec).await.expect("a hold");
    let job = fabric.operator.restore(copy_to(&point, "beta", "silent")).await.expect("starts");
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it is made");
    // WMI is away for as long as one attempt looks for the VM, but not for all attempts.
    let away = Fault::new(FaultKind::WmiAway).on_host("beta").times(5);
    fabric.lab.set_fault(away).await.expect("in force");
    fabric.lab.release(hold).await.expect("released");
    let job = fabric.operator.ended(&job.job_id).await;
    assert!(job.state.starts_with("completed") && job.host_clean, "{job:?}");
    let made = fabric.seen("silent").await;
    fabric.assert_disks_are(&made, &point).await;
    assert_eq!(made.enabled_state, 2, "{made:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_outlast_a_cluster_service_that_is_not_ready() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    for (class, code) in [
        ("MSCluster_DiskPartition", 0x8007_13D0),
        ("MSCluster_Node", 0x8007_13D1),
        ("MSCluster_Resource", 5925),
    ] {
        let fail_on = async |host| {
            let kind = FaultKind::ClusterFails { class: class.into(), code };
            fabric.lab.set_fault(Fault::new(kind).on_host(host).times(2)).await.expect("in force");
        };
        fail_on("alpha").await;
        let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
        fail_on("beta").await;
        let job = restored(&fabric, copy_to(&point, "beta", class)).await;
        assert!(job.state.starts_with("completed") && job.host_clean, "{job:?}");
        fabric.assert_disks_are(&fabric.seen(class).await, &point).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_planned_vm_that_cannot_be_removed_is_reported_with_its_files() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let before = files_of_restores(&fabric);
    for method in ["ModifySystemSettings", "DestroySystem"] {
        out_of_order(&fabric, method).await;
    }
    let job = restored(&fabric, copy_to(&point, "beta", "stuck")).await;
    assert!(job.state == "failed" && !job.host_clean, "something stays: {job:?}");
    let reported = job.warnings.join("\n");
    let planned = fabric.lab.state().await.expect("the lab").planned;
    assert_eq!(planned.len(), 1, "a VM in the making: {planned:?}");
    let kept: Vec<PathBuf> =
        files_of_restores(&fabric).into_iter().filter(|f| !before.contains(f)).collect();
    let definition = kept.iter().find(|f| f.extension().is_some_and(|it| it == "vmcx"));
    let folder = definition.and_then(|f| f.parent()?.parent()).expect("its files are there");
    assert!(reported.contains(&*folder.display().to_string()), "{}: {reported}", folder.display());
    fabric.lab.clear_faults().await.expect("cleared");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_could_not_be_set_aside_runs_again_and_what_it_lost_is_reported() {
    let fabric = Fabric::start(Plan { merge_wait: "2s", ..Plan::default() }).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    // A merge that is already under way is waited for while the VM runs.
    let checkpoint = fabric.lab.user_checkpoint(VM, "before the upgrade").await.expect("made");
    fabric.write(VM, MIB, 91).await;
    let stuck = fabric.lab.set_fault(Fault::new(FaultKind::StuckMerge).on_vm(VM)).await;
    let stuck = stuck.expect("in force");
    fabric.lab.delete_checkpoint(VM, checkpoint).await.expect("its merge begins");
    let job = restored(&fabric, in_place(&point)).await;
    assert!(job.reason.contains("merge") && job.reason.contains("are kept"), "{job:?}");
    let calls = fabric.lab.call_log(Some("alpha")).await.expect("a log");
    assert!(calls.iter().all(|call| call.method != "TakeOffline"), "it was not touched");
    let old = fabric.seen(VM).await;
    assert_eq!((old.owner.as_deref(), old.enabled_state), (Some("alpha"), 2), "{old:?}");
    fabric.lab.clear_fault(stuck).await.expect("cleared");

    // The old VM cannot be started again, and the job reports that.
    fabric.lab.wait(WaitFor::NoMerge { vm: VM.into() }, DEADLINE).await.expect("merged");
    for (method, code) in [("DestroyGroup", 5), ("BringOnline", 5018)] {
        let kind = FaultKind::MethodReturns { method: method.into(), code };
        fabric.lab.set_fault(Fault::new(kind)).await.expect("in force");
    }
    let job = restored(&fabric, in_place(&point)).await;
    assert!(job.warnings.join("\n").contains("is off; start it"), "{job:?}");
    assert_eq!(fabric.seen(VM).await.enabled_state, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_definition_a_point_reports_it_and_no_vm_is_replaced() {
    let fabric = Fabric::start(Plan::default()).await;
    let vm = fabric.vm(VM, "alpha", 16 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    // The old VM's definition is missing, so the VM could not be brought back.
    let definition = vm.folders[0]
        .join("Virtual Machines")
        .join(format!("{}.vmcx", vm.id.hyphenated().to_string().to_uppercase()));
    std::fs::remove_file(&definition).expect("it was there");
    let job = restored(&fabric, in_place(&point)).await;
    assert!(job.reason.contains(".vmcx") && job.host_clean, "{job:?}");
    let old = fabric.seen(VM).await;
    assert_eq!((old.owner.as_deref(), old.enabled_state), (Some("alpha"), 2), "{old:?}");
    let calls = fabric.lab.call_log(Some("alpha")).await.expect("a log");
    assert!(calls.iter().all(|c| c.method != "TakeOffline"), "it was not touched");

    // A checkpoint without a definition.
    let spec = HoldSpec {
        method: "CreateSnapshot".into(),
        vm: Some(VM.into()),
        host: None,
        when: When::After,
    };
    let hold = fabric.lab.hold(spec).await.expect("a hold");
    let job = fabric.operator.backup(VM, BackupKind::Full).await;
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("a checkpoint");
    let folder = vm.folders[0].join("Snapshots");
    for file in std::fs::read_dir(&folder).expect("the checkpoint's files").flatten() {
        if file.path().extension().is_some_and(|e| e == "vmcx") {
            std::fs::remove_file(file.path()).expect("removed");
        }
    }
    fabric.lab.release(hold).await.expect("released");
    let job = fabric.operator.done(&job.job_id).await;
    assert!(
        job.warnings.join("\n").contains("only the disks of this point can be restored"),
        "{job:?}"
    );
}

/// The definition contains a shared disk and a pass-through disk that the recovery point does not
/// hold.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disks_of_the_definition_that_the_point_does_not_hold_are_left_out_and_reported() {
    let fabric = Fabric::start(Plan::default()).await;
    let disks = vec![
        DiskSource::Shared { size: MIB },
        DiskSource::Empty { size: 16 * MIB, block_size: 0 },
        DiskSource::PassThrough,
    ];
    fabric.vm_with(VM, "alpha", disks).await;
    // The policy permits leaving out disks that cannot be captured.
    fabric.operator.group("others", &[VM], PolicyChanges::default()).await;
    fabric.write(VM, 2 * MIB, 95).await;
    fabric.lab.user_checkpoint(VM, "first").await.expect("made");
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    for with_checkpoints in [false, true] {
        let name = format!("copy {with_checkpoints}");
        let request = api::RestoreRequest { with_checkpoints, ..copy_to(&point, "beta", &name) };
        let job = restored(&fabric, request).await;
        assert!(job.state.starts_with("completed") && job.host_clean, "{job:?}");
        let reported = job.warnings.join("\n");
        let left_out =
            reported.lines().filter(|l| l.contains("it was taken out of the VM")).count();
        assert_eq!(left_out, 2, "{reported}");
        let copy = fabric.seen(&name).await;
        assert_eq!((copy.disks.len(), copy.enabled_state), (1, 2), "{copy:?}");
        // The missing disk was the second one.
        let (file, checkpoint) = (copy.disks[0].chain.last(), point.checkpoint_id.parse());
        let (file, checkpoint) = (file.expect("a file"), checkpoint.expect("a GUID"));
        let compared = fabric.lab.compare_disk(file, checkpoint, 1).await.expect("comparable");
        assert_eq!(compared, Comparison::Identical, "{copy:?}");
    }
}

/// Folders of VMs on the volumes.
fn folders(fabric: &Fabric) -> Vec<PathBuf> {
    let volumes = ["Volume1", "Volume2"].map(|volume| fabric.dir().join(volume));
    let entries = volumes.iter().filter_map(|volume| std::fs::read_dir(volume).ok()).flatten();
    let mut folders: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    folders.sort();
    folders
}

fn disk_is(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "vhdx")
}

async fn cancelled(fabric: &Fabric, job: &api::Job) -> api::Job {
    let done = fabric.operator.cli(&["job", "cancel", &job.job_id]);
    assert_eq!(done.code, Some(0), "{done:?}");
    fabric.operator.ended(&job.job_id).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_restore_leaves_no_files_and_the_vm_that_it_was_to_replace_runs() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    fabric.write(VM, 4 * MIB, 7).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let before = (folders(&fabric), files_of_restores(&fabric));
    let now = |fabric: &Fabric| (folders(fabric), files_of_restores(fabric));

    // Slow enough to be cancelled in the middle of a disk.
    fabric.restart_agent_with("beta", "[bandwidth]\nlimit = \"64 KiB\"").await;
    for agent_dies in [false, true] {
        let job = fabric.operator.restore(copy_to(&point, "beta", "copy")).await.expect("starts");
        eventually("a disk is written", async || {
            let job = fabric.operator.job(&job.job_id).await.map_err(|e| e.to_string())?;
            let files = files_of_restores(&fabric).len();
            // How much there is to read is known, for the time that is left.
            if job.phase == "writing disks" && files > before.1.len() + 2 && job.total_bytes > 0 {
                Ok(())
            } else {
                Err(format!("{files} files, {job:?}"))
            }
        })
        .await;
        if agent_dies {
            fabric.agent("beta").kill();
            let done = fabric.operator.cli(&["job", "cancel", &job.job_id]);
            assert_eq!(done.code, Some(0), "{done:?}");
            fabric.agent("beta").restart();
            fabric.agent("beta").ready().await;
        } else {
            cancelled(&fabric, &job).await;
        }
        let job = fabric.operator.ended(&job.job_id).await;
        assert!(job.state == "cancelled" && job.host_clean, "{job:?}");
        assert_eq!(now(&fabric), before, "the agent dies: {agent_dies}");
    }

    // A user put a disk of another VM beside those of the restore.
    let job = fabric.operator.restore(copy_to(&point, "beta", "copy")).await.expect("starts");
    let disks = eventually("a disk is written", async || {
        let files = files_of_restores(&fabric);
        let own = files.iter().find(|file| !before.1.contains(file) && disk_is(file));
        let folder = own.and_then(|file| file.parent()).map(Path::to_owned);
        folder.ok_or_else(|| format!("{files:?}"))
    })
    .await;
    let foreign = disks.join("of another vm.vhdx");
    std::fs::write(&foreign, b"all there is of it").expect("written");
    let job = cancelled(&fabric, &job).await;
    assert!(job.state == "cancelled" && job.host_clean, "{job:?}");
    assert!(job.warnings.join("").contains("did not write"), "{job:?}");
    let left = files_of_restores(&fabric);
    let left: Vec<_> = left.iter().filter(|file| !before.1.contains(file)).collect();
    assert_eq!(left, [&foreign]);
    std::fs::remove_dir_all(disks.parent().expect("a folder")).expect("removed");

    for (method, vm) in [("TakeOffline", None), ("DestroySystem", Some(VM.to_owned()))] {
        let host = Some("alpha".to_owned());
        let spec = HoldSpec { method: method.into(), vm, host, when: When::After };
        let hold = fabric.lab.hold(spec).await.expect("a hold");
        let job = fabric.operator.restore(in_place(&point)).await.expect("starts");
        fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it gets there");
        let cancel = fabric.operator.cli(&["job", "cancel", &job.job_id]);
        assert_eq!(cancel.code, Some(0), "{cancel:?}");
        let _ = fabric.lab.release(hold).await;
        let job = fabric.operator.ended(&job.job_id).await;
        assert!(job.state == "cancelled" && job.host_clean, "at {method}: {job:?}");
        let old = fabric.seen(VM).await;
        assert_eq!((old.owner.as_deref(), old.enabled_state), (Some("alpha"), 2), "at {method}");
        assert_eq!(now(&fabric), before, "at {method}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_does_not_fit_is_adapted_or_refused_early_or_keeps_its_disks() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let small = HostSetup { processors: Some(1), ..HostSetup::default() };
    fabric.lab.set_up_host("beta", small).await.expect("set up");
    let dry_run =
        || cli(&fabric, &["restore", "--vm", VM, "--name", "x", "--to-host", "beta", "--dry-run"]);
    let plan = dry_run();
    assert!(!plan.stdout.contains("obstacle") && plan.stdout.contains("2 processors"), "{plan:?}");
    let job = restored(&fabric, copy_to(&point, "beta", "small")).await;
    assert!(job.warnings.join("").contains("reduced to the 1"), "{job:?}");
    assert_eq!(fabric.seen("small").await.processors, 1);

    let before = disks_in(fabric.dir());
    let fault = out_of_order(&fabric, "ValidatePlannedSystem").await;
    let plan = dry_run();
    assert!(plan.stdout.contains("out of order"), "{plan:?}");
    let job = restored(&fabric, copy_to(&point, "beta", "early")).await;
    assert!(job.reason.contains("use another host") && job.host_clean, "{job:?}");
    fabric.lab.clear_fault(fault).await.expect("cleared");

    let job = restored(&fabric, copy_to(&point, "beta", &VM.to_uppercase())).await;
    assert!(job.reason.contains("exists on the cluster node"), "{job:?}");
    fabric.lab.set_fault(Fault::new(FaultKind::GrantsFail)).await.expect("in force");
    let job = restored(&fabric, in_place(&point)).await;
    assert!(job.reason.contains("The existing VM stays") && job.host_clean, "{job:?}");

    out_of_order(&fabric, "RealizePlannedSystem").await;
    let job = restored(&fabric, copy_to(&point, "beta", "late")).await;
    assert!(job.state == "failed" && job.warnings.join("").contains("New-VM"), "{job:?}");
    let kept = Vec::from_iter(disks_in(fabric.dir()).into_iter().filter(|it| !before.contains(it)));
    assert_eq!(kept.len(), 1, "{kept:?}");
    let checkpoint = point.checkpoint_id.parse().expect("a GUID");
    let compared = fabric.lab.compare_disk(&kept[0], checkpoint, 0).await.expect("comparable");
    assert_eq!(compared, Comparison::Identical);
    assert_eq!(fabric.lab.state().await.expect("the lab").planned, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pools_and_gpus_are_adapted_and_bulk_plans_and_saved_vms_are_tried() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let setup = VmSetup { gpu: true, pool: Some("Gold".into()), ..VmSetup::default() };
    fabric.lab.set_up_vm(VM, setup).await.expect("set up");
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.operator.group("shop", &[VM], PolicyChanges::default()).await;
    for method in ["ModifyResourceSettings", "RemoveResourceSettings", "RequestStateChange"] {
        let sporadic = FaultKind::MethodReturns { method: method.into(), code: 32768 };
        fabric.lab.set_fault(Fault::new(sporadic).times(2)).await.expect("in force");
    }
    for (host, is_adapted) in [("alpha", false), ("BETA", true)] {
        let line = format!("restore --group shop --name *-x --to-host {host} --dry-run");
        let plan = cli(&fabric, &Vec::from_iter(line.split(' ')));
        let job = restored(&fabric, copy_to(&point, host, host)).await;
        assert!(job.state.starts_with("completed"), "{job:?}");
        for report in [format!("{plan:?}"), job.warnings.join("")] {
            let named = ["GPU partition", "pool Gold"].map(|it| report.contains(it));
            assert_eq!(named, [is_adapted; 2], "{report}");
        }
    }

    fabric.lab.set_fault(Quirk::SavedVmKeepsDevices.into()).await.expect("in force");
    fabric.lab.save_vm(VM).await.expect("saved");
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let job = restored(&fabric, copy_to(&point, "alpha", "saved")).await;
    assert!(job.state.starts_with("completed"), "{job:?}");
    let before = files_of_restores(&fabric);
    out_of_order(&fabric, "ValidatePlannedSystem").await;
    let job = restored(&fabric, copy_to(&point, "alpha", "early")).await;
    assert!(job.reason.contains("out of order") && job.host_clean, "{job:?}");
    assert_eq!(files_of_restores(&fabric), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_export_leaves_no_disk_and_can_be_repeated() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    refused(&fabric, &["export", "--vm", VM, "--to", "-"], "restore --to -");
    for (how, below) in [("--format=raw", ""), ("--with-checkpoints", "Virtual Hard Disks")] {
        let folder = fabric.dir().join(format!("out{how}"));
        let export = ["export", "--vm", VM, how, "--to", text(&folder)];
        let killed = std::process::Command::new("sh")
            .args(["-c", r#"ulimit -c 0; ulimit -f 64; exec "$0" "$@""#])
            .arg(outrider_tests::binary::outrider())
            .args(export)
            .envs(fabric.operator.environment())
            .status();
        assert!(!killed.expect("it runs").success());
        let are_files = || {
            let entries = std::fs::read_dir(folder.join(below)).expect("a folder").flatten();
            Vec::from_iter(entries.map(|it| it.path().is_file()))
        };
        assert!(!are_files().contains(&true));
        done(&fabric, &export);
        refused(&fabric, &export, "exists");
        assert_eq!(are_files(), [true]);
    }
}
