//! Frees packs of which little is still needed. It retires them, and copies the points that name
//! them again. That writes new packs and new roots; the old ones go like those of expired points.

use std::collections::{BTreeSet, HashMap};

use outrider_proto::ids::ChunkId;
use outrider_proto::tree::TreeWalk;
use outrider_repository::ReadBackend;

use crate::copy::{PAGE_BATCH, RecordSource, Replacement};
use crate::format::Digest;
use crate::locations::Location;
use crate::packs::PackListing;
use crate::points::PointRoots;
use crate::{OffsiteError, PackReader, Repository};

/// A pack is repacked when less than this part of it is needed.
const MIN_LIVE_PERCENT: u64 = 50;

/// The needed records of one pack.
#[derive(Default)]
struct PackMarks {
    bits: Vec<u64>,
    live_bytes: u64,
}

impl PackMarks {
    fn mark(&mut self, location: Location) {
        let (word, bit) = (location.ordinal as usize / 64, 1 << (location.ordinal % 64));
        self.bits.resize(self.bits.len().max(word + 1), 0);
        if self.bits[word] & bit == 0 {
            self.bits[word] |= bit;
            self.live_bytes += u64::from(location.len);
        }
    }
}

impl Repository {
    /// Repacks what these complete points need of sparse packs. Returns the bytes uploaded.
    pub(crate) async fn repack(
        &self,
        points: &[&PointRoots],
        packs: &PackListing,
        home: Option<&dyn ReadBackend>,
    ) -> Result<u64, OffsiteError> {
        if self.cache.facts().is_repacked {
            return Ok(0);
        }
        let (mut manifests, mut named) = (Vec::new(), BTreeSet::new());
        for object in
            points.iter().flat_map(|point| self.current_roots(&point.roots)).collect::<Vec<_>>()
        {
            let Some(root) = self.read_root(object).await? else { continue };
            manifests.push(root.header.source.manifest);
            named.extend(root.packs);
        }
        let target = PackReader::for_rewrite(self.clone());
        let source = RecordSource { preferred: home, fallback: &target };
        let marks = self.mark(manifests, source).await?;

        let (now, mut is_deferred) = (self.checked_now()?, false);
        for pack in named.iter().filter_map(|digest| packs.get(digest)) {
            let live_bytes = marks.get(&pack.name.digest).map_or(0, |marks| marks.live_bytes);
            if live_bytes * 100 >= pack.original().size * MIN_LIVE_PERCENT {
                continue;
            }
            if u128::from(pack.age_ms(now)) < self.config.min_billed_age.as_millis() {
                is_deferred = true;
            } else {
                self.cache.facts().retired.insert(pack.name.digest);
            }
        }

        let mut sent_bytes = 0;
        for point in points {
            let mut affected = Vec::new();
            for object in self.current_roots(&point.roots) {
                let Some(root) = self.read_root(object).await? else { continue };
                let facts = self.cache.facts();
                if root.packs.iter().any(|pack| facts.retired.contains(pack))
                    && !affected.contains(&root.header.source)
                {
                    affected.push(root.header.source);
                }
            }
            for point in &affected {
                let copy = self.copy_from(point, source, Replacement::SameSource, &|_| ());
                sent_bytes += copy.await?.progress.sent_bytes;
            }
        }
        self.cache.facts().is_repacked = !is_deferred;
        Ok(sent_bytes)
    }

    async fn mark(
        &self,
        manifests: Vec<ChunkId>,
        source: RecordSource<'_>,
    ) -> Result<HashMap<Digest, PackMarks>, OffsiteError> {
        let (mut walk, mut marks) = (TreeWalk::compact(manifests), HashMap::<_, PackMarks>::new());
        while let Some(mut ids) = walk.next_pages(PAGE_BATCH) {
            for page in source.fetch(ids.clone()).await? {
                ids.extend(walk.visit(&page)?);
            }
            for place in self.locate_usable(&ids, &BTreeSet::new()).await?.into_iter().flatten() {
                marks.entry(place.digest()).or_default().mark(place.location);
            }
        }
        Ok(marks)
    }
}
