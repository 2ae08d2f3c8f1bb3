//! All recovery points: by id, by VM, and in the order of their commits.

use std::fmt;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use outrider_proto::ids::{GroupId, PointId, VmKey};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Point;
use super::sequence::{self, PageRequest, PointCursor, PointSequence};
use super::totals::BackupTotals;

/// The recovery points of the fabric. Clones share them, so a snapshot of the state costs nothing.
///
/// Only `by_id` is stored. The other indexes are rebuilt from it.
#[derive(Debug, Clone, Default)]
pub struct PointCatalogue {
    by_id: OrdMap<PointId, Arc<Point>>,
    by_vm: OrdMap<VmKey, VmPoints>,
    /// Empty in an excerpt.
    by_commit: PointSequence,
    /// The points with [`Point::way_back`].
    ways_back: OrdSet<PointId>,
    /// `by_id` is that of the whole catalogue, and only the points of the VMs in `by_vm` count.
    is_excerpt: bool,
}

#[derive(Debug, Clone, Default)]
struct VmPoints {
    sequence: PointSequence,
    /// How many of them have each [`Point::vm_name`].
    names: OrdMap<String, usize>,
    totals: BackupTotals,
}

/// A part of a list of points.
#[derive(Debug)]
pub struct PointPage<'p> {
    pub points: Vec<&'p Point>,
    /// `None` on the last page.
    pub next: Option<PointCursor>,
    /// In the whole list.
    pub backups: usize,
    /// In the whole list, if it has them.
    pub ways_back: usize,
}

impl PointCatalogue {
    pub fn get(&self, id: &PointId) -> Option<&Point> {
        let point = self.by_id.get(id).map(Arc::as_ref);

        point.filter(|point| !self.is_excerpt || self.by_vm.contains_key(&point.vm))
    }

    pub fn contains_key(&self, id: &PointId) -> bool {
        self.get(id).is_some()
    }

    /// The number of backups. Ways back do not count.
    pub fn len(&self) -> usize {
        let all = if self.is_excerpt {
            self.by_vm.values().map(|points| points.sequence.len()).sum()
        } else {
            self.by_id.len()
        };

        all - self.ways_back.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_vm.is_empty()
    }

    /// All points, ordered by id.
    pub fn values(&self) -> impl Iterator<Item = &Point> {
        let mut excerpt = Vec::new();
        if self.is_excerpt {
            excerpt.extend(self.by_vm.values().flat_map(|points| points.sequence.iter()));
            excerpt.sort_unstable_by_key(|point| point.id);
        }

        let whole = (!self.is_excerpt).then(|| self.by_id.values());
        whole.into_iter().flatten().chain(excerpt).map(Arc::as_ref)
    }

    /// The ids of the points within a range.
    pub fn ids_within(&self, range: RangeInclusive<PointId>) -> impl Iterator<Item = PointId> {
        self.by_id.range::<_, PointId>(range).map(|(id, _)| *id).filter(|id| self.contains_key(id))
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
    pub fn of<'c>(&'c self, vm: &VmKey) -> impl Iterator<Item = &'c Point> + use<'c> {
        let points = self.by_vm.get(vm).into_iter().flat_map(|points| points.sequence.iter());

        points.map(Arc::as_ref).filter(|point| point.way_back.is_none())
    }

    /// Figures about [`Self::of`] that take no walk through it.
    pub fn totals(&self, vm: &VmKey) -> BackupTotals {
        self.by_vm.get(vm).map(|points| points.totals.clone()).unwrap_or_default()
    }

    /// The end of a VM's history, unless it takes a sort to find it.
    pub fn evidently_last(&self, vm: &VmKey) -> Option<&Point> {
        self.by_vm.get(vm)?.sequence.evidently_last_backup()
    }

    /// Each VM with each name that it has in its points.
    pub fn names(&self) -> impl Iterator<Item = (&VmKey, &String)> {
        self.by_vm.iter().flat_map(|(vm, points)| points.names.keys().map(move |name| (vm, name)))
    }

    /// A page of the points of one VM, or of all. Its cost does not depend on the other pages.
    pub fn page(&self, vm: Option<&VmKey>, request: PageRequest) -> PointPage<'_> {
        let sequences = match vm {
            Some(vm) => Vec::from_iter(self.by_vm.get(vm).map(|points| &points.sequence)),
            None if self.is_excerpt => self.by_vm.values().map(|points| &points.sequence).collect(),
            None => vec![&self.by_commit],
        };
        let (points, next) = sequence::page(&sequences, request);

