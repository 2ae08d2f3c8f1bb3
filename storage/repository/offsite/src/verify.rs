//! Reads packs back, and checks them against their names and their lock dates. It needs no key.

use std::collections::HashSet;
use std::sync::Arc;

use outrider_proto::ids::PointId;

use crate::format::Digest;
use crate::format::root::Root;
use crate::objects::StoredObject;
use crate::repository::in_parallel;
use crate::{OffsiteError, Repository};

/// What a verification found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Number of points. The roots of all are read, and the presence of all packs is checked.
    pub points: u64,
    /// Number of packs that were read.
    pub packs_read: u64,
    /// Their size.
    pub bytes_read: u64,
    /// Number of packs that points need, and that are missing or damaged.
    pub damaged_packs: u64,
    /// Points that name such a pack or have no readable root. Copying them again repairs them.
    pub damaged_points: Vec<PointId>,
    /// Number of read packs whose lock is absent, or shorter than the target had confirmed.
    pub unlocked_packs: u64,
}

impl Repository {
    /// Reads `percent` of the packs, rounded up. `seed` chooses them.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer. Damage is not an error.
    pub async fn verify(&self, percent: u8, seed: u64) -> Result<VerifyReport, OffsiteError> {
        let (points, mut named) = (self.list_roots().await?, HashSet::new());
        let listed = self.load_packs(Some(&named)).await?;
        for point in &points {
            for object in self.current_roots(&point.roots) {
                let content = self.read(object).await?;
                let root = content.and_then(|content| Root::decode(&object.name, &content));
                self.note_verdict(object, root.is_some());
                named.extend(root.into_iter().flat_map(|root| root.packs));
            }
        }

        let mut sample: Vec<_> =
            named.iter().filter_map(|pack| listed.get(pack).cloned()).collect();
        sample.sort_by_cached_key(|pack| {
            Digest::of(&[&seed.to_le_bytes()[..], &pack.name.digest.0].concat())
        });
        sample.truncate((sample.len() * usize::from(percent)).div_ceil(100));
        let mut report = VerifyReport {
            points: points.len() as u64,
            packs_read: sample.len() as u64,
            bytes_read: sample.iter().map(|pack| pack.original().size).sum(),
            ..VerifyReport::default()
        };
        let width = self.config.tuning.parallel_uploads;
        let unlocked = in_parallel(width, sample, |pack| self.verify_pack(pack)).await;
        self.cache.save_facts().await;
        report.unlocked_packs = unlocked?.into_iter().map(u64::from).sum();

        let mut damaged = named;
        damaged.retain(|it| listed.get(it).is_none() || self.cache.facts().damaged.contains(it));
        report.damaged_packs = damaged.len() as u64;
        for point in &points {
            let mut is_intact = false;
            for object in self.current_roots(&point.roots) {
                let root = self.read_root(object).await?;
                is_intact |=
                    root.is_some_and(|it| !it.packs.iter().any(|pack| damaged.contains(pack)));
            }
            report.damaged_points.extend((!is_intact).then_some(point.id));
        }
        Ok(report)
    }

    /// Returns whether the pack lacks its lock.
    async fn verify_pack(&self, pack: Arc<StoredObject>) -> Result<bool, OffsiteError> {
        self.note_verdict(&pack, self.read(&pack).await?.is_some());
        if self.config.immutability.is_none() {
            return Ok(false);
        }
        let known = self.cache.facts().locks.get(&pack.name.digest).copied();
        let actual = self.immutable_until(&pack).await?;
        let is_unlocked = actual.is_none() || actual < known;
        if is_unlocked {
            // So that the next maintenance locks it again.
            self.cache.facts().locks.remove(&pack.name.digest);
        }
        Ok(is_unlocked)
    }

    fn note_verdict(&self, object: &StoredObject, is_intact: bool) {
        let damaged = &mut self.cache.facts().damaged;
        if is_intact {
            damaged.remove(&object.name.digest);
        } else {
            damaged.insert(object.name.digest);
        }
    }
}
