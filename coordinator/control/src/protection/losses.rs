//! Finds the protection that VMs lose when one state changes into another. Pure.
//!
//! A protection that ends is always a loss. A weaker one is a loss only for a VM that changes its
//! group, because an operator who edits a value has asked for that value. Off-site copies are
//! compared by `State::copies_stopped_by`, since they also have an alarm and a confirmation.

use std::collections::BTreeMap;

use outrider_api::{LostProtection, ProtectionKind, ShorterRetention};
use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::workload::WorkloadAction;
use outrider_settings::retention::RetentionRule;
use outrider_state::State;
use outrider_state::facts::Consistency;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::groups::{BackupPolicy, Group};
use outrider_state::inventory::vms::Vm;

/// A group may have 100,000 VMs, and the answer has to fit into one message.
const MAX_NAMED_VMS: usize = 200;

/// What its group gives one workload.
struct Membership<'s> {
    id: GroupId,
    group: &'s Group,
    policy: &'s BackupPolicy,
    keep: RetentionRule,
    has_standby: bool,
    is_scanned: bool,
}

/// What the workloads that both states list have in the first one, and lack in the second.
pub fn between(before: &State, after: &State) -> Vec<LostProtection> {
    of_workloads(before, after, |_| true)
}

/// The same, only for the workloads that `counts`.
pub fn of_workloads(
    before: &State,
    after: &State,
    counts: impl Fn(&VmKey) -> bool,
) -> Vec<LostProtection> {
    let old_index = MembershipIndex::of(before);
    let new_index = MembershipIndex::of(after);
    let mut names_by_loss: BTreeMap<_, (_, Vec<&String>)> = BTreeMap::new();

    for (key, old_vm) in before.listed().filter(|(key, _)| counts(key)) {
        // Its history may pass to another instance.
        let heir = after.listed_instance(key);
        let Some(new_vm) = after.vms.get(heir).filter(|vm| needs_protection(after, vm)) else {
            continue;
        };
        let Some(old) = Membership::of(before, &old_index, key, old_vm) else { continue };
        let new = Membership::of(after, &new_index, heir, new_vm);

        let to_group = new.as_ref().map_or("", |new| &new.group.name);
        for kind in old.losses(new.as_ref()) {
            let (retention, names) =
                names_by_loss.entry((kind, &old.group.name, to_group)).or_default();
            names.push(&new_vm.name);

            if kind == ProtectionKind::Retention {
                *retention =
                    new.as_ref().map(|new| ShorterRetention { from: old.keep, to: new.keep });
            }
        }
    }

    let losses = names_by_loss.into_iter().map(|(loss, (retention, mut names))| {
        let (kind, from_group, to_group) = loss;
        names.sort();
        LostProtection {
            kind,
            from_group: from_group.clone(),
            to_group: to_group.to_owned(),
            vm_count: names.len() as u64,
            vm_names: names.into_iter().take(MAX_NAMED_VMS).cloned().collect(),
            retention,
        }
    });
    losses.collect()
}

/// A VM that is gone still counts if it may only be off.
fn needs_protection(state: &State, vm: &Vm) -> bool {
    !vm.duplicate && (vm.gone_since_ms.is_none() || state.is_off(vm))
}

impl<'s> Membership<'s> {
    fn of(state: &State, index: &MembershipIndex<'s>, key: &VmKey, vm: &Vm) -> Option<Self> {
        let (id, group) = index.group_of(key, vm)?;

        Some(Self {
            id,
            group,
            policy: group.own_policies.get(key).unwrap_or(&group.policy),
            keep: state.retention.rules.get(&id).copied().unwrap_or_default(),
            has_standby: state.standbys.policies.contains_key(&id)
                && state.kind_of(key).supports(WorkloadAction::Standby),
            is_scanned: !group.scan_rules.is_empty() && key.profile().has_disks,
        })
    }

    fn losses(&self, new: Option<&Self>) -> Vec<ProtectionKind> {
        let kept = new.map(Self::protections);
        let mut losses = Vec::new();

        for (position, (kind, is_given)) in self.protections().into_iter().enumerate() {
            if is_given && !kept.is_some_and(|kept| kept[position].1) {
                losses.push(kind);
            }
        }
        losses.dedup();

        if let Some(new) = new.filter(|new| new.id != self.id) {
            losses.extend(self.weakened_in(new));
        }
        losses
    }

    /// Each setting that protects the workload while it is set.
    fn protections(&self) -> [(ProtectionKind, bool); 12] {
        let Group { policy, objectives, .. } = self.group;
        let options = &self.policy.options;

        [
            (ProtectionKind::ScheduledBackups, self.is_scheduled()),
            (ProtectionKind::Standby, self.has_standby),
            (ProtectionKind::TestRestores, policy.test_restore.is_some()),
            (ProtectionKind::Locks, self.group.lock_for_ms > 0),
            (ProtectionKind::OwnKeys, self.group.domain.is_some()),
            (ProtectionKind::Objectives, objectives.max_point_age_ms > 0),
            (ProtectionKind::Objectives, objectives.max_copy_age_ms > 0),
            (ProtectionKind::Objectives, objectives.min_immutability_ms > 0),
            (ProtectionKind::Objectives, objectives.max_restore_age_ms > 0),
            (ProtectionKind::Hooks, !options.before_command.is_empty()),
            (ProtectionKind::Hooks, !options.after_command.is_empty()),
            (ProtectionKind::Scans, self.is_scanned),
        ]
    }

