//! The history of each workload's condition, as the leader judged it at the time. Reports and
//! charts read it, and judge nothing themselves.

use std::ops::Range;

use imbl::OrdMap;
use outrider_proto::ids::VmKey;
use serde::{Deserialize, Serialize};

/// Of one workload's changes, and of outages. Beyond this, the oldest good time is given up.
const MAX_ENTRIES: usize = 256;
const MAX_TRANSIENT_MS: u64 = 60_000;
/// The condition of a VM that no host has.
pub const GONE: &str = "gone";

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
}

impl ConditionHistory {
    pub fn is_empty(&self) -> bool {
        self.last_ms == 0
    }

    /// Each verdict on a workload with its time. The last one has no end.
    pub fn spans(&self, vm: &VmKey) -> Vec<(Range<u64>, &ProtectionVerdict)> {
        let all = self.vms.get(vm).map_or(&[][..], Vec::as_slice);
        let ends = all.iter().skip(1).map(|(at_ms, _)| *at_ms).chain([u64::MAX]);
        let mut spans =
            Vec::from_iter(all.iter().zip(ends).map(|((from, it), to)| (*from..to, it)));
        // An operator has forgotten it before its alarm, so it was deleted on purpose.
        if let [.., (_, gone), (_, last)] = &mut spans[..]
            && last.class == ProtectionClass::Unlisted
            && gone.is_transient
            && gone.condition == GONE
        {
            *gone = *last;
        }
        spans
    }

    /// What ended before `horizon_ms` is no longer needed.
    pub fn record(&mut self, update: ConditionUpdate, horizon_ms: u64) {
        let ConditionUpdate { at_ms, follows_outage, changed } = update;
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
            if all.len() > MAX_ENTRIES {
                let (_, second) = all.remove(1);
                if all[0].1.class == ProtectionClass::Protected
                    || second.class == ProtectionClass::AtRisk
                {
                    all[0].1 = second;
                }
            }
        }
    }

    fn rewind(&mut self, to_ms: u64) {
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
