//! Opens a folder with recovery points for a command, and selects points in it by id or VM.

use std::path::Path;
use std::sync::Arc;

use outrider_coordinator::PointIndex;
use outrider_coordinator::recovery::open_keys;
use outrider_folder::{FolderRepository, OpenMode};
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::ids::WriterId;
use outrider_proto::rpc;
use outrider_proto::seal::{DomainKeys, Sealer};
use outrider_proto::shell::quote;
use outrider_repository::OpenPoint;
use outrider_terminal::{CommandError, output};

use crate::report::announce;

/// Name under which records would be written; nothing is.
const READER_NAME: &str = "reader";

/// A folder whose points are selected as a fabric's are.
pub(super) struct IndexedFolder {
    pub(super) repository: FolderRepository,
    pub(super) index: PointIndex,
}

impl IndexedFolder {
    /// Opens a folder, and warns of each file in it that is not used.
    pub(super) fn open(dir: &Path, mode: OpenMode) -> Result<Self, CommandError> {
        let repository = FolderRepository::open(dir, mode, &mut |skipped| {
            eprintln!("warning: {}", output::plain(&skipped.to_string()));
        })?;
        Ok(Self { index: PointIndex::new(repository.points()), repository })
    }

    /// A point by its id, or the latest one of a VM.
    pub(super) fn find(&self, id: &str, vm: &str) -> Result<&rpc::Point, CommandError> {
        let dir = self.repository.dir().display();
        let why = match (self.index.find(id, vm), id) {
            (Ok(Some(point)), _) => return Ok(point),
            (Ok(None), "") => format!("{dir} has no such recovery point: it has no VM {vm:?}"),
            (Ok(None), id) => format!("{dir} has no such recovery point: {id:?}"),
            (Err(ambiguous), _) => format!("in {dir}, {ambiguous}"),
        };
        let list = format!("outrider point list --offline --kit FILE --from {}", quote(dir));
        Err(CommandError::refused(why).hint(format!("`{list}` shows what it has.")))
    }

    /// The keys that open a point.
    pub(super) fn keys(
        &self,
        point: &rpc::Point,
        kit: &RecoveryKit,
    ) -> Result<Arc<DomainKeys>, CommandError> {
        let wrapped = self.repository.wrapped_keys(point.point_id.parse()?)?;
        Ok(open_keys(&wrapped, kit.fabric, &kit.kek)?)
    }

    /// Opens the point that [`Self::find`] selects.
    pub(super) fn read(
        &self,
        id: &str,
        vm: &str,
        kit: &RecoveryKit,
    ) -> Result<OpenPoint, CommandError> {
        let point = self.find(id, vm)?;
        let sealer = Sealer::new(self.keys(point, kit)?, WriterId::of(kit.fabric, READER_NAME));
        announce(Some(point));
        Ok(OpenPoint::new(point, self.repository.backend(), sealer)?)
    }
}
