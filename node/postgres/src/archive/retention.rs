//! Decides which base backups outlive their retention policy. After a gap, only a later base backup
//! makes the log recoverable again, so its expiry would cut a hole into the recovery windows.

use std::collections::BTreeSet;

use outrider_proto::ids::PointId;

use super::{RecoveryWindow, WalArchive};

impl WalArchive {
    /// Those of the `expiring` points that are base backups, and alone open a window since the oldest
    /// base backup that stays. `archive_without` gives the archive that lacks some points.
    pub fn window_openers(
        expiring: &BTreeSet<PointId>,
        archive_without: impl Fn(&BTreeSet<PointId>) -> Self,
    ) -> BTreeSet<PointId> {
        let mut openers = BTreeSet::new();
        let archive = archive_without(&BTreeSet::new());
        let Some(oldest_kept) = archive.bases.iter().find(|base| !expiring.contains(&base.point))
        else {
            // The policy keeps a stale base backup, which cannot take the place of the last good one.
            let last = archive.bases.last();
            let needed =
                last.filter(|base| archive.stale_base_ms > Some(base.backup.consistent_ms));
            return needed.map(|base| base.point).into_iter().collect();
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
