//! The copies in one repository: by the ids of their points, and by VM.

use std::ops::{Bound, Index, RangeInclusive};

use imbl::{OrdMap, OrdSet};
use outrider_proto::ids::{PointId, VmKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::OffsiteCopy;

/// Only `by_id` is stored. The index is rebuilt from it.
#[derive(Debug, Clone, Default)]
pub struct CopyCatalogue {
    by_id: OrdMap<PointId, OffsiteCopy>,
    by_vm: VmIndex,
    /// `by_id` is that of the whole catalogue, and only the copies of the VMs in `by_vm` count.
    is_excerpt: bool,
}

#[derive(Debug, Clone, Default)]
struct VmIndex(OrdMap<VmKey, VmCopies>);

#[derive(Debug, Clone, Default)]
struct VmCopies {
    ids: OrdSet<PointId>,
    /// Those with [`OffsiteCopy::has_change_warning`].
    with_warning: OrdSet<PointId>,
    /// How many have each [`OffsiteCopy::vm_name`].
    names: OrdMap<String, usize>,
    /// How many have each value of [`OffsiteCopy::stored_bytes`].
    sizes: OrdMap<u64, usize>,
}

impl CopyCatalogue {
    pub fn get(&self, id: &PointId) -> Option<&OffsiteCopy> {
        self.by_id.get(id).filter(|copy| !self.is_excerpt || self.by_vm.0.contains_key(&copy.vm))
    }

    pub fn contains_key(&self, id: &PointId) -> bool {
        self.get(id).is_some()
    }

    pub fn len(&self) -> usize {
        if self.is_excerpt {
            return self.by_vm.0.values().map(|copies| copies.ids.len()).sum();
        }
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_vm.0.is_empty()
    }

    /// All copies, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = (&PointId, &OffsiteCopy)> {
        let mut excerpt = Vec::new();
        if self.is_excerpt {
            excerpt.extend(self.vms().flat_map(|vm| self.of(vm)));
            excerpt.sort_by_key(|(id, _)| **id);
        }

        let whole = (!self.is_excerpt).then(|| self.by_id.iter());
        whole.into_iter().flatten().chain(excerpt)
    }

    pub fn keys(&self) -> impl Iterator<Item = &PointId> {
        self.iter().map(|(id, _)| id)
    }

    pub fn values(&self) -> impl Iterator<Item = &OffsiteCopy> {
        self.iter().map(|(_, copy)| copy)
    }

    /// The ids of the copies within a range.
    pub fn ids_within(&self, range: RangeInclusive<PointId>) -> impl Iterator<Item = PointId> {
        self.by_id.range::<_, PointId>(range).map(|(id, _)| *id).filter(|id| self.contains_key(id))
    }

    /// The VMs that have copies, ordered by key.
    pub fn vms(&self) -> impl Iterator<Item = &VmKey> {
        self.by_vm.0.keys()
    }

    /// The copies of one VM, ordered by id.
    pub fn of<'c>(
        &'c self,
        vm: &VmKey,
    ) -> impl Iterator<Item = (&'c PointId, &'c OffsiteCopy)> + use<'c> {
        let ids = self.by_vm.0.get(vm).into_iter().flat_map(|copies| copies.ids.iter());

        ids.filter_map(|id| self.by_id.get_key_value(id))
    }

    /// The copies that follow a position, ordered by VM and then by id.
    pub fn positions_after<'c>(
        &'c self,
        after: Option<&'c (VmKey, PointId)>,
    ) -> impl Iterator<Item = (&'c VmKey, PointId)> {
        let first_vm = after.map_or(Bound::Unbounded, |(vm, _)| Bound::Included(vm.clone()));
        let vms = self.by_vm.0.range::<_, VmKey>((first_vm, Bound::Unbounded));

        vms.flat_map(move |(vm, copies)| {
            let within = after.filter(|(last_vm, _)| last_vm == vm);
            let start = within.map_or(Bound::Unbounded, |(_, id)| Bound::Excluded(*id));
            copies.ids.range::<_, PointId>((start, Bound::Unbounded)).map(move |id| (vm, *id))
        })
    }

    /// Each VM with each name that it has in its copies.
    pub fn names(&self) -> impl Iterator<Item = (&VmKey, &String)> {
        self.by_vm.0.iter().flat_map(|(vm, copies)| copies.names.keys().map(move |name| (vm, name)))
    }

    /// For each VM, the highest [`OffsiteCopy::stored_bytes`] among its copies.
    pub fn largest_sizes(&self) -> impl Iterator<Item = u64> {
        self.by_vm.0.values().filter_map(|copies| Some(copies.sizes.get_max()?.0))
    }

    /// The copies with [`OffsiteCopy::has_change_warning`], in no particular order.
    pub(super) fn with_change_warning(&self) -> impl Iterator<Item = &PointId> {
        self.by_vm.0.values().flat_map(|copies| copies.with_warning.iter())
    }

    /// The copies of some VMs, for reading. Its cost depends only on the VMs.
    #[must_use]
    pub fn only<'k>(&self, vms: impl IntoIterator<Item = &'k VmKey>) -> Self {
        let known = vms.into_iter().filter_map(|vm| self.by_vm.0.get_key_value(vm));
        let by_vm = VmIndex(known.map(|(vm, copies)| (vm.clone(), copies.clone())).collect());

        Self { by_id: self.by_id.clone(), by_vm, is_excerpt: true }
    }

    /// Adds a copy, or replaces the one with this id.
    pub fn insert(&mut self, id: PointId, copy: OffsiteCopy) {
        self.remove(&id);

        self.by_vm.add(id, &copy);
        self.by_id.insert(id, copy);
    }

    pub fn remove(&mut self, id: &PointId) -> Option<OffsiteCopy> {
        let copy = self.by_id.remove(id)?;
        self.by_vm.remove(id, &copy);

        Some(copy)
    }

    /// Changes the copy with this id, if there is one.
    pub(crate) fn edit(&mut self, id: &PointId, edit: impl FnOnce(&mut OffsiteCopy)) {
        let Some(copy) = self.by_id.get_mut(id) else { return };

        self.by_vm.remove(id, copy);
        edit(copy);
        self.by_vm.add(*id, copy);
    }
}

