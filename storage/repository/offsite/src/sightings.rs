//! What earlier listings have shown, so that a short one deletes nothing. Pure.
//!
//! A share or a gateway can omit objects from a listing without an error. So garbage collection
//! compares each listing of the roots with the points that the coordinators or this machine know.
//! For the case that neither knows a point, an object stays for a grace period after it was first
//! seen unreferenced. Losing these notes starts each grace period again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use outrider_proto::ids::PointId;
use serde::{Deserialize, Serialize};

use crate::format::Digest;

/// What the caller of a maintenance knows of the target.
#[derive(Debug, Clone, Default)]
pub struct KnownCopies {
    /// The points that must have a root.
    pub kept: BTreeSet<PointId>,
    /// Whether every other point has expired or was removed.
    pub is_complete: bool,
}

/// Why a maintenance has deleted no pack. Each set has at least one point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeletionObstacle {
    /// The listing lacks a root of these kept points.
    MissingRoots(BTreeSet<PointId>),
    /// It lacks the roots of these points, which only this machine knows.
    VanishedRoots(BTreeSet<PointId>),
    /// A root of this point is listed, but the names of its packs cannot be read.
    UnreadableRoot(PointId),
    /// The target has packs, but no folder of roots.
    MissingFolder,
}

impl fmt::Display for DeletionObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let some_of = |points: &BTreeSet<PointId>| {
            let first = points.first().map(ToString::to_string).unwrap_or_default();
            match points.len() {
                ..=1 => format!("recovery point {first}"),
                count => format!("{count} recovery points, such as {first}"),
            }
        };
        match self {
            Self::MissingRoots(points) => write!(
                f,
                "the target does not list the root of {}; check its server, and run `outrider \
                 target maintain` again. If a copy is really gone, give it up with `outrider \
                 target delete-points`",
                some_of(points)
            ),
            Self::VanishedRoots(points) => write!(
                f,
                "the target no longer lists the root of {}, which only its storage node knows; \
                 check its server, and run `outrider target maintain` again. If a copy is really \
                 gone, wait 30 days, or stop the node and delete `offsite` in its data folder",
                some_of(points)
            ),
            Self::UnreadableRoot(point) => write!(
                f,
                "a root of recovery point {point} cannot be read; make it readable, and run \
                 `outrider target maintain` again, or give the copy up with `outrider target \
                 delete-points`"
            ),
            Self::MissingFolder => f.write_str(
                "the target has packs, but no folder `points`; check its server and its mount, \
                 and run `outrider target maintain` again",
            ),
        }
    }
}

/// Times are Unix milliseconds by the target's clock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sightings {
    /// The points that have had a root, and since when it is absent without an explanation.
    points: BTreeMap<PointId, Option<u64>>,
    /// Packs and notes, and since when every maintenance has found them unreferenced.
    unreferenced: BTreeMap<Digest, u64>,
}

impl Sightings {
    pub(crate) fn points(&self) -> BTreeSet<PointId> {
        self.points.keys().copied().collect()
    }

    /// This machine has written a root.
    pub(crate) fn note_root(&mut self, point: PointId, packs: &[Digest]) {
        self.points.insert(point, None);
        for pack in packs {
            self.unreferenced.remove(pack);
        }
    }

    /// A listing has shown roots of these points.
    pub(crate) fn note_listed(&mut self, points: impl IntoIterator<Item = PointId>) {
        for point in points {
            // Another machine has worked on the target, and may have referenced any pack meanwhile.
            if self.points.insert(point, None).is_none() {
                self.unreferenced.clear();
            }
        }
    }

    pub(crate) fn forget_points(&mut self, removed: &[PointId]) {
        for point in removed {
            self.points.remove(point);
        }
    }

    /// Compares a listing of all roots with the points that should be in it.
    pub(crate) fn check_listing(
        &mut self,
        listed: &BTreeSet<PointId>,
        known: &KnownCopies,
        expired: &BTreeSet<PointId>,
        now_ms: u64,
        grace: Duration,
    ) -> Option<DeletionObstacle> {
        self.note_listed(listed.iter().copied());

        let mut vanished = BTreeSet::new();
        self.points.retain(|point, absent_since_ms| {
            if listed.contains(point) || known.kept.contains(point) {
                return true;
            }
            // A caller that knows all copies explains an absence: another machine has removed the
            // point. Unless it was absent earlier, when that caller learned from a listing, too.
            if expired.contains(point) || known.is_complete && absent_since_ms.is_none() {
                return false;
            }
            let is_awaited = !has_passed(*absent_since_ms.get_or_insert(now_ms), now_ms, grace);
            if is_awaited {
                vanished.insert(*point);
            }
            is_awaited
        });

        let missing = &(&known.kept - listed) - expired;
        if !missing.is_empty() {
            return Some(DeletionObstacle::MissingRoots(missing));
        }
        (!vanished.is_empty()).then_some(DeletionObstacle::VanishedRoots(vanished))
    }

    /// Starts the grace period of these objects unless it runs, and ends that of all others.
    pub(crate) fn note_unreferenced(
        &mut self,
        objects: impl IntoIterator<Item = Digest>,
        now_ms: u64,
    ) {
        let earlier = std::mem::take(&mut self.unreferenced);
        for object in objects {
            let since_ms = earlier.get(&object).map_or(now_ms, |since_ms| now_ms.min(*since_ms));
            self.unreferenced.insert(object, since_ms);
        }
    }

    pub(crate) fn has_outlasted(&self, object: &Digest, now_ms: u64, grace: Duration) -> bool {
        self.unreferenced.get(object).is_some_and(|since_ms| has_passed(*since_ms, now_ms, grace))
    }
}

fn has_passed(since_ms: u64, now_ms: u64, period: Duration) -> bool {
    Duration::from_millis(now_ms.saturating_sub(since_ms)) >= period
}
