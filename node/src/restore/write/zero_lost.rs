//! Restores a damaged recovery point with zeros in the place of its lost data.

use std::sync::Arc;

use outrider_repository::{LostRange, PointError, Salvage};

use crate::job::{JobError, JobOutcome};
use crate::restore::request::{PointContent, PointSource};
use crate::restore::{RestoreError, RestoreReader, fetch_manifest};

/// The job is replicated, so only the agent's log has further ranges.
const MAX_LISTED_RANGES: usize = 100;

/// Makes `reader` and `source` refer to the point with holes, and returns these.
pub(crate) async fn prepare(
    reader: &mut RestoreReader,
    source: &mut PointSource,
) -> Result<Vec<LostRange>, JobError> {
    let mut manifest = fetch_manifest(reader, source.manifest).await?;
    let with_checkpoints =
        source.with_checkpoints || matches!(source.content, PointContent::Checkpoint(_));

    let store = reader.store.clone();
    let sealer = reader.sealer.clone();
    let mut salvage = match Salvage::of(store, sealer, &mut manifest, with_checkpoints).await {
        Ok(salvage) => salvage,
        Err(PointError::Backend(error)) => return Err(RestoreError::Store(error).into()),
        Err(error) => return Err(JobError::Unrestorable(error.to_string())),
    };

    let lost = std::mem::take(&mut salvage.lost);
    if !lost.is_empty() {
        source.manifest = salvage.add(manifest.seal(&reader.sealer)?);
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
