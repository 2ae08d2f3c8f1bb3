//! Two nodes of a guest cluster, and a volume group that moves between them.

use outrider_api::{BackupKind, Job};
use outrider_lab::DiskSource;
use outrider_tests::command::{done, text};
use outrider_tests::{Fabric, Plan};

use super::guest::{self, Guest, GuestPlan};
use super::{LEASE_MS, sh, vm_shows};
use crate::machine::{ended, fabric, held_backup_of};

const NODES: [&str; 2] = ["guest:sql:a", "guest:sql:b"];
const DISK: &str = "guest:sql:shared:data";
const OWN_VOLUME: &str = "mkdir /own /data; mkfs.ext4 -q /dev/vdb; mount -t ext4 /dev/vdb /own";
const TAKE: &str = "lvm vgchange -ay shared; mount -t ext4 /dev/shared/data /data";
const GIVE_UP: &str = "umount /data; lvm vgchange -an shared";
const WRITE: &str = "dd if=/dev/urandom of=/data/rows bs=1M count=12 conv=fsync";

async fn assert_exact_and_clean(fabric: &Fabric, owner: &Guest, job: &Job) {
    let job = ended(fabric, job).await;
    assert!(job.data_safe && job.host_clean, "{job:?}");
    let to = fabric.dir().join(&job.job_id);
    done(fabric, &["export", "--vm", DISK, "--disk", "1", "--format", "raw", "--to", text(&to)]);
    let restored = sh(
        fabric,
        &format!("e2fsck -fn {to:?}/*.raw >&2; debugfs -R 'cat rows' {to:?}/*.raw | md5sum"),
    );
    assert_eq!(restored, owner.sh("md5sum </data/rows"));
    assert_eq!(owner.sh("lvm lvs --noheadings -o lv_name 2>/dev/null"), "data");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_follows_a_shared_disk_when_its_owner_dies_or_gives_it_up() {
    let Some(tools) = guest::tools() else { return };
    let (fabric, _) = fabric(Plan { lease_ms: LEASE_MS, ..Plan::default() }).await;
    sh(&fabric, "truncate -s 96M shared; truncate -s 16M a b");
    let plan = |name, images| GuestPlan {
        name,
        images,
        setup: OWN_VOLUME,
        settings: "shared = { data = ['/data'] }",
    };
    let first = Guest::boot(&tools, &fabric, plan(NODES[0], &["shared", "a"])).await;
    first.sh(&format!("lvm vgcreate shared /dev/vda; lvm lvcreate -L 48m -n data shared; mkfs.ext4 -q /dev/shared/data; {TAKE}; {WRITE}"));
    fabric.operator.placed_on(DISK, NODES[0]).await;
    assert_exact_and_clean(
        &fabric,
        &first,
        &fabric.operator.backup(DISK, BackupKind::Incremental).await,
    )
    .await;

    println!("its owner loses power during a backup");
    first.sh(WRITE);
    let job = held_backup_of(&fabric, DISK, NODES[0]).await;
    drop(first);
    let second = Guest::boot(&tools, &fabric, plan(NODES[1], &["shared", "b"])).await;
    assert!(second.sh("lvm lvs").contains("outrider-"));
    second.sh(TAKE);
    assert_exact_and_clean(&fabric, &second, &job).await;

    println!("a backup does not stop a planned failover");
    second.sh(WRITE);
    let job = held_backup_of(&fabric, DISK, NODES[1]).await;
    second.sh(GIVE_UP);
    done(&fabric, &["host", "limit", NODES[1], "--backups", "0"]);
    let own =
        ended(&fabric, &fabric.operator.backup(NODES[1], BackupKind::Incremental).await).await;
    assert!(own.data_safe, "{own:?}");
    second.sh(TAKE);
    assert_exact_and_clean(&fabric, &second, &job).await;
    assert_eq!(fabric.operator.points(DISK).await.len(), 3);

    println!("it counts for the VM of a node");
    let disks =
        vec![DiskSource::Empty { size: 16 << 20, block_size: 1 << 20 }, DiskSource::PassThrough];
    fabric.vm_with("erp", "alpha", disks).await;
    done(&fabric, &["group", "create", "all", "--vm", "erp", "--vm", NODES[1], "--vm", DISK]);
    fabric.operator.backed_up("erp", BackupKind::Full).await;
    done(&fabric, &["host", "link", NODES[1], "--vm", "erp"]);
    vm_shows(&fabric, "\"on-demand\"").await;
    // Its own point is from when it had given the disk up.
    let node = || done(&fabric, &["vm", "show", NODES[1]]).to_string();
    assert!(!node().contains("\"incomplete\""), "{}", node());
    done(&fabric, &["vm", "pause", DISK]);
    vm_shows(&fabric, "backs up: /dev/vda").await;
    assert!(node().contains("\"incomplete\""), "{}", node());
}
