//! Runs the commands of `docs/guides/ransomware.md` and of a key rotation against MinIO, through an
//! attack that ends with a new fabric.
#![cfg(target_os = "linux")]

use outrider_api::{BackupKind, RecoveryPoint};
use outrider_harness::object_store::{ObjectServer, ServerKind};
use outrider_lab::Comparison;
use outrider_tests::Fabric;
use outrider_tests::command::{done, text};
use outrider_tests::process::Process;

use super::guides::plan_with_the_guides_hosts;
use super::reader::Reader;
use crate::backup::page_files::{have_tools, run};
use crate::scans::scene::{STAND_IN, TOOL, write, yara_rule};

const PAGE: &str = "guides/ransomware.md";
const RUNNING_FABRIC: &str = "If the fabric still runs";
/// The number of that section's block with the scan, which finds the tool.
const SCAN_BLOCK: usize = 4;
const DISK_BYTES: u64 = 40 << 20;
const LEDGER_BYTES: usize = 20 << 20;

/// How far the attack has got, in its order.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Day {
    First,
    Clean,
    Infected,
    Encrypted,
}

/// Lets the guest write an ext4 volume with a ledger.
async fn write_volume(fabric: &Fabric, day: Day) {
    const VOLUME_ID: &str = "5ca11ed0-0000-4000-8000-000000000002";

    let mut ledger = vec![b'l'; LEDGER_BYTES];
    if day == Day::Encrypted {
        blake3::Hasher::new().finalize_xof().fill(&mut ledger);
    }

    let folder = tempfile::tempdir_in(fabric.dir()).expect("a folder").keep();
    let root = folder.join("root");
    write(&root, "Shares/ledger.csv", ledger);
    write(&root, "Shares/day.txt", format!("day {}", day as u8));
    write(&root, "Temp/keep.txt", "the same on each day");
    if day >= Day::Infected {
        write(&root, &TOOL[1..], STAND_IN);
    }

    let image = folder.join("image");
    run("mke2fs", &["-q", "-t", "ext4", "-U", VOLUME_ID, "-d", text(&root), text(&image), "40M"]);
    fabric.lab.guest_copy("web", &image, vec![(0, DISK_BYTES)]).await.expect("written");
}

async fn back_up(fabric: &Fabric, day: Day) -> RecoveryPoint {
    write_volume(fabric, day).await;
    let point = fabric.operator.backed_up("web", BackupKind::Incremental).await;

    done(fabric, &["target", "copy", "cloud", "--wait"]);
    point
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_of_the_ransomware_page_bring_a_vm_back_in_a_new_fabric() {
    let minio = outrider_prerequisites::cached(ServerKind::Minio.cached_path());
    let Some(minio) = minio.filter(|_| outrider_prerequisites::have(&["curl"]) && have_tools())
    else {
        return;
    };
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
    write(desk.path(), "public-rules/known.yar", yara_rule("known", "another stand-in"));
    write(desk.path(), "rules.yar", yara_rule("stand_in", STAND_IN));
    reader.0.extend(["public-rules", "rules.yar"].map(|name| (name, at(name))));
    old.vm("web", "hv1", DISK_BYTES).await;
    write_volume(&old, Day::First).await;
    done(&old, &["group", "create", "nightly", "--every", "0s", "--vm", "web"]);
    reader.follow(&old, PAGE, "Prepare");
    let first = old.operator.points("web").await.remove(0);

    // The last clean point has chunks from before and after a key rotation.
    reader.follow(&old, "operations/keys.md", "Rotate the key");
    let clean = back_up(&old, Day::Clean).await;
    let from = ["--from", &url, "--credentials", text(&key), "--kit", &at("kit.txt")];
    let listed = done(&old, &[&["point", "list"], &from[..]].concat()).to_string();
    assert!(listed.contains(&first.point_id) && !listed.contains(&clean.point_id), "{listed}");
    reader.0.push(("kit.txt", at("new-kit.txt")));

    reader.0.push(("2026-12-24T18:00", jiff::Timestamp::now().to_string()));
    let infected = back_up(&old, Day::Infected).await;
    back_up(&old, Day::Encrypted).await;
    assert!(old.alarm("unusual-change").await.what.contains(&infected.point_id));
    reader.0.push(("7c1e55d0", infected.point_id));
    reader.0.push(("3f2a91c4", clean.point_id.clone()));
    reader.follow_blocks(&old, PAGE, RUNNING_FABRIC, 0..SCAN_BLOCK);
    reader.follow_to_failure(&old, PAGE, RUNNING_FABRIC, SCAN_BLOCK);
    reader.follow_blocks(&old, PAGE, RUNNING_FABRIC, SCAN_BLOCK + 1..usize::MAX);
    old.assert_disks_are(&old.seen("web").await, &clean).await;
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
