//! Judges one VM: first whether it is backed up as its group asks, then whether its newest recovery
//! point can be restored.

mod guests;
mod instances;
mod lateness;
mod moves;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use outrider_api::{Advice, Remedy, RemedyOperation, RemedyVm, advice};
use outrider_postgres::WalArchive;
use outrider_proto::ids::{GroupId, VmGuid, VmKey, VmRole};
use outrider_state::State;
use outrider_state::conditions::Obligation;
use outrider_state::groups::Group;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::inventory::arguments::VmArguments;
use outrider_state::inventory::guests::Guest;
use outrider_state::inventory::vms::{BackupBlocker, Vm};
use outrider_state::jobs::{Job, JobEnd, JobStage};
use outrider_state::points::{Point, order};
use outrider_state::standby::Standby;

use super::obligation::ScheduledWorkload;
use super::recovery::{NewestCopies, Objective};
use super::restored::RestoredVms;
use super::{Condition, Finding, MAX_CLOCK_SKEW_MS, Protection, flaws};
use crate::alarm::AlarmCode;
use crate::remedies::{inherit, show_job, vm_by_id, vm_by_name};
use crate::schedule::backup_window::BackupWindows;
use crate::schedule::timing::span;

/// How long a restored copy that no schedule covers is neutral.
const RESTORED_GRACE_MS: u64 = 24 * 3_600_000;

/// What is needed to judge one VM after another.
pub(super) struct ProtectionEvaluator<'s> {
    state: &'s State,
    outage: &'s [String],
    pub(super) silent_hosts: &'s [String],
    now_ms: u64,
    roster: MembershipIndex<'s>,
    gates: BackupWindows<'s>,
    /// The former group of each VM that dropped out, and when it did.
    dropouts: BTreeMap<&'s VmKey, (&'s Group, u64)>,
    restored: OnceCell<RestoredVms<'s>>,
    /// The instances that have passed their history on.
    former_instances: OnceCell<BTreeMap<VmGuid, Vec<&'s VmKey>>>,
    copies: NewestCopies<'s>,
    arguments: Rc<VmArguments<'s>>,
    /// The guest that runs in each VM, with its name.
    guests: BTreeMap<&'s VmKey, (&'s str, &'s Guest)>,
}

/// A VM, with what its history says.
struct Subject<'s> {
    key: &'s VmKey,
    vm: &'s Vm,
    group: Option<(GroupId, &'s Group)>,
    /// The newest usable recovery point, and when it was taken; Unix milliseconds.
    newest: Option<(&'s Point, u64)>,
    /// When the newest point was taken, if it is damaged; Unix milliseconds.
    damaged_ms: Option<u64>,
    /// Whether a clock that was ahead took all recovery points of the VM.
    undated: bool,
    /// The host that could have forged the newest points.
    distrusted: Option<&'s str>,
    database: Option<WalArchive>,
    obligation: Obligation,
    arguments: Rc<VmArguments<'s>>,
}

impl Subject<'_> {
    fn newest_ms(&self) -> Option<u64> {
        self.newest.map(|(_, taken_ms)| taken_ms)
    }

    /// The VM as an argument of a command.
    fn argument(&self) -> RemedyVm {
        vm_by_name(&self.arguments, self.key)
    }

    fn back_up(&self) -> Advice {
        if self.vm.traits.is_pushed {
            return "check the program that sends this stream to its agent".into();
        }
        advice!("run {}", Remedy::BackUp { vm: self.argument() })
    }
}

impl<'s> ProtectionEvaluator<'s> {
    pub(super) fn new(state: &'s State, outage: &'s [String], now_ms: u64) -> Self {
        let dropouts = state.dropouts().into_iter();
        Self {
            state,
            outage,
            silent_hosts: &[],
            now_ms,
            roster: MembershipIndex::of(state),
            gates: BackupWindows::new(state),
            dropouts: dropouts.map(|(key, (_, group), at_ms)| (key, (group, at_ms))).collect(),
            restored: OnceCell::new(),
            former_instances: OnceCell::new(),
            copies: NewestCopies::of(state, now_ms),
            arguments: Rc::new(VmArguments::of(state)),
            guests: state
                .guests
                .iter()
                .filter_map(|(name, it)| Some((it.vm.as_ref()?, (name.as_str(), it))))
                .collect(),
        }
    }

