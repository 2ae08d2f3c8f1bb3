//! Disks that are full, emptied, or put back to an earlier state.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::plan::MEMBERS;
use crate::corruption;
use crate::fabric::{Fabric, MIB};
use crate::small_disk::SmallDisk;

/// Size of a storage node's file system. Only what is used takes memory.
const SIZE: u64 = 4096 * MIB;

/// Moves each storage node to a file system of its own.
pub(super) async fn mount(fabric: &mut Fabric) -> Vec<SmallDisk> {
    let mut disks = Vec::new();
    for place in 0..MEMBERS {
        disks.push(fabric.move_to_small_disk(place, SIZE).await);
    }
    disks
}

/// Empties the data folder of a stopped storage node. With `careful`, only if each of its records is on
/// another node: after an earlier loss, this could be the second one of a record with two replicas.
/// Returns whether it did.
pub(super) fn empty(fabric: &Fabric, place: usize, careful: bool) -> bool {
    let folder = fabric.storage_dir(place);
    let others = (0..MEMBERS).filter(|other| *other != place);
    let elsewhere = others.flat_map(|other| corruption::ids(&fabric.storage_dir(other))).collect();
    if careful && !corruption::ids(&folder).is_subset(&elsewhere) {
        return false;
    }
    let data = std::fs::read_link(folder).expect("on its own file system");
    std::fs::remove_dir_all(&data).and_then(|()| std::fs::create_dir(&data)).expect("emptied");
    true
}

/// Copies the data folder of a running coordinator, as a snapshot of its machine would.
pub(super) fn save_state(fabric: &Fabric, place: usize) {
    let process = &fabric.coordinators[place];
    process.pause();
    replace(&saved(fabric, place), &fabric.coordinator_dir(place));
    process.resume();
}

/// Puts the last copy in the place of a stopped coordinator's data folder.
pub(super) fn restore_state(fabric: &Fabric, place: usize) {
    replace(&fabric.coordinator_dir(place), &saved(fabric, place));
}

fn saved(fabric: &Fabric, place: usize) -> PathBuf {
    fabric.coordinator_dir(place).with_extension("saved")
}

fn replace(folder: &Path, with: &Path) {
    if folder.exists() {
        std::fs::remove_dir_all(folder).expect("removed");
    }
    let status = Command::new("cp").arg("-a").arg(with).arg(folder).status().expect("cp runs");
    assert!(status.success(), "{} is copied", with.display());
}
