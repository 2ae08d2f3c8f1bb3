//! Running totals of one VM's backups, so that a list of VMs need not visit their points.

use imbl::OrdSet;
use outrider_proto::ids::PointId;

use super::Point;

/// Ways back do not count.
#[derive(Debug, Clone, Default)]
pub struct BackupTotals {
    count: u64,
    disk_bytes: u128,
    /// The backups without a base, by the time at which they were taken.
    full_backups: OrdSet<(u64, PointId)>,
}

impl BackupTotals {
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The sizes of all disks of all backups.
    pub fn disk_bytes(&self) -> u64 {
        u64::try_from(self.disk_bytes).unwrap_or(u64::MAX)
    }

    /// When the newest backup without a base was taken, Unix milliseconds.
    pub fn last_full_ms(&self) -> Option<u64> {
        self.full_backups.get_max().map(|(taken_ms, _)| *taken_ms)
    }

    pub(super) fn add(&mut self, point: &Point) {
        if point.way_back.is_some() {
            return;
        }

        self.count += 1;
        self.disk_bytes += disk_bytes(point);
        if point.parent.is_none() {
            self.full_backups.insert((point.taken_ms, point.id));
        }
    }

    pub(super) fn remove(&mut self, point: &Point) {
        if point.way_back.is_some() {
            return;
        }

        self.count -= 1;
        self.disk_bytes -= disk_bytes(point);
        self.full_backups.remove(&(point.taken_ms, point.id));
    }
}

fn disk_bytes(point: &Point) -> u128 {
    point.disks.iter().map(|disk| u128::from(disk.size_bytes)).sum()
}
