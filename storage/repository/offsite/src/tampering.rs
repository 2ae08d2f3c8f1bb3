//! Finds objects that were hidden or overwritten. Outrider does neither, but an upload whose answer
//! was lost is repeated, and leaves a second version with the same bytes.

use crate::objects::{StoredObject, stamp_of};
use crate::packs::TAIL_BYTES;
use crate::repository::in_parallel;
use crate::store::Version;
use crate::{OffsiteError, Repository};

/// Each holds two versions in memory.
const PARALLEL_COMPARISONS: usize = 2;

impl Repository {
    pub(crate) async fn count_tampered(
        &self,
        objects: Vec<&StoredObject>,
    ) -> Result<u64, OffsiteError> {
        let verdicts =
            in_parallel(PARALLEL_COMPARISONS, objects, |it| self.is_tampered(it)).await?;
        Ok(verdicts.into_iter().map(u64::from).sum())
    }

    async fn is_tampered(&self, object: &StoredObject) -> Result<bool, OffsiteError> {
        let original = object.original();
        if object.versions.iter().any(|it| it.is_delete_marker || it.size != original.size) {
            return Ok(true);
        }
        let may_differ = |it: &&Version| it.etag.is_none() || it.etag != original.etag;
        let later: Vec<_> = object.candidates().skip(1).filter(may_differ).collect();
        if later.is_empty() {
            return Ok(false);
        }
        let (digest, stamp) = (object.name.digest, stamp_of(&object.versions));
        let cached = self.cache.facts().comparisons.get(&digest).copied();
        if let Some((_, differs)) = cached.filter(|(compared, _)| *compared == stamp) {
            return Ok(differs);
        }
        let verdict = self.differs_from_original(object, later).await?;
        self.cache.facts().comparisons.extend(verdict.map(|differs| (digest, (stamp, differs))));
        // Ransomware overwrites objects with versions that only its own key can read.
        Ok(verdict.unwrap_or_else(|| self.is_sound(object)))
    }

    /// `None` if a version cannot be read.
    async fn differs_from_original(
        &self,
        object: &StoredObject,
        later: Vec<&Version>,
    ) -> Result<Option<bool>, OffsiteError> {
        let (original, size) = (object.original(), object.original().size);
        // The end first: it nearly always decides, and costs little egress.
        let middle = size.saturating_sub(TAIL_BYTES);
        for range in [middle..size, 0..middle] {
            if range.is_empty() {
                continue;
            }
            let Some(expected) = self.read_part(object, original, range.clone()).await? else {
                return Ok(None);
            };
            for version in &later {
                match self.read_part(object, version, range.clone()).await? {
                    None => return Ok(None),
                    Some(found) if found == expected => {}
                    // Unless it is an intact copy of an original that has become corrupt.
                    Some(_) => {
                        if self.is_sound(object)
                            || self.read_intact(object, version).await?.is_none()
                        {
                            return Ok(Some(true));
                        }
                    }
                }
            }
        }
        Ok(Some(false))
    }
}
