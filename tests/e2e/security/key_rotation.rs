//! The key-encryption key is replaced while the fabric runs, and no order of events loses a key.

use std::path::{Path, PathBuf};

use outrider_api::{BackupKind, RecoveryPoint};
use outrider_process::secret::kit::RecoveryKit;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::coordinator_loss::copy_folder;
use outrider_tests::fabric::MIB;
use outrider_tests::process::Process;
use outrider_tests::{Fabric, eventually};

use crate::coordinator::stale_state::{
    assert_points_survive_collection, own_keys_point, plan, shared_point,
};

fn config(fabric: &Fabric, place: usize) -> PathBuf {
    fabric.dir().join(format!("coordinator-c{}.toml", place + 1))
}

fn key_file(fabric: &Fabric, place: usize) -> PathBuf {
    fabric.dir().join(format!("kek-{place}"))
}

/// Starts a fabric in which each coordinator has a key file of its own. Returns it with its kit.
async fn start(coordinators: usize) -> (Fabric, PathBuf) {
    let mut fabric = Fabric::start(plan(coordinators, 1, 1)).await;
    let shared = fabric.dir().join("kek");
    for place in 0..coordinators {
        let own = key_file(&fabric, place);
        std::fs::copy(&shared, &own).expect("copied");
        let mut table: toml::Table =
            std::fs::read_to_string(config(&fabric, place)).expect("read").parse().expect("TOML");
        table.insert("kek_file".into(), text(&own).into());
        fabric.coordinators[place].restart_with(&table.to_string());
    }
    restart_all(&mut fabric).await;
    let kit = fabric.recovery_kit().await;
    (fabric, kit)
}

/// Kills all coordinators at once, and starts them again.
async fn restart_all(fabric: &mut Fabric) {
    fabric.coordinators.iter_mut().for_each(Process::kill);
    for place in 0..fabric.coordinators.len() {
        fabric.start_coordinator(place).await;
    }
    fabric.settled().await;
}

/// Starts the storage node, and corrects its address in these kits.
async fn start_storage(fabric: &mut Fabric, kits: &[&Path]) {
    fabric.start_storage([0]).await;
    let storage = vec![fabric.storage[0].ready().await.addresses["chunks"].to_string()];
    for path in kits {
        let kit =
            RecoveryKit { storage: storage.clone(), ..RecoveryKit::load(path).expect("a kit") };
        std::fs::write(path, kit.to_text().expect("a text").expose()).expect("written");
    }
}

fn next_kit(fabric: &Fabric, old: &Path, name: &str) -> PathBuf {
    let new = fabric.dir().join(name);
    done(fabric, &["key", "new", "--kit", text(old), "--to", text(&new)]);
    new
}

fn install(fabric: &Fabric, kit: &Path, place: usize) {
    done(fabric, &["key", "install", "--kit", text(kit), "--config", text(&config(fabric, place))]);
}

/// Rotates the key of a fabric with one coordinator, and returns the new kit.
fn rotate(fabric: &Fabric, old: &Path, name: &str) -> PathBuf {
    let new = next_kit(fabric, old, name);
    install(fabric, &new, 0);
    assert_eq!(done(fabric, &["key", "rotate", "--kit", text(&new), "--wait"])["not_durable"], "");
    new
}

fn rotations(fabric: &Fabric) -> usize {
    done(fabric, &["key", "show"])["keys"].as_array().expect("keys").len() - 1
}

async fn next_point(fabric: &Fabric, seed: u64) -> RecoveryPoint {
    fabric.write("erp", MIB, seed).await;
    fabric.operator.backed_up("erp", BackupKind::Incremental).await
}

