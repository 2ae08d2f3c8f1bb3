//! The recovery points of a target, and their roots.

use outrider_proto::ids::PointId;

use crate::format::ObjectKind;
use crate::format::root::{Root, RootHeader};
use crate::objects::StoredObject;
use crate::repository::in_parallel;
use crate::store::PARALLEL_REQUESTS;
use crate::{OffsiteError, PointSource, Repository};

/// The start of a root that is read first. It holds the header of all but unusual points.
const HEAD_BYTES: u64 = 16 << 10;

/// A recovery point that is complete in the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredPoint {
    /// What the copy was given. Anybody with the target's key can write it: trust it only as far
    /// as the opened description confirms it.
    pub source: PointSource,
    /// When its root was written, by the target's clock.
    pub copied_unix_ms: u64,
    /// The lock date of its root, as the target reports it. Its packs are locked at least as long.
    pub immutable_until_unix_ms: Option<u64>,
    /// Number of packs that hold its records.
    pub packs: u64,
    /// Size of its records, including those that other points share.
    pub stored_bytes: u64,
}

impl StoredPoint {
    pub(crate) fn new(
        root: &StoredObject,
        header: RootHeader,
        immutable_until: Option<u64>,
    ) -> Self {
        Self {
            source: header.source,
            copied_unix_ms: root.original().written_unix_ms,
            immutable_until_unix_ms: immutable_until,
            packs: header.pack_count,
            stored_bytes: header.stored_bytes,
        }
    }
}

/// All points of a target.
#[derive(Debug, Clone, Default)]
pub struct PointList {
    /// In the order of their ids.
    pub points: Vec<StoredPoint>,
    /// What later roots of these points say, where they differ from the oldest. If the description
    /// of a point does not open, that root is forged, and one of these may be genuine.
    pub alternatives: Vec<PointSource>,
    /// Points of which no root can be read.
    pub unreadable: Vec<PointId>,
    /// Number of roots that were hidden or overwritten. Outrider does neither.
    pub tampered_objects: u64,
}

/// The roots of one point: several after a repair or a repacking. Oldest first.
pub(crate) struct PointRoots {
    pub(crate) id: PointId,
    pub(crate) roots: Vec<StoredObject>,
}

impl Repository {
    /// Lists the points, including those that were hidden or overwritten.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer.
    pub async fn points(&self) -> Result<PointList, OffsiteError> {
        let (listed, mut list) = (self.list_roots().await?, PointList::default());
        let described =
            in_parallel(PARALLEL_REQUESTS, &listed, |point| self.describe(point)).await?;
        for (point, (description, alternatives)) in listed.iter().zip(described) {
            list.alternatives.extend(alternatives);
            list.tampered_objects +=
                point.roots.iter().filter(|it| it.is_tampered()).count() as u64;
            match description {
                Some(description) => list.points.push(description),
                None => list.unreadable.push(point.id),
            }
        }
        Ok(list)
    }

    pub(crate) async fn list_roots(&self) -> Result<Vec<PointRoots>, OffsiteError> {
        let mut objects = self.list(ObjectKind::Root, "").await?.objects;
        objects
            .sort_by_cached_key(|root| (root.name.label.clone(), root.original().written_unix_ms));
        let point = |roots: &[StoredObject]| {
            Some(PointRoots { id: roots[0].name.label.parse().ok()?, roots: roots.to_vec() })
        };
        Ok(objects.chunk_by(|a, b| a.name.label == b.name.label).filter_map(point).collect())
    }

    /// Those of a point's roots that this machine has not replaced by another one of them.
    pub(crate) fn current_roots<'a>(&self, roots: &'a [StoredObject]) -> Vec<&'a StoredObject> {
        let facts = self.cache.facts();
        let is_sound = |digest| {
            !facts.damaged.contains(digest) && roots.iter().any(|root| root.name.digest == *digest)
        };
        roots
            .iter()
            .filter(|root| !facts.superseded.get(&root.name.digest).is_some_and(is_sound))
            .collect()
    }

    /// Reads a root, from the cache if it is there. `None` if it is damaged or gone.
    pub(crate) async fn read_root(
        &self,
        object: &StoredObject,
    ) -> Result<Option<Root>, OffsiteError> {
        let (name, digest) = (&object.name, object.name.digest);
        let is_suspect = self.cache.facts().damaged.contains(&digest);
        let cached = self.cache.get(digest).await.and_then(|bytes| Root::decode(name, &bytes));
        if let Some(root) = cached.filter(|root| root.bytes.len() as u64 == object.original().size)
            && !is_suspect
        {
            return Ok(Some(root));
        }
        let Some(bytes) = self.read(object).await? else { return Ok(None) };
        self.cache.put(digest, bytes.clone()).await;
        Ok(Root::decode(name, &bytes))
    }

    /// The oldest readable root describes the point; later ones can only extend its lock.
    async fn describe(
        &self,
        point: &PointRoots,
    ) -> Result<(Option<StoredPoint>, Vec<PointSource>), OffsiteError> {
        let (mut described, mut alternatives) = (None, Vec::new());
        for root in &point.roots {
            let Some(header) = self.read_header(root).await? else { continue };
            let source = header.source.clone();
            let first = described.get_or_insert_with(|| StoredPoint::new(root, header, None));
            if first.source.manifest == source.manifest {
                let until = self.immutable_until(root).await?;
                first.immutable_until_unix_ms = first.immutable_until_unix_ms.max(until);
            }
            alternatives.extend(Some(source).filter(|source| *source != first.source));
        }
        Ok((described, alternatives))
    }

    async fn read_header(&self, root: &StoredObject) -> Result<Option<RootHeader>, OffsiteError> {
        for version in root.candidates() {
            let key = root.key(version);
            let read_head = |len: u64| self.store.get(&key, 0..len.min(version.size));
            let Some(mut head) = read_head(HEAD_BYTES).await? else { continue };
            if let Some(len) = RootHeader::len_from_start(&head).filter(|len| *len > head.len()) {
                head = read_head(len as u64).await?.unwrap_or_default();
            }
            if let Some(header) = RootHeader::decode(&root.name, &head) {
                return Ok(Some(header));
            }
        }
        Ok(None)
    }
}
