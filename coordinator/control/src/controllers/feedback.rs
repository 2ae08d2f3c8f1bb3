//! Hands the results of actions back to the controllers that asked for them.

use std::sync::Arc;
use std::time::Duration;

use outrider_proto::ids::{LayoutEpoch, PointId};
use outrider_proto::rpc;
use outrider_state::offsite::UnqueuedPoints;
use outrider_state::pruning::{PruneBatch, outdated};
use outrider_state::retention::dates::DateConflicts;
use outrider_state::retention::locks::PointLock;
use outrider_state::{Outcome, State};

use super::{Controllers, only_if};
use crate::action::{Action, Counter, FollowUp, Scan};
use crate::alarm::Alarm;
use crate::context::Context;
use crate::events::FollowEvent;
use crate::gc::payload::{GcPayload, payload};
use crate::layout::controller::was_applied;
use crate::protection::ProtectionOverview;
use crate::retention::wal::{self, RunContents, RunQuery};
use crate::time::Now;
use crate::{alarm_rules, leases, offsite, pruning, retention, verification};

/// The result of an action.
#[derive(Debug)]
pub enum Feedback {
    /// A proposal was applied with this outcome, or a leadership check passed with [`Outcome::Done`].
    Succeeded(FollowUp, Outcome),
    /// A proposal failed. It may take effect later, or never.
    Failed(FollowUp),
    Scanned(ScanResult),
    Runs(RunQuery, RunContents),
    Protection(Arc<ProtectionOverview>),
}

/// What [`scan`] has found.
#[derive(Debug)]
pub struct ScanResult(Findings);

#[derive(Debug)]
enum Findings {
    Catalogue(rpc::Catalogue),
    FormerPolicies(Vec<Alarm>, Duration),
    DateConflicts(DateConflicts, Now),
    ExpiredLocks(Vec<(PointId, PointLock)>, Duration),
    ExpiredPoints(Vec<PointId>),
    UnqueuedPoints(Vec<UnqueuedPoints>, Duration),
    WalRuns(RunQuery, Duration),
    GcMark(Box<GcPayload>, LayoutEpoch),
    GcSweep(Box<GcPayload>),
    Outdated(Box<PruneBatch>),
}

/// Carries out [`Action::Scan`]. It takes long in a large fabric.
pub fn scan(scan: Scan, state: &State) -> ScanResult {
    ScanResult(match scan {
        Scan::Catalogue => Findings::Catalogue(verification::catalogue(state)),
        Scan::FormerPolicies { began, now_ms } => {
            Findings::FormerPolicies(alarm_rules::retention::alarms(state, now_ms), began)
        }
        Scan::ExpiredLocks { began, now_ms } => {
            Findings::ExpiredLocks(retention::locks::expired(state, now_ms), began)
        }
        Scan::UnqueuedPoints { began } => Findings::UnqueuedPoints(state.unqueued_points(), began),
        Scan::DateConflicts { began } => {
            Findings::DateConflicts(state.date_conflicts(began.unix_ms), began)
        }
        // A point may have been committed since the dates were last checked.
        Scan::ExpiredPoints { now_ms } if !state.date_conflicts(now_ms).is_empty() => {
            Findings::ExpiredPoints(Vec::new())
        }
        Scan::ExpiredPoints { now_ms } => {
            Findings::ExpiredPoints(offsite::spare_unqueued(state.expired(now_ms), state))
        }
        Scan::WalRuns { began, now_ms } => Findings::WalRuns(wal::find(state, now_ms), began),
        Scan::GcMark { layout } => Findings::GcMark(Box::new(payload(state)), layout),
        Scan::GcSweep => Findings::GcSweep(Box::new(payload(state))),
        Scan::Outdated { before_ms } => Findings::Outdated(Box::new(outdated(state, before_ms))),
    })
}

impl Controllers {
    /// Continues a decision of these controllers with the result of one of its actions.
    pub fn resume(&mut self, feedback: Feedback, cx: &Context<'_>) -> Vec<Action> {
        match feedback {
            Feedback::Succeeded(follow_up, outcome) => self.succeeded(follow_up, &outcome, cx),
            Feedback::Failed(follow_up) => {
                // All other decisions are made again from the state.
                if matches!(follow_up, FollowUp::LocksAdopted { .. }) {
                    self.locks.end_adoption(false, cx.state);
                }
                Vec::new()
            }
            Feedback::Scanned(ScanResult(findings)) => self.scanned(findings, cx),
            Feedback::Runs(query, found) => {
                only_if(self.may_expire(cx), || self.wal.read(query, found, cx.now))
            }
            Feedback::Protection(overview) => {
                let live = self.live(cx);
                self.test_restores.start(&overview, &live, cx)
            }
        }
    }