impl VmIndex {
    fn add(&mut self, id: PointId, copy: &OffsiteCopy) {
        let copies = self.0.entry(copy.vm.clone()).or_default();

        copies.ids.insert(id);
        if copy.has_change_warning {
            copies.with_warning.insert(id);
        }
        *copies.names.entry(copy.vm_name.clone()).or_default() += 1;
        *copies.sizes.entry(copy.stored_bytes).or_default() += 1;
    }

    fn remove(&mut self, id: &PointId, copy: &OffsiteCopy) {
        let Some(copies) = self.0.get_mut(&copy.vm) else { return };

        copies.ids.remove(id);
        copies.with_warning.remove(id);
        count_down(&mut copies.names, &copy.vm_name);
        count_down(&mut copies.sizes, &copy.stored_bytes);
        if copies.ids.is_empty() {
            self.0.remove(&copy.vm);
        }
    }
}

fn count_down<Key: Ord + Clone>(counts: &mut OrdMap<Key, usize>, key: &Key) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => _ = counts.remove(key),
    }
}

impl Index<&PointId> for CopyCatalogue {
    type Output = OffsiteCopy;

    fn index(&self, id: &PointId) -> &OffsiteCopy {
        self.get(id).expect("the repository has the copy")
    }
}

impl<'c> IntoIterator for &'c CopyCatalogue {
    type Item = (&'c PointId, &'c OffsiteCopy);
    type IntoIter = Box<dyn Iterator<Item = Self::Item> + 'c>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

impl FromIterator<(PointId, OffsiteCopy)> for CopyCatalogue {
    fn from_iter<Copies: IntoIterator<Item = (PointId, OffsiteCopy)>>(copies: Copies) -> Self {
        let mut catalogue = Self::default();
        for (id, copy) in copies {
            catalogue.insert(id, copy);
        }
        catalogue
    }
}

impl PartialEq for CopyCatalogue {
    fn eq(&self, other: &Self) -> bool {
        if self.is_excerpt || other.is_excerpt {
            return self.iter().eq(other.iter());
        }
        self.by_id == other.by_id
    }
}

/// Serialized as a map from ids to copies.
impl Serialize for CopyCatalogue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.is_excerpt {
            return serializer.collect_map(self.iter());
        }
        self.by_id.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for CopyCatalogue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let by_id = OrdMap::<PointId, OffsiteCopy>::deserialize(deserializer)?;
        let mut by_vm = VmIndex::default();
        for (id, copy) in &by_id {
            by_vm.add(*id, copy);
        }

