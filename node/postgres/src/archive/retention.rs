//! Decides which base backups outlive their retention policy. After a gap, only a later base backup
//! makes the log recoverable again, so its expiry would cut a hole into the recovery windows.

use std::collections::BTreeSet;

use outrider_proto::ids::PointId;

use super::{PlacedBase, RecoveryWindow, WalArchive};

impl WalArchive {
    /// Those of the `expiring` points that are base backups, and alone open a window since the oldest
    /// base backup that stays. `archive_without` gives the archive that lacks some points.
    pub fn window_openers(
        expiring: &BTreeSet<PointId>,
        archive_without: impl Fn(&BTreeSet<PointId>) -> Self,
    ) -> BTreeSet<PointId> {
        let archive = archive_without(&BTreeSet::new());
        let mut openers = BTreeSet::from_iter(archive.last_with_window(expiring));
        let Some(oldest_kept) = archive.bases.iter().find(|base| !expiring.contains(&base.point))
        else {
            return openers;
        };

        let mut retained = archive.windows("");
        for window in &mut retained {
            window.from_unix_ms = window.from_unix_ms.max(oldest_kept.backup.consistent_ms);
        }
        // A base backup without a log recovers only its own moment, as any other recovery point does.
        retained.retain(|window| window.from_unix_ms < window.until_unix_ms);
        if archive_without(expiring).covers(&retained) {
            return openers;
        }

        let mut removed = BTreeSet::new();
        for base in archive.bases.iter().filter(|base| expiring.contains(&base.point)) {
            removed.insert(base.point);
            if !archive_without(&removed).covers(&retained) {
                removed.remove(&base.point);
                openers.insert(base.point);
            }
        }
        openers
    }

    /// The newest base backup that is in a window, if the policy keeps only later ones that are in
    /// none: stale ones, or those of a replica that the log has not passed.
    fn last_with_window(&self, expiring: &BTreeSet<PointId>) -> Option<PointId> {
        let end_ms = self.windows("").last()?.until_unix_ms;
        let has_window = |base: &&PlacedBase| {
            base.backup.anchor.is_some()
                || base.place.is_some() && base.backup.consistent_ms <= end_ms
        };
        let last = self.bases.iter().rfind(has_window)?;

        let mut kept = self.bases.iter().filter(|base| !expiring.contains(&base.point)).peekable();
        let has_successor =
            kept.peek().is_some() || self.stale_base_ms() > Some(last.backup.consistent_ms);
        (has_successor && !kept.any(|base| has_window(&base))).then_some(last.point)
    }

    fn covers(&self, periods: &[RecoveryWindow]) -> bool {
        let windows = self.windows("");
        periods.iter().all(|period| {
            windows.iter().any(|window| {
                window.from_unix_ms <= period.from_unix_ms
                    && period.until_unix_ms <= window.until_unix_ms
            })
        })
    }
}
