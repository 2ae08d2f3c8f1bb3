//! `--keep-...`: how many recovery points a group keeps.

use clap::Args;
use outrider_proto::rpc;

use crate::report::Failure;

/// Retention. The newest three points of a VM and its last good one always stay.
#[derive(Debug, Clone, Default, PartialEq, Args)]
pub(crate) struct KeepArgs {
    /// Keep the newest N recovery points of each VM
    #[arg(long, value_name = "N")]
    keep_last: Option<u32>,
    /// Keep the newest point of each of the last N hours that have one
    #[arg(long, value_name = "N")]
    keep_hourly: Option<u32>,
    /// Keep the newest point of each of the last N days that have one
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,
    /// Keep the newest point of each of the last N weeks that have one; weeks begin on Monday
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,
    /// Keep the newest point of each of the last N months that have one
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,
    /// Keep the newest point of each of the last N quarters that have one
    #[arg(long, value_name = "N")]
    keep_quarterly: Option<u32>,
    /// Keep the newest point of each of the last N years that have one
    #[arg(long, value_name = "N")]
    keep_yearly: Option<u32>,
    /// Keep the newest N full backups and all points after them
    #[arg(long, value_name = "N")]
    keep_cycles: Option<u32>,
    /// Keep every recovery point until it is deleted by hand; the default of a new group
    #[arg(long, conflicts_with_all = ["keep_last", "keep_hourly", "keep_daily", "keep_weekly", "keep_monthly", "keep_quarterly", "keep_yearly", "keep_cycles"])]
    keep_all: bool,
}

impl KeepArgs {
    /// Whether any option was given.
    pub(crate) fn is_given(&self) -> bool {
        *self != Self::default()
    }

    /// Applies the given options to the rule `now`. Returns `None` if no option was given.
    ///
    /// # Errors
    /// The resulting rule would keep nothing.
    pub(crate) fn rule(
        &self,
        now: Option<rpc::RetentionRule>,
    ) -> Result<Option<rpc::RetentionRule>, Failure> {
        if self.keep_all {
            return Ok(Some(rpc::RetentionRule::default()));
        }
        if !self.is_given() {
            return Ok(None);
        }
        let now = now.unwrap_or_default();
        let rule = rpc::RetentionRule {
            last: self.keep_last.unwrap_or(now.last),
            hourly: self.keep_hourly.unwrap_or(now.hourly),
            daily: self.keep_daily.unwrap_or(now.daily),
            weekly: self.keep_weekly.unwrap_or(now.weekly),
            monthly: self.keep_monthly.unwrap_or(now.monthly),
            yearly: self.keep_yearly.unwrap_or(now.yearly),
            quarterly: self.keep_quarterly.unwrap_or(now.quarterly),
            cycles: self.keep_cycles.unwrap_or(now.cycles),
        };
        if rule == rpc::RetentionRule::default() {
            return Err(Failure::usage("this retention rule would keep nothing")
                .hint("Give at least one number above 0, or --keep-all to keep every point."));
        }
        Ok(Some(rule))
    }
}

/// Describes a rule in words.
pub(crate) fn words(rule: Option<&rpc::RetentionRule>) -> String {
    let rule = rule.copied().unwrap_or_default();
    let parts = [
        (rule.last, "last"),
        (rule.hourly, "hourly"),
        (rule.daily, "daily"),
        (rule.weekly, "weekly"),
        (rule.monthly, "monthly"),
        (rule.quarterly, "quarterly"),
        (rule.yearly, "yearly"),
        (rule.cycles, "full cycles"),
    ];
    let parts: Vec<String> = parts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!("{count} {what}"))
        .collect();
    if parts.is_empty() { "all".to_owned() } else { parts.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_numbers_keep_their_values_and_a_rule_of_zeros_is_refused() {
        let now = rpc::RetentionRule { last: 5, daily: 7, ..Default::default() };
        assert!(KeepArgs::default().rule(Some(now)).expect("nothing given").is_none());
        let daily = KeepArgs { keep_daily: Some(14), ..Default::default() };
        let rule = daily.rule(Some(now)).expect("a rule").expect("given");
        assert_eq!((rule.last, rule.daily), (5, 14));
        assert_eq!(words(Some(&rule)), "5 last, 14 daily");
        let none = KeepArgs { keep_last: Some(0), ..Default::default() };
        assert!(none.rule(None).is_err());
        let all = KeepArgs { keep_all: true, ..Default::default() };
        assert_eq!(words(all.rule(Some(now)).expect("a rule").as_ref()), "all");
    }
}
