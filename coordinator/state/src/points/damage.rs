//! Recovery points with data that no storage node has any more.
//!
//! Each storage node detects missing records and reports them for itself. The state keeps the
//! reports, so that a new leader knows at once which points are intact, and no member takes a
//! damaged point for the last good one.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{PointId, VmKey};
use serde::{Deserialize, Serialize};

use super::Point;
use crate::inventory::arguments::VmArguments;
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
        if self.damage.nodes.is_empty() {
            return vms;
        }
        let is_damaged = |id: &PointId| self.missing(id) > 0 && !self.is_damage_unconfirmed(id);
        for point in self.points.backups().filter(|point| is_damaged(&point.id)) {
            *vms.entry(&point.vm).or_default() += 1;
        }
        vms
    }

    /// Describes what is wrong with a point, and what to do about it. `None` if the point is good.
    pub fn harm(&self, point: &Point) -> Option<(String, String)> {
        let missing = self.missing(&point.id);
        if missing == 0 {
            return None;
        }
        if self.is_damage_unconfirmed(&point.id) {
            let what = format!(
                "it is unknown whether it is intact: at {missing} places its data can only be on a \
                 storage node that does not answer"
            );
            return Some((what, self.unconfirmed_remedy()));
        }

        let what = format!(
            "it cannot be restored completely: at {missing} places its data is lost on all \
             storage nodes that answer"
        );
        let mut remedy = self.remedy(&point.vm, Some(point));
        if !self.storage.drained().is_empty() {
            remedy = format!(
                "start any drained storage node that is stopped, because it may still have the \
                 data; otherwise {remedy}"
            );
        }
        Some((what, remedy))
    }

    /// How to learn whether a point with unconfirmed damage is intact.
    pub fn unconfirmed_remedy(&self) -> String {
        self.storage.missing_disk_remedy().unwrap_or_else(|| {
            "start the storage nodes that `outrider storage list` shows as offline, and check \
             the network between the nodes; they are asked again by themselves"
                .to_owned()
        })
    }

    /// How to repair this point, or all damaged points of the VM.
    pub fn remedy(&self, vm: &VmKey, point: Option<&Point>) -> String {
        self.remedy_among(vm, point, &VmArguments::of(self))
    }

    /// The same for one of many VMs.
    pub fn remedy_among(
        &self,
        vm: &VmKey,
        point: Option<&Point>,
        arguments: &VmArguments<'_>,
    ) -> String {
        if let Some(remedy) = self.storage.missing_disk_remedy() {
            return remedy;
        }
        let history = self.history(vm);
        let whole = self.latest(vm).filter(|point| self.missing(&point.id) == 0);
        let newest_is_whole = history.last().is_some_and(|newest| self.missing(&newest.id) == 0);
        let here = self.vms.get(vm).filter(|vm| vm.gone_since_ms.is_none());
        let which = point.map_or_else(|| "ID".to_owned(), |point| point.id.to_string());
        let salvage = format!("`outrider export --point {which} --zero-lost --to DIR`");
        let remedy = match (here, whole) {
            _ if vm.is_log() => "archive the file that `outrider postgres status` names again \
                 while the server has it, or make a base backup"
                .to_owned(),
            _ if newest_is_whole && self.unusual_change_of(vm).is_some() => format!(
                "later backups may hold encrypted files, as the alarm `unusual-change` says: \
                 `outrider restore --before-change` takes the last intact point before them. \
                 Keep the damaged one, whose other data {salvage} saves"
            ),
            (_, Some(whole)) if newest_is_whole && self.is_unassessed(whole) => format!(
                "later backups are complete, but have not been checked for encrypted files: open \
                 some of the files of recovery point {} before you rely on it. Keep the damaged \
                 one, whose other data {salvage} saves",
                whole.id
            ),
            (Some(_), Some(whole)) if newest_is_whole => format!(
                "later backups are intact, and what is lost is not on the VM's disks any more: \
                 restore recovery point {}, or save the rest of the damaged one with {salvage} \
                 before `outrider point delete {which}`",
                whole.id
            ),
            (Some(_), _) => format!(
                "back the VM up: `outrider backup run --vm {}` reads what is lost from its disks and stores it again",
                arguments.get(vm)
            ),
            (None, Some(whole)) => {
                format!("the VM is gone: restore recovery point {}, which is intact", whole.id)
            }
            (None, None) => format!(
                "the VM is gone: bring back a storage node that had the data, or save the rest \
                 with {salvage}"
            ),
        };

        let remedy = if self.storage.layout.replicas > 1 {
            format!("a storage node that is offline may have it, so start them all; then {remedy}")
        } else {
            remedy
        };
        if self.offsite.targets.is_empty() {
            return remedy;
        }
        let damaged =
            history.iter().filter(|it| point.map_or(self.missing(&it.id) > 0, |p| p.id == it.id));
        let disks = self.offsite.disks_with(&Vec::from_iter(damaged.map(|it| it.id))).join(", ");
        let first = if disks.is_empty() { disks } else { format!(" (first {disks})") };
        format!(
            "connected targets are searched for the lost data, as `outrider job list` shows; \
             connect each rotated disk{first}, and import from other copies with `outrider \
             point import`. If none has it: {remedy}"
        )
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
        let remedy = |w: &World| {
            let point = w.state.points.get(&points[0]).expect("there");
            w.state.harm(point).expect("damaged").1
        };
        assert!(remedy(&w).contains("outrider backup run"), "{}", remedy(&w));
        say(&mut w, &node, &points[..1]);
        assert_eq!(good(&w), [false, true]);
        assert!(remedy(&w).contains(&format!("restore recovery point {}", points[1])));
        say(&mut w, &node, &[]);
        assert_eq!(good(&w), [true, true]);
    }
}
