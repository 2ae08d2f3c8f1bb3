//! The files that a restore has to leave are listed, and are deleted only on request.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{HoldSpec, MigrationKind, WaitFor, When};
use outrider_tests::command::{cli, done};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{OldFile, cancel_on, files_of_restores, in_place, report};
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan};
use serde_json::Value;

const VM: &str = "ledger";

/// The files that `host orphans` lists for a job.
fn listed_files(fabric: &Fabric, job: &str) -> Vec<Value> {
    let answer = cli(fabric, &["host", "orphans", "--json"]).json();
    let orphans = answer["orphans"].as_array().expect("a list").iter();

    let of_job = orphans.filter(|orphan| orphan["id"] == job);
    of_job.flat_map(|orphan| orphan["chain"].as_array().expect("files").clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_disks_of_a_replaced_vm_are_listed_until_an_operator_discards_them() {
    let fabric = Fabric::start(Plan::default()).await;
    let vm = fabric.vm(VM, "alpha", 4 * MIB).await;
    let old_disk = OldFile::at(&vm.disks[0].chain[0]);
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    let spec =
        HoldSpec { method: "RealizePlannedSystem".into(), vm: None, host: None, when: When::After };
    let hold = fabric.lab.hold(spec).await.expect("a hold");
    let job = fabric.operator.restore(in_place(&point)).await.expect("starts").job_id;
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("the new VM exists");
    cancel_on(&fabric.agents[0], &fabric.operator, &job).await;
    fabric.lab.release(hold).await.expect("released");
    fabric.operator.ended(&job).await;

    // The leader has the other files of a cancelled job discarded after a survey, and must spare these.
    assert!(!listed_files(&fabric, &job).is_empty());
    assert!(!listed_files(&fabric, &job).is_empty() && !old_disk.is_deleted());

    // The next restore knows the disk of the cancelled one, and so leaves no third set of disks.
    let second_disk = OldFile::at(old_disk.path());
    report(&fabric, api::RestoreRequest { power_on: true, ..in_place(&point) }).await;
    assert!(second_disk.is_deleted() && !old_disk.is_deleted());

    done(&fabric, &["host", "discard-disks", &job]);
    assert!(listed_files(&fabric, &job).is_empty());
    let mut disks = files_of_restores(&fabric);
    disks.retain(|file| file.extension().is_some_and(|extension| extension == "vhdx"));
    assert_eq!(disks, [old_disk.path()]);
    fabric.assert_disks_are(&fabric.seen(VM).await, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_disk_that_could_not_be_attached_is_named_and_listed() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    let files_before = files_of_restores(&fabric);

    // The VM leaves after the disk is complete, so the later attempts do not find it.
    let spec =
        HoldSpec { method: "AddResourceSettings".into(), vm: None, host: None, when: When::Before };
    let hold = fabric.lab.hold(spec).await.expect("a hold");
    let started = done(&fabric, &["disk", "restore", "--vm", VM, "--disk", "1", "--attach-to", VM]);
    let job = started["jobs"][0]["job_id"].as_str().expect("a job");
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("the disk is complete");
    fabric.lab.migrate(VM, "beta", MigrationKind::Live).await.expect("migrated");
    fabric.lab.release(hold).await.expect("released");

    let ended = fabric.operator.ended(job).await;
    let [file] = &listed_files(&fabric, job)[..] else { panic!("one file is listed: {ended:?}") };
    assert!(
        !ended.host_clean && ended.warnings.concat().contains(file.as_str().expect("a path")),
        "{ended:?}"
    );

    done(&fabric, &["host", "discard-disks", job]);
    assert_eq!(files_of_restores(&fabric), files_before);
}
