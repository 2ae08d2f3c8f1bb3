//! The files in a folder's `points`, one for each recovery point that is complete there. A file that
//! cannot be used is reported, and does not affect the others.

use std::collections::BTreeMap;
use std::path::Path;

use outrider_process::io::{fs, text};
use outrider_proto::ids::{FabricId, PointId, VmKey};
use outrider_proto::rpc;
use serde::{Deserialize, Serialize};

use super::POINTS;
use crate::output::plain;
use crate::report::Failure;

/// Version of [`Entry`].
pub(super) const FORMAT: u32 = 1;

/// A recovery point that is complete in the folder.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) format: u32,
    pub(super) fabric: FabricId,
    pub(super) point: PointId,
    pub(super) vm: VmKey,
    pub(super) vm_name: String,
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

/// All entries of a folder.
#[derive(Debug, Default)]
pub(super) struct Entries {
    pub(super) points: BTreeMap<PointId, Entry>,
    /// Points whose file cannot be read.
    pub(super) damaged: Vec<PointId>,
}

impl Entries {
    /// Reads the entries, and warns of each file that it skips. A missing folder has none.
    pub(super) fn read(dir: &Path) -> Result<Self, Failure> {
        let (mut entries, folder) = (Self::default(), dir.join(POINTS));
        if !folder.is_dir() {
            return Ok(entries);
        }
        let failed = |e| Failure::from(e).during(format!("{} cannot be read", folder.display()));
        for file in std::fs::read_dir(&folder).map_err(failed)? {
            let path = file.map_err(failed)?.path();
            // Also skips what a crash left of a file that was being written.
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let id = path.file_stem().and_then(|stem| stem.to_str()?.parse::<PointId>().ok());
            let shown = plain(&path.display().to_string()).into_owned();
            match (Entry::read(&path), id) {
                (Ok(entry), _) if entry.format > FORMAT => {
                    return Err(Failure::refused(format!(
                        "{shown} was written by a newer release of Outrider"
                    ))
                    .hint("Use that release."));
                }
                (Ok(entry), id) => {
                    // A copy of an entry under another name counts only if the entry itself is gone.
                    if id == Some(entry.point) || !entries.points.contains_key(&entry.point) {
                        entries.points.insert(entry.point, entry);
                    }
                }
                (Err(why), Some(id)) => {
                    eprintln!(
                        "warning: recovery point {id} is left out, and may be the latest of its VM: {shown} cannot be read ({why}); `outrider point copy --check` writes it again while the fabric has the point"
                    );
                    entries.damaged.push(id);
                }
                (Err(_), None) => {
                    eprintln!("warning: {shown} is not a recovery point, and is ignored");
                }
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

    /// Drops the entries of other fabrics, with a warning.
    pub(super) fn keep(&mut self, fabric: FabricId) {
        self.points.retain(|id, entry| {
            if entry.fabric != fabric {
                eprintln!(
                    "warning: recovery point {id} belongs to fabric {}, and is ignored",
                    entry.fabric
                );
            }
            entry.fabric == fabric
        });
    }
}

impl Entry {
    fn read(path: &Path) -> Result<Self, String> {
        // Opening a pipe would wait for ever.
        if !path.is_file() {
            return Err("it is not a file".to_owned());
        }
        let text = text::read(path).map_err(|error| error.to_string())?;
        serde_json::from_str(&text).map_err(|error| plain(&error.to_string()).into_owned())
    }

    /// Writes the entry durably into the folder `dir`.
    pub(super) fn write(&self, dir: &Path) -> Result<(), Failure> {
        let path = dir.join(POINTS).join(format!("{}.json", self.point));
        Ok(fs::write_atomic(&path, &serde_json::to_vec_pretty(self)?)?)
    }
}

impl From<&Entry> for rpc::Point {
    fn from(entry: &Entry) -> Self {
        let disk = |(slot, size): &(String, u64)| rpc::DiskIdentity {
            slot: slot.clone(),
            size_bytes: *size,
            ..rpc::DiskIdentity::default()
        };
        Self {
            point_id: entry.point.to_string(),
            vm: Some((&entry.vm).into()),
            vm_name: entry.vm_name.clone(),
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

    const GOLDEN: &str = include_str!("../../tests/golden/0.2.0/folder-point.json");

    #[test]
    fn the_golden_entry_is_read_and_written_unchanged() {
        let mut golden: Value = serde_json::from_str(GOLDEN).expect("JSON");
        let entry: Entry = serde_json::from_str(GOLDEN).expect("an entry");
        assert_eq!(rpc::Point::from(&entry).commit_number, 42);
        assert_eq!(serde_json::to_value(&entry).expect("JSON"), golden);
        // Version 0.1.0 wrote no commit number.
        golden.as_object_mut().expect("an object").remove("commit_number");
        assert_eq!(serde_json::from_value::<Entry>(golden).expect("an entry").commit_number, 0);
    }
}
