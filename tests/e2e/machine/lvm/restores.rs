//! No volume stands in for another, and a restore harms nothing beside its device.

use outrider_prerequisites::have;
use outrider_tests::command::{cli, done, refused};

use super::failures::{boot, start_backup};
use super::omitted_volumes::assert_lacks;
use super::sh;
use crate::machine::{NAME, ended, export};

const VOLUME_LIST: &str = "/etc/identity/state/volumes.json";
const VOLUMES: &str = "
volume /dev/vda /quiet; head -c 2000000 /dev/urandom >/quiet/rows
mkdir /old /clone; mkfs.ext4 -q -O ^has_journal /dev/vdb; cat /dev/vdb >/clone.img
mount -t ext4 /dev/vdb /old; mkdir /old/quiet; echo stale | tee /old/quiet/deleted /old/only
";
/// The pool is smaller than `/quiet`, and its new chunks show what the disk held before.
const TARGETS: &str = "
lvm vgcreate -s 1m data /dev/vdd
lvm lvcreate -L 2m -Zn -c 1m -T data/pool -V 32m -n thin
lvm lvcreate -L 32m -n thick data; lvm lvcreate -s -L 4m -n before data/thick
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `.ci/full machines`"]
async fn no_volume_stands_in_for_another_and_a_restore_spares_pools_snapshots_and_writers() {
    if !have(&["sfdisk"]) {
        return;
    }
    let Some((fabric, guest)) = boot(&["32M", "4M", "4M", "80M"], VOLUMES).await else { return };
    assert_lacks(&fabric, &start_backup(&fabric).await, &[]).await;

    let get = |path| cli(&fabric, &["files", "get", "--vm", NAME, path]);
    refused(&fabric, &["files", "list", "--vm", NAME, "/quiet/deleted"], "does not exist");
    assert_eq!(get("/old/quiet/deleted").stdout, "stale\n");
    refused(&fabric, &["files", "list", "--vm", NAME, "/only"], "which has /quiet, /old");

    let by_name = ["--vm", NAME, "--disk", "/old", "/only"];
    let files = |command: &[&'static str]| [&["files"][..], command, &by_name[..]].concat();
    assert_eq!(cli(&fabric, &files(&["get"])).stdout, "stale\n");
    assert!(cli(&fabric, &files(&["versions"])).stderr.contains("--disk /old"));
    done(&fabric, &files(&["restore", "--into-vm", "--to=/quiet"]));
    assert_eq!(guest.sh("cat /quiet/outrider-*/only"), "stale");

    println!("a volume without a journal fails, its clone is mounted, and the list is damaged");
    guest.sh("xfs_io -x -c shutdown /old; cat /clone.img >/dev/vdc; mount -t ext4 /dev/vdc /clone");
    guest.sh(&format!("grep /old {VOLUME_LIST}; : >{VOLUME_LIST}"));
    let job = start_backup(&fabric).await;
    let lacks = [("/old", "its file system has failed"), (VOLUME_LIST, "damaged or unreadable")];
    assert_lacks(&fabric, &job, &lacks).await;
    guest.sh(&format!("[ ! -s {VOLUME_LIST} ]"));
    assert!(ended(&fabric, &job).await.warnings.concat().contains("is held"));

    println!("restores");
    guest.sh("kill -STOP $(cat /agent.pid)");
    let write = format!(
        "outrider disk write --identity /etc/operator --coordinators {} --vm {NAME} \
         --disk /quiet --overwrite --to",
        fabric.addresses.join(",")
    );
    let assert_refused = |device: &str, reason: &str| {
        let output = guest.sh(&format!("! {write} {device}"));
        assert!(output.contains(reason), "{output}");
    };
    assert_refused("/dev/vdd 3<>/dev/vdd", "has it open for writing");
    guest.sh("blockdev --setro /dev/vdd");
    assert_refused("/dev/vdd", "it is read-only");
    guest.sh("blockdev --setrw /dev/vdd");

    sh(&fabric, "echo ,8M | sfdisk -q vdd");
    guest.sh("blockdev --rereadpt /dev/vdd; [ -e /dev/vdd1 ]");
    guest.sh(&format!("{write} /dev/vdd; [ ! -e /dev/vdd1 ]"));

    sh(&fabric, "yes | head -c 80M | dd of=vdd bs=1M conv=notrunc");
    guest.sh(TARGETS);
    assert_refused("/dev/data/thick", "snapshot data/before is too small");
    assert_refused("/dev/data/thin", "its thin pool can spare");

    guest.sh("lvm lvextend -L 20m data/pool; echo old | dd of=/dev/data/thin bs=1M seek=30");
    guest.sh(&format!("{write} /dev/data/thin"));
    let expected = sh(&fabric, &format!("md5sum <{:?}", export(&fabric, "/quiet")));
    assert_eq!(guest.sh("md5sum </dev/data/thin"), expected);
}