    fn weakened_in(&self, new: &Self) -> Vec<ProtectionKind> {
        let mut losses = Vec::new();

        let is_rarer = new.group.policy.every_ms > self.group.policy.every_ms;
        if self.is_scheduled() && new.is_scheduled() && is_rarer {
            losses.push(ProtectionKind::BackupFrequency);
        }
        if (1..self.group.lock_for_ms).contains(&new.group.lock_for_ms) {
            losses.push(ProtectionKind::LockPeriod);
        }
        if strength(new.policy.minimum) < strength(self.policy.minimum) {
            losses.push(ProtectionKind::Consistency);
        }
        if new.keep.keeps_less_than(self.keep) {
            losses.push(ProtectionKind::Retention);
        }
        losses
    }

    fn is_scheduled(&self) -> bool {
        self.group.paused.is_none() && !self.group.schedule_rules().is_empty()
    }
}

/// The order in which an agent compares a backup with the minimum.
fn strength(consistency: Consistency) -> u8 {
    match consistency {
        Consistency::Crash => 0,
        Consistency::SavedState => 1,
        Consistency::FileSystem => 2,
        Consistency::Application | Consistency::Off => 3,
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::HOUR_MS;
    use outrider_state::standby::StandbyPolicy;
    use outrider_state::testing::World;

    use super::ProtectionKind::{
        BackupFrequency, Hooks, LockPeriod, Locks, Objectives, ScheduledBackups, Standby,
    };
    use super::*;

    /// A VM in the group "old", which has a standby policy, and the id of that group.
    fn protected_vm() -> (World, VmKey, GroupId) {
        let mut world = World::new();
        let vm = world.vm(1, "hv1");
        let id = world.group_with("old", &vm);
        world.state.standbys.policies.insert(id, StandbyPolicy::default());

        let group = world.state.groups.get_mut(&id).expect("created");
        group.policy.every_ms = HOUR_MS;
        group.policy.minimum = Consistency::Application;
        group.policy.options.before_command = "freeze".into();
        group.lock_for_ms = 48 * HOUR_MS;
        group.objectives.max_point_age_ms = 2 * HOUR_MS;
        (world, vm, id)
    }

    fn lost_kinds(before: &State, after: &State) -> Vec<ProtectionKind> {
        between(before, after).iter().map(|loss| loss.kind).collect()
    }

    fn weaken(group: &mut Group) {
        group.policy.every_ms = 24 * HOUR_MS;
        group.policy.minimum = Consistency::SavedState;
        group.lock_for_ms = HOUR_MS;
    }

    #[test]
    fn a_vm_without_a_group_loses_all_that_it_had() {
        let (world, _, id) = protected_vm();
        let mut after = world.state.clone();
        after.groups.remove(&id);

        let expected = [ScheduledBackups, Standby, Locks, Objectives, Hooks];
        assert_eq!(lost_kinds(&world.state, &after), expected);
        assert_eq!(lost_kinds(&after, &world.state), []);
    }

    #[test]
    fn a_vm_that_moves_loses_what_its_new_group_lacks_or_has_less_of() {
        let (world, _, id) = protected_vm();
        let mut after = world.state.clone();
        let mut group = after.groups.remove(&id).expect("created");
        group.name = "new".into();
        weaken(&mut group);
        after.groups.insert(GroupId::random(), group);

        let expected = [Standby, BackupFrequency, LockPeriod, ProtectionKind::Consistency];
        assert_eq!(lost_kinds(&world.state, &after), expected);

        let loss = between(&world.state, &after).remove(0);
        assert_eq!((loss.from_group.as_str(), loss.to_group.as_str()), ("old", "new"));
        assert_eq!(loss.vm_count, 1);
    }

    #[test]
    fn shorter_retention_is_a_loss_only_for_a_vm_that_moves() {
        let (mut world, _, id) = protected_vm();
        world.state.standbys.policies.clear();
        let long = RetentionRule { daily: 14, yearly: 7, ..RetentionRule::default() };
        let short = RetentionRule { daily: 14, ..RetentionRule::default() };
        world.state.retention.rules.insert(id, long);

        let mut after = world.state.clone();
        after.retention.rules.insert(id, short);
        assert_eq!(lost_kinds(&world.state, &after), []);

        let new_id = GroupId::random();
        let group = after.groups.remove(&id).expect("created");
        after.groups.insert(new_id, group);
        assert_eq!(lost_kinds(&world.state, &after), [], "without a rule, it keeps everything");

        after.retention.rules.insert(new_id, short);
        assert_eq!(lost_kinds(&world.state, &after), [ProtectionKind::Retention]);
        assert_eq!(lost_kinds(&after, &world.state), []);

        let loss = between(&world.state, &after).remove(0);
        assert_eq!(loss.retention, Some(ShorterRetention { from: long, to: short }));
    }

    #[test]
    fn an_edit_loses_only_what_it_ends() {
        let (world, vm, id) = protected_vm();
        let mut after = world.state.clone();
        let group = after.groups.get_mut(&id).expect("created");
        weaken(group);
        assert_eq!(lost_kinds(&world.state, &after), []);

        let group = after.groups.get_mut(&id).expect("created");
        group.own_policies.insert(vm, BackupPolicy::default());
        assert_eq!(lost_kinds(&world.state, &after), [Hooks]);
    }
}
