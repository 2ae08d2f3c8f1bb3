//! Compares what a node reports after each GC run with the segments that are left on its disk.

use std::collections::BTreeSet;

use outrider_storage::gc::{GcProgress, GcStep};
use tokio::sync::watch;

use super::Hardware;
use super::disk::DiskImage;
use crate::oracle::Oracle;

/// Runs until the node closes. A segment counts when two runs in a row have left it, because it may have
/// been sealed, or space may have come, during one.
pub(super) async fn watch(
    hardware: &Hardware,
    oracle: &Oracle,
    mut progress: watch::Receiver<GcProgress>,
    image: impl Fn() -> DiskImage,
) {
    let (mut last_run, mut earlier, mut had_room) = (0, BTreeSet::new(), false);
    loop {
        let ended =
            progress.wait_for(|now| now.reached == GcStep::Sweep && now.collection != last_run);
        let Ok(report) = ended.await.map(|now| now.clone()) else { return };
        let (node, image) = (&hardware.name, image());
        let left = oracle.wasteful_segments(node, image.sealed_segments());
        let has_room = hardware.space.lock().left_by(image.used_bytes()) >= hardware.min_free;
        if let Some(segment) = left.intersection(&earlier).next() {
            oracle.not_compacted(node, *segment, has_room && had_room, report.compaction.is_some());
        }
        (last_run, earlier, had_room) = (report.collection, left, has_room);
    }
}
