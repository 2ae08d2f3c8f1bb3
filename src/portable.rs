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
//! | `entries` | the files in `points` |
//! | `folder_store` | the folder in the place of storage nodes |
//! | `importing` | takes a recovery point into a fabric: attempts, root record, commit |
//! | `sending` | sends its trees to the storage nodes, under other keys if necessary |

mod copying;
mod entries;
mod folder_store;
mod importing;
mod sending;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrider_coordinator::PointIndex;
use outrider_process::io::fs;
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::ids::{FabricId, PointId};
use outrider_proto::rpc;
use outrider_proto::seal::DomainKeys;
use outrider_proto::shell::quote;
use outrider_storage::{Store, StoreConfig};

pub(crate) use copying::Copied;
use entries::{Entries, Entry};
pub(crate) use folder_store::FolderStore;
pub(crate) use importing::Importer;

use crate::report::Failure;

const DATA: &str = "data";
const POINTS: &str = "points";
/// Name of the folder in its segment files, as storage nodes have one.
const NAME: &str = "portable";

/// A folder with recovery points. One process uses it at a time.
pub(crate) struct Portable {
    dir: PathBuf,
    fabric: FabricId,
    store: Arc<Store>,
    /// What the folder held when it was opened.
    entries: Entries,
    index: PointIndex,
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
        let entries = Entries::read(dir)?;
        let fabric = entries.main_fabric().ok_or_else(|| no_points(dir))?;
        Self::with(dir, fabric, entries)
    }

    /// Opens a folder, or makes one.
    pub(crate) fn open(dir: &Path, fabric: FabricId) -> Result<Self, Failure> {
        Self::with(dir, fabric, Entries::read(dir)?)
    }

    /// Opens a folder into which a recovery point was copied before. Creates nothing otherwise.
    pub(crate) fn open_existing(dir: &Path, fabric: FabricId) -> Result<Self, Failure> {
        let entries = Entries::read(dir)?;
        if entries.is_empty() {
            return Err(Failure::refused(format!("{} holds no recovery points, and --existing forbids a new folder", dir.display()))
                .hint("Check that the disk is connected and mounted there. For the first copy onto a disk, leave out --existing."));
        }
        Self::with(dir, fabric, entries)
    }

    fn with(dir: &Path, fabric: FabricId, mut entries: Entries) -> Result<Self, Failure> {
        if let Some(other) = entries.main_fabric().filter(|_| !entries.has(fabric)) {
            return Err(Failure::refused(format!(
                "{} holds recovery points of fabric {other}, not of {fabric}",
                dir.display()
            ))
            .hint("Use a folder for each fabric, and the recovery kit that belongs to it."));
        }
        entries.keep(fabric);
        let failed = |e: Failure| e.during(format!("the folder {} cannot be used", dir.display()));
        fs::create_dir_durable(&dir.join(POINTS)).map_err(|e| failed(e.into()))?;
        let opened = Store::open(&dir.join(DATA), StoreConfig::new(fabric, NAME));
        let store = Arc::new(opened.map_err(|e| failed(e.into()))?);
        let index = PointIndex::new(entries.points.values().map(rpc::Point::from));
        Ok(Self { dir: dir.to_owned(), fabric, store, entries, index })
    }

    /// Whether it held no recovery point when it was opened.
    pub(crate) fn is_new(&self) -> bool {
        self.entries.is_empty()
    }

    /// The recovery points whose files in `points` cannot be read.
    pub(crate) fn unreadable_points(&self) -> &[PointId] {
        &self.entries.damaged
    }

    /// The recovery points in the order of their commits. If `vm` is not empty, those of the VMs
    /// that it refers to.
    pub(crate) fn points(&self, vm: &str) -> Vec<rpc::Point> {
        self.index.list(vm)
    }

    /// A point by its id, or the latest one of a VM.
    pub(crate) fn point(&self, id: &str, vm: &str) -> Result<&rpc::Point, Failure> {
        let why = match (self.index.find(id, vm), id) {
            (Ok(Some(point)), _) => return Ok(point),
            (Ok(None), "") => {
                format!("{} has no such recovery point: it has no VM {vm:?}", self.dir.display())
            }
            (Ok(None), id) => format!("{} has no such recovery point: {id:?}", self.dir.display()),
            (Err(ambiguous), _) => format!("in {}, {ambiguous}", self.dir.display()),
        };
        Err(Failure::refused(why).hint(format!(
            "`outrider point list --offline --kit FILE --from {}` shows what it has.",
            quote(self.dir.display())
        )))
    }

    /// Like [`Portable::point`], with the keys that open it.
    pub(crate) fn find(
        &self,
        point: &str,
        vm: &str,
        kit: &RecoveryKit,
    ) -> Result<(rpc::Point, Arc<DomainKeys>), Failure> {
        let point = self.point(point, vm)?;
        let entry = &self.entries.points[&point.point_id.parse::<PointId>()?];
        let wrapped = BASE64_STANDARD.decode(&entry.keys)?;
        let keys = outrider_coordinator::recovery::open_keys(&wrapped, self.fabric, &kit.kek)?;
        Ok((point.clone(), keys))
    }

    /// Brings the entries of earlier copies up to date with the fabric's list of a VM's points. Their
    /// commit numbers are missing if an older release wrote them, and change when coordinators are
    /// recovered; their VM changes when another one inherits its history.
    pub(crate) fn refresh(&self, history: &[rpc::Point]) -> Result<(), Failure> {
        for point in history {
            let Some(entry) = self.entries.points.get(&point.point_id.parse::<PointId>()?) else {
                continue;
            };
            let vm = outrider_proto::model::vm_key("Point", point.vm.as_ref())?;
            if (entry.commit_number, &entry.vm) != (point.commit_number, &vm) {
                Entry { commit_number: point.commit_number, vm, ..entry.clone() }
                    .write(&self.dir)?;
            }
        }
        Ok(())
    }

    pub(crate) fn store(&self) -> FolderStore {
        FolderStore::new(Arc::clone(&self.store))
    }
}

fn no_points(dir: &Path) -> Failure {
    Failure::refused(format!("{} holds no recovery points", dir.display()))
        .hint("Name the folder that `outrider point copy --to` was given.")
}