/// Whether a kit opens a point, on the storage nodes or in the folder that `from` names.
fn opens(fabric: &Fabric, kit: &Path, point: &RecoveryPoint, from: &[&str]) -> bool {
    let to = tempfile::tempdir().expect("a folder");
    let export = ["export", "--offline", "--kit", text(kit), "--point", &point.point_id, "--to"];
    let outcome = cli(fabric, &[&export[..], &[text(to.path())], from].concat());
    let lacks_key =
        ["key rotation", "keys that encrypt it"].iter().any(|why| outcome.stderr.contains(why));
    assert!(outcome.code == Some(0) || lacks_key, "{outcome:?}");
    outcome.code == Some(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_new_kit_opens_everything_and_an_old_one_only_what_was_stored_before() {
    let (mut fabric, first) = start(1).await;
    let folder = fabric.dir().join("usb");
    let copy = |fabric: &Fabric, point: &RecoveryPoint| {
        done(fabric, &["point", "copy", "--point", &point.point_id, "--to", text(&folder)]);
    };
    let before = shared_point(&fabric, "erp").await;
    copy(&fabric, &before);
    let second = rotate(&fabric, &first, "second.txt");
    let after = next_point(&fabric, 2).await;
    assert_eq!(after.kind, "incremental", "nothing is stored again");
    copy(&fabric, &after);
    for from in [&[][..], &["--from", text(&folder)]] {
        let opened = |kit| [&before, &after].map(|point| opens(&fabric, kit, point, from));
        assert_eq!((opened(&first), opened(&second)), ([true, false], [true, true]), "{from:?}");
    }

    // A kit that skips a rotation could not read everything.
    let branch = next_kit(&fabric, &first, "branch.txt");
    install(&fabric, &branch, 0);
    for kit in [&branch, &first] {
        refused(&fabric, &["key", "rotate", "--kit", text(kit)], "could not read all backups");
    }
    let third = rotate(&fabric, &second, "third.txt");
    let own = own_keys_point(&fabric, "payroll").await;
    assert!(!opens(&fabric, &second, &own, &[]));

    fabric.lose_coordinator(0);
    std::fs::remove_file(key_file(&fabric, 0)).expect("removed");
    let outdated = fabric.recover(&second, 0);
    assert!(outdated.code == Some(3) && outdated.stdout.contains("newest kit"), "{outdated:?}");
    // Without state backups, key records and the kit are enough, and the new key stays active.
    fabric.storage[0].kill();
    std::fs::remove_dir_all(fabric.storage_dir(0).join("state-copies")).expect("removed");
    start_storage(&mut fabric, &[&second, &third]).await;
    let recovered = fabric.recover(&third, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    restart_all(&mut fabric).await;
    assert_points_survive_collection(&fabric, &[&before, &after, &own]).await;
    let last = next_point(&fabric, 3).await;
    assert!(opens(&fabric, &third, &last, &[]) && !opens(&fabric, &second, &last, &[]));
}

async fn kill_at_each_step(coordinators: usize) {
    let (mut fabric, old) = start(coordinators).await;
    let mut points = vec![shared_point(&fabric, "erp").await];
    let new = next_kit(&fabric, &old, "new.txt");
    let activate = ["key", "rotate", "--kit", text(&new), "--wait"];
    for place in 0..coordinators {
        let lacking = format!("coordinator {} lacks it", place + 1);
        refused(&fabric, &activate[..4], &lacking);
        install(&fabric, &new, place);
        restart_all(&mut fabric).await;
    }
    points.push(next_point(&fabric, 2).await);
    assert!(rotations(&fabric) == 0 && opens(&fabric, &old, &points[1], &[]));
    fabric.coordinators[coordinators - 1].kill();
    refused(&fabric, &activate[..4], "does not answer");
    restart_all(&mut fabric).await;

    // All are killed after the commit, and before a state backup contains it.
    fabric.storage[0].kill();
    assert_ne!(done(&fabric, &activate)["not_durable"], "");
    fabric.coordinators.iter_mut().for_each(Process::kill);
    start_storage(&mut fabric, &[&old, &new]).await;
    restart_all(&mut fabric).await;
    assert_eq!(done(&fabric, &activate)["not_durable"], "", "it can be repeated");
    assert_eq!(rotations(&fabric), 1);
    points.push(next_point(&fabric, 3).await);
    assert!(!opens(&fabric, &old, &points[2], &[]));

    // An old key file comes back, as after the rollback of a Secret.
    std::fs::copy(fabric.dir().join("kek"), key_file(&fabric, 1)).expect("copied");
    assert_eq!(fabric.alarm("key-file-outdated").await.object, "coordinator/2");
    fabric.coordinators[1].restart();
    eventually("it refuses to serve", async || {
        let log = std::fs::read_to_string(fabric.coordinators[1].log()).expect("a log");
        if log.contains("which a key rotation has activated") { Ok(()) } else { Err(log) }
    })
    .await;
    install(&fabric, &new, 1);
    restart_all(&mut fabric).await;
    for point in &points {
        fabric.assert_exports_exactly(point).await;
        fabric.assert_exports_offline(&new, point).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_coordinators_are_killed_at_each_step_of_a_rotation() {
    kill_at_each_step(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; .ci/full keys"]
async fn five_coordinators_are_killed_at_each_step_of_a_rotation() {
    kill_at_each_step(5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_from_before_the_rotation_destroys_nothing_and_continues_with_the_new_key() {
    let (mut fabric, old) = start(1).await;
    let before = shared_point(&fabric, "erp").await;
    let snapshot = fabric.dir().join("snapshot");
    fabric.coordinators[0].kill();
    copy_folder(&fabric.coordinator_dir(0), &snapshot);
    restart_all(&mut fabric).await;
    let new = rotate(&fabric, &old, "new.txt");
    let after = next_point(&fabric, 2).await;
    let own = own_keys_point(&fabric, "payroll").await;

    fabric.lose_coordinator(0);
    std::fs::rename(snapshot, fabric.coordinator_dir(0)).expect("renamed");
    std::fs::copy(fabric.dir().join("kek"), key_file(&fabric, 0)).expect("copied");
    fabric.start_coordinator(0).await;
    assert!(fabric.alarm("fabric-lost").await.next.contains("outrider key install"));
    // This state does not know that such a kit lacks a key.
    let branch = next_kit(&fabric, &old, "branch.txt");
    install(&fabric, &branch, 0);
    refused(&fabric, &["key", "rotate", "--kit", text(&branch), "--wait"], "may be outdated");

    install(&fabric, &new, 0);
    assert_points_survive_collection(&fabric, &[&before, &after, &own]).await;
    assert_eq!(rotations(&fabric), 1);
    let last = next_point(&fabric, 3).await;
    assert!(opens(&fabric, &new, &last, &[]) && !opens(&fabric, &old, &last, &[]));
}
