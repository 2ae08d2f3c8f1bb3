//! The user checkpoints of a VM, and the disk layers that belong to them.
//!
//! A layer is a whole disk at the moment of its checkpoint, never a difference. The order of layers
//! follows from the parents of the checkpoints, so branches need no extra data, and each layer can
//! be restored without any other.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::machine::Security;
use super::{ConfigFile, DiskManifest};
use crate::ids::CheckpointId;

/// The checkpoint tree of a VM. Empty if the VM had no checkpoints or they were not kept.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointTree {
    /// Checkpoints, parents before children.
    pub checkpoints: Vec<SavedCheckpoint>,
    /// The parent checkpoint of the point itself.
    pub current: Option<CheckpointId>,
    /// Per disk of the manifest, in the same order, a description of each layer except the last.
    pub layers: Vec<Vec<FrozenLayer>>,
    /// Disks that belong to checkpoints but not to the VM at the point (section 5).
    #[serde(skip)]
    pub former: Vec<FormerDisk>,
}

/// A user checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedCheckpoint {
    /// The GUID that the hypervisor gave it.
    pub id: CheckpointId,
    /// The parent checkpoint.
    pub parent: Option<CheckpointId>,
    /// Display name.
    pub name: String,
    /// Its configuration files.
    pub config: Vec<ConfigFile>,
    /// Further details (section 4).
    #[serde(skip)]
    pub facts: CheckpointFacts,
}

/// Details of a checkpoint other than its files. All fields are empty if the hypervisor reported
/// nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointFacts {
    /// The administrator's notes.
    pub notes: String,
    /// When it was made, milliseconds since the Unix epoch; 0: unknown.
    pub created_unix_ms: u64,
    /// Whether its configuration files contain a saved state, including memory.
    pub saved_state: bool,
    /// Whether the host made it automatically, as client versions of Windows do at each start.
    pub automatic: bool,
    /// vTPM and shielding at that time, if the VM used either. The key protector belongs to the
    /// guest state of the same checkpoint.
    pub security: Option<Security>,
}

/// Describes a layer of a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrozenLayer {
    /// The checkpoint that froze the layer.
    pub checkpoint: CheckpointId,
    /// Name of the frozen file, without folders.
    pub file_name: String,
    /// DataWriteGuid of each file of the frozen chain, leaf first. While these are unchanged, the
    /// files have not been written to. Empty if the files do not have them.
    pub written: Vec<Uuid>,
}

/// A disk that only checkpoints use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerDisk {
    /// The disk. All of its layers belong to checkpoints.
    pub disk: DiskManifest,
    /// A description of each layer.
    pub layers: Vec<FrozenLayer>,
}

/// Why a tree does not match its disks.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckpointTreeError {
    #[error("layers without checkpoints")]
    NoCheckpoints,
    #[error("checkpoint {0} is out of order")]
    OutOfOrder(CheckpointId),
    #[error("a checkpoint tree that does not fit the disks")]
    OtherDisks,
    #[error("disk {slot} has layers of no checkpoint")]
    StrayLayers { slot: String },
    #[error("disk {slot} has two layers of one checkpoint")]
    Twice { slot: String },
}

impl CheckpointTree {
    /// Finds a checkpoint by its id.
    #[must_use]
    pub fn checkpoint(&self, id: CheckpointId) -> Option<&SavedCheckpoint> {
        self.checkpoints.iter().find(|c| c.id == id)
    }

    /// The index of the layer that holds a disk's state at `from`: the checkpoint's own layer, or
    /// that of its nearest ancestor that has the disk.
    #[must_use]
    pub fn layer_at(&self, layers: &[FrozenLayer], from: Option<CheckpointId>) -> Option<usize> {
        let mut at = from;
        // Parents precede children, so the loop ends.
        while let Some(id) = at {
            if let Some(found) = layers.iter().position(|l| l.checkpoint == id) {
                return Some(found);
            }
            at = self.checkpoint(id)?.parent;
        }
        None
    }

    /// The index of the layer that precedes a layer of a disk.
    #[must_use]
    pub fn parent_of(&self, layers: &[FrozenLayer], layer: usize) -> Option<usize> {
        let own = layers.get(layer)?.checkpoint;
        self.layer_at(layers, self.checkpoint(own)?.parent)
    }

    /// Checks that the tree matches the disks: each disk has one more layer than the tree
    /// describes, and parents precede children.
    pub(super) fn check(&self, disks: &[DiskManifest]) -> Result<(), CheckpointTreeError> {
        if self.checkpoints.is_empty() {
            let flat = self.layers.iter().all(Vec::is_empty) && self.former.is_empty();
            return match flat && disks.iter().all(|d| d.layers.len() == 1) {
                true => Ok(()),
                false => Err(CheckpointTreeError::NoCheckpoints),
            };
        }
        let before =
            |at: usize, id: CheckpointId| self.checkpoints.iter().take(at).any(|c| c.id == id);
        for (at, checkpoint) in self.checkpoints.iter().enumerate() {
            if before(at, checkpoint.id) || checkpoint.parent.is_some_and(|p| !before(at, p)) {
                return Err(CheckpointTreeError::OutOfOrder(checkpoint.id));
            }
        }
        let known = |id: CheckpointId| before(self.checkpoints.len(), id);
        if self.current.is_some_and(|c| !known(c)) || self.layers.len() != disks.len() {
            return Err(CheckpointTreeError::OtherDisks);
        }
        let former = self.former.iter().map(|f| (&f.disk, &f.layers, f.layers.len()));
        let now =
            disks.iter().zip(&self.layers).map(|(disk, layers)| (disk, layers, layers.len() + 1));
        for (disk, layers, expected) in now.chain(former) {
            if disk.layers.len() != expected || !layers.iter().all(|l| known(l.checkpoint)) {
                return Err(CheckpointTreeError::StrayLayers { slot: disk.slot.clone() });
            }
            for (at, layer) in layers.iter().enumerate() {
                if layers.iter().take(at).any(|l| l.checkpoint == layer.checkpoint) {
                    return Err(CheckpointTreeError::Twice { slot: disk.slot.clone() });
                }
            }
        }
        Ok(())
    }
}
