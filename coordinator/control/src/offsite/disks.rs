//! Rotated disks. Points stay queued, and requests open, until each connected disk is served.

use std::collections::BTreeSet;

use outrider_proto::rpc;
use outrider_state::offsite::{CopyPolicy, Target, TargetChange};

use super::{JobKind, MAX_BATCH, OffsiteController, Presence, TargetWorker};
use crate::action::Action;
use crate::context::Context;

impl OffsiteController {
    pub(crate) fn record_served(&self, cx: &Context<'_>) -> Vec<Action> {
        let mut actions = Vec::new();
        for (id, target) in
            cx.state.offsite.targets.iter().filter(|(_, target)| target.settings.has_disks())
        {
            let disks = || self.workers_of(*id).filter(|disk| disk.presence != Presence::Absent);
            if disks().next().is_none() || disks().any(|disk| disk.presence != Presence::Ready) {
                continue;
            }
            let repositories =
                || disks().filter_map(|disk| target.repositories.get(&disk.repository));
            let due = target.policies.values().flat_map(CopyPolicy::due).map(|(id, _)| id);
            let served = due.filter(|id| repositories().all(|disk| target.is_served(disk, id)));
            let points = Vec::from_iter(BTreeSet::from_iter(served.take(MAX_BATCH)));
            let [maintenance, verification] =
                [JobKind::Maintenance, JobKind::Verification].map(|kind| {
                    is_requested(target, kind)
                        && disks().all(|disk| disk.met_requests.contains(&kind))
                });
            if maintenance || verification || !points.is_empty() {
                let served = TargetChange::Served { points, maintenance, verification };
                actions.push(Action::propose(served.of(*id)));
            }
        }
        actions
    }
}

impl TargetWorker {
    /// A disk that was just connected gets the latest point of each VM, and all that is queued.
    pub(super) fn disk_searched(
        &mut self,
        target: &Target,
        outcome: &rpc::TargetJobOutcome,
        cx: &Context<'_>,
    ) -> Vec<TargetChange> {
        if !outcome.failure.is_empty() {
            (self.presence, self.was_found) = (Presence::Absent, false);
            self.failures.retain(|kind, _| *kind == JobKind::Connect);
            return Vec::new();
        }
        if self.is_connected() {
            return Vec::new();
        }
        self.presence = Presence::Unsurveyed;
        self.pauses.retain(|kind, _| *kind == JobKind::Connect);
        if std::mem::replace(&mut self.was_found, true) {
            return Vec::new();
        }
        let run = |(name, points)| TargetChange::RunPolicy { name, points, next_run_ms: None };
        cx.state.uncopied_latest(target, &self.repository).into_iter().map(run).collect()
    }

    /// Whether an operator waits for a maintenance or a verification of this repository.
    pub(super) fn owes(&self, target: &Target, kind: JobKind) -> bool {
        is_requested(target, kind) && !self.met_requests.contains(&kind)
    }
}

pub(super) fn is_requested(target: &Target, kind: JobKind) -> bool {
    kind == JobKind::Maintenance && target.maintenance_requested
        || kind == JobKind::Verification && target.verification_requested.is_some()
}
