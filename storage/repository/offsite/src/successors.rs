//! Finds the fabrics that may have replaced this one on a target.
//!
//! A new backup server has a new fabric, with its own folder and kit. The old kit still opens the
//! old folder, whose latest points are then no longer the latest of their VMs.

use outrider_proto::ids::FabricId;

use crate::format::ObjectKind;
use crate::{OffsiteError, Repository};

/// The most other fabrics whose roots are listed. Each costs requests.
const MAX_FABRICS: usize = 16;

/// The result of a search for successors.
#[derive(Debug, Default)]
pub struct Successors {
    /// The fabrics that were found.
    pub fabrics: Vec<FabricId>,
    /// Why there may be more.
    pub error: Option<OffsiteError>,
}

impl Repository {
    /// The other fabrics on this target whose copies are all later than this one's last copy, by the
    /// target's clock. A fabric that has shared the target with this one is not among them.
    pub async fn successors(&self, last_copy_ms: u64) -> Successors {
        let mut found = Successors::default();
        let folders = match self.store.sibling_folders().await {
            Ok(folders) => folders,
            // A key may be limited to one fabric's folder.
            Err(OffsiteError::Denied { .. }) => return found,
            Err(error) => return Successors { error: Some(error), ..found },
        };

        let fabrics = folders.iter().filter_map(|name| name.parse().ok());
        for fabric in fabrics.filter(|fabric| *fabric != self.config.fabric).take(MAX_FABRICS) {
            match self.first_copy_ms(fabric).await {
                Ok(Some(first_ms)) if first_ms > last_copy_ms => found.fabrics.push(fabric),
                Ok(_) => {}
                // An outage would delay the command once for each fabric.
                Err(error @ (OffsiteError::Unavailable { .. } | OffsiteError::Stalled { .. })) => {
                    return Successors { error: Some(error), ..found };
                }
                Err(error) => found.error = Some(error),
            }
        }
        found
    }

    /// When another fabric wrote the oldest root that it still has.
    async fn first_copy_ms(&self, fabric: FabricId) -> Result<Option<u64>, OffsiteError> {
        let roots = self.of_fabric(fabric).await?.list(ObjectKind::Root, "").await?.objects;
        Ok(roots.iter().map(|root| root.original().written_unix_ms).min())
    }
}