    pub(super) fn protection(&self, key: &'s VmKey, vm: &'s Vm) -> Protection {
        let subject = self.subject(key, vm);
        let mut first = self.backups(&subject);
        if first.alarm.is_none()
            && matches!(first.condition, Condition::Never | Condition::Ungrouped)
        {
            first = self.restored(&subject, first);
        }
        let mut others = match first.condition {
            Condition::Gone | Condition::Off | Condition::Copy => Vec::new(),
            _ => self.restorability(&subject),
        };
        let is_up_to_date = self.is_up_to_date(&subject, &first, &others);
        if matches!(first.condition, Condition::Protected | Condition::OnDemand)
            && !others.is_empty()
        {
            let worst = others.remove(0);
            others.push(std::mem::replace(&mut first, worst));
        }
        others.extend(self.beside_successor(&subject, first.condition));
        if first.condition.needs_backups()
            && !matches!(first.condition, Condition::Gone | Condition::Off)
            && let Some(infected) = flaws::infected(self.state, key, &vm.name)
        {
            others.insert(0, std::mem::replace(&mut first, infected));
        }
        others.retain(|other| other.alarm.is_some());
        let Finding { condition, why, failure, next, alarm } = first;
        let (group, newest_ms) = (subject.group.map(|(id, _)| id), subject.newest_ms());
        let mut recovery = self.copies.status(self.state, key, self.now_ms);
        if newest_ms.is_none() && subject.damaged_ms.is_some() {
            // Nothing is left of what was restored.
            recovery.restored_ms = None;
        }
        let kind = self.state.kind_of(key);
        let mut obligation = subject.obligation;
        obligation.run.take_if(|_| condition == Condition::Copy);
        let mut protection = Protection {
            kind,
            condition,
            group,
            newest_ms,
            recovery,
            why,
            failure,
            next,
            alarm,
            obligation,
            is_up_to_date,
            others,
        };
        if let Some(database) = &subject.database {
            let windows = [database.windows(""), self.state.offsite_windows(key)].concat();
            protection.add_windows(windows, self.now_ms);
        }
        if let Some((_, group)) =
            subject.group.filter(|_| condition.needs_backups() && condition != Condition::Gone)
        {
            self.check_objectives(&mut protection, group, vm.first_seen_ms.max(group.created_ms));
        }
        protection
    }

    fn check_objectives(&self, vm: &mut Protection, group: &Group, since_ms: u64) {
        let objectives = vm.kind.profile().objectives.iter();
        let missed = objectives
            .filter_map(|&fact| Some((fact, vm.shortfall(fact, group, since_ms, self.now_ms)?)));
        let (missed, (why, next)): (Vec<_>, (Vec<_>, Vec<_>)) = missed.unzip();
        if !missed.is_empty() {
            let why = format!(
                "misses a recovery objective of group {:?}: {}",
                group.name,
                why.join("; ")
            );
            vm.others.push(
                Finding::new(vm.condition, why, Advice::join(next))
                    .alarm(AlarmCode::ObjectiveMissed),
            );
        }
        vm.is_up_to_date &= !missed.contains(&Objective::Point);
        vm.recovery.missed = missed;
    }

