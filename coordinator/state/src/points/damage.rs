//! Recovery points with data that no storage node has any more.
//!
//! Each storage node detects missing records and reports them for itself. The state keeps the
//! reports, so that a new leader knows at once which points are intact, and no member takes a
//! damaged point for the last good one.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{PointId, VmKey};
use serde::{Deserialize, Serialize};

use super::Point;
use crate::{Outcome, State};

/// The latest report of each storage node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DamageReports {
    /// Per storage node and point, the number of places at which a record is missing.
    nodes: BTreeMap<String, BTreeMap<PointId, u64>>,
    /// Per damaged run of WAL files: [`State::missing`], and the indexes of its intact files.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    runs: BTreeMap<PointId, (u64, Vec<u8>)>,
    /// Per storage node, the points of its report for which another node has not answered.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    unconfirmed: BTreeMap<String, BTreeSet<PointId>>,
}

impl DamageReports {
    /// The latest report of a storage node.
    pub fn of(&self, node: &str) -> Option<&BTreeMap<PointId, u64>> {
        self.nodes.get(node)
    }

    /// The points of that report for which another node has not answered.
    pub fn unconfirmed_of(&self, node: &str) -> &BTreeSet<PointId> {
        static NONE: BTreeSet<PointId> = BTreeSet::new();
        self.unconfirmed.get(node).unwrap_or(&NONE)
    }
}

impl State {
    pub(crate) fn note_damage(&mut self, node: String, points: Vec<(PointId, u64)>) -> Outcome {
        if points.is_empty() {
            self.damage.nodes.remove(&node);
        } else {
            self.damage.nodes.insert(node, points.into_iter().collect());
        }
        let mut runs = std::mem::take(&mut self.damage.runs);
        runs.retain(|id, (missing, _)| *missing == self.missing(id));
        self.damage.runs = runs;
        Outcome::Done
    }

    pub(crate) fn note_unconfirmed(&mut self, node: String, points: Vec<PointId>) -> Outcome {
        if points.is_empty() {
            self.damage.unconfirmed.remove(&node);
        } else {
            self.damage.unconfirmed.insert(node, points.into_iter().collect());
        }
        Outcome::Done
    }

    /// Whether all that a point lacks may be on a storage node that does not answer. That changes
    /// only what operators are shown: no decision relies on such a point either.
    pub fn is_damage_unconfirmed(&self, point: &PointId) -> bool {
        let has_confirmed = |node: &String| {
            self.damage.of(node).is_some_and(|points| points.contains_key(point))
                && !self.damage.unconfirmed_of(node).contains(point)
        };
        self.missing(point) > 0 && !self.storage.layout.nodes.iter().any(has_confirmed)
    }

    pub fn note_intact_files(&mut self, id: PointId, missing: u64, files: Vec<u8>) -> Outcome {
        self.damage.runs.insert(id, (missing, files));
        Outcome::Done
    }

    /// The indexes of the WAL files that the damage of a run has spared, if they are known.
    pub fn intact_files(&self, id: &PointId) -> Option<&[u8]> {
        self.damage.runs.get(id).filter(|it| it.0 == self.missing(id)).map(|it| &it.1[..])
    }

    /// Number of places at which a point lacks a record that no storage node has. 0 if it is intact
    /// as far as is known.
    pub fn missing(&self, point: &PointId) -> u64 {
        let speaks = |node: &&String| self.storage.layout.nodes.contains(node);
        let said = self.damage.nodes.iter().filter(|(node, _)| speaks(node));
        said.filter_map(|(_, points)| points.get(point).copied()).max().unwrap_or(0)
    }

    /// The points that lack records, whether they are listed, deleted or being removed.
    pub fn damaged_points(&self) -> BTreeSet<PointId> {
        let reports = self.storage.layout.nodes.iter().filter_map(|node| self.damage.of(node));
        reports.flatten().filter(|(_, missing)| **missing > 0).map(|(id, _)| *id).collect()
    }

    /// Whether the point is complete beyond doubt.
    pub fn is_good(&self, point: &Point) -> bool {
        !point.tracking_unproven
            && !self.comparisons.marked.contains_key(&point.id)
            && self.missing(&point.id) == 0
            && self.incident_of(point).is_none()
            && self.carried_suspicion(&point.id).is_none()
    }

    /// VMs with points that are certainly damaged, and the number of those points.
    pub fn damaged_vms(&self) -> BTreeMap<&VmKey, usize> {
        let mut vms = BTreeMap::new();
        for id in self.damaged_points().iter().filter(|id| !self.is_damage_unconfirmed(id)) {
            if let Some(point) = self.points.get(id).filter(|point| point.way_back.is_none()) {
                *vms.entry(&point.vm).or_default() += 1;
            }
        }
        vms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Change;
    use crate::testing::World;

    #[test]
    fn a_damaged_point_is_not_good_until_the_storage_node_takes_it_back() {
        let mut w = World::new();
        let vm = w.vm(1, "hv1");
        let mut points = Vec::new();
        for _ in 0..2 {
            let (job, epoch) = w.leased(&vm, "hv1");
            let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("it commits") };
            w.finish(job, epoch, true, None);
            points.push(point);
        }
        let node = w.state.storage.layout.nodes[0].clone();
        let say = |w: &mut World, node: &str, points: &[PointId]| {
            let points = points.iter().map(|point| (*point, 3)).collect();
            w.apply(Change::Damage { node: node.to_owned(), points });
        };
        let good = |w: &World| -> Vec<bool> {
            points
                .iter()
                .map(|id| w.state.is_good(w.state.points.get(id).expect("there")))
                .collect()
        };
        say(&mut w, "stranger", &points);
        assert_eq!(good(&w), [true, true], "only nodes of the layout count");
        say(&mut w, &node, &points);
        assert_eq!(good(&w), [false, false]);
        assert_eq!(w.state.damaged_vms(), BTreeMap::from([(&vm, 2)]));
        say(&mut w, &node, &points[..1]);
        assert_eq!(good(&w), [false, true]);
        say(&mut w, &node, &[]);
        assert_eq!(good(&w), [true, true]);
    }
}
