//! WAL archives in the catalogue, and which of their files base backups need.

use outrider_postgres::{ArchivedFile, WalArchive, WalFile, WalPosition};
use outrider_proto::ids::VmKey;

use crate::State;
use crate::points::{Point, order};

impl Point {
    /// For a base backup or a WAL file: its place in the log.
    pub fn wal_position(&self) -> Option<WalPosition> {
        WalPosition::from_checkpoint(&self.checkpoint)
    }
}

impl State {
    pub fn wal_archive(&self, archive: &VmKey) -> WalArchive {
        let files = self.points.of(archive).filter_map(|point| {
            let (file, is_intact) = (point.disks.first()?, self.missing(&point.id) == 0);
            Some(ArchivedFile {
                name: &file.slot,
                size: file.size_bytes,
                checkpoint: &point.checkpoint,
                is_intact,
            })
        });
        let stream = archive.base_backups();
        let bases = stream.iter().flat_map(|stream| self.points.of(stream));
        WalArchive::from_iter(files).with_bases(bases.filter_map(Point::wal_position))
    }

    /// The first intact point with this file. A host cannot replace a file by archiving it again.
    pub fn wal_file(&self, archive: &VmKey, name: &str) -> Option<&Point> {
        let has_it = |point: &&Point| {
            point.disks.iter().any(|file| file.slot == name) && self.missing(&point.id) == 0
        };
        order::sorted(self.points.of(archive).filter(has_it)).first().copied()
    }

    /// Whether the point is a WAL file that recovery from a listed base backup may read. It is not if both
    /// its position and its date are before each of them. Without any, the first one may be under way.
    pub(crate) fn is_needed_wal(&self, point: &Point) -> bool {
        let Some(stream) = point.vm.base_backups() else { return false };
        let needs = |base: &Point| {
            let Some((file, start)) = point.disks.first().zip(base.wal_position()) else {
                return true;
            };
            point.taken_ms >= base.taken_ms
                || matches!(file.slot.parse(), Ok(WalFile::History(_)))
                || point
                    .wal_position()
                    .is_some_and(|own| own.lsn.saturating_add(file.size_bytes) > start.lsn)
        };
        self.points.of(&stream).next().is_none() || self.points.of(&stream).any(needs)
    }
}
