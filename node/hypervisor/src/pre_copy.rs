//! Checkpoints of disks that have no snapshots: they are stored while they are in use, then what
//! changed meanwhile, until the rest can be read during a short freeze.

use std::sync::Arc;
use std::time::Duration;

use outrider_disk::{RangeSet, ReadDisk};

use crate::{Checkpoint, HypervisorError};

/// A checkpoint in the making. Dropping it ends the tracking of writes, and blocks.
pub trait PreCopy: Send {
    /// The caller has stored all ranges of the earlier rounds. Blocks.
    ///
    /// # Errors
    /// A write may have gone unnoticed, or the disks change faster than they are stored.
    fn next_round(&mut self) -> Result<PreCopyRound<Checkpoint>, HypervisorError>;

    /// What the rounds so far have cost and left out.
    fn summary(&self) -> PreCopySummary;
}

/// What an operator should know of a [`PreCopy`].
#[derive(Debug, Clone, Default)]
pub struct PreCopySummary {
    /// The longest time for which writes were blocked.
    pub longest_pause: Duration,
    /// The slots of the disks that the checkpoint lacks, each with the reason and the remedy.
    pub omitted: Vec<(String, &'static str)>,
    /// Likewise, those that it holds although their file systems have recorded errors.
    pub damaged: Vec<(String, &'static str)>,
    /// Each ends with the remedy.
    pub warnings: Vec<String>,
}

/// What follows in a [`PreCopy`].
pub enum PreCopyRound<T> {
    /// These ranges are to be stored over those of earlier rounds.
    Store(Vec<LiveRanges>),
    /// The disks of the earlier rounds are [partial](crate::FrozenSource::is_partial) in it.
    Done(T),
}

/// Ranges of a disk that is in use.
pub struct LiveRanges {
    /// As in the checkpoint.
    pub slot: String,
    /// Two reads of it may differ.
    pub disk: Arc<dyn ReadDisk>,
    /// Whole chunks.
    pub ranges: RangeSet,
}