    /// Records that the event of an [`Action::TryReport`] was queued.
    pub fn event_queued(&mut self, event: &FollowEvent) {
        if let FollowEvent::Unreachable { host, silent } = event {
            self.sessions.liveness_reported(host, *silent);
        }
    }

    /// Decides on a batch of queued events, which holds at most one about each VM.
    pub fn follow(&mut self, events: Vec<FollowEvent>, cx: &Context<'_>) -> Vec<Action> {
        self.follow.apply(events, cx.state)
    }

    fn succeeded(
        &mut self,
        follow_up: FollowUp,
        outcome: &Outcome,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        match follow_up {
            FollowUp::Heartbeat { session, beat, received } => {
                let agent = self.sessions.heartbeat(&session, beat, received, cx.now);
                return agent.map(|a| self.leases.renew(a, beat, received, cx)).unwrap_or_default();
            }
            FollowUp::LeaseExpired(job, epoch) => {
                return leases::expiry_recorded(job, epoch, outcome);
            }
            FollowUp::Followed { migrations } => {
                return vec![Action::Count(Counter::Migrations(migrations))];
            }
            FollowUp::Scheduled { lease } => return self.schedule.carried_out(lease, outcome, cx),
            FollowUp::LayoutChanged => _ = was_applied(outcome),
            FollowUp::LayoutStepped { at, epoch, moves_before, moves_after } => {
                if was_applied(outcome) {
                    self.layout.stepped(at, epoch, moves_after);
                    if moves_before > 0 && moves_after == 0 {
                        self.gc.moves_ended();
                    }
                }
            }
            FollowUp::LocksAdopted { locks, undeleted, is_last } => {
                tracing::warn!(
                    locks,
                    undeleted,
                    "locks that the coordinators lacked were read back from storage"
                );
                if is_last {
                    self.locks.end_adoption(true, cx.state);
                }
                // Offline restores list the points of the newest state backup.
                return Vec::from_iter((undeleted > 0).then_some(Action::BackUpState));
            }
            FollowUp::LocksEnded { locks } => {
                tracing::info!(locks, "locks have expired on all storage nodes");
            }
            FollowUp::PointsRemoved { points, by_operator } => {
                self.retention.removal_recorded(&points);
                self.gc.points_removed(by_operator);
            }
            FollowUp::GcCondemned => return self.gc.condemned(cx.state),
            FollowUp::GcImportsFenced => self.gc.begin_waiting(cx.state),
            FollowUp::GcBackupsEnded => {
                return vec![Action::Scan(Scan::GcSweep)];
            }
            FollowUp::Pruned { jobs, more } => return pruning::removed(jobs, more, cx),
        }
        Vec::new()
    }

    fn scanned(&mut self, findings: Findings, cx: &Context<'_>) -> Vec<Action> {
        match findings {
            Findings::Catalogue(points) => {
                return self.verification.send_catalogue(&self.sessions, &points);
            }
            Findings::FormerPolicies(alarms, began) => {
                self.retention.policies_reviewed(alarms, began, cx.now);
            }
            Findings::ExpiredLocks(locks, began) => {
                return only_if(self.may_expire(cx), || {
                    self.locks.end(locks, began, &self.sessions, cx)
                });
            }
            Findings::UnqueuedPoints(unqueued, began) => {
                return self.offsite.backlog_reviewed(unqueued, began, cx.now);
            }
            Findings::ExpiredPoints(points) => {
                return retention::delete_expired(points, &self.timers, cx);
            }
            Findings::DateConflicts(found, began) => return self.dates.searched(found, began, cx),
            Findings::WalRuns(query, began) => return self.wal.searched(query, began, cx.now),
            Findings::GcMark(payload, layout) => {
                self.gc.begin_marking(*payload, layout, cx.now.unix_ms);
            }
            Findings::GcSweep(payload) => self.gc.begin_sweeping(*payload),
            Findings::Outdated(batch) => return pruning::remove(batch),
        }
        Vec::new()
    }
}
