//! The condition of points for a reader, who has no cache and writes nothing.

use std::collections::{BTreeMap, HashMap};

use outrider_proto::ids::{ChunkId, PointId};
use outrider_proto::tree::{TreeWalk, children};
use outrider_repository::{ReadBackend, get_one};

use crate::format::Digest;
use crate::objects::StoredObject;
use crate::packs::PackListing;
use crate::repository::in_parallel;
use crate::store::PARALLEL_REQUESTS;
use crate::{OffsiteError, PackReader, PointSource, Repository};

/// Each lock date costs a request, so only this many packs are asked for while none is weaker than its root.
const LOCK_SAMPLE: usize = 1024;

/// What listings, damage marks and lock dates show of a point. Better ones compare as greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PointCondition {
    /// Whether one of its roots is online with all its packs, and none of them is known to be damaged.
    pub is_complete: bool,
    /// The earliest lock date among that root and its packs.
    pub immutable_until_unix_ms: Option<u64>,
}

/// A root, judged without the locks of its packs.
struct JudgedRoot {
    point: PointId,
    condition: PointCondition,
    packs: Vec<Digest>,
}

impl Repository {
    /// Judges points by their roots and packs, without reading any pack.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer.
    pub async fn conditions(
        &self,
        points: &[&PointSource],
    ) -> Result<BTreeMap<PointId, PointCondition>, OffsiteError> {
        self.load_marks().await?;
        let mut listed = self.list_roots().await?;
        let packs = self.list_packs().await?;
        let wanted: HashMap<_, _> = points.iter().map(|point| (point.id, *point)).collect();
        listed.retain(|point| wanted.contains_key(&point.id));
        let roots = listed.iter().flat_map(|point| {
            let source = wanted[&point.id];
            point.roots.iter().map(move |root| (source, root))
        });
        let judge = |(source, root)| self.judge_root(source, root, &packs);
        let roots = in_parallel(PARALLEL_REQUESTS, Vec::from_iter(roots), judge).await?;
        let roots: Vec<_> = roots.into_iter().flatten().collect();
        let locks = self.pack_locks(&roots, &packs).await?;
        let mut best = BTreeMap::<_, PointCondition>::new();
        for JudgedRoot { point, mut condition, packs } in roots {
            let until = &mut condition.immutable_until_unix_ms;
            *until = packs.iter().filter_map(|it| locks.get(it).copied()).fold(*until, Option::min);
            let known = best.entry(point).or_default();
            *known = condition.max(*known);
        }
        Ok(best)
    }

    /// For damaged runs of WAL files, the indexes of those that can still be read.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer.
    pub async fn intact_files(
        &self,
        runs: &[&PointSource],
    ) -> Result<BTreeMap<PointId, Vec<u8>>, OffsiteError> {
        let mut intact = BTreeMap::<_, Vec<u8>>::new();
        if runs.is_empty() {
            return Ok(intact);
        }
        let (packs, reader) = (self.list_packs().await?, PackReader::for_rewrite(self.clone()));
        for run in runs {
            let roots = self.roots_of(&[run.id]).await?;
            let has_root = roots.values().flatten().any(|root| self.is_sound(root));
            if !has_root || reader.load(&[run.id]).await.is_err() {
                continue;
            }
            let Ok(manifest) = get_one(&reader, run.manifest).await else { continue };
            for (index, file) in (0..=u8::MAX).zip(children(&manifest).unwrap_or_default()) {
                if self.check_tree(&reader, &packs, file.id).await.is_some() {
                    intact.entry(run.id).or_default().push(index);
                }
            }
        }
        Ok(intact)
    }

    /// Reads the pages of a tree, and those of its chunks that are in no sound pack.
    async fn check_tree(
        &self,
        reader: &PackReader,
        packs: &PackListing,
        root: ChunkId,
    ) -> Option<()> {
        let mut walk = TreeWalk::new([root]);
        while let Some(page) = walk.next_pages(1) {
            let chunks = walk.visit(&reader.get(&page).await.ok()?.pop()?).ok()?;
            let located = self.locate(&chunks).await.ok()?;
            for (id, places) in chunks.into_iter().zip(located) {
                if !places.iter().any(|place| self.has_sound(packs, &place.digest())) {
                    get_one(reader, id).await.ok()?;
                }
            }
        }
        Some(())
    }

    async fn judge_root(
        &self,
        source: &PointSource,
        object: &StoredObject,
        packs: &PackListing,
    ) -> Result<Option<JudgedRoot>, OffsiteError> {
        let root = self.read_root(object).await?;
        let Some(root) = root.filter(|it| it.header.source.manifest == source.manifest) else {
            return Ok(None);
        };
        let is_complete = self.is_complete(object, &root, packs);
        let lock = if is_complete { self.immutable_until(object).await? } else { None };
        let condition = PointCondition { is_complete, immutable_until_unix_ms: lock };
        Ok(Some(JudgedRoot { point: source.id, condition, packs: root.packs }))
    }

    /// The dates of a sample of the packs of locked roots, or of all if one is weaker than its root.
    async fn pack_locks(
        &self,
        roots: &[JudgedRoot],
        packs: &PackListing,
    ) -> Result<HashMap<Digest, Option<u64>>, OffsiteError> {
        let mut expected = HashMap::<Digest, Option<u64>>::new();
        for root in roots.iter().filter(|root| root.condition.immutable_until_unix_ms.is_some()) {
            for pack in &root.packs {
                let until = expected.entry(*pack).or_default();
                *until = root.condition.immutable_until_unix_ms.max(*until);
            }
        }
        // They are sorted by digest, so the first ones are a random sample.
        let mut used = packs.objects();
        used.retain(|pack| expected.contains_key(&pack.name.digest));
        let rest = used.split_off(used.len().min(LOCK_SAMPLE));
        let mut locks = HashMap::new();
        for part in [used, rest] {
            let dates =
                in_parallel(PARALLEL_REQUESTS, part.clone(), |it| self.immutable_until(it)).await?;
            locks.extend(part.iter().map(|pack| pack.name.digest).zip(dates));
            if locks.iter().all(|(pack, until)| *until >= expected[pack]) {
                break;
            }
        }
        Ok(locks)
    }
}
