//! Where a recovery point stands in the history of its workload.

use std::sync::Arc;

use outrider_proto::ids::{PointId, VmKey};
use serde::{Deserialize, Serialize};

use crate::State;
use crate::offsite::OffsiteCopy;
use crate::points::Point;
use crate::points::ancestry::Ancestry;

/// Stands in for the points of a finding that has none, which only a damaged state can hold.
pub(super) static NOWHERE: PointPlace =
    PointPlace { id: PointId::from_bytes([0; 16]), taken_ms: 0, number: 0, ancestry: None };

/// All that orders a point among others. It outlives the point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointPlace {
    pub id: PointId,
    pub taken_ms: u64,
    /// That of its commit; 0: unknown.
    number: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ancestry: Option<Arc<Ancestry>>,
}

impl PointPlace {
    pub(crate) fn of(point: &Point) -> Self {
        let Point { id, taken_ms, number, .. } = *point;

        Self { id, taken_ms, number, ancestry: point.ancestry.clone() }
    }

    pub(super) fn of_copy(id: PointId, copy: &OffsiteCopy) -> Self {
        let OffsiteCopy { taken_ms, commit_number, .. } = *copy;

        Self { id, taken_ms, number: commit_number, ancestry: copy.ancestry.clone() }
    }

    /// By commit numbers if both have one, and otherwise by the clock.
    fn is_before(&self, other: &Self) -> bool {
        if self.number > 0 && other.number > 0 {
            return self.number < other.number;
        }
        self.taken_ms < other.taken_ms
    }

    /// `None` if the two have no known relation.
    fn descends_from(&self, other: &Self) -> Option<bool> {
        self.ancestry.as_deref()?.descends_from(other.ancestry.as_deref()?)
    }
}

impl State {
    /// The place of the data that an instance has now. It follows all points of unknown relation.
    pub(super) fn place_of_disks(&self, vm: &VmKey) -> PointPlace {
        let ancestry = self.ancestry_of_disks(vm).map(Arc::new);

        PointPlace { id: NOWHERE.id, taken_ms: u64::MAX, number: 0, ancestry }
    }

    /// Whether `later` is `earlier`, or continues its data. Without a known relation, each point
    /// counts as continuing all that were taken before it.
    pub(super) fn follows(&self, later: &PointPlace, earlier: &PointPlace) -> bool {
        if later.id == earlier.id {
            return true;
        }
        if let Some(descends) = later.descends_from(earlier) {
            return descends;
        }

        // A VM that was restored from a point without an ancestry continues only that one.
        let first_line = later.ancestry.as_ref().and_then(|ancestry| ancestry.path.first());
        let source = first_line.and_then(|position| self.stored_point(&position.line));
        match source.filter(|source| source.ancestry.is_none()) {
            Some(source) => !PointPlace::of(source).is_before(earlier),
            None => !later.is_before(earlier),
        }
    }

    /// Whether `earlier` is an ancestor of `later`, and does not have the same data.
    pub(super) fn precedes(&self, earlier: &PointPlace, later: &PointPlace) -> bool {
        self.follows(later, earlier) && !self.follows(earlier, later)
    }
}
