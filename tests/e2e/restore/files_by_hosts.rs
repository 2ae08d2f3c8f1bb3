//! Hosts restore files into a running VM or into a folder of their own.

use std::path::{Path, PathBuf};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{HoldSpec, VmShape, WaitFor, When};
use outrider_settings::policy::PolicyChanges;
use outrider_tests::operator::Outcome;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan};

use crate::backup::page_files::{guest_disk, have_tools, make, noise};

const FSTAB: &[u8] = b"/swap.img none swap sw 0 0\n";

async fn backed_up(plan: Plan) -> Fabric {
    let (dir, fabric) = (tempfile::tempdir().expect("a folder"), Fabric::start(plan).await);
    make(&fabric, "web", guest_disk(dir.path(), false)).await;
    let policy = PolicyChanges { skip_page_files: Some(true), ..Default::default() };
    fabric.operator.group("g", &["web"], policy).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    fabric
}

fn restore(fabric: &Fabric, args: &[&str], code: i32, says: &str) -> Outcome {
    let args = [&["files", "restore", "--vm", "web"], args].concat();
    let ran = tokio::task::block_in_place(|| fabric.operator.cli(&args));
    assert!(
        ran.code == Some(code) && (ran.stdout.contains(says) || ran.stderr.contains(says)),
        "{says}: {ran:?}"
    );
    ran
}

/// Turns the VM's file service on, and returns where the simulated guest keeps what it receives.
async fn guest(fabric: &Fabric) -> PathBuf {
    let on = VmShape { guest_service: Some((2, [2, 2])), ..VmShape::default() };
    fabric.lab.shape_vm("web", on).await.expect("shaped");
    fabric.dir().join("Volume1/guests").join(fabric.seen("web").await.id.to_string())
}

/// A file in the only folder below `parent`.
fn restored(parent: &Path, path: &str) -> Vec<u8> {
    let all: Vec<_> = std::fs::read_dir(parent).expect("the parent").flatten().collect();
    assert_eq!(all.len(), 1, "{all:?}");
    std::fs::read(all[0].path().join(path)).expect(path)
}

/// Restores files both ways with the agent of `alpha`.
pub(crate) async fn both_ways(plan: Plan) -> Fabric {
    let fabric = backed_up(plan).await;
    let into = ["/etc", r"C:\data.bin", "--into-vm", "--to"];
    restore(&fabric, &[&into[..], &["/root"]].concat(), 1, "Enable-VMIntegrationService");
    let guest = guest(&fabric).await;
    for (to, parent) in [("/root", "root"), (r"C:\Benutzer\Jörg & <Co>", "Benutzer/Jörg & <Co>")]
    {
        restore(&fabric, &[&into[..], &[to]].concat(), 0, to);
        assert_eq!(restored(&guest.join(parent), "etc/fstab"), FSTAB);
        assert!(restored(&guest.join(parent), "data.bin") == noise(2, 3_000_000));
    }
    let dir = tempfile::tempdir().expect("a folder");
    let to = dir.path().to_str().expect("text");
    let args = ["pagefile.sys", "/other", "--to-host", "alpha", "--to", to];
    restore(&fabric, &args, 1, "1 could not be restored; the first is /pagefile.sys");
    assert!(restored(dir.path(), "other") == noise(4, 1 << 20));
    fabric
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_arrive_in_a_new_folder_and_what_cannot_is_named() {
    if !have_tools() {
        return;
    }
    let mut fabric = both_ways(Plan::default()).await;
    let absent = fabric.dir().join("absent").display().to_string();
    for (args, code, says) in [
        (&["/absent", "--into-vm", "--to", "/root"][..], 1, "on none of the volumes"),
        (&["/names", "--into-vm", "--to", "/opt"], 1, "and 6 could not be restored"),
        (&["/etc", "--into-vm", "--to", "here"], 1, "is relative"),
        (&["/etc", "--into-vm", "--to", "/", "--overwrite"], 2, "cannot be used with"),
        (&["/etc", "--into-vm", "--zip", "-"], 2, "cannot be used with"),
        (&["/etc", "--to-host", "gamma", "--to", &absent], 3, "gamma"),
        (&["/etc", "--to-host", "beta", "--to", &absent], 1, "a folder that exists"),
    ] {
        restore(&fabric, args, code, says);
    }
    assert_eq!(restored(&guest(&fabric).await.join("opt"), "names/plain"), b"plain");
    let point = fabric.operator.points("web").await.remove(0);
    assert_eq!(point.verified, [], "a few files do not prove that the VM can be restored");
    assert!(fabric.operator.cli(&["audit"]).stdout.contains("restore files"));

    #[cfg(target_os = "linux")]
    if outrider_tests::browser::is_there() {
        let place = crate::console::http::console(&mut fabric, 0).await;
        let password = crate::console::http::user(&fabric, "ann", "restore-operator").await;
        crate::console::browser::restore_fstab(place, "ann", &password, "web").await;
        fabric.operator.done(&fabric.operator.jobs("web").await[0].job_id).await;
        assert_eq!(restored(&guest(&fabric).await.join("srv"), "fstab"), FSTAB);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_agent_leaves_no_file_on_its_host_whether_the_job_continues_or_is_cancelled() {
    if !have_tools() {
        return;
    }
    let mut fabric = backed_up(Plan::default()).await;
    let guest = guest(&fabric).await;
    for cancelled in [true, false] {
        let spec = HoldSpec {
            method: "CopyFilesToGuest".into(),
            vm: None,
            host: None,
            when: When::Before,
        };
        let hold = fabric.lab.hold(spec).await.expect("a hold");
        let request = api::FileRestoreRequest {
            vm: "web".into(),
            paths: vec!["/etc".into()],
            folder: "/root".into(),
            ..Default::default()
        };
        let started = fabric.operator.call(api::file_calls::restore_into_vm(), &request).await;
        let job = started.expect("started").job.job_id;
        fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it copies");
        fabric.agent("alpha").kill();
        let staging = fabric.dir().join(format!("node-alpha/files-{job}"));
        assert!(staging.exists());
        if cancelled {
            fabric.operator.cancel(&job).await.expect("cancelled");
        }
        fabric.agent("alpha").restart();
        let job = fabric.operator.ended(&job).await;
        assert!(job.host_clean && job.data_safe != cancelled && !staging.exists(), "{job:?}");
    }
    assert_eq!(restored(&guest.join("root"), "etc/fstab"), FSTAB);
}
