//! The history of each workload's condition, as the leader judged it at the time. Reports and
//! charts read it, and judge nothing themselves.

use std::collections::BTreeSet;
use std::ops::Range;

use imbl::OrdMap;
use outrider_proto::ids::{GroupId, VmKey};
use serde::{Deserialize, Serialize};

/// Of one workload's changes, and of outages. Beyond this, the oldest good time is given up.
const MAX_ENTRIES: usize = 256;
const MAX_TRANSIENT_MS: u64 = 60_000;
/// The condition of a VM that no host has.
pub const GONE: &str = "gone";
/// The condition of a QEMU VM that no host shows: it is off, or was deleted.
pub const OFF: &str = "off";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConditionHistory {
    /// The first and the last observation; 0 before the first.
    pub first_ms: u64,
    pub last_ms: u64,
    /// From when to when no coordinator led, oldest first.
    pub outages: Vec<(u64, u64)>,
    /// Each verdict with the time at which it began, oldest first.
    #[serde(with = "crate::pairs")]
    pub vms: OrdMap<VmKey, Vec<(u64, ProtectionVerdict)>>,
    /// What each workload owed when the leader last looked.
    #[serde(with = "crate::pairs", skip_serializing_if = "OrdMap::is_empty")]
    pub obligations: OrdMap<VmKey, Obligation>,
    /// When the first of those was recorded. Of an earlier outage, it is unknown what it has cost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obligations_since_ms: Option<u64>,
}

/// The next run of a workload. It is recorded in advance, so that no later schedule changes the past.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Obligation {
    /// Its group and that group's longest time between two runs, if it has a schedule.
    pub schedule: Option<(GroupId, u64)>,
    /// When its newest usable point was taken; 0 without one.
    pub newest_ms: u64,
    pub run: Option<OwedRun>,
}

/// The first run after a workload's newest point. Times are Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwedRun {
    pub due_ms: u64,
    /// From this time on, it counts as missed.
    pub late_ms: u64,
    /// When it was due before any change of the schedule.
    pub first_due_ms: u64,
    /// The longest time between two runs in the schedules since then.
    pub interval_ms: u64,
    /// False if the schedule was removed before the run was due.
    pub is_scheduled: bool,
}

/// The default is that of a workload that is not listed, or needs no backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProtectionVerdict {
    pub class: ProtectionClass,
    /// The stable names of its condition, and of the objectives that it misses.
    pub condition: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missed: Vec<String>,
    /// A migration, restart or pause may cause it for a moment, so it counts only if it lasts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_transient: bool,
    /// It is not `protected`, but has missed no run, and its newest point has no flaw.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_excused: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProtectionClass {
    #[default]
    Unlisted,
    Unscheduled,
    /// Its first backup is not overdue yet.
    Pending,
    AtRisk,
    Protected,
}

/// What the leader has found at one time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConditionUpdate {
    /// If this is before the last observation, that was made by a clock that was ahead.
    pub at_ms: u64,
    /// No coordinator has led since the last observation.
    pub follows_outage: bool,
    pub changed: Vec<(VmKey, ProtectionVerdict)>,
    /// Those that have changed. `None`: the workload is no longer listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub obligations: Vec<(VmKey, Option<Obligation>)>,
    /// Verdicts on the end of the outage, each with the time at which it began.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missed_in_outage: Vec<(VmKey, u64, ProtectionVerdict)>,
}

impl ProtectionVerdict {
    /// Whether the workload had all the backups that it owed.
    pub fn is_harmless(&self) -> bool {
        self.class == ProtectionClass::Protected || self.is_excused
    }

    /// Whether no host showed the VM.
    pub fn is_absent(&self) -> bool {
        [GONE, OFF].contains(&self.condition.as_str())
    }
}

fn verdict_at(verdicts: &[(u64, ProtectionVerdict)], at_ms: u64) -> Option<&ProtectionVerdict> {
    verdicts.iter().rfind(|(since_ms, _)| *since_ms <= at_ms).map(|(_, verdict)| verdict)
}

impl ConditionHistory {
    pub fn is_empty(&self) -> bool {
        self.last_ms == 0
    }

    /// Each verdict on a workload with its time. The last one has no end. A retired VM counts as
    /// unlisted from its deletion on.
    pub fn spans(&self, vm: &VmKey) -> Vec<(Range<u64>, &ProtectionVerdict)> {
        let mut spans = self.recorded_spans(vm);
        for position in (1..spans.len()).rev() {
            let later = spans[position].1;
            if later.class == ProtectionClass::Unlisted && spans[position - 1].1.is_absent() {
                spans[position - 1].1 = later;
            }
        }
        spans
    }

    /// The times between the deletion of a VM and the operator's word that it is retired.
    pub fn retirements(&self, vm: &VmKey) -> Vec<Range<u64>> {
        let both = self.recorded_spans(vm).into_iter().zip(self.spans(vm));
        both.filter(|(recorded, judged)| recorded != judged).map(|((time, _), _)| time).collect()
    }

    fn recorded_spans(&self, vm: &VmKey) -> Vec<(Range<u64>, &ProtectionVerdict)> {
        let all = self.vms.get(vm).map_or(&[][..], Vec::as_slice);
        let ends = all.iter().skip(1).map(|(at_ms, _)| *at_ms).chain([u64::MAX]);
        all.iter().zip(ends).map(|((from, verdict), to)| (*from..to, verdict)).collect()
    }

