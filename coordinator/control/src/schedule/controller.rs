//! Turns the planner's decisions into proposals, one at a time, so that each is checked against the
//! state that the previous one left.

use std::collections::VecDeque;

use outrider_proto::ids::{JobId, VmKey};
use outrider_state::facts::BackupKind;
use outrider_state::groups::calendar::Schedule;
use outrider_state::groups::runs::{OmissionReason, RollCall};
use outrider_state::jobs::{NewJob, Work};
use outrider_state::{Change, Outcome};

use super::{JobPlanner, LeaderFacts, ScheduleDecision, crash_check};
use crate::action::{Action, Counter, FollowUp};
use crate::context::Context;

#[derive(Debug, Default)]
pub(crate) struct ScheduleController {
    planner: JobPlanner,
    /// The decisions of the last tick that were not proposed yet.
    pending: VecDeque<ScheduleDecision>,
}

impl ScheduleController {
    /// Plans what is due, and proposes the first decision.
    pub(crate) fn tick(&mut self, live: &LeaderFacts, cx: &Context<'_>) -> Vec<Action> {
        self.pending =
            self.planner.tick(cx.state, live, &cx.settings.limits, cx.now.unix_ms).into();
        self.propose_next(cx)
    }

    /// Continues after a decision was carried out.
    pub(crate) fn carried_out(
        &mut self,
        lease: Option<(JobId, String)>,
        outcome: &Outcome,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        if let (Some((job, host)), Outcome::Leased(epoch)) = (lease, outcome) {
            tracing::info!(job_id = %job, host, lease_epoch = epoch.0, "leased");
            actions.push(Action::Count(Counter::LeaseGranted));
        }
        actions.extend(self.propose_next(cx));
        actions
    }

    fn propose_next(&mut self, cx: &Context<'_>) -> Vec<Action> {
        let mut pending = std::iter::from_fn(|| self.pending.pop_front());
        let Some(change) = pending.find_map(|decision| change(decision, cx)) else {
            return Vec::new();
        };
        let lease = match &change {
            Change::Lease { job, host, .. } => Some((*job, host.clone())),
            _ => None,
        };
        vec![Action::propose_then(change, FollowUp::Scheduled { lease })]
    }
}

/// `None` if the decision has to wait.
fn change(decision: ScheduleDecision, cx: &Context<'_>) -> Option<Change> {
    let Context { state, ids, .. } = *cx;
    Some(match decision {
        ScheduleDecision::RunGroup { group, kind, vms, checks, left_out, next_run_ms } => {
            let schedule = state.groups.get(&group).and_then(|group| group.schedule.as_ref());
            let scheduled = schedule.is_some_and(Schedule::bounds_jobs);
            let job = |vm: VmKey| {
                let (kind, why) = if checks.contains(&vm) && kind != BackupKind::Full {
                    (BackupKind::ConsistencyCheck, crash_check::why(state, &vm))
                } else {
                    (kind, crate::runs::SCHEDULED)
                };
                NewJob { scheduled, ..ids.backup_job(vm, Some(group), kind, why) }
            };
            let jobs: Vec<_> = vms.into_iter().map(job).collect();

            let busy_vms = left_out.iter().filter(|(_, reason)| *reason == OmissionReason::Busy);
            let skipped = busy_vms.count() as u64;
            let id = jobs.first().map_or_else(|| ids.job(), |job| job.id);
            let roll_call = Some(RollCall { id, requested_by: None, left_out });
            let mut run = Change::RunGroup { group, jobs, skipped, next_run_ms, roll_call };

            // Backups must go on during an upgrade, while a member cannot record the run.
            if !state.members.knows(&run)
                && let Change::RunGroup { roll_call, .. } = &mut run
            {
                *roll_call = None;
            }
            run
        }
        ScheduleDecision::Cleanup { vm, why } => {
            Change::CreateJob(Box::new(ids.new_job(vm, None, |_| Work::Cleanup { why })))
        }
        ScheduleDecision::Release { vm } => {
            tracing::info!(%vm, "releasing the base of a VM whose host is being retired");
            Change::ReleaseBase { vm, duty: ids.cleanup_task() }
        }
        ScheduleDecision::Drop { job, host } => {
            Change::Cancel { job, by: format!("the fabric: host {host} is leaving it") }
        }
        ScheduleDecision::Skip { job, why: by, code } => match code {
            Some(code) => Change::CancelWithCode { job, by, error_code: code.to_owned() },
            None => Change::Cancel { job, by },
        },
        ScheduleDecision::TakeOver { job, host } => {
            tracing::info!(job_id = %job, host, "the host of a restore is down; this one continues");
            Change::TakeOverRestore { job, host }
        }
        ScheduleDecision::Lease { job, .. } if !may_lease(job, cx) => return None,
        ScheduleDecision::Lease { job, host, boot_id, placement } => {
            Change::Lease { job, host, boot_id, placement }
        }
    })
}

/// A backup writes with the fabric's keys, so it waits until they are durable on the storage nodes.
fn may_lease(job: JobId, cx: &Context<'_>) -> bool {
    let is_backup = cx.state.jobs.get(job).is_some_and(|job| job.work.stores_point());
    !is_backup || cx.state.keys.as_ref().is_some_and(|keys| cx.backups.cover_keys(keys))
}
