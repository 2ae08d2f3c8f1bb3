//! Finds the most serious problem of one standby, and its remedy. Pure.

use outrider_api::RemedyOperation::{
    Failback, ForcedFailover, Remove, Resync, Test, Undo, UnplannedFailover, Update,
};
use outrider_api::{Advice, Remedy, RemedyOperation, RemedyVm, advice};
use outrider_proto::ids::{JobId, VmKey};
use outrider_proto::rpc::{StandbyOperation, StandbyPhase};
use outrider_state::State;
use outrider_state::standby::{INTERRUPTION_WATCH_MS, Operation, Standby, StandbyResult};

use super::sides::{
    is_original_newest, is_running, is_standby_gone, is_standby_off, moved_original,
};
use super::stalls::MAX_STALL_MS;
use crate::instances::present;
use crate::remedies::show_job;

/// A VM that migrates may be paused, or on no host, for a moment.
pub(super) const ABSENCE_GRACE_MS: u64 = 10_000;

/// The state of a standby that needs an operator, what is wrong, and the remedy.
pub(super) type Problem = (&'static str, String, Advice);

/// A standby that is being judged.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    pub(super) state: &'a State,
    /// The original.
    pub(super) vm: &'a VmKey,
    pub(super) standby: &'a Standby,
    /// How an advised command names the VM.
    pub(super) named: &'a RemedyVm,
    pub(super) now_ms: u64,
}

