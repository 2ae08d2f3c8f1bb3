//! Applies the entries that a log got while its level was that of an earlier release.
//!
//! Every member has to derive the same state from an entry as the release that first applied it.
//! Such entries are in stored logs, and arrive when a member catches up. Those of 0.6 are also
//! written during a rolling upgrade.
//!
//! Most of them get today's rules, and this module then takes back what their release did not do.
//! Where that is not possible, today's code asks for an [`OldRule`]. The logs in `tests/golden` pin
//! the result. **Nothing new belongs here:** a decision travels in its log entry instead.

mod backups;
mod groups;
mod inventory;
mod jobs;
mod migrations;
mod missing_disks;
mod offsite;
mod retention;
mod rules;
mod standby;
#[cfg(test)]
mod tests;

pub(crate) use self::groups::{create_group, edit_group};
pub(crate) use self::inventory::{capabilities_of, pass_history};
pub(crate) use self::migrations::migrate;
pub(crate) use self::rules::OldRule;
pub(crate) use self::standby::{occasion_of, old_restart, old_steps};
use crate::coordinators::recovery::RecoveryChange;
use crate::coordinators::takeover::TakeoverStep;
use crate::{Change, Outcome, State};

/// The releases, each with the level that it gives a log. A new log, and that of an early build of
/// 0.1, has level 0.
#[derive(Clone, Copy)]
enum Release {
    V0_1 = 7,
    V0_2 = 9,
    V0_3 = 10,
    V0_4 = 11,
    V0_5 = 12,
    V0_6 = 13,
    V0_7 = 14,
}

use self::Release::{V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7};

impl State {
    /// Whether the next entry belongs to this module.
    pub(crate) fn is_replaying(&self) -> bool {
        self.predates(V0_7)
    }

    fn predates(&self, release: Release) -> bool {
        self.members.level < release as u32
    }

    /// Major and minor version of the agent that attached last.
    fn agent_version(&self, host: &str) -> Option<(u32, u32)> {
        let mut parts = self.hosts.get(host)?.version.split('.');
        Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
    }

    fn has_agent_before(&self, host: &str, version: (u32, u32)) -> bool {
        self.agent_version(host).is_some_and(|own| own < version)
    }
}

pub(crate) fn apply(state: &mut State, change: Change, now: u64) -> Outcome {
    let first_entry = state.audit.next;

    // The changes inside these come back here one by one.
    let outcome = match change {
        Change::Many(_) | Change::Audited(_) | Change::RaiseLevel { .. } => {
            state.change(change, now)
        }
        Change::Takeover(step) => return take_over(state, *step, now),
        change if state.predates(V0_6) => apply_single(state, change, now),

        // A rolling upgrade writes many entries of 0.6, so only those that need it get a copy of
        // the state.
        Change::CreateJob(_) | Change::RunGroup { .. } => jobs::create(state, change, now),
        Change::Finish { .. } | Change::TakeOverRestore { .. } | Change::Standby(_) => {
            apply_single(state, change, now)
        }
        change => state.change(change, now),
    };

    if state.predates(V0_1) {
        for number in first_entry..state.audit.next {
            state.audit.entries[&number].chain.clear();
        }
    }
    outcome
}

fn apply_single(state: &mut State, change: Change, now: u64) -> Outcome {
    let before = state.clone();
    let expired_locks = retention::hide_expired_locks(state, &change, now);
    let adopts_lineage = matches!(change, Change::AdoptLineage(_));

    let outcome = match change {
        Change::CreateJob(_) | Change::RunGroup { .. } => jobs::create(state, change, now),
        Change::Finish { job, epoch, report, retry_at_ms } => {
            jobs::finish(state, &before, job, epoch, *report, retry_at_ms, now)
        }
        Change::Commit(proposal) => backups::commit(state, &before, *proposal, now),
        Change::Recovery(change) => match *change {
            RecoveryChange::TakeIn(points) => backups::take_in(state, points),
            other => state.change_recovery(other),
        },
        Change::Import(change) => backups::import(state, &before, *change, now),
        Change::Retention(change) => retention::apply(state, *change, now),
        Change::Offsite(change) => offsite::apply(state, &before, *change, now),
        Change::Standby(change) => standby::apply(state, &before, *change, now),
        Change::Cancel { .. }
        | Change::Bind { .. }
        | Change::RaiseIncarnation { .. }
        | Change::TakeOverRestore { .. } => jobs::apply(state, &before, change, now),
        change => inventory::apply(state, &before, change, now),
    };

    retention::return_expired_locks(state, &before, expired_locks, now);
    standby::drop_later_facts(state, &before);
    jobs::drop_lost_leases(state, &before);
    drop_later_parts(state, before, adopts_lineage);
    outcome
}

/// Takes back the changes to those parts of the state that the release did not keep.
fn drop_later_parts(state: &mut State, before: State, adopts_lineage: bool) {
    if state.predates(V0_1) {
        state.moves = before.moves;
        state.statistics = before.statistics;
    }
    if state.predates(V0_2) {
        state.groups.values_mut().for_each(|group| group.dropouts.clear());
    }
    if state.predates(V0_3) {
        state.offsite.histories = before.offsite.histories;
    }
    if state.predates(V0_4) {
        state.audit = before.audit;
        state.offsite.suspects = before.offsite.suspects;
        if !adopts_lineage {
            state.workloads = before.workloads;
        }
    }
    if state.predates(V0_5) {
        state.disk_sources = before.disk_sources;
    }
}

fn take_over(state: &mut State, mut step: TakeoverStep, now: u64) -> Outcome {
    // A lost state backup does not stop retention.
    if let TakeoverStep::Missed(missed) = &mut step
        && state.predates(V0_5)
    {
        missed.has_unreadable_head = false;
        missed.stamps.drain(..).for_each(|stamp| state.state_backups.include(stamp));
    }

    let outcome = state.take_over(step, now);

    offsite::drop_later_facts(state);
    if state.predates(V0_5) {
        state.changes.queued.clear();
    }
    outcome
}
