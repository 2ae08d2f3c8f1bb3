//! The records of a folder, in the store of a storage node.

use std::path::Path;

use async_trait::async_trait;
use outrider_format::entry::Provenance;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, FabricId, JobId, LayoutEpoch, PgId};
use outrider_proto::record::Record;
use outrider_repository::{BackendError, BarrierError, ReadBackend, WriteBackend};
use outrider_storage::{Append, OpenError, Store, StoreConfig, StoreError};

use crate::DATA_DIR;

/// What the segment files have in the place of a storage node's name.
const NODE_NAME: &str = "portable";

/// Reads and writes the records of a folder.
#[derive(Debug)]
pub struct FolderBackend {
    store: Store,
    /// The folder, for messages.
    location: String,
}

impl FolderBackend {
    pub(crate) fn open(dir: &Path, fabric: FabricId) -> Result<Self, OpenError> {
        let store = Store::open(&dir.join(DATA_DIR), StoreConfig::new(fabric, NODE_NAME))?;
        Ok(Self { store, location: dir.display().to_string() })
    }

    fn failure(&self, error: &StoreError) -> BackendError {
        match error {
            StoreError::Full { .. } | StoreError::Failed { out_of_space: true, .. } => {
                let reason = format!(
                    "free some space on the disk of {}, or use another disk",
                    self.location
                );
                BackendError::Full { reason }
            }
            _ => BackendError::Refused { reason: format!("{}: {error}", self.location) },
        }
    }
}

#[async_trait]
impl ReadBackend for FolderBackend {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        let presence = |id| match self.store.contains(id) {
            Ok(true) => Ok(Presence::Yes),
            Ok(false) => Ok(Presence::No),
            Err(error) => Err(self.failure(&error)),
        };
        ids.iter().map(presence).collect()
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        let records = self.store.get_all(ids).await.map_err(|error| self.failure(&error))?;
        let missing = |id| BackendError::MissingInCopy { id, location: self.location.clone() };
        ids.iter().zip(records).map(|(id, record)| record.ok_or_else(|| missing(*id))).collect()
    }
}

#[async_trait]
impl WriteBackend for FolderBackend {
    async fn put(&self, record: Record) -> Result<(), BackendError> {
        // A folder has neither a layout nor jobs.
        let provenance = Provenance {
            layout_epoch: LayoutEpoch(0),
            incarnation: self.store.incarnation(),
            job: JobId::from_bytes([0; 16]),
            pg: PgId(0),
        };
        let appended = self.store.append(vec![Append { provenance, record }]).await;
        appended.map_err(|error| self.failure(&error))
    }

    async fn barrier(&self) -> Result<(), BarrierError> {
        Ok(self.store.sync().await.map_err(|error| self.failure(&error))?)
    }
}
