//! Files go back to where the machine had them, and leave room for its programs.

use outrider_prerequisites::have;
use outrider_tests::Plan;
use outrider_tests::command::{cli, done};

use super::failures::{boot_with_settings, start_backup};
use super::guest::{self, Guest, GuestPlan};
use super::{LEASE_MS, sh};
use crate::machine::{NAME, ended, fabric};

/// Old copies lie beneath three mounts, none of which is in `/etc/fstab`.
const VOLUMES: &str = "
volume /dev/vda /srv; volume /dev/vdb /data; mkfs.ext4 -q /dev/vdc
mkdir /srv/db /srv/memory /srv/excluded /data/db
echo stale | tee /srv/db/rows /srv/memory/rows /srv/excluded/rows; echo saved >/data/db/rows
mount --bind /data/db /srv/db; mount -t tmpfs none /srv/memory; mount -t ext4 /dev/vdc /srv/excluded
yes | head -c $(($(stat -fc '%a * %S' /data) * 2 / 3)) >/data/large
";
const SETTINGS: &str = "exclude = ['/dev/vdc']\nrestore_in_place = ['/srv', '/data']";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `.ci/full machines`"]
async fn hidden_files_replace_nothing_and_a_restore_fills_no_volume() {
    let Some((fabric, guest)) =
        boot_with_settings(&["8M", "8M", "8M", "32M"], VOLUMES, SETTINGS).await
    else {
        return;
    };
    let job = ended(&fabric, &start_backup(&fabric).await).await;
    assert!(job.data_safe, "{job:?}");

    let assert_says = |command: &str, expected: &str| {
        let line = format!("files {command} --vm {NAME}");
        let run = cli(&fabric, &Vec::from_iter(line.split(' ')));
        let output = run.stdout + &run.stderr;
        assert!(output.contains(expected), "{line}: {output}");
    };
    let in_place = |arguments: &str, expected: &str| {
        assert_says(&format!("restore --into-vm --in-place {arguments}"), expected);
    };

    assert_says("get /srv/db/rows", "saved");
    assert_says("get /srv/memory/rows", "type tmpfs");
    assert_says("get /srv/excluded/rows", "mounts /dev/vdc on /srv/excluded");

    guest.sh("echo damaged >/srv/db/rows; ln /data/db/rows /data/other-name");
    in_place("--disk /srv / --to /srv", "a mount or a link differs");
    assert_eq!(guest.sh("cat /srv/db/rows"), "damaged");
    in_place("/srv/db --to /srv", "1 replaced files had other hard links");
    assert_eq!(guest.sh("cat /srv/db/rows"), "saved");

    println!("the page cache hides damage on the disk");
    guest.sh("fsfreeze --freeze /data; fsfreeze --unfreeze /data; cat /srv/db/rows");
    sh(
        &fabric,
        "block=$(debugfs -R 'bmap db/rows 0' vdb)
        size=$(debugfs -R stats vdb | sed -n 's/^Block size: *//p')
        printf wrong | dd of=vdb bs=$size seek=$block conv=notrunc",
    );
    in_place("/srv/db --to /srv", "restore completed");
    assert_eq!(guest.sh("echo 1 >/proc/sys/vm/drop_caches; cat /srv/db/rows"), "saved");

    guest.sh("chown 12:34 /srv/memory /srv/excluded");
    in_place("/srv --to /", "1 could not be restored");
    assert_eq!(guest.sh("stat -c %u /srv/memory /srv/excluded; umount /srv/db"), "12\n12");

    in_place("/srv --to /", "a mount or a link differs");
    assert_eq!(guest.sh("cat /srv/db/rows; echo newer >/data/db/rows"), "stale");

    guest.sh("echo changed >>/data/large");
    in_place("/data --to /", "for running programs");
    assert_says("restore --into-vm /data/large --to /data", "for running programs");
    assert_eq!(guest.sh("cat /data/db/rows; find /data -name '*outrider*'"), "newer");

    println!("a thin pool is smaller than its volume");
    guest.sh("lvm vgcreate -s 1m thin /dev/vdd; lvm lvcreate -L 2m -T thin/pool -V 16m -n data
        mkfs.ext4 -q -O ^has_journal /dev/thin/data; mkdir /thin
        mount -t ext4 /dev/thin/data /thin; head -c 500000 /dev/urandom >/thin/rows; sync");
    assert_says("restore --into-vm /data/large --to /thin", "in the thin pool");

    println!("another volume takes the mount point");
    guest.sh("umount /data; mount -t ext4 /dev/vda /data");
    in_place("/data/db --to /data", "on another file system now");
    assert_eq!(guest.sh("cat /data/db/rows"), "stale");
    in_place("--disk /data /db --to /data", "restore completed");
    assert_eq!(guest.sh("cat /data/db/rows"), "saved");

    println!("a file system without a UUID takes it");
    guest.sh("mount -t tmpfs none /data; mkdir /data/db; echo unrelated >/data/db/rows");
    in_place("/data/db --to /data", "on another file system now (UUID unknown");
    assert_eq!(guest.sh("cat /data/db/rows"), "unrelated");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `.ci/full machines`"]
async fn a_restore_in_place_rewrites_neither_snapshots_nor_identical_files() {
    let Some(tools) = guest::tools().filter(|_| have(&["btrfs", "mkfs.btrfs"])) else { return };
    let (fabric, _) = fabric(Plan { lease_ms: LEASE_MS, ..Plan::default() }).await;
    sh(&fabric, "truncate -s 32M vda; mkfs.btrfs -q --mixed vda");

    let setup = "mkdir /srv; mount -t btrfs /dev/vda /srv; btrfs subvolume create /srv/nested
        seq 9000 >/srv/same; chmod 640 /srv/same; ln /srv/same /srv/twin; echo good >/srv/nested/rows
        for name in kept gone; do btrfs subvolume snapshot -r /srv /srv/$name; done";
    let settings = "freeze_timeout = '60s'\nrestore_in_place = ['/srv']";
    let plan = GuestPlan { name: NAME, images: &["vda"], setup, settings };
    let guest = Guest::boot_with(&tools, &fabric, plan, &["btrfs"]).await;
    let job = ended(&fabric, &start_backup(&fabric).await).await;
    assert!(job.data_safe, "{job:?}");

    let show = "cd /srv; ls -A; stat -c '%i %a %h' same twin; cat nested/rows";
    guest.sh("btrfs subvolume delete /srv/gone");
    let expected = guest.sh(show);

    // The damage keeps the file's size and time.
    guest.sh("cd /srv; chmod 600 same; touch -r nested/rows /time
        echo evil >nested/rows; touch -r /time nested/rows");
    done(&fabric, &["files", "restore", "--vm", NAME, "/srv", "--into-vm", "--to=/", "--in-place"]);
    assert_eq!(guest.sh(show), expected);
}
