//! Volumes that page, that have no statistics, or whose disk hangs.

use std::process::Command;

use outrider_api::BackupKind;
use outrider_tests::Plan;
use outrider_tests::command::{cli, done};

use super::LEASE_MS;
use super::guest::{self, Guest, GuestPlan};
use crate::machine::{NAME, assert_fails, ended, export, fabric, output};

const SETUP: &str = "
mkdir /paging /uncounted /hung /cgroup
mkfs.ext4 -q -b 4096 /dev/vda && mount -t ext4 /dev/vda /paging
mkfs.ext4 -q /dev/vdb && mount -t ext4 /dev/vdb /uncounted
mkfs.ext4 -q /dev/vdc && mount -t ext4 /dev/vdc /hung
echo 0 >/sys/block/vdb/queue/iostats
mount -t cgroup2 none /cgroup
echo '+memory +io' >/cgroup/cgroup.subtree_control
mkdir /cgroup/paging /cgroup/hung
";
/// Rewrites a file in memory, and pages it out again.
const PAGING: &str = "
dd if=/dev/zero of=/paging/swap bs=1M count=2; chmod 600 /paging/swap
mkswap /paging/swap; swapon /paging/swap
mkdir /memory; mount -t tmpfs none /memory
sh -c 'echo $$ >/cgroup/paging/cgroup.procs; while [ ! -e /stop ]; do
    echo rows 1<>/memory/page; echo 1M >/cgroup/paging/memory.reclaim; usleep 30000
done' >/dev/null 2>&1 &
until grep -q 'pswpout [1-9]' /proc/vmstat; do sleep 1; done
";
/// The dirty pages of this file are written back at two bytes a second.
const HANG: &str = r#"
echo "$(cat /sys/block/vdc/dev) wbps=2" >/cgroup/hung/io.max
sh -c 'echo $$ >/cgroup/hung/cgroup.procs; seq 9000 >/hung/stuck'
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `.ci/full machines`"]
async fn a_volume_that_pages_lacks_statistics_or_hangs_costs_no_other_its_backup() {
    let Some(tools) = guest::tools() else { return };
    let (fabric, _) = fabric(Plan { lease_ms: LEASE_MS, ..Plan::default() }).await;
    super::sh(&fabric, "truncate -s 16M vda; truncate -s 4M vdb vdc");
    let settings = "freeze_timeout = '20s'";
    let plan = GuestPlan { name: NAME, images: &["vda", "vdb", "vdc"], setup: SETUP, settings };
    let guest = Guest::boot(&tools, &fabric, plan).await;
    done(&fabric, &["group", "create", "all", "--vm", NAME]);

    let start_backup = async || fabric.operator.backup(NAME, BackupKind::Incremental).await;
    let back_up = async |text: &str| {
        guest.sh(&format!("echo {text} >/paging/file"));
        let job = ended(&fabric, &start_backup().await).await;
        let shown = cli(&fabric, &["job", "show", &job.job_id]).stdout;
        println!("{shown}");
        assert!(job.data_safe && job.attempts.len() == 1);

        let image = export(&fabric, "/paging");
        let read = format!("e2fsck -fn {image:?} >&2; debugfs -R 'cat file' {image:?}");
        assert_eq!(output(Command::new("sh"), &read), text);
        shown
    };

    guest.sh(PAGING);
    let shown = back_up("first").await;
    assert!(shown.contains("the longest pause of writes was"));
    assert!(shown.contains("warning     the I/O statistics of volume /uncounted"));
    assert!(!shown.contains("volume /paging") && !shown.contains("volume /hung"));
    println!("{}", guest.sh("touch /stop; grep pswpout /proc/vmstat"));

    guest.sh(HANG);
    let shown = back_up("second").await;
    assert!(shown.contains("lacks volume /hung: its disk has completed no write"));
    assert!(shown.contains("is the last one with that data and is held"));
    let machine = cli(&fabric, &["vm", "show", NAME]).stdout;
    assert!(machine.contains("incomplete"), "{machine}");

    done(&fabric, &["group", "edit", "all", "--require-all-disks"]);
    assert_fails(&fabric, &start_backup().await, "its disk has completed no write").await;
    assert_eq!(fabric.operator.points(NAME).await.len(), 2);
}
