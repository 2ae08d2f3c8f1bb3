//! A damaged file system is backed up whole. If it knows of its damage, it does not count as protected.

use outrider_prerequisites::have;
use outrider_tests::Plan;
use outrider_tests::command::{cli, done};

use super::failures::{boot_with_settings, start_backup};
use super::guest::{self, Guest, GuestPlan};
use super::omitted_volumes::{SETUP, assert_lacks};
use super::{LEASE_MS, sh};
use crate::machine::{NAME, ended, fabric};

const VOLUMES: &str = "
volume /dev/vdc /quiet; volume /dev/vda /home; mkdir /srv; mount -t btrfs /dev/vdb /srv
{ echo first-row; seq 9000; } >/srv/rotten; seq 9000 >/srv/sound
";
const DAMAGE: &str = "
debugfs -w -R 'clri lost+found' vda
offset=$(grep -abo first-row vdb | cut -d: -f1); printf wrong | dd of=vdb bs=1 seek=$offset conv=notrunc
";
/// The bitmap frees most of a file, and still agrees with the count of free blocks.
const WRONG_BITMAP: &str = r#"
mkdir files; seq 300000 >files/rows; mkfs.ext4 -qF -b 4096 -O ^metadata_csum -d files vda
debugfs -w -R "freeb $(debugfs -R 'bmap rows 100' vda) 300" vda; debugfs -w -R 'setb 3700 300' vda
"#;
const MOUNT: &str = "mount -t ext4 /dev/vda /home; mount -t btrfs /dev/vdb /srv";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `.ci/full machines`"]
async fn a_damaged_volume_holds_the_last_sound_point_and_is_incomplete_until_it_is_repaired() {
    let Some(tools) = guest::tools().filter(|_| have(&["btrfs", "mkfs.btrfs"])) else { return };
    let (fabric, _) = fabric(Plan { lease_ms: LEASE_MS, ..Plan::default() }).await;
    sh(&fabric, "truncate -s 8M vda vdc; truncate -s 32M vdb; mkfs.btrfs -q --mixed vdb");
    let setup = format!("{SETUP}{VOLUMES}");
    let settings = "freeze_timeout = '60s'";
    let plan = GuestPlan { name: NAME, images: &["vda", "vdb", "vdc"], setup: &setup, settings };
    let guest = Guest::boot_with(&tools, &fabric, plan, &["btrfs"]).await;
    done(&fabric, &["group", "create", "all", "--vm", NAME]);
    let sound_point = ended(&fabric, &start_backup(&fabric).await).await.point_id;

    guest.sh("umount /home /srv");
    sh(&fabric, DAMAGE);
    guest.sh(&format!("{MOUNT}; ! ls /home/lost+found && ! cat /srv/rotten"));
    for is_first in [true, false] {
        let job = start_backup(&fabric).await;
        assert_lacks(&fabric, &job, &[("/home", "e2fsck"), ("/srv", "btrfs scrub")]).await;

        let warnings = ended(&fabric, &job).await.warnings.concat();
        assert_eq!(warnings.contains("is held"), is_first, "{warnings}");
        assert_eq!(warnings.contains(&sound_point), is_first, "{warnings}");
    }

    let get = |path| cli(&fabric, &["files", "get", "--vm", NAME, path]);
    assert!(get("/srv/sound").stdout.trim_end().ends_with("9000"));
    let rotten = get("/srv/rotten");
    assert!(rotten.stdout.is_empty() && rotten.stderr.contains("wrong checksum"));

    println!("the administrator follows the advice");
    guest.sh("rm /srv/rotten; btrfs device stats --reset /srv; umount /home /srv");
    sh(&fabric, "e2fsck -fy vda || [ $? = 1 ]");
    guest.sh(MOUNT);
    assert_lacks(&fabric, &start_backup(&fabric).await, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `.ci/full machines`"]
async fn a_block_bitmap_without_a_checksum_is_not_trusted() {
    let Some((fabric, guest)) = boot_with_settings(&["16M"], "mkdir /srv", "").await else {
        return;
    };
    sh(&fabric, WRONG_BITMAP);
    guest.sh("mount -t ext4 /dev/vda /srv");
    assert!(ended(&fabric, &start_backup(&fabric).await).await.data_safe);

    let rows = cli(&fabric, &["files", "get", "--vm", NAME, "/srv/rows"]).stdout;
    assert!(rows.lines().map(str::parse).eq((1..=300_000).map(Ok)));
}
