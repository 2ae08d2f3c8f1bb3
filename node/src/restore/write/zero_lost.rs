//! Restores a damaged recovery point with zeros in the place of its lost data.

use std::sync::Arc;

use outrider_proto::model::parse;
use outrider_proto::rpc::RestoreWork;
use outrider_repository::{LostRange, PointError, Salvage};

use crate::job::{JobError, JobOutcome};
use crate::restore::{RestoreError, RestoreReader, fetch_manifest};

/// The job is replicated, so only the agent's log has further ranges.
const MAX_LISTED_RANGES: usize = 100;

/// Makes `reader` and `work` refer to the point with holes, and returns these.
pub(crate) async fn prepare(
    reader: &mut RestoreReader,
    work: &mut RestoreWork,
) -> Result<Vec<LostRange>, JobError> {
    let id = parse("RestoreWork", "manifest_id", &work.manifest_id)?;
    let mut manifest = fetch_manifest(reader, id).await?;
    let (store, sealer) = (reader.store.clone(), reader.sealer.clone());
    let with_checkpoints = work.with_checkpoints || !work.checkpoint.is_empty();
    let mut salvage = match Salvage::of(store, sealer, &mut manifest, with_checkpoints).await {
        Ok(salvage) => salvage,
        Err(PointError::Backend(error)) => return Err(RestoreError::Store(error).into()),
        Err(error) => return Err(JobError::Unrestorable(error.to_string())),
    };
    let lost = std::mem::take(&mut salvage.lost);
    if !lost.is_empty() {
        work.manifest_id = salvage.add(manifest.seal(&reader.sealer)?).to_string();
        reader.store = Arc::new(salvage);
    }
    Ok(lost)
}

/// Adds the ranges to the outcome, which then is no success.
pub(crate) fn report(outcome: &mut JobOutcome, lost: &[LostRange], is_continued: bool) {
    for range in lost {
        tracing::warn!(%range, "lost data is restored as zeros");
    }
    let listed = lost.iter().take(MAX_LISTED_RANGES);
    outcome.warnings.extend(listed.map(|range| format!("lost, and filled with zeros: {range}")));
    let bytes: u64 = lost.iter().map(|range| range.length_bytes).sum();
    let mut message = format!("{bytes} lost bytes in {} ranges are zeros in the VM", lost.len());
    if lost.len() > MAX_LISTED_RANGES {
        message += "; the log of the agent lists them all";
    }
    if is_continued {
        message += "; so may be data that was repaired after an earlier attempt of this job";
    }
    if outcome.data_safe && (is_continued || !lost.is_empty()) {
        let other = outcome.error.replace(JobError::ZeroFilled(message));
        outcome.warnings.extend(other.map(|error| error.to_string()));
    }
}
