//! Recovery points in a folder: a removable disk and the recovery kit suffice when everything else is
//! gone.

use std::path::{Path, PathBuf};
use std::process::Command;

use outrider_api::BackupKind;
use outrider_lab::Comparison;
use outrider_tests::command::text;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::{Outcome, run};
use outrider_tests::{Fabric, Plan};

const VM: &str = "ledger";

fn good(outcome: Outcome) -> Outcome {
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    outcome
}

/// Damages a record in the middle of the largest segment.
pub(crate) fn damage(dir: &Path) {
    let segments = std::fs::read_dir(dir.join("data/segments")).expect("segments").flatten();
    let size = |path: &PathBuf| path.metadata().map_or(0, |m| m.len());
    let segment = segments.map(|entry| entry.path()).max_by_key(size).expect("one");
    let mut bytes = std::fs::read(&segment).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle..middle + 64].fill(0xaa);
    std::fs::write(&segment, bytes).expect("written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removable_disk_and_the_recovery_kit_bring_a_vm_back_when_all_else_is_gone() {
    if !outrider_prerequisites::have(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let kit = fabric.recovery_kit().await;
    fabric.vm(VM, "alpha", 64 * MIB).await;
    fabric.write(VM, 24 * MIB, 5).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    let dir = fabric.dir().join("removable disk");
    let copy = |more: &[&str]| {
        let all = [&["point", "copy", "--json", "--vm", VM, "--to", text(&dir)], more].concat();
        good(fabric.operator.cli(&all)).json()["points"][0].clone()
    };
    let first = copy(&[])["copied_bytes"].as_u64().expect("a number");
    assert!(first > 0);
    fabric.write(VM, MIB, 6).await;
    let last = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    let second = copy(&[]);
    assert_eq!(second["point_id"], last.point_id.as_str());
    let changed = second["copied_bytes"].as_u64().expect("a number");
    assert!((1..first / 2).contains(&changed), "only what has changed: {changed} of {first}");
    assert_eq!(copy(&[])["copied_bytes"], 0, "it is complete");
    damage(&dir);
    assert_ne!(copy(&["--check"])["copied_bytes"], 0, "what is damaged is copied again");

    for process in fabric.coordinators.iter_mut().chain(&mut fabric.storage) {
        process.kill();
    }
    let from = ["--offline", "--kit", text(&kit), "--from", text(&dir)];
    let ask = |args: &[&str]| good(run(&[args, &from].concat(), &[]));
    let listed = ask(&["point", "list", "--json"]).json();
    assert_eq!(listed["points"].as_array().map(Vec::len), Some(2), "{listed}");
    let to = fabric.dir().join("restored");
    let restored = ask(&["restore", "--json", "--vm", VM, "--to", text(&to)]).json();
    let file = PathBuf::from(restored["files"][0].as_str().expect("a file"));
    let checkpoint = last.checkpoint_id.parse().expect("a GUID");
    let compared = fabric.lab.compare_disk(&file, checkpoint, 0).await.expect("compared");
    assert_eq!(compared, Comparison::Identical);

    // The same disk for other hypervisors.
    for format in ["raw", "qcow2", "vmdk", "vhd"] {
        let to = fabric.dir().join(format);
        let export = ["export", "--json", "--format", format, "--point", &last.point_id, "--to"];
        let exported = ask(&[&export[..], &[text(&to)]].concat()).json();
        let exported = exported["files"][0].as_str().expect("a file").to_owned();
        // QEMU calls VHDs "vpc".
        let format = if format == "vhd" { "vpc" } else { format };
        let compare = Command::new("qemu-img")
            .args(["compare", "-f", format, "-F", "vhdx", &exported, text(&file)])
            .output();
        let compared = compare.expect("qemu-img");
        assert!(compared.status.success(), "{format}: {compared:?}");
    }

    let missing = fabric.dir().join("another folder");
    let refused = [&["point", "list"], &from[..4], &[text(&missing)]].concat();
    let refused = run(&refused, &[]);
    assert_eq!(refused.code, Some(3), "{refused:?}");
    assert!(
        refused.stderr.contains("holds no recovery points") && !missing.exists(),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_reports_when_it_is_new_and_outlasts_stray_files_and_wrong_clocks() {
    let mut fabric = Fabric::start(Plan::default()).await;
    let kit = fabric.recovery_kit().await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let dir = fabric.dir().join("mount point");
    std::fs::create_dir(&dir).expect("a folder");
    let copy = |more: &[&str]| {
        let all = [&["point", "copy", "--json", "--vm", VM, "--to", text(&dir)], more].concat();
        fabric.operator.cli(&all)
    };
    assert_eq!(copy(&["--existing"]).code, Some(3));
    let below = dir.join("copies");
    let unmounted = fabric.operator.cli(&["point", "copy", "--vm", VM, "--to", text(&below)]);
    assert!(
        unmounted.code == Some(3) && unmounted.stderr.contains("--allow-local"),
        "{unmounted:?}"
    );
    assert_eq!(std::fs::read_dir(&dir).expect("there").count(), 0, "nothing was begun");
    let begun = good(copy(&[]));
    assert!(begun.json()["new_folder"] == true && begun.stderr.contains("new folder"), "{begun:?}");

    // A stored file can have been written under a clock that was ahead.
    let entry = dir.join(format!("points/{}.json", first.point_id));
    let mut old: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&entry).expect("there")).expect("JSON");
    old["taken_unix_ms"] = (first.taken_unix_ms * 2).into();
    assert!(old.as_object_mut().and_then(|old| old.remove("commit_number")).is_some());
    std::fs::write(&entry, old.to_string()).expect("written");
    let last = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    assert_eq!(good(copy(&["--existing"])).json()["new_folder"], false);
    let restore = |to: &str| {
        let to = fabric.dir().join(to);
        let from = ["--offline", "--kit", text(&kit), "--from", text(&dir), "--to", text(&to)];
        let restored = good(run(&[&["restore", "--vm", VM], &from[..]].concat(), &[]));
        let said = format!("using recovery point {}", last.point_id);
        assert!(restored.stderr.contains(&said), "{restored:?}");
        restored.stderr
    };
    restore("latest");

    std::fs::write(&entry, "").expect("emptied");
    std::fs::create_dir(dir.join("points/folder.json")).expect("made");
    for stray in ["points/._a.json", "data/segments/Thumbs.db", "data/.DS_Store"] {
        std::fs::write(dir.join(stray), [0xff; 9]).expect("written");
    }
    std::fs::write(dir.join(format!("points/{}.json", last.point_id)), "").expect("emptied");
    assert!(restore("despite").contains("its other copy is used"));

    // Without its spare, nothing says that the point is the older one.
    std::fs::write(entry.with_extension("spare.json"), "").expect("emptied");
    let to = fabric.dir().join("refused");
    let from = ["--kit", text(&kit), "--from", text(&dir), "--to", text(&to)];
    let refused = run(&[&["restore", "--vm", VM], &from[..]].concat(), &[]);
    assert_eq!(refused.code, Some(3), "{refused:?}");
    assert!(refused.stderr.contains(&format!("{} is left out", first.point_id)), "{refused:?}");
    assert!(refused.stderr.contains(&format!("--point {}", last.point_id)), "{refused:?}");
    for (flag, value, code) in [("--vm", VM, 1), ("--point", last.point_id.as_str(), 0)] {
        let imported = fabric.operator.cli(&["point", "import", "--from", text(&dir), flag, value]);
        assert_eq!(imported.code, Some(code), "{imported:?}");
    }
    good(copy(&["--check"]));
    assert!(!restore("repaired").contains("cannot be read"));
}
