//! Which files a restore in place deletes on Hyper-V.

use std::path::PathBuf;

use outrider_api::BackupKind;
use outrider_lab::DiskSource;
use outrider_tests::command::{cli, done};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{OldFile, files_of_restores, in_place, report};
use outrider_tests::{Fabric, Plan};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_with_the_path_and_id_of_a_disk_stays_and_no_file_goes_unannounced() {
    let fabric = Fabric::start(Plan::default()).await;
    let disk = || DiskSource::Empty { size: 4 * MIB, block_size: 1 << 20 };
    let vm = fabric.vm_with("web", "alpha", vec![disk(), disk()]).await;
    let [own, exchanged] = [0, 1].map(|index| vm.disks[index].chain[0].clone());
    let point = fabric.operator.backed_up("web", BackupKind::Full).await;
    fabric.lab.user_checkpoint(&vm.id.to_string(), "later").await.expect("made");
    let copy = exchanged.with_extension("copy");
    std::fs::copy(&exchanged, &copy)
        .and_then(|_| std::fs::rename(&copy, &exchanged))
        .expect("exchanged");

    let arguments = ["restore", "--vm", "web", "--overwrite", "--keep-guid", "--dry-run"];
    let text = cli(&fabric, &arguments).stdout;
    assert!(text.contains(&format!("delete    {}", own.display())), "{text}");
    let effects = done(&fabric, &arguments)["plan"]["effects"].clone();
    let of_many =
        done(&fabric, &[&arguments[..], &["--to-host", "alpha", "--to-host", "beta"]].concat());
    assert_eq!(of_many["plan"]["restores"][0]["effects"], effects);
    let files =
        effects["files"].as_array().expect("files").iter().filter(|file| file["action"] != "keep");
    let mut announced: Vec<PathBuf> =
        files.map(|file| file["path"].as_str().expect("a path").into()).collect();
    announced.retain(|file| !file.is_dir());
    announced.sort();

    let old_files = Vec::from_iter(files_of_restores(&fabric).into_iter().map(OldFile::at));
    let notes = report(&fabric, in_place(&point)).await;
    // Hyper-V itself may merge the checkpoint's file into the disk that stays.
    let child_prefix = format!("{}_", exchanged.with_extension("").display());
    let is_merged = |file: &OldFile| file.path().to_string_lossy().starts_with(&child_prefix);
    let deleted_files = old_files.iter().filter(|file| file.is_deleted() && !is_merged(file));
    assert_eq!(Vec::from_iter(deleted_files.map(OldFile::path)), announced);
    assert!(announced.contains(&own) && !announced.contains(&exchanged), "{notes}");
    assert!(notes.contains(&format!("{} was kept", exchanged.display())), "{notes}");
}
