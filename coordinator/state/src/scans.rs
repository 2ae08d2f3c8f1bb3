//! Scans as jobs: which recovery points each has to read, and how far it is. What they find is in
//! [`crate::findings`].
//!
//! Which coordinator works on which point is not replicated. They report that to each leader.

mod change;
pub mod rules;

use std::collections::{BTreeMap, BTreeSet};

use imbl::{OrdMap, Vector};
use outrider_proto::ids::{JobId, PointId, VmKey};
use serde::{Deserialize, Serialize};

pub use self::change::{NewScan, PointOutcome, ScanChange, ScanRefusal, ScanStep};
use self::rules::{PackedRules, StoredRules};
use crate::findings::RuleSetRef;
use crate::jobs::JobEnd;

/// The most recovery points of one scan. Their ids are one entry of the log.
pub const MAX_SCAN_POINTS: usize = 100_000;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scans {
    open: OrdMap<JobId, Scan>,
    /// In the order of their ends.
    ended: Vector<Scan>,
    /// By name.
    stored_rules: BTreeMap<String, StoredRules>,
    /// By digest: those of `stored_rules`, and those of the open scans.
    packed_rules: OrdMap<String, PackedRules>,
    #[serde(with = "crate::pairs")]
    automatic: OrdMap<VmKey, AutomaticScans>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Scan {
    pub id: JobId,
    pub rule_sets: Vec<RuleSetRef>,
    /// All of them together. Results are recorded under this digest.
    pub rules: RuleSetRef,
    /// `None`: the setting of a group has started it.
    pub by: Option<String>,
    /// The name of the group that is scanned, or whose setting this is. Empty: neither.
    pub group: String,
    /// Earlier results of the same rules do not count.
    pub again: bool,
    pub created_ms: u64,
    pub vms: Vector<VmScan>,
    pub skipped: Vector<SkippedWorkload>,
    pub end: Option<ScanEnd>,
}

/// What has become of the points of one VM so far.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct VmProgress {
    /// How many of the points are done, with or without a result.
    pub done: usize,
    pub reused: u64,
    pub partly_read: u64,
    /// Points that had open findings when they were done.
    pub infected: u64,
    pub scanned_files: u64,
    pub scanned_bytes: u64,
    /// The points without a result, and why.
    pub unread: Vec<(PointId, String)>,
    pub coordinators: BTreeSet<String>,
}

/// The part of a scan that one coordinator at a time works on.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct VmScan {
    pub vm: VmKey,
    pub vm_name: String,
    /// Oldest first, which is the order in which they are scanned.
    pub points: Vec<PointId>,
    pub progress: VmProgress,
}

/// A member of a group that has nothing to scan.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SkippedWorkload {
    pub vm: VmKey,
    pub vm_name: String,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScanEnd {
    pub end: JobEnd,
    pub at_ms: u64,
    /// Why it has failed, or who has cancelled it.
    pub reason: String,
}

/// How far the scans of a VM's new points are.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AutomaticScans {
    /// Of the rules of the last scan.
    pub digest: String,
    /// The last point that a scan was started for, and its commit number.
    pub point: PointId,
    pub number: u64,
    /// Set until a scan completes.
    pub failure: Option<AutomaticScanFailure>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AutomaticScanFailure {
    pub scan: JobId,
    pub at_ms: u64,
    pub reason: String,
    /// The newest of the points that it has left without a result.
    pub points: Vec<PointId>,
}

impl Scans {
    pub fn get(&self, id: JobId) -> Option<&Scan> {
        self.open.get(&id).or_else(|| self.ended.iter().rev().find(|scan| scan.id == id))
    }

    pub fn get_open(&self, id: JobId) -> Option<&Scan> {
        self.open.get(&id)
    }

    pub fn open(&self) -> impl ExactSizeIterator<Item = &Scan> {
        self.open.values()
    }

    /// The one that has ended last comes first.
    pub fn ended(&self) -> impl Iterator<Item = &Scan> {
        self.ended.iter().rev()
    }

    pub fn all(&self) -> impl Iterator<Item = &Scan> {
        self.open().chain(self.ended())
    }

    pub fn automatic(&self, vm: &VmKey) -> Option<&AutomaticScans> {
        self.automatic.get(vm)
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn forget(&mut self, vm: &VmKey) {
        self.automatic.remove(vm);
    }

    pub(crate) fn prune(&mut self, ended_until_ms: u64) {
        let is_old = |scan: &Scan| scan.end.as_ref().is_some_and(|end| end.at_ms <= ended_until_ms);

        while self.ended.front().is_some_and(is_old) {
            self.ended.pop_front();
        }
    }

    /// The scans that concern none but these VMs, and the names of the stored rules.
    pub(crate) fn only(&self, vms: &BTreeSet<&VmKey>) -> Self {
        let is_shown = |scan: &&Scan| scan.workloads().all(|vm| vms.contains(vm));

        Self {
            open: self.open().filter(is_shown).map(|scan| (scan.id, scan.clone())).collect(),
            ended: self.ended.iter().filter(is_shown).cloned().collect(),
            ..self.settings()
        }
    }

    /// What the settings of groups refer to.
    pub(crate) fn settings(&self) -> Self {
        Self { stored_rules: self.stored_rules.clone(), ..Self::default() }
    }
}

impl Scan {
    pub fn is_automatic(&self) -> bool {
        self.by.is_none()
    }

    /// Also the skipped ones.
    pub fn workloads(&self) -> impl Iterator<Item = &VmKey> {
        let skipped = self.skipped.iter().map(|skipped| &skipped.vm);

        self.vms.iter().map(|part| &part.vm).chain(skipped)
    }

    /// Its VM, unless an operator has asked for a group.
    pub fn single_vm(&self) -> Option<&VmScan> {
        self.vms.front().filter(|_| self.group.is_empty() || self.is_automatic())
    }

    pub fn remaining_points(&self) -> usize {
        self.vms.iter().map(|part| part.remaining_points().len()).sum()
    }
}

impl VmScan {
    pub fn next_point(&self) -> Option<PointId> {
        self.remaining_points().first().copied()
    }

    pub fn remaining_points(&self) -> &[PointId] {
        self.points.get(self.progress.done..).unwrap_or_default()
    }

    /// The points that have a result, oldest first.
    pub fn read_points(&self) -> impl DoubleEndedIterator<Item = PointId> {
        let unread = BTreeSet::from_iter(self.progress.unread.iter().map(|(point, _)| *point));
        let done = self.points.iter().take(self.progress.done).copied();

        done.filter(move |point| !unread.contains(point))
    }
}
