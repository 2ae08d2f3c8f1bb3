//! The points that have left the catalogue and are not removed yet: by id, by time, and by VM.

use std::ops::{Bound, Deref};

use imbl::{OrdMap, OrdSet};
use outrider_proto::ids::{PointId, VmKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{DeletedPoint, PendingRemoval};

/// A point, after the time at which it has ended, Unix milliseconds.
pub type EndPosition = (u64, PointId);

/// What is recorded of a point that has ended.
pub trait EndRecord: Clone {
    fn at_ms(&self) -> u64;
    /// The key and the name of its VM.
    fn owner(&self) -> (VmKey, String);
}

impl EndRecord for DeletedPoint {
    fn at_ms(&self) -> u64 {
        self.at_ms
    }

    fn owner(&self) -> (VmKey, String) {
        (self.point.vm.clone(), self.point.vm_name.clone())
    }
}

impl EndRecord for PendingRemoval {
    fn at_ms(&self) -> u64 {
        self.at_ms
    }

    fn owner(&self) -> (VmKey, String) {
        (self.vm.clone(), self.vm_name.clone())
    }
}

/// It is read and stored as the map `by_id`. The other indexes are rebuilt from that.
#[derive(Debug, Clone, PartialEq)]
pub struct EndedPoints<Record> {
    by_id: OrdMap<PointId, Record>,
    by_time: OrdSet<EndPosition>,
    by_owner: OrdMap<(VmKey, String), OrdSet<EndPosition>>,
}

impl<Record: EndRecord> EndedPoints<Record> {
    pub fn insert(&mut self, id: PointId, record: Record) {
        self.remove(&id);

        let position = (record.at_ms(), id);
        self.by_time.insert(position);
        self.by_owner.entry(record.owner()).or_default().insert(position);
        self.by_id.insert(id, record);
    }

    pub fn remove(&mut self, id: &PointId) -> Option<Record> {
        let record = self.by_id.remove(id)?;
        let position = (record.at_ms(), *id);
        self.by_time.remove(&position);

        let owner = record.owner();
        if let Some(positions) = self.by_owner.get_mut(&owner) {
            positions.remove(&position);
            if positions.is_empty() {
                self.by_owner.remove(&owner);
            }
        }
        Some(record)
    }

    /// The names that the VMs have in these points.
    pub fn vm_names(&self) -> impl Iterator<Item = &String> {
        self.by_owner.keys().map(|(_, name)| name)
    }

    /// The first `limit` points that follow a position, and the number of all. `vm` is a key or a
    /// name, or empty for all VMs.
    pub fn page(
        &self,
        vm: &str,
        after: Option<EndPosition>,
        limit: usize,
    ) -> (Vec<EndPosition>, usize) {
        let lists = if vm.is_empty() {
            vec![&self.by_time]
        } else {
            let wanted_key = vm.parse::<VmKey>().ok();
            let is_wanted =
                |(key, name): &(VmKey, String)| name == vm || Some(key) == wanted_key.as_ref();
            let wanted = self.by_owner.iter().filter(|(owner, _)| is_wanted(owner));
            wanted.map(|(_, positions)| positions).collect()
        };

        let bounds = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let mut positions: Vec<EndPosition> = Vec::new();
        for list in &lists {
            positions.extend(list.range::<_, EndPosition>(bounds).take(limit));
        }
        positions.sort_unstable();
        positions.truncate(limit);

        (positions, lists.iter().map(|list| list.len()).sum())
    }
}

impl<Record> Default for EndedPoints<Record> {
    fn default() -> Self {
        Self { by_id: OrdMap::new(), by_time: OrdSet::new(), by_owner: OrdMap::new() }
    }
}

impl<Record> Deref for EndedPoints<Record> {
    type Target = OrdMap<PointId, Record>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl<Record: Clone + Serialize> Serialize for EndedPoints<Record> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_id.serialize(serializer)
    }
}

impl<'de, Record: EndRecord + Deserialize<'de>> Deserialize<'de> for EndedPoints<Record> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut points = Self::default();
        for (id, record) in OrdMap::<PointId, Record>::deserialize(deserializer)? {
            points.insert(id, record);
        }

        Ok(points)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::key;

    #[test]
    fn pages_add_up_to_the_sorted_points_of_a_vm_also_after_changes_and_a_restart() {
        let id = |n: u8| PointId::from_bytes([n.wrapping_mul(37); 16]);
        let record = |n: u8| PendingRemoval {
            vm: key(n % 3),
            vm_name: format!("vm{}", n % 2),
            at_ms: u64::from(n % 7),
            expired: false,
        };
        let mut points = EndedPoints::default();
        for n in 0..60 {
            points.insert(id(n), record(n));
        }
        for n in 0..10 {
            points.remove(&id(n));
            points.insert(id(n + 10), record(n));
        }
        let json = serde_json::to_string(&points).expect("JSON");
        assert_eq!(json, serde_json::to_string(&*points).expect("JSON"));
        assert_eq!(points, serde_json::from_str(&json).expect("the points"));

        for vm in ["", "vm1", &key(2).to_string(), "unknown"] {
            let wanted = points.iter().filter(|(_, record)| {
                vm.is_empty() || record.vm_name == vm || record.vm.to_string() == vm
            });
            let mut expected = Vec::from_iter(wanted.map(|(id, record)| (record.at_ms, *id)));
            expected.sort_unstable();

            let mut listed = Vec::new();
            loop {
                let (page, total) = points.page(vm, listed.last().copied(), 4);
                assert_eq!(total, expected.len());
                if page.is_empty() {
                    break;
                }
                listed.extend(page);
            }
            assert_eq!(listed, expected, "{vm}");
        }
    }
}
