//! Opens the segments and tables of a data folder, and makes them consistent.

use std::path::Path;
use std::sync::Arc;

use outrider_process::clock::{Clock, SystemClock};
use outrider_process::disk::Disk;
use outrider_process::fs::{self, FsError};
use outrider_proto::ids::NodeIncarnation;

use super::frozen::FrozenDisk;
use super::{StoreConfig, tables};
use crate::error::OpenError;
use crate::index::ChunkIndex;
use crate::named::NamedTable;
use crate::segment::recovery::{Recovered, Recovery, recover};
use crate::segment::writer::{SegmentPlace, SegmentSet};

/// The parts of a store.
pub(super) struct Opened {
    pub(super) index: ChunkIndex,
    pub(super) named: NamedTable,
    /// The database of `named`, unless that is in memory.
    pub(super) db: Option<sled::Db>,
    pub(super) set: SegmentSet,
    pub(super) report: Recovery,
}

impl Opened {
    /// With `frozen`, this needs no space on the disk, and the result is good for reading only.
    pub(super) fn new(
        dir: &Path,
        config: &StoreConfig,
        disk: Arc<dyn Disk>,
        frozen: bool,
    ) -> Result<Self, OpenError> {
        let segments = dir.join("segments");
        fs::create_dir_durable(&segments)?;
        let incarnation = next_incarnation(&dir.join("incarnation"), frozen)?;
        let (index, named, db) = if frozen {
            tables::open_frozen(dir, config).map(|(index, named)| (index, named, None))?
        } else {
            tables::open(dir, config).map(|(index, named, db)| (index, named, Some(db)))?
        };
        let place = SegmentPlace {
            dir: segments.clone(),
            fabric: config.fabric,
            node: config.node.clone(),
            incarnation,
            segment_size: config.segment_size,
            disk: if frozen { Arc::new(FrozenDisk(disk)) } else { disk },
            frozen,
        };
        let Recovered { open, generation, next, report } = recover(&place, &index, &named)?;
        let set = SegmentSet::new(place, open, generation, next, report.sealed)
            .map_err(|source| OpenError::Segment { path: segments, source })?;
        Ok(Self { index, named, db, set, report })
    }
}

/// Returns the incarnation of this start, which is durable before it is used. It is greater than
/// the last one, and at least the wall clock in milliseconds. The clock ensures that a folder that
/// was emptied or reset to an older snapshot gets another incarnation than the one whose receipts
/// cover the lost data. If the clock is set back as well, the number is lower than a known one, and
/// the coordinator rejects it.
fn next_incarnation(path: &Path, frozen: bool) -> Result<NodeIncarnation, OpenError> {
    let last = match std::fs::read_to_string(path) {
        Ok(text) => text.trim().parse::<u64>().map_err(|_| OpenError::State {
            path: path.to_owned(),
            found: text.clone(),
            expected: "a number",
        })?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
        Err(error) => return Err(FsError::io("read", path)(error).into()),
    };
    let next = last.saturating_add(1).max(SystemClock::new().unix_millis());
    // A frozen store accepts no records, so there are none that a repeated number could cover.
    if !frozen {
        fs::write_atomic(path, format!("{next}\n").as_bytes())?;
    }
    Ok(NodeIncarnation(next))
}
