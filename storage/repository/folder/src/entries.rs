//! The files in a folder's `points`, an entry and its spare for each recovery point that is complete
//! there. A file that cannot be used is reported, and does not affect the others.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrider_process::io::fs::{self, FsError};
use outrider_process::io::text;
use outrider_proto::ids::{FabricId, PointId, VmKey};
use outrider_proto::model::{self, FieldError};
use outrider_proto::rpc;
use serde::{Deserialize, Serialize};

use crate::{FolderError, POINTS_DIR};

/// Version of [`PointEntry`].
const FORMAT: u32 = 1;
/// Follows the point's id in the name of an entry's second copy.
const SPARE_SUFFIX: &str = ".spare";

/// A recovery point that is complete in the folder.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PointEntry {
    pub(super) format: u32,
    pub(super) fabric: FabricId,
    pub(super) point: PointId,
    pub(super) vm: VmKey,
    pub(super) vm_name: String,
    /// These five are as in [`rpc::Point`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) log: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) taken_of: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) lineage: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) suspicion: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) change_warning: String,
    /// As in [`rpc::PointVerdict`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) restore_clears: bool,
    pub(super) manifest: String,
    pub(super) taken_unix_ms: u64,
    pub(super) committed_unix_ms: u64,
    /// Position in the order of the fabric's commits; 0: unknown.
    #[serde(default)]
    pub(super) commit_number: u64,
    pub(super) consistency: i32,
    pub(super) kind: i32,
    /// Slot and size of each disk.
    pub(super) disks: Vec<(String, u64)>,
    /// The keys of the point as the coordinators store them, in base64: only the kit opens them.
    pub(super) keys: String,
}

/// A file in `points` that is not used. Its text is a note, and contains untrusted file names.
#[derive(Debug)]
pub enum SkippedEntry {
    /// The entry of a point cannot be read.
    Unreadable {
        /// The point, by the name of the file.
        point: PointId,
        /// The file.
        path: PathBuf,
        /// Why it cannot be read.
        error: io::Error,
    },
    /// The file cannot be read, but another copy of its entry can.
    Redundant(PathBuf, io::Error),
    /// The file is not an entry.
    Unrelated(PathBuf),
    /// The point belongs to another fabric than the folder.
    OtherFabric(PointId, FabricId),
}

impl fmt::Display for SkippedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable { point, path, error } => write!(
                f,
                "recovery point {point} is left out, and may be the latest of its VM: {} cannot be read ({error}); `outrider point copy --check` writes it again while the fabric has the point",
                path.display()
            ),
            Self::Redundant(path, error) => write!(
                f,
                "{} cannot be read ({error}), so its other copy is used; `outrider point copy \
                 --check` writes it again while the fabric has the point",
                path.display()
            ),
            Self::Unrelated(path) => {
                write!(f, "{} is not a recovery point, and is ignored", path.display())
            }
            Self::OtherFabric(point, fabric) => {
                write!(f, "recovery point {point} belongs to fabric {fabric}, and is ignored")
            }
        }
    }
}

/// All entries of a folder.
#[derive(Debug, Default)]
pub(super) struct PointEntries {
    pub(super) points: BTreeMap<PointId, PointEntry>,
    /// Points of which a file cannot be read.
    pub(super) damaged: BTreeSet<PointId>,
}

impl PointEntries {
    /// Reads the entries, and reports each file that it skips. A missing folder has none.
    pub(super) fn read(
        dir: &Path,
        skipped: &mut dyn FnMut(SkippedEntry),
    ) -> Result<Self, FolderError> {
        let (mut entries, folder) = (Self::default(), dir.join(POINTS_DIR));
        if !folder.is_dir() {
            return Ok(entries);
        }
        let failed = |source| FolderError::List { path: folder.clone(), source };
        let mut failures = Vec::new();
        for file in std::fs::read_dir(&folder).map_err(failed)? {
            let path = file.map_err(failed)?.path();
            // Also skips what a crash left of a file that was being written.
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let stem = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
            let is_spare = stem.ends_with(SPARE_SUFFIX);
            let id = stem.trim_end_matches(SPARE_SUFFIX).parse::<PointId>().ok();
            match (PointEntry::read(&path), id) {
                (Ok(entry), _) if entry.format > FORMAT => {
                    return Err(FolderError::NewerFormat { path });
                }
                (Ok(entry), id) => {
                    // A copy of an entry under another name counts only if the entry itself is gone.
                    let is_original = id == Some(entry.point) && !is_spare;
                    if is_original || !entries.points.contains_key(&entry.point) {
                        entries.points.insert(entry.point, entry);
                    }
                }
                (Err(error), Some(point)) => failures.push((point, path, error)),
                (Err(_), None) => skipped(SkippedEntry::Unrelated(path)),
            }
        }

        for (point, path, error) in failures {
            entries.damaged.insert(point);
            if entries.points.contains_key(&point) {
                skipped(SkippedEntry::Redundant(path, error));
            } else {
                skipped(SkippedEntry::Unreadable { point, path, error });
            }
        }
        Ok(entries)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.points.is_empty() && self.damaged.is_empty()
    }

