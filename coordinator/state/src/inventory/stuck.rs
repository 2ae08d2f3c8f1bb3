//! Conditions that persist on hosts although they should be temporary. Replicated, so that each new
//! leader knows them.

use std::collections::BTreeMap;

use outrider_proto::ids::VmKey;
use serde::{Deserialize, Serialize};

use crate::{Outcome, State};

/// Maximum number of recorded VMs. More than this at once is a different problem than slow merges.
const MAX_STUCK_VMS: usize = 10_000;

/// The persisting conditions of a VM. Times are by the leader's clock, Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StuckConditions {
    /// The host that reported them last.
    pub host: String,
    /// Since when the VM's disks have been merging.
    pub merging_ms: Option<u64>,
    /// Since when the VM has written to child files that no checkpoint explains.
    pub unexplained_ms: Option<u64>,
    /// Number of child files in the longest chain when `unexplained_ms` began.
    pub began_with: u32,
    /// Backup checkpoints whose age the host does not report, and when each was first seen.
    pub undated_ms: BTreeMap<String, u64>,
}

impl State {
    /// Replaces everything that was recorded for a host.
    pub(crate) fn record_stuck(
        &mut self,
        host: &str,
        vms: Vec<(VmKey, StuckConditions)>,
    ) -> Outcome {
        self.stuck.retain(|_, lasting| lasting.host != host);
        for (vm, lasting) in vms {
            if self.stuck.len() < MAX_STUCK_VMS || self.stuck.contains_key(&vm) {
                self.stuck.insert(vm, lasting);
            }
        }
        Outcome::Done
    }
}
