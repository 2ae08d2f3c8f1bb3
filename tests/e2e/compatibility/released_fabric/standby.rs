//! The standby in an archive: its files, and its record on the host `beta`.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use outrider_api::BackupKind;
use outrider_tests::{Fabric, eventually};
use serde_json::{Map, Value, json};

use super::cli;

/// The `state_dir` of the standby's host, in the fabric's folder.
pub(super) const STATE_DIR: &str = "identities/node-beta/state";

/// Returns the standby's folder within the fabric's, and what [`relocate`] needs.
pub(super) fn describe(dir: &Path) -> (PathBuf, Value) {
    let record = std::fs::read(record_file(dir)).expect("a record");
    let record: Value = serde_json::from_slice(&record).expect("JSON");
    let folder = Path::new(record["folder"].as_str().expect("a folder"));
    let relative = |path: &Path| path.strip_prefix(dir).expect("in the fabric").to_owned();

    let mut modified_ns = Map::new();
    for disk in std::fs::read_dir(folder.join("Virtual Hard Disks")).expect("its disks") {
        let path = disk.expect("an entry").path();
        let modified = path.metadata().and_then(|file| file.modified()).expect("a time");
        let nanos = modified.duration_since(UNIX_EPOCH).expect("a time").as_nanos();
        modified_ns.insert(relative(&path).display().to_string(), json!(nanos));
    }

    let point = &record["contents"]["point"];
    (relative(folder), json!({"point": point, "recorded_in": dir, "modified_ns": modified_ns}))
}

/// Undoes what an archive changes: the path of the fabric's folder, and the exact times by which
/// the agent notices a change from outside.
pub(super) fn relocate(recorded: &Value, dir: &Path) {
    let file = record_file(dir);
    let old_dir = recorded["recorded_in"].as_str().expect("a path");
    let record = std::fs::read_to_string(&file).expect("a record");
    std::fs::write(file, record.replace(old_dir, &dir.display().to_string())).expect("written");

    for (path, nanos) in recorded["modified_ns"].as_object().expect("files") {
        let time = UNIX_EPOCH + Duration::from_nanos(nanos.as_u64().expect("a time"));
        let file = File::options().write(true).open(dir.join(path)).expect("a standby's file");
        file.set_modified(time).expect("set");
    }
}

/// The standby starts with the disks that the release gave it, and is then backed up.
pub(super) async fn assert_fails_over(fabric: &Fabric, expected_disks: &Value) {
    eventually("the standby is ready", async || {
        let standby = cli(fabric, "standby list")["standbys"][0].take();
        if standby["state"] == "ready" { Ok(()) } else { Err(standby.to_string()) }
    })
    .await;

    // The simulated cluster is new and lacks the original, whose last report says that it runs.
    cli(fabric, "standby failover --vm erp --unplanned --force");
    let vm = fabric.seen("erp").await;
    assert_eq!((vm.host.as_str(), vm.enabled_state), ("beta", 2), "{vm:?}");

    let point = fabric.operator.backed_up("erp", BackupKind::Incremental).await;
    fabric.assert_exports_exactly(&point).await;
    assert_eq!(super::exported(fabric, &point.point_id, ""), *expected_disks);
}

fn record_file(dir: &Path) -> PathBuf {
    // In the archive of 0.3.0, the record is in the host's `scratch_dir`.
    let folders = [STATE_DIR, "node-beta"].map(|folder| dir.join(folder).join("standbys"));
    let entries = folders.iter().flat_map(std::fs::read_dir).flatten();
    let mut paths = entries.map(|entry| entry.expect("an entry").path());
    paths.find(|path| path.extension().is_some_and(|kind| kind == "json")).expect("a record")
}
