//! What the previews of one plan read of the whole host. They share it, because otherwise the cost of
//! a plan would be the square of its VMs. No job may decide by it.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use outrider_hypervisor::{Backend, HypervisorError, Inventory, SharedReading};
use tokio::sync::Mutex;

use crate::job::JobError;
use crate::restore::blocking;
use crate::restore::write::kept_disks::restore_folders_on;

/// Each fact is read when a preview first needs it, and so after the plan was asked for.
pub(crate) struct PlanReadings {
    /// The host, as [`Backend::for_plan`] shows it.
    pub(crate) source: Backend,
    inventory: SharedReading<Result<Inventory, HypervisorError>>,
    /// By volume.
    restore_folders: Mutex<HashMap<PathBuf, Vec<PathBuf>>>,
}

impl PlanReadings {
    pub(crate) fn new(host: &Backend) -> Arc<Self> {
        Arc::new(Self {
            source: host.for_plan(),
            inventory: SharedReading::kept(),
            restore_folders: Mutex::default(),
        })
    }

    pub(crate) async fn inventory(&self) -> Result<Inventory, HypervisorError> {
        self.inventory.get(self.source.inventory()).await
    }

    /// The folders on these volumes that a restore has begun.
    pub(crate) async fn restore_folders(
        &self,
        volumes: Vec<PathBuf>,
    ) -> Result<Vec<PathBuf>, JobError> {
        let mut by_volume = self.restore_folders.lock().await;
        let mut folders = Vec::new();

        for volume in volumes {
            if !by_volume.contains_key(&volume) {
                let searched_volumes = [volume.clone()];
                let found_folders = blocking(move || restore_folders_on(&searched_volumes)).await?;
                by_volume.insert(volume.clone(), found_folders);
            }
            folders.extend_from_slice(&by_volume[&volume]);
        }
        Ok(folders)
    }
}
