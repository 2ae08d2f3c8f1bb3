//! VMs that are no longer copied.

use super::*;

impl Scene {
    /// The VM has a copy, and is in its group by its name and host.
    fn matched() -> Self {
        let mut s = Self::new(keeping(0));
        let only = Some(MemberFilters { hosts: vec!["hv1".into()], ..MemberFilters::default() });
        let (remove, patterns) = ([s.vm.clone()].into(), Some(vec!["vm*".into()]));
        s.edit_group(GroupEdit { remove, patterns, only, ..GroupEdit::default() });
        s.copied(1);
        s
    }

    fn stopped(&self) -> Vec<VmKey> {
        self.w.state.stopped_copies().into_iter().map(|copy| copy.vm).collect()
    }

    fn rename(&mut self, name: &str) {
        self.w.apply(Change::VmSeen(sighting(&self.vm, name).into()));
    }
}

#[test]
fn each_way_to_lose_copies_is_known_before_and_after() {
    type Way = fn(&mut Scene);
    let ways: [(&str, Way); 9] = [
        ("a new group takes the VM", |s| _ = s.w.group_with("prod", &s.vm)),
        ("the rule changes", |s| {
            s.edit_group(GroupEdit { patterns: Some(vec!["db*".into()]), ..GroupEdit::default() });
        }),
        ("the group is created anew", |s| {
            s.w.apply(Change::Group(Box::new(GroupChange::Delete { id: s.group })));
            s.w.group_with("g", &s.vm);
            assert_eq!(s.w.state.orphaned_policies(s.target()), ["p"]);
        }),
        ("the VM is renamed", |s| s.rename("db")),
        ("the VM migrates", |s| _ = s.w.place(&s.vm, "hv2")),
        ("the policy is removed", |s| s.change(TargetChange::RemovePolicy { name: "p".into() })),
        ("the target is removed", |s| s.change(TargetChange::Remove)),
        ("the policy gets another group", |s| {
            let other = s.w.vm(2, "hv1");
            s.group = s.w.group_with("other", &other);
            s.set_policy("p", keeping(0));
        }),
        ("an heir is in another group", |s| {
            let heir = s.w.vm(2, "hv2");
            s.w.group_with("other", &heir);
            s.inherit(&heir, &s.vm.clone());
            s.vm = heir;
        }),
    ];
    for (name, way) in ways {
        let mut s = Scene::matched();
        let before = s.w.state.clone();
        assert_eq!(s.stopped(), []);
        way(&mut s);
        assert_eq!(s.stopped(), [s.vm.clone()], "{name}");
        assert_eq!(before.copies_stopped_by(&s.w.state), s.w.state.stopped_copies(), "{name}");
        s.change(TargetChange::ConfirmStop { vms: s.stopped() });
        assert_eq!(s.stopped(), [], "{name}");
    }
}

#[test]
fn a_confirmation_lasts_until_the_vm_is_copied_again() {
    let mut s = Scene::matched();
    let queued = s.back_up();
    s.rename("db");
    s.change(TargetChange::ConfirmStop { vms: s.stopped() });
    store_copy(&mut s.w, s.target, queued);
    assert_eq!(s.stopped(), []);
    s.rename("vm1");
    s.back_up();
    s.rename("db");
    assert_eq!(s.stopped(), [s.vm.clone()]);
}

#[test]
fn a_policy_at_the_same_address_continues_the_copies_of_a_removed_target() {
    let mut s = Scene::matched();
    s.add_target_again();
    assert_eq!(s.stopped(), [s.vm.clone()]);
    s.set_policy("new", keeping(0));
    assert_eq!(s.stopped(), []);
}

#[test]
fn a_vm_that_is_gone_lacks_no_copies() {
    let mut s = Scene::matched();
    s.rename("db");
    s.w.apply(Change::VmGone { vm: s.vm.clone() });
    assert_eq!(s.stopped(), []);
}

#[test]
fn an_upgrade_finds_the_copies_that_stopped_before_it() {
    let mut s = Scene::matched();
    s.w.state.members.level = 9;
    s.w.state.offsite.histories.clear();
    s.copied(1);
    s.rename("db");
    assert!(s.w.state.offsite.histories.is_empty(), "older members have the same state");
    s.w.apply(Change::RaiseLevel { level: 10 });
    assert_eq!(s.stopped(), [s.vm.clone()]);
}
