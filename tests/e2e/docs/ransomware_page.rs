//! Runs the commands of `docs/guides/ransomware.md` and of a key rotation against MinIO, through an
//! attack that ends with a new fabric.
#![cfg(target_os = "linux")]

use outrider_api::BackupKind;
use outrider_harness::object_store::{ObjectServer, ServerKind};
use outrider_lab::Comparison;
use outrider_tests::Fabric;
use outrider_tests::command::{done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::process::Process;

use super::guides::plan_with_the_guides_hosts;
use super::reader::Reader;
use crate::retention::unusual_change::encrypt;

const PAGE: &str = "guides/ransomware.md";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_of_the_ransomware_page_bring_a_vm_back_in_a_new_fabric() {
    let minio = outrider_prerequisites::cached(ServerKind::Minio.cached_path());
    let Some(minio) = minio.filter(|_| outrider_prerequisites::have(&["curl"])) else { return };
    let server = ObjectServer::start(ServerKind::Minio, &minio).expect("MinIO starts");
    let (url, key) = (server.url(), server.credentials_file());
    let desk = tempfile::tempdir().expect("a folder");
    let at = |name: &str| text(&desk.path().join(name)).to_owned();
    let mut old = Fabric::start(plan_with_the_guides_hosts()).await;
    std::fs::copy(old.recovery_kit().await, at("kit.txt")).expect("printed");
    let mut reader = Reader(vec![
        ("s3://s3.example.com/backups", url.clone()),
        ("key.toml", text(&key).to_owned()),
        ("fabric/kek", at("kek")),
        (
            "/etc/outrider/coordinator/coordinator.toml",
            text(&old.dir().join("coordinator-c1.toml")).to_owned(),
        ),
    ]);
    reader.0.extend(["kit.txt", "new-kit.txt", "drill", "urgent"].map(|name| (name, at(name))));
    old.vm("web", "hv1", 40 * MIB).await;
    done(&old, &["group", "create", "nightly", "--every", "0s", "--vm", "web"]);
    reader.follow(&old, PAGE, "Prepare");
    let first = old.operator.points("web").await.remove(0);

    // The last clean point has chunks from before and after a key rotation.
    reader.follow(&old, "operations/keys.md", "Rotate the key");
    old.write("web", MIB, 2).await;
    let clean = old.operator.backed_up("web", BackupKind::Incremental).await;
    done(&old, &["target", "copy", "cloud", "--wait"]);
    let from = ["--from", &url, "--credentials", text(&key), "--kit", &at("kit.txt")];
    let listed = done(&old, &[&["point", "list"], &from[..]].concat()).to_string();
    assert!(listed.contains(&first.point_id) && !listed.contains(&clean.point_id), "{listed}");
    reader.0.push(("kit.txt", at("new-kit.txt")));

    reader.0.push(("2026-12-24T18:00", jiff::Timestamp::now().to_string()));
    encrypt(&old, "web", 20 * MIB).await;
    old.operator.backed_up("web", BackupKind::Incremental).await;
    done(&old, &["target", "copy", "cloud", "--wait"]);
    assert!(old.alarm("unusual-change").await.what.contains(&clean.point_id));
    reader.0.push(("3f2a91c4", clean.point_id.clone()));
    reader.follow(&old, PAGE, "If the fabric still runs");
    old.assert_disks_are(&old.seen("web-clean").await, &clean).await;

    // Of the old fabric, only the simulated cluster stays: it knows what the disks held.
    old.lose_coordinator(0);
    old.storage.iter_mut().chain(&mut old.agents).for_each(Process::kill);
    std::fs::remove_dir_all(old.storage_dir(0)).expect("removed");
    assert!(server.destroy_objects("").expect("the server answers") > 0);

    let new = Fabric::start(plan_with_the_guides_hosts()).await;
    reader.follow(&new, PAGE, "If the fabric is lost or its kit was stolen");
    let imported = done(&new, &["point", "list"])["points"].as_array().map(Vec::len);
    assert_eq!(imported, Some(2), "all from before the intrusion");
    old.assert_disks_are(&new.seen("web").await, &clean).await;
    for (folder, point) in [("drill", &first), ("urgent", &clean)] {
        let files = std::fs::read_dir(at(folder)).expect("a folder").flatten();
        let mut disks = files.map(|file| file.path()).filter(|path| text(path).ends_with(".vhdx"));
        let (disk, checkpoint) = (disks.next().expect("a disk"), point.checkpoint_id.parse());
        let compared = old.lab.compare_disk(&disk, checkpoint.expect("a GUID"), 0).await;
        assert_eq!(compared.expect("compared"), Comparison::Identical, "{folder}");
    }
}