        Ok(Self { by_id, by_vm, is_excerpt: false })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use outrider_proto::ids::ChunkId;
    use proptest::prelude::*;

    use super::*;
    use crate::testing::key;

    /// The oracle.
    type PlainCopies = BTreeMap<PointId, OffsiteCopy>;

    fn id(number: u8) -> PointId {
        PointId::from_bytes([number; 16])
    }

    fn copies() -> impl Strategy<Value = OffsiteCopy> {
        (0..4_u8, 0..3_u8, 0..5_u64, any::<bool>()).prop_map(|(vm, name, bytes, is_warned)| {
            OffsiteCopy {
                vm_name: format!("vm{name}"),
                stored_bytes: bytes,
                has_change_warning: is_warned,
                ..OffsiteCopy::new(key(vm), ChunkId([1; 32]), 0)
            }
        })
    }

    fn assert_same(catalogue: &CopyCatalogue, plain: &PlainCopies) {
        assert!(catalogue.iter().eq(plain.iter()));
        assert_eq!((catalogue.len(), catalogue.is_empty()), (plain.len(), plain.is_empty()));
        assert!((0..60).map(id).all(|id| catalogue.get(&id) == plain.get(&id)));
        assert!(catalogue.ids_within(id(0)..=id(255)).eq(plain.keys().copied()));
        assert_eq!(serde_json::to_string(catalogue).ok(), serde_json::to_string(plain).ok());

        let vms = BTreeSet::from_iter(plain.values().map(|copy| &copy.vm));
        let mut largest_sizes = Vec::new();
        for vm in &vms {
            let own = plain.iter().filter(|(_, copy)| copy.vm == **vm);
            largest_sizes.extend(own.clone().map(|(_, copy)| copy.stored_bytes).max());
            assert!(catalogue.of(vm).eq(own));
        }
        assert!(catalogue.vms().eq(vms));
        assert!(catalogue.largest_sizes().eq(largest_sizes));

        let names = BTreeSet::from_iter(plain.values().map(|copy| (&copy.vm, &copy.vm_name)));
        assert!(catalogue.names().eq(names));

        let warned = plain.iter().filter(|(_, copy)| copy.has_change_warning).map(|(id, _)| id);
        assert!(BTreeSet::from_iter(catalogue.with_change_warning()).into_iter().eq(warned));

        let positions = BTreeSet::from_iter(plain.iter().map(|(id, copy)| (&copy.vm, *id)));
        assert!(catalogue.positions_after(None).eq(positions.iter().copied()));
        for after in (0..4).flat_map(|vm| [0, 30, 59].map(|number| (key(vm), id(number)))) {
            let later = positions.iter().copied().filter(|at| *at > (&after.0, after.1));
            assert_eq!(
                Vec::from_iter(catalogue.positions_after(Some(&after))),
                Vec::from_iter(later)
            );
        }
    }

    proptest! {
        #[test]
        fn the_index_and_an_excerpt_equal_a_walk_after_any_changes_and_a_restart(
            changes in prop::collection::vec((0..4_u8, 0..60_u8, copies()), 0..150),
        ) {
            let mut catalogue = CopyCatalogue::default();
            let mut plain = PlainCopies::new();
            for (kind, number, copy) in changes {
                let id = id(number);
                match kind {
                    0 => assert_eq!(catalogue.remove(&id), plain.remove(&id)),
                    1 => {
                        catalogue.edit(&id, |known| known.clone_from(&copy));
                        plain.entry(id).and_modify(|known| *known = copy);
                    }
                    _ => {
                        catalogue.insert(id, copy.clone());
                        plain.insert(id, copy);
                    }
                }
            }
            assert_same(&catalogue, &plain);
            assert_same(&serde_json::from_str(&serde_json::to_string(&catalogue)?)?, &plain);

            let scope = [key(1), key(2)];
            plain.retain(|_, copy| scope.contains(&copy.vm));
            assert_same(&catalogue.only(&scope), &plain);
        }
    }
}
