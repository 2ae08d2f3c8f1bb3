//! What the log records about the coordinators besides Raft's own membership.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::settings::SharedSettings;
use crate::{Change, Outcome, State, levels, replay};

/// The coordinators of this fabric.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Members {
    /// All members understand commands up to this level.
    pub level: u32,
    /// All numbers that were ever given to members. A new member must not inherit what another one
    /// promised under its number.
    pub known: BTreeSet<u64>,
    #[serde(skip_serializing_if = "SharedSettings::is_empty")]
    pub settings: SharedSettings,
}

impl Members {
    /// Whether all members understand this command. Until they do, it cannot be proposed.
    pub fn knows(&self, change: &Change) -> bool {
        levels::level_of(change) <= self.level
    }
}

impl State {
    pub(crate) fn raise_level(&mut self, level: u32) -> Outcome {
        replay::migrate(self, level);
        self.members.level = self.members.level.max(level);
        Outcome::Done
    }

    pub(crate) fn know_members(&mut self, ids: Vec<u64>) -> Outcome {
        self.members.known.extend(ids);
        Outcome::Done
    }
}
