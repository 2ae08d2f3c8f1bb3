//! Counts the space that only the recovery points of one protection group use, so that operators
//! see what deleting the group would free. Also counts the space of locked and of deleted points.
//!
//! It looks at a sample of the records, which takes little memory and is exact for small stores.

use std::collections::HashMap;

use outrider_proto::ids::ChunkId;
use outrider_proto::rpc::Claim;
use parking_lot::Mutex;

/// Number of records in the sample, about.
const SAMPLE_SIZE: u64 = 1 << 16;

/// Stands for a group if several refer to a record, or if it is not known which.
pub(super) const SEVERAL_GROUPS: u16 = u16::MAX;

/// The protection group whose points refer to a record, and their strongest claim on it. The leader
/// numbers the groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RecordOwner(pub(super) u16, pub(super) Claim);

impl RecordOwner {
    /// The owner of a record to which the points of both refer.
    pub(super) fn and(self, other: Self) -> Self {
        let claim = match (self.1, other.1) {
            (Claim::Locked, _) | (_, Claim::Locked) => Claim::Locked,
            (Claim::Deleted, Claim::Deleted) => Claim::Deleted,
            _ => Claim::Kept,
        };
        Self(if self.0 == other.0 { self.0 } else { SEVERAL_GROUPS }, claim)
    }
}

/// The result of a census, bytes.
#[derive(Debug, Default)]
pub(super) struct CensusResult {
    /// What only one group uses, by its number.
    pub(super) groups: Vec<u64>,
    pub(super) locked: u64,
    /// What only deleted points use.
    pub(super) waiting: u64,
}

/// The owners of the records in the sample.
pub(super) struct Census {
    /// One in so many records is in the sample.
    one_in: u64,
    owners: Mutex<HashMap<ChunkId, RecordOwner>>,
}

impl Census {
    /// Creates a census of a store with this many records.
    pub(super) fn new(records: u64) -> Self {
        Self { one_in: (records / SAMPLE_SIZE).max(1), owners: Mutex::default() }
    }

    /// Notes that a point of this group refers to the record.
    pub(super) fn note(&self, id: &ChunkId, owner: RecordOwner) {
        if self.has(id) {
            let mut owners = self.owners.lock();
            owners.entry(*id).and_modify(|known| *known = known.and(owner)).or_insert(owner);
        }
    }

    /// Adds a record of the store to the space of its owner.
    pub(super) fn count(&self, id: &ChunkId, bytes: u64, counted: &mut CensusResult) {
        if !self.has(id) {
            return;
        }
        let owners = self.owners.lock();
        let Some(&RecordOwner(group, claim)) = owners.get(id) else { return };
        match claim {
            Claim::Locked => counted.locked += bytes * self.one_in,
            Claim::Deleted => counted.waiting += bytes * self.one_in,
            Claim::Kept => {}
        }
        if group != SEVERAL_GROUPS {
            let (group, space) = (usize::from(group), &mut counted.groups);
            if space.len() <= group {
                space.resize(group + 1, 0);
            }
            space[group] += bytes * self.one_in;
        }
    }

    /// Ids are keyed hashes, so any of their bytes select a random sample. Marks and placement
    /// groups use others.
    fn has(&self, id: &ChunkId) -> bool {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&id.0[24..]);
        u64::from_le_bytes(bytes).is_multiple_of(self.one_in)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_owns_what_no_other_group_refers_to() {
        const COUNT: u64 = 500_000;
        let id = |n: u64| ChunkId(*blake3::hash(&n.to_le_bytes()).as_bytes());
        let census = Census::new(COUNT);
        for n in 0..COUNT {
            // Group 0 refers to the first half, group 1 to the last three quarters, most of it twice.
            for owner in [0, 1, 1] {
                let refers = if owner == 0 { n < COUNT / 2 } else { n >= COUNT / 4 };
                if refers {
                    let claim = if owner == 0 { Claim::Deleted } else { Claim::Locked };
                    census.note(&id(n), RecordOwner(owner, claim));
                }
            }
        }
        let mut space = CensusResult::default();
        (0..COUNT).for_each(|n| census.count(&id(n), 10, &mut space));
        let found = [space.groups[0], space.groups[1], space.waiting, space.locked];
        let expected = [1, 2, 1, 3].map(|quarters| quarters * COUNT / 4 * 10);
        for (found, expected) in found.into_iter().zip(expected) {
            assert!(found.abs_diff(expected) < expected / 25, "{found} of {expected}");
        }
    }
}
