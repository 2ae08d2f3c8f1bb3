//! A backup goes on without a busy volume, and names each volume that its point lacks.

use outrider_api::{BackupKind, Job};
use outrider_prerequisites::have;
use outrider_tests::command::{cli, done};
use outrider_tests::{Fabric, Plan};

use super::guest::{self, Guest, GuestPlan};
use super::{LEASE_MS, journal, sh};
use crate::machine::{NAME, ended, fabric, held_backup, release};

const SETTINGS: &str = "freeze_timeout = '20s'";
pub(super) const SETUP: &str = "
volume() { mkdir $2; mkfs.ext4 -q -b 4096 $1; mount -t ext4 $1 $2; echo rows >$2/journal; }
mkdir /cgroup; mount -t cgroup2 none /cgroup
echo '+memory +io' >/cgroup/cgroup.subtree_control; mkdir /cgroup/writer /cgroup/agent
";
const PLAIN_VOLUMES: &str = "
mkdir /scrub; mount -t btrfs /dev/vda /scrub; dd if=/dev/zero of=/scrub/rows bs=1M count=16
volume /dev/vdb /dirty; volume /dev/vdc /fast; volume /dev/vdd /quiet; sync
";
/// The snapshot is that of an interrupted `outrider node doctor`.
const LOGICAL_VOLUMES: &str = "
lvm vgcreate -s 1m data /dev/vda
for name in quiet dirty held; do lvm lvcreate -L 8m -n $name data; volume /dev/data/$name /$name; done
lvm lvcreate -s -L 1m --addtag outrider-00000000-0000 -n outrider-00000000-0000-0 data/quiet
";
/// Each flush of `/dirty` takes eight seconds.
const DIRTY_PAGES: &str = r#"
echo "$(findmnt -rno MAJ:MIN /dirty) wbps=262144" >/cgroup/writer/io.max
sh -c 'echo $$ >/cgroup/writer/cgroup.procs; while [ ! -e /stop ]; do
    dd if=/dev/zero of=/dirty/table bs=1M count=2 conv=notrunc; touch /dirtied; sleep 1