    /// What ended before `horizon_ms` is no longer needed.
    pub fn record(&mut self, update: ConditionUpdate, horizon_ms: u64) {
        let ConditionUpdate { at_ms, follows_outage, changed, obligations, missed_in_outage } =
            update;
        if self.is_empty() {
            self.first_ms = at_ms;
        } else if at_ms < self.last_ms {
            self.rewind(at_ms);
        } else if follows_outage {
            self.outages.push((self.last_ms, at_ms));
        }
        self.last_ms = at_ms;
        self.outages.retain(|(_, to)| *to >= horizon_ms);
        if self.outages.len() > MAX_ENTRIES {
            self.outages[0].1 = self.outages.remove(1).1;
        }
        self.record_obligations(obligations, at_ms);
        for (vm, since_ms, verdict) in missed_in_outage {
            self.insert_past_verdict(&vm, since_ms..at_ms, verdict);
        }
        if changed.iter().any(|(_, verdict)| verdict.class == ProtectionClass::Unlisted) {
            self.drop_unlisted(horizon_ms);
        }
        for (vm, verdict) in changed {
            let all = self.vms.entry(vm).or_default();
            if let [.., (_, before), (since_ms, last)] = &all[..]
                && before.class == ProtectionClass::Protected
                && verdict.class != ProtectionClass::Unlisted
                && last.is_transient
                && at_ms.saturating_sub(*since_ms) < MAX_TRANSIENT_MS
            {
                all.pop();
            }
            if all.last().is_none_or(|(_, last)| *last != verdict) {
                all.push((at_ms, verdict));
            }
            all.drain(..all.partition_point(|(from, _)| *from < horizon_ms).saturating_sub(1));
            while all.len() > MAX_ENTRIES {
                let (_, second) = all.remove(1);
                if all[0].1.is_harmless()
                    || second.class == ProtectionClass::AtRisk && !second.is_excused
                {
                    all[0].1 = second;
                }
            }
        }
    }

    /// Lays the gaps of a successor's own verdicts over those that it has inherited. Before these
    /// begin, all its own verdicts stay. A predecessor that was gone leaves no gap while its
    /// successor was protected.
    pub(crate) fn keep_gaps(&mut self, vm: &VmKey, own: &[(u64, ProtectionVerdict)], now_ms: u64) {
        let is_gap = |verdict: &&ProtectionVerdict| {
            verdict.class == ProtectionClass::AtRisk && !verdict.is_excused
        };

        let Some(inherited) = self.vms.get_mut(vm) else { return };
        let changes = inherited.iter().chain(own).map(|(at_ms, _)| *at_ms);
        let times: BTreeSet<u64> = changes.chain([now_ms]).collect();

        let mut merged = Vec::new();
        for at_ms in times {
            let own_verdict = verdict_at(own, at_ms);
            let own_gap = own_verdict.filter(is_gap).filter(|_| at_ms < now_ms);
            let is_protected =
                own_verdict.is_some_and(|verdict| verdict.class == ProtectionClass::Protected);
            let inherited_verdict = verdict_at(inherited, at_ms)
                .filter(|verdict| !(is_protected && verdict.condition == GONE));

            let verdict = own_gap.or(inherited_verdict).or(own_verdict);
            if let Some(verdict) = verdict {
                merged.push((at_ms, verdict.clone()));
            }
        }
        merged.dedup_by(|later, earlier| later.1 == earlier.1);
        *inherited = merged;
    }

    /// A successor goes on owing its own run if it was backed up last, or has owed the runs in the
    /// place of its predecessor.
    pub(crate) fn keep_owed_run(&mut self, vm: &VmKey, own: Option<Obligation>) {
        let Some(own) = own.filter(|own| own.run.is_some()) else { return };
        let Some(inherited) = self.obligations.get_mut(vm) else { return };

        if inherited.run.is_none() || own.newest_ms > inherited.newest_ms {
            *inherited = own;
        }
    }

    fn record_obligations(&mut self, changed: Vec<(VmKey, Option<Obligation>)>, at_ms: u64) {
        for (vm, obligation) in changed {
            self.obligations_since_ms.get_or_insert(at_ms);
            match obligation {
                Some(obligation) => self.obligations.insert(vm, obligation),
                None => self.obligations.remove(&vm),
            };
        }
    }

    /// Interrupts the last verdict, which then goes on until the leader records another.
    fn insert_past_verdict(&mut self, vm: &VmKey, time: Range<u64>, verdict: ProtectionVerdict) {
        let Some(all) = self.vms.get_mut(vm) else { return };
        let Some((since_ms, last)) = all.last().cloned() else { return };
        let from_ms = time.start.max(since_ms);
        if from_ms < time.end {
            all.extend([(from_ms, verdict), (time.end, last)]);
        }
    }

    fn rewind(&mut self, to_ms: u64) {
        self.obligations_since_ms = self.obligations_since_ms.map(|since_ms| since_ms.min(to_ms));
        self.first_ms = self.first_ms.min(to_ms);
        self.outages.retain_mut(|(from, to)| {
            *to = to_ms.min(*to);
            from < to
        });
        let all = std::mem::take(&mut self.vms).into_iter();
        self.vms.extend(all.map(|(vm, mut changes)| {
            changes.retain(|(from, _)| *from <= to_ms);
            (vm, changes)
        }));
    }

    fn drop_unlisted(&mut self, horizon_ms: u64) {
        let ended = self.vms.iter().filter(|(_, all)| {
            all.last()
                .is_none_or(|(at, it)| it.class == ProtectionClass::Unlisted && *at < horizon_ms)
        });
        for vm in Vec::from_iter(ended.map(|(vm, _)| vm.clone())) {
            self.vms.remove(&vm);
        }
    }
}