impl Subject<'_> {
    pub(super) fn remedy(&self, operation: RemedyOperation) -> Remedy {
        Remedy::OperateStandby { vm: self.named.clone(), operation }
    }

    /// The most serious problem of a standby.
    pub(super) fn problem(&self, lag_ms: u64) -> Option<Problem> {
        let Self { standby, .. } = *self;
        if let Some(problem) = self.switch_problem() {
            return Some(problem);
        }
        if standby.failover.is_some() {
            return self.failed_fencing();
        }

        // What the host reports of a standby that has run is outdated until it was compared.
        if standby.to_verify.is_some() {
            return self.failed_start();
        }
        self.stray_problem()
            .or_else(|| self.copy_problem())
            .or_else(|| self.orphan_problem())
            .or_else(|| self.lag_problem(lag_ms))
            .or_else(|| self.suspect_point())
            .or_else(|| self.rolled_back_point())
            .or_else(|| self.failed_start())
            .or_else(|| self.failed_test())
            .or_else(|| self.place_problem())
    }

    /// Both sides are running, neither is, or the original is half written.
    fn switch_problem(&self) -> Option<Problem> {
        let Self { state, vm, standby, .. } = *self;
        if standby.failover.is_some() && is_running(state, vm) {
            let host = super::plan::host_of(state, vm)?;
            let what = format!(
                "the standby has taken over, but the original is running on host {host}, too, and \
                 is not backed up"
            );
            let next = match standby.active() {
                None => "turn the original off, and delete it".into(),
                Some(_) if standby.overwritten.is_some() => advice!(
                    "turn the original off, because a failback has begun to replace its data; \
                     then repeat {}",
                    self.remedy(Failback)
                ),
                Some(_) if is_standby_off(state, standby) || is_standby_gone(state, standby) => {
                    advice!(
                        "the standby is not running: keep the original and its data with {}, or \
                         turn the original off",
                        self.remedy(Undo)
                    )
                }
                Some(_) => advice!(
                    "turn the original off; then keep the standby's data with {}, or the \
                     original's with {}",
                    self.remedy(Failback),
                    self.remedy(Undo)
                ),
            };
            return Some(("split-brain", what, next));
        }

        if let Some(moved) = moved_original(state, vm) {
            let what = format!(
                "the standby has taken over, but VM {:?} has the original's GUID or name, and is \
                 running {}",
                moved.vm.name,
                moved.place()
            );
            return Some(("split-brain", what, "turn that VM off".into()));
        }

        if standby.operation.as_ref().is_some_and(|operation| !operation.kind.is_routine()) {
            return self.stalled_switch();
        }
        if let Some(problem) = self.missing_standby() {
            return Some(problem);
        }
        if let Some(cause) = self.outage_cause() {
            let undo = self.remedy(Undo);

            // Someone may have started it by hand, which no inventory shows.
            if standby.active().is_none() && standby.report.phase() == StandbyPhase::Changed {
                let what =
                    format!("the original is off, and the standby has not taken over: {cause}");
                let next =
                    advice!("{}; or start the original with {}", self.forced_failover(), undo);
                return Some(("interrupted", what, next));
            }

            let start = self.remedy(UnplannedFailover);
            let next = match standby.active() {
                None => advice!("start the original with {}, or the standby with {}", undo, start),
                Some(_) => advice!(
                    "start the standby with {}, or the original, without the standby's changes, \
                     with {}",
                    start,
                    undo
                ),
            };
            let what = format!("neither the original nor the standby is running: {cause}");
            return Some(("interrupted", what, next));
        }

        standby.active()?;
        let what = "a failback has begun to replace the original's data, so the original \
                    must stay off";
        let next = advice!(
            "repeat {}, or end the failover with `undo` or `commit`",
            self.remedy(Failback)
        );
        standby.overwritten.map(|_| ("failed-over", what.to_owned(), next))
    }

    /// How a standby that was changed outside Outrider takes over.
    fn forced_failover(&self) -> Advice {
        advice!(
            "to keep the standby's changes, shut it down if it is running, and start it with {}",
            self.remedy(ForcedFailover)
        )
    }

    /// A standby that has taken over, and was then lost or deleted.
    fn missing_standby(&self) -> Option<Problem> {
        let Self { state, standby, now_ms, .. } = *self;
        let active = standby.active()?;
        if state.is_standby_lost(standby) && !is_running(state, active) {
            let what =
                "the VM was failed over, and was then lost with the standby's host".to_owned();
            let next = if is_original_newest(state, self.vm) {
                advice!(
                    "the standby was never backed up, so run {}, which starts the original with \
                     its own data",
                    self.remedy(Undo)
                )
            } else {
                advice!(
                    "run {}, which starts the original with the data of the last backup",
                    self.remedy(Failback)
                )
            };
            return Some(("interrupted", what, next));
        }

        let gone_ms = state.vms.get(active).and_then(|vm| vm.gone_since_ms).unwrap_or(0);
        (is_standby_gone(state, standby) && now_ms.abs_diff(gone_ms) > ABSENCE_GRACE_MS).then(
            || {
                let what = "the VM was failed over, but no host reports the standby now".to_owned();
                let host = &standby.host;
                let next = advice!(
                    "check host {host}; if the standby was deleted, start the original with {}, \
                     and restore the newer data from the standby's recovery points",
                    self.remedy(Undo)
                );
                ("interrupted", what, next)
            },
        )
    }

    fn failed_fencing(&self) -> Option<Problem> {
        let Self { state, vm, standby, .. } = *self;
        let failover = standby.failover.as_ref().filter(|failover| !failover.is_fenced)?;
        let host = super::plan::host_of(state, vm)?;
        let fencing = standby.last_update.as_ref().filter(|result| {
            result.operation() == StandbyOperation::Fencing
                && result.ended_unix_ms >= failover.since_ms
        });

        let what = format!("the original may start with its host: {}", failure_of(fencing)?);
        let next = advice!("turn off the original's automatic start on host {host}");
        Some((if failover.is_permanent { "permanent" } else { "failed-over" }, what, next))
    }

    /// A switch that has shut a side down, and whose next job no host takes. Without a job of its
    /// own, it waits for those of the other VMs that switch with it.
    fn stalled_switch(&self) -> Option<Problem> {
        let Self { state, vm, standby, .. } = *self;
        let operation =
            standby.operation.as_ref().filter(|operation| operation.is_in_downtime())?;
        if is_running(state, standby.active().unwrap_or(vm)) {
            return None;
        }

        let job = if operation.job.is_some() {
            self.stalled_job(operation)?
        } else {
            let all = state.standbys.vms.values().filter_map(|other| other.operation.as_ref());
            all.filter(|peer| peer.id == operation.id).find_map(|peer| self.stalled_job(peer))?
        };

        let (kind, name) = (operation.kind, self.named.quoted());
        let what = format!("no host reports the VM as running, and its {kind} makes no progress");
        let next = advice!(
            "{} says what it waits for; if the original's host is lost, make sure that the VM is \
             off there, and run {}; otherwise cancel each job that `outrider standby show {name}` \
             names until the {kind} has ended, and start a side",
            show_job(job),
            self.remedy(UnplannedFailover)
        );
        Some(("interrupted", what, next))
    }

    /// The job of an operation, if it has waited too long for its host. The restart after a failure
    /// gets less time, because the VM has been off before.
    fn stalled_job(&self, operation: &Operation) -> Option<JobId> {
        let job = self.state.jobs.get(operation.job?)?;
        let is_restart = operation.log.failure.is_some();
        let is_overdue = self.now_ms.abs_diff(job.created_ms) > MAX_STALL_MS
            || is_restart
                && self.now_ms.abs_diff(operation.log.stopped_ms) > MAX_STALL_MS
                && self.now_ms.abs_diff(job.created_ms) > ABSENCE_GRACE_MS;

        (is_overdue && job.lease().is_none() && !job.has_ended()).then_some(job.id)
    }

    /// Why neither side is running, although one should be.
    fn outage_cause(&self) -> Option<String> {
        let Self { state, standby, now_ms, .. } = *self;
        if self.is_interrupted() {
            let failure = failure_of(standby.last_operation.as_ref());
            return failure.or_else(|| Some("a failover or failback has failed".to_owned()));
        }

        let failover = standby.failover.as_ref()?;
        let vm = present(state, standby.active()?).filter(|vm| !vm.state.is_running())?;
        let stopped_ms = failover.stopped_ms.unwrap_or(failover.since_ms);
        (now_ms.abs_diff(stopped_ms) > ABSENCE_GRACE_MS)
            .then(|| format!("the standby has taken over, but its state is now \"{}\"", vm.state))
    }

    /// Whether a failed switch has left both sides off.
    fn is_interrupted(&self) -> bool {
        let Self { state, vm, standby, now_ms, .. } = *self;
        let side = standby.active().unwrap_or(vm);
        if is_running(state, side) {
            return false;
        }

        if let Some(since_ms) = standby.interrupted_ms {
            let gone_ms = state.vms.get(side).map_or(Some(now_ms), |side| side.gone_since_ms);
            return gone_ms.is_none_or(|ms| ms.saturating_sub(since_ms) < INTERRUPTION_WATCH_MS);
        }

        // A switch that ended under 0.4 has left only its result.
        let has_started_nothing = |last: &StandbyResult| {
            let kind = last.operation();
            let is_unplanned =
                matches!(kind, StandbyOperation::UnplannedFailover | StandbyOperation::Undo);
            !last.failure.is_empty()
                && last.started_unix_ms == 0
                && (last.stopped_unix_ms > 0 || is_unplanned)
                && now_ms.abs_diff(last.ended_unix_ms) < INTERRUPTION_WATCH_MS
        };
        standby.last_operation.as_ref().is_some_and(has_started_nothing)
    }

    /// What keeps an idle standby from being updated or started.
    fn copy_problem(&self) -> Option<Problem> {
        let Self { state, vm, standby, .. } = *self;
        let host = &standby.host;
        let detail = &standby.report.detail;
        let is_held = state
            .unusual_change_of(vm)
            .and(super::wanted_point(state, vm, standby))
            .is_some_and(|point| point.id.to_string() == standby.report.point_id);

        Some(match standby.report.phase() {
            StandbyPhase::Changed => (
                "changed",
                format!("the standby is no longer updated, because {detail}"),
                advice!("{}; to discard them, run {}", self.forced_failover(), self.remedy(Resync)),
            ),
            StandbyPhase::Broken => (
                "broken",
                detail.clone(),
                advice!(
                    "correct the problem on host {host}, or have the standby built anew with {}; \
                     add --force if its files are gone",
                    self.remedy(Remove)
                ),
            ),
            _ if state.standby_policy(vm).is_none() => (
                "detached",
                "the VM's group has no standby policy, so the standby is no longer updated".into(),
                advice!("run {}, or `outrider standby enable` for the group", self.remedy(Remove)),
            ),
            _ if super::plan::host_of(state, vm) == Some(host) => (
                "same-host",
                format!("the original is on host {host}, too, so one failure would take both"),
                advice!(
                    "move the original to another host, or have the standby built elsewhere \
                     with {}",
                    self.remedy(Remove)
                ),
            ),
            _ if is_held => (
                "held",
                "Outrider has detected an unusual change of the VM, and has stopped updating the \
                 standby; you can still fail over to its current recovery point"
                    .into(),
                advice!(
                    "if the VM's newest data is sound, run {}",
                    Remedy::ClearChange { vm: self.named.clone(), expected: true }
                ),
            ),
            _ => return self.infection(),
        })
    }

    /// A scan follows its backup, so the standby may have got a point before its finding was known.
    fn infection(&self) -> Option<Problem> {
        let Self { state, vm, standby, .. } = *self;
        let on_standby = state.point_on_standby(standby);

        let what = match on_standby.and_then(|point| state.infection_cause(point)) {
            Some(cause) => format!("the standby's recovery point {}", cause.flaw),
            None => {
                let flaw = state.infection_cause_of_disks(vm)?.flaw;
                format!("the standby is no longer updated, because the VM's data {flaw}")
            }
        };
        let next = "see `outrider scan findings`; fail over with --last-clean, restore the VM and \
                    back it up, or dismiss a false finding";
        Some(("held", what, next.into()))
    }

    fn lag_problem(&self, lag_ms: u64) -> Option<Problem> {
        let Self { state, vm, standby, .. } = *self;
        let is_late = state.standby_policy(vm).is_some_and(|policy| lag_ms > policy.max_lag_ms);
        let what = match failure_of(standby.last_update.as_ref()) {
            Some(failure) => failure,
            None if is_late => {
                "the standby lags behind the backups by more than --max-lag".to_owned()
            }
            None => return None,
        };

        let host = &standby.host;
        let next = advice!("check host {host}, and run {}", self.remedy(Update));
        Some(("lagging", what, next))
    }

    /// The standby holds a suspect point, and no update is going to replace it.
    fn suspect_point(&self) -> Option<Problem> {
        let Self { state, vm, standby, .. } = *self;
        let suspicion = state.suspicion(super::wanted_point(state, vm, standby)?)?;
        let what = format!("the standby's recovery point is suspect: {suspicion}");
        let back_up = Remedy::BackUp { vm: self.named.clone() };
        Some(("lagging", what, advice!("check the VM, and run {}", back_up)))
    }

    /// A failover would bring back what a restore of the original has discarded.
    fn rolled_back_point(&self) -> Option<Problem> {
        let Self { state, vm, standby, .. } = *self;
        state.is_rolled_back(vm, super::wanted_point(state, vm, standby)?).then(|| {
            let next = advice!("run {}", Remedy::BackUp { vm: self.named.clone() });
            ("lagging", super::plan::ROLLED_BACK.to_owned(), next)
        })
    }

    fn failed_start(&self) -> Option<Problem> {
        let why = self.standby.start_failure.as_ref()?;
        let what = format!("the standby did not start in its last failover: {why}");
        Some(("start-failed", what, self.test_again()))
    }

    fn failed_test(&self) -> Option<Problem> {
        Some(("test-failed", failure_of(self.standby.last_test.as_ref())?, self.test_again()))
    }

    fn test_again(&self) -> Advice {
        advice!("correct the problem, and run {}", self.remedy(Test))
    }
}

fn failure_of(result: Option<&StandbyResult>) -> Option<String> {
    let result = result.filter(|result| !result.failure.is_empty())?;
    Some(format!("the {} failed {}", result.operation(), result.failure))
}
