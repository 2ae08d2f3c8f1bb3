//! Which instances are one workload (docs/internals/workloads.md).
//!
//! A [`WorkloadId`] names a workload, and a [`VmKey`] an instance. Everything that a workload owns
//! is stored under the key of its current instance, and `succession` moves it to the next one.

mod branch_kind;
pub(crate) mod evidence;
mod id;
mod succession;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use imbl::OrdMap;
use outrider_proto::ids::VmKey;
use serde::{Deserialize, Serialize};

pub use self::branch_kind::BranchKind;
pub use self::evidence::SuccessionPreview;
pub use self::id::WorkloadId;
use crate::State;
use crate::inventory::vms::Vm;
use crate::points::Point;
use crate::replay::OldRule;

/// The workloads that have had more than one instance.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Workloads {
    /// By the current instance.
    #[serde(with = "crate::pairs")]
    lineages: OrdMap<VmKey, Lineage>,
    /// The current instance for each instance of a lineage.
    #[serde(with = "crate::pairs")]
    current: OrdMap<VmKey, VmKey>,
    /// Grows with each change that a recovery must not lose.
    pub revision: u64,
}

/// The identity of a workload. Copies of its recovery points carry it out of the fabric.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    /// In the order in which they took over; a failback repeats one. Entries are never removed, so
    /// two versions of a lineage are ordered without a clock.
    pub instances: Vec<VmKey>,
    pub branches: Vec<Branch>,
}

/// Recovery points whose data the current instance does not continue, such as those of the side
/// that lost a failover. They never count as the workload's latest, nor for its retention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Branch {
    /// The key and the name under which they are listed.
    pub vm: VmKey,
    pub name: String,
    /// Absent in the records of 0.5 and before, where only the name tells the kind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<BranchKind>,
    /// The instances that were backed up.
    pub origins: BTreeSet<VmKey>,
    /// When the points were taken, inclusive. This recognises those that return from a copy.
    pub from_ms: u64,
    /// `None` while `vm` exists and may be backed up.
    pub until_ms: Option<u64>,
    /// Whether `vm` is an original whose standby has taken over.
    #[serde(default)]
    pub is_failed_over: bool,
    /// The dates of points that a wrong clock has put outside that period, or inside it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub with_ms: BTreeSet<u64>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub without_ms: BTreeSet<u64>,
}

impl Branch {
    /// An open branch that begins with these points.
    pub(crate) fn new(vm: &VmKey, name: &str, points: &[&Point], from_ms: u64) -> Self {
        Self {
            vm: vm.clone(),
            name: name.to_owned(),
            kind: None,
            origins: points.iter().map(|point| point.origin()).chain([vm]).cloned().collect(),
            from_ms: points.iter().map(|point| point.taken_ms).fold(from_ms, u64::min),
            until_ms: None,
            is_failed_over: false,
            with_ms: BTreeSet::new(),
            without_ms: BTreeSet::new(),
        }
    }

    fn has(&self, origin: &VmKey, taken_ms: u64) -> bool {
        let is_within = (self.from_ms..=self.until_ms.unwrap_or(u64::MAX)).contains(&taken_ms);
        self.origins.contains(origin)
            && (self.with_ms.contains(&taken_ms)
                || is_within && !self.without_ms.contains(&taken_ms))
    }
}

impl Workloads {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn lineage(&self, instance: &VmKey) -> Option<&Lineage> {
        self.lineages.get(self.current.get(instance)?)
    }

    pub(crate) fn lineages(&self) -> impl Iterator<Item = (&VmKey, &Lineage)> {
        self.lineages.iter()
    }

    /// All instances of the same workload. The first one is the workload's lasting id.
    pub fn instances<'a>(&'a self, instance: &'a VmKey) -> &'a [VmKey] {
        self.lineage(instance).map_or(std::slice::from_ref(instance), |known| &known.instances)
    }

    pub fn current<'a>(&'a self, instance: &'a VmKey) -> &'a VmKey {
        self.current.get(instance).unwrap_or(instance)
    }

