//! Disks fail or vanish, LVM hangs, and the agent is killed with all its processes.

use outrider_api::{BackupKind, Job};
use outrider_tests::command::done;
use outrider_tests::{Fabric, Plan};

use super::guest::{self, Guest, GuestPlan};
use super::omitted_volumes::{SETUP, assert_lacks};
use super::{LEASE_MS, journal, sh};
use crate::machine::{NAME, ended, fabric, held_backup, release};

/// Both `/bad` volumes get a bad sector among their used blocks.
const FAILING_VOLUMES: &str = r#"
volume /dev/vda /quiet; volume /dev/vdb /frozen; volume /dev/vdc /hung
dmsetup create plain --table '0 16384 linear /dev/vdd 0'; volume /dev/mapper/plain /bad
dmsetup create pv --table '0 65536 linear /dev/vde 0'; lvm vgcreate -s 1m data /dev/mapper/pv
echo 'devices { filter = ["a|mapper/pv|", "r|.*|"] }' >>/etc/lvm/lvm.conf
for name in bad frozen; do lvm lvcreate -L 8m -n $name data; volume /dev/data/$name /$name-lv; done
for folder in /bad /bad-lv; do yes | head -c 3000000 >$folder/rows; done; sync
damage() {
    printf '%s\n' "0 9000 linear $2 0" '9000 8 error' "9008 $(($3 - 9008)) linear $2 9008" |
        dmsetup load $1
    dmsetup resume $1
}
damage plain /dev/vdd 16384; damage pv /dev/vde 65536
fsfreeze --freeze /frozen; fsfreeze --freeze /frozen-lv
"#;
const HUNG_READS: &str = r#"
echo "$(cat /sys/block/vdc/dev) rbps=2" >/cgroup/agent/io.max
cat /agent.pid >/cgroup/agent/cgroup.procs
"#;
/// While `/hang` names a volume, its `lvcreate` waits.
const LOGICAL_VOLUMES: &str = r#"
lvm vgcreate -s 1m data /dev/vda; lvm vgcreate -s 1m other /dev/vdb; volume /dev/vdc /plain
for name in data/quiet data/next other/apart; do
    lvm lvcreate -L 12m -n $name; volume /dev/$name /${name#*/}
done
mkdir /real; mv /bin/lvm /real; touch /hang
cat >/bin/lvm <<'END'
#!/bin/sh
for last; do :; done
while [ $1 = lvcreate ] && [ "$(cat /hang)" = $last ]; do touch /hanging; sleep 1; done
exec /real/lvm "$@"
END
chmod +x /bin/lvm
"#;
const AWAIT_HANG: &str = "until [ -e /hanging ]; do sleep 1; done";
const AWAIT_NO_SNAPSHOT: &str = "while ls /dev/mapper | grep -q outrider; do sleep 1; done";
const CUT_OFF: &str = "ip route del 127.0.0.1/32; ip route add unreachable 127.0.0.1/32";
const RECONNECT: &str = "ip route replace 127.0.0.1/32 via 10.0.2.2";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `.ci/full machines`"]
async fn a_frozen_unreadable_or_detached_volume_is_named_and_costs_no_other_its_backup() {
    let Some((fabric, guest)) = boot(&["8M", "8M", "8M", "8M", "32M"], FAILING_VOLUMES).await
    else {
        return;
    };

    guest.sh(HUNG_READS);
    let lacks = [
        ("/frozen", "has frozen it"),
        ("/frozen-lv", "has frozen it"),
        ("/hung", "no read"),
        ("/bad", "reports errors"),
        ("/bad-lv", "its disk has failed"),
    ];
    assert_lacks(&fabric, &start_backup(&fabric).await, &lacks).await;

    // These fail if the agent has ended the other program's freezes.
    guest.sh("fsfreeze --unfreeze /frozen; fsfreeze --unfreeze /frozen-lv");
    guest.sh("echo $(cat /sys/block/vdc/dev) rbps=max >/cgroup/agent/io.max
        dmsetup load plain --table '0 16384 linear /dev/vdd 0'; dmsetup resume plain
        umount /bad-lv /frozen-lv; lvm lvremove -y data");
    for _ in 0..2 {
        let lacks = ["/bad-lv", "/frozen-lv"].map(|name| (name, "an earlier backup saw it"));
        assert_lacks(&fabric, &start_backup(&fabric).await, &lacks).await;
    }

    guest.sh(r#"echo "exclude = ['/bad-lv', '/frozen-lv']" >>/etc/node.toml
        old=$(cat /agent.pid); kill $old; while [ -e /proc/$old ]; do sleep 1; done"#);
    assert_lacks(&fabric, &start_backup(&fabric).await, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `.ci/full machines`"]
async fn no_freeze_or_snapshot_outlasts_a_hung_lvm_a_killed_agent_or_a_lost_lease() {
    let Some((fabric, guest)) = boot(&["64M", "24M", "8M"], LOGICAL_VOLUMES).await else { return };

    println!("only its own volume group waits for a hung lvcreate, and not until it ends");
    guest.sh("echo data/quiet >/hang");
    let job = start_backup(&fabric).await;
    guest.sh(&format!("{AWAIT_HANG}; touch /plain /apart; dmsetup info data-next | grep SUSP"));
    guest.sh("echo later >/next/journal; : >/hang");
    assert_lacks(&fabric, &job, &[]).await;
    assert!(ended(&fabric, &job).await.warnings.concat().contains("without LVM snapshots"));
    assert_eq!(journal(&fabric, "/next"), "later");

    println!("the lease is lost");
    guest.sh("dd if=/dev/urandom of=/quiet/large bs=1M count=6");
    let job = held_backup(&fabric).await;
    guest.sh(&format!("until [ -e /dev/data/outrider-*-1 ]; do sleep 1; done; {CUT_OFF}"));
    guest.sh(AWAIT_NO_SNAPSHOT);
    release(&fabric);

    println!("all processes are killed while the other volumes wait for a thin one");
    guest.sh("lvm lvcreate -L 16m -T data/pool -V 4m -n thin; mkfs.ext4 -q /dev/data/thin
        mkdir /thin; mount -t ext4 /dev/data/thin /thin; echo data/thin >/hang; rm /hanging
        cat /agent.pid >/cgroup/agent/cgroup.procs");
    guest.sh(&format!("{RECONNECT}; {AWAIT_HANG}; {CUT_OFF}"));
    guest.sh("watchdog=$(grep -l '[h]eld=' /proc/[0-9]*/cmdline 2>/dev/null | head -1)
        grep -x -- -1000 ${watchdog%/*}/oom_score_adj
        dmsetup info data-next | grep SUSP; echo 1 >/cgroup/agent/cgroup.kill; : >/hang");
    guest.sh(&format!("touch /plain /quiet /next /apart; {RECONNECT}"));
    assert_lacks(&fabric, &job, &[]).await;
}

pub(super) async fn boot(sizes: &[&str], volumes: &str) -> Option<(Fabric, Guest)> {
    boot_with_settings(sizes, volumes, "").await
}

/// `settings` are further lines of `[machine]`.
pub(super) async fn boot_with_settings(
    sizes: &[&str],
    volumes: &str,
    settings: &str,
) -> Option<(Fabric, Guest)> {
    let tools = guest::tools()?;
    let (fabric, _) = fabric(Plan { lease_ms: LEASE_MS, ..Plan::default() }).await;
    let images = &["vda", "vdb", "vdc", "vdd", "vde"][..sizes.len()];
    for (image, size) in images.iter().zip(sizes) {
        sh(&fabric, &format!("truncate -s {size} {image}"));
    }

    let setup = format!("{SETUP}{volumes}");
    let settings = format!("freeze_timeout = '60s'\n{settings}");
    let plan = GuestPlan { name: NAME, images, setup: &setup, settings: &settings };
    let guest = Guest::boot(&tools, &fabric, plan).await;
    done(&fabric, &["group", "create", "all", "--vm", NAME]);
    Some((fabric, guest))
}

pub(super) async fn start_backup(fabric: &Fabric) -> Job {
    fabric.operator.backup(NAME, BackupKind::Incremental).await
}
