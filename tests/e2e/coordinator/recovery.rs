//! Promise 10: the fabric is rebuilt from its storage nodes and a printed recovery kit.

use std::path::{Path, PathBuf};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::Comparison;
use outrider_process::identity::ca::FabricCa;
use outrider_process::secret::kek::KeyEncryptionKey;
use outrider_process::secret::kit::{RecoveryKit, today};
use outrider_proto::ids::FabricId;
use outrider_tests::command::text;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::{Outcome, run};
use outrider_tests::{Fabric, Plan, eventually};

const VM: &str = "erp";

/// The state is copied to storage only when keys or the layout change. Later commits are recorded
/// only in root records.
fn plan(coordinators: usize) -> Plan {
    Plan {
        coordinators,
        storage: 3,
        replicas: 3,
        min_durable: 2,
        coordinator_settings: "[state_backups]\nevery = \"1h\"\n".to_owned(),
        ..Plan::default()
    }
}

fn outrider(args: &[&str]) -> Outcome {
    tokio::task::block_in_place(|| run(args, &[]))
}

/// Every file below a folder with its length, except logs and the folders that are `in_use`.
fn files(dir: &Path, in_use: &[PathBuf]) -> Vec<(PathBuf, u64)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if in_use.contains(&path) || path.extension().is_some_and(|extension| extension == "log") {
            continue;
        }
        if path.is_dir() {
            found.extend(files(&path, in_use));
        } else {
            found.push((path, entry.metadata().expect("a file").len()));
        }
    }
    found.sort();
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_coordinators_are_lost_minutes_after_a_commit_and_everything_comes_back() {
    let mut fabric = Fabric::start(plan(3)).await;
    let kit = fabric.recovery_kit().await;
    fabric.vm(VM, "alpha", 64 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.write(VM, 4 * MIB, 5).await;
    let last = fabric.operator.backed_up(VM, BackupKind::Incremental).await;

    // All three coordinators lose everything: data, identities and the key.
    let alive = fabric.recover(&kit, 0);
    assert_eq!(alive.code, Some(3), "a fabric that lives is not recovered: {alive:?}");
    for place in 0..3 {
        fabric.lose_coordinator(place);
        let name = fabric.coordinators[place].name().to_owned();
        let identity = fabric.identity(outrider_proto::role::Role::Coordinator, &name);
        std::fs::remove_dir_all(identity).expect("removed");
    }
    std::fs::remove_file(fabric.dir().join("kek")).expect("removed");

    // The disks are available even without a coordinator.
    let listed = outrider(&["point", "list", "--json", "--offline", "--kit", text(&kit)]);
    assert_eq!(listed.code, Some(0), "{listed:?}");
    let points = listed.json()["points"].as_array().expect("points").len();
    assert_eq!(points, 2, "{listed:?}");
    let to = fabric.dir().join("offline");
    let restored = outrider(&[
        "restore",
        "--json",
        "--offline",
        "--kit",
        text(&kit),
        "--vm",
        VM,
        "--to",
        text(&to),
    ]);
    assert_eq!(restored.code, Some(0), "{restored:?}");
    let file = PathBuf::from(restored.json()["files"][0].as_str().expect("a file"));
    let checkpoint = last.checkpoint_id.parse().expect("a GUID");
    let compared = fabric.lab.compare_disk(&file, checkpoint, 0).await.expect("compared");
    assert_eq!(compared, Comparison::Identical);

    // A recovery kit that is refused changes nothing.
    let in_use = [0, 1, 2].map(|place| fabric.storage_dir(place));
    let before = files(fabric.dir(), &in_use);
    let sheet = std::fs::read_to_string(&kit).expect("a text");
    let bad = tempfile::tempdir().expect("a folder");
    let bad = bad.path().join("kit.txt");
    let at = sheet.find(" key ").expect("a key") + 12;
    let mut typo = sheet.clone();
    typo.replace_range(at..=at, if &sheet[at..=at] == "7" { "8" } else { "7" });
    std::fs::write(&bad, typo).expect("written");
    let refused = fabric.recover(&bad, 0);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stdout.contains("line 4 does not add up"), "{refused:?}");
    let other = FabricId::random();
    let other = RecoveryKit {
        fabric: other,
        kek: KeyEncryptionKey::generate(),
        ca: FabricCa::create(&other.to_string()).expect("a CA"),
        storage: vec!["127.0.0.1:9".to_owned()],
        made: today(),
    };
    std::fs::write(&bad, other.to_text().expect("a text").expose()).expect("written");
    let refused = fabric.recover(&bad, 0);
    assert_eq!(refused.code, Some(3), "{refused:?}");
    assert!(refused.stdout.contains("take the kit of this fabric"), "{refused:?}");
    assert_eq!(files(fabric.dir(), &in_use), before, "nothing was written");

    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    let said = recovered.json();
    assert_eq!(
        (said["points"].as_u64(), said["newer_points"].as_array().map(Vec::len)),
        (Some(2), Some(2))
    );
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    fabric.settled().await;
    fabric.assert_restores_exactly(&full, "beta").await;
    fabric.assert_restores_exactly(&last, "beta").await;

    // The host was active in the meantime. So the next backup trusts no base, and is exact.
    fabric.write(VM, 4 * MIB, 6).await;
    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    assert_eq!(next.kind, "consistency check", "{next:?}");
    fabric.assert_restores_exactly(&next, "alpha").await;
    fabric.write(VM, 2 * MIB, 7).await;
    let after = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    assert_eq!(after.kind, "incremental", "one check is enough: {after:?}");
    fabric.assert_restores_exactly(&after, "alpha").await;
    let status = fabric.operator.status().await.expect("a status");
    let unconfirmed =
        |s: &api::FabricStatus| s.alarms.iter().any(|a| a.contains("confirm-recovery"));
    assert!(unconfirmed(&status), "{status:?}");
    let confirmed =
        tokio::task::block_in_place(|| fabric.operator.cli(&["fabric", "confirm-recovery"]));
    assert_eq!(confirmed.code, Some(0), "{confirmed:?}");
    let status = fabric.operator.status().await.expect("a status");
    assert!(!unconfirmed(&status), "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_coordinators_are_lost_and_the_third_continues_alone() {
    let mut fabric = Fabric::start(plan(3)).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let config = fabric.dir().join("coordinator-c3.toml");
    let force = || outrider(&["coordinator", "force-new", "--json", "--config", text(&config)]);
    let running = force();
    assert_ne!(running.code, Some(0), "it runs: {running:?}");
    fabric.lose_coordinator(0);
    fabric.lose_coordinator(1);
    fabric.coordinators[2].kill();
    let forced = force();
    assert_eq!(forced.code, Some(0), "{forced:?}");
    fabric.coordinators[2].restart();
    fabric.coordinators[2].ready().await;
    fabric.settled().await;
    fabric.assert_restores_exactly(&full, "beta").await;
    fabric.write(VM, 2 * MIB, 6).await;
    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.assert_restores_exactly(&next, "alpha").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_coordinator_reports_that_its_fabric_exists() {
    let mut fabric = Fabric::start(plan(1)).await;
    let kit = fabric.recovery_kit().await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.lose_coordinator(0);
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    eventually("it names the way out", async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        let named = status.alarms.iter().any(|a| a.contains("outrider coordinator recover --kit"));
        let made = status.layout.is_some_and(|l| l.pg_count > 0);
        assert!(!made, "no layout over existing chunks");
        if named { Ok(()) } else { Err(format!("{:?}", status.alarms)) }
    })
    .await;
    fabric.coordinators[0].kill();
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    fabric.settled().await;
    fabric.assert_restores_exactly(&full, "alpha").await;
}
