//! Parses the surveys that agents send.

use outrider_proto::model::{FieldError, vm_key};
use outrider_proto::rpc;

use super::{Checkpoint, CheckpointKind, DiskChain, ForeignBitmap, ReferencePoint, VmSurvey};

/// Parses one VM of a survey.
///
/// # Errors
/// [`FieldError`]: the VM's key is missing or invalid.
pub fn from_message(m: rpc::VmTraces) -> Result<VmSurvey, FieldError> {
    let vm = vm_key("VmTraces", m.vm.as_ref())?;
    let checkpoint = |c: rpc::FoundCheckpoint| {
        let kind = match c.kind() {
            rpc::CheckpointKind::User => CheckpointKind::User,
            rpc::CheckpointKind::Replica => CheckpointKind::Replica,
            // A newer agent may report kinds that this release does not know. They count as backup
            // checkpoints until an operator has checked them.
            rpc::CheckpointKind::Recovery | rpc::CheckpointKind::Unspecified => {
                CheckpointKind::Recovery
            }
        };
        Checkpoint { id: c.id, name: c.name, kind, created_ms: c.created_unix_ms, ours: c.ours }
    };
    let point =
        |p: rpc::FoundReferencePoint| ReferencePoint { id: p.id, name: p.name, ours: p.ours };
    let chain = |c: rpc::FoundChain| DiskChain { slot: c.slot, files: c.files, broken: c.broken };
    let bitmap =
        |rpc::ForeignBitmap { name, image, removal }| ForeignBitmap { name, image, removal };
    Ok(VmSurvey {
        vm,
        name: m.vm_name,
        checkpoints: m.checkpoints.into_iter().map(checkpoint).collect(),
        points: m.reference_points.into_iter().map(point).collect(),
        foreign_bitmaps: m.foreign_bitmaps.into_iter().map(bitmap).collect(),
        chains: m.chains.into_iter().map(chain).collect(),
        merging: m.merging,
        unknown: Some(m.unknown).filter(|why| !why.is_empty()),
    })
}
