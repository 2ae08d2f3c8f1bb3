//! The history of a Hyper-V disk: the last applied checkpoint, and the files of the chain.
//!
//! Microsoft does not document whether a change tracking id is rejected after a checkpoint was
//! applied, so the agent does not rely on it.

use outrider_disk::{ByteRange, DiskError, RangeSet};
use outrider_proto::ids::CheckpointId;
use outrider_proto::journal::FileStamp;
use outrider_proto::windows_names::WindowsPath;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{ImageFile, TrackingContinuity};

/// Maximum number of ranges in a list, which keeps manifests small. Longer lists are made coarser.
const MAX_RANGES: usize = 512;

/// The history of a disk at a recovery checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckpointHistory {
    /// The user checkpoint that was applied last, if it still exists.
    pub applied: Option<CheckpointId>,
    /// The user checkpoints that the VM's current state does not descend from.
    pub branches: Vec<CheckpointId>,
    /// The frozen chain, leaf first.
    pub files: Vec<ChainFile>,
    /// What the leaf holds if it is a differencing file, as (offset, length).
    pub in_leaf: Vec<(u64, u64)>,
    /// What all differencing files hold together.
    pub in_children: Vec<(u64, u64)>,
    /// The file into which the checkpoints are merged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<ImageFile>,
}

/// A file of a frozen chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainFile {
    /// Name without folders, so that it survives a storage migration.
    pub name: String,
    /// DataWriteGuid; nil: unknown.
    pub written: Uuid,
    /// Sequence number of the VHDX header; 0: unknown.
    pub sequence: u64,
}

impl CheckpointHistory {
    /// Adds the facts from the disk's files. `held` returns what the first files of the chain hold.
    ///
    /// # Errors
    /// Those of `held`.
    pub fn read_files(
        &mut self,
        stamps: Vec<FileStamp>,
        held: impl Fn(usize) -> Result<RangeSet, DiskError>,
    ) -> Result<(), DiskError> {
        if stamps.len() > 1 {
            self.in_leaf = coarse(held(1)?);
            self.in_children = coarse(held(stamps.len() - 1)?);
        }
        let file = |FileStamp { name, written, sequence }| ChainFile { name, written, sequence };
        self.files = stamps.into_iter().map(file).collect();
        Ok(())
    }

    pub(super) fn since_unrecorded(&self) -> TrackingContinuity {
        match self.applied {
            Some(id) => TrackingContinuity::Broken(format!(
                "checkpoint {id} was applied, possibly since the previous backup"
            )),
            None => TrackingContinuity::Intact,
        }
    }

    pub(super) fn since(&self, base: &Self) -> TrackingContinuity {
        let broken =
            |why: String| TrackingContinuity::Broken(format!("{why} since the previous backup"));
        if let Some(id) = self.applied.filter(|id| base.applied != Some(*id)) {
            return broken(format!("checkpoint {id} was applied"));
        }
        // The files of a disk that is read through the virtual disk service have no stamps.
        if base.files.iter().chain(&self.files).any(|file| file.sequence == 0) {
            return match base.files.first().filter(|leaf| self.named(leaf).is_none()) {
                Some(leaf) => broken(format!("{} has left the disk's chain", leaf.name)),
                None => TrackingContinuity::Intact,
            };
        }
        let mut removed = Vec::new();
        // The leaf receives the guest's writes, and any other file only those of a merge.
        let mut child_removed = false;
        for (index, then) in base.files.iter().enumerate() {
            // The base file may be renamed: the disk id identifies it.
            let is_last = index + 1 == base.files.len();
            let now = if is_last { self.files.last() } else { self.named(then) };
            let Some(now) = now else {
                removed.push(index);
                child_removed = true;
                continue;
            };
            let name = &now.name;
            let rewritten = now.written != then.written;
            if now.sequence < then.sequence || now.sequence == then.sequence && rewritten {
                return broken(format!("{name} was replaced by another version of itself"));
            }
            // Merging an empty leaf need not touch its parent.
            let expects_merge = index == 1 && (!base.in_leaf.is_empty() || self.applied.is_some());
            if child_removed && expects_merge && now.sequence == then.sequence {
                return broken(format!(
                    "a checkpoint was applied: the child of {name} was discarded"
                ));
            }
            if index > 0 && !child_removed && rewritten {
                return broken(format!("the frozen file {name} was written to"));
            }
            child_removed = false;
        }
        // Deleting a checkpoint leaves the same chain whether or not it was applied before.
        match removed.as_slice() {
            [] => TrackingContinuity::Intact,
            // What another branch held is unknown, so it cannot be compared.
            _ if base.branches.iter().any(|id| !self.branches.contains(id)) => {
                broken("a checkpoint of another branch was applied or deleted".into())
            }
            [0] => TrackingContinuity::Merged(ranges(&base.in_leaf)),
            _ => TrackingContinuity::Merged(ranges(&base.in_children)),
        }
    }

