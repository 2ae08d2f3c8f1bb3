//! An order of jobs, for all VMs and for each one, so that a page of a list needs no walk through all.

use std::collections::{BTreeMap, BTreeSet};

use imbl::{OrdMap, OrdSet};
use outrider_proto::ids::{JobId, VmKey};

/// The place of a job. Later jobs have higher numbers.
pub(super) type Position = (u64, u64, JobId);

#[derive(Debug, Clone, Default)]
pub(super) struct Timeline {
    /// Empty in an excerpt.
    all: OrdSet<Position>,
    by_vm: OrdMap<VmKey, OrdSet<Position>>,
    is_excerpt: bool,
}

impl Timeline {
    pub(super) fn insert(&mut self, vm: Option<&VmKey>, position: Position) {
        self.all.insert(position);

        if let Some(vm) = vm {
            self.by_vm.entry(vm.clone()).or_default().insert(position);
        }
    }

    pub(super) fn remove(&mut self, vm: Option<&VmKey>, position: &Position) {
        self.all.remove(position);

        if let Some(vm) = vm
            && let Some(positions) = self.by_vm.get_mut(vm)
        {
            positions.remove(position);
            if positions.is_empty() {
                self.by_vm.remove(vm);
            }
        }
    }

    /// The jobs of some VMs, for reading. Its cost depends only on the VMs.
    pub(super) fn only(&self, vms: &BTreeSet<&VmKey>) -> Self {
        let known = vms.iter().filter_map(|vm| self.by_vm.get_key_value(*vm));
        let by_vm = known.map(|(vm, positions)| (vm.clone(), positions.clone())).collect();

        Self { all: OrdSet::new(), by_vm, is_excerpt: true }
    }

    pub(super) fn is_excerpt(&self) -> bool {
        self.is_excerpt
    }

    /// Whether this is an excerpt without the jobs of the VM.
    pub(super) fn hides(&self, vm: &VmKey) -> bool {
        self.is_excerpt && !self.by_vm.contains_key(vm)
    }

    pub(super) fn oldest_first(&self) -> impl DoubleEndedIterator<Item = &Position> {
        let mut excerpt: Vec<&Position> = Vec::new();
        if self.is_excerpt {
            excerpt.extend(self.by_vm.values().flatten());
            excerpt.sort();
        }

        self.all.iter().chain(excerpt)
    }

    /// The jobs of these VMs, or all. Those that are not taken cost nothing.
    pub(super) fn newest_first<'t>(
        &'t self,
        vms: Option<&BTreeSet<VmKey>>,
    ) -> impl Iterator<Item = &'t Position> + use<'t> {
        let lists = match vms {
            Some(vms) => Vec::from_iter(vms.iter().filter_map(|vm| self.by_vm.get(vm))),
            None if self.is_excerpt => self.by_vm.values().collect(),
            None => vec![&self.all],
        };

        // The next job of each list, with the rest of that list.
        let mut heads = BTreeMap::new();
        for list in lists {
            let mut rest = list.iter().rev();
            heads.extend(rest.next().map(|head| (head, rest)));
        }

        std::iter::from_fn(move || {
            let (position, mut rest) = heads.pop_last()?;
            heads.extend(rest.next().map(|head| (head, rest)));
            Some(position)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::key;

    /// The oracle: each job with its VM.
    type PlainJobs = BTreeMap<Position, Option<VmKey>>;

    fn assert_same(timeline: &Timeline, plain: &PlainJobs) {
        assert!(timeline.oldest_first().eq(plain.keys()));
        assert!(timeline.newest_first(None).eq(plain.keys().rev()));

        for vms in [BTreeSet::new(), [key(0)].into(), [key(0), key(1), key(2)].into()] {
            let own = plain.iter().filter(|(_, vm)| vm.as_ref().is_some_and(|vm| vms.contains(vm)));
            assert!(timeline.newest_first(Some(&vms)).eq(own.map(|(at, _)| at).rev()));
        }
    }

    proptest! {
        #[test]
        fn the_orders_and_an_excerpt_equal_a_walk_after_any_changes(
            changes in prop::collection::vec((0..9_u64, 0..30_u64, prop::option::of(0..4_u8)), 0..200),
        ) {
            let mut timeline = Timeline::default();
            let mut plain = PlainJobs::new();
            for (first, second, vm) in changes {
                let position = (first, second, JobId::from_bytes([1; 16]));
                if let Some(vm) = plain.remove(&position) {
                    timeline.remove(vm.as_ref(), &position);
                } else {
                    timeline.insert(vm.map(key).as_ref(), position);
                    plain.insert(position, vm.map(key));
                }
            }
            assert_same(&timeline, &plain);

            let scope = [key(1), key(2)];
            let excerpt = timeline.only(&scope.iter().collect());
            plain.retain(|_, vm| vm.as_ref().is_some_and(|vm| scope.contains(vm)));
            assert_same(&excerpt, &plain);
            prop_assert!(excerpt.hides(&key(0)) && !timeline.hides(&key(0)));
            prop_assert!(plain.values().flatten().all(|vm| !excerpt.hides(vm)));
        }
    }
}
