//! The cells of the tables of parts, in one module for each column.
//!
//! `nested` refers to the part's own table. `jointly` marks parts that depend on each other, which
//! [`crate::State::succeed`] and [`crate::State::merge`] change together.

use std::collections::{BTreeMap, BTreeSet};

use imbl::{OrdMap, OrdSet};
use outrider_proto::ids::{CleanupTaskId, GroupId, PointId, TargetId, VmKey};

use super::{Handover, Scope, StatePart};
use crate::access::enrolment::Enrolment;
use crate::groups::Group;
use crate::inventory::guests::Guest;
use crate::inventory::moves::MoveHistory;
use crate::jobs::Jobs;
use crate::jobs::cleanup::CleanupTask;
use crate::jobs::log::JobLog;
use crate::offsite::{Target, TargetHistory};
use crate::points::ancestry::DiskSource;
use crate::points::catalogue::PointCatalogue;
use crate::retention::dates::DateEvidence;
use crate::scans::Scans;
use crate::workloads::Workloads;

/// What the two kinds of maps in the state have in common.
pub(crate) trait Map<K, V>:
    Clone + FromIterator<(K, V)> + IntoIterator<Item = (K, V)>
{
    fn value(&self, key: &K) -> Option<V>;
    fn set(&mut self, key: &K, value: Option<V>);
}

macro_rules! maps {
    ($($map:ident),*) => {$(
        impl<K: Ord + Clone, V: Clone> Map<K, V> for $map<K, V> {
            fn value(&self, key: &K) -> Option<V> {
                self.get(key).cloned()
            }
            fn set(&mut self, key: &K, value: Option<V>) {
                self.remove(key);
                self.extend(value.map(|value| (key.clone(), value)));
            }
        }
    )*};
}
maps!(BTreeMap, OrdMap);

pub(crate) fn unchanged<T, A>(_: &mut T, _: A) {}

/// `same`: the part is not stored by instance. `anew`: it belongs to the instance.
pub(crate) mod pass_on {
    use super::*;
    pub(crate) use super::{unchanged as anew, unchanged as jointly, unchanged as same};

    pub(crate) fn nested(part: &mut impl StatePart, handover: Handover<'_>) {
        part.pass_on(handover);
    }

    pub(crate) fn copied<V>(map: &mut impl Map<VmKey, V>, handover: Handover<'_>) {
        if handover.overwrites || map.value(handover.to).is_none() {
            map.set(handover.to, map.value(handover.from));
        }
    }

    pub(crate) fn moved<V>(map: &mut impl Map<VmKey, V>, handover: Handover<'_>) {
        if let Some(value) = map.value(handover.from) {
            map.set(handover.from, None);
            map.set(handover.to, Some(value));
        }
    }

    pub(crate) fn places(groups: &mut BTreeMap<GroupId, Group>, handover: Handover<'_>) {
        let Handover { from, to, overwrites } = handover;
        let stays = !overwrites && groups.values().any(|group| group.vms.contains(to));
        for group in groups.values_mut() {
            if !stays {
                group.vms.remove(to);
                group.vms.extend(group.vms.contains(from).then(|| to.clone()));
            }
            copied(&mut group.own_policies, handover);
        }
    }

    pub(crate) fn links(guests: &mut BTreeMap<String, Guest>, handover: Handover<'_>) {
        let links = guests.values_mut().filter_map(|guest| guest.vm.as_mut());
        links.filter(|vm| *vm == handover.from).for_each(|vm| vm.clone_from(handover.to));
    }

    pub(crate) fn expected(all: &mut BTreeMap<TargetId, TargetHistory>, handover: Handover<'_>) {
        all.values_mut().for_each(|history| copied(&mut history.vms, handover));
    }

    pub(crate) fn subject(subjects: &mut BTreeSet<String>, handover: Handover<'_>) {
        if subjects.contains(&handover.from.to_string()) {
            subjects.insert(handover.to.to_string());
        }
    }
}

pub(crate) mod forget {
    pub(crate) use super::unchanged as kept;
    use super::*;

    pub(crate) fn nested(part: &mut impl StatePart, vm: &VmKey) {
        part.forget(vm);
    }

    pub(crate) fn removed<V>(map: &mut impl Map<VmKey, V>, vm: &VmKey) {
        map.set(vm, None);
    }

    pub(crate) fn scans(all: &mut Scans, vm: &VmKey) {
        all.forget(vm);
    }

    pub(crate) fn unmarked(set: &mut BTreeSet<VmKey>, vm: &VmKey) {
        set.remove(vm);
    }
}

