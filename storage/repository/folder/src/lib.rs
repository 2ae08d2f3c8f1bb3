//! Recovery points in a folder, for example on a removable disk. Everything in it stays sealed; the
//! recovery kit of the fabric opens it, without coordinators and storage nodes.
//!
//! ```text
//! DIR/data                    the records, in the files of a storage node
//! DIR/points/ID.json          one for each recovery point that is complete here
//! DIR/points/ID.spare.json    the same again, in case that file is damaged
//! ```

mod backend;
mod entries;
mod error;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrider_process::io::{fs, private};
use outrider_proto::ids::{FabricId, PointId};
use outrider_proto::{model, rpc};
use outrider_repository::{CopyStats, OpenPoint, copy_point};

pub use self::backend::FolderBackend;
pub use self::entries::SkippedEntry;
use self::entries::{PointEntries, PointEntry};
pub use self::error::FolderError;

const DATA_DIR: &str = "data";
const POINTS_DIR: &str = "points";

/// The records are encrypted, but the entries name VMs and their disks. `dir` itself is often an
/// existing mount point.
fn create_folders(dir: &Path) -> Result<(), fs::FsError> {
    for folder in [dir.to_owned(), dir.join(POINTS_DIR), dir.join(DATA_DIR)] {
        if !folder.is_dir() {
            private::ensure_folder(&folder)
                .map_err(fs::FsError::io("create directory", &folder))?;
            fs::sync_dir(&folder.join(".."))?;
        }
    }
    Ok(())
}

/// What opening a folder requires of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// It was made by a copy: of this fabric, or of any.
    Read(Option<FabricId>),
    /// It is created if it is missing.
    Create(FabricId),
    /// It holds a recovery point already, which the empty mount point of a disk does not.
    Extend(FabricId),
}

/// A folder with recovery points. One process uses it at a time.
pub struct FolderRepository {
    dir: PathBuf,
    fabric: FabricId,
    backend: Arc<FolderBackend>,
    /// What the folder held when it was opened.
    entries: PointEntries,
}

impl FolderRepository {
    /// Whether a copy has begun in this folder. Blocks.
    #[must_use]
    pub fn exists(dir: &Path) -> bool {
        dir.join(POINTS_DIR).is_dir()
    }

    /// The size of all its records.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        let files = std::fs::read_dir(self.dir.join(DATA_DIR).join("segments"));
        files.into_iter().flatten().filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
    }

    /// Opens a folder. `skipped` receives each file in `points` that is not used. Blocks.
    ///
    /// # Errors
    /// [`FolderError`]. Nothing is created in a folder that is refused.
    pub fn open(
        dir: &Path,
        mode: OpenMode,
        skipped: &mut dyn FnMut(SkippedEntry),
    ) -> Result<Self, FolderError> {
        let mut entries = PointEntries::read(dir, skipped)?;
        let no_points = || FolderError::NoPoints { dir: dir.to_owned() };
        let fabric = match mode {
            OpenMode::Read(_) if !Self::exists(dir) => return Err(no_points()),
            OpenMode::Read(fabric) => fabric.or(entries.main_fabric()).ok_or_else(no_points)?,
            OpenMode::Extend(_) if entries.is_empty() => {
                return Err(FolderError::WouldBeNew { dir: dir.to_owned() });
            }
            OpenMode::Create(fabric) | OpenMode::Extend(fabric) => fabric,
        };
        if let Some(found) = entries.main_fabric().filter(|_| !entries.has(fabric)) {
            return Err(FolderError::OtherFabric { dir: dir.to_owned(), found, expected: fabric });
        }
        entries.retain_fabric(fabric, skipped);
        let backend = create_folders(dir)
            .map_err(Into::into)
            .and_then(|()| FolderBackend::open(dir, fabric))
            .map_err(|source| FolderError::Open { dir: dir.to_owned(), source })?;
        Ok(Self { dir: dir.to_owned(), fabric, backend: Arc::new(backend), entries })
    }

    /// The folder, as it was named.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Its records.
    #[must_use]
    pub fn backend(&self) -> Arc<FolderBackend> {
        Arc::clone(&self.backend)
    }

    /// Whether it held no recovery point when it was opened.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.entries.is_empty()
    }

    /// The recovery points that were complete when it was opened, in no particular order.
    pub fn points(&self) -> impl Iterator<Item = rpc::Point> {
        self.entries.points.values().map(rpc::Point::from)
    }

    /// The recovery points of which a file in `points` cannot be read.
    pub fn damaged_entries(&self) -> impl Iterator<Item = PointId> {
        self.entries.damaged.iter().copied()
    }

    /// The recovery points of which no file in `points` can be read.
    #[must_use]
    pub fn unreadable_points(&self) -> Vec<PointId> {
        self.damaged_entries().filter(|id| !self.entries.points.contains_key(id)).collect()
    }

    /// The keys of a point as the coordinators store them: only the recovery kit opens them.
    ///
    /// # Errors
    /// [`FolderError::NoKeys`].
    pub fn wrapped_keys(&self, point: PointId) -> Result<Vec<u8>, FolderError> {
        let entry = self.entries.points.get(&point);
        let keys = entry.and_then(|entry| BASE64_STANDARD.decode(&entry.keys).ok());
        keys.ok_or_else(|| FolderError::NoKeys { dir: self.dir.clone(), point })
    }

    /// Copies the point of `access` from `source`, and lists it once all its records are durable.
    /// For `check`, see [`copy_point`].
    ///
    /// # Errors
    /// [`FolderError`].
    pub async fn add(
        &self,
        access: &rpc::ReadAccessReply,
        source: &OpenPoint,
        check: bool,
    ) -> Result<CopyStats, FolderError> {
        let point = model::required("ReadAccessReply", "point", access.point.as_ref())?;
        if access.wrapped_keys.is_empty() {
            let reason = "is missing".to_owned();
            let field = "wrapped_keys";
            return Err(model::FieldError { message: "ReadAccessReply", field, reason }.into());
        }
        let entry = PointEntry::new(self.fabric, point, &access.wrapped_keys)?;
        let stats = copy_point(source, &*self.backend, check).await?;
        entry.write(&self.dir)?;
        Ok(stats)
    }

    /// Brings the entries of earlier copies up to date with the fabric's list of a VM's points. Their
    /// commit numbers are missing in entries of 0.1.0, and change when coordinators are
    /// recovered; their VM changes when another one inherits its history; they may turn suspect.
    ///
    /// # Errors
    /// [`FolderError`].
    pub fn refresh(&self, history: &[rpc::Point]) -> Result<(), FolderError> {
        for point in history {
            let id: PointId = model::parse("Point", "point_id", &point.point_id)?;
            let Some(entry) = self.entries.points.get(&id) else { continue };
            let vm = model::vm_key("Point", point.vm.as_ref())?;
            let rpc::Point { commit_number, taken_of, lineage, suspicion, .. } = point.clone();
            let restore_clears = point.verdict.as_ref().is_some_and(|it| it.restore_clears);
            if (entry.commit_number, &entry.vm, &entry.lineage) != (commit_number, &vm, &lineage)
                || entry.suspicion != suspicion
                || entry.change_warning != point.change_warning
            {
                PointEntry {
                    commit_number,
                    vm,
                    taken_of,
                    lineage,
                    suspicion,
                    change_warning: point.change_warning.clone(),
                    restore_clears,
                    ..entry.clone()
                }
                .write(&self.dir)?;
            }
        }
        Ok(())
    }
}
