//! How many recovery points a group keeps, and what a rule would remove.

use outrider_proto::ids::VmKey;
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::retention::assignment::RetentionPolicy;
use outrider_state::retention::policy::{Rule, Verdict};
use serde::Deserialize;
use serde_json::{Value, json};

/// Changes of a retention policy. Omitted numbers keep their values; no number at all, or all 0,
/// keeps everything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Keep {
    last: Option<u32>,
    hourly: Option<u32>,
    daily: Option<u32>,
    weekly: Option<u32>,
    monthly: Option<u32>,
    yearly: Option<u32>,
    quarterly: Option<u32>,
    cycles: Option<u32>,
}

impl Keep {
    pub(super) fn applied(self, now: Rule) -> Rule {
        if self == Self::default() {
            return Rule::default();
        }
        Rule {
            last: self.last.unwrap_or(now.last),
            hourly: self.hourly.unwrap_or(now.hourly),
            daily: self.daily.unwrap_or(now.daily),
            weekly: self.weekly.unwrap_or(now.weekly),
            monthly: self.monthly.unwrap_or(now.monthly),
            yearly: self.yearly.unwrap_or(now.yearly),
            quarterly: self.quarterly.unwrap_or(now.quarterly),
            cycles: self.cycles.unwrap_or(now.cycles),
        }
    }
}

pub(super) fn wire(rule: Rule) -> rpc::RetentionRule {
    let Rule { last, hourly, daily, weekly, monthly, yearly, quarterly, cycles } = rule;
    rpc::RetentionRule { last, hourly, daily, weekly, monthly, yearly, quarterly, cycles }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_policy_keeps_everything_and_a_partial_one_changes_only_what_it_names() {
        let now = Rule { last: 3, daily: 7, ..Rule::default() };
        let applied = |json| serde_json::from_value::<Keep>(json).expect("valid").applied(now);
        assert!(applied(json!({})).keeps_all());
        assert_eq!(applied(json!({ "daily": 14 })), Rule { daily: 14, ..now });
    }
}
