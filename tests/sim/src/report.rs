//! The result of one run, and the sum of many.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::oracle::Oracle;

const HOUR_MS: f64 = 3_600_000.0;

/// What only stories with standbys reach.
pub(crate) const STANDBY_STATES: &[&str] = &[
    "a changed standby was resynced",
    "a failback",
    "a failed switch started the old side again",
    "a failover was undone",
    "a planned failover",
    "a standby was tested",
    "an unplanned failover",
    "an update was torn",
];

/// What only stories with rotated disks and a second fabric reach.
pub(crate) const SITE_STATES: &[&str] = &[
    "a pull was interrupted",
    "a pulled copy expired",
    "a verdict reached a copy",
    "several disks were served",
];

/// What only stories with all kinds of workloads reach.
pub(crate) const WORKLOAD_STATES: &[&str] = &[
    "a VM was replaced under a new id",
    "a WAL file expired",
    "a run of WAL files gave way to a longer one",
    "a failed-over VM was reviewed",
    "workloads were reviewed after a loss of the state",
];

/// What only stories with old images of all members, or with crowded storage nodes, reach.
pub(crate) const UPKEEP_STATES: &[&str] = &[
    "a repair was suspended",
    "only the bucket knew of a hold",
    "only the bucket knew of a point",
    "only the bucket knew the keys of a point",
];

/// What only years of administration reach.
pub(crate) const YEAR_STATES: &[&str] = &[
    "a backup was cancelled",
    "a disk came back at its own path",
    "a failed command was repeated",
    "a group's attack was rolled back",
    "a group was restored beside silent hosts",
    "a guest booted too slowly",
    "a lost VM failed over",
    "a name meant the point before a discarded one",
    "a name was refused during an attack",
    "a quick rollback",
    "a repetition spared new work",
    "a replica took over",
    "a restore met a backup",
    "a restore was cancelled",
    "a restore was refused a call",
    "a VM failed back",
    "a VM failed over",
    "a VM returned without its changes",
    "a VM stayed at its second site",
    "a VM was rolled back",
    "a way back was stored",
    "an agent was killed in a restore",
    "an attack was undone",
    "an instant recovery was discarded",
    "an instant recovery was finished",
];

/// What the coordinators, agents and operators must get into for a set of runs to prove anything.
pub(crate) const RARE_STATES: &[&str] = &[
    "a VM inherited a history",
    "a VM was called protected",
    "a VM was shown with an off-site copy",
    "a backup continued from its journal",
    "a VM was no longer copied",
    "a backup continued on another host",
    "a backup reused pages of its base",
    "a backup waited for space",
    "a certificate was renewed by a wrong clock",
    "a commit lacked receipts",
    "a distrusted host caused new keys",
    "a key was rotated",
    "a leader merged a diverged state backup",
    "a leader replaced its state with a newer state backup",
    "a lock ended",
    "a lock refused a deletion",
    "a lock was read back from storage",
    "a lost fabric was noticed",
    "a lost point was given up",
    "a node was marked down and repaired",
    "a node was removed",
    "a point came back from its root record",
    "a point was damaged",
    "a point was marked as misdated",
    "a point was removed",
    "a point was restored",
    "a proposal was applied without an answer",
    "a recovery found points newer than the state backup",
    "a replaced VM was brought back",
    "an off-site copy expired",
    "an off-site copy was shown as damaged",
    "an off-site copy was shown as immutable",
    "an orphaned checkpoint was removed",
    "an uncommitted backup was given up",
    "an unusual change held a point",
    "force-new continued from an old state",
    "retention deleted a point",
    "two coordinators led at once",
];

/// What only stories with patches reach.
pub(crate) const PATCH_STATE: &str = "a backup stored a patch";

/// An invariant that did not hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The invariant. Shrinking keeps it.
    pub invariant: String,
    /// What was observed.
    pub text: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.text)
    }
}

/// The result of one run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The first violation. The run ends there, unless it is a year.
    pub failure: Option<Failure>,
    /// The violations of other invariants in a year.
    pub further_failures: Vec<Failure>,
    /// What happened, one event a line.
    pub events: Vec<String>,
    /// The rare states that were reached.
    pub reached: BTreeSet<String>,
    /// Number of injected faults. Lost, late and repeated messages are not counted one by one.
    pub faults: u64,
    /// Number of recovery points that were committed.
    pub backups: u64,
    /// Time in which all machines worked, milliseconds. Skips of the clocks do not count.
    pub active_ms: u64,
}

impl Report {
    /// All violations, one for each invariant.
    pub fn failures(&self) -> impl Iterator<Item = &Failure> {
        self.failure.iter().chain(&self.further_failures)
    }

    /// Whether this invariant did not hold.
    #[must_use]
    pub fn violates(&self, invariant: &str) -> bool {
        self.failures().any(|failure| failure.invariant == invariant)
    }
}

/// The sum of many runs.
#[derive(Debug, Default)]
pub struct Coverage {
    runs: u64,
    faults: u64,
    backups: u64,
    active_ms: u64,
    /// The number of runs that reached each rare state.
    reached: BTreeMap<String, u64>,
}

impl Coverage {
    pub(crate) fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.faults += report.faults;
        self.backups += report.backups;
        self.active_ms += report.active_ms;
        for state in &report.reached {
            *self.reached.entry(state.clone()).or_default() += 1;
        }
    }

    /// The rare states that no run has reached.
    pub fn missed(&self) -> Vec<&'static str> {
        let all = RARE_STATES.iter().chain(Oracle::RARE_STATES);
        all.copied().filter(|state| !self.reached.contains_key(*state)).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { runs, faults, backups, .. } = self;
        let hours = self.active_ms as f64 / HOUR_MS;
        writeln!(
            f,
            "{runs} runs, {hours:.1} simulated hours of work, {faults} faults, {backups} backups"
        )?;
        self.reached.iter().try_for_each(|(state, runs)| writeln!(f, "{runs:>7}  {state}"))?;
        self.missed().iter().try_for_each(|state| writeln!(f, "  NEVER  {state}"))
    }
}
