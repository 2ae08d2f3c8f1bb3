//! Finds a file of which neither the path nor the time of its deletion is known.

use std::path::{Path, PathBuf};

use outrider_api::BackupKind;
use outrider_lab::DiskSource;
use outrider_tests::command::{cli, done, text};
use outrider_tests::{Fabric, Plan};
use serde_json::{Value, json};

use crate::backup::page_files::{as_vhdx, have_tools, make, run};

/// A disk with these files, each of which holds its path.
fn disk_with(dir: &Path, files: &[&str]) -> PathBuf {
    let dir = tempfile::tempdir_in(dir).expect("a folder").keep();
    let root = dir.join("root");
    for file in files {
        let path = root.join(file);
        std::fs::create_dir_all(path.parent().expect("below the root")).expect("a folder");
        std::fs::write(path, file).expect("written");
    }

    let image = dir.join("ext4");
    run("mke2fs", &["-q", "-t", "ext4", "-d", text(&root), text(&image), "8M"]);
    as_vhdx(&dir, &std::fs::read(image).expect("just made"))
}

fn points_by_path(answer: &Value) -> Value {
    let found = answer["found"].as_array().expect("a list").iter();
    found.map(|one| (one["path"].as_str().expect("a path"), one["point_id"].clone())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_file_is_found_once_with_the_last_point_that_has_it() {
    if !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let kit = fabric.recovery_kit().await;
    let files = ["budget-now.txt", "finance/budget-2026.txt", "finance/budget-2025.txt"];
    make(&fabric, "web", disk_with(fabric.dir(), &files)).await;

    let mut points = vec![fabric.operator.backed_up("web", BackupKind::Full).await.point_id];
    for remaining in [&files[..2], &files[..1]] {
        let disk = DiskSource::CopyOf(disk_with(fabric.dir(), remaining));
        fabric.lab.replace_disk("web", 0, disk).await.expect("replaced");
        points.push(fabric.operator.backed_up("web", BackupKind::Full).await.point_id);
    }

    let find =
        |more: &[&'static str]| [&["files", "find", "--vm", "web", "--all-points"], more].concat();
    let expected = json!({
        "/budget-now.txt": points[2],
        "/finance/budget-2026.txt": points[1],
        "/finance/budget-2025.txt": points[0],
    });
    let everywhere = done(&fabric, &find(&["budget"]));
    assert_eq!(points_by_path(&everywhere), expected);
    assert_eq!(everywhere["found"].as_array().map(Vec::len), Some(3));

    let in_deleted_folder = cli(&fabric, &find(&["/finance/*2025*"]));
    assert_eq!(in_deleted_folder.code, Some(0), "{in_deleted_folder:?}");
    let heading = format!("last in point {}", points[0]);
    assert!(in_deleted_folder.stdout.starts_with(&heading), "{in_deleted_folder:?}");

    let missed = cli(&fabric, &find(&["invoice"]));
    assert!(missed.stderr.contains("All recovery points were searched"), "{missed:?}");

    let unreadable = cli(&fabric, &find(&["budget", "--disk", "7"]));
    assert_eq!(unreadable.code, Some(1), "{unreadable:?}");
    assert_eq!(unreadable.stderr.matches("was not searched").count(), 3, "{unreadable:?}");
    assert!(unreadable.stderr.contains("remove the cause and search again"), "{unreadable:?}");
    assert!(!unreadable.stderr.contains("were searched"), "{unreadable:?}");

    fabric.coordinators[0].kill();
    let offline = [&find(&["budget"])[..], &["--offline", "--kit", text(&kit)]].concat();
    assert_eq!(points_by_path(&done(&fabric, &offline)), expected);
}
