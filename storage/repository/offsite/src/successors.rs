//! Finds the fabrics that may have replaced this one on a target.
//!
//! A new backup server has a new fabric, with its own folder and kit. The old kit still opens the
//! old folder, whose latest points are then no longer the latest of their VMs.

use outrider_proto::ids::FabricId;

use crate::format::ObjectKind;
use crate::{OffsiteError, Repository};

/// The most other fabrics whose roots are listed. Each costs requests.
const MAX_FABRICS: usize = 16;

impl Repository {
    /// The other fabrics on this target whose copies are all later than those of this one. A fabric
    /// that has shared the target with this one is not among them.
    ///
    /// # Errors
    /// The target cannot be listed, for example with a key that is limited to one fabric's folder.
    pub async fn successors(&self) -> Result<Vec<FabricId>, OffsiteError> {
        let folders = self.store.sibling_folders().await?;
        let fabrics = folders.iter().filter_map(|name| name.parse().ok());
        let others = fabrics.filter(|fabric| *fabric != self.config.fabric);
        let others: Vec<FabricId> = others.take(MAX_FABRICS).collect();
        if others.is_empty() {
            return Ok(others);
        }

        let last_copy_ms = self.copy_times().await?.into_iter().max();
        let mut successors = Vec::new();
        for fabric in others {
            let first_copy_ms = self.of_fabric(fabric).await?.copy_times().await?.into_iter().min();
            if first_copy_ms > last_copy_ms {
                successors.push(fabric);
            }
        }
        Ok(successors)
    }

    /// When each root was written, by the target's clock.
    async fn copy_times(&self) -> Result<Vec<u64>, OffsiteError> {
        let roots = self.list(ObjectKind::Root, "").await?.objects;
        Ok(roots.iter().map(|root| root.versions[0].written_unix_ms).collect())
    }
}