        let all: usize = sequences.iter().map(|sequence| sequence.len()).sum();
        let ways_back =
            self.ways_back().filter(|point| vm.is_none_or(|vm| point.vm == *vm)).count();
        PointPage { points, next, backups: all - ways_back, ways_back }
    }

    /// The last backup of each VM whose key follows `after`.
    pub fn last_backups(&self, after: Option<VmKey>) -> impl Iterator<Item = &Point> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let request = PageRequest { limit: 1, ..PageRequest::default() };

        let vms = self.by_vm.range::<_, VmKey>((start, Bound::Unbounded));
        vms.filter_map(move |(_, points)| sequence::page(&[&points.sequence], request).0.pop())
    }

    /// The points of some VMs, shared with this catalogue. Its cost depends only on the VMs.
    pub(crate) fn only<'k>(&self, vms: impl Iterator<Item = &'k VmKey>) -> Self {
        let mut only = Self { by_id: self.by_id.clone(), is_excerpt: true, ..Self::default() };
        for (vm, points) in vms.filter_map(|vm| self.by_vm.get_key_value(vm)) {
            only.by_vm.insert(vm.clone(), points.clone());
        }

        only.ways_back =
            self.ways_back.iter().filter(|id| only.contains_key(id)).copied().collect();
        only
    }

    /// Adds a point. An existing point with this id stays.
    pub fn insert(&mut self, id: PointId, mut point: Point) {
        if self.by_id.contains_key(&id) {
            return;
        }

        let of_vm = self.by_vm.entry(point.vm.clone()).or_default();
        if let Some(other) = of_vm.sequence.neighbour(&point) {
            share(&mut point, other);
        }
        *of_vm.names.entry(point.vm_name.clone()).or_default() += 1;
        of_vm.totals.add(&point);
        if point.way_back.is_some() {
            self.ways_back.insert(id);
        }

        let point = Arc::new(point);
        of_vm.sequence.insert(Arc::clone(&point));
        self.by_commit.insert(Arc::clone(&point));
        self.by_id.insert(id, point);
    }

    /// Changes each point of a VM, and may pass it to another one.
    pub(crate) fn edit(&mut self, from: &VmKey, edit: impl Fn(&mut Point)) {
        let points = self.by_vm.get(from).into_iter().flat_map(|points| points.sequence.iter());
        let ids = Vec::from_iter(points.map(|point| point.id));

        self.edit_each(&ids, edit);
    }

    fn edit_each(&mut self, ids: &[PointId], edit: impl Fn(&mut Point)) {
        for id in ids {
            if let Some(mut point) = self.remove(id) {
                edit(&mut point);
                self.insert(point.id, point);
            }
        }
    }

    /// The VMs that have backups.
    pub fn vms(&self) -> impl Iterator<Item = &VmKey> {
        self.by_vm.keys().filter(|vm| self.of(vm).next().is_some())
    }

    /// Assigns the chosen points of a VM to a protection group.
    pub(crate) fn regroup(
        &mut self,
        vm: &VmKey,
        group: Option<GroupId>,
        chosen: impl Fn(&Point) -> bool,
    ) {
        let changing = self.of(vm).filter(|point| point.group != group && chosen(point));
        let ids = Vec::from_iter(changing.map(|point| point.id));

        self.edit_each(&ids, |point| point.group = group);
    }

    /// Removes a point.
    pub fn remove(&mut self, id: &PointId) -> Option<Point> {
        let point = self.by_id.remove(id)?;
        self.ways_back.remove(id);
        self.by_commit.remove(&point);

        if let Some(of_vm) = self.by_vm.get_mut(&point.vm) {
            of_vm.sequence.remove(&point);
            of_vm.totals.remove(&point);
            match of_vm.names.get_mut(&point.vm_name) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = of_vm.names.remove(&point.vm_name),
            }
            if of_vm.names.is_empty() {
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
        if self.is_excerpt || other.is_excerpt {
            return self.values().eq(other.values());
        }
        self.by_id == other.by_id
    }
}

/// Serialized as a map from ids to points.
impl Serialize for PointCatalogue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.is_excerpt {
            return serializer.collect_map(self.values().map(|point| (point.id, point)));
        }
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
