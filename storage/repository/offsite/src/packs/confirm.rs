//! Confirms the packs of a new root at a cost that does not grow with the target.
//!
//! Garbage collection deletes no pack of a root that exists. So an earlier root vouches for the packs
//! that it shares with the new one, and only a sample of these is asked for. Whatever differs from
//! the catalogue leads to a complete listing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{PackCatalogue, PackListing};
use crate::format::root::Root;
use crate::format::{Digest, ObjectKind, ObjectName};
use crate::objects::StoredObject;
use crate::{OffsiteError, Repository};

/// Number of the packs of an earlier root that are asked for.
const SAMPLE_LEN: usize = 16;
/// With more packs to ask for, a complete listing is made if that takes fewer requests.
const MAX_LOOKUPS: usize = 1024;

/// Packs as the catalogue has them, by the root that has named them last.
type KnownPacks = BTreeMap<Option<Arc<ObjectName>>, Vec<Arc<StoredObject>>>;

impl Repository {
    /// A listing with those packs of a root that the target has.
    pub(crate) async fn confirm_packs(&self, root: &Root) -> Result<PackListing, OffsiteError> {
        let (known, _) = self.known_packs(root.packs.clone()).await?;
        let mut vouched = Vec::new();
        // In a folder, asking costs next to nothing.
        let is_billed = self.config.url.needs_credentials();
        for (earlier, mut packs) in known {
            if let Some(earlier) = earlier.filter(|_| is_billed && packs.len() > SAMPLE_LEN)
                && self.has_root(&earlier).await?
            {
                // Digests are random, so each root takes another sample.
                let start = packs.partition_point(|pack| pack.name.digest < root.name.digest);
                packs.rotate_left(start);
                // A lifecycle rule takes the oldest first.
                let oldest =
                    (0..packs.len()).min_by_key(|at| packs[*at].original().written_unix_ms);
                packs.swap(0, oldest.unwrap_or(0));
                vouched.extend(packs.split_off(SAMPLE_LEN));
            }
        }
        let skipped: BTreeSet<_> = vouched.iter().map(|pack| pack.name.digest).collect();
        let asked = root.packs.iter().copied().filter(|pack| !skipped.contains(pack)).collect();
        self.with_catalogue(move |catalogue| {
            catalogue.unconfirmed.extend(skipped);
            Ok(())
        })
        .await?;
        self.ask_for(asked, vouched).await
    }

    /// Asks for the packs that copies have left out of their samples. See [`Self::needs_survey`].
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer.
    pub async fn confirm_sampled(&self) -> Result<(), OffsiteError> {
        // An earlier process may have made those copies.
        self.load_packs_once().await?;
        let open = self.with_catalogue(|PackCatalogue { unconfirmed, numbers, packs, .. }| {
            unconfirmed
                .retain(|it| numbers.get(it).is_some_and(|at| packs[*at as usize].is_some()));
            Ok(unconfirmed.iter().copied().collect())
        });
        self.ask_for(open.await?, Vec::new()).await.map(drop)
    }

    /// A listing of both sets, or of the whole target if one of `asked` has changed.
    async fn ask_for(
        &self,
        asked: Vec<Digest>,
        vouched: Vec<Arc<StoredObject>>,
    ) -> Result<PackListing, OffsiteError> {
        let (known, total) = self.known_packs(asked.clone()).await?;
        let (count, pages) =
            (asked.len(), total / self.config.tuning.list_page_len.max(1) as usize);
        if self.config.url.needs_credentials() && count > MAX_LOOKUPS.max(pages) {
            return self.load_packs(None).await;
        }
        let found = self.find_packs(asked).await?;
        let known = PackListing::of(known.into_values().flatten());
        if found.0.len() < count || !found.0.iter().all(|pack| self.is_unchanged(pack, &known)) {
            return self.load_packs(None).await;
        }
        self.check_replaced(&found, &[]).await?;
        self.load_indexes(found.clone()).await?;
        Ok(PackListing::of(found.0.into_iter().chain(vouched)))
    }

    /// Lets a root in the target vouch for these packs.
    pub(crate) async fn note_named(
        &self,
        root: &ObjectName,
        packs: &[Digest],
    ) -> Result<(), OffsiteError> {
        let (root, packs) = (Arc::new(root.clone()), packs.to_vec());
        self.with_catalogue(move |catalogue| {
            catalogue.named_by.extend(packs.into_iter().map(|pack| (pack, root.clone())));
            Ok(())
        })
        .await
    }

    /// Also returns the number of all packs.
    async fn known_packs(&self, digests: Vec<Digest>) -> Result<(KnownPacks, usize), OffsiteError> {
        self.with_catalogue(move |catalogue| {
            let mut known = KnownPacks::new();
            for digest in &digests {
                let number = catalogue.numbers.get(digest);
                let pack = number.and_then(|number| catalogue.packs[*number as usize].clone());
                known.entry(catalogue.named_by.get(digest).cloned()).or_default().extend(pack);
            }
            Ok((known, catalogue.packs.len()))
        })
        .await
    }

    async fn has_root(&self, name: &ObjectName) -> Result<bool, OffsiteError> {
        let listed = self.list(ObjectKind::Root, &name.label).await?.objects;
        Ok(listed.iter().any(|root| root.name == *name && root.candidates().next().is_some()))
    }

    /// A pack that was just uploaded has no stamp yet.
    fn is_unchanged(&self, pack: &StoredObject, known: &PackListing) -> bool {
        let digest = &pack.name.digest;
        !pack.original().is_archived
            && known.get(digest).is_some_and(|it| it.original().size == pack.original().size)
            && self.cache.facts().stamps.get(digest).is_none_or(|stamp| *stamp == pack.stamp())
    }
}
