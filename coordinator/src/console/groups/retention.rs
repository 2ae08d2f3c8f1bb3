//! How many recovery points a group keeps, and what a rule would remove.

use outrider_proto::ids::VmKey;
use outrider_proto::rpc;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::retention::{Rule, Verdict};
use crate::state::State;
use crate::state::retention::RetentionPolicy;

/// A retention rule. Without a number it keeps everything.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Keep {
    last: u32,
    hourly: u32,
    daily: u32,
    weekly: u32,
    monthly: u32,
    yearly: u32,
    quarterly: u32,
    cycles: u32,
}

impl Keep {
    pub(super) fn rule(self) -> Rule {
        let Self { last, hourly, daily, weekly, monthly, yearly, quarterly, cycles } = self;
        Rule { last, hourly, daily, weekly, monthly, yearly, quarterly, cycles }
    }
}

impl From<Keep> for rpc::RetentionRule {
    fn from(keep: Keep) -> Self {
        let Keep { last, hourly, daily, weekly, monthly, yearly, quarterly, cycles } = keep;
        Self { last, hourly, daily, weekly, monthly, yearly, quarterly, cycles }
    }
}

pub(super) fn shown(rule: Rule) -> Value {
    json!({
        "last": rule.last, "hourly": rule.hourly, "daily": rule.daily, "weekly": rule.weekly,
        "monthly": rule.monthly, "yearly": rule.yearly,
        "quarterly": rule.quarterly, "cycles": rule.cycles,
    })
}

/// How many recovery points of these VMs there are, and how many the rule would remove now as
/// the rule of `group`.
pub(super) fn effect(
    state: &State,
    vms: &[VmKey],
    rule: Rule,
    group: &rpc::Group,
    now: u64,
) -> Value {
    let points: usize = vms.iter().map(|vm| state.points.of(vm).count()).sum();
    let mut expire = 0;
    if !rule.keeps_all() {
        let failed = state.last_run_failed();
        let policy =
            RetentionPolicy { group: group.group_id.parse().ok(), rule, zone: group.zone.clone() };
        for vm in vms {
            let verdicts = state.verdicts(vm, &policy, failed.contains(vm), now);
            expire += verdicts.iter().filter(|(_, verdict)| *verdict == Verdict::Expire).count();
        }
    }
    json!({ "points": points, "expire": expire })
}
