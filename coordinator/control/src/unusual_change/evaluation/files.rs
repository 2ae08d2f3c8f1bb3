//! What the comparison makes of single files, volumes and disks.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::volume::{PROGRAMS, Volume, compare, raw_disk};

const BYTES: usize = 64 << 10;
const BLOCK_BYTES: usize = 4096;

fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(1).fill_bytes(&mut bytes);
    bytes
}

/// An ext4 volume after its first backup, with 40 documents in each folder.
fn with_shares(folders: &[&str]) -> Volume {
    let mut volume = Volume::format(false);
    for folder in folders {
        volume.create_folder(folder);
        for number in 0..40 {
            volume.create(&format!("{folder}/{number}.txt"), folder.repeat(100).as_bytes());
        }
    }
    volume.back_up();
    volume
}

#[test]
fn renamed_and_new_files_are_judged_by_their_content() {
    if !outrider_prerequisites::have(&PROGRAMS) {
        return;
    }
    let text = vec![b't'; BYTES];
    let mut volume = Volume::format(false);
    volume.create("moved", &text);
    volume.create("locked", &text);
    volume.back_up();

    volume.overwrite("locked", &[&noise(BLOCK_BYTES), &text[BLOCK_BYTES..]].concat());
    for name in ["moved", "locked"] {
        volume.rename(name, &format!("{name}.new"));
    }
    volume.create("download", &noise(BYTES));
    volume.back_up();

    let found = volume.explain_since(0);
    let figures = [found.encrypted_bytes, found.replaced_bytes, found.random_bytes];
    assert_eq!(figures.map(|bytes| bytes / BYTES as u64), [1, 0, 1], "{found:?}");
}

#[test]
fn beside_an_unreadable_volume_only_incompressible_data_is_harmless() {
    if !outrider_prerequisites::have(&PROGRAMS) {
        return;
    }
    let mut volume = Volume::format(false);
    volume.create("table", &vec![b'a'; BYTES]);
    volume.back_up();
    volume.overwrite("table", &vec![b'b'; BYTES]);
    volume.create("log", &vec![b'l'; BYTES]);
    volume.create("download", &noise(BYTES));
    volume.back_up();

    let unreadable = raw_disk(&noise(16 * BYTES));
    let disks = volume.disks_since(0).map(|disk| vec![disk, unreadable.clone()]);
    let found = compare(disks, |points| points.explain().ok()?);

    assert_eq!(found.harmless_bytes, BYTES as u64);
    assert_eq!(volume.explain_since(0).harmless_bytes, 3 * BYTES as u64);
}

#[test]
fn the_files_of_an_overwritten_disk_are_lost_and_those_of_a_removed_one_are_not() {
    if !outrider_prerequisites::have(&PROGRAMS) {
        return;
    }
    let [system, _] = with_shares(&["programs"]).disks_since(0);
    let mut volume = with_shares(&["finance"]);
    volume.create("ledger", &vec![b'l'; 16 * BYTES]);
    volume.back_up();
    let [_, data] = volume.disks_since(0);
    let both = vec![system.clone(), data];

    let overwritten = [both.clone(), vec![system.clone(), raw_disk(&noise(16 * BYTES))]];
    let found = compare(overwritten, |points| points.explain().ok()?);
    assert!(found.encrypted_bytes >= 16 * BYTES as u64, "{found:?}");

    let removed = [both, vec![system]];
    assert_eq!(compare(removed.clone(), |points| points.explain().ok()?).encrypted_bytes, 0);
    assert_eq!(compare(removed, |points| points.find_quiet_losses().ok()?).deleted_files, 0);
}

#[test]
fn a_deleted_file_is_lost_unless_another_one_has_its_name_and_content() {
    if !outrider_prerequisites::have(&PROGRAMS) {
        return;
    }
    // Both have files of the same names and sizes.
    let mut volume = with_shares(&["sales", "legal"]);
    for number in 0..6 {
        volume.create(&format!("{number}.txt"), "sales".repeat(100).as_bytes());
    }
    volume.back_up();
    for number in 0..36 {
        volume.remove(&format!("sales/{number}.txt"));
    }
    volume.back_up();

    let found = volume.quiet_losses_since(1);
    assert_eq!([found.deleted_files, found.folder_files], [30, 40]);
}
