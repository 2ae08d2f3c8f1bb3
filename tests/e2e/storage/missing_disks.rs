//! A storage node starts while its disk is not mounted.

use std::path::Path;

use outrider_api::BackupKind;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, corruption, eventually};

use crate::retention::lifecycle::{collected, quick};

const VM: &str = "ledger";
const QUESTION: &str = "is the disk of s1 mounted?";

/// Restarts `s1` with an empty folder in this place. Returns the status that reports it.
pub(crate) async fn start_without(fabric: &mut Fabric, folder: &Path) -> String {
    fabric.storage[0].stop().await;
    std::fs::rename(folder, fabric.dir().join("disk")).expect("moved");
    std::fs::create_dir(folder).expect("a mount point");
    fabric.storage[0].restart();
    shown_as(fabric, "empty").await;
    cli(fabric, &["status"]).stdout
}

/// Brings the disk back under the running node.
pub(crate) async fn mount(fabric: &Fabric, folder: &Path) {
    let hidden = tempfile::tempdir_in(fabric.dir()).expect("a folder").keep();
    fabric.storage[0].pause();
    std::fs::rename(folder, hidden.join("mount-point")).expect("moved");
    std::fs::rename(fabric.dir().join("disk"), folder).expect("moved");
    fabric.storage[0].resume();
    shown_as(fabric, "serving").await;
}

async fn shown_as(fabric: &Fabric, state: &str) {
    eventually(&format!("s1 is {state}"), async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        let has_alarm = status.alarm_list.iter().any(|alarm| alarm.code == "storage-empty");
        let is_so = status.storage[0].state == state && has_alarm == (state == "empty");
        if is_so { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_node_asks_for_its_disk_and_a_backup_waits_until_that_is_mounted() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let old = fabric.operator.backed_up(VM, BackupKind::Full).await;
    refused(&fabric, &["storage", "accept-empty", "s1"], "has not reported an empty");
    let (data, config) = (fabric.storage_dir(0), fabric.dir().join("storage-s1.toml"));
    for folder in [data.clone(), data.join("segments")] {
        let status = start_without(&mut fabric, &folder).await;
        assert!(status.contains(QUESTION), "{status}");
        assert!(["delete", "remove", "lost"].iter().all(|word| !status.contains(word)), "{status}");
        let job = fabric.operator.backup(VM, BackupKind::Incremental).await.job_id;
        eventually("the doctor asks, too", async || {
            let found = cli(&fabric, &["storage", "doctor", "--json", "--config", text(&config)]);
            let asks = found.code == Some(1) && found.stdout.contains(QUESTION);
            if asks { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
        assert!(corruption::ids(&data).is_empty());
        mount(&fabric, &folder).await;
        let new = fabric.operator.done(&job).await.point_id;
        fabric.assert_exports_exactly(&fabric.operator.point(VM, &new).await).await;
        fabric.assert_exports_exactly(&old).await;
    }

    start_without(&mut fabric, &data).await;
    done(&fabric, &["storage", "accept-empty", "s1"]);
    eventually("the loss is shown once an operator has confirmed it", async || {
        let now = fabric.operator.point(VM, &old.point_id).await;
        if now.damage.is_empty() { Err(format!("{now:?}")) } else { Ok(()) }
    })
    .await;
    assert_eq!(cli(&fabric, &["audit"]).stdout.matches("accept empty storage node").count(), 2);
    fabric
        .assert_exports_exactly(&fabric.operator.backed_up(VM, BackupKind::Incremental).await)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_nodes_go_on_without_a_missing_disk_which_then_catches_up() {
    let plan = Plan { storage: 3, replicas: 3, min_durable: 2, ..quick("1s") };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    // The first point needs the receipts of s1.
    fabric.storage[2].stop().await;
    let old = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.storage[2].restart();
    let data = fabric.storage_dir(0);
    start_without(&mut fabric, &data).await;
    fabric.write(VM, MIB, 2).await;
    let new = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    done(&fabric, &["point", "delete", &old.point_id]);
    eventually("the point is removed, and garbage collection waits for the disk", async || {
        let gc = done(&fabric, &["storage", "gc", "status"]);
        let waits = gc["deleted_points"] == 0 && gc["next"].to_string().contains(QUESTION);
        if waits { Ok(()) } else { Err(gc.to_string()) }
    })
    .await;
    assert!(corruption::ids(&data).is_empty());
    mount(&fabric, &data).await;
    collected(&fabric).await;
    assert_eq!(fabric.on_disks_of(&new, &["s1"]).missing, 0);
    assert_eq!(fabric.operator.points(VM).await.len(), 1);
}
