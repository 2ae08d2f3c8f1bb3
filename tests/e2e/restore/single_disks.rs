//! Disks one by one: excluded from backups, kept by restores in place, exported, restored and attached.

use std::path::Path;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{Comparison, DiskSource};
use outrider_settings::policy::PolicyChanges;
use outrider_tests::command::{cli, done, refused};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{in_place, report};
use outrider_tests::{Fabric, Plan, eventually};

const VM: &str = "ledger";

async fn assert_is_second_disk(fabric: &Fabric, file: &Path, point: &api::RecoveryPoint) {
    let compared = fabric.lab.compare_disk(file, point.checkpoint_id.parse().expect("a GUID"), 1);
    assert_eq!(compared.await.expect("comparable"), Comparison::Identical);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_excluded_disk_raises_nothing_survives_restores_and_comes_back_from_an_older_point() {
    let fabric = Fabric::start(Plan::default()).await;
    let disk = || DiskSource::Empty { size: 8 * MIB, block_size: 1 << 20 };
    let scratch = fabric.vm_with(VM, "alpha", vec![disk(), disk()]).await.disks[1].chain[0].clone();
    fabric.operator.group("nightly", &[VM], PolicyChanges::default()).await;
    fabric.write(VM, 4 * MIB, 1).await;
    let whole = fabric.operator.backed_up(VM, BackupKind::Full).await;

    // If a merge also ends during the agent's second read, a disk lacks its id until the next one.
    let exclude = async |disk| {
        eventually("the disks have ids", async || {
            let outcome = cli(&fabric, &["vm", "exclude-disk", VM, disk, "--json"]);
            if outcome.stderr.contains("it has no id") { Err(outcome.stderr) } else { Ok(outcome) }
        })
        .await
    };
    let first = exclude("2").await;
    assert_eq!(first.code, Some(0), "{first:?}");
    let shown = first.json();
    assert_eq!(shown["vm"]["excluded_disks"][0]["disk_id"], whole.disks[1].disk_id.as_str());
    let last = exclude("1").await;
    assert!(last.code != Some(0) && last.stderr.contains("no disk would be left"), "{last:?}");
    fabric.write(VM, 4 * MIB, 2).await;
    let job = fabric.operator.backup(VM, BackupKind::Incremental).await;
    let job = fabric.operator.done(&job.job_id).await;
    assert_eq!((job.state.as_str(), &job.warnings), ("completed", &Vec::new()), "nothing is held");
    let partial = fabric.operator.point(VM, &job.point_id).await;
    assert_eq!((&partial.disks[..], &partial.excluded_disks[..]), whole.disks.split_at(1));
    assert_eq!(partial.omitted_disks, []);

    // The older point gives the disk back: to this machine, and to the running VM of another host.
    let to = fabric.dir().join("one-disk").display().to_string();
    let files = done(&fabric, &["export", "--point", &whole.point_id, "--disk", "2", "--to", &to]);
    let [file] = files["files"].as_array().expect("files").as_slice() else { panic!("{files}") };
    assert_is_second_disk(&fabric, Path::new(file.as_str().expect("a path")), &whole).await;
    fabric.vm("helper", "beta", 8 * MIB).await;
    let id = &whole.disks[1].disk_id;
    refused(
        &fabric,
        &["disk", "restore", "--vm", VM, "--disk", id, "--attach-to", "helper"],
        "does not name exactly one disk",
    );
    done(
        &fabric,
        &[
            "disk",
            "restore",
            "--point",
            &whole.point_id,
            "--disk",
            id,
            "--attach-to",
            "helper",
            "--wait",
        ],
    );
    let attached = fabric.seen("helper").await.disks[1].chain[0].clone();
    assert_is_second_disk(&fabric, &attached, &whole).await;
    assert_eq!(std::fs::read_dir(attached.parent().expect("a folder")).expect("there").count(), 1);

    // In place, the VM keeps its excluded disk, also under a new GUID.
    let content = std::fs::read(&scratch).expect("there");
    let reported =
        report(&fabric, api::RestoreRequest { new_guid: true, ..in_place(&partial) }).await;
    assert_eq!(fabric.seen(VM).await.disks[1].chain, std::slice::from_ref(&scratch), "{reported}");
    // A point that holds an old state of the disk replaces it, but its file has no backup and stays.
    let replace = fabric.seen(VM).await.id.to_string();
    eventually("the new VM is placed", async || {
        let vm = fabric.operator.vm(&replace).await.map_err(|e| e.to_string())?;
        (!vm.host.is_empty()).then_some(()).ok_or(format!("{vm:?}"))
    })
    .await;
    let reported =
        report(&fabric, api::RestoreRequest { replace, new_guid: true, ..in_place(&whole) }).await;
    fabric.assert_disks_are(&fabric.seen(VM).await, &whole).await;
    assert!(std::fs::read(&scratch).expect("kept") == content, "{reported}");
}