    /// A copy beside its original is neutral until it has missed a run, so that trying a restore costs no
    /// green. A VM that takes the place of a lost one needs a backup at once.
    fn restored(&self, subject: &Subject<'s>, otherwise: Finding) -> Finding {
        let restored = self.restored.get_or_init(|| RestoredVms::of(self.state));
        let original = restored
            .original(subject.key, subject.vm)
            .filter(|key| *key != subject.key && subject.newest.is_none());
        let Some(original) = original else { return otherwise };
        let next_run_ms = subject.group.and_then(|(_, group)| group.next_run_ms);
        let is_recent = self.now_ms.saturating_sub(subject.vm.first_seen_ms) < RESTORED_GRACE_MS;
        let present = self.state.vms.get(original).filter(|vm| vm.gone_since_ms.is_none());
        let Some(Vm { name, .. }) = present.filter(|_| next_run_ms.is_some() || is_recent) else {
            return Finding {
                why: format!("was created by a restore, and {}", otherwise.why),
                ..otherwise
            };
        };
        let outlook = match next_run_ms {
            Some(next) => format!("its first run is due {}", self.ahead(next)),
            None => "no schedule covers it".to_owned(),
        };
        Finding::new(
            Condition::Restored,
            format!("is a restored copy of {name:?}; {outlook}"),
            otherwise.next,
        )
    }

    fn subject(&self, key: &'s VmKey, vm: &'s Vm) -> Subject<'s> {
        let group = self.roster.group_of(key, vm);
        let mut subject = Subject {
            key,
            vm,
            group,
            newest: None,
            damaged_ms: None,
            undated: false,
            distrusted: None,
            arguments: Rc::clone(&self.arguments),
            database: self.state.log_key(key).map(|log| self.state.database(&log)),
            obligation: Obligation::default(),
        };
        let history = self.state.history(key);
        let times = order::taken_by(&history);
        for (point, taken) in history.into_iter().zip(times).rev() {
            if self.state.missing(&point.id) > 0 {
                subject.damaged_ms = subject.damaged_ms.or(Some(taken));
            } else if let Some(incident) = self.state.incident_of(point) {
                subject.distrusted = Some(incident.host.as_str());
            } else if taken > self.now_ms + MAX_CLOCK_SKEW_MS {
                subject.undated = true;
            } else {
                (subject.newest, subject.undated) = (Some((point, taken)), false);
                break;
            }
        }

