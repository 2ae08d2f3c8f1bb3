//! Judges both sides of a move between realms, while the history has not followed the VM.

use std::collections::BTreeMap;

use outrider_api::{Advice, Remedy, advice};
use outrider_proto::ids::{GroupId, VmKey, VmRole};
use outrider_state::groups::Group;
use outrider_state::inventory::vms::Vm;

use super::{ProtectionEvaluator, Subject};
use crate::alarm::AlarmCode;
use crate::protection::{Condition, Finding};
use crate::remedies::{inherit, vm_by_id};

impl<'s> ProtectionEvaluator<'s> {
    /// A VM that is gone, and whose points wait for an operator's word that it has moved.
    pub(super) fn moved_away(&self, subject: &Subject<'_>) -> Option<Finding> {
        let Subject { key, vm, .. } = *subject;

        let why = if let Some(realm) = &vm.relocated_to {
            format!(
                "has moved to {realm:?}, where a VM with its id and its disks has taken its place \
                 in the group; its earlier recovery points do not expire until you confirm that \
                 it is the same VM"
            )
        } else {
            let successor = subject.newest.and_then(|_| self.successor_of_twin(key))?;
            format!(
                "is on no host, and may have moved: {successor} continues a VM that had its id in \
                 another realm; {}",
                self.newest(subject)
            )
        };

        let mut advice = Vec::from_iter(self.advice_to_inherit(key));
        let forget = Remedy::ForgetVm { vm: vm_by_id(self.state, key) };
        advice.push(advice!("if it is another VM or was deleted, run {}", forget));
        Some(Finding::new(Condition::Gone, why, Advice::join(advice)).alarm(AlarmCode::VmMoved))
    }

    /// A VM in no group that seems to have left one behind in another realm.
    pub(super) fn moved_out_of_group(&self, subject: &Subject<'_>) -> Option<Finding> {
        let (former, (_, group)) = self.grouped_twin(subject.key, subject.vm)?;

        let why = format!(
            "is in no protection group, so it is not backed up; the VM with its id in {:?}, which \
             does not run any more, is in the group {:?}; {}",
            former.realm,
            group.name,
            self.newest(subject)
        );
        let outlook = if self.state.relocation_target(&former).as_ref() == Some(subject.key) {
            "it joins the group once all hosts there have confirmed that the other one is gone; "
        } else {
            ""
        };
        let next = advice!(
            "{outlook}if it moved, {} gives it those recovery points and its place in the group",
            inherit(self.state, subject.key, &former)
        );
        Some(Finding::new(Condition::Ungrouped, why, next).alarm(AlarmCode::BackupMissing))
    }

    /// Names the VM that a gone one may have become.
    pub(super) fn advice_to_inherit(&self, gone: &VmKey) -> Option<Advice> {
        let can_inherit = |key: &VmKey| {
            let vm = self.state.vms.get(key);
            vm.is_some_and(|vm| vm.host.is_some() && vm.gone_since_ms.is_none() && !vm.duplicate)
        };
        let twins = self.state.elsewhere(gone).map(|(key, _)| key);
        let heir = twins.chain(self.successor_of_twin(gone).cloned()).find(can_inherit)?;

        let relation = if heir.guid == gone.guid { "with" } else { "that had" };
        let realm = &heir.realm;
        Some(advice!(
            "a VM {relation} its id is in {realm:?}: if it moved there, let it continue this \
             history with {}",
            inherit(self.state, &heir, gone)
        ))
    }

    /// A duplicate or a moved VM may have the data for which its twin's group is scheduled.
    pub(super) fn group_of_twin(&self, key: &VmKey, vm: &Vm) -> Option<(GroupId, &'s Group)> {
        if key.role != VmRole::Primary && !vm.duplicate {
            return None;
        }

        self.grouped_twin(key, vm).map(|(_, group)| group)
    }

    /// Whether a VM has left its realm, so that a VM in another one owes its runs.
    pub(super) fn is_owed_elsewhere(&self, key: &VmKey, vm: &Vm) -> bool {
        if vm.gone_since_ms.is_none() {
            return false;
        }

        let went_before_first_backup = self.state.points.of(key).next().is_none()
            && self.state.elsewhere(key).any(|(twin, _)| self.state.latest(&twin).is_some());

        went_before_first_backup
            || vm.relocated_to.is_some()
            || self.state.relocation_target(key).is_some()
            || self.successor_of_twin(key).is_some()
    }

    /// The VM with this id in another realm whose place this one may have taken, and its group.
    fn grouped_twin(&self, key: &VmKey, vm: &Vm) -> Option<(VmKey, (GroupId, &'s Group))> {
        let has_stopped = |twin: &Vm| {
            twin.gone_since_ms.is_some() || vm.state.is_running() && !twin.state.is_running()
        };

        let mut twins =
            self.state.elsewhere(key).filter(|(_, twin)| vm.duplicate || has_stopped(twin));
        twins.find_map(|(twin_key, twin)| {
            let group = self.roster.group_of(&twin_key, twin)?;
            Some((twin_key, group))
        })
    }

    /// The instance that has replaced a VM with this id in another realm, as a restore does.
    fn successor_of_twin(&self, key: &VmKey) -> Option<&'s VmKey> {
        let workloads = &self.state.workloads;
        let former_instances = self.former_instances.get_or_init(|| {
            let mut by_guid = BTreeMap::<_, Vec<_>>::new();
            for (former, _) in workloads.former() {
                by_guid.entry(former.guid).or_default().push(former);
            }
            by_guid
        });

        let twins = former_instances.get(&key.guid)?.iter().filter(|twin| twin.realm != key.realm);
        twins.map(|twin| workloads.current(twin)).find(|successor| *successor != key)
    }
}