    pub(super) fn has(&self, fabric: FabricId) -> bool {
        self.points.values().any(|entry| entry.fabric == fabric)
    }

    /// The fabric with the most entries.
    pub(super) fn main_fabric(&self) -> Option<FabricId> {
        let mut counts = BTreeMap::new();
        for entry in self.points.values() {
            *counts.entry(entry.fabric).or_insert(0_usize) += 1;
        }
        counts.into_iter().max_by_key(|(_, count)| *count).map(|(fabric, _)| fabric)
    }

    /// Drops the entries of other fabrics, and reports them.
    pub(super) fn retain_fabric(
        &mut self,
        fabric: FabricId,
        skipped: &mut dyn FnMut(SkippedEntry),
    ) {
        for (id, entry) in self.points.extract_if(.., |_, entry| entry.fabric != fabric) {
            skipped(SkippedEntry::OtherFabric(id, entry.fabric));
        }
    }
}

impl PointEntry {
    pub(super) fn new(
        fabric: FabricId,
        point: &rpc::Point,
        wrapped_keys: &[u8],
    ) -> Result<Self, FieldError> {
        Ok(Self {
            format: FORMAT,
            fabric,
            point: model::parse("Point", "point_id", &point.point_id)?,
            vm: model::vm_key("Point", point.vm.as_ref())?,
            vm_name: point.vm_name.clone(),
            taken_of: point.taken_of.clone(),
            log: point.log.clone(),
            lineage: point.lineage.clone(),
            suspicion: point.suspicion.clone(),
            change_warning: point.change_warning.clone(),
            restore_clears: point.verdict.as_ref().is_some_and(|it| it.restore_clears),
            manifest: point.manifest_id.clone(),
            taken_unix_ms: point.taken_unix_ms,
            committed_unix_ms: point.committed_unix_ms,
            commit_number: point.commit_number,
            consistency: point.consistency,
            kind: point.kind,
            disks: point.disks.iter().map(|disk| (disk.slot.clone(), disk.size_bytes)).collect(),
            keys: BASE64_STANDARD.encode(wrapped_keys),
        })
    }

    fn read(path: &Path) -> io::Result<Self> {
        // Opening a pipe would block.
        if !path.is_file() {
            return Err(io::Error::other("it is not a file"));
        }
        Ok(serde_json::from_str(&text::read(path)?)?)
    }

    /// Writes the entry and its spare durably into the folder `dir`.
    pub(super) fn write(&self, dir: &Path) -> Result<(), FsError> {
        let json = serde_json::to_vec_pretty(self).expect("an entry has text keys only");
        // The spare comes first, so that a crash never leaves it outdated.
        for suffix in [SPARE_SUFFIX, ""] {
            let path = dir.join(POINTS_DIR).join(format!("{}{suffix}.json", self.point));
            fs::write_atomic(&path, &json)?;
        }
        Ok(())
    }
}

impl From<&PointEntry> for rpc::Point {
    fn from(entry: &PointEntry) -> Self {
        let disk = |(slot, size): &(String, u64)| rpc::DiskIdentity {
            slot: slot.clone(),
            size_bytes: *size,
            ..rpc::DiskIdentity::default()
        };
        Self {
            point_id: entry.point.to_string(),
            vm: Some((&entry.vm).into()),
            vm_name: entry.vm_name.clone(),
            taken_of: entry.taken_of.clone(),
            log: entry.log.clone(),
            lineage: entry.lineage.clone(),
            suspicion: entry.suspicion.clone(),
            change_warning: entry.change_warning.clone(),
            verdict: entry
                .restore_clears
                .then(|| rpc::PointVerdict { restore_clears: true, ..Default::default() }),
            manifest_id: entry.manifest.clone(),
            taken_unix_ms: entry.taken_unix_ms,
            committed_unix_ms: entry.committed_unix_ms,
            commit_number: entry.commit_number,
            consistency: entry.consistency,
            kind: entry.kind,
            disks: entry.disks.iter().map(disk).collect(),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    const GOLDEN: &str = include_str!("../../../../tests/golden/0.2.0/folder-point.json");

    #[test]
    fn the_golden_entry_is_read_and_written_unchanged() {
        let mut golden: Value = serde_json::from_str(GOLDEN).expect("JSON");
        let entry: PointEntry = serde_json::from_str(GOLDEN).expect("an entry");
        assert_eq!(rpc::Point::from(&entry).commit_number, 42);
        assert_eq!(serde_json::to_value(&entry).expect("JSON"), golden);
        // Version 0.1.0 wrote no commit number.
        golden.as_object_mut().expect("an object").remove("commit_number");
        assert_eq!(
            serde_json::from_value::<PointEntry>(golden).expect("an entry").commit_number,
            0
        );
    }
}
