//! Derives the condition of each point from what the target shows now, and from the damage marks.

use std::collections::{HashMap, HashSet};

use outrider_proto::ids::PointId;
use outrider_proto::rpc::CopyNote;

use crate::damage::Defect;
use crate::format::Digest;
use crate::format::root::{Root, RootHeader};
use crate::locks::LOCK_CHECKS_PER_RUN;
use crate::objects::StoredObject;
use crate::packs::PackListing;
use crate::points::PointRoots;
use crate::repository::in_parallel;
use crate::store::PARALLEL_REQUESTS;
use crate::{OffsiteError, Repository, StoredPoint};

/// The condition of a target.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// All points that a root describes, including damaged ones.
    pub points: Vec<StoredPoint>,
    /// Points of which no root is intact and online together with all its packs.
    pub damaged_points: Vec<PointId>,
    /// For [`Repository::suspect`]: the packs and roots whose damage a listing does not show.
    pub damaged_objects: Vec<String>,
    /// Names of the objects that the target fails to read.
    pub unreadable_objects: Vec<String>,
    /// Number of packs and roots in an archive tier.
    pub archived_objects: u64,
    /// Number of packs and roots that were hidden or overwritten.
    pub tampered_objects: u64,
}

/// A survey in progress.
struct Surveyor<'a> {
    repository: &'a Repository,
    packs: &'a PackListing,
    /// Of the roots, as the target has just returned them.
    headers: HashMap<Digest, (Option<RootHeader>, Option<u64>)>,
    asked_locks: HashSet<Digest>,
    overwritten: HashSet<Digest>,
    survey: Survey,
}

impl Repository {
    /// Judges all points. Of the packs it reads only those that are suspect.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer. Damage is not an error.
    pub async fn survey(&self) -> Result<Survey, OffsiteError> {
        let outcome = Box::pin(self.survey_in_steps()).await;
        self.cache.save_facts().await;
        outcome
    }

    /// Whether a call has found objects changed, so that the last survey is out of date.
    #[must_use]
    pub fn needs_survey(&self) -> bool {
        self.cache.facts().needs_survey
    }

    /// Asks for what was written last. A target that was rolled back lacks it, and needs a survey.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer.
    pub async fn check_newest(
        &self,
        point: Option<PointId>,
        note: Option<CopyNote>,
    ) -> Result<(), OffsiteError> {
        let mut is_lost = point.is_some() && self.roots_of(point.as_slice()).await?.is_empty();
        if let Some(note) = note.filter(|note| note.revision > 0) {
            let found = self.notes(note.point_id.parse().ok()).await?;
            is_lost |= found.iter().all(|found| found.revision < note.revision);
        }
        self.cache.facts().needs_survey |= is_lost;
        Ok(())
    }

    /// Whether nothing is known against a root and its packs.
    pub(crate) fn is_complete(
        &self,
        object: &StoredObject,
        root: &Root,
        packs: &PackListing,
    ) -> bool {
        self.is_sound(object) && root.packs.iter().all(|pack| self.has_sound(packs, pack))
    }

    pub(crate) fn has_sound(&self, packs: &PackListing, digest: &Digest) -> bool {
        packs.get(digest).is_some_and(|pack| self.is_sound(pack))
    }

    async fn survey_in_steps(&self) -> Result<Survey, OffsiteError> {
        let marks = self.load_marks().await?;
        // In this order, so that the packs of a root that is written meanwhile are not missed.
        let points = self.list_roots().await?;
        self.cache.facts().sightings.note_listed(points.iter().map(|point| point.id));
        let packs = self.load_packs(None).await?;
        self.check_cached_locks(packs.objects(), LOCK_CHECKS_PER_RUN).await?;
        let roots: Vec<_> = points.iter().flat_map(|point| &point.roots).collect();
        let headers =
            in_parallel(PARALLEL_REQUESTS, roots.clone(), |it| self.header_and_lock(it)).await?;
        let headers = roots.iter().map(|root| root.name.digest).zip(headers).collect();

        let objects = [roots, packs.objects()].concat();
        let mut suspects = objects.clone();
        // The other defects may end without a change of the version.
        suspects.retain(|it| !self.is_sound(it) && !marks.has(it, Defect::Corrupt));
        let width = self.config.tuning.parallel_uploads;
        in_parallel(width, suspects, |object| self.examine(object, &marks)).await?;
        let tampered = self.count_tampered(objects.clone()).await?;
        self.cache.facts().needs_survey = false;

        let (asked_locks, overwritten, survey) = Default::default();
        let mut surveyor =
            Surveyor { repository: self, packs: &packs, headers, asked_locks, overwritten, survey };
        for point in &points {
            surveyor.judge(point).await?;
        }
        objects.into_iter().for_each(|object| surveyor.count(object));
        Ok(Survey {
            tampered_objects: tampered + surveyor.overwritten.len() as u64,
            ..surveyor.survey
        })
    }

    async fn header_and_lock(
        &self,
        root: &StoredObject,
    ) -> Result<(Option<RootHeader>, Option<u64>), OffsiteError> {
        Ok((self.read_header(root).await?, self.immutable_until(root).await?))
    }
}

impl Surveyor<'_> {
    /// The oldest readable root describes the point. Its best root with the same manifest decides.
    async fn judge(&mut self, point: &PointRoots) -> Result<(), OffsiteError> {
        let (repository, mut described, mut best) = (self.repository, None, (false, None));
        for object in &point.roots {
            let Some((Some(header), lock)) = self.headers.remove(&object.name.digest) else {
                continue;
            };
            let manifest = described
                .get_or_insert_with(|| StoredPoint::new(object, header, None))
                .source
                .manifest;
            let root = repository.read_root(object).await?;
            let Some(root) = root.filter(|it| it.header.source.manifest == manifest) else {
                continue;
            };
            let until = repository
                .weakest_lock(lock, &root.packs, self.packs, &mut self.asked_locks)
                .await?;
            best = best.max((repository.is_complete(object, &root, self.packs), until));
            self.find_overwritten(object, &root);
        }
        let (is_complete, immutable_until_unix_ms) = best;
        self.survey.damaged_points.extend((!is_complete).then_some(point.id));
        self.survey
            .points
            .extend(described.map(|it| StoredPoint { immutable_until_unix_ms, ..it }));
        Ok(())
    }

    /// In a bucket without versions, an overwrite leaves a corrupt pack that is younger than its root.
    fn find_overwritten(&mut self, object: &StoredObject, root: &Root) {
        if object.original().is_versioned() || !self.repository.config.url.needs_credentials() {
            return;
        }
        for pack in root.packs.iter().filter_map(|digest| self.packs.get(digest)) {
            if pack.original().written_unix_ms > object.original().written_unix_ms
                && self.repository.defect(pack) == Some(Defect::Corrupt)
            {
                self.overwritten.insert(pack.name.digest);
            }
        }
    }

    fn count(&mut self, object: &StoredObject) {
        match self.repository.defect(object) {
            Some(Defect::Archived) => self.survey.archived_objects += 1,
            Some(Defect::Unreadable) => {
                self.survey.unreadable_objects.push(object.name.to_string());
            }
            Some(Defect::Corrupt) | None => {}
        }
        if self.repository.cache.facts().damaged.contains_key(&object.name.digest) {
            self.survey.damaged_objects.push(object.name.digest.to_string());
        }
    }
}
