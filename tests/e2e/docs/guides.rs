//! Runs the commands of the guides for everyday work.
#![cfg(target_os = "linux")]

use std::io::{Cursor, Write};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_harness::object_store::{ObjectServer, ServerKind};
use outrider_lab::{CreateVm, DiskSource, VmShape};
use outrider_tests::command::{done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

use super::reader::{Reader, distant_time_of_day};
use crate::backup::page_files::as_vhdx;

const PLAN: &str = "a plan";
const NOTES: &str = "some notes";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guides_protect_verify_and_restore_a_vm() {
    let fabric = Fabric::start(plan_with_the_guides_hosts()).await;
    let disks = [MIB, MIB].map(|size| DiskSource::Empty { size, block_size: 1 << 20 });
    fabric.vm_with("web", "hv1", disks.into()).await;

    // The time is the last word of a quoted rule, so it includes the closing quote.
    let mut reader = Reader(vec![("22:00'", format!("{}'", distant_time_of_day()))]);
    reader.follow(&fabric, "guides/groups.md", "Create a group");
    let first_point = fabric.operator.points("web").await.remove(0);
    fabric.write("web", MIB / 2, 3).await;
    let point = fabric.operator.backed_up("web", BackupKind::Incremental).await;

    reader.0.push(("POINT", first_point.point_id));
    for heading in [
        "Retention policies",
        "When a VM changes its group",
        "Delete a point",
        "Undelete a point",
        "Hold a point",
        "Locks",
        "Garbage collection",
    ] {
        reader.follow(&fabric, "guides/retention.md", heading);
    }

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
    for heading in ["Verify a recovery point", "Restore times (RTO)", "Signed report"] {
        reader.follow(&fabric, "guides/verify.md", heading);
    }
    reader.follow(&fabric, "guides/lost.md", "First, see what you have");
    for heading in ["Check the status", "Recovery objectives", "Reports for auditors"] {
        reader.follow(&fabric, "guides/reports.md", heading);
    }

    // No scheduled job may start from here on, whatever the time of day.
    done(&fabric, &["group", "pause", "nightly"]);
    reader.follow(&fabric, "guides/groups.md", "Schedules");

    // Each procedure gets a point of its own, or it would be a repetition.
    let mut point = point;
    for heading in ["Many VMs", "Replace a broken VM"] {
        fabric.write("web", MIB / 2, 2).await;
        reader.follow(&fabric, "guides/restore.md", heading);
        fabric.assert_disks_are(&fabric.seen("web").await, &point).await;
        point = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    }
    fabric.write("web", MIB / 2, 4).await;
    reader.follow(&fabric, "guides/rollback.md", "Roll a VM back");
    fabric.assert_disks_are(&fabric.seen("web").await, &point).await;
    reader.follow(&fabric, "guides/restore.md", "Restore a copy");
    reader.follow(&fabric, "guides/verify.md", "Test restores");
    reader.follow(&fabric, "guides/verify.md", "Boot check");
    for copy in ["web-dr", "web-copy", "web-check"] {
        fabric.assert_disks_are(&fabric.seen(copy).await, &point).await;
    }
    reader.follow(&fabric, "guides/restore.md", "One disk");
    assert_eq!(fabric.seen("web-copy").await.disks.len(), 3);

    fabric.lab.delete_vm("web").await.expect("deleted");
    eventually("the VM is gone", async || {
        let vm = fabric.operator.vm("web").await.map_err(|error| error.to_string())?;
        if vm.state == "gone" { Ok(()) } else { Err(vm.state) }
    })
    .await;
    reader.follow(&fabric, "guides/restore.md", "Recover a lost VM");
    fabric.assert_disks_are(&fabric.seen("web").await, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guides_restore_files_from_the_fabric_and_from_a_manual_copy() {
    if !outrider_prerequisites::have(&["qemu-img"]) {
        return;
    }
    let (fabric, point) = with_a_windows_guest().await;
    let path_of = |name: &str| text(&fabric.dir().join(name)).to_owned();
    std::fs::create_dir(path_of("share")).expect("a folder");
    let guest_services = VmShape { guest_service: Some((2, [2, 2])), ..VmShape::default() };
    fabric.lab.shape_vm("web", guest_services).await.expect("turned on");

    let reader = Reader(vec![
        ("POINT", point.point_id.clone()),
        (r"'\\nas\restores'", path_of("share")),
        ("old-server.vhdx", path_of("guest.vhdx")),
        ("/mnt/disk", path_of("disk")),
        ("kit.txt", path_of("kit.txt")),
    ]);
    for heading in [
        "File-level restore",
        "Find a deleted file",
        "Versions of a file",
        "Into the running VM",
        "Onto a host",
        "Export disks",
        "Import a disk image",
    ] {
        reader.follow(&fabric, "guides/files.md", heading);
    }
    for heading in ["Copy to a disk", "Restore from the disk"] {
        reader.follow(&fabric, "guides/removable-disks.md", heading);
    }
    for (file, content) in [
        ("plan.docx", PLAN),
        ("old-plan.docx", PLAN),
        ("notes.txt", NOTES),
        ("restored/anna/notes.txt", NOTES),
        ("DIR/plan.docx", PLAN),
    ] {
        assert_eq!(std::fs::read_to_string(path_of(file)).expect(file), content);
    }

    let other_fabric = Fabric::start(Plan { hosts: vec!["hv3".into()], ..Plan::default() }).await;
    reader.follow(&other_fabric, "guides/removable-disks.md", "Import into a fabric");
    let imported = other_fabric.operator.points("web").await;
    assert_eq!(imported.len(), 1);
    assert_eq!(imported[0].taken_unix_ms, point.taken_unix_ms);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guide_copies_a_vm_off_site_and_brings_it_back() {
    const PAGE: &str = "guides/offsite.md";
    let minio = outrider_prerequisites::cached(ServerKind::Minio.cached_path());
    let Some(minio) = minio.filter(|_| outrider_prerequisites::have(&["curl"])) else { return };
    let server = ObjectServer::start(ServerKind::Minio, &minio).expect("MinIO starts");
    let (fabric, point) = with_a_windows_guest().await;
    let mut reader = Reader(vec![
        ("s3://s3.example.com/backups", server.url()),
        ("key.toml", text(&server.credentials_file()).to_owned()),
        ("3f2a91c4", point.point_id.clone()),
    ]);
    for heading in ["Copy a group to a bucket", "Copy policies", "On an empty machine"] {
        reader.follow(&fabric, PAGE, heading);
    }

    done(&fabric, &["point", "delete", &point.point_id, "--last"]);
    eventually("the point is removed", async || {
        let deleted = done(&fabric, &["point", "list", "--deleted"]).to_string();
        if deleted.contains(&point.point_id) { Err(deleted) } else { Ok(()) }
    })
    .await;

    reader.follow_blocks(&fabric, PAGE, "Restore from a target", 0..3);
    let retrieved = fabric.operator.points("web").await.remove(0);
    reader.0.push(("NEW-POINT", retrieved.point_id));
    reader.follow_blocks(&fabric, PAGE, "Restore from a target", 3..usize::MAX);
    fabric.assert_disks_are(&fabric.seen("web-restored").await, &point).await;
}

/// A cluster whose hosts have the names that the guides use.
pub(super) fn plan_with_the_guides_hosts() -> Plan {
    Plan { hosts: vec!["hv1".to_owned(), "hv2".to_owned()], ..Plan::default() }
}

/// A fabric with the recovery kit, the group and the guest's files that the guides name.
async fn with_a_windows_guest() -> (Fabric, api::RecoveryPoint) {
    let coordinator_settings = "retention = { delete_delay = \"1s\" }\n".to_owned();
    let plan = Plan { coordinator_settings, ..plan_with_the_guides_hosts() };
    let mut fabric = Fabric::start(plan).await;
    let kit = std::fs::read(fabric.recovery_kit().await).expect("the kit");
    std::fs::write(fabric.dir().join("kit.txt"), kit).expect("printed");

    let disks = vec![DiskSource::CopyOf(as_vhdx(fabric.dir(), &volume_with_annas_files()))];
    fabric.lab.create_vm(CreateVm::new("web", "hv1", "Volume1", disks)).await.expect("made");
    fabric.operator.placed_on("web", "hv1").await;

    done(&fabric, &["group", "create", "nightly", "--every", "0s", "--vm", "web"]);
    let point = fabric.operator.backed_up("web", BackupKind::Full).await;
    (fabric, point)
}

/// A FAT volume, because it takes Windows paths and needs no tool.
fn volume_with_annas_files() -> Vec<u8> {
    let mut volume = Cursor::new(vec![0; 4 << 20]);
    fatfs::format_volume(&mut volume, fatfs::FormatVolumeOptions::new()).expect("formatted");
    volume.set_position(0);

    let files = fatfs::FileSystem::new(&mut volume, fatfs::FsOptions::new()).expect("a volume");
    for folder in ["Users", "Users/anna"] {
        files.root_dir().create_dir(folder).expect("a folder");
    }
    for (path, content) in [("Users/anna/plan.docx", PLAN), ("Users/anna/notes.txt", NOTES)] {
        let mut file = files.root_dir().create_file(path).expect("a file");
        file.write_all(content.as_bytes()).expect("written");
    }
    files.unmount().expect("unmounted");

    volume.into_inner()
}
