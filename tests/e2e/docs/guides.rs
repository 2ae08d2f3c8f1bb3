//! Runs the commands of the guides for everyday work.
#![cfg(target_os = "linux")]

use outrider_harness::object_store::{ObjectServer, ServerKind};
use outrider_lab::DiskSource;
use outrider_proto::rpc::{self, BackupKind};
use outrider_tests::command::{done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

use super::reader::Reader;
use crate::backup::page_files::{as_vhdx, make, run};

const FSTAB: &str = "proc /proc proc defaults 0 0\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guides_protect_verify_and_restore_a_vm() {
    let fabric = Fabric::start(Plan::default()).await;
    let mut reader = Reader(vec![("hv2", "beta".to_owned())]);
    reader.follow(&fabric, "guides/groups.md", "Protection groups and schedules");
    reader.follow(&fabric, "guides/groups.md", "Schedules");
    // No scheduled job may start, whatever the time of day.
    done(&fabric, &["group", "pause", "nightly"]);
    let disks = [MIB, MIB].map(|size| DiskSource::Empty { size, block_size: 1 << 20 });
    fabric.vm_with("web", "alpha", disks.into()).await;
    let point = fabric.operator.backed_up("web", BackupKind::Full).await;
    let folder = fabric.dir().join("restored");
    std::fs::create_dir(&folder).expect("a folder");
    std::fs::write(fabric.dir().join("dr.csv"), "vm,name\nweb,web-dr\n").expect("a map");
    reader.0.extend([
        ("POINT", point.point_id.clone()),
        ("2026-10-01", "2001-01-01".to_owned()),
        ("2026-11-01", jiff::Timestamp::now().to_string()),
        ("2026-12-24T18:00", jiff::Timestamp::now().to_string()),
        (r"'D:\Restored'", text(&folder).to_owned()),
    ]);
    reader.follow(&fabric, "guides/retention.md", "Retention policies");
    reader.follow(&fabric, "guides/retention.md", "Garbage collection");
    reader.follow(&fabric, "guides/verify.md", "Verification and test restores");
    reader.follow(&fabric, "guides/verify.md", "Signed report");
    reader.follow(&fabric, "guides/lost.md", "What did you lose?");
    reader.follow(&fabric, "guides/reports.md", "Status, objectives and reports");
    reader.follow(&fabric, "guides/reports.md", "Recovery objectives");

    for heading in ["Many VMs", "Restoring VMs"] {
        fabric.write("web", MIB / 2, 2).await;
        reader.follow(&fabric, "guides/restore.md", heading);
        fabric.assert_disks_are(&fabric.seen("web").await, &point).await;
    }
    reader.follow(&fabric, "guides/verify.md", "Test restores");
    for copy in ["web-dr", "web-copy", "web-check"] {
        fabric.assert_disks_are(&fabric.seen(copy).await, &point).await;
    }
    reader.follow(&fabric, "guides/restore.md", "One disk");
    assert_eq!(fabric.seen("web-copy").await.disks.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guides_restore_files_from_the_fabric_and_from_a_manual_copy() {
    if !outrider_prerequisites::have(&["mke2fs", "qemu-img"]) {
        return;
    }
    let (fabric, point) = with_a_linux_guest().await;
    let reader = Reader(vec![("POINT", point.point_id), ("/mnt/disk", "disk".to_owned())]);
    for heading in ["File-level restore", "Versions of a file", "Export disks"] {
        reader.follow(&fabric, "guides/files.md", heading);
    }
    reader.follow(&fabric, "guides/removable-disks.md", "Manual copies and imports");
    for (file, content) in
        [("plan.docx", "a plan"), ("fstab", FSTAB), ("restored/etc/fstab", FSTAB)]
    {
        assert_eq!(std::fs::read_to_string(fabric.dir().join(file)).expect(file), content);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guide_copies_a_vm_off_site_and_brings_it_back() {
    const PAGE: &str = "guides/offsite.md";
    let minio = outrider_prerequisites::cached(ServerKind::Minio.cached_path());
    let Some(minio) = minio.filter(|_| outrider_prerequisites::have(&["curl", "mke2fs"])) else {
        return;
    };
    let server = ObjectServer::start(ServerKind::Minio, &minio).expect("MinIO starts");
    let (fabric, point) = with_a_linux_guest().await;
    let reader = Reader(vec![
        ("s3://s3.example.com/backups", server.url()),
        ("key.toml", text(&server.credentials_file()).to_owned()),
        ("3f2a91c4", point.point_id.clone()),
    ]);
    for heading in ["Off-site copies", "Copy policies", "On an empty machine"] {
        reader.follow(&fabric, PAGE, heading);
    }
    done(&fabric, &["point", "delete", &point.point_id, "--last"]);
    eventually("the point is removed", async || {
        let deleted = done(&fabric, &["point", "list", "--deleted"]).to_string();
        if deleted.contains(&point.point_id) { Err(deleted) } else { Ok(()) }
    })
    .await;
    reader.follow(&fabric, PAGE, "Restore from a target");
    fabric.assert_disks_are(&fabric.seen("web-restored").await, &point).await;
}

/// A fabric with the recovery kit, the group and the guest's files that the guides name.
async fn with_a_linux_guest() -> (Fabric, rpc::Point) {
    let coordinator_settings = "retention = { delete_delay = \"1s\" }\n".to_owned();
    let mut fabric = Fabric::start(Plan { coordinator_settings, ..Plan::default() }).await;
    let kit = std::fs::read(fabric.recovery_kit().await).expect("the kit");
    std::fs::write(fabric.dir().join("kit.txt"), kit).expect("printed");
    let (root, image) = (fabric.dir().join("guest"), fabric.dir().join("guest.img"));
    for (folder, name, content) in [("etc", "fstab", FSTAB), ("home/anna", "plan.docx", "a plan")] {
        std::fs::create_dir_all(root.join(folder)).expect("a folder");
        std::fs::write(root.join(folder).join(name), content).expect("a file");
    }
    run("mke2fs", &["-q", "-F", "-t", "ext4", "-d", text(&root), text(&image), "4M"]);
    make(&fabric, "web", as_vhdx(fabric.dir(), &std::fs::read(image).expect("the image"))).await;
    done(&fabric, &["group", "create", "nightly", "--every", "0s", "--vm", "web"]);
    let point = fabric.operator.backed_up("web", BackupKind::Full).await;
    (fabric, point)
}
