//! Finds a point by a key without reading all roots. These objects are only hints: a reader checks
//! the description of the point, and lists all points if it finds none.
//!
//! ```text
//! lookup/KEY-POINT.DIGEST
//! ```

use std::collections::HashSet;

use bytes::Bytes;
use outrider_proto::ids::PointId;

use crate::format::{ObjectKind, ObjectName};
use crate::leases::LEASE_LIFETIME_MS;
use crate::objects::StoredObject;
use crate::{MaintenanceReport, OffsiteError, PointList, Repository};

impl Repository {
    /// Lets [`Self::look_up`] find a point that was copied. Ignores a key that is not hexadecimal.
    pub async fn add_lookup(&self, key: &str, point: PointId) {
        if key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return;
        }
        let label = format!("{key}-{point}");
        let name = ObjectName::of(ObjectKind::Lookup, &label, label.as_bytes());
        if let Err(error) = self.write(name, Bytes::from(label), None).await {
            tracing::warn!(%error, %point, "no lookup was written; readers will list all points");
        }
    }

    /// The points that were copied with this key.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer.
    pub async fn look_up(&self, key: &str) -> Result<Vec<PointId>, OffsiteError> {
        Ok(self.list(ObjectKind::Lookup, key).await?.objects.iter().filter_map(point_of).collect())
    }

    /// Like [`Self::points`], but reads no root of a point that `is_skipped` by its lookup key.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer.
    pub async fn points_except(
        &self,
        is_skipped: impl Fn(&str, PointId) -> bool,
    ) -> Result<PointList, OffsiteError> {
        let mut skipped = HashSet::new();
        for hint in self.list(ObjectKind::Lookup, "").await?.objects {
            let key = hint.name.label.split('-').next().unwrap_or_default();
            skipped.extend(point_of(&hint).filter(|point| is_skipped(key, *point)));
        }
        let mut listed = self.list_roots().await?;
        listed.retain(|point| !skipped.contains(&point.id));
        self.describe_all(listed).await
    }

    /// Deletes the hints to points that are gone. A young one may be of a copy beside this run.
    pub(crate) async fn prune_lookups(&self, run: &MaintenanceReport) -> Result<(), OffsiteError> {
        let (listed, now) = (self.list(ObjectKind::Lookup, "").await?.objects, self.checked_now()?);
        let present: HashSet<_> = run.kept.iter().chain(&run.still_locked).collect();
        let mut unused = Vec::from_iter(&listed);
        unused.retain(|hint| {
            hint.age_ms(now) >= LEASE_LIFETIME_MS
                && point_of(hint).is_some_and(|point| !present.contains(&point))
        });
        self.delete(&unused).await.map(drop)
    }
}

fn point_of(hint: &StoredObject) -> Option<PointId> {
    hint.name.label.split_once('-')?.1.parse().ok()
}