done; touch /stopped' >/dev/null 2>&1 &
until [ -e /dirtied ]; do sleep 1; done
"#;
/// The agent needs over eight seconds for what changes on `/fast` in one.
const FAST_CHANGE: &str = r#"
echo "$(findmnt -rno MAJ:MIN /fast) rbps=262144" >/cgroup/agent/io.max
cat /agent.pid >/cgroup/agent/cgroup.procs
(while :; do dd if=/dev/zero of=/fast/table bs=1M count=2 conv=notrunc; sleep 1; done) >/dev/null 2>&1 &
"#;
const SCRUB: &str = "
mkdir -p /var/lib/btrfs; echo 1k >$(echo /sys/fs/btrfs/*/devinfo/1/scrub_speed_max)
btrfs scrub start -B /scrub >/dev/null 2>&1 &
until btrfs scrub status /scrub | grep -q running; do sleep 1; done
";
/// The next `lvcreate` dies while it has its volume suspended.
const DYING_LVCREATE: &str = r#"
mkdir /real; mv /bin/lvm /real
cat >/bin/lvm <<'END'
#!/bin/sh
[ $1 != lvcreate ] || { mv /real/lvm /bin; dmsetup suspend data-quiet; kill -9 $$; }
exec /real/lvm "$@"
END
chmod +x /bin/lvm
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `.ci/full machines`"]
async fn a_point_names_the_volumes_that_are_scrubbed_flush_slowly_change_fast_or_are_new() {
    let Some(tools) = guest::tools().filter(|_| have(&["btrfs", "mkfs.btrfs"])) else { return };
    let (fabric, _) = fabric(Plan { lease_ms: LEASE_MS, ..Plan::default() }).await;
    sh(&fabric, "truncate -s 48M vda; truncate -s 8M vdb vdc vdd vde; mkfs.btrfs -q --mixed vda");
    let setup = format!("{SETUP}{PLAIN_VOLUMES}");
    let images = ["vda", "vdb", "vdc", "vdd", "vde"];
    let plan = GuestPlan { name: NAME, images: &images, setup: &setup, settings: SETTINGS };
    let guest = Guest::boot_with(&tools, &fabric, plan, &["btrfs"]).await;
    done(&fabric, &["group", "create", "all", "--vm", NAME]);

    guest.sh(&[DIRTY_PAGES, FAST_CHANGE, SCRUB].concat());
    let job = held_backup(&fabric).await;
    guest.sh("touch /stop; mkdir /new; mkfs.ext4 -q /dev/vde; mount -t ext4 /dev/vde /new");
    release(&fabric);

    let lacks = [
        ("/scrub", "a Btrfs scrub"),
        ("/dirty", "faster than its disk takes"),
        ("/fast", "faster than it is stored"),
        ("/new", "appeared during the backup"),
    ];
    assert_lacks(&fabric, &job, &lacks).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `.ci/full machines`"]
async fn a_busy_volume_costs_no_other_its_backup_if_all_have_snapshots() {
    let Some(tools) = guest::tools() else { return };
    let (fabric, _) = fabric(Plan { lease_ms: LEASE_MS, ..Plan::default() }).await;
    sh(&fabric, "truncate -s 64M vda");
    let setup = format!("{SETUP}{LOGICAL_VOLUMES}");
    let plan = GuestPlan { name: NAME, images: &["vda"], setup: &setup, settings: SETTINGS };
    let guest = Guest::boot(&tools, &fabric, plan).await;
    done(&fabric, &["group", "create", "all", "--vm", NAME]);
    let start_backup = async || fabric.operator.backup(NAME, BackupKind::Incremental).await;
    let logical_volumes = || guest.sh("echo $(lvm lvs --noheadings -o lv_name 2>/dev/null)");

    guest.sh(&format!("dmsetup suspend data-held{DIRTY_PAGES}"));
    let lacks = [("/dirty", "faster than its disk takes"), ("/held", "has suspended it")];
    assert_lacks(&fabric, &start_backup().await, &lacks).await;
    assert_eq!(logical_volumes(), "dirty held quiet");

    println!("the volumes are quiet, and LVM is killed");
    guest
        .sh("touch /stop; until [ -e /stopped ]; do sleep 1; done; dmsetup resume data-held; sync");
    guest.sh(DYING_LVCREATE);
    assert_lacks(&fabric, &start_backup().await, &[]).await;
    guest.sh("[ ! -e /real/lvm ]; touch /quiet /dirty /held");
    assert_eq!(logical_volumes(), "dirty held quiet");

    println!("no snapshot is taken beside a swap file, or from the reserve of a thin pool");
    let doctor = |script: &str| {
        let report = guest.sh(&format!("{script}; outrider node doctor --config /etc/node.toml"));
        report.matches("is read from an LVM snapshot").count()
    };
    assert_eq!(doctor("cd /held; head -c 99999 /dev/zero >swap; mkswap swap; swapon swap"), 2);
    assert_eq!(doctor("lvm lvcreate -L 4m -T data/pool -V 16m -n thin"), 0);
}

/// The job's point has `/quiet`, and lacks exactly these volumes, for these reasons.
pub(super) async fn assert_lacks(fabric: &Fabric, job: &Job, lacks: &[(&str, &str)]) {
    let job = ended(fabric, job).await;
    let shown = cli(fabric, &["job", "show", &job.job_id]).stdout;
    println!("{shown}");
    assert!(job.data_safe && job.host_clean);
    assert!(shown.contains("the longest pause of writes was"));
    assert_eq!(journal(fabric, "/quiet"), "rows");

    assert_eq!(job.omitted_disks.len(), lacks.len());
    for (volume, reason) in lacks {
        let omitted = job.omitted_disks.iter().find(|disk| disk.slot == *volume).expect(volume);
        assert!(omitted.message.contains(reason), "{omitted:?}");
    }
    let machine = done(fabric, &["vm", "show", NAME]).to_string();
    assert_eq!(machine.contains("\"incomplete\""), !lacks.is_empty(), "{machine}");
}
