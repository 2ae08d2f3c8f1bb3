//! Writes the archive of this version.

use std::fs::File;
use std::path::Path;

use outrider_api::BackupKind;
use outrider_lab::{CreateVm, DiskSource, GuestWrite};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, eventually};
use serde_json::{Map, Value, json};

use super::{assert_opens, cli, exported, now_ms, pins, plan, standby};

const TARGET: &str = "nas";
const LISTS: [&str; 7] = [
    "group list",
    "group retention list",
    "point list",
    "point list --deleted",
    "user list",
    "target policy list",
    "target points nas",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes the archive of this version; see docs/internals/releases.md"]
async fn write_the_archive_of_a_release() {
    let mut fabric = Fabric::start(plan()).await;
    let mut points = back_up(&fabric).await;
    let copied = points[3].clone();
    copy_elsewhere(&fabric, &copied).await;

    cli(&fabric, &format!("point hold {} --why audit", points[0]));
    cli(&fabric, &format!("point lock {} --until 3600days --long-lock", points[1]));
    cli(&fabric, &format!("point delete {} --why mistake", points.remove(2)));
    cli(&fabric, "user add ann --role restore-operator");
    cli(&fabric, "user groups ann gold");
    cli(&fabric, &format!("target copy {TARGET} --wait"));

    let disks: Map<_, _> = points.iter().map(|p| (p.clone(), exported(&fabric, p, ""))).collect();
    let commands = LISTS.map(str::to_owned).into_iter();
    let commands = commands.chain(points.iter().map(|point| format!("point why {point}")));
    let answers: Map<_, _> = commands.map(|c| (c.clone(), cli(&fabric, &c))).collect();
    stop_after_a_state_backup(&mut fabric).await;

    let (standby_folder, standby) = standby::describe(fabric.dir());
    let expected = json!({
        "fabric": fabric.ca.fabric(),
        "answers": answers,
        "disks": disks,
        "copied": copied,
        "target": TARGET,
        "standby": standby,
    });
    let archive = concat!(env!("CARGO_PKG_VERSION"), "/fabric.tar.zst");
    pack(&fabric, &expected, &standby_folder, archive);
    assert_opens(archive).await;
}

/// Returns four points of `erp`, and one of `sql`.
async fn back_up(fabric: &Fabric) -> Vec<String> {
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

    let settings = "--own-keys --every 6h --zone Europe/Berlin --remarks ledger";
    cli(fabric, &format!("group create gold --vm erp {settings}"));
    cli(fabric, "group pause gold");
    cli(fabric, "group create rest --match s*");
    cli(fabric, "group retention set gold --keep-last 40 --keep-daily 7 --keep-yearly 3");

    let mut points = Vec::new();
    for (seed, vm) in (1..).zip(["erp", "erp", "erp", "erp", "sql"]) {
        let write = GuestWrite::at(vm, 0, seed * 300 * 1024, 4096, seed);
        fabric.lab.guest_write(write).await.expect("written");
        let point = fabric.operator.backed_up(vm, BackupKind::Incremental).await;
        fabric.assert_exports_exactly(&point).await;
        points.push(point.point_id);
    }
    points
}

/// Brings the newest point of `erp` to a folder, to a target and to a standby.
async fn copy_elsewhere(fabric: &Fabric, point: &str) {
    let dir = fabric.dir().display();
    cli(fabric, &format!("point copy --point {point} --to {dir}/folder"));

    cli(fabric, &format!("target add {TARGET} {dir}/{TARGET}"));
    cli(fabric, &format!("target policy add p --group gold --to {TARGET} --keep-last 40"));
    cli(fabric, &format!("target copy {TARGET} --wait"));

    cli(fabric, "standby enable gold --to-host beta");
    eventually("the standby holds the point", async || {
        let standby = cli(fabric, "standby list")["standbys"][0].take();
        let is_ready = standby["state"] == "ready" && standby["point_id"] == point;
        if is_ready { Ok(()) } else { Err(standby.to_string()) }
    })
    .await;
}

async fn stop_after_a_state_backup(fabric: &mut Fabric) {
    let since = now_ms();
    // State backups are written only after a change.
    cli(fabric, "user token create script --role viewer");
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
}

fn pack(fabric: &Fabric, expected: &Value, standby_folder: &Path, archive: &str) {
    std::fs::write(fabric.dir().join("expected.json"), expected.to_string()).expect("written");
    // These only occupy space.
    for data_dir in [fabric.coordinator_dir(0), fabric.storage_dir(0)] {
        std::fs::remove_file(data_dir.join("reserve")).expect("removed");
    }

    let file = File::create_new(pins::root().join(archive)).expect("an archive is never replaced");
    let mut tar = tar::Builder::new(zstd::Encoder::new(file, 9).expect("zstd").auto_finish());
    for name in ["kek", "expected.json"] {
        tar.append_path_with_name(fabric.dir().join(name), name).expect("packed");
    }
    let folders = ["coordinator-c1", "storage-s1", "folder", TARGET, standby::STATE_DIR];
    for name in folders.map(Path::new).into_iter().chain([standby_folder]) {
        tar.append_dir_all(name, fabric.dir().join(name)).expect("packed");
    }
    tar.finish().expect("written");
}