    /// The former instances, each with the current one.
    pub fn former(&self) -> impl Iterator<Item = (&VmKey, &VmKey)> {
        self.current.iter().filter(|(instance, current)| instance != current)
    }

    /// Corrects the key and the name of a point that was described earlier or elsewhere.
    pub fn place(&self, origin: &VmKey, taken_ms: u64, vm: &mut VmKey, name: &mut String) {
        let Some(lineage) = self.lineage(origin).or_else(|| self.lineage(vm)) else { return };
        let branch = lineage.branches.iter().find(|branch| branch.has(origin, taken_ms));
        match branch {
            Some(branch) => (*vm, *name) = (branch.vm.clone(), branch.name.clone()),
            None => {
                *vm = lineage.instances.last().unwrap_or(vm).clone();
                // An undo has ended the branch in which it was described.
                BranchKind::Original.remove_label(name);
            }
        }
    }

    /// Sees that [`Self::place`] puts a point where it is now, whatever its host's clock has said.
    pub(crate) fn pin(&mut self, point: &Point) {
        self.pin_to(&point.vm, point.origin(), point.taken_ms);
    }

    fn pin_to(&mut self, vm: &VmKey, origin: &VmKey, taken_ms: u64) {
        let lineage = self.current.get(origin).and_then(|it| self.lineages.get_mut(it));
        let Some(Lineage { branches, instances, .. }) = lineage else { return };
        let own = branches.iter().position(|it| it.vm == *vm);
        if own.is_none() && instances.last() != Some(vm) {
            return;
        }
        for branch in branches.iter_mut().take(own.map_or(usize::MAX, |it| it + 1)) {
            let is_new = match (branch.vm == *vm, branch.has(origin, taken_ms)) {
                (true, false) => branch.with_ms.insert(taken_ms),
                (false, true) => branch.without_ms.insert(taken_ms),
                _ => false,
            };
            self.revision += u64::from(is_new);
        }
    }

    pub(crate) fn place_point(&self, point: &mut Point) {
        let (origin, mut vm) = (point.origin().clone(), point.vm.clone());
        self.place(&origin, point.taken_ms, &mut vm, &mut point.vm_name);
        point.pass_to(&vm);
    }

    /// Takes in a lineage from elsewhere. If both went on separately, the known current one stays.
    pub fn adopt(&mut self, mut other: Lineage) {
        let known = other.instances.iter().filter_map(|instance| self.current.get(instance));
        for current in known.cloned().collect::<BTreeSet<_>>() {
            let Some(own) = self.lineages.get(&current) else { continue };
            if own.includes(&other) {
                return;
            }
            if !other.includes(own) {
                other.append(own.clone());
            }
        }
        self.insert(other);
    }

    /// Records that `to` continues `from`.
    fn link(&mut self, from: &VmKey, to: &VmKey) {
        let mut lineage = self.lineage(from).cloned().unwrap_or_default();
        lineage.instances = self.instances(from).to_vec();
        if self.current(from) == from {
            if let Some(own) = self.lineage(to).filter(|_| self.current(to) == to) {
                lineage.append(own.clone());
            } else if self.current(to) == to || self.current(to) == from {
                lineage.instances.push(to.clone());
            }
        }
        // The points of a branch go on under another key, or join the history.
        for branch in lineage.branches.iter_mut().filter(|branch| branch.vm == *from) {
            branch.vm = to.clone();
        }
        lineage.branches.retain(|branch| Some(&branch.vm) != lineage.instances.last());
        self.insert(lineage);
    }

    fn insert(&mut self, lineage: Lineage) {
        let [_, .., current] = &lineage.instances[..] else { return };
        for instance in &lineage.instances {
            self.lineages.remove(instance);
            self.current.insert(instance.clone(), current.clone());
        }
        self.lineages.insert(current.clone(), lineage);
        self.revision += 1;
    }