    fn named(&self, like: &ChainFile) -> Option<&ChainFile> {
        self.files.iter().find(|file| WindowsPath::new(&file.name).is(&like.name))
    }
}

/// A superset of `held` with at most [`MAX_RANGES`] ranges.
fn coarse(mut held: RangeSet) -> Vec<(u64, u64)> {
    let end = held.iter().next_back().map_or(0, |last| last.end());
    let mut granularity = 64 << 10;
    while held.len() > MAX_RANGES {
        held = held.align_out(granularity, end);
        granularity *= 2;
    }
    held.iter().map(|range| (range.start, range.len)).collect()
}

fn ranges(pairs: &[(u64, u64)]) -> RangeSet {
    pairs.iter().map(|&(start, len)| ByteRange::new(start, len)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A chain of (name, version of the file), leaf first.
    fn chain(files: &[(&str, u8)]) -> CheckpointHistory {
        let file = |&(name, version): &(&str, u8)| ChainFile {
            name: name.into(),
            written: Uuid::from_bytes([version; 16]),
            sequence: version.into(),
        };
        CheckpointHistory {
            files: files.iter().map(file).collect(),
            in_leaf: vec![(0, 1)],
            in_children: vec![(0, 2)],
            ..CheckpointHistory::default()
        }
    }

    #[test]
    fn ordinary_changes_of_a_chain_keep_the_base() {
        let base = chain(&[("leaf", 2), ("middle", 2), ("base", 2)]);
        let merged = |len| TrackingContinuity::Merged(RangeSet::single(0, len));
        for (now, expected) in [
            (chain(&[("leaf", 4), ("middle", 2), ("base", 2)]), TrackingContinuity::Intact),
            (chain(&[("LEAF", 4), ("middle", 2), ("renamed", 2)]), TrackingContinuity::Intact),
            (
                chain(&[("new", 1), ("leaf", 4), ("middle", 2), ("base", 2)]),
                TrackingContinuity::Intact,
            ),
            (chain(&[("middle", 4), ("base", 2)]), merged(1)),
            (chain(&[("leaf", 4), ("base", 4)]), merged(2)),
            (chain(&[("leaf", 4), ("base", 2)]), merged(2)),
            (chain(&[("base", 6)]), merged(2)),
        ] {
            assert_eq!(now.since(&base), expected, "{now:?}");
        }
        let applied = CheckpointHistory { applied: Some(CheckpointId::random()), ..base.clone() };
        assert_eq!(applied.since(&applied), TrackingContinuity::Intact, "applied before the base");
        assert_eq!(base.since_unrecorded(), TrackingContinuity::Intact);
    }

    #[test]
    fn an_applied_checkpoint_or_a_replaced_file_ends_the_base() {
        let base = chain(&[("leaf", 4), ("base", 2)]);
        let applied = CheckpointHistory { applied: Some(CheckpointId::random()), ..base.clone() };
        let branched = CheckpointHistory { branches: vec![CheckpointId::random()], ..base.clone() };
        for (then, now, why) in [
            (&base, applied.clone(), "was applied"),
            (&base, chain(&[("other", 2), ("base", 2)]), "was discarded"),
            (&base, chain(&[("leaf", 2), ("base", 2)]), "was replaced"),
            (&base, chain(&[("leaf", 6), ("base", 4)]), "was written to"),
            (&base, chain(&[("other", 0)]), "has left"),
            (&branched, chain(&[("base", 4)]), "another branch"),
        ] {
            let found = now.since(then);
            assert!(
                matches!(&found, TrackingContinuity::Broken(text) if text.contains(why)),
                "{found:?}"
            );
        }
        assert!(matches!(applied.since_unrecorded(), TrackingContinuity::Broken(_)));
    }

    #[test]
    fn a_long_list_of_ranges_is_made_coarser_and_loses_nothing() {
        let held: RangeSet = (0..5000).map(|n| ByteRange::new(n * n * 4096, 512)).collect();
        let short = coarse(held.clone());
        assert!(short.len() <= MAX_RANGES && held.subtract(&ranges(&short)).is_empty());
    }
}
