//! Judges a VM by its group's schedule: which run it has missed, if any.

use outrider_state::groups::Group;
use outrider_state::jobs::Work;

use super::{ProtectionEvaluator, Subject};
use crate::alarm::AlarmCode;
use crate::protection::{Condition, Finding, MAX_GRACE_MS, grace_ms};
use crate::schedule::timing::{self, span};

/// A VM that is paused, off or gone is an alarm when it has missed this many runs, or when the
/// first run that it missed is this long ago.
const MAX_SKIPPED_RUNS: u64 = 3;
const MAX_SKIPPED_MS: u64 = 3 * 24 * 3_600_000;
/// A verdict that is recorded so soon after a commit may have been made before it.
const MAX_VERDICT_DELAY_MS: u64 = 60_000;

impl ProtectionEvaluator<'_> {
    /// A blackout or backup window that is set afterwards does not excuse a run that was missed.
    fn late_since(&self, subject: &Subject<'_>, group: &Group) -> Option<u64> {
        group.schedule.as_ref().filter(|it| !it.blackouts.is_empty() || !it.window.is_empty())?;
        let after_ms = subject.newest?.0.committed_ms + MAX_VERDICT_DELAY_MS;
        let recorded = self.state.conditions.vms.get(subject.key)?.iter();
        let late = recorded.filter(|(_, verdict)| verdict.condition == Condition::Late.as_str());
        late.map(|(at_ms, _)| *at_ms).find(|at_ms| (after_ms..=self.now_ms).contains(at_ms))
    }

    /// Judges a VM of a running group by the age of its newest usable point.
    pub(super) fn by_age(&self, subject: &Subject<'_>, group: &Group) -> Finding {
        let (key, newest_ms) = (subject.key, subject.newest_ms());
        // A new group owes no earlier run, as long as the VM meets the schedule of its former one.
        let former = subject.newest.and_then(|(point, _)| self.state.groups.get(&point.group?));
        let is_met = |it: &Group| it.policy.every_ms > 0 && self.missed(subject, it).is_none();
        let missed = self
            .missed(subject, group)
            .filter(|due| *due > group.created_ms || !former.is_some_and(is_met));
        let needs_point = newest_ms.is_none() || missed.is_some();
        if let Some(taken) = subject.damaged_ms.filter(|_| needs_point) {
            // `alarms::damage` raises the alarm about damaged points.
            let why = format!(
                "has a damaged recovery point, taken {}: a part of it is lost on all storage \
                 nodes; {}",
                self.ago(taken),
                match newest_ms {
                    Some(taken) => format!("the newest intact one was taken {}", self.ago(taken)),
                    None => self.newest(subject),
                }
            );
            return Finding::new(
                Condition::Damaged,
                why,
                self.state.remedy_among(key, None, &self.arguments),
            );
        }
        if let Some(host) = subject.distrusted.filter(|_| needs_point) {
            let why =
                format!("has no recent recovery point that is safe from distrusted host {host}");
            return Finding::new(Condition::Late, why, self.look_at(subject))
                .alarm(AlarmCode::BackupLate);
        }
        if subject.undated {
            let why =
                "has only recovery points of unknown age: a clock was ahead when they were taken";
            return Finding::new(Condition::Late, why, subject.back_up())
                .alarm_if(missed.is_some(), AlarmCode::BackupLate);
        }
        match (newest_ms, missed) {
            (None, _) => self.never(
                subject,
                group,
                missed.filter(|due| *due > subject.waits_since_ms(group)),
            ),
            (Some(_), Some(due)) => {
                // This also holds if the group is younger than that.
                let (newest, age) = (self.newest(subject), span(self.now_ms.saturating_sub(due)));
                let why =
                    format!("is late: {newest}, and its schedule asks for one of the last {age}");
                Finding::new(Condition::Late, why, self.look_at(subject))
                    .alarm(AlarmCode::BackupLate)
            }
            (Some(_), None) if group.policy.every_ms == 0 => {
                let why = format!("is backed up only when asked; {}", self.newest(subject));
                Finding::new(Condition::OnDemand, why, "")
            }
            (Some(_), None) => Finding::new(Condition::Protected, "", ""),
        }
    }

    /// A VM without a recovery point. `missed`: a run that should have made one.
    fn never(&self, subject: &Subject<'_>, group: &Group, missed: Option<u64>) -> Finding {
        let active = self.state.jobs.active(subject.key);
        let active = active.filter(|job| matches!(job.work, Work::Backup { .. }));
        // A backup that was stopped when its backup window closed has had its chance.
        let new = active.filter(|job| job.attempts.iter().all(|a| a.end.is_empty()));
        if let Some(closed) = new.and_then(|job| self.gates.holds(job, self.now_ms)) {
            let begins = self.ahead(closed.opens_ms);
            let why = format!("was never backed up; its backup window for that opens {begins}");
            return Finding::new(
                Condition::Never,
                why,
                format!("{} to begin now", subject.back_up()),
            );
        }
        if let Some(due) = missed {
            // The backup window that it waited for began recently.
            let earlier_ms = self.now_ms.saturating_sub(MAX_GRACE_MS);
            let waited = new.is_some_and(|job| self.gates.outside(job, earlier_ms).is_some());
            let why = format!("was never backed up, though a run was due {}", self.ago(due));
            return Finding::new(Condition::Never, why, self.look_at(subject))
                .alarm_if(!waited, AlarmCode::BackupMissing);
        }
        let cause = match (active, group.next_run_ms) {
            (Some(job), _) if job.message.is_empty() => "its first backup is under way".to_owned(),
            (Some(job), _) => format!("its first backup is being retried: {}", job.message),
            (None, Some(next)) => format!("its first run is due {}", self.ahead(next)),
            (None, None) => format!("its group {:?} runs only when asked", group.name),
        };
        Finding::new(
            Condition::Never,
            format!("was never backed up; {cause}"),
            self.look_at(subject),
        )
    }

    /// A run that had enough time to create a recovery point, half of the time to the next run, and
    /// that is newer than the VM's newest point.
    fn missed(&self, subject: &Subject<'_>, group: &Group) -> Option<u64> {
        let every = group.policy.every_ms;
        if every == 0 {
            return None;
        }
        let scheduled = timing::last_run(group, self.now_ms).and_then(|last| {
            let gap = timing::next_run(group, last).map(|next| next.saturating_sub(last));
            timing::last_run(group, self.now_ms.checked_sub(grace_ms(gap.unwrap_or(every)))?)
        });
        let scheduled =
            scheduled.filter(|due| subject.newest_ms().is_none_or(|taken| taken < *due));
        // A schedule that is changed again and again never has a run due. The age of the point
        // shows that all the same.
        scheduled.or_else(|| self.late_since(subject, group)).or_else(|| {
            let since_ms = subject.waits_since_ms(group);
            let latest_ms = self.now_ms.checked_sub(grace_ms(every))?;
            let is_old = since_ms.saturating_add(every) <= latest_ms;
            let due = is_old.then(|| timing::backdated_run(group, since_ms))??;
            (due <= latest_ms).then_some(due)
        })
    }

    /// Whether a VM that is not backed up for a plain reason has been so for too long.
    pub(super) fn has_skipped_too_many(&self, subject: &Subject<'_>) -> bool {
        let Some((_, group)) = subject.group else { return false };
        let every = group.policy.every_ms;
        let limit =
            every.saturating_mul(MAX_SKIPPED_RUNS).min(every.saturating_add(MAX_SKIPPED_MS));
        let passed = self.now_ms.saturating_sub(subject.waits_since_ms(group));
        every > 0 && passed > limit.saturating_add(grace_ms(every))
    }

    /// Tells the operator where to see why nothing happens.
    fn look_at(&self, subject: &Subject<'_>) -> String {
        match self.state.jobs.active(subject.key) {
            Some(job) => format!("`outrider job show {}` shows what it waits for", job.id),
            None => subject.back_up(),
        }
    }
}