        let (committed_ms, newest_ms) =
            subject.newest.map_or((0, 0), |(point, taken_ms)| (point.committed_ms, taken_ms));
        let group = group.or_else(|| self.group_of_twin(key, vm));
        let workload =
            ScheduledWorkload { state: self.state, key, vm, group, newest_ms, committed_ms };
        subject.obligation = workload.obligation(self.now_ms);
        subject.obligation.run.take_if(|_| self.is_owed_elsewhere(key, vm));
        subject
    }

    /// What speaks against a restore of the newest point, the worst first.
    fn restorability(&self, subject: &Subject<'_>) -> Vec<Finding> {
        let Subject { key, group, .. } = *subject;
        let Some((point, _)) = subject.newest else { return Vec::new() };
        let strict = group.map(|(_, group)| group).filter(|group| {
            !group.own_policies.get(key).unwrap_or(&group.policy).accept_incomplete
        });
        let accept = strict.map(|group| {
            move || Remedy::AcceptIncomplete { group: group.name.clone(), vm: subject.argument() }
        });
        let all = [
            flaws::unavailable(self.state, self.outage),
            flaws::failed_test(self.state, key, point, self.now_ms),
            flaws::mismatched(self.state, point, || subject.back_up()),
            flaws::incomplete(point, self.missing_disks(subject, point), accept),
            flaws::unsaved_tpm_keys(self.state, key),
            super::wal::never_archived(self.state, point, accept),
            super::wal::without_agent(self.state, key, self.silent_hosts),
            super::wal::stopped(self.state, key),
            subject.database.as_ref().and_then(|archive| {
                super::wal::fault(archive, point, subject.back_up(), self.now_ms)
            }),
        ];
        all.into_iter().flatten().collect()
    }

    /// Whether the VM is backed up as often as its group asks.
    fn backups(&self, subject: &Subject<'_>) -> Finding {
        let Subject { key, vm, .. } = *subject;
        if let Some(found) = self.failed_rollback(key) {
            return found;
        }
        if let Some(since_ms) = vm.gone_since_ms {
            return self.absent(subject, since_ms);
        }
        if let Some(found) = self.superseded(subject) {
            return found;
        }
        if let Some(BackupBlocker { cause, remedy }) = vm.backup_blocker() {
            // The text is stored with the VM. That of a clone proposes to inherit from its original.
            let original = vm.traits.images.clone_of.map(|guid| VmKey { guid, ..key.clone() });
            let remedies = Vec::from_iter(original.map(|from| inherit(self.state, key, &from)));
            let next = Advice { text: remedy.to_owned(), remedies };
            return Finding::new(Condition::Failing, format!("cannot be backed up: {cause}"), next)
                .alarm_if(vm.is_clone || subject.group.is_some(), AlarmCode::BackupFailing);
        }
        if let Some(found) = self.running_duplicate(subject) {
            return found;
        }
        if let Some(why) = copy(key, vm, subject.group.is_some()) {
            return Finding::new(Condition::Copy, why, "");
        }
        if let Some(found) = self.dropped_out(subject) {
            return found;
        }
        let Some((_, group)) = subject.group else {
            return self
                .acting_copy(subject)
                .or_else(|| self.moved_out_of_group(subject))
                .unwrap_or_else(|| self.ungrouped(subject));
        };
        if let Some(paused) = &group.paused {
            let why = format!(
                "is not backed up: {} paused its group {:?} {}; {}",
                paused.by,
                group.name,
                self.ago(paused.since_ms),
                self.newest(subject)
            );
            let next = advice!("resume it: {}", Remedy::ResumeGroup { group: group.name.clone() });
            return Finding::new(Condition::Paused, why, next)
                .alarm_if(self.has_skipped_too_many(subject), AlarmCode::BackupStopped);
        }
        if let Some(paused) = &vm.paused {
            let (by, since) = (&paused.by, self.ago(paused.since_ms));
            let why = format!("is not backed up: {by} paused it {since}; {}", self.newest(subject));
            let next = advice!("resume it: {}", Remedy::ResumeVm { vm: subject.argument() });
            return Finding::new(Condition::Paused, why, next)
                .alarm_if(self.has_skipped_too_many(subject), AlarmCode::BackupStopped);
        }
        if let Some((failed, ended_ms)) = self.failure(key) {
            let failure = crate::job_messages::readable(failed, &failed.message);
            let (ago, newest) = (self.ago(ended_ms), self.newest(subject));
            let why = format!("failed to be backed up {ago}, and {newest}: {failure}");
            let next = advice!("{} has the details", show_job(failed.id));
            let finding = Finding::new(Condition::Failing, why, next);
            return Finding { failure, ..finding }.alarm(AlarmCode::BackupFailing);
        }
        self.by_age(subject, group)
    }

    fn absent(&self, subject: &Subject<'_>, since_ms: u64) -> Finding {
        if let Some(found) = self.moved_away(subject) {
            return found;
        }

        let key = subject.key;
        let moved = self.advice_to_inherit(key);
        let (passed, newest) = (span(self.now_ms.saturating_sub(since_ms)), self.newest(subject));
        let is_missed = self.has_skipped_too_many(subject);
        if let Some((job, _)) = self.replacing_job(key) {
            let why = format!("is being replaced by a restore; {newest}");
            let next = advice!("{} says what the restore waits for", show_job(job.id));
            return Finding::new(Condition::Gone, why, next)
                .alarm_if(is_missed, AlarmCode::BackupStopped);
        }
        if self.state.is_off(subject.vm) {
            let why = format!(
                "has been off for {passed}, or was deleted: QEMU hosts back VMs up only while they run; {newest}"
            );
            let next = moved.unwrap_or_else(|| {
                let forget = Remedy::ForgetVm { vm: vm_by_id(self.state, key) };
                advice!("start it, or run {} if it was deleted or is to stay off", forget)
            });
            return Finding::new(Condition::Off, why, next)
                .alarm_if(is_missed, AlarmCode::BackupStopped);
        }

        let vm = subject.argument();
        let forget = advice!("run {} to take it off the list", Remedy::ForgetVm { vm: vm.clone() });
        if self.state.is_restored_copy(key) && self.state.points.of(key).next().is_none() {
            return Finding::new(
                Condition::Restored,
                "was a restored copy, and is deleted",
                forget,
            );
        }

        let power_on = key.profile().has_definition;
        let restore = advice!("restore it with {}", Remedy::Restore { vm: vm.clone(), power_on });
        let next = match (moved, subject.newest) {
            (Some(moved), _) => moved,
            _ if self.state.standbys.vms.get(key).is_some_and(Standby::is_ready) => advice!(
                "start its standby with {}, {}, or {}",
                Remedy::OperateStandby { vm, operation: RemedyOperation::UnplannedFailover },
                restore,
                forget
            ),
            (None, Some(_)) => advice!("{}, or {}", restore, forget),
            (None, None) => forget,
        };
        Finding::new(Condition::Gone, format!("has been on no host for {passed}; {newest}"), next)
            .alarm_if(is_missed && subject.newest.is_some(), AlarmCode::BackupStopped)
    }

    fn dropped_out(&self, subject: &Subject<'_>) -> Option<Finding> {
        let (former, at_ms) = self.dropouts.get(subject.key)?;
        let (condition, place) = match subject.group {
            Some((_, group)) => {
                (Condition::OnDemand, format!("its new group {:?} has no schedule", group.name))
            }
            None => (Condition::Ungrouped, "no other group has it".to_owned()),
        };
        let why = format!(
            "dropped out of protection group {:?} {}, when its name, labels, host, role or folder changed, and {place}; {}",
            former.name,
            self.ago(*at_ms),
            self.newest(subject)
        );
        let (group, vm) = (former.name.clone(), subject.argument());
        let next = advice!(
            "add it again with {}, or confirm that it has left with {}",
            Remedy::AddToGroup { group: Some(group.clone()), vm: vm.clone() },
            Remedy::LeaveGroup { group, vm }
        );
        Some(Finding::new(condition, why, next).alarm(AlarmCode::BackupMissing))
    }

    fn ungrouped(&self, subject: &Subject<'_>) -> Finding {
        let why = format!("is in no protection group; {}", self.newest(subject));
        let add = Remedy::AddToGroup { group: None, vm: subject.argument() };
        let next = advice!("add it to a group: {}", add);

        Finding::new(Condition::Ungrouped, why, next)
    }

    /// The last backup of a VM and its end, if it failed.
    fn failure(&self, key: &VmKey) -> Option<(&Job, u64)> {
        let last = self.state.jobs.last_backup(key)?;
        match last.stage {
            JobStage::Ended { end: JobEnd::Failed, at_ms } => Some((last, at_ms)),
            _ => None,
        }
    }

    fn newest(&self, subject: &Subject<'_>) -> String {
        match subject.newest_ms() {
            Some(taken) => format!("its newest recovery point was taken {}", self.ago(taken)),
            None if subject.damaged_ms.is_some() => {
                "none of its recovery points is intact".to_owned()
            }
            None if subject.distrusted.is_some() => {
                "all its recovery points are suspect".to_owned()
            }
            None => "it has no recovery point".to_owned(),
        }
    }

    fn ago(&self, at_ms: u64) -> String {
        format!("{} ago", span(self.now_ms.saturating_sub(at_ms)))
    }

    fn ahead(&self, at_ms: u64) -> String {
        match at_ms.checked_sub(self.now_ms) {
            Some(left) if left > 0 => format!("in {}", span(left)),
            _ => "now".to_owned(),
        }
    }
}

/// Why a VM is not expected to have backups of its own.
fn copy(key: &VmKey, vm: &Vm, grouped: bool) -> Option<&'static str> {
    match key.role {
        VmRole::TestReplica => Some("is a test failover, which is never backed up"),
        VmRole::Replica if !grouped => Some("is the receiving side of a replication"),
        _ if vm.duplicate => Some("has the identity of a VM in another realm and is not backed up"),
        _ => None,
    }
}
