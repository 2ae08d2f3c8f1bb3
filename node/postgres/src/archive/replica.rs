//! Base backups that are read from a replica. Such a backup neither makes a checkpoint nor ends a
//! segment, so it may begin long before its time, and end behind the archived log.

use outrider_proto::ids::PointId;

use super::{PlacedBase, WalArchive, WalGap};
use crate::BaseBackup;
use crate::entry::agree;

/// Why no recovery of production could begin with the base backup of a replica.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ReplicaRefusal {
    #[error(
        "the base backup is of a replica that has replayed WAL which production has abandoned; \
         rebuild that replica, or let `pg_basebackup` read the primary"
    )]
    Abandoned,
    #[error(
        "the base backup is of a replica, and begins before a gap in the log ({0}); run \
         `CHECKPOINT` on the primary, wait until the replica has replayed that, and back up again"
    )]
    BeforeGap(WalGap),
}

impl WalArchive {
    /// Decides about a new base backup. That of a primary always passes.
    ///
    /// # Errors
    /// [`ReplicaRefusal`].
    pub fn check_replica(&self, backup: &BaseBackup) -> Result<(), ReplicaRefusal> {
        if backup.replayed.is_none() {
            return Ok(());
        }

        let point = PointId::from_bytes([0; 16]);
        let base = PlacedBase { point, backup: backup.clone(), place: self.place(backup) };
        if self.is_stale(&base) {
            return Err(ReplicaRefusal::Abandoned);
        }

        // An unplaced backup may begin in the missing segment itself.
        let is_before_end = |tip: &usize| {
            let branch = &self.branches[*tip];
            let next_segment = branch.end..branch.end + branch.segment_bytes;
            let begins_next = base.place.is_none()
                && (branch.system, branch.timeline) == (backup.system, backup.start.timeline)
                && next_segment.contains(&backup.start.lsn);
            begins_next || self.leads_to(&base, *tip)
        };
        let gap = self.ranked().into_iter().find(is_before_end).and_then(|tip| self.gap_after(tip));
        gap.map_or(Ok(()), |gap| Err(ReplicaRefusal::BeforeGap(gap)))
    }

    /// Whether this point is of a replica that had all of a primary's base backup. Their times do
    /// not show that, because a replica may lag.
    pub(super) fn has_replayed_past(&self, point: PointId, complete: &PlacedBase) -> bool {
        let Some(base) = self.bases.iter().find(|base| base.point == point) else { return false };
        let (Some(replayed), Some((last_segment, _))) =
            (base.backup.replayed, complete.backup.anchor)
        else {
            return false;
        };

        let segment_bytes = self.branches.last().map_or(0, |branch| branch.segment_bytes);
        base.backup.consistent_ms > complete.backup.consistent_ms
            && replayed.timeline == complete.backup.start.timeline
            && replayed.lsn >= last_segment + segment_bytes
    }

    /// Whether a replica's base backup lacks WAL that it needs to open, and the archive lacks it too.
    pub(super) fn awaits_wal(&self, base: &PlacedBase) -> bool {
        let Some(replayed) = base.backup.replayed else { return false };
        let completes_it = |tip| self.leads_to(base, tip) && self.branches[tip].end >= replayed.lsn;
        !base.backup.has_replayed_wal && !(0..self.branches.len()).any(completes_it)
    }

    /// Whether a replica's base backup holds all the log of a branch, and more.
    pub(super) fn outruns(&self, base: &PlacedBase, tip: usize) -> bool {
        let branch = &self.branches[tip];
        let backup = &base.backup;
        let is_further = backup.replayed.is_some_and(|replayed| {
            replayed.timeline == branch.timeline && replayed.lsn > branch.end
        });

        is_further
            && backup.has_replayed_wal
            && backup.consistent_ms > branch.until_ms
            && agree(backup.system, branch.system)
    }
}
