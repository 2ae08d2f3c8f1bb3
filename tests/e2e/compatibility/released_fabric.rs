//! The data that a release left behind opens: from its data folders, by `coordinator recover`, from
//! the folder of its storage node alone, and from its folder of points.
//!
//! `tests/golden/VERSION/fabric.tar.zst` holds no certificate. Each run issues new ones under a new
//! CA, so the archive does not expire.

use std::fs::File;
use std::path::{Path, PathBuf};

use outrider_lab::{CreateVm, DiskSource, GuestWrite};
use outrider_process::secret::kek::load_kek;
use outrider_proto::rpc::BackupKind;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::run;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Map, Value, json};

/// Keys whose values depend on the time of the call or on the wording of a release.
const VOLATILE: [&str; 3] = ["reasons", "next_run_unix_ms", "words"];

fn plan() -> Plan {
    let coordinator_settings =
        "[retention]\ndelete_delay = \"36500days\"\n[copies]\nevery = \"1s\"\n".to_owned();
    Plan { coordinator_settings, ..Plan::default() }
}

fn archive(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/{version}/fabric.tar.zst"))
}

fn unpack(version: &str, to: &Path) {
    let packed = zstd::Decoder::new(File::open(archive(version)).expect("the archive"));
    tar::Archive::new(packed.expect("zstd")).unpack(to).expect("unpacked");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_3a40f23_keeps_its_points_and_all_that_operators_decided() {
    assert_opens("0.1.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_b3332a0d_keeps_its_points_and_all_that_operators_decided() {
    assert_opens("0.5.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_of_0_6_0_keeps_its_points_and_all_that_operators_decided() {
    assert_opens("0.6.0").await;
}

async fn assert_opens(version: &str) {
    let dir = tempfile::tempdir().expect("a folder");
    unpack(version, dir.path());
    let expected = std::fs::read(dir.path().join("expected.json")).expect("the expected answers");
    let expected: Value = serde_json::from_slice(&expected).expect("JSON");
    let kek = load_kek(&dir.path().join("kek")).expect("a key");
    let id = expected["fabric"].as_str().expect("an id");
    let mut fabric = Fabric::reopen(plan(), dir, id, kek).await;
    let (kit, folder) = (fabric.recovery_kit().await, fabric.dir().join("folder"));
    assert_as_recorded(&fabric, &expected);

    let point = expected["copied"].as_str().expect("a point");
    let offline = format!("--offline --kit {} --from {}", kit.display(), folder.display());
    assert_eq!(exported(&fabric, point, &offline), expected["disks"][point]);

    // The storage node is set back, so that the recovery reads a state backup of the release.
    fabric.lose_coordinator(0);
    fabric.storage[0].kill();
    std::fs::remove_dir_all(fabric.storage_dir(0)).expect("removed");
    let again = fabric.dir().join("again");
    assert_storage_folder_is_enough(&fabric, version, &kit, &expected);
    unpack(version, &again);
    std::fs::rename(again.join("storage-s1"), fabric.storage_dir(0)).expect("moved");
    fabric.storage[0].restart();
    let kit = fabric.recovery_kit().await;
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    fabric.settled().await;
    assert_as_recorded(&fabric, &expected);
}

/// Exports each point from a data folder whose node does not run.
fn assert_storage_folder_is_enough(fabric: &Fabric, version: &str, kit: &Path, expected: &Value) {
    let disk = fabric.dir().join("surviving-disk");
    unpack(version, &disk);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes the archive for the release in OUTRIDER_BIN; see docs/internals/releases.md"]
async fn write_the_archive_of_a_release() {
    let mut fabric = Fabric::start(plan()).await;
    let disk = DiskSource::Empty { size: 2 * MIB, block_size: 1 << 20 };
    for (vm, disks) in
        [("erp", vec![disk.clone(), disk.clone()]), ("sql", vec![disk, DiskSource::PassThrough])]
    {
        fabric.lab.create_vm(CreateVm::new(vm, "alpha", "Volume1", disks)).await.expect("created");
        eventually("the VM is known", async || {
            fabric.operator.vm(vm).await.map_err(|e| e.to_string())
        })
        .await;
    }
    cli(
        &fabric,
        "group create gold --vm erp --own-keys --every 6h --zone Europe/Berlin --remarks ledger",
    );
    cli(&fabric, "group pause gold");
    cli(&fabric, "group create rest --match s*");
    cli(&fabric, "group retention set gold --keep-last 40 --keep-daily 7 --keep-yearly 3");
    let mut points = Vec::new();
    for (seed, vm) in (1..).zip(["erp", "erp", "erp", "erp", "sql"]) {
        let write = GuestWrite::at(vm, 0, seed * 300 * 1024, 4096, seed);
        fabric.lab.guest_write(write).await.expect("written");
        let point = fabric.operator.backed_up(vm, BackupKind::Incremental).await;
        fabric.assert_exports_exactly(&point).await;
        points.push(point.point_id);
    }
    let copied = points[3].clone();
    cli(
        &fabric,
        &format!("point copy --point {copied} --to {}", fabric.dir().join("folder").display()),
    );
    cli(&fabric, &format!("point hold {} --why audit", points[0]));
    cli(&fabric, &format!("point lock {} --until 3600days --long-lock", points[1]));
    cli(&fabric, &format!("point delete {} --why mistake", points.remove(2)));
    cli(&fabric, "user add ann --role restore-operator");
    cli(&fabric, "user groups ann gold");
    let disks: Map<_, _> = points.iter().map(|p| (p.clone(), exported(&fabric, p, ""))).collect();
    let lists =
        ["group list", "group retention list", "point list", "point list --deleted", "user list"];
    let commands = lists.map(str::to_owned).into_iter();
    let commands = commands.chain(points.iter().map(|point| format!("point why {point}")));
    let answers: Map<_, _> = commands.map(|c| (c.clone(), cli(&fabric, &c))).collect();

    let since = now_ms();
    // State backups are written only after a change.
    cli(&fabric, "user token create script --role viewer");
    eventually("a state backup has all this", async || {
        let copy = fabric.operator.status().await.map_err(|e| e.to_string())?.state_copy;
        copy.filter(|copy| copy.unix_ms > since).ok_or_else(|| "none yet".to_owned())
    })
    .await;
    for process in
        fabric.agents.iter_mut().chain(&mut fabric.coordinators).chain(&mut fabric.storage)
    {
        process.stop().await;
    }
    let expected = json!({ "fabric": fabric.ca.fabric(), "answers": answers, "disks": disks, "copied": copied });
    std::fs::write(fabric.dir().join("expected.json"), expected.to_string()).expect("written");

    let version = run(&["--version"], &[]).stdout;
    let file = File::create_new(archive(version.split_whitespace().nth(1).expect("a version")));
    let packed = zstd::Encoder::new(file.expect("an archive is never replaced"), 9).expect("zstd");
    let mut tar = tar::Builder::new(packed.auto_finish());
    // It only occupies space.
    std::fs::remove_file(fabric.coordinator_dir(0).join("reserve")).expect("removed");
    for name in ["kek", "expected.json"] {
        tar.append_path_with_name(fabric.dir().join(name), name).expect("packed");
    }
    for name in ["coordinator-c1", "storage-s1", "folder"] {
        tar.append_dir_all(name, fabric.dir().join(name)).expect("packed");
    }
    tar.finish().expect("written");
}
