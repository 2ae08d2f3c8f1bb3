//! Rebuilds damaged points from every intact copy of their records: in the fabric, in other packs and
//! versions, and in the damaged packs themselves. The fabric need not list the point any more.

use std::sync::Arc;

use outrider_process::causes::with_causes;
use outrider_proto::ids::PointId;
use outrider_repository::{FallbackBackend, ReadBackend};

use crate::copy::{RecordSource, Replacement};
use crate::damage::Defect;
use crate::objects::StoredObject;
use crate::packs::PackListing;
use crate::points::PointRoots;
use crate::{OffsiteError, PackReader, PointSource, Repository};

impl Repository {
    /// Writes new roots for those of the `damaged` points whose records can all be found, and returns
    /// their number. It also replaces damaged roots beside an intact one, unless their point has
    /// `expired`: only the machine that wrote a root lets it replace others.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target fails. A record that is lost is not an error.
    pub async fn repair(
        &self,
        damaged: &[PointId],
        expired: &[PointId],
        home: Option<&dyn ReadBackend>,
    ) -> Result<u64, OffsiteError> {
        Box::pin(self.repair_from(damaged, expired, home, None)).await
    }

    /// Like [`Self::repair`], and takes from `elsewhere` what neither `home` nor the target has.
    ///
    /// # Errors
    /// As [`Self::repair`].
    pub async fn repair_from(
        &self,
        damaged: &[PointId],
        expired: &[PointId],
        home: Option<&dyn ReadBackend>,
        elsewhere: Option<Arc<dyn ReadBackend>>,
    ) -> Result<u64, OffsiteError> {
        let mut points = self.list_roots().await?;
        points.retain(|it| {
            (damaged.contains(&it.id) || self.current_roots(&it.roots).len() > 1)
                && !expired.contains(&it.id)
        });
        if points.is_empty() {
            return Ok(0);
        }
        self.load_marks().await?;
        let packs = self.load_packs(None).await?;
        let mut sources = Vec::new();
        for point in &points {
            sources.extend(self.sources_to_repair(point, &packs).await?);
        }
        if sources.is_empty() {
            return Ok(0);
        }
        for pack in self.unindexed(&packs).await? {
            if self.defect(&pack) == Some(Defect::Corrupt) {
                self.scan_pack(pack).await?;
            }
        }
        let mut target: Arc<dyn ReadBackend> = Arc::new(PackReader::for_rewrite(self.clone()));
        if let Some(fallback) = elsewhere {
            target = Arc::new(FallbackBackend { preferred: target, fallback });
        }
        let mut repaired = 0;
        let records = RecordSource { preferred: home, fallback: &*target };
        for point in &sources {
            match Box::pin(self.copy_from(point, records, Replacement::SameSource, &|_| ())).await {
                Ok(_) => repaired += 1,
                Err(error @ (OffsiteError::Source(_) | OffsiteError::Page(_))) => {
                    tracing::warn!(point_id = %point.id, error = with_causes(&error), "an off-site copy cannot be repaired");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(repaired)
    }

    /// What a root says of its point, even if its list of packs is corrupt.
    pub(crate) async fn source_of(
        &self,
        root: &StoredObject,
    ) -> Result<Option<PointSource>, OffsiteError> {
        Ok(match self.read_root(root).await? {
            Some(root) => Some(root.header.source),
            None => self.read_header(root).await?.map(|header| header.source),
        })
    }

    async fn sources_to_repair(
        &self,
        point: &PointRoots,
        packs: &PackListing,
    ) -> Result<Vec<PointSource>, OffsiteError> {
        let (mut sources, mut has_corrupt_header) = (Vec::new(), false);
        for object in self.current_roots(&point.roots) {
            if self.read_root(object).await?.is_some_and(|it| self.is_complete(object, &it, packs))
            {
                continue;
            }
            match self.source_of(object).await? {
                Some(source) if sources.contains(&source) => {}
                Some(source) => sources.push(source),
                None => has_corrupt_header |= self.defect(object) == Some(Defect::Corrupt),
            }
        }
        for object in &point.roots {
            if has_corrupt_header && sources.is_empty() {
                sources.extend(self.source_of(object).await?);
            }
        }
        Ok(sources)
    }
}