pub(crate) mod merge {
    use super::*;
    pub(crate) use super::{unchanged as jointly, unchanged as own};

    pub(crate) fn nested<P: StatePart>(part: &mut P, other: &P) {
        part.merge_part(other);
    }

    pub(crate) fn added<K, V, M: Map<K, V>>(map: &mut M, other: &M) {
        for (key, value) in other.clone() {
            map.set(&key, map.value(&key).or(Some(value)));
        }
    }

    pub(crate) fn later(own: &mut OrdMap<VmKey, DiskSource>, other: &OrdMap<VmKey, DiskSource>) {
        for (vm, source) in other {
            if own.get(vm).is_none_or(|known| known.since_ms < source.since_ms) {
                own.insert(vm.clone(), source.clone());
            }
        }
    }

    pub(crate) fn united(points: &mut OrdSet<PointId>, other: &OrdSet<PointId>) {
        points.extend(other.iter().copied());
    }

    pub(crate) fn revoked(enrolment: &mut Enrolment, other: &Enrolment) {
        added(&mut enrolment.revoked, &other.revoked);
    }

    pub(crate) fn misdated(dates: &mut DateEvidence, other: &DateEvidence) {
        dates.misdated.extend(other.misdated.clone());
    }
}

pub(crate) mod excerpt {
    use super::*;

    pub(crate) fn nested<P: StatePart>(part: &P, scope: &Scope<'_>) -> P {
        part.excerpt_part(scope)
    }

    pub(crate) fn none<T: Default>(_: &T, _: &Scope<'_>) -> T {
        T::default()
    }

    /// The part names no workload, or is consulted only for the visible ones.
    pub(crate) fn all<T: Clone>(part: &T, _: &Scope<'_>) -> T {
        part.clone()
    }

    pub(crate) fn by_vm<V, M: Map<VmKey, V>>(map: &M, scope: &Scope<'_>) -> M {
        scope.vms.iter().filter_map(|&vm| Some((vm.clone(), map.value(vm)?))).collect()
    }

    pub(crate) fn by_group<V, M: Map<GroupId, V>>(map: &M, scope: &Scope<'_>) -> M {
        scope.groups.iter().filter_map(|id| Some((*id, map.value(id)?))).collect()
    }

    pub(crate) fn tasks<M: Map<CleanupTaskId, CleanupTask>>(all: &M, scope: &Scope<'_>) -> M {
        all.clone().into_iter().filter(|(_, task)| scope.vms.contains(&task.vm)).collect()
    }

    pub(crate) fn lineages(all: &Workloads, scope: &Scope<'_>) -> Workloads {
        let mut visible = Workloads::default();
        let current = scope.vms.iter().filter(|vm| all.current(vm) == **vm);
        current.filter_map(|vm| all.lineage(vm)).for_each(|it| visible.adopt(it.clone()));
        visible
    }

    pub(crate) fn moves(all: &MoveHistory, scope: &Scope<'_>) -> MoveHistory {
        all.only(|vm| scope.vms.contains(vm))
    }

    pub(crate) fn jobs(all: &Jobs, scope: &Scope<'_>) -> Jobs {
        all.only(&scope.vms)
    }

    pub(crate) fn job_log(all: &JobLog, scope: &Scope<'_>) -> JobLog {
        all.only(&scope.vms)
    }

    pub(crate) fn scans(all: &Scans, scope: &Scope<'_>) -> Scans {
        all.only(&scope.vms)
    }

    pub(crate) fn points(all: &PointCatalogue, scope: &Scope<'_>) -> PointCatalogue {
        all.only(scope.vms.iter().copied())
    }

    type Targets = BTreeMap<TargetId, Target>;

    pub(crate) fn copies(targets: &Targets, scope: &Scope<'_>) -> Targets {
        let mut targets = targets.clone();
        for repository in targets.values_mut().flat_map(|target| target.repositories.values_mut()) {
            repository.copies = repository.copies.only(scope.vms.iter().copied());
        }
        targets
    }
}

pub(crate) mod export {
    pub(crate) fn nested<P: super::StatePart>(part: &P) -> P {
        part.export_part()
    }

    pub(crate) fn rules(scans: &super::Scans) -> super::Scans {
        scans.settings()
    }

    pub(crate) fn yes<T: Clone>(part: &T) -> T {
        part.clone()
    }

    pub(crate) fn no<T: Default>(_: &T) -> T {
        T::default()
    }
}
