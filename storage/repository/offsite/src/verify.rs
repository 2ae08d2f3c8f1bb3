//! Reads packs back, and checks them against their names and their lock dates. It needs no key.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::TryFutureExt;

use crate::damage::DamageMarks;
use crate::format::{Digest, ObjectKind};
use crate::objects::StoredObject;
use crate::repository::in_parallel;
use crate::{OffsiteError, Repository, Survey};

/// What a verification found.
#[derive(Debug, Clone, Default)]
pub struct VerifyReport {
    /// Number of packs that were read.
    pub packs_read: u64,
    /// Their size.
    pub bytes_read: u64,
    /// The condition of the target afterwards.
    pub survey: Survey,
    /// Number of read packs whose lock is absent, or shorter than the target had confirmed.
    pub unlocked_packs: u64,
}

/// How much of the chosen packs a verification has read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerifyProgress {
    /// Size of the packs that are checked.
    pub done_bytes: u64,
    /// Size of all chosen packs.
    pub total_bytes: u64,
}

impl Repository {
    /// Reads all roots, all suspect packs, and `percent` of the others, rounded up.
    /// `seed` chooses them. Packs that no root names count too, because the next copy may use them.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer. Damage is not an error.
    pub async fn verify(
        &self,
        percent: u8,
        seed: u64,
        progress: &(dyn Fn(VerifyProgress) + Sync),
    ) -> Result<VerifyReport, OffsiteError> {
        let marks = self.load_marks().await?;
        let mut omitted_points = self.cache.facts().sightings.points();
        let mut omitted_packs: BTreeSet<_> = self.cache.facts().stamps.keys().copied().collect();

        let roots = self.list(ObjectKind::Root, "").await?.objects;
        let width = self.config.tuning.parallel_uploads;
        in_parallel(width, &roots, |root| self.examine(root, &marks)).await?;

        for object in &roots {
            if let Some(root) = self.read_root(object).await? {
                omitted_packs.extend(root.packs);
            }
            if let Ok(point) = object.name.label.parse() {
                omitted_points.remove(&point);
            }
        }

        let listed = self.load_packs(Some(&HashSet::new())).await?;
        omitted_packs.retain(|pack| listed.get(pack).is_none());
        let online = listed.0.into_iter().filter(|pack| !pack.original().is_archived);
        let (mut sample, suspects): (Vec<_>, Vec<_>) = online.partition(|pack| self.is_sound(pack));
        sample.sort_by_cached_key(|pack| {
            Digest::of(&[&seed.to_le_bytes()[..], &pack.name.digest.0].concat())
        });
        sample.truncate((sample.len() * usize::from(percent)).div_ceil(100));
        sample.extend(suspects);
        let packs_read = sample.len() as u64;
        let bytes_read = sample.iter().map(|pack| pack.original().size).sum();

        let checked_bytes = AtomicU64::new(0);
        let count = |bytes: u64| {
            let done_bytes = checked_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
            progress(VerifyProgress { done_bytes, total_bytes: bytes_read });
        };
        count(0);
        let verify_counted = |pack: Arc<StoredObject>| {
            let size = pack.original().size;
            self.verify_pack(pack, &marks).inspect_ok(move |_| count(size))
        };
        let unlocked = in_parallel(width, sample, verify_counted).await;
        self.cache.save_facts().await;
        let unlocked_packs = unlocked?.into_iter().map(u64::from).sum();

        // What the survey finds, but the first listings have omitted, would pass without a read.
        let survey = self.survey().await?;
        let has_skipped_root =
            survey.points.iter().any(|point| omitted_points.contains(&point.source.id));
        let has_skipped_pack =
            omitted_packs.iter().any(|pack| self.cache.facts().stamps.contains_key(pack));
        if has_skipped_root || has_skipped_pack {
            return Err(OffsiteError::ShortListing { target: self.target() });
        }
        Ok(VerifyReport { packs_read, bytes_read, survey, unlocked_packs })
    }

    /// Returns whether the pack lacks its lock.
    async fn verify_pack(
        &self,
        pack: Arc<StoredObject>,
        marks: &DamageMarks,
    ) -> Result<bool, OffsiteError> {
        self.examine(&pack, marks).await?;
        if self.config.immutability.is_none() {
            return Ok(false);
        }
        let cached = self.cached_lock(&pack);
        let actual = self.immutable_until(&pack).await?;
        Ok(actual.is_none() || actual < cached)
    }
}
