//! Opens the segments and tables of a data folder, and makes them consistent.

use std::path::Path;
use std::sync::Arc;

use outrider_process::io::disk::Disk;
use outrider_process::io::fs;

use super::frozen::FrozenDisk;
use super::reserve::has_room;
use super::{StoreConfig, incarnation, index_folder, tables};
use crate::error::OpenError;
use crate::index::ChunkIndex;
use crate::named::NamedTable;
use crate::segment::recovery::{RecoveredSegments, RecoveryReport, recover};
use crate::segment::writer::{SegmentPlace, SegmentSet};

/// The parts of a store.
pub(super) struct StoreParts {
    pub(super) index: ChunkIndex,
    pub(super) named: NamedTable,
    /// The database of `named`, unless that is in memory.
    pub(super) db: Option<sled::Db>,
    pub(super) set: SegmentSet,
    pub(super) report: RecoveryReport,
}

impl StoreParts {
    /// With `frozen`, this needs no space on the disk, and the result is good for reading only.
    pub(super) fn new(
        dir: &Path,
        config: &StoreConfig,
        disk: Arc<dyn Disk>,
        frozen: bool,
    ) -> Result<Self, OpenError> {
        match Self::open(dir, config, Arc::clone(&disk), frozen) {
            // A table may open well, and fail at a bad sector when the recovery reads it.
            Err(OpenError::Tables { source, .. }) if !frozen && has_room(dir) => {
                tracing::warn!(
                    error = %source,
                    "the tables cannot be read; they are rebuilt from the segments"
                );
                tables::discard(dir)?;
                index_folder::discard(dir, config)?;
                Self::open(dir, config, disk, frozen)
            }
            opened => opened,
        }
    }

    fn open(
        dir: &Path,
        config: &StoreConfig,
        disk: Arc<dyn Disk>,
        frozen: bool,
    ) -> Result<Self, OpenError> {
        let segments = dir.join("segments");
        fs::create_dir_durable(&segments)?;
        let last = incarnation::last(dir)?;
        let incarnation = incarnation::next(dir, config, frozen)?;
        let (index, named, db) = if frozen {
            let index = index_folder::current(dir, config, last);
            tables::open_frozen(dir, index, config).map(|(index, named)| (index, named, None))?
        } else if let Some(source) = &config.tables {
            let index = ChunkIndex::in_table(source("chunks"));
            let index =
                index.map_err(|source| OpenError::Tables { path: dir.to_owned(), source })?;
            (index, NamedTable::in_tables(&**source), None)
        } else {
            let index = index_folder::prepare(dir, config, last, incarnation)?;
            tables::open(dir, &index, config).map(|(index, named, db)| (index, named, Some(db)))?
        };
        let place = SegmentPlace {
            dir: segments.clone(),
            fabric: config.fabric,
            node: config.node.clone(),
            incarnation,
            segment_size: config.segment_size,
            disk: if frozen { Arc::new(FrozenDisk(disk)) } else { disk },
            medium: config.medium.clone(),
            frozen,
        };
        let RecoveredSegments { open, generation, next, report } =
            recover(&place, last, &index, &named)?;
        let set = SegmentSet::new(place, open, generation, next, report.sealed)
            .map_err(|source| OpenError::Segment { path: segments, source })?;
        Ok(Self { index, named, db, set, report })
    }
}
