//! The retention policy of a group: how many recovery points of each VM it keeps.

use std::fmt;

use clap::Args;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Each line is `key, flag, words in a description`. The key is also the stored name.
macro_rules! counts {
    ($($(#[doc = $doc:tt])* $count:ident, $flag:tt, $words:tt;)*) => {
        /// How many recovery points of each VM are kept. All 0: everything is kept.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
        #[serde(default)]
        pub struct RetentionRule {
            $($(#[doc = $doc])* pub $count: u32,)*
        }

        /// Changes of a retention policy; omitted numbers keep their values. The newest three
        /// recovery points of a VM and its last good one are always kept.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Args, Serialize, Deserialize, ToSchema)]
        #[serde(default, deny_unknown_fields)]
        pub struct RetentionChanges {
            $($(#[doc = $doc])* #[arg(long = $flag, value_name = "N")] pub $count: Option<u32>,)*
        }

        impl RetentionRule {
            fn counts(self) -> impl Iterator<Item = (u32, &'static str)> {
                [$((self.$count, $words),)*].into_iter()
            }

            /// The smallest policy that keeps whatever either of the two keeps.
            #[must_use]
            pub fn joined(self, other: Self) -> Self {
                if self.keeps_all() || other.keeps_all() {
                    return Self::default();
                }
                Self { $($count: self.$count.max(other.$count),)* }
            }
        }

        impl RetentionChanges {
            /// The rule with these changes. No number at all keeps everything.
            #[must_use]
            pub fn applied_to(self, rule: RetentionRule) -> RetentionRule {
                if self.is_empty() {
                    return RetentionRule::default();
                }
                RetentionRule { $($count: self.$count.unwrap_or(rule.$count),)* }
            }
        }

        impl From<RetentionRule> for RetentionChanges {
            fn from(rule: RetentionRule) -> Self {
                Self { $($count: Some(rule.$count),)* }
            }
        }
    };
}

counts! {
    /// Keep the newest N recovery points of each VM
    last, "keep-last", "last";
    /// Keep the newest point of each of the last N hours that have one
    hourly, "keep-hourly", "hourly";
    /// Keep the newest point of each of the last N days that have one
    daily, "keep-daily", "daily";
    /// Keep the newest point of each of the last N weeks that have one; weeks begin on Monday
    weekly, "keep-weekly", "weekly";
    /// Keep the newest point of each of the last N months that have one
    monthly, "keep-monthly", "monthly";
    /// Keep the newest point of each of the last N quarters that have one
    quarterly, "keep-quarterly", "quarterly";
    /// Keep the newest point of each of the last N years that have one
    yearly, "keep-yearly", "yearly";
    /// Keep the newest N full backups and all points after them
    cycles, "keep-cycles", "full cycles";
}

impl RetentionRule {
    /// Whether the rule keeps everything, because it sets no number.
    #[must_use]
    pub fn keeps_all(self) -> bool {
        self == Self::default()
    }

    /// Whether points that `other` keeps may expire under this rule.
    #[must_use]
    pub fn keeps_less_than(self, other: Self) -> bool {
        let fewer = || self.counts().zip(other.counts()).any(|(own, other)| own.0 < other.0);
        !self.keeps_all() && (other.keeps_all() || fewer())
    }

    /// Whether the time zone influences which points the rule keeps.
    #[must_use]
    pub fn uses_calendar(self) -> bool {
        self.periods().iter().any(|count| *count > 0)
    }

    /// The counts of calendar periods, from hours to years.
    #[must_use]
    pub fn periods(self) -> [u32; 6] {
        [self.hourly, self.daily, self.weekly, self.monthly, self.quarterly, self.yearly]
    }
}

impl fmt::Display for RetentionRule {
    /// `5 last, 14 daily`, or `all`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = self.counts().filter(|(count, _)| *count > 0);
        let parts: Vec<_> = counts.map(|(count, words)| format!("{count} {words}")).collect();
        if parts.is_empty() { f.write_str("all") } else { f.write_str(&parts.join(", ")) }
    }
}

impl RetentionChanges {
    /// Whether no number is given.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_number_keeps_everything_and_omitted_numbers_keep_their_values() {
        let now = RetentionRule { last: 5, daily: 7, ..RetentionRule::default() };
        let applied = |json| {
            serde_json::from_str::<RetentionChanges>(json)
                .expect("valid")
                .applied_to(now)
                .to_string()
        };
        assert_eq!(applied("{}"), "all");
        assert_eq!(applied(r#"{"daily": 14, "cycles": 2}"#), "5 last, 14 daily, 2 full cycles");
    }
}
