//! Recovery points in a folder, for example on a removable disk. Everything in it stays sealed; the
//! recovery kit of the fabric opens it, without coordinators and storage nodes.
//!
//! ```text
//! DIR/data              the records, in the files of a storage node: `outrider storage fsck` checks them
//! DIR/points/ID.json    one for each recovery point that is complete here
//! ```
//!
//! | file | idea |
//! | --- | --- |
//! | `copying` | copies a recovery point into the folder |
//! | `folder_store` | the folder in the place of storage nodes |
//! | `importing` | takes a recovery point into a fabric: attempts, root record, commit |
//! | `sending` | sends its trees to the storage nodes, under other keys if necessary |

mod copying;
mod folder_store;
mod importing;
mod sending;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrider_process::fs;
use outrider_process::kit::RecoveryKit;
use outrider_proto::ids::{FabricId, PointId, VmKey};
use outrider_proto::rpc;
use outrider_proto::seal::DomainKeys;
use outrider_storage::{Store, StoreConfig};
use serde::{Deserialize, Serialize};

pub(crate) use copying::Copied;
pub(crate) use folder_store::FolderStore;
pub(crate) use importing::Importer;

use crate::report::Failure;

/// Version of [`Entry`].
const FORMAT: u32 = 1;
const DATA: &str = "data";
const POINTS: &str = "points";
/// Name of the folder in its segment files, as storage nodes have one.
const NAME: &str = "portable";

/// A folder with recovery points. One process uses it at a time.
pub(crate) struct Portable {
    dir: PathBuf,
    fabric: FabricId,
    store: Arc<Store>,
}

/// A recovery point that is complete in the folder.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Entry {
    format: u32,
    fabric: FabricId,
    point: PointId,
    vm: VmKey,
    vm_name: String,
    manifest: String,
    taken_unix_ms: u64,
    committed_unix_ms: u64,
    consistency: i32,
    kind: i32,
    /// Slot and size of each disk.
    disks: Vec<(String, u64)>,
    /// The keys of the point as the coordinators store them, in base64: only the kit opens them.
    keys: String,
}

impl Portable {
    /// Opens a folder that exists.
    pub(crate) fn read(dir: &Path, fabric: FabricId) -> Result<Self, Failure> {
        if !dir.join(POINTS).is_dir() {
            return Err(no_points(dir));
        }
        Self::open(dir, fabric)
    }

    /// Opens a folder that exists, whichever fabric made it.
    pub(crate) fn read_any(dir: &Path) -> Result<Self, Failure> {
        let first = if dir.join(POINTS).is_dir() { Self::entries_in(dir)?.pop() } else { None };
        Self::open(dir, first.ok_or_else(|| no_points(dir))?.fabric)
    }

    /// Opens a folder, or makes one.
    pub(crate) fn open(dir: &Path, fabric: FabricId) -> Result<Self, Failure> {
        let failed = |e: Failure| e.during(format!("the folder {} cannot be used", dir.display()));
        fs::create_dir_durable(&dir.join(POINTS)).map_err(|e| failed(e.into()))?;
        let opened = Store::open(&dir.join(DATA), StoreConfig::new(fabric, NAME));
        let store = Arc::new(opened.map_err(|e| failed(e.into()))?);
        let portable = Self { dir: dir.to_owned(), fabric, store };
        if let Some(other) = portable.entries()?.into_iter().find(|entry| entry.fabric != fabric) {
            return Err(Failure::refused(format!(
                "{} holds recovery points of fabric {}, not of {fabric}",
                dir.display(),
                other.fabric
            ))
            .hint("Use a folder for each fabric, and the recovery kit that belongs to it."));
        }
        Ok(portable)
    }

    /// The recovery points, oldest first.
    fn entries(&self) -> Result<Vec<Entry>, Failure> {
        Self::entries_in(&self.dir)
    }

    fn entries_in(dir: &Path) -> Result<Vec<Entry>, Failure> {
        let mut entries = Vec::new();
        for file in std::fs::read_dir(dir.join(POINTS))? {
            let path = file?.path();
            // Also skips what a crash left of a file that was being written.
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let read = std::fs::read(&path).map_err(Failure::from);
            let read = read.and_then(|text| Ok(serde_json::from_slice::<Entry>(&text)?));
            let entry = read.map_err(|e| e.during(format!("{} cannot be read", path.display())))?;
            if entry.format > FORMAT {
                return Err(Failure::refused(format!(
                    "{} was written by a newer release of Outrider",
                    path.display()
                ))
                .hint("Use that release."));
            }
            entries.push(entry);
        }
        entries.sort_by_key(|entry| (entry.taken_unix_ms, entry.point));
        Ok(entries)
    }

    /// The recovery points, the newest last. Of one VM if `vm` is not empty.
    pub(crate) fn points(&self, vm: &str) -> Result<Vec<rpc::Point>, Failure> {
        let entries = self.entries()?;
        Ok(entries.iter().filter(|entry| entry.is_of(vm)).map(rpc::Point::from).collect())
    }

    /// A point and the keys that open it. The point is given by its id, or is the latest one of a VM.
    pub(crate) fn find(
        &self,
        point: &str,
        vm: &str,
        kit: &RecoveryKit,
    ) -> Result<(rpc::Point, Arc<DomainKeys>), Failure> {
        let entries = self.entries()?;
        let mut found: Vec<&Entry> = match point {
            "" => entries.iter().filter(|entry| entry.is_of(vm)).collect(),
            id => {
                let begins = |entry: &&Entry| crate::operator::begins(&entry.point.to_string(), id);
                entries.iter().filter(begins).collect()
            }
        };
        let (Some(entry), true) = (found.pop(), point.is_empty() || found.is_empty()) else {
            return Err(Failure::refused(format!(
                "{} has not exactly this recovery point: {point}{vm}",
                self.dir.display()
            ))
            .hint("`outrider point list --offline --kit FILE --from DIR` shows what it has."));
        };
        let wrapped = BASE64_STANDARD.decode(&entry.keys)?;
        let keys = outrider_coordinator::recovery::open_keys(&wrapped, self.fabric, &kit.kek)?;
        Ok((entry.into(), keys))
    }

    pub(crate) fn store(&self) -> FolderStore {
        FolderStore::new(Arc::clone(&self.store))
    }
}

fn no_points(dir: &Path) -> Failure {
    Failure::refused(format!("{} holds no recovery points", dir.display()))
        .hint("Name the folder that `outrider point copy --to` was given.")
}

impl Entry {
    fn is_of(&self, vm: &str) -> bool {
        vm.is_empty()
            || self.vm_name == vm
            || self.vm.to_string() == vm
            || self.vm.guid.to_string().eq_ignore_ascii_case(vm)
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
            consistency: entry.consistency,
            kind: entry.kind,
            disks: entry.disks.iter().map(disk).collect(),
            ..Self::default()
        }
    }
}
