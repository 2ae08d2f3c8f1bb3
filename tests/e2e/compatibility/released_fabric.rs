//! The data that a release left behind opens: from its data folders, by `coordinator recover`, from
//! the folder of its storage node alone, and from its folder of points. The fabric then backs up,
//! copies to its target, and fails over to its standby.
//!
//! An archive in `tests/golden/VERSION` holds no certificate. Each run issues new ones under a new
//! CA, so the archive does not expire.

mod recording;
mod standby;

use std::fs::File;
use std::path::Path;

use outrider_api::BackupKind;
use outrider_process::secret::kek::load_kek;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};
use serde_json::Value;

use super::interfaces::pins;

/// Keys whose values depend on the time of the call or on the wording of a release.
const VOLATILE: [&str; 3] = ["reasons", "next_run_unix_ms", "words"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_50ea187_with_its_log_in_sled_opens() {
    assert_opens("0.1.0/fabric-50ea187.tar.zst").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_3a40f23_keeps_its_points_and_all_that_operators_decided() {
    assert_opens("0.1.0/fabric.tar.zst").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_0_2_0_with_a_snapshot_and_a_target_opens() {
    assert_opens("0.2.0/fabric.tar.zst").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_0_3_0_with_a_target_and_a_standby_opens() {
    assert_opens("0.3.0/fabric.tar.zst").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_0_4_0_with_a_snapshot_a_target_and_a_standby_opens() {
    assert_opens("0.4.0/fabric.tar.zst").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_b3332a0d_keeps_its_points_and_all_that_operators_decided() {
    assert_opens("0.5.0/fabric.tar.zst").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_0_5_0_with_a_target_and_a_standby_opens() {
    assert_opens("0.5.0/fabric-be50d754.tar.zst").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_0_6_0_keeps_its_points_and_all_that_operators_decided() {
    assert_opens("0.6.0/fabric.tar.zst").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_0_6_0_with_a_snapshot_a_target_and_a_standby_opens() {
    assert_opens("0.6.0/fabric-d5e627b4.tar.zst").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_0_7_0_with_a_target_and_a_standby_opens() {
    assert_opens("0.7.0/fabric.tar.zst").await;
}

async fn assert_opens(archive: &str) {
    let (fabric, expected) = reopen(archive).await;
    assert_as_recorded(&fabric, &expected);
    assert_backs_up(&fabric).await;
    if let Some(target) = expected["target"].as_str() {
        assert_copies(&fabric, target);
    }
    if let Some(point) = expected["standby"]["point"].as_str() {
        standby::assert_fails_over(&fabric, &expected["disks"][point]).await;
    }
    drop(fabric);

    // The first release wrote neither state backups nor folders of points.
    if let Some(point) = expected["copied"].as_str() {
        assert_recovers(archive, point).await;
    }
}

fn plan() -> Plan {
    let coordinator_settings =
        "[retention]\ndelete_delay = \"36500days\"\n[state_backups]\nevery = \"1s\"\n".to_owned();
    Plan { coordinator_settings, ..Plan::default() }
}

/// Returns the running fabric, and the content of its `expected.json`.
async fn reopen(archive: &str) -> (Fabric, Value) {
    let dir = tempfile::tempdir().expect("a folder");
    unpack(archive, dir.path());
    let expected = std::fs::read(dir.path().join("expected.json")).expect("the expected answers");
    let expected: Value = serde_json::from_slice(&expected).expect("JSON");
    if let Some(recorded) = expected.get("standby") {
        standby::relocate(recorded, dir.path());
    }

    let kek = load_kek(&dir.path().join("kek")).expect("a key");
    let id = expected["fabric"].as_str().expect("an id");
    (Fabric::reopen(plan(), dir, id, kek).await, expected)
}

fn unpack(archive: &str, to: &Path) {
    let packed = zstd::Decoder::new(File::open(pins::root().join(archive)).expect("the archive"));
    tar::Archive::new(packed.expect("zstd")).unpack(to).expect("unpacked");
}

async fn assert_backs_up(fabric: &Fabric) {
    fabric.vm("new", "alpha", 2 * MIB).await;
    let point = fabric.operator.backed_up("new", BackupKind::Full).await;
    fabric.assert_exports_exactly(&point).await;
}

/// The release's copies are intact, and the target takes a new one.
fn assert_copies(fabric: &Fabric, target: &str) {
    let folder = fabric.dir().join(target);
    cli(fabric, &format!("target edit {target} --address {}", folder.display()));
    cli(fabric, &format!("target verify {target} --percent 100 --wait"));

    cli(fabric, "group create added --vm new");
    cli(fabric, &format!("target policy add added --group added --to {target} --keep-last 1"));
    cli(fabric, &format!("target copy {target} --wait"));
    let copies = cli(fabric, &format!("target points {target} --vm new"));
    assert_eq!(copies["points"][0]["state"], "kept", "{copies}");
}

async fn assert_recovers(archive: &str, copied_point: &str) {
    let (mut fabric, expected) = reopen(archive).await;
    let kit = fabric.recovery_kit().await;
    let folder = fabric.dir().join("folder");
    let offline = format!("--offline --kit {} --from {}", kit.display(), folder.display());
    assert_eq!(exported(&fabric, copied_point, &offline), expected["disks"][copied_point]);

    // The storage node is set back, so that the recovery reads a state backup of the release.
    fabric.lose_coordinator(0);
    fabric.storage[0].kill();
    std::fs::remove_dir_all(fabric.storage_dir(0)).expect("removed");
    assert_storage_folder_is_enough(&fabric, archive, &kit, &expected);
    let again = fabric.dir().join("again");
    unpack(archive, &again);
    std::fs::rename(again.join("storage-s1"), fabric.storage_dir(0)).expect("moved");
    fabric.storage[0].restart();

    let kit = fabric.recovery_kit().await;
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.start_coordinator(0).await;
    fabric.settled().await;
    assert_as_recorded(&fabric, &expected);
    assert_backs_up(&fabric).await;
}

/// Exports each point from a data folder whose node does not run.
fn assert_storage_folder_is_enough(fabric: &Fabric, archive: &str, kit: &Path, expected: &Value) {
    let disk = fabric.dir().join("surviving-disk");
    unpack(archive, &disk);
    let source =
        format!("--kit {} --storage-dir {}", kit.display(), disk.join("storage-s1").display());
    let points = expected["disks"].as_object().expect("points");
    for (point, disks) in points {
        assert_eq!(exported(fabric, point, &format!("--offline {source}")), *disks, "{point}");
    }
}

fn assert_as_recorded(fabric: &Fabric, expected: &Value) {
    for (command, recorded) in expected["answers"].as_object().expect("answers") {
        assert_contains(&cli(fabric, command), recorded, command);
    }
    for (point, disks) in expected["disks"].as_object().expect("points") {
        assert_eq!(exported(fabric, point, ""), *disks, "the disks of {point}");
    }
}

fn assert_contains(found: &Value, recorded: &Value, path: &str) {
    match (found, recorded) {
        (Value::Object(found), Value::Object(recorded)) => {
            for (key, recorded) in recorded {
                let found = found.get(key).unwrap_or_else(|| panic!("{path}.{key} is gone"));
                let is_over = key == "locked_until_unix_ms"
                    && recorded.as_u64().is_some_and(|ms| (1..now_ms()).contains(&ms));
                if !VOLATILE.contains(&key.as_str()) && !is_over {
                    assert_contains(found, recorded, &format!("{path}.{key}"));
                }
            }
        }
        (Value::Array(found), Value::Array(recorded)) if found.len() == recorded.len() => {
            found.iter().zip(recorded).for_each(|(a, b)| assert_contains(a, b, path));
        }
        _ => assert_eq!(found, recorded, "{path}"),
    }
}

fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().expect("a time").as_millis().try_into().expect("a time")
}

fn cli(fabric: &Fabric, command: &str) -> Value {
    let args: Vec<_> = command.split_whitespace().chain(["--json"]).collect();
    let outcome = tokio::task::block_in_place(|| fabric.operator.cli(&args));
    assert_eq!(outcome.code, Some(0), "{command}: {outcome:?}");
    outcome.json()
}

/// The hashes of a point's disks.
fn exported(fabric: &Fabric, point: &str, source: &str) -> Value {
    let folder = fabric.dir().join("exported");
    let command = format!("export --point {point} --format raw --to {} {source}", folder.display());
    let answer = cli(fabric, &command);
    let files = answer["files"].as_array().expect("files").iter();
    let content = |file: &Value| std::fs::read(file.as_str().expect("a path")).expect("a disk");
    let hashes = files.map(|file| blake3::hash(&content(file)).to_string()).collect();
    std::fs::remove_dir_all(folder).expect("removed");
    hashes
}
