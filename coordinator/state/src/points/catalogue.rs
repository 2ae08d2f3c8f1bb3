//! All recovery points, by id and by VM.

use std::fmt;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use outrider_proto::ids::{GroupId, PointId, VmKey};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Point;

/// The recovery points of the fabric. Clones share them, so a snapshot of the state costs nothing.
#[derive(Debug, Clone, Default)]
pub struct PointCatalogue {
    by_id: OrdMap<PointId, Arc<Point>>,
    /// The same points by VM. Not stored, but rebuilt from `by_id`.
    by_vm: OrdMap<VmKey, Vec<Arc<Point>>>,
    /// The points with [`Point::way_back`]. Not stored either.
    ways_back: OrdSet<PointId>,
}

impl PointCatalogue {
    pub fn get(&self, id: &PointId) -> Option<&Point> {
        self.by_id.get(id).map(Arc::as_ref)
    }

    pub fn contains_key(&self, id: &PointId) -> bool {
        self.by_id.contains_key(id)
    }

    /// The number of backups. Ways back do not count.
    pub fn len(&self) -> usize {
        self.by_id.len() - self.ways_back.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// All points, ordered by id.
    pub fn values(&self) -> impl Iterator<Item = &Point> {
        self.by_id.values().map(Arc::as_ref)
    }

    /// All points but the ways back, ordered by id.
    pub fn backups(&self) -> impl Iterator<Item = &Point> {
        self.values().filter(|point| point.way_back.is_none())
    }

    /// The points with the states that restores have discarded, ordered by id.
    pub fn ways_back(&self) -> impl Iterator<Item = &Point> {
        self.ways_back.iter().filter_map(|id| self.get(id))
    }

    /// The backups of one VM, in no particular order. Its ways back are not among them.
    pub fn of(&self, vm: &VmKey) -> impl Iterator<Item = &Point> {
        let points = self.by_vm.get(vm).into_iter().flatten().map(Arc::as_ref);

        points.filter(|point| point.way_back.is_none())
    }

    /// The points of some VMs, shared with this catalogue.
    pub(crate) fn only<'k>(&self, vms: impl Iterator<Item = &'k VmKey>) -> Self {
        let mut only = Self::default();
        for (vm, points) in vms.filter_map(|vm| self.by_vm.get_key_value(vm)) {
            only.by_id.extend(points.iter().map(|point| (point.id, Arc::clone(point))));
            only.by_vm.insert(vm.clone(), points.clone());
            only.ways_back.extend(points.iter().filter(|it| it.way_back.is_some()).map(|it| it.id));
        }
        only
    }

    /// Adds a point. An existing point with this id stays.
    pub fn insert(&mut self, id: PointId, mut point: Point) {
        if !self.by_id.contains_key(&id) {
            let of_vm = self.by_vm.entry(point.vm.clone()).or_default();
            if let Some(other) = of_vm.last() {
                share(&mut point, other);
            }
            if point.way_back.is_some() {
                self.ways_back.insert(id);
            }
            let point = Arc::new(point);
            of_vm.push(Arc::clone(&point));
            self.by_id.insert(id, point);
        }
    }

    /// Changes each point of a VM, and may pass it to another one.
    pub(crate) fn edit(&mut self, from: &VmKey, edit: impl Fn(&mut Point)) {
        for point in self.by_vm.remove(from).unwrap_or_default() {
            self.by_id.remove(&point.id);
            let mut point = Arc::unwrap_or_clone(point);
            edit(&mut point);
            self.insert(point.id, point);
        }
    }

    /// The VMs that have backups.
    pub(crate) fn vms(&self) -> impl Iterator<Item = &VmKey> {
        self.by_vm.keys().filter(|vm| self.of(vm).next().is_some())
    }

    /// Assigns the chosen points of a VM to a protection group.
    pub(crate) fn regroup(
        &mut self,
        vm: &VmKey,
        group: Option<GroupId>,
        chosen: impl Fn(&Point) -> bool,
    ) {
        let changes =
            |point: &Point| point.way_back.is_none() && point.group != group && chosen(point);
        if !self.of(vm).any(changes) {
            return;
        }
        for point in self.by_vm.get_mut(vm).into_iter().flatten().filter(|point| changes(point)) {
            Arc::make_mut(point).group = group;
            self.by_id.insert(point.id, Arc::clone(point));
        }
    }

    /// Removes a point.
    pub fn remove(&mut self, id: &PointId) -> Option<Point> {
        let point = self.by_id.remove(id)?;
        self.ways_back.remove(id);
        if let Some(others) = self.by_vm.get_mut(&point.vm) {
            others.retain(|other| other.id != *id);
            if others.is_empty() {
                self.by_vm.remove(&point.vm);
            }
        }
        Some(Arc::unwrap_or_clone(point))
    }
}

/// Points of one VM are alike, and there are many. Equal parts are kept in memory once.
fn share(point: &mut Point, other: &Point) {
    for (own, known) in [(&mut point.reasons, &other.reasons), (&mut point.hosts, &other.hosts)] {
        if own == known {
            *own = Arc::clone(known);
        }
    }
    if point.disks == other.disks {
        point.disks = Arc::clone(&other.disks);
    }
}

impl PartialEq for PointCatalogue {
    fn eq(&self, other: &Self) -> bool {
        self.by_id == other.by_id
    }
}

/// Serialized as a map from ids to points.
impl Serialize for PointCatalogue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_id.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for PointCatalogue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(PointVisitor)
    }
}

/// Adds points one at a time while they are read.
struct PointVisitor;

impl<'de> Visitor<'de> for PointVisitor {
    type Value = PointCatalogue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("recovery points by their ids")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<PointCatalogue, A::Error> {
        let mut points = PointCatalogue::default();
        while let Some((id, point)) = map.next_entry()? {
            points.insert(id, point);
        }
        Ok(points)
    }
}
