//! The recovery objectives of a protection group. They change no schedule; a VM that misses one raises
//! an alarm.

use std::time::Duration;

use clap::Args;
use outrider_proto::quantity::duration_words;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::value::millis;

/// Each line is `key, flag`. The key is also the stored name.
macro_rules! objectives {
    ($($(#[doc = $doc:tt])* $key:ident, $flag:tt;)*) => {
        /// What each VM of a group has to meet, milliseconds.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
        #[serde(default)]
        pub struct RecoveryObjectives {
            $($(#[doc = $doc])* pub $key: u64,)*
        }

        /// Changes of the recovery objectives; omitted ones keep their values.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Args, Serialize, Deserialize, ToSchema)]
        #[serde(default, deny_unknown_fields)]
        pub struct ObjectiveChanges {
            $($(#[doc = $doc])* #[arg(long = $flag, value_parser = millis, value_name = "TIME")] pub $key: Option<u64>,)*
        }

        impl ObjectiveChanges {
            /// The objectives with these changes.
            #[must_use]
            pub fn applied_to(self, objectives: RecoveryObjectives) -> RecoveryObjectives {
                RecoveryObjectives { $($key: self.$key.unwrap_or(objectives.$key),)* }
            }
        }

        impl From<RecoveryObjectives> for ObjectiveChanges {
            fn from(objectives: RecoveryObjectives) -> Self {
                Self { $($key: Some(objectives.$key),)* }
            }
        }
    };
}

objectives! {
    /// Objective (RPO): the newest good recovery point of each VM is at most this old; 0 for none
    max_point_age_ms, "max-point-age";
    /// Objective: the newest point with an off-site copy is at most this old; 0 for none
    max_copy_age_ms, "max-copy-age";
    /// Objective: a current copy is immutable until this long after its backup; 0 for none
    min_immutability_ms, "min-immutability";
    /// Objective: each VM has passed a restore or a test restore within this time; 0 for none
    max_restore_age_ms, "max-restore-age";
}

impl RecoveryObjectives {
    /// Whether no objective is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// One phrase for each objective that is set.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        let all = [
            ("recovery point within", self.max_point_age_ms),
            ("off-site copy within", self.max_copy_age_ms),
            ("immutable for", self.min_immutability_ms),
            ("restore proven within", self.max_restore_age_ms),
        ];
        let set = all.into_iter().filter(|(_, ms)| *ms > 0);
        set.map(|(words, ms)| format!("{words} {}", duration_words(Duration::from_millis(ms))))
            .collect()
    }
}
