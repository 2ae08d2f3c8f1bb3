//! The writing thread's part of garbage collection. Each command checks its conditions again,
//! because a put may have arrived since it was sent.

use std::sync::atomic::Ordering;

use outrider_format::segment::{self, SegmentNumber};
use outrider_proto::ids::ChunkId;

use crate::error::StoreError;
use crate::index::Location;
use crate::named::NamedEntry;
use crate::segment::writer::AppendError;
use crate::store::gc::{Boundary, RecordMove, SegmentContents};

use super::{Committer, SpaceAllowance};

impl Committer {
    /// Syncs all pending records, even if no caller waits for them.
    fn settle(&mut self) -> Result<(), StoreError> {
        self.commit();
        self.shared.check_failed()
    }

    /// Prepares for changes of the tables, which need some space before any is freed.
    fn prepare_removal(&mut self) -> Result<(), StoreError> {
        self.shared.check_failed()?;
        self.measure();
        self.make_room(0);
        Ok(())
    }

    pub(super) fn boundary(&mut self) -> Result<Boundary, StoreError> {
        // A crash could cut off data that is not synced, and other data could then be written at
        // the same positions.
        self.settle()?;
        Ok(Boundary { next: self.set.next(), open: self.set.lengths().collect() })
    }

    pub(super) fn sweep(&mut self, entries: &[(ChunkId, Location)]) -> Result<u64, StoreError> {
        self.prepare_removal()?;
        let condemned = entries.iter().filter(|(id, at)| self.shared.is_condemned(id, at));
        self.shared.index.remove_all(condemned).map_err(|e| self.fail_tables(&e))
    }

    pub(super) fn forget_names(
        &mut self,
        space: u8,
        names: &[NamedEntry],
    ) -> Result<(), StoreError> {
        self.prepare_removal()?;
        for name in names {
            let removed = self.shared.named.remove(space, &name.key, &name.location);
            removed.map_err(|e| self.fail_tables(&e))?;
        }
        Ok(())
    }

    pub(super) fn relocate(&mut self, moves: &[RecordMove]) -> Result<(), StoreError> {
        if moves.iter().any(|one| one.name.is_some()) {
            // A newer record of the same name must be in the table first, because the last one
            // written takes precedence.
            self.settle()?;
        }
        self.measure();
        for one in moves {
            if one.name.is_none() && self.pending_ids.contains(&one.append.record.id()) {
                continue;
            }
            let known = match &one.name {
                None => self.shared.index.get(&one.append.record.id()),
                Some(name) => {
                    let entry = self.shared.named.get(name.space, &name.key);
                    entry.map(|entry| entry.map(|entry| entry.location))
                }
            };
            if known.map_err(|e| self.shared.tables(&e))? != Some(one.from) {
                continue;
            }
            let at = self.write(&one.append, one.name.as_ref(), SpaceAllowance::Compaction)?;
            let id = one.append.record.id();
            match &one.name {
                None => {
                    self.pending.push((id, at));
                    self.pending_ids.insert(id);
                }
                Some(name) => self.pending_names.push((name.clone(), id, at)),
            }
        }
        Ok(())
    }

    pub(super) fn seal(&mut self, number: SegmentNumber) -> Result<(), StoreError> {
        self.settle()?;
        self.prepare_removal()?;
        match self.set.seal_number(number) {
            Ok(()) => Ok(()),
            Err(AppendError::Full(_)) => {
                Err(StoreError::Full { node: self.shared.config.node.clone() })
            }
            Err(AppendError::Failed(error)) => Err(self.fail_io("seal", &error)),
        }
    }

    /// Returns false if any of its records is still in use.
    pub(super) fn remove_segment(
        &mut self,
        number: SegmentNumber,
        contents: &SegmentContents,
    ) -> Result<bool, StoreError> {
        self.settle()?;
        let tables = |e| self.shared.tables(&e);
        for id in &contents.ids {
            let place = self.shared.index.get(id).map_err(tables)?;
            if place.is_some_and(|at| at.segment == number) {
                return Ok(false);
            }
        }
        for name in &contents.names {
            let entry = self.shared.named.get(name.space, &name.key).map_err(tables)?;
            if entry.is_some_and(|entry| entry.location.segment == number) {
                return Ok(false);
            }
        }
        let path = segment::path(&self.set.place().dir, number, true);
        let len = std::fs::metadata(&path).map_or(0, |metadata| metadata.len());
        self.set.drop_watermark(number).map_err(|error| self.fail_io("sync", &error))?;
        // A failure must not keep the space from a full disk. The next start then rebuilds the tables.
        let released = self.shared.index.binding().release(number);
        let released = released.and(self.shared.named.binding().release(number));
        // The file is removed first: if the process stops before the tables are updated, the next
        // start removes the segment from them.
        if let Err(error) = std::fs::remove_file(&path) {
            tracing::warn!(%error, path = %path.display(), "an empty segment was not removed; will retry");
            return Ok(false);
        }
        released.and(self.shared.index.forget(number)).map_err(|e| self.fail_tables(&e))?;
        self.set.segment_removed(number);
        let stored = &self.shared.stored_bytes;
        let _ = stored.try_update(Ordering::Relaxed, Ordering::Relaxed, |bytes| {
            Some(bytes.saturating_sub(len))
        });
        self.check_space();
        self.publish();
        Ok(true)
    }
}
