//! Finds backups that wait for something that will not come, and are cancelled.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use outrider_proto::error_code::VM_UNAVAILABLE;
use outrider_proto::ids::{GroupId, VmKey};
use outrider_state::State;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::jobs::{Job, RestorePurpose, Work};

use super::MAX_MIGRATION_GAP_MS;
use super::backup_window::BackupWindows;

pub(super) struct SkipRules<'s> {
    state: &'s State,
    now_ms: u64,
    gates: BackupWindows<'s>,
    roster: OnceCell<MembershipIndex<'s>>,
    replaced_vms: OnceCell<BTreeSet<&'s VmKey>>,
}

impl<'s> SkipRules<'s> {
    pub(super) fn new(state: &'s State, now_ms: u64) -> Self {
        Self {
            state,
            now_ms,
            gates: BackupWindows::new(state),
            roster: OnceCell::new(),
            replaced_vms: OnceCell::new(),
        }
    }

    /// Why an unfinished job is to be cancelled, with the error code if the reason has one.
    pub(super) fn why(&self, job: &Job) -> Option<(String, Option<&'static str>)> {
        let without_vm = self.without_vm(job).map(|why| (why, Some(VM_UNAVAILABLE.code)));
        without_vm.or_else(|| {
            Some((self.displaced(job).or_else(|| self.unwanted(job))?.to_owned(), None))
        })
    }

    /// A backup that was queued after a restore with `--replace`, which occupies only the VM of its
    /// recovery point.
    fn displaced(&self, job: &Job) -> Option<&'static str> {
        if !job.attempts.is_empty() || job.is_urgent || !matches!(job.work, Work::Backup { .. }) {
            return None;
        }

        let replaced_vms = self.replaced_vms.get_or_init(|| {
            let replaced_vm = |job: &'s Job| {
                let Work::Restore(restore) = &job.work else { return None };
                let Some(RestorePurpose::Replace(vm)) = &restore.options.purpose else {
                    return None;
                };
                restore.leaves_vm().then_some(vm)
            };
            self.state.jobs.restores().filter_map(replaced_vm).collect()
        });
        replaced_vms.contains(&job.vm).then_some("the fabric: a restore replaces its VM")
    }

    /// A backup that has not started, and whose VM has been on no host for longer than a move takes.
    fn without_vm(&self, job: &Job) -> Option<String> {
        if !job.attempts.is_empty() || !matches!(job.work, Work::Backup { .. }) {
            return None;
        }
        let vm = self.state.vms.get(&job.vm)?;
        let passed = self.now_ms.saturating_sub(vm.gone_since_ms?);
        let what = if self.state.is_off(vm) { "is off" } else { "is on no host" };
        (passed >= MAX_MIGRATION_GAP_MS)
            .then(|| format!("the fabric: VM {:?} {what}; start it and back it up then", vm.name))
    }

    /// A scheduled backup that waits, and whose group was paused or deleted or has lost the VM.
    /// Without its group, a job would have no backup window and start at once.
    fn unwanted(&self, job: &Job) -> Option<&'static str> {
        if !job.scheduled || job.lease().is_some() || job.committed.is_some() {
            return None;
        }
        let why = match job.group.and_then(|id| Some((id, self.state.groups.get(&id)?))) {
            None => "the fabric: its group was deleted",
            Some(_) if self.gates.holds(job, self.now_ms).is_none() => return None,
            Some((_, group)) if group.paused.is_some() => "the fabric: its group is paused",
            Some(_) if self.state.vms.get(&job.vm).is_some_and(|vm| vm.paused.is_some()) => {
                "the fabric: its VM is paused"
            }
            Some((id, _)) if self.has_left(id, &job.vm) => "the fabric: its VM has left the group",
            Some(_) => return None,
        };
        self.state.open_cleanup_tasks(&job.vm).next().is_none().then_some(why)
    }

    fn has_left(&self, group: GroupId, key: &VmKey) -> bool {
        let roster = self.roster.get_or_init(|| MembershipIndex::of(self.state));
        // A VM that is on no host now may be moving, and its host may decide on its group.
        let vm =
            self.state.vms.get(key).filter(|vm| vm.host.is_some() && vm.gone_since_ms.is_none());
        vm.is_some_and(|vm| roster.group_of(key, vm).is_none_or(|(now, _)| now != group))
    }
}
