//! Judges a VM by its group's schedule: which run it has missed, if any.

use outrider_api::{Advice, Remedy, RemedySetting, advice};
use outrider_proto::ids::VmKey;
use outrider_state::conditions::Obligation;
use outrider_state::groups::Group;
use outrider_state::jobs::Work;

use super::{ProtectionEvaluator, Subject};
use crate::alarm::AlarmCode;
use crate::protection::damage::advice_to_repair;
use crate::protection::{Condition, Finding, MAX_GRACE_MS};
use crate::remedies::show_job;

/// A VM that is paused, off or gone is an alarm when it has missed this many runs, or when the
/// first run that it missed is this long ago.
const MAX_SKIPPED_RUNS: u64 = 3;
const MAX_SKIPPED_MS: u64 = 3 * 24 * 3_600_000;

impl ProtectionEvaluator<'_> {
    /// Judges a VM of a running group by the age of its newest usable point.
    pub(super) fn by_age(&self, subject: &Subject<'_>, group: &Group) -> Finding {
        let (key, newest_ms) = (subject.key, subject.newest_ms());
        let missed = self.missed(subject).filter(|_| group.policy.every_ms > 0);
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
                advice_to_repair(self.state, key, None, &self.arguments),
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
            (None, _) => self.never(subject, group, missed),
            (Some(_), Some(due)) => {
                let why = format!(
                    "is late: it has missed the run that was due {}, and {}",
                    self.ago(due),
                    self.newest(subject)
                );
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
        let (lack, ordinal) = if self.was_backed_up(subject.key) {
            ("has no recovery point left", "next")
        } else {
            ("was never backed up", "first")
        };

        let active = self.state.jobs.active(subject.key);
        let active = active.filter(|job| matches!(job.work, Work::Backup { .. }));
        // A backup that was stopped when its backup window closed has had its chance.
        let new = active.filter(|job| job.attempts.iter().all(|a| a.end.is_empty()));
        if let Some(closed) = new.and_then(|job| self.gates.holds(job, self.now_ms)) {
            let begins = self.ahead(closed.opens_ms);
            let why = format!("{lack}; its backup window for that opens {begins}");
            return Finding::new(
                Condition::Never,
                why,
                advice!("{} to begin now", subject.back_up()),
            );
        }
        if let Some(due) = missed {
            // The backup window that it waited for began recently.
            let earlier_ms = self.now_ms.saturating_sub(MAX_GRACE_MS);
            let waited = new.is_some_and(|job| self.gates.outside(job, earlier_ms).is_some());
            let why = format!("{lack}, though a run was due {}", self.ago(due));
            return Finding::new(Condition::Never, why, self.look_at(subject))
                .alarm_if(!waited, AlarmCode::BackupMissing);
        }
        let cause = match (active, group.next_run_ms) {
            (Some(job), _) if job.message.is_empty() => {
                format!("its {ordinal} backup is under way")
            }
            (Some(job), _) => format!("its {ordinal} backup is being retried: {}", job.message),
            (None, Some(next)) => format!("its {ordinal} run is due {}", self.ahead(next)),
            (None, None) => format!("its group {:?} runs only when asked", group.name),
        };
        Finding::new(Condition::Never, format!("{lack}; {cause}"), self.look_at(subject))
    }

    /// By its jobs, and by the sums of those that were removed.
    fn was_backed_up(&self, vm: &VmKey) -> bool {
        let mut jobs = self.state.jobs.newest_first(Some(&[vm.clone()].into()));

        self.state.statistics.get(vm).is_some_and(|sums| sums.ever.succeeded > 0)
            || jobs.any(|job| matches!(job.work, Work::Backup { .. }) && job.committed.is_some())
    }

    /// When the first run was due that has had its time, and has made no recovery point.
    fn missed(&self, subject: &Subject<'_>) -> Option<u64> {
        subject.obligation.run.filter(|run| run.late_ms <= self.now_ms).map(|run| run.due_ms)
    }

    /// Whether the VM has all the backups that it owes. `flaws` are those of its newest point.
    pub(super) fn is_up_to_date(
        &self,
        subject: &Subject<'_>,
        backups: &Finding,
        flaws: &[Finding],
    ) -> bool {
        let has_missed_run = match backups.condition {
            Condition::Late | Condition::Damaged => true,
            // A first backup may wait for a backup window of its own.
            Condition::Never => backups.alarm.is_some(),
            _ => self.missed(subject).is_some(),
        };
        !has_missed_run && flaws.iter().all(|flaw| flaw.condition == Condition::Unavailable)
    }

    /// Whether a VM that is not backed up for a plain reason has been so for too long.
    pub(super) fn has_skipped_too_many(&self, subject: &Subject<'_>) -> bool {
        let Obligation { schedule: Some(_), run: Some(run), .. } = subject.obligation else {
            return false;
        };
        let further_ms = run.interval_ms.saturating_mul(MAX_SKIPPED_RUNS - 1).min(MAX_SKIPPED_MS);
        self.now_ms > run.late_ms.saturating_add(further_ms)
    }

    /// Tells the operator where to see why nothing happens.
    fn look_at(&self, subject: &Subject<'_>) -> Advice {
        let Some(job) = self.state.jobs.active(subject.key) else { return subject.back_up() };

        match job.group.and_then(|id| self.state.groups.get(&id)) {
            Some(group) if self.gates.has_stopped(job) => advice!(
                "its backup did not fit into the backup window, and reads the disks anew in each \
                 one: lengthen the window, or let it run to its end with {}",
                Remedy::EditGroup {
                    group: group.name.clone(),
                    only_for: None,
                    setting: RemedySetting::StopAtEnd,
                }
            ),
            _ => advice!("{} shows what it waits for", show_job(job.id)),
        }
    }
}
