//! A recovery point as of one of its checkpoints: the state of the VM at that moment, without a
//! checkpoint tree.

use super::{CheckpointTree, DiskManifest, FrozenLayer, Manifest, SavedCheckpoint};

/// Why a recovery point cannot be shown as of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointLookupError {
    /// The recovery point does not hold the checkpoint.
    #[error(
        "recovery point {point} holds no checkpoint {wanted:?}; it holds {}",
        if .held.is_empty() { "none".to_owned() } else { .held.join(", ") }
    )]
    Unknown {
        /// Id of the recovery point.
        point: String,
        /// Requested name or GUID.
        wanted: String,
        /// Names of the checkpoints that it holds.
        held: Vec<String>,
    },
    /// Several checkpoints have the requested name.
    #[error("recovery point {point} holds several checkpoints called {wanted:?}: name one by its GUID, {}", .ids.join(" or "))]
    Ambiguous {
        /// Id of the recovery point.
        point: String,
        /// Requested name.
        wanted: String,
        /// GUIDs of the matching checkpoints.
        ids: Vec<String>,
    },
}

impl Manifest {
    /// The VM as of a checkpoint, selected by the checkpoint's name or GUID. Configuration, disks,
    /// security and saved state are those of the checkpoint. Other settings (adapters, images,
    /// cluster group) are those of the point itself.
    ///
    /// # Errors
    /// [`CheckpointLookupError`].
    pub fn at(&self, wanted: &str) -> Result<Self, CheckpointLookupError> {
        let found = self.find(wanted)?;
        let frozen = |disk: &DiskManifest, layers: &[FrozenLayer]| {
            let at = layers.iter().position(|l| l.checkpoint == found.id)?;
            let layers = vec![*disk.layers.get(at)?];
            // Exclusions apply only to the point's own layer.
            Some(DiskManifest { layers, excluded: Vec::new(), ..disk.clone() })
        };
        let now = self.disks.iter().zip(&self.tree.layers);
        let former = self.tree.former.iter().map(|f| (&f.disk, &f.layers));
        let disks = now.chain(former).filter_map(|(disk, layers)| frozen(disk, layers)).collect();
        let mut machine = self.machine.clone();
        machine.saved_state = found.facts.saved_state;
        machine.security.clone_from(&found.facts.security);
        Ok(Self {
            disks,
            machine,
            config: found.config.clone(),
            tree: CheckpointTree::default(),
            ..self.clone()
        })
    }

    fn find(&self, wanted: &str) -> Result<&SavedCheckpoint, CheckpointLookupError> {
        let all = &self.tree.checkpoints;
        let id = |c: &SavedCheckpoint| c.id.to_string();
        if let Some(found) = all.iter().find(|c| id(c).eq_ignore_ascii_case(wanted)) {
            return Ok(found);
        }
        let named: Vec<&SavedCheckpoint> = all.iter().filter(|c| c.name == wanted).collect();
        let (point, wanted) = (self.point.to_string(), wanted.to_owned());
        match named.as_slice() {
            [found] => Ok(found),
            [] => {
                let held = all.iter().map(|c| format!("{:?}", c.name)).collect();
                Err(CheckpointLookupError::Unknown { point, wanted, held })
            }
            several => {
                let ids = several.iter().map(|c| id(c)).collect();
                Err(CheckpointLookupError::Ambiguous { point, wanted, ids })
            }
        }
    }
}