    pub(crate) fn edit_branches(&mut self, instance: &VmKey, edit: impl FnOnce(&mut Vec<Branch>)) {
        if let Some(lineage) = self.current.get(instance).and_then(|it| self.lineages.get_mut(it)) {
            edit(&mut lineage.branches);
            self.revision += 1;
        }
    }

    /// The branches under the key of an instance, the latest first.
    pub fn branches_of<'a>(&'a self, vm: &'a VmKey) -> impl Iterator<Item = &'a Branch> {
        self.lineage(vm).into_iter().flat_map(|it| &it.branches).filter(move |it| it.vm == *vm)
    }

    pub fn is_branch(&self, vm: &VmKey) -> bool {
        self.lineages.values().flat_map(|lineage| &lineage.branches).any(|branch| branch.vm == *vm)
    }
}

impl Lineage {
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("it has no maps")
    }

    /// `None` for the empty text of a workload with one instance.
    pub fn from_json(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// Whether this is the same version of the lineage as `earlier`, or a later one.
    pub(crate) fn includes(&self, earlier: &Self) -> bool {
        let size = |Self { instances, branches, .. }: &Self| {
            let pinned = branches.iter().map(|it| it.with_ms.len() + it.without_ms.len());
            (instances.len(), branches.len(), pinned.sum::<usize>())
        };
        let mut rest = self.instances.iter();
        size(self) >= size(earlier)
            && earlier.instances.iter().all(|key| rest.any(|own| own == key))
    }

    fn append(&mut self, later: Self) {
        self.instances.extend(later.instances);
        self.branches.retain(|branch| !later.branches.contains(branch));
        self.branches.extend(later.branches);
        self.branches.retain(|branch| Some(&branch.vm) != self.instances.last());
    }
}

impl State {
    /// An open branch of the VM called `name`.
    pub(crate) fn new_branch(
        &self,
        kind: BranchKind,
        vm: &VmKey,
        name: &str,
        points: &[&Point],
        from_ms: u64,
    ) -> Branch {
        let branch = Branch::new(vm, &kind.label(name), points, from_ms);
        Branch { kind: (!self.replays(OldRule::BranchesHaveNoKind)).then_some(kind), ..branch }
    }

    /// The kind of the branch in which a point of this instance's workload is listed.
    pub(crate) fn branch_kind(&self, instance: &VmKey, point: &Point) -> Option<BranchKind> {
        let branches = &self.workloads.lineage(instance)?.branches;
        let branch = branches.iter().find(|branch| branch.vm == point.vm)?;
        branch.kind.or_else(|| BranchKind::of_label(&branch.name))
    }

    /// The entry of [`Self::listed`] for which an instance and its jobs count. A former instance
    /// that has returned beside the current one is listed itself.
    pub fn listed_instance<'a>(&'a self, instance: &'a VmKey) -> &'a VmKey {
        let current = self.workloads.current(instance);
        if current == instance || self.has_returned(instance) { instance } else { current }
    }

    /// A new fabric knows of a failover only from the lineage, which may be outdated. There an
    /// original counts once it runs or is backed up, so that it cannot go unprotected unnoticed.
    fn has_returned(&self, former: &VmKey) -> bool {
        let current = self.vms.get(self.workloads.current(former));
        let was_failed_over =
            self.workloads.branches_of(former).next().is_some_and(|it| it.is_failed_over)
                && current.is_some_and(|vm| vm.gone_since_ms.is_none());
        let counts = |vm: &Vm| !was_failed_over || vm.state.is_running();
        self.vms.get(former).is_some_and(counts) && !self.is_failed_over(former)
    }

    /// One entry for each workload: without logs, and originals whose standbys have taken over.
    pub fn listed(&self) -> impl Iterator<Item = (&VmKey, &Vm)> {
        self.vms.iter().filter(|(key, _)| self.listed_instance(key) == *key && !key.is_log())
    }

    pub(crate) fn is_failed_over(&self, original: &VmKey) -> bool {
        self.standbys.vms.get(original).is_some_and(|standby| standby.failover.is_some())
    }
}
